"""Unacked deliveries of a channel, and the delivery acknowledgment timeout."""

from __future__ import annotations

from collections.abc import Iterable
from itertools import repeat
from typing import TYPE_CHECKING

from brokers.embedded.engine.core.amqp.constants import ACK_TIMEOUT_MARKER
from brokers.embedded.engine.core.amqp.errors import AmqpError, precondition_failed, unknown_delivery_tag

if TYPE_CHECKING:
    from collections.abc import Callable

    from brokers.embedded.engine.core.amqp.channel import Channel
    from brokers.embedded.engine.core.amqp.consumer import Consumer

MAX_SETTLED_PER_STEP = 65_536
"""Maximum deliveries that one step of a multiple ack or nack settles. It exceeds any prefetch count."""

PositionGroups = list[tuple["Consumer", list[int]]]
"""Queue positions grouped by consumer."""


class Unacked(dict[int, tuple["Consumer", int]]):
    """Maps each delivery tag to (consumer, the message's position in its queue), in delivery order.

    A multiple ack iterates upward from the lowest tag that may still be unacked, so each tag is visited once.
    Iterating over the dict would rescan the slots of deleted entries.
    """

    __slots__ = ("_lowest_tag",)

    def __init__(self) -> None:
        super().__init__()
        self._lowest_tag = 1

    def claim_oldest(self, tag: int) -> bool:
        """Return whether a multiple ack of ``tag`` is known to cover only that tag, the lowest unacked one.

        The caller must then remove it.
        """
        if tag != self._lowest_tag or tag not in self:
            return False
        self._lowest_tag += 1
        return True

    def take(self, tag: int, multiple: bool) -> PositionGroups:
        """Remove and return the deliveries that an ack, nack or reject settles.

        If ``tag`` is still unacked afterward, only the first of very many were taken. Raise ``AmqpError`` 406 if
        ``tag`` is unknown.
        """
        if tag not in self:
            raise unknown_delivery_tag(tag)
        if not multiple:
            consumer, position = self.pop(tag)
            return [(consumer, [position])]
        low = self._lowest_tag
        if len(self) > MAX_SETTLED_PER_STEP:
            tag = min(tag, low + MAX_SETTLED_PER_STEP - 1)
        self._lowest_tag = tag + 1
        tags: Iterable[int] = range(low, tag + 1)
        if tag - low > 4 * len(self):
            tags = [held_tag for held_tag in self if held_tag <= tag]
        return self.take_by_tags(tags)

    def take_by_tags(self, tags: Iterable[int]) -> PositionGroups:
        """Remove and return the deliveries with these ``tags``, ignoring unknown tags."""
        entries = filter(None, map(self.pop, tags, repeat(None)))
        return list(_group_by_consumer(entries).items())

    def positions(self) -> dict[Consumer, list[int]]:
        """Return the queue positions of all unacked messages, grouped by consumer."""
        return _group_by_consumer(self.values())


def _group_by_consumer(entries: Iterable[tuple[Consumer, int]]) -> dict[Consumer, list[int]]:
    groups: dict[Consumer, list[int]] = {}
    previous = None
    positions: list[int] = []
    for consumer, position in entries:
        if consumer is not previous:
            previous = consumer
            positions = groups.setdefault(consumer, [])
        positions.append(position)
    return groups


class AckTimeoutMonitor:
    """Enforces the delivery acknowledgment timeout on one channel.

    A message that is never settled prevents log truncation and its own redelivery while the channel is open
    (https://www.rabbitmq.com/docs/consumers#acknowledgement-timeout). No time is stored per delivery. Each
    check compares the oldest unacked tag with that of the previous check, so ages are underestimated by at
    most one check interval.
    """

    __slots__ = ("_since", "_tag")

    def __init__(self) -> None:
        self._tag = 0
        self._since = 0.0

    def check(
        self, channel: Channel, now: float, get_timeout_ms: Callable[[Consumer], int | None], grace_ms: int
    ) -> AmqpError | None:
        """Return the error that closes ``channel`` if its oldest unacked delivery has timed out, or else None.

        ``get_timeout_ms`` returns a consumer's timeout, or None for no timeout. ``grace_ms`` is added to it.
        """
        tag = next(iter(channel.unacked), 0)
        if tag != self._tag:
            self._tag = tag
            self._since = now
        if not tag:
            return None
        consumer, _ = channel.unacked[tag]
        timeout_ms = get_timeout_ms(consumer)
        if timeout_ms is None or (now - self._since) * 1000 < timeout_ms + grace_ms:
            return None
        return precondition_failed(
            f"delivery acknowledgement on channel {channel.number} {ACK_TIMEOUT_MARKER}. "
            f"Timeout value used: {timeout_ms} ms. "
            "This timeout value can be configured, see consumers doc guide to learn more"
        )
