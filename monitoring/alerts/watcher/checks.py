"""Decides when the alert rules are evaluated.

That is once per check period, when a pending alert is due, and as soon as a cluster loses a node.
"""

from __future__ import annotations

import logging
from datetime import datetime, timedelta
from typing import Final

from brokers.framework.db.polling import prepare
from monitoring import heartbeats
from monitoring.alerts.schedule import check_period_s
from monitoring.models import LatestValues
from monitoring.tasks import evaluate_rules
from monitoring.timeseries import latest

logger = logging.getLogger(__name__)

POLL_INTERVAL_S: Final = 0.25
"""The interval for checking whether a cluster has lost a node."""
STARTUP_DELAY: Final = timedelta(seconds=6)
"""The time until the first periodic evaluation, in which nodes that start with this process become ready."""
TAKEOVER_PERIODS: Final = 1.25
"""The number of check periods after another process's evaluation at which this watcher takes over.

It is above 1, so that only one of several watchers evaluates. It is well below 2, so that a fault that occurs
together with that watcher's failure is still reported within two periods.
"""
RUNNING_NODES_METRIC: Final = "nodes_running"
HEARTBEAT_INTERVAL: Final = timedelta(seconds=2)
PERIOD_CACHE_TTL: Final = timedelta(seconds=5)
"""The time for which the check period is cached before it is read from the database again."""

_read_cluster_values = prepare(
    LatestValues.objects.filter(kind="cluster").values_list("cluster", "names", "data")
)


class Watcher:
    """Evaluates the alert rules on schedule. Call ``poll`` repeatedly."""

    def __init__(self, started: datetime) -> None:
        self._reset(started)

    def _reset(self, now: datetime) -> None:
        self._started = now
        self._last_poll = now
        self._last_evaluation: datetime | None = None
        self._is_standby = False
        """True if the last evaluation ran in another process."""
        self._extra_evaluation: datetime | None = None
        self._running_nodes: dict[int, float] = {}
        self._last_heartbeat: datetime | None = None
        self._period = timedelta()
        self._period_expires = now

    def poll(self, now: datetime) -> float:
        """Evaluate the rules if that is due. Return the seconds until the next call. Raises ``django.db.Error``."""
        if self._last_poll - now > HEARTBEAT_INTERVAL:
            logger.warning("the clock was set back from %s to %s", self._last_poll, now)
            self._reset(now)
        self._last_poll = now
        if self._last_heartbeat is None or now - self._last_heartbeat >= HEARTBEAT_INTERVAL:
            heartbeats.record(heartbeats.WATCHER, now)
            self._last_heartbeat = now
        if now >= self._period_expires:
            self._period = timedelta(seconds=check_period_s())
            self._period_expires = now + PERIOD_CACHE_TTL
        if self._has_lost_nodes():
            self._extra_evaluation = now
        if now >= self._next_evaluation():
            self._follow_other_watchers(now)
        if now >= self._next_evaluation():
            self._evaluate(now)
        return min(POLL_INTERVAL_S, (self._next_evaluation() - now).total_seconds())

    def _next_evaluation(self) -> datetime:
        if self._last_evaluation is None:
            periodic = self._started + STARTUP_DELAY
        elif self._is_standby:
            periodic = self._last_evaluation + TAKEOVER_PERIODS * self._period
        else:
            periodic = self._last_evaluation + self._period
        return min(periodic, self._extra_evaluation or periodic)

    def _follow_other_watchers(self, now: datetime) -> None:
        recorded = heartbeats.last_time(heartbeats.CHECKS, now)
        if recorded is not None and (self._last_evaluation is None or recorded > self._last_evaluation):
            self._last_evaluation = recorded
            self._is_standby = True

    def _has_lost_nodes(self) -> bool:
        """Return True if the collector reports fewer running nodes in a cluster than at the last poll."""
        running = {
            cluster: latest.unpack(names, data, {RUNNING_NODES_METRIC})
            .get("", {})
            .get(RUNNING_NODES_METRIC, 0.0)
            for cluster, names, data in _read_cluster_values()
        }
        previous = self._running_nodes
        self._running_nodes = running
        return any(count < previous.get(cluster, 0.0) for cluster, count in running.items())

    def _evaluate(self, now: datetime) -> None:
        next_due_s = evaluate_rules.apply(kwargs={"now": now}, throw=True).get(disable_sync_subtasks=False)
        self._last_evaluation = now
        self._is_standby = False
        self._extra_evaluation = None
        if next_due_s is not None:
            self._extra_evaluation = now + timedelta(seconds=max(POLL_INTERVAL_S, next_due_s))
