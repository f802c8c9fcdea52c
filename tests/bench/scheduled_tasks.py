"""Measure a queue with ``x-due-header`` that holds a million scheduled Celery tasks.

Each scheduled task is followed by an immediate one that is consumed. That is the worst case for memory, because
every scheduled task is then a range of its own between settled messages.
"""

from __future__ import annotations

import random
import signal
import statistics
import time
from collections.abc import Iterator
from datetime import UTC, datetime
from itertools import islice
from typing import Final

from brokers.embedded.engine.core.amqp.table import encode_table
from tests.bench import rawclient
from tests.bench.load import NS_PER_S, Loop, MeasurementError
from tests.bench.processes import resident_mb
from tests.bench.results import Metrics
from tests.bench.workloads import Trial, Workload, connect_traffic, percentile

TASKS: Final = 1_000_000
DUE_RATE: Final = 1000
ROUNDS: Final = 3
"""The two queues take turns this often, because the machine's speed drifts."""
LATENESS_PHASES: Final = 15
"""At the default length of a phase, this covers the periodic work of the nodes."""
PHASES: Final = 2 * ROUNDS + LATENESS_PHASES
BODY_BYTES: Final = 100
FILL_BATCH: Final = 500
DAY_S: Final = 86_400
MAX_EARLY_MS: Final = 5
"""The nodes' shared clock can differ from the system clock by this much."""
PLAIN: Final = "plain"
SCHEDULED: Final = "scheduled"


def encode_properties(number: int, due_at: float | None) -> bytes:
    """Encode the properties of a persistent task with Celery's main headers. ``due_at`` is in Unix seconds."""
    eta = None if due_at is None else datetime.fromtimestamp(due_at, UTC).isoformat()
    headers = {"lang": "py", "task": "shop.remind", "id": f"{number:036}", "eta": eta, "retries": 0}
    return b"\x30\x00" + encode_table(headers) + b"\x02"


IMMEDIATE: Final = Workload(BODY_BYTES, properties=[encode_properties(0, None)])


def _encode_task(number: int, due_at: float | None, stamp: int = 0) -> bytes:
    return rawclient.publish(
        SCHEDULED, encode_properties(number, due_at), stamp.to_bytes(8).ljust(BODY_BYTES)
    )


def _publish(trial: Trial, loop: Loop, batches: Iterator[list[bytes]], total: int) -> None:
    publisher = loop.publishers[0]
    for batch in batches:
        trial.check_setup_time(loop.confirmed, total, "tasks stored")
        if not loop.run_until(lambda: loop.published - loop.confirmed <= FILL_BATCH, trial.limits.response_s):
            raise MeasurementError(f"only {loop.confirmed:,} of {total:,} tasks were confirmed")
        publisher.publish_encoded(batch)
        loop.confirms.clear()


def _fill(trial: Trial, first: int, end: int) -> None:
    """Publish the scheduled tasks with the numbers [first, end), due at random times in the next month."""
    start = time.time() + DAY_S
    times = random.Random(first)
    immediate = _encode_task(0, None)
    tasks = (
        task
        for number in range(first, end)
        for task in (_encode_task(number, start + times.uniform(0, 29 * DAY_S)), immediate)
    )
    with connect_traffic(trial, IMMEDIATE, [SCHEDULED]) as traffic:
        loop = traffic.loop
        _publish(trial, loop, iter(lambda: list(islice(tasks, FILL_BATCH)), []), 2 * (end - first))
        if not loop.run_until(lambda: loop.delivered >= end - first, trial.limits.response_s):
            raise MeasurementError(
                f"only {loop.delivered:,} of {end - first:,} immediate tasks were delivered"
            )
    trial.close()


def _measure_rate(trial: Trial, queue: str) -> float:
    with connect_traffic(trial, IMMEDIATE, [queue]) as traffic:
        rate = traffic.saturate()["rate"]
    trial.close()
    return rate


def _measure_lateness(trial: Trial) -> Metrics:
    count = round(DUE_RATE * LATENESS_PHASES * trial.limits.seconds)
    lead_s = 1 + count / 5000  # All tasks are stored before the first is due.
    start = time.time() + lead_s
    start_ns = time.perf_counter_ns() + round(lead_s * NS_PER_S)
    numbers = random.Random(0).sample(range(count), count)
    tasks = (
        _encode_task(TASKS + number, start + number / DUE_RATE, start_ns + number * NS_PER_S // DUE_RATE)
        for number in numbers
    )
    with connect_traffic(trial, IMMEDIATE, [SCHEDULED]) as traffic:
        loop = traffic.loop
        _publish(trial, loop, iter(lambda: list(islice(tasks, FILL_BATCH)), []), count)
        timeout_s = lead_s + count / DUE_RATE + trial.limits.response_s
        if not loop.run_until(lambda: loop.delivered >= count, timeout_s):
            raise MeasurementError(f"only {loop.delivered:,} of {count:,} due tasks were delivered")
    trial.close()
    lateness_ns = sorted(at - due for at, batch in loop.deliveries for due in batch)
    if lateness_ns[0] < -MAX_EARLY_MS * 1e6:
        raise MeasurementError(f"a task was delivered {-lateness_ns[0] / 1e6:.0f} ms early")
    return {
        "lateness_p50_ms": percentile(lateness_ns, 0.5) / 1e6,
        "lateness_p99_ms": percentile(lateness_ns, 0.99) / 1e6,
    }


def _measure_failover_ms(trial: Trial) -> float:
    leader = trial.deployment.leader_of(SCHEDULED)
    publisher = trial.connect(leader + 1)
    consumer = trial.connect(leader + 1)
    consumer.consume(SCHEDULED, 1)
    started_at = time.perf_counter()
    trial.deployment.nodes[leader].send_signal(signal.SIGKILL)
    publisher.socket.sendall(rawclient.publish(SCHEDULED, encode_properties(0, None), b"probe"))
    if consumer.receive() != b"probe":
        raise MeasurementError("the new leader delivered a task that is not due")
    return (time.perf_counter() - started_at) * 1000


def _list_memory_mb(trial: Trial) -> list[int]:
    trial.deployment.wait_until_idle()
    return [resident_mb(node.pids[0]) for node in trial.deployment.nodes]


def measure(trial: Trial) -> Metrics:
    """Return the metrics of all four rows."""
    trial.declare([PLAIN], {})
    trial.declare([SCHEDULED], {"x-due-header": "eta"})
    # The first quarter fills the caches, which any traffic does and which do not grow with the tasks.
    warmup = TASKS // 4
    _fill(trial, 0, warmup)
    before_mb = _list_memory_mb(trial)
    _fill(trial, warmup, TASKS)
    after_mb = _list_memory_mb(trial)
    growth_mb = max(after - before for before, after in zip(before_mb, after_mb, strict=True))
    rates = [(_measure_rate(trial, PLAIN), _measure_rate(trial, SCHEDULED)) for _ in range(ROUNDS)]
    metrics = _measure_lateness(trial)
    cluster = trial.deployment.cluster
    if cluster is not None:
        cluster.wait_for(
            lambda: cluster.queue(SCHEDULED)["scheduled"] == TASKS, "all distant tasks are counted"
        )
    return metrics | {
        "task_count": TASKS,
        "task_bytes": growth_mb * 1e6 / (TASKS - warmup),
        "memory_mb": max(after_mb),
        "plain_rate": statistics.median(plain for plain, _ in rates),
        "rate": statistics.median(rate for _, rate in rates),
        "relative_percent": statistics.median(rate / plain for plain, rate in rates) * 100,
        "failover_ms": _measure_failover_ms(trial),
    }
