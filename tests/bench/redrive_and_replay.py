"""Measure redrive and replay throughput: ``python -m tests.bench.redrive_and_replay``.

Uses three nodes and messages of 100 bytes and 10 KiB. Each result is the median of three runs. The operations
run as in a worker, but without the console's database. Prints a table. Asserts nothing.
"""

from __future__ import annotations

import argparse
import os
import tempfile
import time
from pathlib import Path
from statistics import median
from typing import Any

import django
import pika

from tests.cluster.clients import channel_on
from tests.cluster.harness import Cluster

RUNS = 3


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--count", type=int, default=20_000, help="messages per run (default: 20,000)")
    parser.add_argument("--sizes", type=int, nargs="*", default=[100, 10_240], help="body sizes in bytes")
    options = parser.parse_args()
    os.environ.setdefault("DJANGO_SETTINGS_MODULE", "mqconsole.settings")
    django.setup()
    load = os.getloadavg()[0]
    with tempfile.TemporaryDirectory() as home, Cluster(Path(home) / "home") as cluster:
        cluster.start()
        print(f"{'':10}{'bytes':>8}{'median/s':>10}   runs (initial load average: {load:.2f})")
        for size in options.sizes:
            for name, measure in (("redrive", redrive), ("replay", replay)):
                runs = [measure(cluster, options.count, size, f"{name}.{size}.{n}") for n in range(RUNS)]
                formatted = "  ".join(f"{run:,.0f}" for run in runs)
                print(f"{name:10}{size:>8,}{median(runs):>10,.0f}   {formatted}", flush=True)


def redrive(cluster: Cluster, count: int, size: int, suffix: str) -> float:
    """Return the messages per second of redriving a whole dead letter queue."""
    from brokers.features.dead_letters.operations import Redrive

    work = f"work.{suffix}"
    dead = f"dead.{suffix}"
    arguments = {"x-dead-letter-exchange": "", "x-dead-letter-routing-key": dead}
    fill(cluster, dead, 0, 0, {})
    fill(cluster, work, count, size, arguments)
    settle(cluster, work, count, reject=True)
    # On a busy machine the leader may change, which duplicates some messages.
    cluster.wait_for(
        lambda: cluster.queue(dead)["ready"] >= count and not cluster.queue(work)["messages"],
        "all messages are dead-lettered",
        120,
    )
    return run(cluster, Redrive(), {"vhost": "/", "name": dead, "stop_after": None})


def replay(cluster: Cluster, count: int, size: int, suffix: str) -> float:
    """Return the messages per second of replaying one queue into another."""
    from brokers.features.messages.operations.replay import ReplayOperation

    fill(cluster, f"done.{suffix}", count, size, {})
    settle(cluster, f"done.{suffix}", count, reject=False)
    fill(cluster, f"again.{suffix}", 0, 0, {})
    params = {"vhost": "/", "name": f"done.{suffix}", "to_queue": f"again.{suffix}"}
    return run(cluster, ReplayOperation(), params)


def run(cluster: Cluster, kind: Any, params: dict[str, Any]) -> float:
    """Run an operation and return its messages per second, excluding planning."""
    from brokers.adapters.embedded.cluster import EmbeddedCluster
    from brokers.features.dead_letters.operations import RedriveResult
    from brokers.models import Cluster as Row

    adapter = EmbeddedCluster(cluster.config.home)
    plan = kind.plan(Row(), adapter, params)
    assert not plan.refusal, plan.refusal
    started = time.monotonic()
    result = kind.run(adapter, plan.params, lambda percent, note: None)
    seconds = time.monotonic() - started
    done = result.done if isinstance(result, RedriveResult) else result.published
    assert done == plan.params.count, result
    return float(done / seconds)


def fill(cluster: Cluster, queue: str, count: int, size: int, arguments: dict[str, Any]) -> None:
    """Declare a queue and publish ``count`` messages in committed transactions."""
    with channel_on(cluster, "node1") as channel:
        channel.queue_declare(queue, durable=True, arguments=arguments)
        for first in range(0, count, 1000):
            channel.tx_select()
            for number in range(first, min(first + 1000, count)):
                properties = pika.BasicProperties(message_id=str(number), headers={"tenant": "a"})
                channel.basic_publish("", queue, os.urandom(size), properties)
            channel.tx_commit()


def settle(cluster: Cluster, queue: str, count: int, *, reject: bool) -> None:
    """Consume ``count`` messages and acknowledge or reject them."""
    with channel_on(cluster, "node1") as channel:
        channel.basic_qos(prefetch_count=2000)
        for method, _, _ in channel.consume(queue):
            if method.delivery_tag % 1000 and method.delivery_tag != count:
                continue
            if reject:
                channel.basic_nack(method.delivery_tag, multiple=True, requeue=False)
            else:
                channel.basic_ack(method.delivery_tag, multiple=True)
            if method.delivery_tag == count:
                break
        channel.cancel()


if __name__ == "__main__":
    main()
