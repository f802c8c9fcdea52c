"""The catalog of what ``make bench`` measures: table rows with their targets, and sweeps."""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field, replace
from functools import partial
from typing import Final

from tests.bench import (
    celery_tasks,
    delivery_rate,
    idle,
    light_load,
    message_groups,
    mqtt,
    noisy_neighbor,
    rpc,
    scheduled_tasks,
    shovel,
    standby,
)
from tests.bench.deployments import Starter, on_loopback
from tests.bench.machines import ROUND_TRIP_MS, on_machines
from tests.bench.results import BROKERS, BUILDS, DISK, FLOOR, MOSQUITTO, RABBITMQ, Metrics
from tests.bench.workloads import (
    RECOVERY_PHASES,
    RECOVERY_SETTLE_PHASES,
    Trial,
    Workload,
    measure_outage,
    measure_queue_churn,
    measure_recovery,
    measure_traffic,
)

KIB: Final = 1024
MIB: Final = 1024 * KIB
LARGE_MESSAGE_BYTES: Final = 64 * KIB
BACKLOG_MESSAGE_BYTES: Final = 16
SWEEP_RATE: Final = 500
"""The messages per second at which a sweep measures latency."""
MAX_SWEEP_BYTES_PER_S: Final = 16 * MIB
MAX_WINDOW_BYTES: Final = 32 * MIB
MIN_P99_SAMPLES: Final = 500
MIN_P99_S: Final = 6
"""A p99 with a target is measured for at least this long, because one stall delays many consecutive samples."""
LONG_P99_S: Final = 15
"""The same for the points that the performance page shows. It covers several rounds of periodic work."""


@dataclass(frozen=True)
class Target:
    """A bound for the compiled build's median, or for its ratio to the median of ``reference``."""

    bound: float
    reference: str | None = RABBITMQ
    is_max: bool = False


@dataclass(frozen=True)
class Case:
    """A table row or a point of a sweep."""

    key: str
    """Rows with the same key show one measurement."""
    title: str
    measure: Callable[[Trial], Metrics]
    metric: str = "rate"
    targets: Sequence[Target] = ()
    """Alternatives: the row meets its target if it meets one of them."""
    subjects: Sequence[str] = BROKERS
    starter: Starter | None = None
    """Starts a special cluster, which is the best case. Other rows use the setup that the run selects."""
    nodes: int = 3
    queue_type: str = "quorum"
    """The ``x-queue-type`` with which the queues of all brokers are declared."""
    needs_new_cluster: bool = False
    """Run on a cluster of its own, because the measurement needs new processes, or damages the cluster."""
    measures_both_builds: bool = False
    """If False, the interpreted build is measured only by a run without the compiled one."""
    is_sequential: bool = False
    """True if one client waits for each reply, so the rate shows its latency, not the cluster's capacity."""
    max_runs: int | None = None
    phases: float = 1
    """The number of timed measurements in one run, for the estimate of the remaining time."""
    settle_phases: float = 0
    """The time that depends on the length of the settle phase, as a multiple of it, for the same estimate."""
    setup_s: float = 0
    """The expected time for everything else, for the same estimate."""
    notes: Mapping[str, str] = field(default_factory=dict)
    """The labels of further metrics, which are listed below the table."""


def _throughput(workload: Workload) -> Callable[[Trial], Metrics]:
    return partial(measure_traffic, workload=workload)


def _spread(queues: int) -> Workload:
    pairs = min(queues, 3)
    return Workload(
        queues=queues, publishers=pairs, consumers=pairs, window=500 // pairs, retains_queues=True
    )


_AWAITED: Final = Workload(window=1, prefetch=10, acks_each=True)
_latency: Final = partial(measure_traffic, workload=Workload(), saturates=False, paced_rate=1000)

_HUNDRED_QUEUES: Final = replace(_spread(100), retains_queues=False)

