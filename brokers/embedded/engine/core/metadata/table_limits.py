"""Limits the field tables that the metadata stores. Listings convert the tables of many resources in one step."""

from __future__ import annotations

from collections.abc import Mapping

from brokers.embedded.engine.core.amqp import errors

MAX_ARGUMENT_VALUES = 256


def check_value_count(table: Mapping[str, object], limit: int, description: str) -> None:
    """Raise ``AmqpError`` 406 if ``table`` has more than ``limit`` values, including nested ones."""
    values = list(table.values())
    for value in values:
        if len(values) > limit:
            raise errors.precondition_failed(f"too many values in {description}; use at most {limit}")
        if isinstance(value, dict | list):
            values.extend(value.values() if isinstance(value, dict) else value)
