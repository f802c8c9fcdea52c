"""Transaction mode: the publishes and acknowledgments that a channel buffers until ``tx.commit``.

As in RabbitMQ, a transaction covers one channel. Unlike in RabbitMQ, acknowledgments take effect only after
every queue has committed the publishes. ``commit-ok`` follows when they are committed too. A crash during a commit
can therefore duplicate messages but not lose them.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable
from typing import NamedTuple

from brokers.embedded.engine.core.amqp.errors import unknown_delivery_tag
from brokers.embedded.engine.core.amqp.limits import ITEM_OVERHEAD_BYTES
from brokers.embedded.engine.core.amqp.unacked import Unacked
from brokers.embedded.engine.core.client import Outcome, Target


class TxPublish(NamedTuple):
    """A ``basic.publish`` that is buffered until the commit."""

    route: bytes
    header: bytes
    body: bytes
    mandatory: bool
    is_special: bool
    """True if the message has CC or BCC keys, or needs its header rewritten (see ``assembly.accept_header``)."""
    target: Target
    """The destinations at the time of the publish. As in RabbitMQ, the message is not routed again."""
    target_bytes: int

    @property
    def size(self) -> int:
        """The memory in bytes that is accounted to this message."""
        return ITEM_OVERHEAD_BYTES + len(self.route) + len(self.header) + len(self.body) + self.target_bytes


class Transaction:
    """The operations on a channel since ``tx.select`` or the last commit or rollback."""

    __slots__ = (
        "_done",
        "_has_rejection",
        "_pending_confirms",
        "_settlements",
        "_tags",
        "published",
        "publishes",
        "size",
    )

    def __init__(self) -> None:
        self.published = 0
        """The last publish sequence number issued during a commit. Numbers start at 1."""
        self.publishes: deque[TxPublish] = deque()
        self.size = 0
        """The memory in bytes that is accounted to the buffered publishes."""
        self._settlements: list[tuple[Outcome, list[int]]] = []
        self._tags: set[int] = set()
        self._pending_confirms = 0
        self._has_rejection = False
        self._done: Callable[[bool], None] | None = None

    @property
    def settlement_count(self) -> int:
        """The number of acks, nacks and rejects that wait for the commit."""
        return len(self._tags)

    def hold(self, publish: TxPublish) -> int:
        """Buffer a message until the commit, and return its accounted size."""
        self.publishes.append(publish)
        self.size += publish.size
        return publish.size

    def take(self) -> TxPublish:
        """Remove and return the next buffered message."""
        publish = self.publishes.popleft()
        self.size -= publish.size
        return publish

    def settle(self, unacked: Unacked, tag: int, multiple: bool, outcome: Outcome) -> None:
        """Buffer an ack, nack or reject. The messages stay unacked until the commit.

        Raise ``AmqpError`` 406 if ``tag`` is unknown or already settled in this transaction.
        """
        if tag in self._tags or (tag not in unacked and not (multiple and tag == 0)):
            raise unknown_delivery_tag(tag)
        tags = [tag]
        if multiple:
            tags = [
                held_tag
                for held_tag in unacked
                if (held_tag <= tag or tag == 0) and held_tag not in self._tags
            ]
        self._tags.update(tags)
        if self._settlements and self._settlements[-1][0] is outcome:
            self._settlements[-1][1].extend(tags)
        else:
            self._settlements.append((outcome, tags))

    def list_unsettled(self, unacked: Unacked) -> list[int]:
        """Return the tags of the unacked deliveries that this transaction has not settled."""
        return [tag for tag in unacked if tag not in self._tags]

    def take_settlements(self) -> list[tuple[Outcome, list[int]]]:
        """Remove and return the buffered acks, nacks and rejects in order.

        Call this once all publishes are confirmed.
        """
        pending, self._settlements = self._settlements, []
        self._tags.clear()
        return pending

    def rollback(self) -> int:
        """Discard all buffered operations, and return the accounted size of the publishes."""
        size, self.size = self.size, 0
        self.publishes.clear()
        self._settlements = []
        self._tags.clear()
        return size

    def await_confirms(self, count: int, done: Callable[[bool], None]) -> None:
        """Start a phase of a commit. ``done(is_success)`` is called after ``count`` confirms or rejections.

        The pending count has one extra unit, which ``on_all_sent`` releases, so the commit cannot complete
        early.
        """
        self._pending_confirms = count + 1
        self._has_rejection = False
        self._done = done

    def on_all_sent(self) -> None:
        """Record that all publishes or settlements of the commit have been passed to their queues."""
        self.on_confirmed(1)

    def on_confirmed(self, count: int, is_rejected: bool = False) -> None:
        """Record that ``count`` publishes, or the settlements of ``count`` queues, were confirmed or rejected."""
        self._has_rejection |= is_rejected
        self._pending_confirms -= count
        if not self._pending_confirms and self._done is not None:
            done, self._done = self._done, None
            done(not self._has_rejection)