TABLE: Final = (
    Case(
        "window",
        "1 publisher, 1 consumer, window 500",
        _throughput(Workload()),
        targets=[Target(5)],
        measures_both_builds=True,
    ),
    Case(
        "awaited",
        "Each confirm awaited, each message acked",
        _throughput(_AWAITED),
        targets=[Target(2)],
        measures_both_builds=True,
        is_sequential=True,
    ),
    Case(
        "50-clients",
        "50 awaiting publishers, 50 consumers, prefetch 1",
        _throughput(replace(_AWAITED, publishers=50, consumers=50, prefetch=1)),
        targets=[Target(3)],
        measures_both_builds=True,
        setup_s=0.5,
    ),
    Case(
        "30-queues",
        "30 queues, each confirm awaited",
        _throughput(replace(_AWAITED, queues=30, publishers=30, consumers=30, prefetch=1)),
        targets=[Target(2.5)],
        measures_both_builds=True,
        settle_phases=1,
    ),
    Case(
        "100-queues",
        "100 queues, window 500",
        _throughput(_HUNDRED_QUEUES),
        targets=[Target(4)],
        measures_both_builds=True,
        settle_phases=1,
    ),
    Case(
        "fanout",
        "Fan-out to 20 queues, each confirm awaited",
        _throughput(replace(_AWAITED, queues=20, consumers=20, is_fanout=True)),
        targets=[Target(2.5)],
        settle_phases=1,
    ),
    Case(
        "exclusive-queue",
        "Declare, use and delete an exclusive queue",
        measure_queue_churn,
        targets=[Target(3)],
        is_sequential=True,
    ),
    Case(
        "latency",
        "Median confirm latency at 1,000/s",
        _latency,
        "confirm_p50_ms",
        [Target(0.4, is_max=True)],
        measures_both_builds=True,
    ),
    Case(
        "machines",
        f"Median confirm latency on three simulated machines, {ROUND_TRIP_MS} ms round trip",
        _latency,
        "confirm_p50_ms",
        [Target(0.8, is_max=True)],
        starter=on_machines,
        max_runs=1,
    ),
    Case(
        "shovel",
        "A shovel moves a backlog between two queues",
        shovel.measure,
        targets=[Target(1)],
        max_runs=1,
        setup_s=10,
    ),
    Case(
        "64-kib",
        "64 KiB messages",
        _throughput(Workload(LARGE_MESSAGE_BYTES)),
        targets=[Target(1.5), Target(0.8, DISK)],
        subjects=(*BROKERS, DISK),
        measures_both_builds=True,
        setup_s=1,
    ),
)

_light_case: Final = partial(
    Case,
    "8-queues",
    measure=light_load.measure,
    subjects=(*BROKERS, FLOOR),
    starter=partial(on_loopback, has_mqtt=False),
    needs_new_cluster=True,
    measures_both_builds=True,
    phases=0.75 * (2 * light_load.PHASES + 1),
    settle_phases=2,
)

LIGHT_LOAD: Final = (
    _light_case(
        f"CPU use of three nodes at {light_load.RATE} messages/s",
        metric="light_percent",
        targets=[Target(1, is_max=True)],
    ),
    _light_case(
        "CPU use of three idle nodes",
        metric="idle_percent",
        targets=[Target(1, is_max=True)],
        notes={
            "first_confirm_ms": "confirm latency of the first message afterward",
            "confirm_p50_ms": f"median at {light_load.RATE} messages/s",
        },
    ),
    _light_case("CPU time per lone message, above idle", metric="message_us"),
    _light_case("Each confirm awaited, no consumer", metric="rate"),
)

_CELERY: Final = Case(
    "celery",
    "Celery tasks (`acks_late`, confirms)",
    celery_tasks.measure_throughput,
    targets=[Target(1.5)],
    measures_both_builds=True,
    setup_s=3,
)
_RPC: Final = Case(
    "rpc",
    "RPC round trips, clients on different nodes",
    rpc.measure,
    targets=[Target(1.5)],
    measures_both_builds=True,
    is_sequential=True,
    setup_s=1,
)
_RPC_ON_LEADER: Final = replace(
    _RPC,
    key="rpc-on-leader",
    title="RPC round trips, clients on the leader's node",
    measure=partial(rpc.measure, is_on_leader=True),
)
_cpu_row: Final = partial(replace, metric="broker_cpu_us", targets=[Target(0.45, is_max=True)])

