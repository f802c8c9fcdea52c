"""Publishing with confirms from within a node, for the methods that publish, redrive and replay messages."""

from __future__ import annotations

import asyncio
from itertools import count, islice
from typing import TYPE_CHECKING

from brokers.engine.node.queues.targets import Gather

if TYPE_CHECKING:
    from brokers.engine.core.metadata.topology import QueueInfo
    from brokers.engine.node.queues.manager import Queues


class ConfirmedPublisher:
    """Publishes messages and tracks their confirms by *position*, which must increase with each message."""

    def __init__(self, queues: Queues) -> None:
        self.confirmed = 0
        """The number of messages that all their target queues have committed."""
        self.rejected: set[int] = set()
        self.in_flight: dict[int, tuple[int, int]] = {}
        """The position and size of each message that is neither confirmed nor rejected, by ascending tag."""
        self.in_flight_bytes = 0
        self.changed = asyncio.Event()
        self._queues = queues
        self._gather = Gather(self)
        self._tags = count(1)

    def publish(
        self, position: int, targets: tuple[QueueInfo, ...], route: bytes, header: bytes, body: bytes
    ) -> None:
        tag, size = next(self._tags), len(header) + len(body)
        self.in_flight[tag] = (position, size)
        self.in_flight_bytes += size
        self._queues.publish(targets, self._gather, tag, route, header, body)

    def first_unconfirmed(self, default: int) -> int:
        """Return the lowest position that is in flight or was rejected, or ``default`` if there is none."""
        oldest = [position for position, _size in islice(self.in_flight.values(), 1)]
        return min([*oldest, *self.rejected], default=default)

    async def wait(self) -> None:
        """Wait for the next confirm or rejection, or until ``changed`` is set."""
        self.changed.clear()
        await self.changed.wait()

    async def drain(self) -> None:
        """Wait until every message is confirmed or rejected."""
        while self.in_flight:
            await self.wait()

    def on_acked(self, first: int, last: int) -> None:
        self.confirmed += last - first + 1
        self._remove_in_flight(first, last)

    def on_nacked(self, first: int, last: int) -> None:
        self.rejected.update(self.in_flight[tag][0] for tag in range(first, last + 1))
        self._remove_in_flight(first, last)

    def _remove_in_flight(self, first: int, last: int) -> None:
        for tag in range(first, last + 1):
            self.in_flight_bytes -= self.in_flight.pop(tag)[1]
        self.changed.set()
