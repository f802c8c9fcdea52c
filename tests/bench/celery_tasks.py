"""Celery with ``acks_late`` and confirms: tasks per second, a reconnection, and workers during node failures."""

from __future__ import annotations

import os
import signal
import statistics
import struct
import subprocess
import sys
import tempfile
import threading
import time
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, contextmanager
from itertools import pairwise
from pathlib import Path
from typing import Final

from celery import Celery
from kombu.transport.native_delayed_delivery import MAX_NUMBER_OF_BITS_TO_USE, level_name

from brokers.embedded.supervisor.child import PROJECT_ROOT, terminate_with_parent
from tests.bench import celery_app
from tests.bench.load import MeasurementError
from tests.bench.results import Metrics
from tests.bench.workloads import CpuMeter, Limits, Trial

DELAY_QUEUES: Final = [level_name(level) for level in range(MAX_NUMBER_OF_BITS_TO_USE)]
POLL_INTERVAL_S: Final = 0.01
WORKER_PROCESSES: Final = 2
PRODUCERS: Final = 3
MAX_WAITING_TASKS: Final = 100
RECONNECTIONS: Final = 3
RECONNECT_PAUSE_S: Final = 0.5
DISCONNECT_S: Final = 0.02
"""The time for the broker to notice a broken connection, so that it does not deliver the next task to it."""
FAULTS: Final = 6
"""Kills and freezes alternate, so each of three nodes has one of each."""
FROZEN_FRACTION: Final = 0.7
"""The share of the time between two faults for which a node is frozen."""
SLOW_TASK_S: Final = 0.2
FAULT_MARGIN_S: Final = 90
"""The backlog lasts this much longer than the faults, because a node may start slowly."""
LOG_TAIL_CHARACTERS: Final = 3000
_TIMESTAMP: Final = struct.Struct(">Q")


class Worker:
    """A worker process, which uses the first of ``ports`` until that node fails."""

    def __init__(self, path: Path, processes: int, queue: str, queue_type: str, ports: list[int]) -> None:
        arguments = (path, processes, queue, queue_type, *ports)
        self._path = path
        self.log = path.with_suffix(".log")
        path.touch()
        with self.log.open("wb") as log:
            self.process = subprocess.Popen(
                [sys.executable, "-m", celery_app.__name__, *map(str, arguments)],
                cwd=PROJECT_ROOT,
                stdout=log,
                stderr=subprocess.STDOUT,
                start_new_session=True,
                preexec_fn=terminate_with_parent(),
            )

    @property
    def completed(self) -> int:
        return self._path.stat().st_size // _TIMESTAMP.size

    def completion_times_ns(self) -> list[int]:
        return sorted(at for (at,) in _TIMESTAMP.iter_unpack(self._path.read_bytes()))

    def kill(self) -> None:
        os.killpg(self.process.pid, signal.SIGKILL)
        self.process.wait()


class Application(ExitStack):
    """The producers and workers of one queue. Each has the addresses of all nodes, and starts at the next one."""

    def __init__(self, trial: Trial, queue: str) -> None:
        super().__init__()
        self._trial = trial
        self._queue = queue
        self._next_node = trial.first_node(queue)
        self._directory = Path(self.enter_context(tempfile.TemporaryDirectory(prefix="bench-")))
        self._workers: list[Worker] = []

    def _take_ports(self) -> list[int]:
        nodes = self._trial.deployment.nodes
        first = self._next_node
        if self._trial.deployment.is_realistic:
            self._next_node += 1
        return [nodes[(first + at) % len(nodes)].port for at in range(len(nodes))]

    def add_producer(self) -> Celery:
        return self.enter_context(
            celery_app.create_app(self._queue, self._trial.queue_type, self._take_ports())
        )

    def add_worker(self, processes: int) -> Worker:
        path = self._directory / f"worker{len(self._workers)}"
        worker = Worker(path, processes, self._queue, self._trial.queue_type, self._take_ports())
        self._workers.append(worker)
        self.callback(worker.kill)
        return worker

    def print_logs(self) -> None:
        for worker in self._workers:
            print(worker.log.read_text(errors="replace")[-LOG_TAIL_CHARACTERS:], file=sys.stderr)

    def wait_for(self, condition: Callable[[], bool], description: str) -> None:
        """Raise ``MeasurementError`` unless ``condition`` becomes true within the time limit of a setup."""
        timeout_s = self._trial.limits.setup_s
        if not _wait_for(condition, timeout_s):
            self.print_logs()
            raise MeasurementError(f"not within {timeout_s:g} s: {description}")


def _wait_for(condition: Callable[[], bool], timeout_s: float) -> bool:
    deadline = time.monotonic() + timeout_s
    while not condition():
        if time.monotonic() > deadline:
            return False
        time.sleep(POLL_INTERVAL_S)
    return True


@contextmanager
def _application(trial: Trial) -> Iterator[Application]:
    with trial.temporary_queues(1, {}) as (queue,), Application(trial, queue) as application:
        yield application
    trial.delete(DELAY_QUEUES)


