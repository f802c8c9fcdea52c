"""The catalog of what ``make bench`` measures: table rows with their targets, and sweeps."""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field, replace
from functools import partial
from typing import Final

from tests.bench import delivery_rate, message_groups, mqtt, noisy_neighbor, shovel, standby
from tests.bench.deployments import Starter, on_five_nodes, on_loopback, with_shovel_plugin
from tests.bench.machines import ROUND_TRIP_MS, on_machines
from tests.bench.results import BROKERS, BUILDS, CLASSIC, DISK, MOSQUITTO, RABBITMQ, Metrics
from tests.bench.workloads import Trial, Workload, measure_outage, measure_queue_churn, measure_traffic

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
    starter: Starter = on_loopback
    needs_new_cluster: bool = False
    """Run on a cluster that was never suspended, because a pause changes both brokers' failure detection."""
    is_sequential: bool = False
    """True if one client waits for each reply, so the rate shows its latency, not the cluster's capacity."""
    max_runs: int | None = None
    phases: float = 1
    """The number of timed measurements in one run, for the estimate of the remaining time."""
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

TABLE: Final = (
    Case("window", "1 publisher, 1 consumer, window 500", _throughput(Workload()), targets=[Target(5)]),
    Case(
        "awaited",
        "Each confirm awaited, each message acked",
        _throughput(_AWAITED),
        targets=[Target(2.5)],
        subjects=(*BROKERS, CLASSIC),
        is_sequential=True,
    ),
    Case(
        "50-clients",
        "50 publishers that await each confirm, 50 consumers, prefetch 1",
        _throughput(replace(_AWAITED, publishers=50, consumers=50, prefetch=1)),
        targets=[Target(3)],
        setup_s=1,
    ),
    Case(
        "30-queues",
        "30 queues, one such pair each",
        _throughput(replace(_AWAITED, queues=30, publishers=30, consumers=30, prefetch=1)),
        targets=[Target(3)],
        setup_s=2,
    ),
    Case(
        "100-queues",
        "100 queues, window 500",
        _throughput(replace(_spread(100), retains_queues=False)),
        targets=[Target(4)],
        setup_s=2,
    ),
    Case(
        "fanout",
        "Publishes that fan out to 20 queues, each confirm awaited",
        _throughput(replace(_AWAITED, queues=20, consumers=20, is_fanout=True)),
        targets=[Target(3)],
        setup_s=1,
    ),
    Case(
        "exclusive",
        "Declare and delete an exclusive queue",
        measure_queue_churn,
        targets=[Target(3)],
        is_sequential=True,
    ),
    Case(
        "latency", "Median confirm latency at 1,000/s", _latency, "confirm_p50_ms", [Target(0.4, is_max=True)]
    ),
    Case(
        "machines",
        f"The same on three simulated machines, {ROUND_TRIP_MS} ms round trip",
        _latency,
        "confirm_p50_ms",
        [Target(0.8, is_max=True)],
        starter=on_machines,
    ),
    Case(
        "shovel",
        "A shovel moves a backlog between two queues",
        shovel.measure,
        targets=[Target(1)],
        starter=with_shovel_plugin,
        setup_s=8,
    ),
    # After the latency rows, because the disk stalls for seconds after the gigabytes that this row writes.
    Case(
        "64-kib",
        "64 KiB messages",
        _throughput(Workload(LARGE_MESSAGE_BYTES)),
        targets=[Target(1.5), Target(0.8, DISK)],
        subjects=(*BROKERS, DISK),
        setup_s=1,
    ),
    Case(
        "frozen-leader",
        "Outage when the leader freezes",
        measure_outage,
        "outage_ms",
        [Target(400, None, is_max=True)],
        needs_new_cluster=True,
        phases=2,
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

_standby_case: Final = partial(Case, subjects=BUILDS, needs_new_cluster=True, setup_s=5)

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

_mqtt_case: Final = partial(Case, subjects=(*BROKERS, MOSQUITTO), starter=mqtt.with_mqtt)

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
            needs_new_cluster=True,
            max_runs=1,
            setup_s=40,
            notes=notes,
        )
        for title, metric, notes in (
            ("Memory for each idle MQTT connection", "connection_kb", {"connection_count": "connections"}),
            (
                "The same with one subscription",
                "subscriber_kb",
                {"cpu_percent": "share of one core while idle"},
            ),
        )
    ),
    _mqtt_case(
        "mqtt-reconnect",
        f"Reconnection of {mqtt.SESSIONS:,} persistent MQTT sessions after their node is killed",
        mqtt.measure_reconnect,
        "reconnect_ms",
        [Target(30_000, None, is_max=True)],
        subjects=BROKERS,
        needs_new_cluster=True,
        setup_s=30,
        notes={
            "delivery_ms": "until each has received a message",
            "election_count": "queues that elect a leader",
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
    "mqtt": MQTT,
    "noisy-neighbor": NOISY_NEIGHBOR,
    "features": FEATURES,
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
    starter: Starter = on_loopback
    p99_targets: Sequence[Target] = ()

    @property
    def is_cumulative(self) -> bool:
        """True if each point builds on the queues and messages of the previous one."""
        return self.workload(self.points[0]).retains_queues

    def case(self, point: int) -> Case:
        workload = self.workload(point)
        rate = min(SWEEP_RATE, MAX_SWEEP_BYTES_PER_S // workload.size)
        min_samples = max(MIN_P99_SAMPLES, rate * MIN_P99_S) if self.p99_targets else 1
        return Case(
            f"{self.key}/{point}",
            f"p99 confirm latency, {self.title.lower()}: {point:,}",
            partial(measure_traffic, workload=workload, paced_rate=rate, min_samples=min_samples),
            "confirm_p99_ms",
            self.p99_targets,
            starter=self.starter,
            phases=1.25 if self.p99_targets else 2,
            setup_s=point * self.setup_s_per_unit + min_samples / rate,
        )


def _sized(size: int) -> Workload:
    window = min(500, MAX_WINDOW_BYTES // size)
    return Workload(size, window=window, prefetch=window)


SWEEPS: Final = (
    Sweep(
        "size",
        "Message size in bytes",
        f"One publisher and one consumer. Large messages have a window of {MAX_WINDOW_BYTES // MIB} MiB, and their "
        f"latency is measured at {MAX_SWEEP_BYTES_PER_S // MIB} MiB/s.",
        (16, KIB, 16 * KIB, 128 * KIB, MIB),
        _sized,
        p99_targets=[Target(1, is_max=True)],
    ),
    Sweep(
        "connections",
        "Publishing connections",
        "All publishers use one node and one queue, and wait for each confirm. One consumer has a prefetch of 500.",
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
    ),
    Sweep(
        "backlog",
        "Backlog in messages",
        f"Messages have {BACKLOG_MESSAGE_BYTES} bytes. The consumer acknowledges one old message for each new one, "
        "so the backlog does not shrink.",
        (1000, 100_000, 1_000_000, 10_000_000),
        lambda count: Workload(BACKLOG_MESSAGE_BYTES, backlog=count, retains_queues=True),
        setup_s_per_unit=0.000007,
    ),
    Sweep(
        "replicas",
        "Replicas",
        "One publisher and one consumer on a cluster of five nodes.",
        (1, 3, 5),
        lambda count: Workload(arguments={"x-quorum-initial-group-size": count}),
        starter=on_five_nodes,
    ),
)

TARGETS: Final = (
    *TABLE,
    *(replace(case, targets=[Target(1, CLASSIC)]) for case in TABLE if CLASSIC in case.subjects),
    *(sweep.case(point) for sweep in SWEEPS if sweep.p99_targets for point in sweep.points),
    *MQTT,
    *(case for case in NOISY_NEIGHBOR if case.targets),
    *FEATURES,
    *STANDBY,
)
