"""Decides in which direction the messages of a queue flow while it exists on both sides of a migration.

The *old* side is the cluster that the applications leave: RabbitMQ, or the embedded cluster in a rollback. Times
are wall-clock, so that another process can resume.
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass, field
from typing import Any, Final, Literal

from brokers.adapters.interfaces.topology import QueueBehavior
from brokers.domain.types import Queue

Side = Literal["old", "new"]
OPPOSITE: Final[Mapping[Side, Side]] = {"old": "new", "new": "old"}

SETTLE_PERIOD_S: Final = 6.0
"""Time after its deletion in which a shovel can still forward messages, and would be mistaken for a consumer."""
POLLER_TIMEOUT_S: Final = 30.0
"""Time for which a ``basic.get`` counts as a consumer."""
UNUSED_PERIOD_S: Final = 300.0
"""Time without consumers on either side after which the backlog moves to the new side."""
MAX_EXPIRY_WAIT_S: Final = 600.0
"""The longest message TTL that a migration waits for. A message that moves starts its TTL again."""
UNKNOWN_EXPIRY_WAIT_S: Final = 60.0
"""Time to wait for a queue that dead-letters and was never consumed, whose messages may have their own TTL."""


@dataclass(slots=True)
class QueueHistory:
    """The earlier polls of one queue, as stored in the operation's cursor."""

    consumed_at: dict[Side, float] = field(default_factory=dict)
    polled_at: dict[Side, float] = field(default_factory=dict)
    gets: dict[Side, int] = field(default_factory=dict)
    shovel: Side | None = None
    """The side from which the queue's shovel takes messages."""
    stopped_at: float = 0.0
    orphaned_at: float = 0.0
    """The time since which only a stand-in of the queue is listed."""
    outage: list[float] = field(default_factory=list)
    """See ``track_outage``."""
    failure: str = ""
    """Why the queue no longer gets a shovel."""
    backlog: int = 0
    """The most messages that the old side has had."""
    baseline: dict[str, Any] = field(default_factory=dict)
    """The counts before the first shovel, for the final loss check."""
    stream_end: int | None = None
    """The end offset of a stream on the old side, as read since its shovel caught up."""

    @property
    def was_used(self) -> bool:
        return bool(self.consumed_at or self.polled_at)

    def is_settling(self, now: float) -> bool:
        return now < self.stopped_at + SETTLE_PERIOD_S

    def observe(self, queues: Mapping[Side, Queue], shovel: Side | None, now: float) -> None:
        """Record one poll. ``shovel`` is the source of the queue's shovel, which is not a client."""
        if self.shovel and self.shovel != shovel:
            self.stopped_at = now
        self.shovel = shovel
        for side, queue in queues.items():
            # Without a count of basic.get, it is the only explanation for deliveries without a consumer.
            gets = queue.counts.get("delivered", 0) if queue.gets is None else queue.gets
            had_consumers = queue.consumers or now < self.consumed_at.get(side, 0) + SETTLE_PERIOD_S
            is_get = queue.gets is not None or not (had_consumers or shovel == side)
            if not self.is_settling(now):
                if queue.consumer_count.known_part > (shovel == side):
                    self.consumed_at[side] = now
                if is_get and gets > self.gets.get(side, 0):
                    self.polled_at[side] = now
            if gets or side in self.gets:
                self.gets[side] = gets

    def has_consumers(self, side: Side, now: float) -> bool:
        """Return whether clients take messages on ``side``. ``now`` is the time of the last ``observe``."""
        return self.consumed_at.get(side) == now or now < self.polled_at.get(side, 0) + POLLER_TIMEOUT_S


def choose_source(
    history: QueueHistory, old: Queue, *, now: float, started_at: float, cutover_at: float | None
) -> Side | None:
    """Return the side whose messages must move to the other side, or None.

    ``started_at`` is the start of the migration. The old side has had no clients since ``cutover_at``.
    """
    if history.failure or history.is_settling(now):
        return None
    on_old, on_new = history.has_consumers("old", now), history.has_consumers("new", now)
    if on_old or on_new:
        return None if on_old and on_new else "new" if on_old else "old"
    if not old.messages:
        return None
    if cutover_at is not None:
        return "old" if now >= cutover_at + expiry_wait_s(history, old) else None
    # A consumer that restarts must find its backlog where it left it, and in the same order.
    used_at = max(started_at, history.consumed_at.get("old", 0), history.polled_at.get("old", 0))
    return "old" if now >= used_at + UNUSED_PERIOD_S and not expiry_wait_s(history, old) else None


def expiry_wait_s(history: QueueHistory, queue: Queue) -> float:
    """Return how long the messages of a delay queue stay after the cutover, so that they expire on time."""
    if queue.dead_letter_exchange is None or history.was_used:
        return 0.0
    if queue.message_ttl is None:
        return 0.0 if queue.was_consumed else UNKNOWN_EXPIRY_WAIT_S
    return queue.message_ttl / 1000 if queue.message_ttl <= 1000 * MAX_EXPIRY_WAIT_S else 0.0


def free_capacity(source: Queue, target: Queue, behavior: QueueBehavior) -> int | None:
    """Return how many messages ``target`` has room for, or None if it has room for the backlogs of both sides.

    In that case it reaches its limit only when the queue would have reached it without a migration.
    """
    settings, backlog, capacities = behavior.settings, source.message_count.value, []
    if (target.lacks_statistics or target.state != "running") and (
        settings.max_length is not None or settings.max_bytes is not None
    ):
        return 0  # A queue that cannot be counted may be full.
    if settings.max_length is not None:
        capacities.append(settings.max_length - target.message_count.known_part)
    if settings.max_bytes is not None and target.messages:
        # RabbitMQ reports sizes some seconds late, so the messages of one side may stand for those of both.
        sizes = [queue.bytes / queue.messages for queue in (source, target) if queue.bytes and queue.messages]
        if sizes:
            capacities.append(int((settings.max_bytes - sizes[-1] * target.messages) / sizes[0]))
    return max(0, min(capacities)) if capacities and (backlog is None or min(capacities) < backlog) else None
