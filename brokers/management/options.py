"""Derive command-line options from the parameter model of an operation."""

from __future__ import annotations

import re
import sys
from argparse import SUPPRESS, ArgumentParser, ArgumentTypeError, BooleanOptionalAction
from collections.abc import Collection, Mapping
from datetime import UTC, datetime
from getpass import getpass
from pathlib import Path
from types import NoneType, UnionType
from typing import Annotated, Any, Literal, Union, get_args, get_origin

from django.core.management.base import CommandError
from pydantic.fields import FieldInfo

from brokers.framework.operations.parameters import Parameters
from brokers.framework.operations.selection import UnixTime
from brokers.management.handlers import DEST_PREFIX, Options
from brokers.text.json_input import load_json


def add_parameter_options(
    parser: ArgumentParser,
    model: type[Parameters],
    *,
    exclude: Collection[str] = (),
    flags: Mapping[str, str] | None = None,
    defaults: Mapping[str, object] | None = None,
) -> None:
    """Add an option for each public field of ``model``. ``read_parameter_options`` returns their values.

    - ``durable: bool = True`` becomes ``--durable`` and ``--no-durable``.
    - ``tags: Names | None`` becomes ``--tag TAG`` (repeatable) and ``--no-tags``.
    - ``queues: QueueKeys`` becomes ``--queue VHOST NAME`` (repeatable).
    - ``limits: dict`` becomes ``--limits JSON``.
    - ``password: Secret`` becomes ``--password-stdin`` and ``--password-file FILE``.

    Args:
        exclude: Fields that the command sets in another way.
        flags: Option names to use instead of the derived ones, by field.
        defaults: Default values to use instead of the model's, by field.
    """
    for name, field in model.public_fields().items():
        if name in exclude:
            continue
        if name in model.secret_fields():
            _add_secret_options(parser, name)
        else:
            # SUPPRESS leaves an omitted option out of the result, so that the model's default applies.
            _add_option(parser, name, field, (flags or {}).get(name), (defaults or {}).get(name, SUPPRESS))


def read_parameter_options(
    model: type[Parameters], options: Options, exclude: Collection[str] = ()
) -> dict[str, Any]:
    """Return the parameters that were given, by field name. This reads the secrets not in ``exclude``."""
    values = {name: options.parameters[name] for name in model.public_fields() if name in options.parameters}
    return values | {
        name: _read_secret(name, options) for name in model.secret_fields() if name not in exclude
    }


def _add_option(
    parser: ArgumentParser, name: str, field: FieldInfo, flag: str | None, default: object
) -> None:
    annotation = _unwrap(field.annotation)
    is_list = get_origin(annotation) is list
    flag = flag or _flag(name.removesuffix("s") if is_list else name)
    settings: dict[str, Any] = {
        "dest": DEST_PREFIX + name,
        "default": default,
        "required": field.is_required() and default is SUPPRESS,
        "help": _help(field.description or "", field.default if default is SUPPRESS else default, is_list),
    }
    if field.default is False:
        parser.add_argument(flag, action="store_true", **settings)
        return
    if UnixTime in get_args(field.annotation):
        settings["help"] += " (or ISO 8601)"
        parser.add_argument(flag, type=parse_time, metavar="TIME", **settings)
        return
    value_type = _unwrap(get_args(annotation)[0]) if is_list else annotation
    settings |= _value_settings(value_type, flag) | ({"action": "append"} if is_list else {})
    words = name.replace("_", " ")
    empty_value: list[object] | None
    if is_list and field.default is None and value_type is not int:
        # None means "unchanged" or "all", so the empty list needs its own option.
        empty_value = []
        empty_help = f"use an empty list of {words}"
    elif value_type is int and type(field.default) is int and NoneType in get_args(field.annotation):
        empty_value = None
        empty_help = f"remove the limit that {flag} sets"
    else:
        parser.add_argument(flag, **settings)
        return
    group = parser.add_mutually_exclusive_group()
    group.add_argument(flag, **settings)
    group.add_argument(
        _flag(f"no_{name}"),
        dest=DEST_PREFIX + name,
        action="store_const",
        const=empty_value,
        default=SUPPRESS,
        help=empty_help,
    )


