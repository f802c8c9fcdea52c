"""The cluster view: the current statistics of all nodes and queues, one versioned row for each.

It is built from this node's statistics and its peers' reports. Nodes send each other only the rows that changed,
and watchers (clients of the ``watch`` method) receive only the changes since their last update.
"""

from __future__ import annotations

import asyncio
import logging
import time
from collections import Counter
from collections.abc import AsyncIterator, Callable, Collection, Iterable, Iterator
from contextlib import contextmanager
from dataclasses import replace
from itertools import islice, takewhile
from math import ceil

from brokers.embedded.engine.control import api
from brokers.embedded.engine.control.protocol import Params, validate
from brokers.embedded.engine.control.quorum import is_majority
from brokers.embedded.engine.control.rows import (
    Node,
    Queue,
    QueueKey,
    QueueState,
    ReplicaRole,
    WireQueue,
    extend_row,
)
from brokers.embedded.engine.control.waits import WaitReason
from brokers.embedded.engine.core.metadata.topology import DELAY_QUEUE, QueueInfo
from brokers.embedded.engine.core.raft.records import METADATA_GROUP
from brokers.embedded.engine.management.base import Component
from brokers.embedded.engine.management.node_stats import Statistics
from brokers.embedded.engine.management.peer_reports import Reports
from brokers.embedded.engine.management.queue_stats import ROWS_PER_STEP, QueueRows
from brokers.embedded.engine.node.cluster.notices import Notice, StatisticsReport
from brokers.embedded.engine.node.layers import ClusterComponents, MessagingComponents
from brokers.embedded.engine.node.listeners.addresses import client_address
from brokers.embedded.engine.node.scheduler import TIMER_SLACK_S, Sweep


class TimeBudget:
    """Limits work to a fraction (``share``) of the time.

    Wrap the work in ``with budget.work():``, and do not start more before ``free_at`` on the clock ``now``.
    ``busy`` measures this thread's CPU time, so other load on the machine does not lengthen the pauses.
    """

    def __init__(
        self, share: float, now: Callable[[], float], busy: Callable[[], float] = time.thread_time
    ) -> None:
        self._share = share
        self._now = now
        self._busy = busy
        self.free_at = 0.0

    @contextmanager
    def work(self) -> Iterator[None]:
        """Measure the CPU time of the ``with`` block, and postpone ``free_at`` in proportion to it."""
        before = self._busy()
        try:
            yield
        finally:
            self.free_at = max(self.free_at, self._now()) + (self._busy() - before) / self._share


REFRESH_INTERVAL_S = 0.5
LINK_GRACE_S = 3.0
"""Watchers continue to poll the links for this long after the last one was deleted."""
DEBOUNCE_S = 0.025
"""Delay before a change is sent to the peers, and before their reports are sent to watchers.

Other changes in that time are sent with it.
"""
QUICK_REFRESH_INTERVAL_S = 0.05
"""Minimum interval between refreshes of the queues that have just changed."""
BACKLOG_INTERVAL_S = 0.1
"""The refresh interval while more queues have changed than one refresh can handle."""
MAX_CPU_FRACTION = 0.05
"""Maximum fraction of a node's time spent on its own and its peers' rows.

With thousands of busy queues, statistics are delayed instead of messages.
"""
MAX_QUEUES_PER_PASS = 500
"""Maximum number of queues checked for changes per refresh. If more remain, the next refresh starts early."""
FULL_SCAN_PASSES = 20
SCANNED_QUEUES_PER_PASS = 25
"""Queues without a reported change are checked at most once in 20 refreshes, and 25 in each refresh."""
MAX_MEASUREMENTS_PER_PASS = 600
"""Maximum number of histograms that one refresh passes on. The others keep collecting values."""
MEASUREMENTS_PER_STEP = 60
CONNECTIONS_PER_STEP = 500
STEP_PAUSE_S = 0.005
"""A refresh of many queues runs in steps of about 2 ms, because a confirm can wait for a step on each node."""
JOIN_TIMEOUT_S = 60.0
"""A new node is shown as joining for at most this long."""
INVALID_LOG_INTERVAL_S = 60.0
MAX_UNSENT_REMOVALS = 10_000
"""The stream of a watcher that is behind by more deleted queues ends, so that it reconnects for the full status."""

_log = logging.getLogger(__name__)