def _send_task(producer: Celery, seconds: float = 0) -> None:
    producer.send_task(celery_app.TASK, [seconds], confirm_timeout=Limits.response_s)


def measure_throughput(trial: Trial) -> Metrics:
    """Measure the empty tasks per second that one worker completes for ``PRODUCERS`` producers."""
    with _application(trial) as application:
        worker = application.add_worker(WORKER_PROCESSES)
        producers = [application.add_producer() for _ in range(PRODUCERS)]
        sent = [0] * len(producers)
        has_ended = threading.Event()

        def produce(at: int) -> None:
            while not has_ended.is_set():
                if sum(sent) - worker.completed < MAX_WAITING_TASKS:
                    _send_task(producers[at])
                    sent[at] += 1
                else:
                    time.sleep(POLL_INTERVAL_S)

        with ThreadPoolExecutor(len(producers)) as threads:
            futures = [threads.submit(produce, at) for at in range(len(producers))]
            try:
                application.wait_for(lambda: worker.completed > 0, "the worker completes a task")
                time.sleep(trial.limits.warmup_s)
                before = worker.completed
                meter = CpuMeter(trial.deployment)
                time.sleep(trial.limits.seconds)
                metrics = meter.metrics(worker.completed - before)
            finally:
                has_ended.set()
            for future in futures:
                future.result()
        application.wait_for(lambda: worker.completed == sum(sent), "each task is completed once")
    return metrics


def measure_reconnect(trial: Trial) -> Metrics:
    """Break a worker's connection, and measure the time until it has completed a new task."""
    with _application(trial) as application:
        worker = application.add_worker(1)
        producer = application.add_producer()

        def complete_task() -> int:
            before = worker.completed
            _send_task(producer)
            application.wait_for(lambda: worker.completed > before, "the worker completes a task")
            return worker.completion_times_ns()[-1]

        complete_task()
        durations_ms = []
        for _ in range(RECONNECTIONS):
            time.sleep(RECONNECT_PAUSE_S)  # The last task must be acknowledged, or it would run again.
            started_at_ns = time.monotonic_ns()
            worker.process.send_signal(celery_app.DISCONNECT_SIGNAL)
            time.sleep(DISCONNECT_S)
            durations_ms.append((complete_task() - started_at_ns) / 1e6)
        if (reconnections := worker.log.read_text().count("Connection to broker lost")) != RECONNECTIONS:
            raise MeasurementError(f"the worker reconnected {reconnections} times instead of {RECONNECTIONS}")
    return {"reconnect_ms": statistics.median(durations_ms)}


def _inject_faults(trial: Trial) -> None:
    deployment = trial.deployment
    interval_s = trial.limits.settle_s
    for number in range(FAULTS):
        next_at = time.monotonic() + interval_s
        at = number % len(deployment.nodes)
        if number % 2:
            deployment.nodes[at].send_signal(signal.SIGSTOP)
            time.sleep(FROZEN_FRACTION * interval_s)
            deployment.nodes[at].send_signal(signal.SIGCONT)
        else:
            deployment.kill_and_restart(at)
        time.sleep(max(0.0, next_at - time.monotonic()))


def longest_gap_ms(times_ns: list[int], start_ns: int, end_ns: int) -> float:
    """Return the longest time between ``start_ns`` and ``end_ns`` without one of ``times_ns``."""
    points = [start_ns, *sorted(at for at in times_ns if start_ns < at < end_ns), end_ns]
    return max(later - earlier for earlier, later in pairwise(points)) / 1e6


def measure_faults(trial: Trial) -> Metrics:
    """Kill and freeze each node while workers process a backlog. Return the longest gaps between tasks."""
    nodes = trial.deployment.nodes
    queue = "faults"
    trial.declare([queue], {})
    backlog = round(len(nodes) * (FAULTS * trial.limits.settle_s + FAULT_MARGIN_S) / SLOW_TASK_S)
    with Application(trial, queue) as application:
        with application.add_producer() as producer:
            for _ in range(backlog):
                _send_task(producer, SLOW_TASK_S)
        workers = [application.add_worker(1) for _ in nodes]
        application.wait_for(
            lambda: all(worker.completed for worker in workers), "each worker completes a task"
        )
        start_ns = time.monotonic_ns()
        _inject_faults(trial)
        before = {worker: worker.completed for worker in workers}

        def count_resumed() -> int:
            return sum(worker.completed > count for worker, count in before.items())

        if not _wait_for(lambda: count_resumed() == len(workers), trial.limits.response_s):
            application.print_logs()
        end_ns = time.monotonic_ns()
        times_ns = [worker.completion_times_ns() for worker in workers]
        if sum(map(len, times_ns)) >= backlog:
            raise MeasurementError(f"the backlog of {backlog:,} tasks did not outlast the faults")
        return {
            "gap_ms": longest_gap_ms([at for times in times_ns for at in times], start_ns, end_ns),
            "worker_gap_ms": max(longest_gap_ms(times, start_ns, end_ns) for times in times_ns),
            "resumed_count": count_resumed(),
        }
