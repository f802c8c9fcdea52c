"""Typed accessors for the fields of a metadata command.

Each raises ``ValueError`` if the field is missing or has the wrong type, so all replicas reject the command
in the same way.
"""

from __future__ import annotations

from brokers.embedded.engine.core.metadata.commands import Command


def get_str(command: Command, key: str) -> str:
    value = command.get(key)
    if not isinstance(value, str):
        raise _field_error(command, key, "a string")
    return value


def get_optional_str(command: Command, key: str) -> str | None:
    return None if command.get(key) is None else get_str(command, key)


def get_int(command: Command, key: str) -> int:
    value = command.get(key)
    if not isinstance(value, int) or isinstance(value, bool):
        raise _field_error(command, key, "an integer")
    return value


def get_optional_int(command: Command, key: str) -> int | None:
    return None if command.get(key) is None else get_int(command, key)


def get_bool(command: Command, key: str) -> bool:
    value = command.get(key)
    if not isinstance(value, bool):
        raise _field_error(command, key, "true or false")
    return value


def get_ints(command: Command, key: str) -> tuple[int, ...]:
    value = command.get(key)
    if not isinstance(value, list) or not all(type(item) is int for item in value):
        raise _field_error(command, key, "a list of integers")
    return tuple(value)


def get_strs(command: Command, key: str) -> tuple[str, ...]:
    value = command.get(key)
    if not isinstance(value, list) or not all(isinstance(item, str) for item in value):
        raise _field_error(command, key, "a list of strings")
    return tuple(value)


def get_mapping(command: Command, key: str) -> dict[str, object]:
    value = command.get(key)
    if not isinstance(value, dict):
        raise _field_error(command, key, "an object")
    return value


def get_str_mapping(command: Command, key: str) -> dict[str, str]:
    value = get_mapping(command, key)
    if not all(isinstance(item, str) for item in value.values()):
        raise _field_error(command, key, "an object of strings")
    return {name: str(item) for name, item in value.items()}


def _field_error(command: Command, key: str, expected: str) -> ValueError:
    return ValueError(
        f"{key!r} of command {command.get('op')!r} must be {expected}, not {command.get(key)!r}"
    )
