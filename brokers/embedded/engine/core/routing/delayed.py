"""The delayed-message exchange (RabbitMQ's ``x-delayed-message`` plugin).

A message with an ``x-delay`` header is held for that many milliseconds and then routed according to
``x-delayed-type``. Other messages are routed immediately. Held messages are stored in a hidden replicated
queue, so they are as durable as any confirmed message. The header is negated on release, so that a second
delayed exchange does not delay the message again.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import TYPE_CHECKING

from brokers.embedded.engine.core.amqp import errors
from brokers.embedded.engine.core.amqp.properties import MAX_TTL_MS
from brokers.embedded.engine.core.messages.table_values import Arguments

if TYPE_CHECKING:
    from collections.abc import Collection, Sequence

    from brokers.embedded.engine.core.metadata.topology import Binding, Destination
    from brokers.embedded.engine.core.routing.budget import WorkBudget
    from brokers.embedded.engine.core.routing.tables import Headers, RoutingTable

DELAYED_EXCHANGE_TYPE = "x-delayed-message"
DELAYED_TYPE = "x-delayed-type"
DELAY_HEADER = "x-delay"
MAX_DELAY_MS = MAX_TTL_MS
"""Ten years. A longer delay is reduced to this, because a message must not be released at once instead."""


def check_delayed_arguments(arguments: Arguments, types: Collection[str]) -> None:
    """Validate a declaration's arguments. Raise ``AmqpError`` 406 with the plugin's error text.

    ``x-delayed-type`` must be one of ``types``.
    """
    type_ = arguments.get(DELAYED_TYPE)
    if not isinstance(type_, str):
        raise errors.precondition_failed(
            "Invalid argument, 'x-delayed-type' must be an existing exchange type"
        )
    if type_ == DELAYED_EXCHANGE_TYPE:
        raise errors.precondition_failed(
            "Invalid argument, 'x-delayed-message' can't be used for 'x-delayed-type'"
        )
    if type_ not in types:
        raise errors.unknown_exchange_type(type_)


def get_delay_ms(headers: Mapping[str, object]) -> int:
    """Return the delay in milliseconds requested by these headers, or 0 for no delay."""
    return parse_delay(headers.get(DELAY_HEADER))


def parse_delay(value: object) -> int:
    """Parse an ``x-delay`` value given as an integer, float or string. Return 0 if it is invalid."""
    if isinstance(value, bool):
        return 0
    if isinstance(value, str):
        # Unlike int(), float() accepts any number of digits. It is exact up to the maximum.
        value = float(value) if value.isascii() and value.isdigit() else 0
    return int(min(value, MAX_DELAY_MS)) if isinstance(value, int | float) and value > 0 else 0


class DelayedTable:
    """The routing table of a delayed exchange, which delegates to the table for ``x-delayed-type``."""

    def __init__(self, inner: RoutingTable) -> None:
        self._inner = inner

    def add(self, binding: Binding) -> None:
        self._inner.add(binding)

    def remove(self, binding: Binding) -> None:
        self._inner.remove(binding)

    def match(self, keys: Sequence[str], headers: Headers, budget: WorkBudget) -> Collection[Destination]:
        return self._inner.match(keys, headers, budget)
