"""The everyday events. A sleep in this module is the duration of an event."""

from __future__ import annotations

import time
from collections import Counter
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from functools import partial
from itertools import product
from typing import Final

from tests.applications.catalog import APPLICATIONS
from tests.applications.clusters import Cluster
from tests.applications.fleet import JOB_TYPES, QUIET_S, Fleet
from tests.applications.judge import Outage, Period, VoidRun

STALL_TIMEOUT_S: Final = 45.0
SLOW_LINK_S: Final = 8.0
CPU_QUOTA_S: Final = 30.0
CPU_QUOTA_BURST_JOBS: Final = 50

OUTAGE_S: Final = 45.0
"""Longer than the 33 s after which mqconsole declares a silent node lost."""
OUTAGE_JOB_INTERVAL_S: Final = 0.25
"""The resolution of the measured stalls."""
OUTAGE_STALL_TIMEOUT_S: Final = 20.0
SHORT_OUTAGE_S: Final = 5.0
"""Even with ``OUTAGE_STALL_TIMEOUT_S``, this outage is shorter than the isolation timeout."""
RESTART_DOWN_S: Final = 40.0
RESTART_THROTTLED_S: Final = 20.0
REJOIN_S: Final = 10.0
"""The measurement continues for this time after a node has returned, because leaders then move to it."""
KILL_STALL_TARGET_S: Final = 2.0
CUT_STALL_TARGET_S: Final = 3.0
GRACEFUL_ACK_MARGIN_S: Final = 0.5
"""The time that a framework gets to send the acknowledgment of a finished job. A graceful stop must store it."""
BACKLOG_JOB_S: Final = 0.25
BACKLOG_ROUNDS: Final = 8
"""The number of jobs in the backlog for each job that the workers can run at once."""


def steady_traffic(fleet: Fleet, period: Period, seconds: float = 5.0) -> None:
    time.sleep(seconds)
    _check_progress(fleet, period)


def slow_tasks(fleet: Fleet, period: Period, seconds: float) -> None:
    """Keep every worker fully busy, with a backlog that fills its prefetch buffer."""
    with fleet.traffic():
        fleet.hold(fleet.workers, is_saturating=True)
        ends_at = time.monotonic() + seconds
        for application in (APPLICATIONS[name] for name in fleet.names):
            for _ in range(application.prefetch * len(fleet.workers)):
                fleet.submit(application.name, size_bytes=application.backlog_bytes)
        fleet.wait_until_published()
    time.sleep(max(0.0, ends_at - time.monotonic()))


def deployment(fleet: Fleet, period: Period) -> None:
    """Replace all workers in the middle of a job. The first one exceeds its grace period, and is killed."""
    killed, *others = fleet.workers
    with fleet.traffic():
        fleet.hold(fleet.workers)
        fleet.wait_until_quiet()
        fleet.kill(killed)
        fleet.wait_until_quiet()
        fleet.stop(others)
    period.interrupted_jobs += 1
    fleet.start(fleet.workers)
    fleet.hold(fleet.workers)


def failing_dependency(fleet: Fleet, period: Period) -> None:
    """Fail all jobs until each application has parked one, or has retried one twice if it has no error queue."""

    def list_unaffected() -> set[str]:
        time.sleep(1)
        fleet.collect_parked()
        parked = {record.application for record in fleet.records("parked", since=period.started_at)}
        failures = Counter(
            (record.application, record.job) for record in fleet.records("failed", since=period.started_at)
        )
        retried = {
            name for (name, _), count in failures.items() if count > 2 and not APPLICATIONS[name].error_queue
        }
        return set(fleet.names) - parked - retried

    fleet.dependency.is_failing = True
    try:
        with fleet.traffic():  # On a slow machine, the retries would otherwise grow without a limit.
            for name, job_type in product(fleet.names, JOB_TYPES):
                fleet.submit(name, job_type)
            fleet.require(list_unaffected, "applications neither retried nor parked a job")
    finally:
        fleet.dependency.is_failing = False
    _check_progress(fleet, period)


def pauses(fleet: Fleet, period: Period, cluster: Cluster, seconds: float) -> None:
    """Pause each node in turn, which includes the leader of every queue."""
    period.has_outage = True
    for number in range(len(cluster.urls)):
        with _running_jobs(fleet, number):
            with cluster.paused(number):
                time.sleep(seconds)
            time.sleep(QUIET_S)  # The jobs are still running when the node rejoins.


def slow_link(fleet: Fleet, period: Period, cluster: Cluster) -> None:
    for number in range(len(cluster.urls)):
        with _running_jobs(fleet, number), cluster.slow_links(number, 0.45, 0.1):
            steady_traffic(fleet, period, SLOW_LINK_S)


