"""Measurements with a standby site. The trial's cluster is the primary, and is discarded afterward."""

from __future__ import annotations

import os
import signal
import statistics
import subprocess
import sys
import tempfile
import time
from bisect import bisect_left
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing, contextmanager, suppress
from itertools import cycle, pairwise
from pathlib import Path
from threading import Event
from typing import Final, NamedTuple

from brokers.embedded.engine.control import api
from brokers.embedded.engine.control.site_rows import SiteStatus
from brokers.embedded.supervisor.child import PROJECT_ROOT
from tests.bench.builds import BuildCluster
from tests.bench.delay_proxy import delay_proxy
from tests.bench.deployments import from_cluster
from tests.bench.load import NS_PER_S, PERSISTENT, MeasurementError, Publisher
from tests.bench.rawclient import RawClient
from tests.bench.results import SETUP_TIMED_OUT, Metrics, percentile
from tests.bench.workloads import FILL_WINDOW, Trial, Workload, connect_traffic
from tests.cluster.harness import Cluster

ROUND_TRIP_MS: Final = 50
RATE: Final = 2000
QUEUES: Final = 1000
MESSAGES: Final = 1_000_000
BACKLOG_MESSAGE_BYTES: Final = 16
RECOVERY_POINT_PHASES: Final = 10
"""The recovery point is measured this many times as long as a rate, so that it has enough rounds for a p99."""
SAMPLE_INTERVAL_S: Final = 0.025
STATUS_INTERVAL_S: Final = 0.25
RECONNECT_DELAY_S: Final = 0.02
QUEUE: Final = "replicated"


def _primary(trial: Trial) -> BuildCluster:
    assert isinstance(trial.deployment.cluster, BuildCluster), "only mqconsole has a standby"
    return trial.deployment.cluster


def _status(site: Cluster) -> SiteStatus:
    return site.control.send(api.StandbyStatus())


def _scaled(trial: Trial, value: int) -> int:
    return max(1, round(value * trial.limits.standby_scale))


def _count_stored(site: Cluster) -> int:
    """Return the number of messages that the site's queues have committed, including settled ones."""
    return sum(queue.term_history.end for queue in site.control.send(api.SiteTermHistories()))


@contextmanager
def _standby_site(trial: Trial) -> Iterator[tuple[Cluster, float]]:
    """Start a standby of the primary's size. Yield it, and the seconds of its first sync, when that is complete."""
    primary = _primary(trial)
    with (
        tempfile.TemporaryDirectory(prefix="bench-") as directory,
        BuildCluster(Path(directory) / "standby", len(primary.names), primary.build) as standby,
        delay_proxy([node.peer for node in primary.config.nodes], ROUND_TRIP_MS / 1000) as primary_addresses,
        delay_proxy([node.peer for node in standby.config.nodes], ROUND_TRIP_MS / 1000) as standby_addresses,
    ):
        standby.start()
        invitation = primary.control.send(api.StandbyInvite(addresses=primary_addresses)).invitation
        started_at = time.perf_counter()
        standby.control.send(api.StandbyFollow(invitation, addresses=standby_addresses))
        while not (status := _status(primary)).promotable:
            if time.perf_counter() - started_at > trial.limits.setup_s:
                raise MeasurementError(
                    f"no first sync {SETUP_TIMED_OUT} {trial.limits.setup_s:g} s: "
                    f"{status.progress.behind_count:,} queues are behind. {status.progress.problem}".strip()
                )
            time.sleep(STATUS_INTERVAL_S)
        yield standby, time.perf_counter() - started_at


class _Sample(NamedTuple):
    """The standby reported ``recovery_point_s`` after ``asked_ns``, and had ``stored`` messages by ``seen_ns``."""

    asked_ns: int
    recovery_point_s: float | None
    stored: int
    seen_ns: int


def _sample_standby(standby: Cluster, stopped: Event) -> list[_Sample]:
    samples = []
    while True:
        is_last = stopped.wait(SAMPLE_INTERVAL_S)
        asked_ns = time.perf_counter_ns()
        recovery_point_s = _status(standby).recovery_point_s
        samples.append(_Sample(asked_ns, recovery_point_s, _count_stored(standby), time.perf_counter_ns()))
        if is_last:
            return samples