class _UnsentRemovals:
    """The queues and nodes that were removed since one watcher's last update."""

    def __init__(self) -> None:
        self.nodes: set[str] = set()
        self._queues: list[QueueKey] = []
        self.has_overflowed = False

    def add_queue(self, key: QueueKey) -> None:
        if len(self._queues) < MAX_UNSENT_REMOVALS:
            self._queues.append(key)
        else:
            self.has_overflowed = True

    def take(self) -> api.Removals:
        removals = api.Removals(queues=tuple(self._queues), nodes=tuple(self.nodes))
        self._queues.clear()
        self.nodes.clear()
        return removals


class ClusterRows(Component):
    """The latest statistics of all nodes and queues, each with the version at which it last changed."""

    def __init__(
        self,
        cluster: ClusterComponents,
        messaging: MessagingComponents,
        statistics: Statistics,
        queue_rows: QueueRows,
    ) -> None:
        super().__init__(cluster, messaging)
        self._statistics = statistics
        self._queue_rows = queue_rows
        self._reports = Reports(self._peers, self._queue_rows, self._scheduler)
        self.budget = TimeBudget(MAX_CPU_FRACTION, self._scheduler.now)
        self.usage = statistics.usage
        self.version = 1
        self._nodes: dict[int, tuple[int, Node]] = {}
        self._listed_queues: dict[int, tuple[int, Queue]] = {}
        self._changed_at: dict[int, int] = {}
        """The version of each listed queue, oldest first, so that a watcher's update visits only the changes."""
        self._queues_version = 0
        """The version at which a queue was last added, changed or removed."""
        self._unsent_removals: set[_UnsentRemovals] = set()
        """One for each watcher."""
        self._joining: dict[int, float] = {}
        """The time until which each new node counts as joining."""
        self._reported: dict[int, Queue] = {}
        """The latest statistics that each queue's leader reported, by Raft group ID."""
        self._node_reports: dict[int, Node] = {}
        self._clients: dict[int, dict[str, dict[str, int]]] = {}
        self._dirty_groups: set[int] = set()
        """The queues whose rows may have changed."""
        self._compare_timer: asyncio.TimerHandle | None = None
        self._quick_refresh_timer: asyncio.TimerHandle | None = None
        self._quick_refreshed_at = 0.0
        self._sweep = Sweep(FULL_SCAN_PASSES, SCANNED_QUEUES_PER_PASS)
        self._fenced: set[int] = set()
        self._waits: dict[int, WaitReason] = {}
        """The ``waiting_leaders`` of all reachable nodes."""
        self._live_nodes: set[int] = set()
        """The reachable nodes at the time of the last comparison of all queues."""
        self._metadata_status = api.MetadataStatus()
        self._site_role = self._metadata.state.site.role
        self._status_version = 0
        """The last version that watchers must receive even if no node or queue has changed."""
        self._has_links = False
        self._links_checked_index = -1
        self._poll_links_until = 0.0
        self._changed = asyncio.Event()
        self._watchers = 0
        self._peer_has_watchers: dict[int, bool] = {}
        """For each peer, True if a client watches the cluster's status through it."""
        self._is_watched = False
        self._is_running = False
        self._next_invalid_log_at: dict[int, float] = {}

    async def run(self) -> None:
        """Refresh the view periodically until canceled."""
        self._is_running = True
        while True:
            await self._refresh_in_steps()
            has_backlog = self._queue_rows.has_backlog or len(self._dirty_groups) > MAX_QUEUES_PER_PASS
            interval_s = BACKLOG_INTERVAL_S if has_backlog else REFRESH_INTERVAL_S
            now = self._scheduler.now()
            earliest = max(now + DEBOUNCE_S, self.budget.free_at)
            # The node's heartbeat is due at the same time, so both share one wakeup.
            await asyncio.sleep(ceil(earliest / interval_s) * interval_s + TIMER_SLACK_S - now)

    def refresh(self, required: Collection[int] = ()) -> None:
        """Recompute this node's statistics, including the ``required`` queues, and send changes to peers."""
        self._reports.send_measurements(self._local.me.id, MAX_MEASUREMENTS_PER_PASS)
        self._refresh_node({*required, *self._queue_rows.find_due()}, required)

    async def _refresh_in_steps(self) -> None:
        counters = self._broker.counters
        for _ in range(len(counters.uncounted) // CONNECTIONS_PER_STEP):
            with self.budget.work():
                counters.count_oldest(CONNECTIONS_PER_STEP)
            await asyncio.sleep(STEP_PAUSE_S)
        histogram_count = min(len(self._queues.measurements), MAX_MEASUREMENTS_PER_PASS)
        with self.budget.work():
            self._reports.send_measurements(self._local.me.id, MEASUREMENTS_PER_STEP)
            due = self._queue_rows.find_due()
            self._refresh_node(due[:ROWS_PER_STEP], is_periodic=True)
        for step in range(1, ceil(max(len(due) / ROWS_PER_STEP, histogram_count / MEASUREMENTS_PER_STEP))):
            await asyncio.sleep(STEP_PAUSE_S)
            with self.budget.work():
                self._reports.send_measurements(self._local.me.id, MEASUREMENTS_PER_STEP)
                self._refresh_rows(due[step * ROWS_PER_STEP : (step + 1) * ROWS_PER_STEP])

    def _refresh_node(
        self, groups: Iterable[int], required: Collection[int] = (), *, is_periodic: bool = False
    ) -> None:
        watched = [self._peer_has_watchers.get(node, False) for node in self._directory.live_nodes()]
        self._is_watched = self._watchers > 0 or any(watched)
        changed, gone = self._queue_rows.build_rows(groups)
        self._statistics.count_replicas(self._queues.changed_groups)
        row = self._statistics.node_row(self._queue_rows.node_histograms())
        report = StatisticsReport(row, self._broker.counters.clients(), self._watchers > 0)
        is_due = self._reports.check_due(report, self._scheduler.now()) or bool(changed)
        if is_due or not is_periodic:
            self._node_reports[self._local.me.id] = row
            self._clients[self._local.me.id] = report.clients
        if is_due:
            self._reports.send(report, changed)
        self._record_rows(changed)
        self._dirty_groups.update(gone)
        self._detect_changes(required)

    def report_shutdown(self) -> None:
        """Report the shutdown to the peers, which stop using this node and can tell that it has not crashed."""
        if self._is_running:
            self.refresh()

    def on_queues_changed(self) -> None:
        """Schedule an early refresh of the statistics of the queues that have just changed."""
        # Changed queues count even without watchers: a caller that has just declared a queue asks for its
        # leader.
        if (
            self._is_running
            and (self._is_watched or self._queues.changed_groups)
            and self._quick_refresh_timer is None
        ):
            loop = asyncio.get_running_loop()
            when = max(
                loop.time() + DEBOUNCE_S,
                self._quick_refreshed_at + QUICK_REFRESH_INTERVAL_S,
                self.budget.free_at,
            )
            self._quick_refresh_timer = loop.call_at(when, self._quick_refresh)

    def _quick_refresh(self) -> None:
        """Report the latest queue statistics now, so that watchers need not wait for the next periodic refresh."""
        self._quick_refresh_timer = None
        self._quick_refreshed_at = self._scheduler.now()
        with self.budget.work():
            self._refresh_rows(self._queue_rows.find_recent())

    def _refresh_rows(self, groups: list[int]) -> None:
        changed, gone = self._queue_rows.build_rows(groups)
        if changed:
            self._send_report(changed)
        self._record_rows(changed)
        self._dirty_groups.update(gone)
        self._schedule_change_detection()

    def _record_rows(self, rows: Iterable[Queue]) -> None:
        """Store the queue statistics that the queues' leaders reported."""
        for row in rows:
            if row.group is not None:
                self._reported[row.group] = row
                self._dirty_groups.add(row.group)

    def _send_report(self, changed: list[Queue]) -> None:
        me = self._local.me.id
        # An outdated fence would make the peers cancel the consumers of a queue that has just recovered.
        row = replace(self._node_reports[me], fenced=self._queues.fences.report(), clock=time.time())
        self._reports.send(StatisticsReport(row, self._clients[me], self._watchers > 0), changed)

    def on_notice(self, node: int, notice: Notice) -> None:
        """Handle a peer's statistics, its shares, or its measurements of latencies or of a leadership transfer."""
        if notice.measurements:
            with self.budget.work():
                self._queue_rows.add_measurements(notice.measurements)
        elif notice.shares is not None:
            self._broker.shares.on_peer_report(node, notice.shares)
        elif notice.transfer is not None:
            group, unavailable_ms = notice.transfer
            replica = self._queues.replicas.get(group)
            if replica is not None and replica.failover is not None:
                replica.failover = replace(replica.failover, unavailable_ms=unavailable_ms, reason="transfer")
                self._queues.stale_stats.add(group)
        elif notice.statistics is not None:
            self._on_statistics(node, notice.statistics)

    def _on_statistics(self, node: int, report: StatisticsReport) -> None:
        status = self._statistics.on_peer_report(report.node)
        self._reports.on_clock_offset(node, status.clock_skew or 0.0)
        self._node_reports[node] = status
        if status.announced_shutdown:
            self._directory.stopping_nodes[node] = status.shutdown_phase
        self._alarms.on_peer_report(node, status)
        self._queues.fences.on_peer_report(node, status.fenced)
        self._clients[node] = report.clients
        self._peer_has_watchers[node] = report.is_watched
        self._broker.registry.peer_counts[node] = report.clients
        for wire_row in report.queues:
            self._on_queue_report(node, wire_row)
        self._schedule_change_detection()

    def _on_queue_report(self, node: int, wire_row: WireQueue) -> None:
        try:
            row = Queue.from_wire(wire_row)
        except ValueError as error:
            self.on_invalid_statistics(node, error)
            # Without its previous row, the queue's counts are unknown instead of stale.
            if isinstance(group := wire_row.get("group"), int) and group in self._reported:
                del self._reported[group]
                self._dirty_groups.add(group)
        else:
            if not self._is_from_earlier_term(row):
                self._record_rows([row])

    def on_invalid_statistics(self, node: int, error: ValueError) -> None:
        """Log statistics that cannot be decoded. They must not close the connection, which also carries Raft."""
        now = self._scheduler.now()
        if now >= self._next_invalid_log_at.get(node, now):
            self._next_invalid_log_at[node] = now + INVALID_LOG_INTERVAL_S
            _log.error(
                "ignoring statistics from %s that cannot be decoded: %s; run the same release on all nodes, or "
                "report this as a bug",
                self._directory.node_name(node),
                error,
            )

    def _is_from_earlier_term(self, row: Queue) -> bool:
        known = None if row.group is None else self._reported.get(row.group)
        return known is not None and row.term < known.term

    # -- change detection -----------------------------------------------------------------------------

    def _schedule_change_detection(self) -> None:
        if self._dirty_groups and self._compare_timer is None:
            loop = asyncio.get_running_loop()
            self._compare_timer = loop.call_at(
                max(loop.time() + DEBOUNCE_S, self.budget.free_at), self._detect_dirty_changes
            )

    def _detect_dirty_changes(self) -> None:
        """Notify watchers of newly reported queue statistics, without waiting for the next periodic refresh."""
        self._compare_timer = None
        with self.budget.work():
            self._detect_changes_now(self._take_dirty_groups())

    def _detect_changes_now(self, groups: Collection[int]) -> None:
        self.version += 1
        if self._update_queues(groups, set(self._directory.live_nodes())):
            self._notify_watchers()

    def _take_dirty_groups(self, required: Collection[int] = ()) -> set[int]:
        """Remove and return a bounded batch of the queues that may have changed, always including ``required``."""
        dirty = self._dirty_groups
        if len(dirty) <= MAX_QUEUES_PER_PASS:
            self._dirty_groups = set()
            return dirty
        batch = {*required, *islice(dirty, MAX_QUEUES_PER_PASS)}
        dirty -= batch
        return batch

    def _detect_changes(self, required: Collection[int]) -> None:
        self.version += 1
        live = set(self._directory.live_nodes())
        nodes = {n: self._node_row(n, n in live) for n in self._known_nodes()}
        has_changed = bool(self._store_changed_rows(self._nodes, nodes))
        for gone in [node for node in self._nodes if node not in nodes]:
            _, row = self._nodes.pop(gone)
            for unsent in self._unsent_removals:
                unsent.nodes.add(row.name)
            has_changed = True
        has_changed = self._detect_queue_changes(live, required) or has_changed
        status = self._metadata_row(live), self._metadata.state.site.role
        if self._must_poll_links() or status != (self._metadata_status, self._site_role):
            self._metadata_status, self._site_role = status
            self._status_version = self.version
            has_changed = True
        if has_changed:
            self._notify_watchers()

    def _must_poll_links(self) -> bool:
        """Return whether shovels or federation are configured. Consoles poll their state as updates arrive."""
        state = self._metadata.state
        now = self._scheduler.now()
        applied = self._replication.multi.status(METADATA_GROUP).applied
        if self._links_checked_index != applied:
            self._links_checked_index = applied
            self._has_links = any(
                vhost.parameters
                or any("federation-upstream" in policy.definition for policy in vhost.policies.values())
                for vhost in state.vhosts.values()
            )
        if self._has_links:
            self._poll_links_until = now + LINK_GRACE_S
        return now < self._poll_links_until

    def _notify_watchers(self) -> None:
        self._changed.set()
        self._changed = asyncio.Event()

    def _detect_queue_changes(self, live: set[int], required: Collection[int]) -> bool:
        """Update the statistics of the queues that may have changed, and return whether any did.

        All queues are checked after a node has connected or disconnected.
        """
        by_group = self._metadata.state.by_group
        queues = self._queues
        dirty = self._dirty_groups
        previously_fenced, self._fenced = self._fenced, queues.fences.groups
        dirty |= queues.changed_groups | previously_fenced | self._fenced
        queues.changed_groups.clear()
        reports = (row.waiting_leaders for _, row in self._nodes.values())
        waits = {int(group): reason for report in reports for group, reason in report.items()}
        dirty.update(group for group, _ in waits.items() ^ self._waits.items())
        self._waits = waits
        if live != self._live_nodes:
            self._live_nodes = live
            dirty.update(by_group, self._listed_queues)
        else:
            # A leader can report a queue that this node never learns of, if a snapshot skips its whole lifetime.
            dirty.update(self._sweep.take(by_group, self._reported))
        return self._update_queues(self._take_dirty_groups(required), live)

    def _update_queues(self, groups: Collection[int], live: set[int]) -> bool:
        """Update the listed statistics of the queues ``groups`` and remove deleted queues.

        Return whether any changed.
        """
        state = self._metadata.state
        has_removed = False
        for group in groups:
            # A higher group ID belongs to a queue whose declaration this node has not applied yet.
            if group >= state.next_group:
                continue
            info = state.by_group.get(group)
            if info is None:
                self._reported.pop(group, None)
            if group in self._listed_queues and not _is_row_of(info, self._listed_queues[group][1]):
                _, row = self._listed_queues.pop(group)
                del self._changed_at[group]
                if not self._has_listed_successor(row):
                    for unsent in self._unsent_removals:
                        unsent.add_queue(row.key)
                    has_removed = True
        changed = self._store_changed_rows(self._listed_queues, self._rows_of(groups, live))
        for group in changed:
            self._changed_at.pop(group, None)
            self._changed_at[group] = self.version
        if not changed and not has_removed:
            return False
        self._queues_version = self.version
        return True

    def _has_listed_successor(self, row: Queue) -> bool:
        """Return whether a new queue has replaced a deleted one. Watchers identify both by the same name."""
        vhost = self._metadata.state.vhosts.get(row.vhost)
        successor = None if vhost is None else vhost.queues.get(row.name)
        return successor is not None and successor.group in self._listed_queues

    def _rows_of(self, groups: Iterable[int], live: set[int]) -> dict[int, Queue]:
        by_group = self._metadata.state.by_group
        names = {self._directory.node_name(node) for node in live}
        return {
            group: self._queue_row(info, live, names)
            for group in groups
            if (info := by_group.get(group)) is not None and info.type != DELAY_QUEUE
        }

    def _store_changed_rows[Row: (Node, Queue)](
        self, table: dict[int, tuple[int, Row]], rows: dict[int, Row]
    ) -> list[int]:
        """Store the ``rows`` that differ from those in ``table``, and return their keys."""
        changed = []
        for key, row in rows.items():
            known = table.get(key)
            if known is None or (known[1] is not row and known[1] != row):
                table[key] = (self.version, row)
                changed.append(key)
        return changed

    def _known_nodes(self) -> list[int]:
        known = {node.id for node in self._local.config.nodes}
        return sorted(known | (set(self._node_reports) & set(self._metadata.state.nodes)))

    def _node_row(self, node: int, live: bool) -> Node:
        config = next((c for c in self._local.config.nodes if c.id == node), None)
        info = self._metadata.state.nodes.get(node)
        report = self._node_reports.get(node)
        if live and report is not None:
            row = report
        else:
            row = Node(
                id=node,
                name=config.name if config else self._directory.node_name(node),
                amqp=client_address(self._local.config, config) if config else "",
                state="starting" if live else "down",
                announced_shutdown=None if report is None else report.announced_shutdown,
                boot_id="" if report is None else report.boot_id,
            )
        return replace(
            row,
            host=config.host if config else "",
            zone=info.zone if info else "",
            joining=self._is_joining(row),
        )

    def _is_joining(self, node: Node) -> bool:
        now = self._scheduler.now()
        if self._nodes and node.id not in self._nodes:
            self._joining[node.id] = now + JOIN_TIMEOUT_S
        if node.state not in ("down", "starting") or self._joining.get(node.id, now) <= now:
            self._joining.pop(node.id, None)
        return node.id in self._joining

    def _queue_row(self, info: QueueInfo, live: set[int], names: set[str]) -> Queue:
        row = self._reported.get(info.group)
        fenced = self._queues.fences.fenced_nodes(info.group)
        serving = names.difference(map(self._directory.node_name, fenced))
        if not (
            row is not None
            and _is_row_of(info, row)
            and row.leader in serving
            and self._still_leads(info.group, row)
        ):
            row = self._leaderless_row(info, live, fenced, last=row)
        return replace(row, waiting_for=self._waits[info.group]) if info.group in self._waits else row

    def _leaderless_row(
        self, info: QueueInfo, live: set[int], fenced: dict[int, str], last: Queue | None
    ) -> Queue:
        has_majority = is_majority(len(live.intersection(info.members)), len(info.members))
        state: QueueState = "electing" if has_majority else "no-quorum"
        if self._queues.fences.is_unavailable(info, live):
            state = "fenced"
        name = self._directory.node_name
        roles: dict[str, ReplicaRole] = {
            name(node): "down" if node not in live else "fenced" if node in fenced else "follower"
            for node in sorted(info.members)
        }
        fault = next(iter(fenced.values()), None)
        return self._queue_rows.leaderless_row(info, state, roles, fault, last)

    def _still_leads(self, group: int, row: Queue) -> bool:
        if row.leader == self._local.me.name:
            replica = self._queues.replicas.get(group)
            return replica is not None and replica.leader is not None
        term = self._queues.term_of(group)
        return not term or term <= row.term

    def _metadata_row(self, live: set[int]) -> api.MetadataStatus:
        status = self._replication.multi.status(METADATA_GROUP)
        leader = status.leader if status.leader in live else 0
        has_quorum = len([n for n in status.membership.voters if n in live]) >= status.membership.quorum
        return api.MetadataStatus(
            leader=self._directory.node_name(leader) if leader else None,
            term=status.term,
            voters=tuple(self._directory.node_name(n) for n in status.membership.voters),
            state="running" if leader and has_quorum else "electing" if has_quorum else "no-quorum",
            format=self._peers.format,
            pending_format=self._directory.describe_pending_format(),
        )

    # -- for the control API --------------------------------------------------------------------------

    def snapshot(self) -> api.Snapshot:
        """Return the status of the whole cluster: the metadata Raft group, all nodes and all queues."""
        return extend_row(
            self.status(), api.Snapshot, queues=[row for _, row in self._listed_queues.values()]
        )

    def status(self) -> api.ClusterStatus:
        """Return the snapshot without its queues."""
        return api.ClusterStatus(
            version=api.STATUS_VERSION,
            cluster=api.ClusterName(
                id=self._local.config.cluster_id,
                name=self._metadata.state.cluster_name(self._local.cluster_name),
            ),
            answered_by=self._local.me.name,
            metadata=self._metadata_status,
            site_role=self._metadata.state.site.role,
            nodes=[row for _, row in self._nodes.values()],
        )

    async def sync_queues(self) -> int:
        """Send pending queue creations and deletions to watchers. Return the ``sequence`` that includes them."""
        by_group = self._metadata.state.by_group
        pending = [
            group
            for group in self._dirty_groups | self._queues.changed_groups
            if (group in by_group) != (group in self._listed_queues)
        ]
        for start in range(0, len(pending), MAX_QUEUES_PER_PASS):
            self._detect_changes_now(pending[start : start + MAX_QUEUES_PER_PASS])
            await asyncio.sleep(0)
        return self._queues_version

    def refresh_queues(self, groups: list[int]) -> None:
        """Recompute the statistics of queues that this node leads, and send changes to peers and watchers."""
        changed, _ = self._queue_rows.build_rows(groups)
        if changed and self._is_running:
            self._send_report(changed)
        self._record_rows(changed)
        self._detect_changes_now(groups)

    def connections_of(self, node: int) -> int:
        """Return the number of connections that a node last reported, or 0 if it is unreachable."""
        row = self._node_reports.get(node)
        return (row.connections or 0) if row is not None and node in self._directory.live_nodes() else 0

    def connections(self, kind: str) -> Counter[str]:
        """Return the connection counts of all reachable nodes. ``kind`` is ``vhosts`` or ``users``."""
        live = set(self._directory.live_nodes())
        total: Counter[str] = Counter()
        for node, counts in self._clients.items():
            if node in live:
                total.update(counts[kind])
        return total

    def queue(self, vhost: str, name: str) -> Queue | None:
        """Return the statistics of a queue, or None if the queue does not exist."""
        virtual_host = self._metadata.state.vhosts.get(vhost)
        info = virtual_host.queues.get(name) if virtual_host is not None else None
        return None if info is None else self.row_of_queue(info)

    def row_of_queue(self, info: QueueInfo) -> Queue:
        known = self._listed_queues.get(info.group)
        if known is not None:
            return known[1]
        live = set(self._directory.live_nodes())
        return self._queue_row(info, live, {self._directory.node_name(node) for node in live})

    async def watch(self, params: Params) -> AsyncIterator[Params]:
        """Yield the cluster's full status, and then its changes. See ``control.server.ControlApi.watch``."""
        # Only watchers that are counted make all nodes refresh their changed queues early.
        weight = 0 if validate(params.get("periodic", False), bool, "periodic") else 1
        self._watchers += weight
        self._is_watched |= self._watchers > 0
        unsent = _UnsentRemovals()
        try:
            if self._is_running:
                self._refresh_node(())  # The watcher compares the clock in the first update with its own.
            self._unsent_removals.add(unsent)
            async for change in self._stream_changes(unsent):
                yield change.to_wire()
        finally:
            self._watchers -= weight
            self._unsent_removals.discard(unsent)

    async def _stream_changes(self, unsent: _UnsentRemovals) -> AsyncIterator[api.StatusChange]:
        sent_version = self.version
        yield self._full_change()
        while True:
            changed = self._changed
            if self.version == sent_version:
                await changed.wait()
            if unsent.has_overflowed:
                _log.warning(
                    "a watcher is behind by more than %d deleted queues; ending its stream, so that it reconnects",
                    MAX_UNSENT_REMOVALS,
                )
                return
            before = sent_version
            sent_version = self.version
            change = self._change_since(before, unsent.take())
            has_removals = change.removed.queues or change.removed.nodes
            if change.nodes or change.queues or has_removals or self._status_version > before:
                yield change
            else:
                await changed.wait()

    def _full_change(self) -> api.StatusChange:
        snapshot = self.snapshot()
        return api.StatusChange(
            sequence=self.version,
            metadata=snapshot.metadata,
            site_role=snapshot.site_role,
            nodes=tuple(snapshot.nodes),
            queues=tuple(snapshot.queues),
            full=True,
            cluster=snapshot.cluster,
            answered_by=snapshot.answered_by,
        )

    def _change_since(self, before: int, removed: api.Removals) -> api.StatusChange:
        newest_first = takewhile(lambda group: self._changed_at[group] > before, reversed(self._changed_at))
        return api.StatusChange(
            sequence=self.version,
            metadata=self._metadata_status,
            site_role=self._metadata.state.site.role,
            nodes=tuple(row for version, row in self._nodes.values() if version > before),
            queues=tuple(self._listed_queues[group][1] for group in reversed(list(newest_first))),
            removed=removed,
            has_links=self._scheduler.now() < self._poll_links_until,
        )


def _is_row_of(info: QueueInfo | None, row: Queue) -> bool:
    """Return whether ``row`` is still that of a queue: it exists, and a standby has not renamed it."""
    return info is not None and info.type != DELAY_QUEUE and row.key == (info.vhost, info.name)
