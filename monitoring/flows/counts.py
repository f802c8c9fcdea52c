"""Derives the events of one step from two reports of a queue."""

from __future__ import annotations

from typing import NamedTuple

from brokers.domain.types import Queue, QueueCounter


class Counts(NamedTuple):
    """The messages of one step. A count that the broker lacks is 0, so it can prove no ending."""

    arrived: int = 0
    delivered: int = 0
    redelivered: int = 0
    completed: int = 0
    rejected: int = 0
    """Dead-lettered after a rejection, or at the delivery limit."""
    expired: int = 0
    dropped: int = 0
    dead_lettered: int = 0
    is_attended: bool = False
    """True if a client has consumed or polled."""
    was_held: bool = False
    """True if consumers held messages at the start of the step."""
    scheduled_growth: int = 0
    """Negative if more scheduled messages have become due than have arrived."""

    @property
    def became_due(self) -> int:
        """The messages that have joined the backlog, on arrival or later."""
        return max(0, self.arrived - self.scheduled_growth)

    @property
    def settled(self) -> int:
        return self.completed + self.rejected

    @property
    def attempts(self) -> int:
        return self.delivered + self.expired + self.dropped


def count_events(before: Queue, after: Queue) -> Counts:
    """Return the difference of two reports that both have statistics."""
    is_embedded = after.group is not None
    # The embedded broker counts from each election. RabbitMQ's counters outlive one.
    is_reset = is_embedded and (before.group, before.leader, before.term) != (
        after.group,
        after.leader,
        after.term,
    )

    def count(name: QueueCounter) -> int:
        return max(0, after.counts.get(name, 0) - (0 if is_reset else before.counts.get(name, 0)))

    expired = count("expired")
    dropped = count("dropped")
    dead_lettered = count("dead_lettered")
    rejected = max(0, dead_lettered - expired - dropped)
    delivered = count("delivered")
    redelivered = count("redelivered")
    completed = count("acked")
    if not (completed or before.unacked or after.unacked):
        completed = max(0, delivered - redelivered - rejected)  # Automatic acknowledgments are not counted.
    arrived = count("published")
    if not (is_embedded or arrived):
        # RabbitMQ counts neither dead letters nor the messages of a local shovel as publishes.
        arrived = max(0, after.message_count.known_part - before.message_count.known_part + completed)
    return Counts(
        arrived=arrived,
        delivered=delivered,
        redelivered=redelivered,
        completed=completed,
        rejected=rejected,
        expired=expired,
        dropped=dropped,
        dead_lettered=dead_lettered,
        is_attended=bool(after.consumers or delivered or (after.gets or 0) > (before.gets or 0)),
        was_held=bool(before.unacked),
        scheduled_growth=(after.scheduled or 0) - (before.scheduled or 0),
    )
