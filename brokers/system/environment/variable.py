"""The declaration of an environment variable, and the types of values."""

from __future__ import annotations

import os
import re
from collections.abc import Callable, Mapping
from ipaddress import IPv4Address, IPv6Address, ip_address, ip_network
from math import inf
from typing import Any, Final, NamedTuple
from urllib.parse import urlsplit

from brokers.system.secret_url import MASK, SecretUrl

VARIABLES: Final[dict[str, Variable[Any, Any]]] = {}
"""All variables by name, in the order of their declarations."""

_BOOLEANS: Final = {"yes": True, "true": True, "on": True, "1": True}
_BOOLEANS.update({"no": False, "false": False, "off": False, "0": False})
SMTP_PORTS: Final = {"smtp": 587, "smtps": 465, "smtp+plain": 25}
"""The scheme ``smtp`` requires STARTTLS, ``smtps`` uses implicit TLS, and ``smtp+plain`` is unencrypted."""


class ConfigError(Exception):
    """The configuration is invalid. The message gives the cause and the remedy."""


class ValueType[T](NamedTuple):
    """The type of an environment variable: a parser, and a description of the valid values.

    ``accepted`` follows "set it to" in errors. ``parse`` raises ``ValueError`` or ``KeyError`` for invalid text.
    """

    accepted: str
    parse: Callable[[str], T]
    is_verbatim: bool = False
    """True if surrounding whitespace is part of the value."""


class Section:
    """A group of environment variables, parsed from ``values`` at each access. An invalid one raises ``error``."""

    def __init__(self, values: Mapping[str, str] = os.environ, error: type[Exception] = ConfigError) -> None:
        self.values = values
        self.error = error

    def text(self, name: str) -> str:
        """Return the unparsed value of a declared variable, or an empty string if it is unset."""
        return self.values.get(VARIABLES[name].name, "")


class Variable[T, D]:
    """An attribute of a ``Section`` that reads the environment variable of the same name.

    ``unset`` describes a default that the reader computes. An empty value counts as unset, unless ``keeps_empty``.
    A variable is stable or a preview (docs/reference/stability.md), unless it ``is_internal``.
    """

    def __init__(
        self,
        kind: ValueType[T],
        default: D,
        unset: str = "",
        *,
        is_secret: bool = False,
        keeps_empty: bool = False,
        is_internal: bool = False,
    ) -> None:
        self.kind = kind
        self.default = default
        self.unset = unset
        self.is_secret = is_secret
        self.keeps_empty = keeps_empty
        self.is_internal = is_internal

    def __set_name__(self, owner: type[Section], name: str) -> None:
        self.name = name
        VARIABLES[name] = self

    def __get__(self, section: Section, owner: type[Section] | None = None) -> T | D:
        raw = section.values.get(self.name)
        if raw is None:
            return self.default
        # A list without items is empty too.
        if not (raw if self.kind.is_verbatim else raw.replace(",", "").strip()) and not self.keeps_empty:
            return self.default
        try:
            return self.kind.parse(raw if self.kind.is_verbatim else raw.strip())
        except KeyError, ValueError:
            # The cause is dropped, because it may quote a secret.
            shown = "invalid" if self.is_secret else repr(self.display(raw))
            raise section.error(f"{self.name} is {shown}; set it to {self.kind.accepted}") from None

    def display(self, raw: str) -> str:
        """Return a value without its secrets. Any URL can contain one, even if it lacks its scheme."""
        is_url = self.name.endswith(("_URL", "_ENDPOINT", "_ISSUER", "_BACKUPS")) or re.search(
            "://|:.*@", raw
        )
        return MASK if self.is_secret else str(SecretUrl(raw, "path")) if is_url else raw

    @property
    def default_text(self) -> str:
        """The default as a user would write it, or its description. Empty if there is none."""
        if isinstance(self.default, bool):
            return "yes" if self.default else "no"
        if self.unset or self.default is None:
            return self.unset
        return ",".join(self.default) if isinstance(self.default, tuple) else str(self.default)


def _require[T](value: T, is_valid: object) -> T:
    if not is_valid:
        raise ValueError
    return value


def matching(accepted: str, pattern: str | re.Pattern[str]) -> ValueType[str]:
    return ValueType(accepted, lambda text: _require(text, re.fullmatch(pattern, text)))


def integer(low: int, high: float = inf) -> ValueType[int]:
    accepted = f"a whole number of at least {low}" if high == inf else f"a whole number from {low} to {high}"
    return ValueType(accepted, lambda text: _require(int(text), low <= int(text) <= high))


def byte_count(low: int) -> ValueType[int]:
    return ValueType(f"a whole number of bytes, at least {low}", integer(low).parse)


def ratio(high: int) -> ValueType[float]:
    return ValueType(
        f"a number from 0 to {high}", lambda text: _require(float(text), 0 <= float(text) <= high)
    )


def choice(*names: str) -> ValueType[str]:
    """Return a value type that accepts one of ``names``, ignoring case."""
    spellings = {name.lower(): name for name in names}
    return ValueType(f"{', '.join(names[:-1])} or {names[-1]}", lambda text: spellings[text.lower()])


