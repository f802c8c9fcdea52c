"""Measure the accuracy of ``x-delivery-rate``: ``python -m tests.bench.delivery_rate [--seconds 5]``.

One consumer drains a backlog from three nodes. Prints the achieved rate and its error. Asserts nothing.
"""

from __future__ import annotations

import argparse
import struct
import tempfile
import time
from pathlib import Path

from brokers.engine.core.amqp.table import encode_table
from tests.bench.rawclient import RawClient, method
from tests.cluster.harness import Cluster

RATES = (0.5, 10.0, 1000.0, 20_000.0)
PUBLISH_WINDOW = 1000
PREFETCH = 5000


def fill(client: RawClient, queue: str, count: int) -> None:
    """Publish ``count`` messages and wait for their confirms."""
    client.confirm()
    message = client.publish_frames(queue, b"x" * 100)
    sent = confirmed = 0
    while confirmed < count:
        batch = min(count - sent, PUBLISH_WINDOW - (sent - confirmed))
        client.socket.sendall(message * batch)
        sent += batch
        for kind, payload in client.frames():
            if kind == 1 and payload[:4] == b"\x00\x3c\x00\x50":
                confirmed = struct.unpack_from(">Q", payload, 4)[0]


def measure(port: int, rate: float, seconds: float) -> float:
    """Return the messages per second between the first and the last delivery of a backlog."""
    queue, count = f"rate-{time.time_ns()}", max(3, int(rate * seconds) + 1)
    client = RawClient(port)
    client.declare(queue, encode_table({"x-delivery-rate": rate})[4:])
    fill(client, queue, count)
    client.consume(queue, PREFETCH)
    delivered, first_at = 0, 0.0
    while delivered < count:
        frames = client.frames()
        arrived = sum(kind == 1 and payload[:4] == b"\x00\x3c\x00\x3c" for kind, payload in frames)
        if arrived:
            first_at = first_at or time.perf_counter()
            delivered += arrived
            client.socket.sendall(method(60, 80, struct.pack(">QB", delivered, 1)))
    elapsed_s = time.perf_counter() - first_at
    client.socket.close()
    return (count - 1) / elapsed_s


def report(port: int, seconds: float) -> dict[str, float]:
    """Print and return the achieved rate for each of ``RATES``."""
    print(f"{'x-delivery-rate':24}{'msg/s':>16}{'error':>8}")
    achieved = {}
    for rate in RATES:
        result = achieved[f"{rate:g}"] = measure(port, rate, seconds)
        print(f"{rate:<24g}{result:16,.2f}{result / rate - 1:8.1%}", flush=True)
    return achieved


def main() -> None:
    parser = argparse.ArgumentParser(prog="python -m tests.bench.delivery_rate", description=__doc__)
    parser.add_argument("--seconds", type=float, default=5)
    options = parser.parse_args()
    with tempfile.TemporaryDirectory() as home, Cluster(Path(home) / "mqconsole") as cluster:
        report(cluster.start().node("node1").amqp, options.seconds)


if __name__ == "__main__":
    main()
