"""The results of commands, and their formatting as text, JSON and CSV."""

from __future__ import annotations

import csv
import io
import json
import math
from collections.abc import Iterable, Iterator, Mapping, Sequence
from decimal import Decimal
from typing import Any, Final, NamedTuple

from brokers.embedded.engine.core.amqp.table import Timestamp
from brokers.embedded.engine.core.messages.table_values import arguments_from_json

FORMATTERS: Final = ("table", "json", "csv", "pretty_table")


class Message(NamedTuple):
    """A command's output: ``text`` by default, or ``document`` with ``--formatter json``."""

    text: str | None
    document: object = None


class Table(NamedTuple):
    """Tabular command output. ``columns`` are the keys to print from each row; a missing or None value is blank."""

    columns: Sequence[str]
    rows: Iterable[Mapping[str, Any]]


class FieldTable(NamedTuple):
    """An AMQP field table, such as the arguments of a queue, which RabbitMQ prints as an Erlang term."""

    fields: Mapping[str, object]
    """In the control API's encoding."""

    def decode(self) -> dict[str, object]:
        return arguments_from_json(dict(self.fields))


def to_json(document: object) -> str:
    return json.dumps(document, separators=(",", ":"), ensure_ascii=False)


def format_message(message: Message, formatter: str) -> Iterator[str]:
    if formatter == "json":
        yield to_json({"message": message.text} if message.document is None else message.document)
    elif message.text is not None:
        yield message.text


def format_table(table: Table, formatter: str, *, has_header: bool) -> Iterator[str]:
    """Yield the lines of a table. As in RabbitMQ, a table without rows has no header."""
    rows = [[row.get(column) for column in table.columns] for row in table.rows]
    if formatter == "json":
        yield "["
        for index, row in enumerate(rows):
            yield ("," if index else "") + to_json(
                dict(zip(table.columns, map(_json_cell, row), strict=True))
            )
        yield "]"
    elif rows:
        lines = [list(table.columns)] if has_header else []
        lines += [[_text_cell(value) for value in row] for row in rows]
        if formatter == "csv":
            buffer = io.StringIO()
            csv.writer(buffer, quoting=csv.QUOTE_ALL, lineterminator="\n").writerows(lines)
            yield buffer.getvalue().removesuffix("\n")
        elif formatter == "pretty_table":
            yield from _draw_box(lines)
        else:
            yield from map("\t".join, lines)


def _draw_box(lines: list[list[str]]) -> Iterator[str]:
    widths = [max(map(len, column)) for column in zip(*lines, strict=True)]
    rules = ["─" * (width + 2) for width in widths]
    for index, line in enumerate(lines):
        yield f"├{'┼'.join(rules)}┤" if index else f"┌{'┬'.join(rules)}┐"
        yield f"│ {' │ '.join(map(str.ljust, line, widths, strict=False))} │"
    yield f"└{'┴'.join(rules)}┘"


def _text_cell(value: object) -> str:
    match value:
        case None:
            return ""
        case bool():
            return to_json(value)
        case FieldTable():
            return _erlang_term(value.decode())
        case dict():
            pairs = (f'{{<<"{name}">>, {_text_cell(item)}}}' for name, item in value.items())
            return f"[{', '.join(pairs)}]"
        case list():
            return f"[{', '.join(map(_text_cell, value))}]"
        case tuple():
            return f"{{{','.join(map(_text_cell, value))}}}"
        case _:
            return str(value)


def _erlang_term(value: object) -> str:
    match value:
        case dict():
            pairs = (f"{{{to_json(name)},{_erlang_term(item)}}}" for name, item in value.items())
            return f"[{','.join(pairs)}]"
        case list():
            return f"[{','.join(map(_erlang_term, value))}]"
        case None:
            return "undefined"
        case bytes() if isinstance(numbers := _json_value(value), list):
            return f"<<{','.join(map(str, numbers))}>>"
        case _:
            return to_json(_json_value(value))


def _json_value(value: object) -> object:
    """Convert the scalars that JSON lacks. Bytes that are not valid UTF-8 become a list of numbers."""
    match value:
        case bytes():
            try:
                return value.decode()
            except UnicodeDecodeError:
                return list(value)
        case Decimal():
            return float(value)
        case float() if not math.isfinite(value):
            return str(value)
        case _:
            return value


def _json_cell(value: object) -> object:
    match value:
        case None:
            return ""
        case FieldTable():
            return _with_type(value.decode())[1]
        case dict():
            return list(value.items())
        case _:
            return value


def _with_type(value: object) -> tuple[str, object]:
    """Return the name of a value's AMQP field type, and the value with the types of its items."""
    match value:
        case dict():
            return "table", [(name, *_with_type(item)) for name, item in value.items()]
        case list():
            return "array", [_with_type(item) for item in value]
        case bool():
            return "bool", value
        case Timestamp():
            return "timestamp", value
        case int():
            return "long", value
        case float():
            return "double", _json_value(value)
        case Decimal():
            return "decimal", _json_value(value)
        case bytes():
            return "binary", _json_value(value)
        case None:
            return "void", "undefined"
        case _:
            return "longstr", value
