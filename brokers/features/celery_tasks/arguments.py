"""Decodes the arguments of a task for display."""

from __future__ import annotations

import re
from dataclasses import dataclass
from typing import Final

from celery.utils.saferepr import saferepr

from brokers.features.celery_tasks.messages import TaskMessage
from brokers.features.dead_letters.tasks import MAX_REPR_CHARS
from brokers.text.bodies.bounded_json import format_json
from brokers.text.json_input import load_json

MAX_LINE_CHARS: Final = 80
_SEQUENCE_MARKS: Final = str.maketrans("", "", "()[], ")


@dataclass(frozen=True, slots=True)
class Arguments:
    """The positional and the keyword arguments, each as JSON or as the publisher has described them."""

    args: str | None
    kwargs: str | None
    is_from_body: bool = False


def read_arguments(original: TaskMessage, masked: TaskMessage) -> Arguments:
    """Return the arguments in the JSON body of ``masked``, unless the publisher has described them differently.

    A publisher overrides ``argsrepr`` to hide sensitive values, and nothing marks such a header.
    """
    described = Arguments(masked.task.args, masked.task.kwargs)
    values = _decode(original)
    masked_values = _decode(masked)
    if values is None or masked_values is None:
        return described
    headers = original.row["headers"]
    if not all(
        map(_is_described_by, values, (headers.get("argsrepr"), headers.get("kwargsrepr")), strict=False)
    ):
        return described
    try:
        args, kwargs = map(_format, masked_values)
    except RecursionError:
        return described
    return Arguments(args, kwargs, is_from_body=True)


def _format(value: object) -> str:
    text = format_json(value)
    # JSON escapes the line breaks in strings, so these are all indentation.
    line = re.sub(r"\n *", "", re.sub(r",\n *", ", ", text))
    return line if len(line) <= MAX_LINE_CHARS else text


def _decode(message: TaskMessage) -> tuple[object, object] | None:
    try:
        body = load_json(message.row["payload"])
    except ValueError, RecursionError:
        return None
    match body:
        case [list(args), dict(kwargs), *_]:
            return args, kwargs
        case {"args": list(args), "kwargs": dict(kwargs)} if message.task.protocol == 1:
            return args, kwargs
    return None


def _is_described_by(value: object, description: object) -> bool:
    if description is None:
        return True
    # JSON has turned each tuple into a list.
    expected = saferepr(value, MAX_REPR_CHARS).translate(_SEQUENCE_MARKS)
    return str(description).translate(_SEQUENCE_MARKS) == expected
