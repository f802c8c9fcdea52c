"""``python -m tests.bench.many_queues``: measure the cost and failover time of 10,000 replicated queues.

Uses three real nodes. Measures the time to declare the queues, idle memory and CPU usage, unavailability when
a leader's node is killed (by publishing to 1,000 of its queues and waiting for the confirms), the node's
restart time, and the cluster's restart time after all nodes are killed. ``--busy N`` runs N CPU-bound
processes to simulate an overloaded machine. Prints the results and writes ``bench-many-queues.json``. Asserts
nothing.
"""

from __future__ import annotations

import argparse
import contextlib
import json
import multiprocessing
import os
import random
import statistics
import struct
import tempfile
import time
from contextlib import ExitStack
from pathlib import Path
from typing import Any

from brokers.embedded.engine.control.protocol import ControlError
from tests.bench.console_load import declare
from tests.bench.processes import CpuUsage, resident_mb
from tests.bench.rawclient import RawClient
from tests.cluster.harness import Cluster

PROBED_QUEUE_COUNT = 1000
"""Number of queues that get a message when their leader is killed."""
WAIT_TIMEOUT_S = 300.0


def main() -> None:
    parser = argparse.ArgumentParser(prog="python -m tests.bench.many_queues", description=__doc__)
    parser.add_argument("--queues", type=int, default=10_000)
    parser.add_argument("--busy", type=int, default=0, help="number of CPU-bound background processes")
    parser.add_argument(
        "--home", type=Path, help="keep the cluster and its queues in this directory for later runs"
    )
    parser.add_argument("--output", type=Path, default=Path("bench-many-queues.json"))
    options = parser.parse_args()
    report: dict[str, Any] = {"machine_cores": os.cpu_count(), "queues": options.queues, "busy": options.busy}

    def record(**metrics: object) -> None:
        report.update(metrics)
        for name, value in metrics.items():
            print(f"{name:28}{value}", flush=True)

    with ExitStack() as stack:
        home = options.home or Path(stack.enter_context(tempfile.TemporaryDirectory())) / "home"
        cluster = stack.enter_context(Cluster(home))
        _start(cluster)
        for _ in range(options.busy):
            process = multiprocessing.Process(target=_burn_cpu, daemon=True)
            process.start()
            stack.callback(process.kill)
        started = time.monotonic()
        declare([cluster.node(name).amqp for name in cluster.names], options.queues)
        record(declare_seconds=_since(started))
        wait_for_leaders(cluster, options.queues)
        record(declared_and_led_seconds=_since(started), leaders=_leaders(cluster))
        record(**_measure_idle(cluster))
        record(**_measure_failover(cluster, options.queues))
        for name in cluster.names:
            cluster.kill(name)
        started = time.monotonic()
        _start(cluster)
        record(restart_serves_seconds=_since(started))
        wait_for_leaders(cluster, options.queues)
        record(restart_all_led_seconds=_since(started), leaders_after_restart=_leaders(cluster))
    options.output.write_text(json.dumps(report, indent=2) + "\n", encoding="utf-8")


def _burn_cpu() -> None:
    while True:
        sum(range(100_000))


def _since(started: float) -> float:
    return round(time.monotonic() - started, 2)


def _rows(cluster: Cluster) -> list[dict[str, Any]]:
    rows: list[dict[str, Any]] = cluster.snapshot()["queues"]
    return rows


def _leaders(cluster: Cluster) -> dict[str, int]:
    leaders = [row["leader"] for row in _rows(cluster)]
    return {name: leaders.count(name) for name in cluster.names}


def wait_for_leaders(cluster: Cluster, queues: int) -> None:
    """Poll only twice per second, because listing all queues costs the nodes more than the elections."""
    deadline = time.monotonic() + WAIT_TIMEOUT_S
    while time.monotonic() < deadline:
        time.sleep(0.5)
        with contextlib.suppress(ControlError):
            rows = _rows(cluster)
            if len(rows) >= queues and all(row["leader"] for row in rows):
                return
    raise RuntimeError(f"not all of the {queues} queues had a leader within {WAIT_TIMEOUT_S:g} s")


def _start(cluster: Cluster) -> None:
    for name in cluster.names:
        cluster.start_node(name)
    for name in cluster.names:
        _wait_until_serving(cluster, name)


def _wait_until_serving(cluster: Cluster, name: str) -> None:
    def connects() -> bool:
        with contextlib.suppress(OSError, RuntimeError):
            RawClient(cluster.node(name).amqp).socket.close()
            return True
        return False

    cluster.wait_for(connects, f"{name} accepts connections", WAIT_TIMEOUT_S)


def _measure_idle(cluster: Cluster) -> dict[str, Any]:
    """Measure idle usage once the initial snapshots of the new queues are done."""
    time.sleep(15)
    pids = {name: cluster.pid(name) for name in cluster.names}
    cpu_usage = CpuUsage(pids)
    time.sleep(15)
    return {
        "idle_cores": cpu_usage.average_cores(),
        "memory_mb": {name: resident_mb(pid) for name, pid in pids.items()},
    }


def _measure_failover(cluster: Cluster, queues: int) -> dict[str, Any]:
    rows = _rows(cluster)
    lost = random.sample(
        names := [row["name"] for row in rows if row["leader"] == "node3"],
        min(PROBED_QUEUE_COUNT, len(names)),
    )
    client = RawClient(cluster.node("node1").amqp)
    client.confirm()
    frames = b"".join(client.publish_frames(name, b"x" * 100) for name in lost)
    client.socket.settimeout(WAIT_TIMEOUT_S)
    cluster.kill("node3")
    started = time.monotonic()
    client.socket.sendall(frames)
    latencies_ms = _measure_confirms(client, len(lost), started)
    wait_for_leaders(cluster, queues)
    metrics: dict[str, Any] = {
        "killed_led": len(names),
        "failover_ms": latencies_ms,
        "failover_all_led_seconds": _since(started),
    }
    started = time.monotonic()
    cluster.start_node("node3")
    _wait_until_serving(cluster, "node3")
    metrics["node_back_seconds"] = _since(started)
    return metrics


def _measure_confirms(client: RawClient, count: int, started: float) -> dict[str, float]:
    """Summarize the milliseconds from ``started`` to the confirms of ``count`` messages."""
    latencies_ms: list[float] = []
    open_tags = set(range(1, count + 1))
    while open_tags:
        for kind, payload in client.frames():
            if kind == 1 and payload[:4] == b"\x00\x3c\x00\x50":
                tag = struct.unpack_from(">Q", payload, 4)[0]
                confirmed = {t for t in open_tags if t <= tag} if payload[12] else {tag}
                open_tags -= confirmed
                latencies_ms += [(time.monotonic() - started) * 1000] * len(confirmed)
    latencies_ms.sort()
    return {
        "median": round(statistics.median(latencies_ms), 1),
        "p99": round(latencies_ms[int(len(latencies_ms) * 0.99)], 1),
        "max": round(latencies_ms[-1], 1),
    }


if __name__ == "__main__":
    main()
