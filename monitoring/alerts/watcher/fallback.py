"""Detects when Celery stops evaluating the alert rules, and evaluates them in its place.

It also evaluates as soon as a cluster loses a node, which leaves the whole check period for detection and
notification.
"""

from __future__ import annotations

import logging
from datetime import datetime, timedelta
from typing import Final

from brokers.framework.db.polling import prepare
from monitoring import heartbeats
from monitoring.alerts import evaluation
from monitoring.alerts.schedule import check_period_s
from monitoring.models import LatestValues
from monitoring.timeseries import latest

logger = logging.getLogger(__name__)

POLL_INTERVAL_S: Final = 0.25
"""The interval for checking whether Celery is late."""
TAKEOVER_PERIODS: Final = 1.25
"""The number of check periods without a Celery evaluation after which the watcher takes over.

It is above 1, so that an evaluation that waits in the queue does not run twice. It is well below 2, so that a
fault that occurs together with Celery's failure is still reported within two periods.
"""
RUNNING_NODES_METRIC: Final = "nodes_running"
HEARTBEAT_INTERVAL: Final = timedelta(seconds=2)
PERIOD_CACHE_TTL: Final = timedelta(seconds=5)
"""The time for which the check period is cached before it is read from the database again."""

_read_cluster_values = prepare(
    LatestValues.objects.filter(kind="cluster").values_list("cluster", "names", "data")
)


class Watcher:
    """Evaluates the alert rules whenever Celery is late.

    Call ``poll`` repeatedly. ``is_active`` is True while the watcher has taken over from Celery.
    """

    def __init__(self, started: datetime) -> None:
        self._reset(started)

    def _reset(self, now: datetime) -> None:
        self.is_active = False
        self._last_evaluation = self._last_poll = now
        self._next_evaluation: datetime | None = None
        """None if the watcher has no evaluation scheduled."""
        self._running_nodes: dict[int, float] = {}
        self._last_heartbeat: datetime | None = None
        self._period = timedelta(seconds=check_period_s())
        self._period_read_at = now

    def poll(self, now: datetime) -> None:
        """Evaluate the rules if Celery is late or a node has just failed. Raises ``django.db.Error``."""
        if self._last_poll - now > HEARTBEAT_INTERVAL:
            logger.warning("the clock was set back from %s to %s", self._last_poll, now)
            self._reset(now)
        self._last_poll = now
        if self._last_heartbeat is None or now - self._last_heartbeat >= HEARTBEAT_INTERVAL:
            heartbeats.record(heartbeats.WATCHER, now)
            self._last_heartbeat = now
        if now - self._period_read_at >= PERIOD_CACHE_TTL:
            self._period = timedelta(seconds=check_period_s())
            self._period_read_at = now
        cutoff = now - TAKEOVER_PERIODS * self._period
        if self._last_evaluation < cutoff and (recorded := heartbeats.last_time(heartbeats.CHECKS, now)):
            self._last_evaluation = max(self._last_evaluation, recorded)
        is_late = self._last_evaluation < cutoff
        if is_late != self.is_active:
            self.is_active = is_late
            self._next_evaluation = now if is_late else None
            if is_late:
                logger.warning(
                    "Celery has not evaluated the alert rules since %s; the watcher is taking over",
                    self._last_evaluation,
                )
            else:
                logger.warning("Celery is evaluating the alert rules again")
        if self._has_lost_nodes():
            self._next_evaluation = now
        if self._next_evaluation is not None and now >= self._next_evaluation:
            self._evaluate(now)

    def _has_lost_nodes(self) -> bool:
        """Return True if the collector reports fewer running nodes in a cluster than at the last poll."""
        running = {
            cluster: latest.unpack(names, data, {RUNNING_NODES_METRIC})
            .get("", {})
            .get(RUNNING_NODES_METRIC, 0.0)
            for cluster, names, data in _read_cluster_values()
        }
        previous, self._running_nodes = self._running_nodes, running
        return any(count < previous.get(cluster, 0.0) for cluster, count in running.items())

    def _evaluate(self, now: datetime) -> None:
        outcome = evaluation.run(heartbeats.WATCHER, now, poll_directly=self.is_active)
        period_s = self._period.total_seconds()
        delay_s = (
            period_s
            if outcome.next_due_s is None
            else min(period_s, max(POLL_INTERVAL_S, outcome.next_due_s))
        )
        # Leave later evaluations to Celery, unless it is down.
        self._next_evaluation = (
            now + timedelta(seconds=delay_s) if self.is_active or delay_s < period_s else None
        )
