"""Publishing with confirms from within a node: dead letters, delayed messages, redrives and replays."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import Final, Generic, TypeVar

from brokers.embedded.engine.core.session.link import QueueLink
from brokers.embedded.engine.core.session.link_publishes import VhostBacklog
from brokers.embedded.engine.node.queues.targets import ConfirmAggregator

Receipt = TypeVar("Receipt")

MAX_IN_FLIGHT_BYTES = 8 << 20
"""The limit of one forwarder. Those of a virtual host together may have ``VHOST_WINDOWS`` publish windows."""
VHOST_WINDOWS: Final = 3
MESSAGE_OVERHEAD_BYTES: Final = 8 << 10
"""Limits small messages to 1,024 in flight, which is the number that a failover can duplicate."""
TARGET_OVERHEAD_BYTES: Final = 128


class Forwarder(Generic[Receipt]):
    """Publishes messages to queues, and reports the outcome of each one exactly once.

    The source of a message identifies it by a *receipt*, such as its position. The source must keep the message
    until ``on_confirmed`` receives that receipt. A failover can then duplicate the message, but cannot lose it.

    Args:
        on_confirmed: Receives the receipts of messages that all their queues have committed.
        on_rejected: Receives those of messages that a queue has rejected. Other queues may have stored them.
        frees_space: True if confirmed messages are removed from a queue. They are then sent during a disk alarm.
    """

    def __init__(
        self,
        on_confirmed: Callable[[list[Receipt]], None],
        on_rejected: Callable[[list[Receipt]], None],
        *,
        frees_space: bool,
    ) -> None:
        self.in_flight: dict[int, Receipt] = {}
        """The receipts of the messages that are neither confirmed nor rejected, by ascending confirm tag."""
        self._on_confirmed = on_confirmed
        self._on_rejected = on_rejected
        self._frees_space = frees_space
        self._aggregator = ConfirmAggregator(self)
        self._tag = 0
        self.in_flight_bytes = 0
        self._charges: dict[int, tuple[VhostBacklog, int]] = {}

    def has_room(self, backlog: VhostBacklog) -> bool:
        """Return whether the source may read another message for the virtual host of ``backlog``.

        The largest forwarder stops first, so one whose target has stalled leaves room for the others.
        """
        room = VHOST_WINDOWS * backlog.node.window_bytes - backlog.forwarded_bytes
        return self.in_flight_bytes < min(MAX_IN_FLIGHT_BYTES, room // 2)

    def must_wait(self, links: Sequence[QueueLink]) -> bool:
        """Return whether the source should keep a message for now, because a target is over its share.

        A message may always move to one durable queue, because it then leaves the same space behind.
        """
        if len(links) == 1 and links[0].publishes.is_durable and links[0].publishes.copier is None:
            return False
        return any(link.publishes.restriction for link in links)

    def forward(
        self,
        receipt: Receipt,
        links: Sequence[QueueLink],
        route: bytes,
        header: bytes,
        body: bytes | memoryview,
        *,
        unique_keys: Sequence[bytes] = (),
        is_copy: bool = False,
    ) -> None:
        """Publish a message to the queues of ``links``. Without any, it is confirmed immediately.

        For the keyword arguments, see ``LinkPublishes.add_unique`` and ``LinkPublishes.add``.
        """
        if not links:
            self._on_confirmed([receipt])
            return
        tag = self._tag = self._tag + 1
        self.in_flight[tag] = receipt
        size = len(header) + len(body) + MESSAGE_OVERHEAD_BYTES + TARGET_OVERHEAD_BYTES * (len(links) - 1)
        backlog = links[0].publishes.backlog
        self._charges[tag] = backlog, size
        self.in_flight_bytes += size
        backlog.forwarded_bytes += size
        self._aggregator.expect(tag, len(links))
        for link in links:
            link.publishes.has_internal_messages |= self._frees_space
            link.publishes.has_internal_copies |= len(links) > 1
            if unique_keys:
                link.publishes.add_unique(self._aggregator, tag, route, header, body, unique_keys)
            else:
                link.publishes.add(self._aggregator, tag, route, header, body, is_copy)

    def on_acked(self, first: int, last: int) -> None:
        self._on_confirmed([self._finish(tag) for tag in range(first, last + 1)])

    def on_nacked(self, first: int, last: int) -> None:
        self._on_rejected([self._finish(tag) for tag in range(first, last + 1)])

    def _finish(self, tag: int) -> Receipt:
        backlog, size = self._charges.pop(tag)
        self.in_flight_bytes -= size
        backlog.forwarded_bytes -= size
        return self.in_flight.pop(tag)