APPLICATIONS: Final = (
    _CELERY,
    _RPC_ON_LEADER,
    _RPC,
    _cpu_row(_CELERY, title="Broker CPU time per Celery task"),
    _cpu_row(_RPC_ON_LEADER, title="Broker CPU time per RPC, clients on the leader's node"),
    _cpu_row(_RPC, title="Broker CPU time per RPC, clients on different nodes", targets=[]),
    Case(
        "celery-reconnect",
        "Reconnection of a Celery worker with native delays",
        celery_tasks.measure_reconnect,
        "reconnect_ms",
        [Target(0.5, is_max=True)],
        max_runs=1,
        phases=0,
        setup_s=10,
    ),
)

_one_node_case: Final = partial(
    Case,
    targets=[Target(1)],
    starter=partial(on_loopback, nodes=1, has_mqtt=False),
    nodes=1,
    queue_type="classic",
)

ONE_NODE: Final = (
    _one_node_case("one-node-window", "One node, classic queue: window 500", _throughput(Workload())),
    _one_node_case(
        "one-node-awaited",
        "One node, classic queue: each confirm awaited",
        _throughput(_AWAITED),
        is_sequential=True,
    ),
    _one_node_case(
        "one-node-celery", "One node, classic queue: Celery tasks", _CELERY.measure, setup_s=_CELERY.setup_s
    ),
    _one_node_case(
        "one-node-rpc",
        "One node, classic queue: RPC round trips",
        _RPC.measure,
        is_sequential=True,
        setup_s=_RPC.setup_s,
    ),
    _one_node_case(
        "one-node-64-kib",
        "One node, classic queue: 64 KiB messages",
        _throughput(Workload(LARGE_MESSAGE_BYTES)),
        targets=[Target(1), Target(0.8, DISK)],
        subjects=(*BROKERS, DISK),
        setup_s=1,
    ),
)

FAILURES: Final = (
    Case(
        "after-failover",
        "100 queues, one minute after a failover, relative to before",
        partial(measure_recovery, workload=_HUNDRED_QUEUES),
        "relative_percent",
        [Target(90, None)],
        subjects=BUILDS,
        max_runs=1,
        phases=1.5 * RECOVERY_PHASES,
        settle_phases=1 + RECOVERY_SETTLE_PHASES,
        setup_s=5,
        notes={"before_rate": "before", "after_rate": "after"},
    ),
    Case(
        "celery-faults",
        "Longest pause of Celery workers during node failures",
        celery_tasks.measure_faults,
        "gap_ms",
        needs_new_cluster=True,
        max_runs=1,
        settle_phases=celery_tasks.FAULTS,
        setup_s=10,
        notes={"worker_gap_ms": "of a single worker", "resumed_count": "workers that resumed, of 3"},
    ),
    Case(
        "frozen-leader",
        "Outage when the leader freezes",
        measure_outage,
        "outage_ms",
        [Target(1000, None, is_max=True)],
        needs_new_cluster=True,
        phases=2,
    ),
)

_idle_case: Final = partial(
    Case, metric="cpu_percent", targets=[Target(3, None, is_max=True)], needs_new_cluster=True, max_runs=1
)

