"""Publishing with confirms from within a node, for the methods that publish, redrive and replay messages."""

from __future__ import annotations

import asyncio
from collections import Counter
from collections.abc import Iterable, Sequence
from functools import partial
from itertools import islice
from typing import TYPE_CHECKING, Final

from brokers.embedded.engine.core.queue.forwarding import Forwarding, StoredCopies
from brokers.embedded.engine.core.queue.intervals import IntervalSet, to_runs
from brokers.embedded.engine.node.queues.forwarder import Forwarder, PositionForwarder

if TYPE_CHECKING:
    from brokers.embedded.engine.core.metadata.topology import QueueInfo
    from brokers.embedded.engine.core.queue_protocol.proxy import QueueProxy
    from brokers.embedded.engine.management.runners import Registrations
    from brokers.embedded.engine.node.queues.manager import Queues

MAX_NAMED_QUEUES: Final = 5


def format_queues(names: Iterable[str]) -> str:
    """Return the first few distinct ``names`` for an error."""
    quoted = [repr(name) for name in sorted(set(names))]
    if len(quoted) > MAX_NAMED_QUEUES:
        quoted[MAX_NAMED_QUEUES:] = ["…"]
    return ", ".join(quoted)


class ConfirmedPublisher:
    """Publishes from a coroutine and tracks the confirms by *position*, which must increase with each message.

    With the ``copies`` of an earlier attempt, a message goes only to the queues that lack it. The same applies to
    the copies of earlier runners in ``registrations``, which must cover a message's targets before it is published.
    """

    def __init__(
        self,
        queues: Queues,
        copies: StoredCopies | Forwarding | None = None,
        registrations: Registrations | None = None,
    ) -> None:
        self.confirmed = 0
        """The number of messages that all their target queues have committed."""
        self.rejected: set[int] = set()
        self.rejections = Counter[tuple[str, ...]]()
        """The number of ``rejected`` messages by the names of the rejecting queues. Deleted queues have none."""
        self.confirmed_positions = IntervalSet()
        forwarder_type = Forwarder if copies is None else partial(PositionForwarder, copies)
        self._forwarder = forwarder_type(self._on_confirmed, self._on_rejected, frees_space=False)
        self._forwarder.on_rejected_by = self._on_rejected_by
        self.in_flight = self._forwarder.in_flight
        """The messages that are neither confirmed nor rejected, by ascending tag."""
        self.changed = asyncio.Event()
        self._queues = queues
        self.copies = copies
        self._registrations = registrations

    def resume(self) -> ConfirmedPublisher:
        """Return a publisher for a retry, which skips the copies that this publisher has already stored."""
        publisher = ConfirmedPublisher(self._queues, self.copies)
        publisher.confirmed_positions = self.confirmed_positions
        return publisher

    def has_room(self, vhost: str) -> bool:
        """Return whether another message may be published to ``vhost`` now. Only polling detects every change."""
        return self._forwarder.has_room(self._queues.get_backlog(vhost))

    def publish(
        self,
        position: int,
        targets: tuple[QueueInfo, ...],
        route: bytes,
        header: bytes,
        body: bytes,
        *,
        is_copy: bool = False,
    ) -> None:
        registrations = self._registrations
        proxies = [
            self._queues.proxy(queue)
            for queue in targets
            if not (self.copies is not None and self.copies.has(queue.group, position))
            and not (registrations is not None and registrations.copies.has(queue.group, position))
        ]
        runner = None if registrations is None else registrations.tag
        self._forwarder.forward(
            position, proxies, route, header, body, is_copy=is_copy, runner=runner, position=position
        )

    def select_receiving(
        self, targets: tuple[QueueInfo, ...], route: bytes, header: bytes
    ) -> tuple[QueueInfo, ...]:
        """Omit the MQTT session queues that would store no copy of a message. Raise ``WorkLimitExceeded``."""
        receiving = []
        for queue in targets:
            copier = self._queues.proxy(queue).publishes.copier
            if copier is None or copier.has_recipient(route, header):
                receiving.append(queue)
        return tuple(receiving)

    def first_unconfirmed(self, default: int) -> int:
        """Return the lowest position that is in flight or was rejected, or ``default`` if there is none."""
        oldest = [attempt.receipt for attempt in islice(self.in_flight.values(), 1)]
        return min([*oldest, *self.rejected], default=default)

    async def wait(self) -> None:
        """Wait for the next confirm or rejection, or until ``changed`` is set."""
        self.changed.clear()
        await self.changed.wait()

    async def drain(self) -> None:
        """Wait until every message is confirmed or rejected."""
        while self.in_flight:
            await self.wait()

    def _on_confirmed(self, positions: list[int]) -> None:
        self.confirmed += len(positions)
        for first, end in to_runs(positions):
            self.confirmed_positions.add(first, end)
        self.changed.set()

    def _on_rejected_by(self, proxies: Sequence[QueueProxy]) -> None:
        self.rejections[tuple(sorted(proxy.name for proxy in proxies))] += 1

    def _on_rejected(self, positions: list[int]) -> None:
        self.rejected.update(positions)
        self.changed.set()