def items[T](item: ValueType[T], separators: str = r"[,\s]") -> ValueType[tuple[T, ...]]:
    """Return a value type that parses a list of ``item`` values, and drops empty ones."""

    def parse(text: str) -> tuple[T, ...]:
        return tuple(item.parse(part.strip()) for part in re.split(separators, text) if part.strip())

    return ValueType("a list" if item.parse is str else f"a list of {item.accepted}", parse)


def is_secure_url(url: str) -> bool:
    """Return whether the response from ``url`` cannot be forged on the network."""
    try:
        parts = urlsplit(url)
        if not parts.hostname or parts.port == 0:
            return False
        if parts.scheme == "http":
            return parts.hostname == "localhost" or ip_address(parts.hostname).is_loopback
    except ValueError:
        return False
    return parts.scheme == "https"


def _parse_mail_url(text: str) -> SecretUrl:
    url = urlsplit(text)
    return _require(SecretUrl(text), url.scheme in SMTP_PORTS and url.hostname and url.port != 0)


def _parse_console_url(text: str) -> tuple[str, int] | str:
    """Return the host and port, or "none"."""
    if text == "none":
        return text
    url = urlsplit(text)
    host = (url.hostname or "").encode("idna").decode()
    has_only_address = not (url.path.strip("/") or url.query or url.username)
    return _require((host, url.port or 80), url.scheme == "http" and host and has_only_address)


def _parse_http_url(text: str) -> SecretUrl:
    url = urlsplit(text)
    return _require(
        SecretUrl(text), re.fullmatch(r"https?://[!-~]+", text) and url.hostname and url.port != 0
    )


def _parse_amqp_address(text: str) -> tuple[IPv4Address | IPv6Address, bool]:
    """Return the address, and whether it serves only TLS."""
    return ADDRESS.parse(text.removeprefix("amqps://")), text.startswith("amqps://")


def _parse_listener(text: str) -> tuple[tuple[IPv4Address | IPv6Address, ...], int]:
    """Return the addresses, which may be none, and their common port."""
    parts = [item.rpartition(":") for item in WORDS.parse(text)]
    [port] = {OPTIONAL_PORT.parse(port) for _, _, port in parts}
    return tuple(ADDRESS.parse(host) for host, _, _ in parts if host), port


def _parse_pair(text: str) -> tuple[str, str]:
    key, _, value = map(str.strip, text.rpartition("="))
    return _require((key, value), key and value)


def _parse_path_prefix(text: str) -> str:
    prefix = f"/{text.strip('/')}".removesuffix("/")
    return _require(prefix, re.fullmatch(r"(/[\w~-][\w.~-]*)*", prefix, re.ASCII))


def _parse_base_url(text: str) -> str:
    url = urlsplit(text)
    base_url = f"{url.scheme}://{url.netloc}{_parse_path_prefix(url.path)}"
    return _require(base_url, url.scheme in ("http", "https") and url.hostname)


TEXT: Final = ValueType("text", str)
EXACT_TEXT: Final = ValueType("text", str, is_verbatim=True)
PATH: Final = ValueType("a path", str, is_verbatim=True)
BOOLEAN: Final = ValueType("yes or no", lambda text: _BOOLEANS[text.lower()])
PORT: Final = integer(1, 65_535)
OPTIONAL_PORT: Final = integer(0, 65_535)
WORDS: Final = items(TEXT)
NAMES: Final = items(TEXT, ",")
NAMES_OR_NONE: Final = ValueType("a list, or none", lambda text: () if text == "none" else NAMES.parse(text))
PAIRS: Final = items(ValueType("key=value pairs", _parse_pair), ",")
ADDRESS: Final = ValueType(
    "IP addresses, such as 0.0.0.0,:: (all)", lambda text: ip_address(text.strip("[]"))
)
AMQP_ADDRESS: Final = ValueType(f"{ADDRESS.accepted} or amqps://10.0.0.5", _parse_amqp_address)
LISTENER: Final = ValueType("a port, or addresses with one port such as 10.0.0.5:1883", _parse_listener)
NETWORK: Final = ValueType(
    "IP networks, such as 10.0.0.0/8", lambda text: _require(text, ip_network(text, False))
)
SECURE_URL: Final = ValueType(
    "an HTTPS URL (HTTP on loopback)", lambda url: _require(url, is_secure_url(url))
)
SECRET_URL: Final = ValueType("a URL", SecretUrl)
HTTP_URL: Final = ValueType("an HTTP or HTTPS URL", _parse_http_url)
MAIL_SERVER: Final = ValueType("an smtp://, smtps:// or smtp+plain:// URL with a host", _parse_mail_url)
CONSOLE_URL: Final = ValueType("none, or an address such as http://console:8000", _parse_console_url)
BASE_URL: Final = ValueType("a URL such as https://example.org/mq", _parse_base_url)
PATH_PREFIX: Final = ValueType("a URL path such as /rabbitmq", _parse_path_prefix)