def _wait_until_stored(trial: Trial, standby: Cluster, count: int) -> None:
    standby.wait_for(
        lambda: _count_stored(standby) == count, f"the standby has {count:,} messages", trial.limits.setup_s
    )


def measure_recovery_point(trial: Trial) -> Metrics:
    """Return the time from a message's confirm until it is seen in the standby's queue.

    Fail if the standby ever reports a recovery point that covers a message which it does not have.
    """
    trial.declare([QUEUE], {})
    rate = _scaled(trial, RATE)
    stopped = Event()
    with (
        _standby_site(trial) as (standby, _),
        connect_traffic(trial, Workload(), [QUEUE]) as traffic,
        ThreadPoolExecutor(1) as threads,
    ):
        sampling = threads.submit(_sample_standby, standby, stopped)
        try:
            count = max(1, int(rate * trial.limits.seconds * RECOVERY_POINT_PHASES))
            traffic.loop.run_paced(rate, count, time.perf_counter_ns())
            traffic.finish()
            _wait_until_stored(trial, standby, count)
        finally:
            stopped.set()
        samples = sampling.result()
    # One publisher's messages are confirmed, and stored, in order.
    confirmed_ns = [at for at, batch in traffic.loop.confirms for _ in batch]
    lags_ns: list[int] = []
    reported_ns: list[int] = []
    for sample in samples:
        lags_ns += [max(0, sample.seen_ns - at) for at in confirmed_ns[len(lags_ns) : sample.stored]]
        if sample.recovery_point_s is None:
            raise MeasurementError("the standby reported no recovery point")
        reported_ns.append(round(sample.recovery_point_s * NS_PER_S))
        if (covered := bisect_left(confirmed_ns, sample.asked_ns - reported_ns[-1])) > sample.stored:
            raise MeasurementError(
                f"the reported recovery point covers {covered:,} messages, but the standby had {sample.stored:,}"
            )
    lags_ns.sort()
    return {
        "observed_p50_ms": percentile(lags_ns, 0.5) / 1e6,
        "observed_p99_ms": percentile(lags_ns, 0.99) / 1e6,
        "reported_p99_ms": percentile(sorted(reported_ns), 0.99) / 1e6,
    }


def _fill_queues(trial: Trial, queues: list[str], count: int) -> None:
    """Publish ``count`` messages to each queue, one queue after another, so that they form large batches."""
    with connect_traffic(trial, Workload(publishers=0, consumers=0), queues) as traffic:
        loop = traffic.loop
        client = trial.connect()
        client.confirm()
        targets = [("", queue, PERSISTENT) for queue in queues for _ in range(count)]
        publisher = Publisher(loop, client.socket, targets, BACKLOG_MESSAGE_BYTES)
        while loop.published < len(targets):
            trial.check_setup_time(loop.confirmed, len(targets), "messages stored")
            if loop.published - loop.confirmed < FILL_WINDOW:
                publisher.publish(count, 0)
            else:
                loop.poll(1)
            loop.confirms.clear()
        traffic.finish()


def _connect_to_active(trial: Trial, *sites: Cluster) -> RawClient:
    """Try the first node of each site in turn, as a client with a list of addresses does. Enable confirms."""
    deadline = time.monotonic() + trial.limits.response_s
    ports = cycle(site.config.nodes[0].amqp for site in sites)
    while True:
        try:
            client = RawClient(next(ports))
            client.socket.settimeout(trial.limits.response_s)
            client.confirm()
        except (ConnectionError, RuntimeError) as error:
            if time.monotonic() > deadline:
                raise MeasurementError(f"no site accepts clients: {error}") from error
            time.sleep(RECONNECT_DELAY_S)
        else:
            return client


