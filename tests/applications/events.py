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
from tests.applications.judge import Period

STALL_TIMEOUT_S: Final = 45.0
SLOW_LINK_S: Final = 8.0
CPU_QUOTA_S: Final = 30.0
CPU_QUOTA_BURST_JOBS: Final = 50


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
            fleet.hold([fleet.workers[number]])  # This waits until the node's workers have reconnected.
            fleet.dependency.release()
            fleet.settle()


@contextmanager
def _running_jobs(fleet: Fleet, number: int) -> Iterator[None]:
    """Hold a job on node ``number`` and on another node. The third node's workers would run any redelivery."""
    fleet.hold([fleet.workers[number], fleet.workers[number - 1]])
    yield
    fleet.dependency.release()


def _check_progress(fleet: Fleet, period: Period) -> None:
    """Wait until each application has submitted and finished a new job."""
    since = time.time()

    def list_stalled() -> set[str]:
        new_jobs = {record.job for record in fleet.records("submitted", since=since)}
        finished = fleet.records("finished", since=since)
        return set(fleet.names) - {record.application for record in finished if record.job in new_jobs}

    period.stalled.update(fleet.wait(list_stalled, STALL_TIMEOUT_S))


APPLICATION_EVENTS: Final[dict[str, Callable[[Fleet, Period], None]]] = {
    "steady-traffic": steady_traffic,
    **{f"tasks-{seconds}s": partial(slow_tasks, seconds=seconds) for seconds in (20, 45)},
    "deployment": deployment,
    "failing-dependency": failing_dependency,
}
"""The events that work with any broker."""
CLUSTER_EVENTS: Final[dict[str, Callable[[Fleet, Period, Cluster], None]]] = {
    **{f"pause-{seconds}s": partial(pauses, seconds=seconds) for seconds in (1, 4, 10, 20)},
    "slow-link": slow_link,
    "cpu-quota": cpu_quota,
    "rolling-restart": rolling_restart,
}
EVENTS: Final = (*APPLICATION_EVENTS, *CLUSTER_EVENTS)
