"""``python -m tests.bench.management_api``: measure how listing all queues over HTTP changes confirm latency.

Uses three real nodes with 10,000 replicated queues. Runs with and without a client that requests ``/api/queues``
every 5 seconds alternate. The goal is a change of the 99th percentile below 10 %. Prints the results and writes
``bench-management-api.json``. Asserts nothing.
"""

from __future__ import annotations

import argparse
import json
import multiprocessing
import os
import statistics
import tempfile
import time
from collections.abc import Iterator
from contextlib import ExitStack, closing, contextmanager
from multiprocessing.connection import Connection
from pathlib import Path

from tests.bench.console_load import declare
from tests.bench.deployments import from_cluster
from tests.bench.many_queues import wait_for_leaders
from tests.bench.workloads import Limits, Trial, Workload, measure_traffic
from tests.cluster.harness import Cluster
from tests.cluster.management_api import running_api

LISTING_INTERVAL_S = 5.0


def main() -> None:
    parser = argparse.ArgumentParser(prog="python -m tests.bench.management_api", description=__doc__)
    parser.add_argument("--queues", type=int, default=10_000)
    parser.add_argument("--rate", type=int, default=1000, help="messages per second")
    parser.add_argument("--seconds", type=float, default=30, help="duration of each run")
    parser.add_argument("--runs", type=int, default=3)
    parser.add_argument(
        "--settle", type=float, default=30, help="seconds to wait for the queues' first snapshots"
    )
    parser.add_argument("--output", type=Path, default=Path("bench-management-api.json"))
    options = parser.parse_args()
    quiet_p99_ms: list[float] = []
    listing_p99_ms: list[float] = []
    listing_seconds: list[float] = []
    with ExitStack() as stack:
        home = Path(stack.enter_context(tempfile.TemporaryDirectory())) / "home"
        cluster = stack.enter_context(Cluster(home)).start()
        declare([node.amqp for node in cluster.config.nodes], options.queues)
        wait_for_leaders(cluster, options.queues)
        time.sleep(options.settle)

        def measure_p99_ms() -> float:
            with closing(Trial(from_cluster(cluster), Limits(options.seconds))) as trial:
                metrics = measure_traffic(trial, Workload(), saturates=False, paced_rate=options.rate)
            return round(metrics["confirm_p99_ms"], 2)

        for _ in range(options.runs):
            quiet_p99_ms.append(measure_p99_ms())
            with _listing(cluster, listing_seconds):
                listing_p99_ms.append(measure_p99_ms())
    report = {
        "machine_cores": os.cpu_count(),
        "queues": options.queues,
        "quiet_p99_ms": quiet_p99_ms,
        "listing_p99_ms": listing_p99_ms,
        "p99_change_percent": round(
            100 * (statistics.median(listing_p99_ms) / statistics.median(quiet_p99_ms) - 1), 1
        ),
        "listing_median_ms": round(statistics.median(listing_seconds) * 1000, 1),
    }
    for name, value in report.items():
        print(f"{name:24}{value}")
    options.output.write_text(json.dumps(report, indent=2) + "\n", encoding="utf-8")


@contextmanager
def _listing(cluster: Cluster, durations_s: list[float]) -> Iterator[None]:
    """Start the HTTP process, and request listings from another one, to avoid sharing this process's GIL."""
    context = multiprocessing.get_context("fork")
    pipe, child_pipe = context.Pipe()
    process = context.Process(target=_list_queues, args=(cluster, child_pipe), daemon=True)
    process.start()
    child_pipe.close()
    try:
        pipe.recv()
        yield
        pipe.send("stop")
        durations_s += pipe.recv()
    finally:
        process.kill()
        process.join()


def _list_queues(cluster: Cluster, pipe: Connection) -> None:
    url = f"http://127.0.0.1:{cluster.node('node1').management}/api/queues"
    with running_api(cluster) as api:
        api.get(url).raise_for_status()  # Fills the cache, which a monitored server has done long ago.
        pipe.send("ready")
        durations_s: list[float] = []
        while not durations_s or not pipe.poll(max(0.0, LISTING_INTERVAL_S - durations_s[-1])):
            started = time.monotonic()
            api.get(url).raise_for_status()
            durations_s.append(time.monotonic() - started)
    pipe.send(durations_s)


if __name__ == "__main__":
    main()
