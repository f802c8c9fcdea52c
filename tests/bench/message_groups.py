"""Measure the targets for message groups: ``python -m tests.bench.message_groups [--core]``.

1. With 10,000 groups, the throughput is at least half that of a plain queue.
2. Behind one million messages of a blocked group, another group's message is delivered within 100 ms, and each node
   uses less than 300 MB.

With ``--core``, it measures the CPU time of the queue leader alone, without nodes. Asserts nothing.
"""

from __future__ import annotations

import argparse
import random
import statistics
import struct
import tempfile
import time
from collections import deque
from collections.abc import Iterator, Sequence
from itertools import accumulate, cycle
from pathlib import Path

from brokers.engine.core.amqp.table import encode_table
from brokers.engine.core.queue import entries
from brokers.engine.core.queue.settings import QueueSettings
from brokers.engine.core.queue.state import QueueState
from brokers.engine.core.session import messages as m
from brokers.engine.core.session.leader import QueueLeader
from brokers.engine.core.session.settlements import ACK
from tests.bench import throughput
from tests.bench.processes import resident_mb
from tests.bench.rawclient import RawClient, method, publish
from tests.cluster.harness import Cluster

GROUPS = 10_000
BACKLOG = 1_000_000
WINDOW = 500
ARGUMENTS = encode_table({"x-group-header": "key"})[4:]


def properties(group: object) -> bytes:
    """Encode the properties of a persistent message in ``group``."""
    return b"\x30\x00" + encode_table({"key": f"customer-{group}"}) + b"\x02"


def random_groups() -> list[int]:
    """Return a sequence of groups in which, unlike in a rotation, some messages must wait for their group."""
    return random.Random(0).choices(range(GROUPS), k=5 * GROUPS)


def measure_throughput(port: int, seconds: float, *, is_grouped: bool) -> int:
    """Return the deliveries per second. Both kinds of queue get the same messages."""
    options = argparse.Namespace(
        port=port,
        consumer_port=None,
        seconds=seconds,
        warmup=2.0,
        size=1024,
        window=WINDOW,
        prefetch=WINDOW,
        quorum=False,
    )
    result = throughput.measure(
        options, ARGUMENTS if is_grouped else b"", [*map(properties, random_groups())]
    )
    return int(str(result["delivered_per_second"]))


def _await_method(client: RawClient, method_id: int) -> bytes:
    """Return the payload of the last ``basic`` method ``method_id`` in the first read that has one."""
    while True:
        for kind, payload in reversed(client.frames()):
            if kind == 1 and payload[:4] == struct.pack(">HH", 60, method_id):
                return payload


def measure_blocked(cluster: Cluster, backlog: int) -> dict[str, float]:
    """Return the time from a publish to its delivery behind a blocked group, and the largest node's memory."""
    queue = f"blocked-{time.time_ns()}"
    port = cluster.node("node1").amqp
    publisher, consumer = RawClient(port), RawClient(port)
    publisher.declare(queue, ARGUMENTS)
    publisher.confirm()
    batch, confirmed = publish(queue, properties("blocked"), b"x" * 100) * WINDOW, 0
    for sent in range(WINDOW, backlog + 1, WINDOW):
        publisher.socket.sendall(batch)
        while confirmed < sent:
            confirmed = struct.unpack_from(">Q", _await_method(publisher, 80), 4)[0]
    consumer.consume(queue, WINDOW)
    _await_method(consumer, 60)  # The first message stays unacked.

    def probe_ms() -> float:
        started_at = time.perf_counter()
        publisher.socket.sendall(publish(queue, properties("other"), b"x"))
        delivery = _await_method(consumer, 60)
        elapsed_ms = (time.perf_counter() - started_at) * 1000
        consumer.socket.sendall(method(60, 80, delivery[5 + delivery[4] :][:8] + b"\0"))
        return round(elapsed_ms, 1)

    result = {"latency_ms": max(probe_ms() for _ in range(20))}
    leader = cluster.leader(queue)
    started_at = time.perf_counter()
    cluster.control.call("transfer_leadership", {"vhost": "/", "name": queue, "target": None})
    result["latency_after_transfer_ms"] = probe_ms()
    result["transfer_and_delivery_ms"] = round((time.perf_counter() - started_at) * 1000, 1)
    cluster.wait_for_leader(queue, leader)
    result["max_node_mb"] = max(resident_mb(cluster.pid(name)) for name in cluster.names)
    publisher.socket.close()
    consumer.socket.close()
    return result


