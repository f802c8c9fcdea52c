"""The types that the tables in ``supported`` and ``unsupported`` are made of, and their common resolvers."""

from __future__ import annotations

import os
from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass, field
from fnmatch import fnmatchcase

from brokers.embedded.engine.config import ConfigError
from brokers.embedded.engine.hosts import wildcard_addresses
from brokers.embedded.engine.rabbitmq_conf import syntax
from brokers.embedded.engine.rabbitmq_conf.syntax import Converter, Entry
from brokers.system.environment import Environment


@dataclass(slots=True)
class Context:
    """All ``rabbitmq.conf`` entries and the environment, for translation rules that depend on other settings."""

    entries: Mapping[str, Entry]
    env: Environment
    warnings: dict[str, str] = field(default_factory=dict)
    """The warnings by key, so that no key gets more than one."""

    def find(self, *patterns: str) -> list[Entry]:
        """Return the entries whose keys match, in the order of ``patterns``. ``*`` matches any text."""
        return [e for pattern in patterns for key, e in self.entries.items() if fnmatchcase(key, pattern)]

    def value(self, key: str) -> str:
        return self.entries[key].value if key in self.entries else ""

    def warn(self, entry: Entry, text: str) -> None:
        self.warnings.setdefault(entry.key, f"{entry} {text}")


Resolver = Callable[[Sequence[Entry], Context], str | None]
"""Computes a variable from the entries of its keys. Returns None to leave it unset, or raises ``ConfigError``."""


@dataclass(frozen=True, slots=True)
class Condition:
    """A setting that must be present for some keys to take effect, both here and in RabbitMQ."""

    description: str
    is_met: Callable[[Context], bool]


@dataclass(frozen=True, slots=True)
class Rule:
    """Derives one variable from RabbitMQ's ``keys``, which are listed from the highest precedence down."""

    variable: str
    keys: tuple[str, ...]
    resolve: Resolver
    condition: Condition | None = None


@dataclass(frozen=True, slots=True)
class Unsupported:
    """Keys that are not supported. ``reason`` says what the broker does instead."""

    keys: tuple[str, ...]
    reason: str
    is_fatal: bool = False
    """True if ignoring the key would weaken security or durability."""
    accepted: tuple[str, ...] = ()
    """The values that ask for the broker's actual behavior, and therefore need no warning."""

    def applies_to(self, entry: Entry) -> bool:
        return any(fnmatchcase(entry.key, key) for key in self.keys)


def convert(entry: Entry, converter: Converter) -> str:
    """Return the entry's converted value. Raise ``ConfigError`` if it is invalid."""
    try:
        return converter(entry.value)
    except ValueError as error:
        raise ConfigError(f"{entry} must be {error}, not {entry.value!r}") from None


def first(converter: Converter = syntax.text) -> Resolver:
    """Return a resolver that uses the entry with the highest precedence, and only validates the others."""

    def resolve(entries: Sequence[Entry], context: Context) -> str:
        value, *_ = (convert(entry, converter) for entry in entries)
        return value

    return resolve


def limited(low: int, high: int, unit: str, *, is_zero_unlimited: bool = False) -> Resolver:
    """Return a resolver for an integer of at least ``low``. A value above ``high`` is capped, with a warning."""

    def resolve(entries: Sequence[Entry], context: Context) -> str:
        entry = entries[0]
        number = int(convert(entry, syntax.size if unit == "bytes" else syntax.integer))
        if number > high or (number == 0 and is_zero_unlimited):
            context.warn(
                entry, f"is {number}, but this broker supports at most {high} {unit} and uses that limit"
            )
            return str(high)
        if number < low:
            raise ConfigError(f"{entry} must be at least {low}, not {number}")
        return str(number)

    return resolve


def secret(entries: Sequence[Entry], context: Context) -> str:
    """Return the configured password. If it is unusable, raise a ``ConfigError`` that does not reveal it."""
    entry = entries[0]
    if entry.value.startswith(("encrypted:", "('encrypted',")):
        raise ConfigError(f"{entry} is encrypted, which is not supported; use $(NAME) to read a variable")
    if not entry.value or "\0" in entry.value:
        raise ConfigError(f"{entry} is empty or contains a NUL character; set a password")
    return entry.value


def existing_path(entries: Sequence[Entry], context: Context) -> str:
    """Return the configured path, resolved from its file's directory. Raise ``ConfigError`` if it is unreadable."""
    entry = entries[0]
    path = entry.directory / convert(entry, syntax.text)
    if not os.access(path, os.R_OK):
        raise ConfigError(f"{entry} is {path}, which does not exist or is not readable; correct the path")
    return str(path)


def join(values: Iterable[str]) -> str:
    return ",".join(dict.fromkeys(values))


def all_values(converter: Converter = syntax.text) -> Resolver:
    """List the values of numbered keys, such as ``auth_mechanisms.1``, in the order of their numbers."""

    def resolve(entries: Sequence[Entry], context: Context) -> str:
        return join(convert(entry, converter) for entry in sorted(entries, key=lambda e: (len(e.key), e.key)))

    return resolve


def enabled_names(entries: Sequence[Entry], context: Context) -> str:
    """List the names in keys of the form ``group.NAME = true``. ``group = none`` empties the list."""
    names = []
    for entry in entries:
        name = entry.key.partition(".")[2]
        if not name:
            return convert(entry, syntax.choice("none"))
        if convert(entry, syntax.boolean) == "yes":
            names.append(name)
    return join(names) or "none"


def find_listeners(context: Context, pattern: str) -> list[tuple[list[str], str, Entry]]:
    """Return the addresses, port and entry of each listener, beginning with the one named ``default``."""
    if context.value(pattern.removesuffix(".*")) == "none":
        return []
    listeners = []
    for entry in sorted(context.find(pattern), key=lambda entry: not entry.key.endswith(".default")):
        host, _, port = convert(entry, syntax.listener).rpartition(":")
        listeners.append(([host] if host else list(wildcard_addresses()), port, entry))
    return listeners


def listener_port(context: Context, pattern: str) -> str | None:
    ports = [(port, entry) for _, port, entry in find_listeners(context, pattern)]
    for port, entry in ports[1:]:
        if port != ports[0][0]:
            context.warn(entry, f"is ignored: a node has one port of each kind, and uses {ports[0][0]}")
    return ports[0][0] if ports else None


def listener_addresses(context: Context, pattern: str) -> list[str]:
    port = listener_port(context, pattern)
    return [host for hosts, number, _ in find_listeners(context, pattern) if number == port for host in hosts]
