"""Settings and headers that change where messages go, and so widen the access that an operation needs."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any, Final

ROUTING_HEADERS: Final = frozenset({"CC", "BCC", "x-death"})
"""Brokers route by CC and BCC when a message is published or dead-lettered. A redrive routes by x-death."""
FORWARDING_SETTINGS: Final = frozenset(
    {
        "alternate-exchange",
        "dead-letter-exchange",
        "dead-letter-routing-key",
        "federation-upstream",
        "federation-upstream-set",
    }
)


def has_routing_headers(properties: Mapping[str, Any]) -> bool:
    """Return whether user-supplied message ``properties`` can direct the message to any queue, now or later."""
    headers = properties.get("headers") or {}
    # RabbitMQ's management API also accepts headers as a list, which this function does not interpret.
    return not isinstance(headers, Mapping) or not ROUTING_HEADERS.isdisjoint(headers)


def forwards_messages(settings: Mapping[str, Any] | None) -> bool:
    """Return whether queue or exchange arguments, or a policy definition, send messages to another destination."""
    return any(name.removeprefix("x-") in FORWARDING_SETTINGS for name in settings or ())