def cpu_quota(fleet: Fleet, period: Period, cluster: Cluster) -> None:
    with _running_jobs(fleet, 0), cluster.cpu_quota(0.25):
        for name in fleet.names * CPU_QUOTA_BURST_JOBS:
            fleet.submit(name)
        steady_traffic(fleet, period, CPU_QUOTA_S)


def rolling_restart(fleet: Fleet, period: Period, cluster: Cluster) -> None:
    """Restart each node, with traffic while it is down and while it rejoins.

    No publish or acknowledgment is in flight when a node stops: on any broker, it may or may not be repeated.
    No producer waits for a result, because an ``rpc://`` queue does not outlive its consumer's connection.
    No job fails: on RabbitMQ, Symfony would repeat it for as long as its classic delay queue is down.
    """
    period.has_outage = True
    with fleet.traffic():
        for number in range(len(cluster.urls)):
            with _running_jobs(fleet, number):
                fleet.wait_until_quiet()
                cluster.stop_node(number)
                period.interrupted_jobs += 1
                period.disconnected_workers += 1
                with fleet.traffic("plain", "delayed"):
                    _check_progress(fleet, period)
                    cluster.start_node(number)
            _wait_until_working(fleet, [fleet.workers[number]])
            fleet.settle()


def machine_killed(
    fleet: Fleet, period: Period, cluster: Cluster, seconds: float = OUTAGE_S, rejoin_s: float = REJOIN_S
) -> None:
    with _machine_outage(fleet, period, cluster, KILL_STALL_TARGET_S, rejoin_s) as (victim, outage):
        cluster.kill_node(victim)
        _stay_down(fleet, period, seconds)
        outage.ended_at = time.time()
        cluster.start_node(victim)


def machine_cut_off(fleet: Fleet, period: Period, cluster: Cluster) -> None:
    with _machine_outage(fleet, period, cluster, CUT_STALL_TARGET_S) as (victim, outage):
        outage.must_disconnect = False  # RabbitMQ's timeouts are longer than the outage.
        with cluster.cut_off(victim):
            _stay_down(fleet, period, OUTAGE_S)
        outage.ended_at = time.time()


def slow_restart(fleet: Fleet, period: Period, cluster: Cluster) -> None:
    with _machine_outage(fleet, period, cluster, KILL_STALL_TARGET_S) as (victim, outage):
        outage.ack_margin_s = GRACEFUL_ACK_MARGIN_S
        cluster.stop_node(victim)
        cluster.verify_stopped(victim)
        _stay_down(fleet, period, RESTART_DOWN_S)
        outage.ended_at = time.time()
        cluster.start_node_slowly(victim, RESTART_THROTTLED_S)


def all_machines_stopped(fleet: Fleet, period: Period, cluster: Cluster) -> None:
    """Stop all nodes while the workers acknowledge a backlog, and start them again.

    No publish is in flight, because the frameworks would publish it again.
    """
    period.has_outage = True
    period.interrupted_jobs += 1
    period.disconnected_workers += len(fleet.workers)
    with fleet.traffic():
        fleet.settle()
        fleet.hold(fleet.workers, is_saturating=True)
        for name in fleet.names:
            for _ in range(BACKLOG_ROUNDS * APPLICATIONS[name].concurrency * len(fleet.workers)):
                fleet.submit(name)
        fleet.wait_until_published()
        fleet.dependency.duration_s = BACKLOG_JOB_S
        try:
            fleet.dependency.release()
            fleet.hold(fleet.workers[:1])
            fleet.wait_until_published()
            time.sleep(2 * GRACEFUL_ACK_MARGIN_S)
            outage = period.outage = Outage(frozenset(fleet.workers), time.time(), GRACEFUL_ACK_MARGIN_S)
            cluster.stop_all_nodes()
        finally:
            fleet.dependency.duration_s = 0.0
        fleet.dependency.release()
        time.sleep(SHORT_OUTAGE_S)
        outage.ended_at = time.time()
        cluster.start_all_nodes()
    with fleet.traffic("plain"):
        _wait_until_working(fleet, fleet.workers)


@contextmanager
def _machine_outage(
    fleet: Fleet, period: Period, cluster: Cluster, stall_target_s: float, rejoin_s: float = REJOIN_S
) -> Iterator[tuple[int, Outage]]:
    """Yield the number of the victim, for a block that takes it down and restores it during steady traffic.

    The victim's workers are running a job. The producers and the other workers are connected to the other nodes.
    As in ``rolling_restart``, no job fails or has a result.
    """
    period.has_outage = True
    period.interrupted_jobs += 1
    period.disconnected_workers += 1
    with fleet.traffic():
        fleet.settle()
        victim = _prepare_victim(fleet, cluster)
    workers = [fleet.workers[victim]]
    with fleet.traffic("plain", interval_s=OUTAGE_JOB_INTERVAL_S):
        fleet.hold(workers)
        steady_traffic(fleet, period, QUIET_S)
        outage = period.outage = Outage(
            frozenset(workers), time.time(), QUIET_S, stall_target_s=stall_target_s
        )
        yield victim, outage
        time.sleep(rejoin_s)
        outage.observed_until = time.time()
    with fleet.traffic("plain"):
        _wait_until_working(fleet, workers)


