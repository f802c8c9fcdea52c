"""Samples a cluster's metrics in memory every second, producing history blocks and the latest values."""

from __future__ import annotations

import json
import threading
from collections import defaultdict, deque
from collections.abc import Iterable, Mapping
from dataclasses import dataclass, field
from typing import Final

from brokers.domain.health import AffectedObjects
from brokers.domain.types import Node, Queue, QueueKey
from brokers.framework.live.placement import fault_tolerance
from brokers.framework.live.state import Delta, State, merge
from brokers.framework.live.watcher import ClusterWatcher
from monitoring.flows.problems import Problem
from monitoring.timeseries.block import Grid
from monitoring.timeseries.block_builder import AGE_METRICS, BlockBuilder, from_stored, to_stored
from monitoring.timeseries.celery_tasks import TaskMetrics
from monitoring.timeseries.collector.losses import RetainedLosses
from monitoring.timeseries.collector.restarts import PlannedRestarts
from monitoring.timeseries.latest import Columns
from monitoring.timeseries.live import (
    CLUSTER,
    affected_objects,
    aggregate_queues,
    draining_nodes,
    health_values,
    node_summary_values,
    node_values,
    queue_values,
    site_role_values,
)
from monitoring.timeseries.metric import FLOW_METRICS, METRICS, TASK_METRICS
from monitoring.timeseries.subject import Subject, subject_of_queue
from monitoring.timeseries.tiers import TIERS

BLOCK_LENGTH_S: Final = TIERS[0].length
MIN_EXCLUSIVE_QUEUE_AGE_S: Final = 60.0
"""Metrics of an exclusive queue are stored only once it is this old, because most serve a single RPC reply."""
MAX_UNWRITTEN_BLOCKS: Final = 100_000
"""The maximum number of metric blocks buffered while the database is unavailable. The oldest are discarded."""
MAX_SAMPLE_GAP_S: Final = 5
"""After a longer gap between samples, the values in between are unknown."""
COUNTER_RATE_WINDOW_S: Final = 60.0
"""The window over which the rates of a node's counters are averaged."""
CLIENT_RATE_COUNTERS: Final = {"connection_rate": "connections_opened", "login_failure_rate": "logins_failed"}
"""The key of ``Node.totals`` from which each cluster metric is derived."""
_DERIVED_METRICS: Final = frozenset((*TASK_METRICS, *FLOW_METRICS, "error_queue_share"))

Values = Mapping[str, float]


@dataclass(slots=True)
class ClusterSample:
    """The input for one second of metrics: all nodes, and the queues that changed since the previous sample.

    If ``is_full`` is True, ``queues`` contains all queues.
    """

    nodes: Mapping[str, Node] = field(default_factory=dict)
    queues: Mapping[Subject, Queue] = field(default_factory=dict)
    deleted: Iterable[Subject] = ()
    cluster_metrics: Values = field(default_factory=dict)
    """Cluster metrics that are not sums over queues."""
    is_full: bool = False
    connection_error: str | None = None
    affected: AffectedObjects = field(default_factory=dict)


