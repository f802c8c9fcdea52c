"""The syntax of ``rabbitmq.conf`` (the format of the cuttlefish library), and of its values.

Error messages never quote a line, because it may contain a password.
"""

from __future__ import annotations

import re
from collections.abc import Callable, Iterator, Mapping
from dataclasses import dataclass, replace
from ipaddress import ip_address
from pathlib import Path
from typing import Final

from brokers.embedded.engine.config import ConfigError
from brokers.system.secret_url import MASK

MAX_INCLUDE_DEPTH: Final = 8

_SETTING: Final = re.compile(
    r"(?P<key>[\w.\\-]+)\s*=\s*(?:'(?P<quoted>[^']*)'|(?P<plain>[^'#\s][^#]*?))\s*(?:#.*)?"
)
_INCLUDE: Final = re.compile(r"include\s+(?P<pattern>[^=#\s]+)\s*(?:#.*)?")
_REFERENCE: Final = re.compile(r"\$\(([^)]+)\)")
_SIZE: Final = re.compile(
    r"(?P<number>\d+)(?:(?P<prefix>[kmgtp])(?P<suffix>b|ib|i|))?", re.IGNORECASE | re.ASCII
)


@dataclass(frozen=True, slots=True)
class Entry:
    """One key with its value. ``origin`` is a file and line, or the name of an environment variable."""

    key: str
    value: str
    origin: str
    directory: Path
    """The base of a relative path in ``value``."""

    def __str__(self) -> str:
        is_base64 = self.value == "="  # A secret on its own line, whose padding reads as an assignment.
        return f"{MASK if is_base64 else self.key} ({self.origin})"


def read_text(path: Path) -> str:
    """Return the contents of a configuration file. Raise ``ConfigError`` if it cannot be read."""
    try:
        return path.read_text(encoding="utf-8-sig")
    except (OSError, UnicodeDecodeError) as error:
        raise ConfigError(f"{path} cannot be read: {error}") from error


def matching_files(pattern: Path) -> list[Path]:
    """Return the files that match an absolute glob pattern, in alphabetical order."""
    return sorted(filter(Path.is_file, Path(pattern.anchor).glob(str(pattern.relative_to(pattern.anchor)))))


def read_entries(path: Path, depth: int = 0) -> Iterator[Entry]:
    """Yield the entries of a file and of the files that it includes. Raise ``ConfigError`` if one is invalid."""
    for number, line in enumerate(map(str.strip, read_text(path).split("\n")), 1):
        origin = f"{path}:{number}"
        if not line or line.startswith("#"):
            continue
        if setting := _SETTING.fullmatch(line):
            key = setting["key"].replace("\\.", ".")
            value = setting["plain"] or setting["quoted"]
            yield Entry(key, value, origin, path.parent)
        elif include := _INCLUDE.fullmatch(line):
            included_files = matching_files(path.parent / include["pattern"])
            if not included_files and "*" not in include["pattern"]:
                raise ConfigError(f"{origin}: the included file {include['pattern']} does not exist")
            if depth == MAX_INCLUDE_DEPTH:
                raise ConfigError(f"{origin}: includes are nested more than {depth} deep; remove the cycle")
            for included in included_files:
                yield from read_entries(included, depth + 1)
        else:
            raise ConfigError(f"{origin}: syntax error; write key = value, or key = 'value' if it contains #")


def interpolate(entry: Entry, entries: Mapping[str, Entry], environment: Mapping[str, str]) -> Entry:
    """Replace each ``$(NAME)`` with that key or environment variable. Raise ``ConfigError`` if it is unset."""

    def expand(value: str, parents: tuple[str, ...]) -> str:
        def look_up(reference: re.Match[str]) -> str:
            name = reference[1].strip()
            if name in parents:
                raise ConfigError(f"{entry} refers to itself through {reference[0]!r}; remove the cycle")
            if name in entries:
                return expand(entries[name].value, (*parents, name))
            if name not in environment:
                raise ConfigError(f"{entry} refers to {reference[0]!r}, which is not set; set that variable")
            return environment[name]

        return _REFERENCE.sub(look_up, value)

    return replace(entry, value=expand(entry.value, (entry.key,)))


# Each function below converts a value to that of an MQ_ variable, or raises ValueError with the expected form.
Converter = Callable[[str], str]


def text(value: str) -> str:
    if not value or "\0" in value:
        raise ValueError("a non-empty text")
    return value


def pattern(value: str) -> str:
    """Convert a permission pattern. An empty one becomes ``^$``: an unset variable would grant everything."""
    return value or "^$"


def integer(value: str) -> str:
    if not (value.isascii() and value.isdigit()):
        raise ValueError("a whole number")
    return str(int(value))


def port(value: str) -> str:
    if not (value.isascii() and value.isdigit() and 1 <= int(value) <= 65535):
        raise ValueError("a port from 1 to 65535")
    return str(int(value))


def ratio(value: str) -> str:
    if not re.fullmatch(r"\d+(\.\d+)?", value, re.ASCII):
        raise ValueError("a number such as 0.6")
    return value


def size(value: str) -> str:
    """Convert a size to bytes. As in RabbitMQ, kB, MB and GB are powers of 1000, and the others of 1024."""
    match = _SIZE.fullmatch(value)
    if match is None:
        raise ValueError("a size such as 1073741824, 512MB or 2GiB")
    exponent = "kmgtp".index(match["prefix"].lower()) + 1 if match["prefix"] else 0
    base = 1000 if (match["suffix"] or "").lower() == "b" else 1024
    return str(int(match["number"]) * base**exponent)


def address(value: str) -> str:
    try:
        return str(ip_address("127.0.0.1" if value == "localhost" else value.strip("[]")))
    except ValueError:
        raise ValueError("an IP address") from None


def listener(value: str) -> str:
    """Normalize ``port`` or ``address:port`` to ``address:port``, where an empty address stands for all."""
    host, _, number = value.rpartition(":")
    try:
        return f"{host and address(host)}:{port(number)}"
    except ValueError:
        raise ValueError("a port, or an IP address and a port such as 10.0.0.5:5672") from None


def choice(*same: str, **translated: str) -> Converter:
    """Return a converter that accepts the values ``same`` as they are, and maps those in ``translated``."""
    choices = {**{name: name for name in same}, **translated}

    def convert(value: str) -> str:
        if value not in choices:
            raise ValueError(f"one of {', '.join(choices)}")
        return choices[value]

    return convert


boolean: Final = choice(true="yes", false="no", on="yes", off="no")
