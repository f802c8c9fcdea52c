"""``make bench``: measure confirmed and delivered messages per second, compared with RabbitMQ if installed.

Uses one publisher (window 500), one consumer (prefetch 500), 1 KiB messages and three nodes with fsync.
Reports medians of interleaved runs, because machines are noisy. Prints a table and writes ``bench.json`` to
the working directory. Asserts nothing.
"""

from __future__ import annotations

import argparse
import json
import os
import statistics
import sys
import tempfile
from contextlib import ExitStack
from pathlib import Path
from typing import Any

from tests.bench import delivery_rate, message_groups, rabbitmq
from tests.bench.throughput import measure
from tests.cluster.harness import Cluster


def run(port: int, seconds: float, quorum: bool) -> dict[str, Any]:
    """Run one measurement."""
    options = argparse.Namespace(
        port=port,
        consumer_port=None,
        seconds=seconds,
        warmup=2.0,
        size=1024,
        window=500,
        prefetch=500,
        quorum=quorum,
    )
    return measure(options)


def main() -> None:
    parser = argparse.ArgumentParser(prog="python -m tests.bench", description=__doc__)
    parser.add_argument("--runs", type=int, default=3)
    parser.add_argument("--seconds", type=float, default=6)
    parser.add_argument("--output", type=Path, default=Path("bench.json"))
    options = parser.parse_args()
    with ExitStack() as stack:
        home = Path(stack.enter_context(tempfile.TemporaryDirectory()))
        cluster = stack.enter_context(Cluster(home / "mqconsole")).start()
        brokers = {"mqconsole": (cluster.node("node1").amqp, False)}
        rabbitmq_version = None
        if rabbitmq.REFERENCE.is_installed:
            rabbit = stack.enter_context(rabbitmq.RabbitCluster(home / "rabbitmq", 3))
            brokers["RabbitMQ quorum queue"] = (rabbit.ports[0], True)
            rabbitmq_version = rabbit.version()
            print(f"RabbitMQ {rabbitmq_version}", flush=True)
        else:
            print(
                f"Measuring without RabbitMQ. To compare, {rabbitmq.REFERENCE.install_hint}.", file=sys.stderr
            )
        results: dict[str, list[int]] = {name: [] for name in brokers}
        for _ in range(options.runs):
            for name, (port, quorum) in brokers.items():
                results[name].append(int(run(port, options.seconds, quorum)["delivered_per_second"]))
        limited = delivery_rate.report(cluster.node("node1").amqp, options.seconds)
        groups = message_groups.report(cluster, options.seconds)
    medians = {name: statistics.median(rates) for name, rates in results.items()}
    reference = medians.get("RabbitMQ quorum queue")
    print(f"{'':24}{'msg/s (median)':>16}{'ratio':>8}  runs")
    for name, rates in results.items():
        ratio = f"{medians[name] / reference:.1f}" if reference else "-"
        print(f"{name:24}{medians[name]:16,.0f}{ratio:>8}  {rates}")
    report = {"cores": os.cpu_count(), "rabbitmq": rabbitmq_version, "runs": results, "medians": medians}
    report["delivery_rate"] = limited
    report["message_groups"] = groups
    options.output.write_text(json.dumps(report, indent=2) + "\n", encoding="utf-8")


if __name__ == "__main__":
    main()
