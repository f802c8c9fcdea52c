"""Tracks node outages and the leader changes that they cause."""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from dataclasses import dataclass, field
from typing import Final

from brokers.domain.types import Node, Queue, QueueKey

FAILOVER_ATTRIBUTION_S: Final = 60.0
"""A leader change within this time after a node stops is attributed to the outage."""
ELECTION_GRACE_S: Final = 5.0
"""The time allowed for an election. A queue that has no leader for longer is reported."""
FAILURE_DETECTION_S: Final = 10.0
"""The time it can take to detect that a node is down. Its queues can fail over this much earlier."""


@dataclass(slots=True)
class Outage:
    """A period in which a node was down. Times are Unix timestamps."""

    node: str
    since: float
    until: float | None = None
    """None while the node is still down."""
    led_queues: frozenset[QueueKey] = frozenset()
    """The queues that the node led at the last poll."""
    failed_over: set[QueueKey] = field(default_factory=set)
    """Queues that elected a leader on another node."""
    leaderless: set[QueueKey] = field(default_factory=set)
    """Queues that were left without a leader."""
    max_unavailable_ms: float | None = None
    """The longest time that a queue in ``failed_over`` had no leader, if the cluster reports it."""
    announced_shutdown: bool | None = None
    """True if the node announced a clean shutdown, False if it did not, None if that is unknown."""

    def caused_failover(self, queue: Queue) -> bool:
        """Return True if this outage caused the queue's last leader change."""
        failover = queue.last_failover
        if failover is None or failover.reason == "transfer" or failover.source != self.node:
            return False
        return -FAILURE_DETECTION_S <= failover.at - self.since <= FAILOVER_ATTRIBUTION_S

    def update_effects(self, at: float, queues: Mapping[QueueKey, Queue]) -> None:
        """Record which of the node's queues have failed over and which have no leader."""
        if at - self.since > FAILOVER_ATTRIBUTION_S:
            return
        for key, queue in queues.items():
            if self.caused_failover(queue):
                self.failed_over.add(key)
                unavailable_ms = queue.last_failover.unavailable_ms if queue.last_failover else None
                self.max_unavailable_ms = max(
                    (ms for ms in (self.max_unavailable_ms, unavailable_ms) if ms is not None), default=None
                )
            elif key in self.led_queues and queue.led and queue.leader != self.node:
                self.failed_over.add(key)
            elif key in self.led_queues and not queue.led and at - self.since >= ELECTION_GRACE_S:
                self.leaderless.add(key)
        self.leaderless -= self.failed_over


@dataclass(frozen=True, slots=True)
class _NodeObservation:
    at: float
    uptime: float | None = None
    announced_shutdown: bool | None = None


class OutageTracker:
    """Detects node outages.

    ``observe`` is cheap enough to call on every cluster change. Call ``update_effects`` periodically.
    """

    def __init__(
        self, running: Iterable[str] = (), at: float = 0.0, down_since: Mapping[str, float] | None = None
    ) -> None:
        """Resume from a previous collector: the nodes ``running`` at time ``at``, and those down."""
        self._observations = {node: _NodeObservation(at) for node in running}
        self._ongoing = {node: Outage(node, since) for node, since in (down_since or {}).items()}
        self._recent = list(self._ongoing.values())
        self._leaders: dict[QueueKey, str | None] = {}

    def observe(self, at: float, nodes: Mapping[str, Node]) -> None:
        """Start and end outages according to the current node states."""
        for name, node in nodes.items():
            previous = self._observations.get(name)
            if node.running:
                self._observe_running(at, node, previous)
            elif node.state == "down" and previous is not None:
                del self._observations[name]
                self._start_outage(name, at)
            if node.state == "down" and node.announced_shutdown is not None and name in self._ongoing:
                self._ongoing[name].announced_shutdown = node.announced_shutdown
        for name in [*self._observations, *self._ongoing]:
            if name not in nodes:  # The node was removed from the cluster; the operation reports that.
                self._observations.pop(name, None)
                self._ongoing.pop(name, None)

    def _observe_running(self, at: float, node: Node, previous: _NodeObservation | None) -> None:
        if (
            previous is not None
            and _has_restarted(at, node, previous)
            and not self._is_recorded(at, node, previous)
        ):
            self._start_outage(node.name, previous.at)
            self._ongoing[node.name].until = at - (node.uptime or 0.0)
            # A shutdown announcement between two polls is missed, so the shutdown may still have been clean.
            self._ongoing[node.name].announced_shutdown = previous.announced_shutdown or None
        outage = self._ongoing.pop(node.name, None)
        if outage is not None:
            outage.until = max(outage.since, outage.until or at)
        self._observations[node.name] = _NodeObservation(at, node.uptime, node.announced_shutdown)

    def _is_recorded(self, at: float, node: Node, previous: _NodeObservation) -> bool:
        """Return True if a node's detected restart is already recorded, as part of an outage that has just ended.

        A node that has reconnected is listed with the uptime of its previous process until it sends a report.
        """
        return any(
            outage.node == node.name
            and outage.until is not None
            and at - outage.until <= ELECTION_GRACE_S
            and previous.at - (previous.uptime or 0.0) < outage.since
            for outage in self._recent
        )

    def _start_outage(self, node: str, since: float) -> None:
        led = frozenset(key for key, leader in self._leaders.items() if leader == node)
        self._ongoing[node] = outage = Outage(node, since, led_queues=led)
        self._recent.append(outage)

    def update_effects(self, at: float, queues: Mapping[QueueKey, Queue]) -> list[Outage]:
        """Record the failed-over and leaderless queues of each ongoing or recent outage. Return the outages."""
        outages = self._recent
        self._recent = [
            tracked
            for tracked in outages
            if self._ongoing.get(tracked.node) is tracked
            or at - (tracked.until or tracked.since) <= FAILOVER_ATTRIBUTION_S
        ]
        for outage in outages:
            outage.update_effects(at, queues)
        self._leaders = {key: queue.leader for key, queue in queues.items()}
        return outages


def _has_restarted(at: float, node: Node, previous: _NodeObservation) -> bool:
    """Return True if the uptime shows a restart, which may have happened between two polls."""
    if node.uptime is None:
        return False
    if previous.uptime is None:
        return node.uptime < at - previous.at - ELECTION_GRACE_S
    return node.uptime < previous.uptime
