"""Limits the field tables that the metadata stores. Listings convert the tables of many resources in one step."""

from __future__ import annotations

from collections.abc import Mapping

from brokers.embedded.engine.core.amqp import errors
from brokers.embedded.engine.core.messages.table_values import arguments_to_json, to_compact_json

MAX_ARGUMENT_VALUES = 256
MAX_ARGUMENT_BYTES = 8192
MAX_OPERATOR_VALUES = 1024
MAX_OPERATOR_BYTES = 128 << 10
"""The higher size limit for operators, so that they can restore backups and import RabbitMQ's definitions."""


def check_arguments_size(arguments: Mapping[str, object], resource: str, *, is_operator: bool) -> None:
    """Raise ``AmqpError`` 406 if the arguments of a new ``resource``, such as "a queue", are too large."""
    limits = (MAX_OPERATOR_VALUES, MAX_OPERATOR_BYTES) if is_operator else ()
    check_table_size(arguments, f"the arguments of {resource}", *limits)


def check_table_size(
    table: Mapping[str, object],
    description: str,
    max_values: int = MAX_ARGUMENT_VALUES,
    max_bytes: int = MAX_ARGUMENT_BYTES,
) -> None:
    """Raise ``AmqpError`` 406 if ``table`` has too many values, including nested ones, or too many bytes as JSON.

    Listings use JSON, in which a string can be six times as large as in AMQP.
    """
    values: list[object] = [table]
    for value in values:
        if isinstance(value, Mapping | list):
            if len(values) - 1 + len(value) > max_values:
                raise errors.precondition_failed(
                    f"too many values in {description}; use at most {max_values}"
                )
            values.extend(value if isinstance(value, list) else value.values())
    if table and (size := len(to_compact_json(arguments_to_json(table)))) > max_bytes:
        raise errors.precondition_failed(f"too many bytes ({size}) in {description}; use at most {max_bytes}")