class Sampler:
    """Accumulates one cluster sample per second into blocks of metrics history. Not thread-safe."""

    def __init__(self) -> None:
        self.columns: dict[str, Columns] = {kind: Columns() for kind in ("cluster", "node", "queue")}
        self.known_at: dict[str, float] = {}
        """Subject kind -> the time of its last sample."""
        self.stale: set[str] = set()
        """Subject kinds whose latest values have not been written yet."""
        self.affected: AffectedObjects = {}
        """The failing objects (such as shovels) in the latest sample, by metric."""
        self._current: dict[Subject, dict[str, float]] = {}
        self._builders: dict[Subject, BlockBuilder] = {}
        self._completed: deque[tuple[Subject, Grid]] = deque(maxlen=MAX_UNWRITTEN_BLOCKS)
        self._nodes: Mapping[str, Node] = {}
        self._last_tick = 0
        """The Unix time of the latest sample, in whole seconds."""
        self._extra_metrics: dict[str, float] = {}
        self._task_values: dict[Subject, Values] = {}
        self._flow_values: dict[Subject, dict[str, float]] = {}
        self._derived_values: dict[Subject, Values] = {}
        """The union of the last two for each queue."""
        self._affected_tasks: dict[str, dict[str, str]] = {}
        self._heartbeat_times: dict[str, float] = {}
        self._new_exclusive_queues: dict[Subject, float] = {}
        self._counters: dict[tuple[str, str], deque[tuple[float, int]]] = {}
        self._restarts = PlannedRestarts()
        self._losses = RetainedLosses()
        self._internal: set[Subject] = set()
        """The console's own queues, which the cluster's number of queues excludes."""
        self._is_unreachable = False
        self._totals: dict[str, float] = {}
        self._age_origins: dict[str, float] = {}

    def prime(self, kind: str, values: Mapping[str, Values]) -> None:
        """Load the previous collector's latest values, so that unchanged ones are not written again."""
        for name, stored in values.items():
            self._current[Subject(kind, name)] = dict(stored)
            self.columns[kind].put(name, stored)

    def set_extra_metrics(self, values: Values) -> None:
        """Set the cluster metrics that come from other sources, such as backups."""
        self._extra_metrics = dict(values)

    def set_task_metrics(self, metrics: Mapping[str, TaskMetrics]) -> None:
        """Set the metrics from Celery's task events, by the subject name of their queue."""
        self._task_values = {Subject("queue", name): queue.values for name, queue in metrics.items()}
        self._merge_derived_values()
        self._affected_tasks = {}
        for name, queue in metrics.items():
            for metric, tasks in queue.affected.items():
                self._affected_tasks.setdefault(metric, {})[name] = json.dumps(tasks)

    def set_problems(self, problems: Iterable[Problem]) -> None:
        """Set the metrics of the flows. The problems that have no queue add up to the cluster's metrics."""
        self._flow_values = {}
        for problem in problems:
            if problem.metric in FLOW_METRICS:
                has_queue = "queue" in METRICS[problem.metric].kinds
                values = self._flow_values.setdefault(
                    Subject("queue", problem.subject) if has_queue else CLUSTER, {}
                )
                values[problem.metric] = values.get(problem.metric, 0.0) + problem.count
                if problem.reason == "failed" and problem.share is not None:
                    values["error_queue_share"] = problem.share
        self._merge_derived_values()

    def _merge_derived_values(self) -> None:
        # An empty entry makes the next sample remove the earlier values.
        self._derived_values = {subject: {} for subject, values in self._derived_values.items() if values}
        for subject in (self._task_values.keys() | self._flow_values.keys()) - {CLUSTER}:
            self._derived_values[subject] = {
                **self._task_values.get(subject, {}),
                **self._flow_values.get(subject, {}),
            }

    def set_heartbeat_ages(self, ages: Values, at: float) -> None:
        """Set the heartbeat age in seconds of each console service, as of time ``at``."""
        self._heartbeat_times = {name: at - seconds if seconds > 0 else 0.0 for name, seconds in ages.items()}

    def tick(self, at: int, sample: ClusterSample) -> None:
        """Record ``sample`` for second ``at``."""
        self._complete_blocks(at)
        self.affected = {**sample.affected, **self._affected_tasks}
        if sample.connection_error is not None:
            self._mark_unreachable(at)
            self._put(at, CLUSTER, {"reachable": 0.0, **self._extra_metrics})
        else:
            self._is_unreachable = False
            self._record_sample(at, sample)
        for service, since in self._heartbeat_times.items():
            age_s = max(0.0, at - since) if since else 0.0
            self._put(at, Subject("console", service), {"heartbeat_age": age_s})

    def take_blocks(self, at: int) -> list[tuple[Subject, Grid]]:
        """Return the metric blocks to write: the completed ones, and those in progress up to the Unix time ``at``.

        Pass them to ``requeue_blocks`` if the write fails.
        """
        if not self._is_continuous(at):
            at = self._last_tick
        blocks = list(self._completed)
        self._completed.clear()
        blocks += [
            (subject, builder.grid(at + 1))
            for subject, builder in self._builders.items()
            if self._should_store(subject)
        ]
        return blocks

    def requeue_blocks(self, blocks: Iterable[tuple[Subject, Grid]]) -> None:
        """Requeue metric blocks after a failed write. Blocks in progress are returned again anyway."""
        in_progress = {(subject, builder.start) for subject, builder in self._builders.items()}
        self._completed.extendleft(
            block for block in reversed(list(blocks)) if (block[0], block[1].start) not in in_progress
        )

    def _should_store(self, subject: Subject) -> bool:
        return subject not in self._new_exclusive_queues and (
            subject == CLUSTER or self._builders[subject].has_changes
        )

    def _is_continuous(self, at: int) -> bool:
        """Return False if sampling has stalled or the clock was set since the latest sample."""
        return 0 <= at - self._last_tick <= MAX_SAMPLE_GAP_S

    def _complete_blocks(self, at: int) -> None:
        """Close all metric blocks in progress at the start of a minute or after a sampling gap."""
        is_continuous = self._is_continuous(at)
        last, self._last_tick = self._last_tick, at
        if at // BLOCK_LENGTH_S == last // BLOCK_LENGTH_S and is_continuous:
            return
        end = at // BLOCK_LENGTH_S * BLOCK_LENGTH_S if is_continuous else last + 1
        for subject, builder in self._builders.items():
            if self._should_store(subject) and builder.start < end:
                self._completed.append((subject, builder.grid(end)))
        self._builders.clear()

    def _mark_unreachable(self, at: int) -> None:
        """Mark active node and queue metrics as unknown, so that stale values do not fill a cluster outage."""
        if self._is_unreachable:
            return
        self._is_unreachable = True
        for subject in [subject for subject in self._builders if subject.kind in ("node", "queue")]:
            if subject in self._current:
                self._append(at, subject, {})
                self._current[subject] = {}

    def _record_sample(self, at: int, sample: ClusterSample) -> None:
        deleted = list(sample.deleted)
        deleted += (
            subject
            for subject in self._current
            if (subject.kind == "node" and subject.name not in sample.nodes)
            or (sample.is_full and subject.kind == "queue" and subject not in sample.queues)
        )
        for subject in deleted:
            self._remove(at, subject)
        self._nodes = sample.nodes
        client_rates: dict[str, float] = defaultdict(float)
        for name, node in sample.nodes.items():
            values = node_values(node)
            if node.elections is not None:
                values["elections"] = self._counter_rate(at, (name, "elections"), node.elections)
            for metric, counter in CLIENT_RATE_COUNTERS.items():
                if counter in node.totals:
                    client_rates[metric] += self._counter_rate(at, (name, counter), node.totals[counter])
            self._put(at, Subject("node", name), values)
        drained = draining_nodes(sample.nodes.values())
        queues = self._losses.apply(at, sample.queues, deleted)
        for subject, queue in queues.items():
            if queue.is_internal:
                self._internal.add(subject)
            if queue.exclusive and subject not in self._current:
                self._new_exclusive_queues[subject] = at
            values = queue_values(queue, len(self._nodes), drained)
            self._put(at, subject, {**values, **self._derived_values.get(subject, {})})
        # These metrics also change while the broker reports no change of the queue.
        for subject in (self._derived_values.keys() & self._current.keys()) - sample.queues.keys():
            stored = self._current[subject].items()
            values = {
                name: from_stored(name, value, at) for name, value in stored if name not in _DERIVED_METRICS
            }
            self._put(at, subject, {**values, **self._derived_values[subject]})
        for subject in [
            subject
            for subject, since in self._new_exclusive_queues.items()
            if at - since >= MIN_EXCLUSIVE_QUEUE_AGE_S
        ]:
            self._start_storing(at, subject)
        if sample.queues or deleted or sample.is_full or not self._totals:
            self._update_totals()
        for name, since in self._age_origins.items():
            self._totals[name] = from_stored(name, since, at)
        self._put(
            at,
            CLUSTER,
            {
                **self._totals,
                **client_rates,
                **sample.cluster_metrics,
                **node_summary_values(tuple(self._nodes.values())),
                **self._extra_metrics,
                **self._flow_values.get(CLUSTER, {}),
                "planned_restart": float(self._restarts.observe(at, self._nodes.values())),
            },
        )
        self.known_at["node"] = self.known_at["queue"] = at

    def _update_totals(self) -> None:
        """Aggregate the queue metrics as ``live.cluster_values`` does, but fast enough for 10,000 queues."""
        columns = self.columns["queue"]
        self._totals = aggregate_queues(columns.known_values, len(columns) - len(self._internal))
        self._totals["queues_without_leader"] = len(columns) - sum(columns.known_values("has_leader"))
        self._age_origins = {}
        for name in AGE_METRICS:
            if name in self._totals:
                # An age is stored as its start time, so the earliest time is the largest age.
                self._age_origins[name] = min(
                    (since for since in columns.known_values(name) if since > 0), default=0.0
                )

    def _put(self, at: int, subject: Subject, values: Values) -> None:
        before = self._current.get(subject, {})
        stored = to_stored(values, at, before)
        self.known_at[subject.kind] = at
        if stored == before and subject != CLUSTER:
            return
        self._append(at, subject, stored)
        self._current[subject] = stored
        if subject.kind in self.columns:
            self.columns[subject.kind].put(subject.name, stored)
            self.stale.add(subject.kind)

    def _append(self, at: int, subject: Subject, stored: Values) -> None:
        builder = self._builders.get(subject)
        if builder is None:
            # Start one second early, with the previous values. The cluster's own series is the exception:
            # each of its values means that a sample was taken in that second.
            start = at if subject == CLUSTER else at - 1
            builder = self._builders[subject] = BlockBuilder(start, self._current.get(subject, {}))
        builder.put(at, stored)

    def _start_storing(self, at: int, subject: Subject) -> None:
        del self._new_exclusive_queues[subject]
        stored = self._current[subject]
        self._builders[subject] = builder = BlockBuilder(at - 1, {})
        builder.put(at, stored)

    def _remove(self, at: int, subject: Subject) -> None:
        if subject not in self._current:
            return
        if self._new_exclusive_queues.pop(subject, None) is None:
            self._append(at, subject, {})
        else:
            self._builders.pop(subject, None)
        del self._current[subject]
        self._internal.discard(subject)
        self.columns[subject.kind].remove(subject.name)
        self.stale.add(subject.kind)

    def _counter_rate(self, at: float, key: tuple[str, str], count: int) -> float:
        history = self._counters.setdefault(key, deque())
        if history and (history[-1][1] > count or at - history[-1][0] > COUNTER_RATE_WINDOW_S):
            history.clear()  # A restart has reset the counter, or the time of its increase is unknown.
        history.append((at, count))
        while len(history) > 1 and history[1][0] <= at - COUNTER_RATE_WINDOW_S:
            history.popleft()
        return (count - history[0][1]) / COUNTER_RATE_WINDOW_S