IDLE: Final = (
    _idle_case(
        "mqtt-idle",
        f"CPU use with {idle.CONNECTIONS:,} idle MQTT connections",
        mqtt.measure_idle,
        subjects=(*BUILDS, MOSQUITTO),
        phases=idle.PHASES,
        setup_s=20,
    ),
    _idle_case(
        "amqp-idle",
        f"CPU use with {idle.CONNECTIONS:,} idle AMQP connections",
        idle.measure_amqp_connections,
        subjects=BUILDS,
        phases=0.75 * idle.HEARTBEAT_PHASES,
        setup_s=30,
        notes={"connection_count": "connections"},
    ),
    _idle_case(
        "idle-queues",
        f"CPU use with {idle.QUEUES:,} idle queues",
        idle.measure_queues,
        subjects=BUILDS,
        needs_new_cluster=False,
        phases=idle.PHASES,
        settle_phases=idle.QUEUE_SETTLE_PHASES,
        setup_s=60,
    ),
)


def _feature(
    key: str, title: str, measure: Callable[[Trial], Metrics], metric: str, target: Target, setup_s: float = 0
) -> Case:
    return Case(key, title, measure, metric, [target], BUILDS, max_runs=1, setup_s=setup_s)


FEATURES: Final = (
    *(
        _feature(
            f"delivery-rate-{rate:g}",
            f"Deviation from an `x-delivery-rate` of {rate:,g}/s",
            partial(delivery_rate.measure, rate=rate),
            "deviation_percent",
            Target(delivery_rate.MAX_DEVIATION_PERCENT, None, is_max=True),
        )
        for rate in delivery_rate.RATES
    ),
    _feature(
        "groups",
        f"Throughput with {message_groups.GROUPS:,} message groups, relative to a plain queue",
        message_groups.measure_throughput,
        "relative_percent",
        Target(50, None),
        setup_s=5,
    ),
    _feature(
        "blocked-group",
        "Slowest of 20 deliveries behind one million messages of a blocked group",
        message_groups.measure_blocked,
        "latency_ms",
        Target(100, None, is_max=True),
        setup_s=10,
    ),
    _feature(
        "blocked-group",
        "Memory of the largest node with that backlog",
        message_groups.measure_blocked,
        "memory_mb",
        Target(300, None, is_max=True),
        setup_s=10,
    ),
)

_scheduled_case: Final = partial(
    Case,
    "scheduled-tasks",
    measure=scheduled_tasks.measure,
    subjects=BUILDS,
    starter=partial(on_loopback, has_mqtt=False),
    needs_new_cluster=True,
    max_runs=1,
    phases=scheduled_tasks.PHASES,
    setup_s=120,
)

SCHEDULED: Final = (
    _scheduled_case(
        "Memory of the largest node for each scheduled task",
        metric="task_bytes",
        targets=[Target(64, None, is_max=True)],
        notes={"memory_mb": "of that node in total", "task_count": "tasks"},
    ),
    _scheduled_case(
        "From killing the leader of a million scheduled tasks to the next delivery",
        metric="failover_ms",
        targets=[Target(2000, None, is_max=True)],
    ),
    _scheduled_case(
        "Rate of immediate tasks, relative to a plain queue",
        metric="relative_percent",
        targets=[Target(90, None)],
        notes={"rate": "beside the scheduled tasks", "plain_rate": "in the plain queue"},
    ),
    _scheduled_case(
        f"Lateness at {scheduled_tasks.DUE_RATE:,} due tasks per second, p99",
        metric="lateness_p99_ms",
        targets=[Target(100, None, is_max=True)],
        notes={"lateness_p50_ms": "median"},
    ),
)

_standby_case: Final = partial(Case, subjects=BUILDS, starter=on_loopback, needs_new_cluster=True, setup_s=5)