def _value_settings(annotation: object, flag: str) -> dict[str, Any]:
    """Return the ``add_argument`` keywords that parse one value of the type ``annotation``."""
    origin = get_origin(annotation) or annotation
    if origin is bool:
        return {"action": BooleanOptionalAction}
    if origin is Literal:
        return {"choices": [choice for choice in get_args(annotation) if choice != ""]}
    if origin is int or origin is float:
        return {"type": origin, "metavar": "N"}
    if origin is str:
        return {"metavar": flag.removeprefix("--").replace("-", "_").upper()}
    if origin is list:  # The only nested lists are queue keys.
        return {"nargs": 2, "metavar": ("VHOST", "NAME")}
    return {"type": _parse_json, "metavar": "JSON"}


def _unwrap(annotation: Any) -> Any:
    """Strip ``Annotated`` and ``| None`` from a type."""
    if get_origin(annotation) is Annotated:
        return _unwrap(get_args(annotation)[0])
    if get_origin(annotation) in (Union, UnionType):
        members = [member for member in get_args(annotation) if member is not NoneType]
        if len(members) == 1:
            return _unwrap(members[0])
    return annotation


def _flag(name: str) -> str:
    return f"--{name.replace('_', '-')}"


def _help(description: str, default: object, is_repeatable: bool) -> str:
    text = description.removesuffix(".")
    if not text[:2].isupper():  # Keep acronyms such as "URL".
        text = text[:1].lower() + text[1:]
    if is_repeatable:
        text += " (repeatable)"
    elif default is True:
        text += " (default: yes)"
    elif type(default) in (int, float, str) and default != "":
        text += f" (default: {default})"
    return text.replace("%", "%%")


def parse_time(text: str) -> float:
    """Convert an ISO 8601 time or a Unix time to a Unix timestamp. A time without an offset is in UTC."""
    # A shorter number is more likely a year or a date, and would select far more than intended.
    if re.fullmatch(r"(0|\d{9,11})(\.\d+)?", text):
        return float(text)
    try:
        time = datetime.fromisoformat(text)
    except ValueError:
        raise ArgumentTypeError(
            f"{text!r} is not a valid time. Use 2026-11-24T17:15:00 (UTC), 2026-11-24T19:15:00+02:00 "
            "or a Unix time."
        ) from None
    return (time if time.tzinfo is not None else time.replace(tzinfo=UTC)).timestamp()


def _parse_json(text: str) -> object:
    try:
        return load_json(text)
    except ValueError as error:
        raise ArgumentTypeError(f"not valid JSON: {error}") from None


def _add_secret_options(parser: ArgumentParser, name: str) -> None:
    # No option takes the value itself, because other users can read a process's arguments.
    group = parser.add_mutually_exclusive_group()
    group.add_argument(
        _flag(f"{name}_stdin"),
        dest=f"{DEST_PREFIX}{name}_stdin",
        action="store_true",
        help=f"read the {name} from the first line of standard input",
    )
    group.add_argument(
        _flag(f"{name}_file"),
        dest=f"{DEST_PREFIX}{name}_file",
        type=Path,
        metavar="FILE",
        help=f"read the {name} from the first line of this file; without either option, a terminal prompts for it",
    )


def _read_secret(name: str, options: Options) -> str | None:
    """Return the secret from standard input, a file or a prompt, or None if none was given."""
    path: Path | None = options.parameters.get(f"{name}_file")
    if path is None and not options.parameters.get(f"{name}_stdin"):
        return _prompt(name) if sys.stdin is not None and sys.stdin.isatty() else None
    source = path or "standard input"
    try:
        text = sys.stdin.readline() if path is None else path.read_text(encoding="utf-8")
    except OSError as error:
        raise CommandError(f"Cannot read the {name} from {source}: {error.strerror}.") from None
    except UnicodeDecodeError:
        raise CommandError(f"Cannot read the {name} from {source}: it is not valid UTF-8.") from None
    secret = text.partition("\n")[0].removesuffix("\r")
    if not secret:
        raise CommandError(f"The {name} from {source} is empty.")
    return secret


def _prompt(name: str) -> str | None:
    secret = getpass(f"{name.capitalize()} (press Enter to skip): ")
    if secret and getpass(f"{name.capitalize()} (again): ") != secret:
        raise CommandError(f"The two {name}s do not match. Nothing was changed.")
    return secret or None
