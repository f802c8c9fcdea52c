"""Sends a node's statistics to its peers, which add them to their cluster views."""

from __future__ import annotations

import asyncio
import time
from collections.abc import Iterable
from dataclasses import replace
from typing import Final

from msgspec import structs

from brokers.embedded.engine.control.clock_skew import SKEW_SAMPLES
from brokers.embedded.engine.control.rows import Node, Queue
from brokers.embedded.engine.core.metadata.placement import BUSY_NODE_WRITE_LATENCY_S
from brokers.embedded.engine.management.queue_stats import QueueRows
from brokers.embedded.engine.node.cluster.notices import Notice, StatisticsReport, send_notice
from brokers.embedded.engine.node.cluster.peers import JSON, PeerConnection, Peers
from brokers.embedded.engine.node.scheduler import Scheduler

SYNC_BATCH_SIZE = 250
"""Number of queue rows per report in the initial sync with a newly connected peer."""
POLL_INTERVAL_S = 0.01
"""Interval between checks of whether the connection is ready for the next batch."""
GAUGE_INTERVAL_S = 3.0
"""Interval between the reports of a node on which only gauges such as the uptime change."""
DISK_HEADROOM_TOLERANCE: Final = 0.01
"""A change in free disk space is reported at once if it exceeds this fraction of the space above the limit."""
CLOCK_STEP_S = 0.2


def has_significant_change(old: Node, new: Node) -> bool:
    """Return whether a node's row differs by more than a drift of its gauges, on which no peer acts."""
    without_drift = replace(
        new,
        uptime=old.uptime,
        clock=old.clock,
        cpu=old.cpu,
        memory=old.memory,
        files=old.files,
        loop_delay_ms=old.loop_delay_ms,
        disk_free=old.disk_free,
        disk_waits=old.disk_waits,
    )
    return (
        without_drift != old
        or _has_disk_space_changed(old, new)
        or any(max(node.disk_waits) > BUSY_NODE_WRITE_LATENCY_S for node in (old, new) if node.disk_waits)
        or bool(new.fenced)  # Peers forget a fence when they hear from the queue's leader.
    )


def _has_disk_space_changed(old: Node, new: Node) -> bool:
    if old.disk_free is None or new.disk_free is None or new.disk_limit is None:
        return old.disk_free != new.disk_free
    tolerance = DISK_HEADROOM_TOLERANCE * max(0, new.disk_free - new.disk_limit)
    return abs(new.disk_free - old.disk_free) > tolerance


class Reports:
    """Sends this node's statistics, and those of the queues that it leads, to its peers."""

    def __init__(self, peers: Peers, rows: QueueRows, scheduler: Scheduler) -> None:
        self._scheduler = scheduler
        self._peers = peers
        self._rows = rows
        self._synced_connections: dict[int, PeerConnection] = {}
        """The connections on which the peer has been sent all queue rows and every change since."""
        self._sync_tasks: set[asyncio.Task[None]] = set()
        self._last_report = StatisticsReport(Node(0, "", "", "starting"), {}, False)
        self._gauge_period = -1.0
        self._clock_offsets: dict[int, float] = {}
        self._owed_clock_samples = 0

    def on_clock_offset(self, node: int, offset_s: float) -> None:
        """Report in every refresh after a node's clock was set, until the peers have replaced their samples."""
        if abs(offset_s - self._clock_offsets.get(node, offset_s)) > CLOCK_STEP_S:
            self._owed_clock_samples = SKEW_SAMPLES
        self._clock_offsets[node] = offset_s

    def check_due(self, report: StatisticsReport, now: float) -> bool:
        """Return whether a periodic refresh must send ``report``. No receiver takes silence for a failure."""
        self.on_clock_offset(report.node.id, time.time() - now)
        previous_period, self._gauge_period = self._gauge_period, now // GAUGE_INTERVAL_S
        last = self._last_report
        return (
            self._gauge_period != previous_period
            or self._owed_clock_samples > 0
            or self._synced_connections != self._peers.connections
            or (report.clients, report.is_watched) != (last.clients, last.is_watched)
            or has_significant_change(last.node, report.node)
        )

    def send(self, report: StatisticsReport, changed: Iterable[Queue]) -> None:
        """Send ``report``, with the queues that have ``changed``, to all peers.

        A newly connected peer also receives the statistics of all other queues that this node leads.
        """
        peers = self._peers
        self._last_report = report
        self._owed_clock_samples = max(0, self._owed_clock_samples - 1)
        connections = {
            peer: connection
            for peer, connection in peers.connections.items()
            if not peers.is_backlogged(peer, JSON)
        }
        queues = [queue.to_wire() for queue in changed] if connections else []
        send_notice(peers, connections, Notice(statistics=structs.replace(report, queues=queues)))
        for peer, connection in connections.items():
            if self._synced_connections.get(peer) is not connection:
                task = asyncio.get_running_loop().create_task(self._send_all_rows(peer, connection))
                self._sync_tasks.add(task)
                task.add_done_callback(self._sync_tasks.discard)
        self._synced_connections = connections
        # A periodic report coincides with a heartbeat, whose turn then writes both at once.
        if not self._scheduler.is_scheduled:
            peers.flush()

    def send_measurements(self, me: int, limit: int) -> None:
        """Pass up to ``limit`` histograms that the node ``me`` has measured on to the queues' leaders."""
        peers = self._peers
        by_leader = self._rows.take_measurements(
            lambda peer: peer in peers.connections and not peers.is_backlogged(peer, JSON), limit
        )
        self._rows.add_measurements(by_leader.pop(me, ()))
        for peer, measurements in by_leader.items():
            send_notice(peers, [peer], Notice(measurements=measurements))

    async def _send_all_rows(self, peer: int, connection: PeerConnection) -> None:
        """Send the statistics of all locally led queues to a peer, in batches that do not block the loop."""
        groups = list(self._rows.all())
        for at in range(0, len(groups), SYNC_BATCH_SIZE):
            if self._peers.connections.get(peer) is not connection:
                return
            current = self._rows.all()
            rows = [
                current[group].to_wire() for group in groups[at : at + SYNC_BATCH_SIZE] if group in current
            ]
            send_notice(
                self._peers, [peer], Notice(statistics=structs.replace(self._last_report, queues=rows))
            )
            self._peers.flush()
            await asyncio.sleep(0)
            while connection.outbox.waiting[JSON] and not connection.closed:  # noqa: ASYNC110  # no event to await
                await asyncio.sleep(POLL_INTERVAL_S)
