"""Measure message groups: the workloads for ``make bench``, and the queue leader alone.

``python -m tests.bench.message_groups`` prints the CPU time of a queue leader without nodes. Asserts nothing.
"""

from __future__ import annotations

import random
import struct
import time
from collections import deque
from collections.abc import Iterator, Sequence
from dataclasses import replace
from itertools import accumulate, cycle

from brokers.embedded.engine.core.amqp.table import encode_table
from brokers.embedded.engine.core.queue import entries
from brokers.embedded.engine.core.queue.settings import QueueSettings
from brokers.embedded.engine.core.queue.state import QueueState
from brokers.embedded.engine.core.queue_protocol import messages as m
from brokers.embedded.engine.core.queue_protocol.leader import QueueLeader
from brokers.embedded.engine.core.queue_protocol.settlements import ACK
from tests.bench.load import MeasurementError
from tests.bench.processes import resident_mb
from tests.bench.rawclient import RawClient, method, publish
from tests.bench.results import Metrics
from tests.bench.workloads import Trial, Workload, fill, measure_traffic

GROUPS = 10_000
BACKLOG = 1_000_000
WINDOW = 500
PROBES = 20
BLOCKED_BODY_BYTES = 100
ARGUMENTS = {"x-group-header": "key"}


def properties(group: object) -> bytes:
    """Encode the properties of a persistent message in ``group``."""
    return b"\x30\x00" + encode_table({"key": f"customer-{group}"}) + b"\x02"


def random_groups() -> list[int]:
    """Return a sequence of groups in which, unlike in a rotation, some messages must wait for their group."""
    return random.Random(0).choices(range(GROUPS), k=5 * GROUPS)


def measure_throughput(trial: Trial) -> Metrics:
    """Compare a queue with groups to a plain queue. Both get the same messages."""
    plain = Workload(properties=[*map(properties, random_groups())])
    plain_rate = measure_traffic(trial, plain)["rate"]
    metrics = measure_traffic(trial, replace(plain, arguments=ARGUMENTS))
    return metrics | {"relative_percent": metrics["rate"] / plain_rate * 100}


def measure_blocked(trial: Trial, backlog: int = BACKLOG) -> Metrics:
    """Return the longest time from a publish to its delivery behind a blocked group, and the max node memory."""
    with trial.temporary_queues(1, ARGUMENTS) as (queue,):
        fill(trial, queue, backlog, BLOCKED_BODY_BYTES, properties("blocked"))
        publisher = trial.connect()
        consumer = trial.connect()
        consumer.consume(queue, WINDOW)
        _receive_body(consumer)  # The first message stays unacked, which blocks its group.
        latencies_s = []
        for tag in range(2, 2 + PROBES):
            started_at = time.perf_counter()
            publisher.socket.sendall(publish(queue, properties("other"), b"probe"))
            if _receive_body(consumer) != b"probe":
                raise MeasurementError("a second message of the blocked group was delivered")
            latencies_s.append(time.perf_counter() - started_at)
            consumer.socket.sendall(method(60, 80, struct.pack(">QB", tag, 0)))
        memory_mb = max(resident_mb(node.pids[0]) for node in trial.deployment.nodes)
    return {"latency_ms": max(latencies_s) * 1000, "memory_mb": memory_mb}


def _receive_body(client: RawClient) -> bytes:
    while True:
        for kind, payload in client.frames():
            if kind == 3:
                return payload


class Core:
    """A queue leader whose proposals commit at once, with one consumer."""

    def __init__(self, header: str | None) -> None:
        self.settings = QueueSettings(group_header=header)
        self.state = QueueState()
        self.log: dict[int, entries.EntryMessages] = {}
        self.delivered: deque[tuple[int, int]] = deque()
        self.now = self.serial = 0
        self.longest_iteration_s = 0.0
        self.become_leader()

    def become_leader(self) -> None:
        self.state.apply_term_start(self.state.applied + 1)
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
                index = self.state.applied + 1
                has_more = True
                if payload[0] == entries.PUBLISH:
                    self.log[index] = entries.EntryMessages(payload)
                self.leader.proposed(index, replies)
                self.leader.applied(index, self.state.apply(index, payload))
            for _, message in self.leader.outbox.messages:
                if isinstance(message, m.Deliver):
                    self.delivered += [(first, first + len(ends)) for first, _, ends, _ in message.pieces]
            self.leader.outbox.messages = []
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
        core = Core(header)
        batches = list(_batches(groups, 200_000))
        started_at = time.process_time()
        for batch in batches:
            core.now += 5
            core.publish(batch)
            core.run_until_idle()
            while core.delivered:
                core.leader.receive(1, m.Settle(1, 1, 1, ACK, [core.delivered.popleft()]))
        cpu_us = (time.process_time() - started_at) / core.leader.deliveries.delivered * 1e6
        print(f"{name:32}{cpu_us:8.2f} µs per message")
    for name, blocked in (("1 blocked group", range(1)), ("100 interleaved blocked groups", range(100))):
        core = Core("key")
        for batch in (*_batches(blocked, BACKLOG), next(_batches(["other"], WINDOW))[:1]):
            core.publish(batch)
            core.run_until_idle()
        core.delivered.clear()
        started_at = time.process_time()
        core.longest_iteration_s = 0.0
        core.become_leader()
        core.run_until_idle()
        print(
            f"{name:32}{(time.process_time() - started_at) * 1000:8.1f} ms from a new leader to the delivery of "
            f"position {core.delivered[-1][0]:,}; longest iteration {core.longest_iteration_s * 1000:.1f} ms"
        )


if __name__ == "__main__":
    report_core()
