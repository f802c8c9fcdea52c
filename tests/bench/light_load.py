"""The CPU time of a nearly idle cluster, and its floor: three processes that only replicate and sync."""

from __future__ import annotations

import socket
import statistics
import subprocess
import sys
import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import ExitStack, contextmanager
from functools import partial
from typing import Final

from tests.bench import floor_node
from tests.bench.deployments import Node, process_tree
from tests.bench.load import MeasurementError
from tests.bench.results import Metrics
from tests.bench.workloads import Limits, Trial, Workload, connect_traffic

QUEUES: Final = 8
RATE: Final = 25
"""Messages per second, over all queues."""
PHASES: Final = 4
"""The length of a CPU measurement as a multiple of ``Limits.seconds``. It must cover the brokers' periodic work."""
MAX_LAG_S: Final = 1
WORKLOAD: Final = Workload(queues=QUEUES, publishers=QUEUES, consumers=QUEUES, prefetch=10, acks_each=True)
BODY: Final = b"x" * WORKLOAD.size


def cpu_percent(nodes: Sequence[Node], run: Callable[[], object]) -> float:
    """Return the share of one core that all nodes together use during ``run``."""
    before_s = sum(node.cpu_seconds() for node in nodes)
    started_at = time.perf_counter()
    run()
    return 100 * (sum(node.cpu_seconds() for node in nodes) - before_s) / (time.perf_counter() - started_at)


def _measure_paced(nodes: Sequence[Node], publish: Callable[[], float], seconds: float) -> Metrics:
    """Call ``publish``, which returns its confirm latency in seconds, ``RATE`` times per second."""
    latencies_s: list[float] = []

    def run() -> None:
        started_at = time.perf_counter()
        while len(latencies_s) < RATE * seconds:
            latencies_s.append(publish())
            time.sleep(max(0.0, started_at + len(latencies_s) / RATE - time.perf_counter()))
        if time.perf_counter() - started_at > seconds + MAX_LAG_S:  # A lower rate would look cheaper.
            raise MeasurementError(f"the broker did not keep up with {RATE} messages per second")

    return {
        "light_percent": cpu_percent(nodes, run),
        "confirm_p50_ms": 1000 * statistics.median(latencies_s),
    }


def _sequential_rate(publish: Callable[[], object], seconds: float) -> float:
    publish()
    count = 0
    started_at = time.perf_counter()
    while (elapsed_s := time.perf_counter() - started_at) < seconds:
        publish()
        count += 1
    return count / elapsed_s


def _message_us(added_percent: float) -> float:
    return added_percent / 100 / RATE * 1e6


def measure(trial: Trial) -> Metrics:
    """Measure light traffic, then no traffic, then the first message, and last one sequential publisher."""
    nodes = trial.deployment.nodes
    limits = trial.limits
    seconds = PHASES * limits.seconds
    queues = [f"light-{number}" for number in range(QUEUES)]
    trial.declare(queues, {})
    with connect_traffic(trial, WORKLOAD, queues) as traffic:
        loop = traffic.loop

        def publish_and_consume() -> float:
            loop.publishers[loop.published % QUEUES].publish(1, sent_ns := time.perf_counter_ns())
            traffic.finish()
            return (loop.confirms[-1][0] - sent_ns) / 1e9

        _measure_paced(nodes, publish_and_consume, limits.settle_s)
        metrics = _measure_paced(nodes, publish_and_consume, seconds)
        loop.run_for(limits.settle_s)
        metrics["idle_percent"] = cpu_percent(nodes, partial(loop.run_for, seconds))
        metrics["first_confirm_ms"] = 1000 * publish_and_consume()
    trial.declare(["sequential"], {})
    client = trial.connect()
    client.confirm()
    message = client.publish_frames("sequential", BODY)

    def publish() -> None:
        client.socket.sendall(message)
        client.expect(60, 80)

    return metrics | {
        "message_us": _message_us(metrics["light_percent"] - metrics["idle_percent"]),
        "rate": _sequential_rate(publish, limits.seconds),
    }


@contextmanager
def _floor_cluster() -> Iterator[tuple[socket.socket, list[Node]]]:
    """Run a leader and two followers. Provide a TCP connection to the leader, and the three processes."""
    nodes = []
    with ExitStack() as stack, socket.create_server(("127.0.0.1", 0)) as listener:

        def start(*followers: socket.socket) -> socket.socket:
            client = stack.enter_context(socket.create_connection(listener.getsockname()))
            with listener.accept()[0] as server:
                for end in (client, server):
                    end.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
                descriptors = [end.fileno() for end in (server, *followers)]
                command = [sys.executable, "-I", floor_node.__file__, *map(str, (len(BODY), *descriptors))]
                process = stack.enter_context(subprocess.Popen(command, pass_fds=descriptors))
            stack.callback(process.kill)
            nodes.append(Node(0, partial(process_tree, process.pid)))
            return client

        yield start(start(), start()), nodes


def measure_floor(limits: Limits) -> Metrics:
    with _floor_cluster() as (leader, nodes):
        leader.settimeout(limits.response_s)

        def publish() -> float:
            sent_at = time.perf_counter()
            leader.sendall(BODY)
            if not leader.recv(1):
                raise MeasurementError("the leader has exited")
            return time.perf_counter() - sent_at

        _measure_paced(nodes, publish, limits.warmup_s)
        metrics = _measure_paced(nodes, publish, 2 * limits.seconds)
        return metrics | {
            "message_us": _message_us(metrics["light_percent"]),
            "rate": _sequential_rate(publish, limits.seconds),
        }
