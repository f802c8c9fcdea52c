"""CSV export that is safe from spreadsheet formula injection."""

from __future__ import annotations

import csv
import io
import json
from collections.abc import Iterable, Iterator, Mapping, Sequence
from dataclasses import asdict, fields
from datetime import datetime
from typing import Final

FORMULA_PREFIXES: Final = ("=", "+", "-", "@", "\t", "\r", "\n")
"""Spreadsheets evaluate a cell that starts with one of these characters."""


def csv_lines(columns: Sequence[str], rows: Iterable[Mapping[str, object]]) -> Iterator[str]:
    """Yield CSV text with a header, row by row.

    Cells that look like formulas are prefixed with an apostrophe. Non-scalar values are written as JSON.
    """
    buffer = io.StringIO()
    writer = csv.writer(buffer)
    writer.writerow(columns)
    for row in rows:
        writer.writerow([escape_formula(_cell(row[name])) for name in columns])
        yield buffer.getvalue().encode("utf-8", "backslashreplace").decode()  # Keys need not be UTF-8.
        buffer.seek(0)
        buffer.truncate()
    if text := buffer.getvalue():
        yield text


def records_to_csv(record_type: type | Sequence[str], records: Iterable[object]) -> Iterator[str]:
    """Return CSV for ``records``. ``record_type`` is a dataclass or a list of attribute names."""
    columns = [field.name for field in fields(record_type)] if isinstance(record_type, type) else record_type
    return csv_lines(columns, ({name: getattr(record, name) for name in columns} for record in records))


def _cell(value: object) -> object:
    if value is None or isinstance(value, str | int | float):
        return value
    if isinstance(value, datetime):
        return value.isoformat()
    return json.dumps(value, default=asdict) if value else ""


def escape_formula(value: object) -> str:
    """Return ``value`` as cell text that a spreadsheet will not evaluate as a formula."""
    text = "" if value is None else str(value)
    return "'" + text if text.startswith(FORMULA_PREFIXES) else text