def report(cluster: Cluster, seconds: float, backlog: int = BACKLOG, runs: int = 3) -> dict[str, float]:
    """Print and return the measurements for both targets."""
    port = cluster.node("node1").amqp
    rates = [
        [measure_throughput(port, seconds, is_grouped=each) for each in (False, True)] for _ in range(runs)
    ]
    plain, grouped = map(statistics.median, zip(*rates, strict=True))
    result = {"plain_per_second": plain, "grouped_per_second": grouped, "ratio": round(grouped / plain, 2)}
    result |= measure_blocked(cluster, backlog)
    for name, value in result.items():
        print(f"message groups: {name:28}{value:12,}", flush=True)
    return result


class Core:
    """A queue leader whose proposals commit at once, with one consumer."""

    def __init__(self, header: str | None) -> None:
        self.settings = QueueSettings(group_header=header)
        self.state = QueueState()
        self.log: dict[int, entries.EntryMessages] = {}
        self.delivered: deque[tuple[int, int]] = deque()
        self.now = self.serial = 0
        self.longest_iteration_s = 0.0
        self.lead()

    def lead(self) -> None:
        self.state.open_term(self.state.applied + 1)
        self.leader = QueueLeader(1, 1, self.state, [], self.log.__getitem__, self.settings, self.now)
        self.leader.receive(1, m.Attach(1, 1, WINDOW, False, False, False, False, False, 0, 0, []))

    def publish(self, messages: Sequence[bytes]) -> None:
        self.serial += 1
        batch = entries.encode_batch(1, self.serial, list(accumulate(map(len, messages))), messages, 0x3000)
        self.leader.receive(1, m.Publish(1, batch))

    def run_until_idle(self) -> None:
        has_more = True
        while has_more:
            started_at = time.process_time()
            has_more = self.leader.pump(self.now)
            for payload, replies in self.leader.take_proposals(self.now):
                index, has_more = self.state.applied + 1, True
                if payload[0] == entries.PUBLISH:
                    self.log[index] = entries.EntryMessages(payload)
                self.leader.proposed(index, replies)
                self.leader.applied(index, self.state.apply(index, payload))
            for _, message in self.leader.out:
                if isinstance(message, m.Deliver):
                    self.delivered += [(first, first + len(ends)) for first, _, ends, _ in message.pieces]
            self.leader.out = []
            self.longest_iteration_s = max(self.longest_iteration_s, time.process_time() - started_at)


def _batches(groups: Sequence[object], count: int) -> Iterator[list[bytes]]:
    headers = (struct.pack(">HHQ", 60, 0, 1) + properties(group) for group in groups)
    messages = cycle(
        [entries.message_prefix(b"\0\0", header) + b"\0\0" + header + b"x" for header in headers]
    )
    return ([next(messages) for _ in range(WINDOW // 2)] for _ in range(2 * count // WINDOW))


def report_core() -> None:
    """Print the leader's CPU time per message, and the time that a new leader needs to pass blocked groups."""
    for name, header, groups in (
        ("plain queue", None, random_groups()),
        ("10,000 groups in rotation", "key", range(GROUPS)),
        ("10,000 groups at random", "key", random_groups()),
    ):
        core, batches = Core(header), list(_batches(groups, 200_000))
        started_at = time.process_time()
        for batch in batches:
            core.now += 5
            core.publish(batch)
            core.run_until_idle()
            while core.delivered:
                core.leader.receive(1, m.Settle(1, 1, 1, ACK, [core.delivered.popleft()]))
        print(
            f"{name:32}{(time.process_time() - started_at) / core.leader.delivered * 1e6:8.2f} µs per message"
        )
    for name, blocked in (("1 blocked group", range(1)), ("100 interleaved blocked groups", range(100))):
        core = Core("key")
        for batch in (*_batches(blocked, BACKLOG), next(_batches(["other"], WINDOW))[:1]):
            core.publish(batch)
            core.run_until_idle()
        core.delivered.clear()
        core.longest_iteration_s, started_at = 0.0, time.process_time()
        core.lead()
        core.run_until_idle()
        print(
            f"{name:32}{(time.process_time() - started_at) * 1000:8.1f} ms from a new leader to the delivery of "
            f"position {core.delivered[-1][0]:,}; longest iteration {core.longest_iteration_s * 1000:.1f} ms"
        )


def main() -> None:
    parser = argparse.ArgumentParser(prog="python -m tests.bench.message_groups", description=__doc__)
    parser.add_argument("--core", action="store_true")
    parser.add_argument("--seconds", type=float, default=6)
    parser.add_argument("--backlog", type=int, default=BACKLOG)
    options = parser.parse_args()
    if options.core:
        report_core()
        return
    with tempfile.TemporaryDirectory() as home, Cluster(Path(home) / "mqconsole") as cluster:
        report(cluster.start(), options.seconds, options.backlog)


if __name__ == "__main__":
    main()