def measure_promotion(trial: Trial) -> Metrics:
    """Kill the primary, and return the times from the start of ``mqconsole standby promote`` to confirms."""
    queues = [f"{QUEUE}-{number}" for number in range(_scaled(trial, QUEUES))]
    trial.declare(queues, {})
    _fill_queues(trial, queues, MESSAGES // QUEUES)
    with _standby_site(trial) as (standby, first_sync_s):
        for node in trial.deployment.nodes:
            node.send_signal(signal.SIGKILL)
        deployment = from_cluster(standby)
        deployment.wait_until_idle()
        started_at = time.perf_counter()
        subprocess.run(
            [sys.executable, "-m", "mqconsole", "standby", "promote", "--yes"],
            cwd=PROJECT_ROOT,
            env={**os.environ, "MQ_HOME": str(standby.config.home)},
            capture_output=True,
            timeout=trial.limits.response_s,
            check=True,
        )
        client = _connect_to_active(trial, standby)
        with client.socket, closing(Trial(deployment, trial.limits)) as promoted:
            client.socket.sendall(client.publish_frames(queues[-1], b"x" * BACKLOG_MESSAGE_BYTES))
            client.expect(60, 80)
            first_confirm_s = time.perf_counter() - started_at
            _fill_queues(promoted, queues, 1)
            all_queues_s = time.perf_counter() - started_at
            for queue in queues:
                expected = MESSAGES // QUEUES + (2 if queue == queues[-1] else 1)
                promoted.wait_for_ready(queue, range(expected, expected + 1))
    return {
        "first_confirm_ms": first_confirm_s * 1000,
        "all_queues_ms": all_queues_s * 1000,
        "first_sync_ms": first_sync_s * 1000,
    }


def measure_switchover(trial: Trial) -> Metrics:
    """Return the longest time between two confirms of a publisher that has the addresses of both sites."""
    trial.declare([QUEUE], {})
    primary = _primary(trial)
    confirmed_at = list[float]()

    def publish(client: RawClient, seconds: float) -> None:
        deadline = time.perf_counter() + seconds
        while True:
            client.socket.sendall(client.publish_frames(QUEUE, b"x" * 1024))
            client.expect(60, 80)
            confirmed_at.append(time.perf_counter())
            if confirmed_at[-1] > deadline:
                return

    with _standby_site(trial) as (standby, _), ThreadPoolExecutor(1) as threads:
        client = _connect_to_active(trial, primary)
        with client.socket:
            publish(client, trial.limits.warmup_s)
            switchover = threads.submit(primary.control.send, api.StandbySwitchover(_status(primary).epoch))
            with suppress(ConnectionError, RuntimeError):  # The primary disconnects its clients.
                publish(client, trial.limits.response_s)
            switchover.result()
        client = _connect_to_active(trial, standby, primary)
        with client.socket:
            publish(client, trial.limits.warmup_s)
        if not _status(standby).is_active:
            raise MeasurementError("the switchover was canceled")
        with closing(Trial(from_cluster(standby), trial.limits)) as promoted:
            # The message that was in flight may have been stored without a confirm.
            promoted.wait_for_ready(QUEUE, range(len(confirmed_at), len(confirmed_at) + 2))
    return {"outage_ms": max(later - earlier for earlier, later in pairwise(confirmed_at)) * 1000}


def measure_cpu(trial: Trial, *, saturates: bool) -> Metrics:
    """Compare the CPU time per message of all primary nodes with a standby to that before and after it."""
    trial.declare([QUEUE], {})
    limits = trial.limits
    rate = _scaled(trial, RATE)
    nodes = trial.deployment.nodes
    with connect_traffic(trial, Workload(), [QUEUE]) as traffic:
        loop = traffic.loop

        def measure_us(seconds: float, standby: Cluster | None = None) -> float:
            published = loop.published
            used_s = sum(node.cpu_seconds() for node in nodes)
            if saturates:
                loop.set_window(Workload.window)
                loop.run_for(seconds)
            else:
                loop.run_paced(rate, max(1, int(rate * seconds)), time.perf_counter_ns())
            traffic.finish()
            if standby is not None:  # A standby that lags has not caused all of its cost yet.
                _wait_until_stored(trial, standby, loop.published)
            return (sum(node.cpu_seconds() for node in nodes) - used_s) / (loop.published - published) * 1e6

        measure_us(limits.warmup_s)
        before_us = measure_us(limits.seconds)
        with _standby_site(trial) as (standby, _):
            measure_us(limits.warmup_s, standby)
            with_us = measure_us(limits.seconds, standby)
            _primary(trial).control.send(api.StandbyDetach())
        without_us = statistics.mean([before_us, measure_us(limits.seconds)])
    return {"added_percent": (with_us / without_us - 1) * 100, "with_us": with_us, "without_us": without_us}
