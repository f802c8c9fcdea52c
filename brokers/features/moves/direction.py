"""The state that the controller keeps for one queue, and the rule for the direction in which its messages flow.

The *old* side is the cluster that the messages leave: the source of a move, and in a migration RabbitMQ, or the
embedded cluster in a rollback. Times are wall-clock, so that another process can resume.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Final, Literal, NamedTuple

from pydantic import Field

from brokers.domain.types import Queue
from brokers.features.moves.delays import Release, may_delay
from brokers.framework.operations.conservation import Baseline
from brokers.framework.operations.results import OmitIfEmpty, OmitIfNone, StoredModel

Side = Literal["old", "new"]
OPPOSITE: Final[Mapping[Side, Side]] = {"old": "new", "new": "old"}

SETTLE_PERIOD_S: Final = 6.0
"""Time after its deletion in which a shovel can still forward messages, and would be mistaken for a consumer."""
POLLER_TIMEOUT_S: Final = 30.0
"""Time for which a ``basic.get`` counts as a consumer."""
UNUSED_PERIOD_S: Final = 300.0
"""Time without consumers on either side after which the backlog moves to the new side."""
MIN_POLLS_WITH_GETS: Final = 4
"""Polls that must see new calls of ``basic.get`` on a possible delay queue. Fewer may be an operator's peeks."""


class Outage(NamedTuple):
    """The period since a shovel's last stable connection."""

    duration_s: float
    disconnected_at: float
    """The time of the last poll that found the shovel disconnected."""


class QueueBaseline(StoredModel):
    """The counts of a queue before its first shovel, for the final loss check."""

    backlog: int
    acked: OmitIfNone[int] = None
    """The source's counter of acknowledgments. Only a move records it."""
    destination: Baseline


class QueueHistory(StoredModel):
    """The earlier polls of one queue.

    A migration stores this model in its cursor. Release 1.0.0 rejects an unknown key there, so the later fields are
    excluded. ``MoveCursor`` stores those that a move needs.
    """

    consumed_at: OmitIfEmpty[dict[Side, float]] = Field(default_factory=dict)
    polled_at: OmitIfEmpty[dict[Side, float]] = Field(default_factory=dict)
    gets: OmitIfEmpty[dict[Side, int]] = Field(default_factory=dict)
    polls_with_gets: OmitIfEmpty[int] = 0
    release: OmitIfNone[Release] = None
    """Set while messages wait for their TTL on the old side."""
    inspected_at: OmitIfEmpty[float] = 0.0
    is_timeless: OmitIfEmpty[bool] = False
    """True if no message had a TTL at ``inspected_at``."""
    shovel: OmitIfNone[Side] = None
    """The side from which the queue's shovel takes messages."""
    stopped_at: OmitIfEmpty[float] = 0.0
    orphaned_at: OmitIfEmpty[float] = 0.0
    """The time since which only a stand-in of the queue is listed."""
    outage: OmitIfNone[Outage] = None
    failure: OmitIfNone[str] = None
    """Why the queue no longer gets a shovel."""
    backlog: OmitIfEmpty[int] = 0
    """The most messages that the old side has had."""
    baseline: OmitIfNone[QueueBaseline] = None
    stream_end: OmitIfNone[int] = None
    """The end offset of a stream on the old side, as read since its shovel caught up."""

    has_had_shovel: bool = Field(default=False, exclude=True)
    limit: int | None = Field(default=None, exclude=True)
    """The destination's ``max-length`` when the last shovel was started."""
    was_connected: bool = Field(default=False, exclude=True)
    """True if the current shovel has been connected."""
    is_interrupted: bool = Field(default=False, exclude=True)
    """True if a shovel stopped with unacknowledged messages, which the next one transfers again."""
    movable: int = Field(default=0, exclude=True)
    """The messages on the old side at the last poll, unless they waited for their TTL."""
    drained: int = Field(default=0, exclude=True)
    """The sum of the decreases of ``movable``."""

    @property
    def was_used(self) -> bool:
        return bool(self.consumed_at or self.polled_at)

    def is_delay_queue(self, queues: Mapping[Side, Queue]) -> bool:
        """Return whether the messages of both sides may be waiting for their TTL, and must therefore stay."""
        if self.was_used or self.is_timeless or "old" not in queues:
            return False
        return may_delay(queues["old"])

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
                    self.polls_with_gets += 1
                    if self.polls_with_gets >= MIN_POLLS_WITH_GETS or not self.is_delay_queue(queues):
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
    on_old = history.has_consumers("old", now)
    on_new = history.has_consumers("new", now)
    if on_old or on_new:
        return None if on_old and on_new else "new" if on_old else "old"
    if not old.messages:
        return None
    if cutover_at is not None:
        return "old"
    # A consumer that restarts must find its backlog where it left it, and in the same order.
    used_at = max(started_at, history.consumed_at.get("old", 0), history.polled_at.get("old", 0))
    return "old" if now >= used_at + UNUSED_PERIOD_S else None