def _prepare_victim(fleet: Fleet, cluster: Cluster) -> int:
    """Return the node whose loss costs most: it leads the metadata and the job queues, and has transient queues."""
    applications = [APPLICATIONS[name] for name in fleet.names]
    placement = cluster.read_placement()
    if (victim := placement.metadata_leader) is None:
        raise VoidRun("the metadata has no leader")
    if any(item.has_transient_queues for item in applications) and victim not in placement.transient_homes:
        raise VoidRun(f"node {victim} has no transient queues")
    fleet.restart_producers(avoided_url=cluster.urls[victim])
    queues = [item.job_queue for item in applications if item.job_queue in placement.leaders]

    def transfer_leadership() -> list[str]:
        leaders = cluster.read_placement().leaders
        if elsewhere := [queue for queue in queues if leaders[queue] != victim]:
            cluster.request_leadership(victim, elsewhere)
        return elsewhere

    fleet.require(transfer_leadership, f"node {victim} does not lead the queues")
    return victim


def _stay_down(fleet: Fleet, period: Period, seconds: float) -> None:
    """Let the interrupted jobs end, and continue the traffic until ``seconds`` after the start of the outage."""
    assert period.outage is not None
    fleet.dependency.release()
    # Delays start only now. Dramatiq's workers publish a delayed job again, which the fault could interrupt.
    with fleet.traffic("plain", "plain", "plain", "delayed"):
        time.sleep(max(0.0, period.outage.started_at + seconds - time.time()))
    _check_progress(fleet, period, OUTAGE_STALL_TIMEOUT_S)


def _wait_until_working(fleet: Fleet, workers: list[str]) -> None:
    """Wait until these workers have reconnected, and have received a job."""
    fleet.hold(workers)
    fleet.dependency.release()


@contextmanager
def _running_jobs(fleet: Fleet, number: int) -> Iterator[None]:
    """Hold a job on node ``number`` and on another node. The third node's workers would run any redelivery."""
    fleet.hold([fleet.workers[number], fleet.workers[number - 1]])
    yield
    fleet.dependency.release()


def _check_progress(fleet: Fleet, period: Period, timeout_s: float = STALL_TIMEOUT_S) -> None:
    """Wait until each application has submitted and finished a new job."""
    since = time.time()

    def list_stalled() -> set[str]:
        new_jobs = {record.job for record in fleet.records("submitted", since=since)}
        finished = fleet.records("finished", since=since)
        return set(fleet.names) - {record.application for record in finished if record.job in new_jobs}

    period.stalled.update(fleet.wait(list_stalled, timeout_s))


APPLICATION_EVENTS: Final[dict[str, Callable[[Fleet, Period], None]]] = {
    "steady-traffic": steady_traffic,
    **{f"tasks-{seconds}s": partial(slow_tasks, seconds=seconds) for seconds in (20, 45)},
    "deployment": deployment,
    "failing-dependency": failing_dependency,
}
"""The events that work with any broker."""
MACHINE_EVENTS: Final[dict[str, Callable[[Fleet, Period, Cluster], None]]] = {
    "machine-killed": machine_killed,
    "slow-restart": slow_restart,
    "all-machines-stopped": all_machines_stopped,
    # This is last, because an idle connection can notice its loss a minute later, in the following event.
    "machine-cut-off": machine_cut_off,
}
"""The events that have their own table, with the survivors' stalls."""
SHORT_KILL: Final = "machine-killed-5s"
"""A variant for CI, which is not part of the complete run."""
CLUSTER_EVENTS: Final[dict[str, Callable[[Fleet, Period, Cluster], None]]] = {
    **{f"pause-{seconds}s": partial(pauses, seconds=seconds) for seconds in (1, 4, 10, 20)},
    "slow-link": slow_link,
    "cpu-quota": cpu_quota,
    "rolling-restart": rolling_restart,
    **MACHINE_EVENTS,
    SHORT_KILL: partial(machine_killed, seconds=SHORT_OUTAGE_S, rejoin_s=0.0),
}
EVENTS: Final = tuple(event for event in (*APPLICATION_EVENTS, *CLUSTER_EVENTS) if event != SHORT_KILL)
