"""A small tenant's confirms while another virtual host fills the memory of an equally limited node.

The neighbor publishes to an exclusive queue without consumers, or inside a transaction that it never commits. Both
brokers accept either. RabbitMQ moves the queue's messages to disk, whereas mqconsole holds them in memory.
"""

from __future__ import annotations

import tempfile
import time
from collections.abc import Iterator
from contextlib import contextmanager
from functools import partial
from pathlib import Path
from typing import Final

from brokers.embedded.engine.control import api
from tests.bench.builds import BuildCluster
from tests.bench.deployments import Deployment, Node, from_cluster, process_tree
from tests.bench.load import NS_PER_S, PERSISTENT, Loop, Publisher
from tests.bench.rabbitmq import RabbitCluster
from tests.bench.rawclient import RawClient, long, short
from tests.bench.results import BUILDS, Metrics, percentile
from tests.bench.workloads import Trial

MEMORY_LIMIT_BYTES: Final = 256 << 20
"""The memory high watermark of both brokers. An idle RabbitMQ node uses about half of it."""
VHOST: Final = "neighbor"
NEIGHBOR_MESSAGE_BYTES: Final = 64 << 10
NEIGHBOR_MESSAGES: Final = 2 * MEMORY_LIMIT_BYTES // NEIGHBOR_MESSAGE_BYTES
BLOCKED_AFTER_S: Final = 2.0
SETTLE_S: Final = 2.0
"""RabbitMQ compares its memory with the limit only once per second."""
RATE: Final = 500
MESSAGE_BYTES: Final = 1024


@contextmanager
def with_memory_limit(broker: str) -> Iterator[Deployment]:
    """Run one node with ``MEMORY_LIMIT_BYTES`` and a second virtual host."""
    with tempfile.TemporaryDirectory(prefix="bench-") as directory:
        home = Path(directory) / broker
        if broker in BUILDS:
            with BuildCluster(home, 1, broker, {"MQ_MEMORY_LIMIT": str(MEMORY_LIMIT_BYTES)}) as cluster:
                deployment = from_cluster(cluster.start())
                cluster.control.send(api.SetVhost(name=VHOST))
                everything = {"configure": ".*", "write": ".*", "read": ".*"}
                cluster.control.call("set_permissions", {"user": "guest", "vhost": VHOST, **everything})
                yield deployment
        else:
            limit = f"vm_memory_high_watermark.absolute = {MEMORY_LIMIT_BYTES}"
            with RabbitCluster(home, 1, settings=(limit,), is_benchmark=True) as rabbit:
                rabbit.control(0, "add_vhost", VHOST)
                rabbit.control(0, "set_permissions", "-p", VHOST, "guest", ".*", ".*", ".*")
                yield Deployment([Node(rabbit.ports[0], partial(process_tree, rabbit.pid(0)))], rabbit=rabbit)


def _fill_memory(neighbor: RawClient, *, uses_transaction: bool) -> int:
    """Publish twice the memory limit, or until the broker stops or closes the connection. Return the bytes sent."""
    neighbor.call(50, 10, b"\0\0" + short("backlog") + b"\x04" + long(b""), 50, 11)
    if uses_transaction:
        neighbor.call(90, 10, b"", 90, 11)
    frames = neighbor.publish_frames("backlog", b"x" * NEIGHBOR_MESSAGE_BYTES, persistent=False)
    neighbor.socket.settimeout(BLOCKED_AFTER_S)
    for sent in range(NEIGHBOR_MESSAGES):
        try:
            neighbor.socket.sendall(frames)
        except TimeoutError, ConnectionError:
            return sent * NEIGHBOR_MESSAGE_BYTES
    return NEIGHBOR_MESSAGES * NEIGHBOR_MESSAGE_BYTES


def measure(trial: Trial, *, uses_transaction: bool) -> Metrics:
    """Return the share of the small tenant's messages that are confirmed, and their latency if all are."""
    trial.declare(["small"], {})
    client = trial.connect()
    client.confirm()
    neighbor = RawClient(trial.deployment.nodes[0].port, vhost=VHOST)
    loop = Loop()
    with neighbor.socket, loop.epoll:
        loop.publishers.append(Publisher(loop, client.socket, [("", "small", PERSISTENT)], MESSAGE_BYTES))
        sent_bytes = _fill_memory(neighbor, uses_transaction=uses_transaction)
        time.sleep(SETTLE_S)
        count = round(RATE * trial.limits.seconds)
        loop.run_paced(RATE, count, time.perf_counter_ns())
        is_complete = loop.run_until(lambda: loop.confirmed == count, trial.limits.seconds)
    metrics = {"confirmed_percent": 100 * loop.confirmed / count, "neighbor_mb": sent_bytes / 1e6}
    if is_complete:
        latencies_ns = sorted(at - due for at, dues in loop.confirms for due in dues)
        metrics["confirm_p99_ms"] = percentile(latencies_ns, 0.99) * 1000 / NS_PER_S
    return metrics