STANDBY: Final = (
    _standby_case(
        "standby-recovery-point",
        f"Recovery point at {standby.RATE:,} messages/s, p99",
        standby.measure_recovery_point,
        "observed_p99_ms",
        [Target(1000, None, is_max=True)],
        max_runs=1,
        phases=standby.RECOVERY_POINT_PHASES,
        notes={"observed_p50_ms": "median", "reported_p99_ms": "p99 of the reported `recovery_point_s`"},
    ),
    _standby_case(
        "standby-promotion",
        f"Forced promotion to first confirm, with {standby.QUEUES:,} queues and {standby.MESSAGES:,} messages",
        standby.measure_promotion,
        "first_confirm_ms",
        [Target(5000, None, is_max=True)],
        max_runs=1,
        setup_s=30,
        notes={"all_queues_ms": "until every queue has confirmed", "first_sync_ms": "first sync"},
    ),
    _standby_case(
        "standby-switchover",
        "Client outage in a switchover",
        standby.measure_switchover,
        "outage_ms",
        [Target(3000, None, is_max=True)],
    ),
    *(
        _standby_case(
            key,
            f"Additional CPU time per message on the primary, at {load}",
            partial(standby.measure_cpu, saturates=saturates),
            "added_percent",
            [Target(15, None, is_max=True)],
            phases=3,
            notes={"with_us": "with a standby", "without_us": "without"},
        )
        for key, load, saturates in (
            ("standby-cpu", f"{standby.RATE:,} messages/s", False),
            ("standby-cpu-saturated", "max throughput", True),
        )
    ),
)

_mqtt_case: Final = partial(Case, subjects=(*BROKERS, MOSQUITTO))

MQTT: Final = (
    _mqtt_case(
        "mqtt-qos1",
        "MQTT QoS 1 to a persistent session, window 500",
        mqtt.measure_throughput,
        targets=[Target(2)],
    ),
    *(
        _mqtt_case(
            "mqtt-idle",
            title,
            mqtt.measure_idle,
            metric,
            [Target(15, None, is_max=True)],
            subjects=(*BUILDS, MOSQUITTO),
            needs_new_cluster=True,
            max_runs=1,
            setup_s=40,
            notes=notes,
        )
        for title, metric, notes in (
            ("Memory for each idle MQTT connection", "connection_kb", {"connection_count": "connections"}),
            ("Memory for each idle MQTT connection with one subscription", "subscriber_kb", {}),
        )
    ),
    _mqtt_case(
        "mqtt-reconnect",
        f"Reconnection of {mqtt.SESSIONS:,} persistent MQTT sessions after their node is killed",
        mqtt.measure_reconnect,
        "reconnect_ms",
        [Target(30_000, None, is_max=True)],
        subjects=BUILDS,
        needs_new_cluster=True,
        max_runs=1,
        setup_s=30,
        notes={
            "delivery_ms": "until each has received a message",
            "started_election_count": "elections",
        },
    ),
)

NOISY_NEIGHBOR: Final = tuple(
    Case(
        key,
        f"Noisy neighbor with {neighbor}: {title}",
        partial(noisy_neighbor.measure, uses_transaction=uses_transaction),
        metric,
        targets,
        starter=noisy_neighbor.with_memory_limit,
        needs_new_cluster=True,
        max_runs=1,
        setup_s=10,
    )
    for key, neighbor, uses_transaction in (
        ("neighbor-transaction", "an open transaction", True),
        ("neighbor-queue", "an unread queue", False),
    )
    for title, metric, targets in (
        ("messages confirmed", "confirmed_percent", [Target(100, None)]),
        ("p99 confirm latency", "confirm_p99_ms", []),
        ("data that the neighbor sent", "neighbor_mb", []),
    )
)

SECTIONS: Final = {
    "table": TABLE,
    "light-load": LIGHT_LOAD,
    "applications": APPLICATIONS,
    "one-node": ONE_NODE,
    "failures": FAILURES,
    "idle": IDLE,
    "mqtt": MQTT,
    "noisy-neighbor": NOISY_NEIGHBOR,
    "features": FEATURES,
    "scheduled": SCHEDULED,
    "standby": STANDBY,
}
"""The tables, by their name in ``--only`` and in the markers of the page."""