class ClusterChanges:
    """Accumulates cluster changes from a ``ClusterWatcher`` thread. One other thread may call ``take_sample``."""

    def __init__(self, watcher: ClusterWatcher) -> None:
        self._watcher = watcher
        self._lock = threading.Lock()
        self._changes = Delta(affects_all=True)
        watcher.add_listener(self._on_change)

    @property
    def state(self) -> State:
        """The current cluster state."""
        return self._watcher.state

    def _on_change(self, delta: Delta) -> None:
        with self._lock:
            self._changes = merge((self._changes, delta))

    def take_sample(self) -> ClusterSample | None:
        """Return the changes since the last call, or None until the watcher has a first result."""
        with self._lock:
            changes, self._changes = self._changes, Delta()
        state = self.state
        if not state.is_initialized.is_set():
            self._on_change(changes)
            return None
        if (connection_error := state.connection_error) is not None:
            self._on_change(Delta(affects_all=True))
            return ClusterSample(connection_error=connection_error)
        nodes = state.nodes.copy()
        queues = state.queues | state.internal_queues
        health = state.health
        affected = affected_objects(nodes.values(), health)
        cluster_metrics = {
            **state.rates,
            **health_values(health),
            **site_role_values(state.site_role),
            "queues_at_risk": float(fault_tolerance(state).at_risk),
            "queues_without_statistics": float(state.totals.without_statistics),
        }
        if changes.affects_all:
            by_subject = {_subject(key): queue for key, queue in queues.items()}
            return ClusterSample(
                nodes, by_subject, cluster_metrics=cluster_metrics, is_full=True, affected=affected
            )
        changed = changes.queues | changes.internal_queues
        present = {key: queue for key in changed if (queue := queues.get(key)) is not None}
        deleted = [_subject(key) for key in changed if key not in present]
        return ClusterSample(
            nodes,
            {_subject(key): queue for key, queue in present.items()},
            deleted,
            cluster_metrics,
            affected=affected,
        )


def _subject(key: QueueKey) -> Subject:
    return Subject("queue", subject_of_queue(*key))
