"""``python -m tests.bench.memory``: print the nodes' resident memory under steady traffic and churn.

Every round opens a connection, declares a queue, changes a policy, passes messages through that queue and a
permanent one, and deletes the queue again. The series should level off. Asserts nothing.
"""

from __future__ import annotations

import argparse
import itertools
import tempfile
import time
from pathlib import Path

import pika

from tests.bench.processes import resident_mb
from tests.cluster.harness import Cluster

MESSAGE_SIZES = (1, 100, 1000, 16_000) * 5
SAMPLES = 18


def run_round(cluster: Cluster, number: int) -> None:
    port = cluster.node(cluster.names[number % len(cluster.names)]).amqp
    name = f"churn-{number}"
    with pika.BlockingConnection(pika.ConnectionParameters("127.0.0.1", port)) as connection:
        channel = connection.channel()
        channel.confirm_delivery()
        channel.queue_declare("steady", durable=True)
        channel.queue_declare(name, durable=bool(number % 2), exclusive=not number % 2)
        policy = {"name": "churn", "pattern": ".*", "definition": {"max-length": 1000 + number}}
        cluster.control.call("set_policy", policy)
        for queue in ("steady", name):
            for size in MESSAGE_SIZES:
                channel.basic_publish("", queue, bytes(size))
            for method, _, _ in itertools.islice(channel.consume(queue), len(MESSAGE_SIZES)):
                channel.basic_ack(method.delivery_tag)
            channel.cancel()
        channel.queue_delete(name)


def main() -> None:
    parser = argparse.ArgumentParser(prog="python -m tests.bench.memory", description=__doc__)
    parser.add_argument("--seconds", type=float, default=600)
    parser.add_argument("--limit-mib", type=int, default=102, help="memory limit of each node")
    options = parser.parse_args()
    env = {"MQ_MEMORY_LIMIT": str(options.limit_mib << 20)}
    with tempfile.TemporaryDirectory() as home, Cluster(Path(home), env=env) as cluster:
        cluster.start()
        started_at = time.monotonic()
        rounds = 0
        for sample in range(SAMPLES + 1):
            seconds = options.seconds * sample / SAMPLES
            while time.monotonic() - started_at < seconds:
                run_round(cluster, rounds)
                rounds += 1
            sizes = [resident_mb(cluster.pid(name)) for name in cluster.names]
            print(f"{seconds:5.0f} s {rounds:6} rounds {sizes} MB", flush=True)


if __name__ == "__main__":
    main()