@dataclass(frozen=True)
class Sweep:
    """Throughput and latency against one parameter."""

    key: str
    title: str
    description: str
    points: Sequence[int]
    workload: Callable[[int], Workload]
    setup_s_per_unit: float = 0
    nodes: int = 3
    needs_new_cluster: bool = False
    p99_points: Sequence[int] = ()
    """The points at which the p99 confirm latency should be no higher than RabbitMQ's."""
    headline: tuple[int, str] | None = None
    """One of those points that the performance page shows, and its title."""

    @property
    def is_cumulative(self) -> bool:
        """True if each point builds on the queues and messages of the previous one."""
        return self.workload(self.points[0]).retains_queues

    def case(self, point: int) -> Case:
        workload = self.workload(point)
        rate = min(SWEEP_RATE, MAX_SWEEP_BYTES_PER_S // workload.size)
        title = f"p99 confirm latency, {self.title.lower()}: {point:,}"
        p99_s = MIN_P99_S
        if self.headline and self.headline[0] == point:
            title = self.headline[1]
            p99_s = LONG_P99_S
        has_target = point in self.p99_points
        min_samples = max(MIN_P99_SAMPLES, rate * p99_s) if has_target else 1
        return Case(
            f"{self.key}/{point}",
            title,
            partial(measure_traffic, workload=workload, paced_rate=rate, min_samples=min_samples),
            "confirm_p99_ms",
            [Target(1, is_max=True)] if has_target else [],
            nodes=self.nodes,
            max_runs=1,
            phases=1.25 if has_target else 2,
            settle_phases=workload.queues > 1,
            setup_s=point * self.setup_s_per_unit + min_samples / rate,
        )


def _sized(size: int) -> Workload:
    window = min(500, MAX_WINDOW_BYTES // size)
    return Workload(size, window=window, prefetch=window)


SIZES: Final = (16, KIB, 16 * KIB, 128 * KIB, MIB)

SWEEPS: Final = (
    Sweep(
        "size",
        "Message size in bytes",
        f"One publisher and one consumer. Large messages have a window of {MAX_WINDOW_BYTES // MIB} MiB, and their "
        f"latency is measured at {MAX_SWEEP_BYTES_PER_S // MIB} MiB/s.",
        SIZES,
        _sized,
        p99_points=SIZES,
        headline=(128 * KIB, "p99 confirm latency with 128 KiB messages"),
    ),
    Sweep(
        "connections",
        "Publishing connections",
        "All publishers use one queue, and wait for each confirm. One consumer has a prefetch of 500.",
        (1, 10, 100, 1000, 5000),
        lambda count: Workload(publishers=count, window=1),
        setup_s_per_unit=0.003,
    ),
    Sweep(
        "queues",
        "Queues",
        "Each node has one publisher and one consuming connection. Messages go to all queues in turn, with 500 "
        "unconfirmed in total.",
        (1, 10, 100, 1000, 10_000),
        _spread,
        setup_s_per_unit=0.005,
        p99_points=[1000],
        headline=(1000, "p99 confirm latency with 1,000 queues"),
    ),
    Sweep(
        "backlog",
        "Backlog in messages",
        f"Messages have {BACKLOG_MESSAGE_BYTES} bytes. The consumer acknowledges one old message for each new one, "
        "so the backlog does not shrink.",
        (1000, 100_000, 1_000_000, 10_000_000),
        lambda count: Workload(BACKLOG_MESSAGE_BYTES, backlog=count, retains_queues=True),
        setup_s_per_unit=0.000007,
        needs_new_cluster=True,
    ),
    Sweep(
        "replicas",
        "Replicas",
        "One publisher and one consumer on a cluster of five nodes.",
        (1, 3, 5),
        lambda count: Workload(arguments={"x-quorum-initial-group-size": count}),
        nodes=5,
    ),
)

ROWS: Final = (
    *(case for cases in SECTIONS.values() for case in cases),
    *(sweep.case(point) for sweep in SWEEPS for point in sweep.p99_points),
)

TARGETS: Final = tuple(case for case in ROWS if case.targets)


def select_rows(keys: str) -> list[Case]:
    """Return a row for each ``key:metric`` or ``key``, separated by spaces. A key alone selects its first row."""
    return [
        next(case for case in ROWS if name in (case.key, f"{case.key}:{case.metric}"))
        for name in keys.split()
    ]
