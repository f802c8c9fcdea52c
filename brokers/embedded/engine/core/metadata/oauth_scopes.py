"""The permissions of an OAuth 2 access token, in the scope format of RabbitMQ.

A scope is ``<permission>:<vhost>/<name>[/<routing key>]`` or ``tag:<tag>``, after a prefix. See
https://www.rabbitmq.com/docs/oauth2#scope-and-tags.
"""

from __future__ import annotations

import re
from collections.abc import Iterable, Mapping
from typing import Final, Literal, NamedTuple, get_args

from brokers.embedded.engine.core.routing.budget import WorkBudget
from brokers.text.patterns.wildcards import matches_parts

Access = Literal["configure", "write", "read"]

MAX_VARIABLE_LENGTH: Final = 255
"""Characters of a claim that can be substituted into a scope. No name or routing key is longer."""

_ESCAPES = re.compile(r"(?:%[0-9A-Fa-f]{2})+")
_BAD_ESCAPE = re.compile(r"%(?![0-9A-Fa-f]{2})")
_VARIABLE = re.compile(r"\{([^{}]*)\}")


class Wildcard(NamedTuple):
    """A pattern in which ``*`` matches any text. ``parts`` are the literal texts around the wildcards."""

    parts: tuple[str, ...]

    @classmethod
    def parse(cls, pattern: str, variables: Mapping[str, str]) -> Wildcard:
        """Decode ``pattern``. Raises ``ValueError`` for a malformed escape or an unknown variable."""
        return cls(tuple(_literal(part, variables) for part in pattern.split("*")))

    @property
    def matches_all(self) -> bool:
        return len(self.parts) > 1 and not any(self.parts)

    def matches(self, text: str) -> bool:
        return matches_parts(self.parts, text)


def has_topic_wildcard(value: str) -> bool:
    """Return whether ``value`` would match other routing keys than itself as part of a binding key."""
    return not {"*", "#"}.isdisjoint(value.split("."))


def _literal(part: str, variables: Mapping[str, str]) -> str:
    # Values are inserted after decoding, so a claim that contains "*" or "/" cannot widen a scope.
    pieces = _VARIABLE.split(part)
    if not variables.keys() >= set(pieces[1::2]):
        raise ValueError(f"unknown variable in {part!r}")
    return "".join(variables[piece] if index % 2 else _decode(piece) for index, piece in enumerate(pieces))


def _decode(text: str) -> str:
    if _BAD_ESCAPE.search(text):
        raise ValueError(f"malformed percent-encoding in {text!r}")
    return _ESCAPES.sub(lambda run: bytes.fromhex(run[0].replace("%", "")).decode(), text.replace("+", " "))


class Grant(NamedTuple):
    """The permission that one OAuth scope gives in a virtual host: an access type, and name and key patterns."""

    access: str
    name: Wildcard
    routing_key: Wildcard | None


class Token:
    """The verified content of an access token. It is never looked up among the broker's own users.

    ``scopes`` come without their prefix. ``expires_at`` is in seconds since the epoch. The string values of
    ``claims`` can be used as ``{claim}`` in a scope.
    """

    def __init__(
        self, user: str, scopes: Iterable[str], expires_at: float, claims: Mapping[str, object]
    ) -> None:
        self.user = user
        self.subject = claims.get("sub")
        self.expires_at = expires_at
        self._scopes = tuple(dict.fromkeys(scopes))
        self.tags = tuple(scope.removeprefix("tag:") for scope in self._scopes if scope.startswith("tag:"))
        self._variables = {
            name: value
            for name, value in claims.items()
            if isinstance(value, str) and 0 < len(value) <= MAX_VARIABLE_LENGTH
        }
        self._grants: dict[str, tuple[Grant, ...]] = {}

    def __repr__(self) -> str:
        return f"Token({self.user!r})"

    def grants(self, vhost: str) -> tuple[Grant, ...]:
        """Return the scopes that apply in ``vhost``."""
        if vhost not in self._grants:
            variables = {**self._variables, "vhost": vhost}
            parsed = (_parse_grant(scope, vhost, variables) for scope in self._scopes)
            self._grants[vhost] = tuple(grant for grant in parsed if grant is not None)
        return self._grants[vhost]

    def allows(self, access: Access, vhost: str, name: str) -> bool:
        return any(grant.access == access and grant.name.matches(name) for grant in self.grants(vhost))

    def allows_topic(
        self, access: Access, vhost: str, exchange: str, key: str | None, budget: WorkBudget | None = None
    ) -> bool:
        """Return whether routing key ``key`` (None: every key) may be used at a topic exchange.

        As in RabbitMQ, a scope without a routing key pattern allows no key.
        """
        for grant in self.grants(vhost):
            pattern = grant.routing_key
            if budget is not None:
                budget.spend(len(grant.name.parts) + (len(pattern.parts) if pattern else 0))
            if (
                grant.access == access
                and pattern is not None
                and grant.name.matches(exchange)
                and (pattern.matches_all if key is None else pattern.matches(key))
            ):
                return True
        return False


def _parse_grant(scope: str, vhost: str, variables: Mapping[str, str]) -> Grant | None:
    access, _, resource = scope.partition(":")
    patterns = resource.split("/")
    if access not in get_args(Access) or len(patterns) not in (2, 3):
        return None
    try:
        vhosts, name, *key = (Wildcard.parse(pattern, variables) for pattern in patterns)
    except ValueError:
        return None  # As in RabbitMQ, a malformed scope grants nothing, and the others still apply.
    if access == "read" and key:
        used = (variable for part in patterns[2].split("*") for variable in _VARIABLE.findall(part))
        if any(has_topic_wildcard(variables[variable]) for variable in used):
            key = []
    return Grant(access, name, key[0] if key else None) if vhosts.matches(vhost) else None
