"""Distinguishes the planned restart of a node from a failure."""

from __future__ import annotations

from collections.abc import Iterable
from typing import Final

from brokers.domain.types import Node

MAX_DOWNTIME_S: Final = 180.0
CATCH_UP_S: Final = 45.0
"""The time after a node's return in which its replicas may still lag."""
MIN_RESTART_INTERVAL_S: Final = 600.0
"""A node that stops again within this time is flapping, even if a supervisor stops it gracefully."""


class PlannedRestarts:
    """Tracks the nodes that stop after a drain or with a graceful shutdown."""

    def __init__(self) -> None:
        self._running: dict[str, Node] = {}
        """The last report of each node while it was running."""
        self._stopped_at: dict[str, float] = {}
        self._deadlines: dict[str, float] = {}
        """The time by which each stopped node must run again."""
        self._caught_up_at = 0.0

    def observe(self, at: float, nodes: Iterable[Node]) -> bool:
        """Record the nodes. Return whether a planned restart is in progress at ``at``, and no node has failed."""
        has_failure = False
        for node in nodes:
            name = node.name
            # When a node reconnects, its peers briefly show its last report from before the stop.
            is_outdated = node.announced_shutdown and name in self._deadlines
            if (node.running or node.joining) and not is_outdated:
                self._running[name] = node
                if self._deadlines.pop(name, 0.0) > at:
                    self._caught_up_at = at + CATCH_UP_S
                continue
            if (before := self._running.pop(name, None)) is not None:
                is_repeated = at - self._stopped_at.get(name, 0.0) < MIN_RESTART_INTERVAL_S
                self._stopped_at[name] = at
                # RabbitMQ announces no shutdown, but reports a drain.
                was_drained = node.announced_shutdown is None and before.state == "draining"
                if (node.announced_shutdown or before.announced_shutdown or was_drained) and not is_repeated:
                    self._deadlines[name] = at + MAX_DOWNTIME_S
            has_failure |= at >= self._deadlines.get(name, 0.0)
        return not has_failure and at < max((self._caught_up_at, *self._deadlines.values()))
