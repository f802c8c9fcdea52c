"""The measurements. Each returns metrics, or raises ``MeasurementError`` if the broker fails."""

from __future__ import annotations

import gc
import os
import random
import signal
import statistics
import struct
import tempfile
import time
from collections.abc import Iterator, Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing, contextmanager
from dataclasses import dataclass, field
from typing import Final

from brokers.embedded.engine.core.amqp.table import encode_table
from tests.bench.deployments import INITIAL_QUEUES, Deployment
from tests.bench.load import NS_PER_S, PERSISTENT, Consumer, Loop, MeasurementError, Publisher
from tests.bench.rawclient import RawClient, long, method, short
from tests.bench.results import SETUP_TIMED_OUT, Metrics, percentile

FANOUT_EXCHANGE: Final = "bench-fanout"
RETAINED_PREFIX: Final = "retained"
DECLARING_CONNECTIONS: Final = 12
FILL_WINDOW: Final = 5000
IMPORT_BATCH_QUEUES: Final = 200
DISK_WRITE_BYTES: Final = 4 << 20
RECOVERY_PHASES: Final = 2
"""The length of the measurements before and after a failover, as a multiple of ``Limits.seconds``."""
RECOVERY_SETTLE_PHASES: Final = 6
"""The time from a node's return to the measurement, as a multiple of ``Limits.settle_s``: one minute."""
MIN_FORECAST_S: Final = 10
"""A setup runs for this long before its speed is extrapolated."""
FORECAST_MARGIN: Final = 1.5
"""A setup is abandoned if it would exceed its time limit even at this multiple of its speed so far."""


@dataclass(frozen=True)
class Limits:
    seconds: float = 3.0
    """The duration of a measurement, without its warm-up."""
    setup_s: float = 400.0
    """The time for declaring queues, connecting, or building a backlog."""
    response_s: float = 30.0
    """The time for a reply, and for the outstanding confirms and deliveries after a measurement."""
    standby_scale: float = 1.0
    """The factor for the rate and the number of queues in the measurements with a standby."""
    settle_s: float = 10.0
    """The duration of the traffic that precedes a measurement with several queues, so that leaders can move."""

    @property
    def warmup_s(self) -> float:
        return self.seconds / 3


@dataclass(frozen=True)
class Workload:
    """Publishers and consumers of persistent messages, each on its own connection."""

    size: int = 1024
    queues: int = 1
    publishers: int = 1
    consumers: int = 1
    window: int = 500
    """Unconfirmed messages per publisher."""
    prefetch: int = 500
    acks_each: bool = False
    is_fanout: bool = False
    backlog: int = 0
    retains_queues: bool = False
    """Leave the queues and their backlog to the next point of a sweep."""
    arguments: Mapping[str, str | int | float] = field(default_factory=dict)
    properties: Sequence[bytes] = (PERSISTENT,)
    """The encoded properties that the messages have in turn."""


class Trial:
    """One measurement on one cluster. ``close`` closes its connections."""

    def __init__(
        self, deployment: Deployment, limits: Limits, queue_type: str = "quorum", run: int = 0
    ) -> None:
        self.run = run
        """The number of the run. It selects the nodes of the clients of a single queue."""
        self.deployment = deployment
        self.limits = limits
        self.queue_type = queue_type
        self._setup_deadline = time.monotonic() + limits.setup_s
        self._first_progress: dict[str, tuple[float, int]] = {}
        self._sockets = ExitStack()

    def close(self) -> None:
        self._sockets.close()

    def connect(self, node: int = 0) -> RawClient:
        return self.adopt(self.deployment.nodes[node % len(self.deployment.nodes)].connect())

    def adopt(self, client: RawClient) -> RawClient:
        """Give ``client`` the time limit for replies, and close it with the trial."""
        self._sockets.enter_context(client.socket).settimeout(self.limits.response_s)
        return client

    def first_node(self, queue: str) -> int:
        """Return the node of the first client of ``queue``. A load balancer gives each further one the next node.

        Three runs cover each position relative to the leader once, which three random choices would rarely do.
        """
        if not self.deployment.is_realistic:
            return 0
        return (self.deployment.leader_of(queue) + 1 + self.run) % len(self.deployment.nodes)

    @property
    def setup_remaining_s(self) -> float:
        return self._setup_deadline - time.monotonic()

    def check_setup_time(self, done: int, total: int, description: str) -> None:
        """Raise ``MeasurementError`` with the progress so far if the setup cannot finish within its time limit."""
        now = time.monotonic()
        if not done or description not in self._first_progress:
            self._first_progress[description] = now, done
        started_at, done_before = self._first_progress[description]
        elapsed_s = now - started_at
        remaining_s = self.setup_remaining_s
        is_too_slow = (
            elapsed_s >= MIN_FORECAST_S
            and (done - done_before) / elapsed_s * FORECAST_MARGIN * remaining_s < total - done
        )
        if done < total and (remaining_s <= 0 or is_too_slow):
            raise MeasurementError(
                f"{done:,} of {total:,} {description} after {elapsed_s:.0f} s, "
                f"too slow to finish {SETUP_TIMED_OUT} {self.limits.setup_s:g} s"
            )

    def declare(self, queues: Sequence[str], arguments: Mapping[str, object], first: int = 0) -> None:
        """Create the queues from index ``first`` on. In the best case, queue i is declared through node i."""
        arguments = {"x-queue-type": self.queue_type, **arguments}
        if self.deployment.is_realistic:
            for start in range(first, len(queues), IMPORT_BATCH_QUEUES):
                self.check_setup_time(start, len(queues), "queues imported")
                self.deployment.import_queues(queues[start : start + IMPORT_BATCH_QUEUES], arguments)
        else:
            self._declare_through_nodes(queues, arguments, first)

    def _declare_through_nodes(
        self, queues: Sequence[str], arguments: Mapping[str, object], first: int = 0
    ) -> None:
        table = encode_table(arguments)
        clients = [self.connect(at) for at in range(first, len(queues))[:DECLARING_CONNECTIONS]]
        for start in range(first, len(queues), DECLARING_CONNECTIONS):
            self.check_setup_time(start, len(queues), "queues declared")
            batch = list(zip(clients, queues[start : start + DECLARING_CONNECTIONS], strict=False))
            for client, queue in batch:
                client.socket.sendall(method(50, 10, b"\0\0" + short(queue) + b"\x02" + table))
            for client, _ in batch:
                client.expect(50, 11)

    @contextmanager
    def temporary_queues(self, count: int, arguments: Mapping[str, object]) -> Iterator[list[str]]:
        """Declare queues, and delete them after a success. After a failure, the cluster is discarded."""
        queues = [f"bench-{time.time_ns()}-{number}" for number in range(count)]
        self.declare(queues, arguments)
        yield queues
        self.close()
        self.delete(queues)

    def delete(self, queues: Sequence[str]) -> None:
        self._call_for_each(queues, 40)

    def purge(self, queues: Sequence[str]) -> None:
        self._call_for_each(queues, 30)

    def _call_for_each(self, queues: Sequence[str], method_id: int) -> None:
        """Call a method of the queue class without flags on each queue, over several connections."""
        clients = [self.connect() for _ in queues[:DECLARING_CONNECTIONS]]
        for start in range(0, len(queues), DECLARING_CONNECTIONS):
            batch = list(zip(clients, queues[start:], strict=False))
            for client, queue in batch:
                client.socket.sendall(method(50, method_id, b"\0\0" + short(queue) + b"\0"))
            for client, _ in batch:
                client.expect(50, method_id + 1)

    def take_imported_queues(self, first: int, count: int) -> list[str]:
        """Return ``count`` empty queues of a realistic cluster from index ``first`` on. Add the missing ones."""
        deployment = self.deployment
        if missing := [f"added-{number}" for number in range(len(deployment.imported_queues), first + count)]:
            # An import of thousands of queues takes too long. After the shuffle, the declaring nodes do not matter.
            self._declare_through_nodes(missing, {"x-queue-type": self.queue_type})
            deployment.imported_queues += random.Random(count).sample(missing, len(missing))
        queues = deployment.imported_queues[first : first + count]
        self.purge(sorted(deployment.used_queues.intersection(queues)))
        deployment.used_queues.update(queues)
        return queues

    def count_ready(self, queue: str, node: int = 0) -> int:
        client = self.connect(node)
        with client.socket:
            reply = client.call(50, 10, b"\0\0" + short(queue) + b"\x01" + long(b""), 50, 11)
        return int.from_bytes(reply[-8:-4])

    def wait_for_ready(self, queue: str, expected: range) -> None:
        """Raise ``MeasurementError`` unless the number of ready messages settles within ``expected``."""
        deadline = time.monotonic() + self.limits.response_s
        while (ready := self.count_ready(queue)) not in expected:
            if time.monotonic() > deadline:
                raise MeasurementError(f"the queue has {ready:,} messages instead of {expected.start:,}")
            time.sleep(0.1)


class CpuMeter:
    """Measures the CPU time of the load generator and of each node from its creation."""

    def __init__(self, deployment: Deployment) -> None:
        self._nodes = deployment.nodes
        self._nodes_s = [node.cpu_seconds() for node in self._nodes]
        self._own_s = time.process_time()
        self._started_at = time.perf_counter()

    def metrics(self, messages: float) -> Metrics:
        """Return the rate of ``messages`` and the CPU time for each, in total and by node, busiest first."""
        elapsed_s = time.perf_counter() - self._started_at
        own_s = time.process_time() - self._own_s
        if not messages:
            raise MeasurementError(f"no message was both confirmed and delivered in {elapsed_s:.1f} s")
        used_s = [node.cpu_seconds() - start for node, start in zip(self._nodes, self._nodes_s, strict=True)]
        return {
            "rate": messages / elapsed_s,
            "generator_cores": own_s / elapsed_s,
            "broker_cpu_us": sum(used_s) / messages * 1e6,
            **{f"node{at}_cpu_us": s / messages * 1e6 for at, s in enumerate(sorted(used_s)[::-1], 1)},
        }


def _share[T](items: Sequence[T], client: int, clients: int) -> Sequence[T]:
    """Return the items of one of ``clients`` clients. If there are more clients than items, they share items."""
    return items[client % len(items) :: clients]


def stagger[T](items: Sequence[T], nodes: int) -> list[T]:
    """Reorder ``items`` so that one in ``nodes`` keeps its node if the nodes take both orders in turn."""
    groups = [items[start : start + nodes] for start in range(0, len(items), nodes)]
    return [
        group[(at + shift) % len(group)] for shift, group in enumerate(groups, 1) for at in range(len(group))
    ]


class Traffic:
    """The connected clients of a workload.

    In the best case, a client uses the node through which its first queue was declared. On a realistic cluster, the
    clients use the nodes in turn. An imported queue has its clients on the same nodes in every measurement, like
    that of an application, because a leader that has followed its traffic does not move again for minutes.
    """

    def __init__(
        self, trial: Trial, workload: Workload, queues: Sequence[str], loop: Loop, has_messages: bool
    ) -> None:
        self._has_messages = has_messages
        self._trial = trial
        self._workload = workload
        self.loop = loop
        self._copies = len(queues) if workload.is_fanout else 1
        self._needs_settling = len(queues) > 1 and trial.deployment.is_realistic
        if workload.is_fanout:
            declaration = b"\0\0" + short(FANOUT_EXCHANGE) + short("fanout") + b"\x02" + long(b"")
            trial.connect().call(40, 10, declaration, 40, 11)
        is_realistic = trial.deployment.is_realistic
        first = trial.first_node(queues[0]) if len(queues) == 1 else 0
        consumed = stagger(queues, len(trial.deployment.nodes)) if is_realistic else queues
        for add, clients, ordered, start, role in (
            (self._add_publisher, workload.publishers, queues, first, "publishers"),
            (
                self._add_consumer,
                workload.consumers,
                consumed,
                first + 1 if len(queues) == 1 else first,
                "consumers",
            ),
        ):
            for number in range(clients):
                trial.check_setup_time(number, clients, f"{role} connected")
                add(
                    start + number if is_realistic else number % len(queues), _share(ordered, number, clients)
                )

    def _add_publisher(self, node: int, queues: Sequence[str]) -> None:
        workload = self._workload
        client = self._trial.connect(node)
        client.confirm()
        routes = [(FANOUT_EXCHANGE, "")] if workload.is_fanout else [("", queue) for queue in queues]
        targets = [(*route, properties) for route in routes for properties in workload.properties]
        self.loop.publishers.append(Publisher(self.loop, client.socket, targets, workload.size))

    def _add_consumer(self, node: int, queues: Sequence[str]) -> None:
        workload = self._workload
        client = self._trial.connect(node)
        client.call(60, 10, struct.pack(">IHB", 0, workload.prefetch, 0), 60, 11)
        for number, queue in enumerate(queues):
            self._trial.check_setup_time(number, len(queues), "consumers of a connection started")
            if workload.is_fanout:
                binding = short(queue) + short(FANOUT_EXCHANGE) + short("")
                client.call(50, 20, b"\0\0" + binding + b"\0" + long(b""), 50, 21)
            consume = b"\0\0" + short(queue) + short(str(number))
            if (
                self._has_messages
            ):  # No-wait, or the blocking client would read deliveries along with the reply.
                client.socket.sendall(method(60, 20, consume + b"\x08" + long(b"")))
            else:
                client.call(60, 20, consume + b"\0" + long(b""), 60, 21)
        consumer = Consumer(self.loop, client.socket, workload.size, acks_each=workload.acks_each)
        self.loop.consumers.append(consumer)

    def _take_warmup_s(self) -> float:
        """Return the length of the next warm-up. The first one with several queues is the settle phase."""
        limits = self._trial.limits
        needs_settling = self._needs_settling
        self._needs_settling = False
        return max(limits.warmup_s, limits.settle_s) if needs_settling else limits.warmup_s

    def saturate(self, warmup_s: float | None = None, seconds: float | None = None) -> Metrics:
        """Keep every publisher's window full. The rate is the lower of the confirm rate and the delivery rate."""
        loop = self.loop
        limits = self._trial.limits
        loop.set_window(self._workload.window)
        loop.run_for(self._take_warmup_s() if warmup_s is None else warmup_s)
        confirmed = loop.confirmed
        delivered = loop.delivered
        meter = CpuMeter(self._trial.deployment)
        loop.run_for(seconds or limits.seconds)
        # A stall lowers the rate. It is a failure only if it outlasts the time limit.
        loop.run_until(lambda: loop.confirmed > confirmed and loop.delivered > delivered, limits.response_s)
        metrics = meter.metrics(min(loop.confirmed - confirmed, (loop.delivered - delivered) / self._copies))
        self.finish()
        return metrics

    def pace(self, rate: float, min_samples: int = 1) -> Metrics:
        """Publish ``rate`` messages per second, and return the times from a publish to its confirm and delivery."""
        loop = self.loop
        limits = self._trial.limits
        loop.confirms.clear()
        loop.deliveries.clear()
        warmup = int(rate * self._take_warmup_s())
        count = max(min_samples, int(rate * limits.seconds))
        loop.run_paced(rate, warmup, warmup_start_ns := time.perf_counter_ns())
        start_ns = warmup_start_ns + round(warmup * NS_PER_S / rate)
        meter = CpuMeter(self._trial.deployment)
        lags_ns = loop.run_paced(rate, count, start_ns)
        metrics = meter.metrics(count) | {
            "latency_samples": count,
            "send_lag_p50_ms": statistics.median(lags_ns) / 1e6,
        }
        self.finish()
        # Behind a backlog, the delivered messages are older than this measurement.
        events = {"confirm": loop.confirms} | ({} if loop.holds_backlog else {"delivery": loop.deliveries})
        for name, batches in events.items():
            latencies_ns = sorted(at - due for at, batch in batches for due in batch if due >= start_ns)
            metrics[f"{name}_p50_ms"] = percentile(latencies_ns, 0.5) / 1e6
            metrics[f"{name}_p99_ms"] = percentile(latencies_ns, 0.99) / 1e6
        return metrics

    def finish(self) -> None:
        """Stop publishing, and verify that every message is confirmed, and delivered once from each queue."""
        loop = self.loop
        timeout_s = self._trial.limits.response_s
        loop.set_window(0)
        expected = loop.published * self._copies if loop.consumers else 0
        if loop.holds_backlog:  # A full prefetch window shows that the broker has processed every ack.
            expected += self._workload.prefetch
        if not loop.run_until(
            lambda: loop.confirmed == loop.published and loop.delivered >= expected, timeout_s
        ):
            raise MeasurementError(
                f"{loop.confirmed:,} of {loop.published:,} confirms and {loop.delivered:,} of {expected:,} "
                f"deliveries had arrived {timeout_s:g} s after the last publish"
            )
        checksum = loop.published_checksum * self._copies
        is_intact = (loop.delivered, loop.delivered_checksum) == (expected, checksum)
        if loop.consumers and not loop.holds_backlog and not is_intact:
            raise MeasurementError(
                f"the {loop.delivered:,} deliveries are not the {expected:,} expected messages"
            )


@contextmanager
def connect_traffic(
    trial: Trial, workload: Workload, queues: Sequence[str], *, has_messages: bool = False
) -> Iterator[Traffic]:
    """Connect the clients of ``workload``. Pass ``has_messages`` if the queues are not empty."""
    loop = Loop(holds_backlog=bool(workload.backlog))
    gc.disable()  # A collection would pause the generator and appear as the broker's latency.
    try:
        with closing(loop.epoll):
            yield Traffic(trial, workload, queues, loop, has_messages)
    finally:
        gc.enable()


def fill(trial: Trial, queue: str, count: int, size: int, properties: bytes = PERSISTENT) -> None:
    """Publish to ``queue`` until it has ``count`` messages."""
    present = trial.count_ready(queue)
    with connect_traffic(trial, Workload(size, consumers=0, properties=[properties]), [queue]) as traffic:
        loop = traffic.loop
        while (missing := count - present - loop.published) > 0:
            trial.check_setup_time(present + loop.confirmed, count, "messages stored")
            if loop.published - loop.confirmed <= FILL_WINDOW // 2:
                loop.publishers[0].publish(min(missing, FILL_WINDOW // 2), 0)
            else:
                loop.poll(1)
            loop.confirms.clear()
        traffic.finish()


@contextmanager
def queues_for(trial: Trial, workload: Workload) -> Iterator[list[str]]:
    """Provide the queues of ``workload``. On a realistic cluster, a group of queues has had its failover."""
    if trial.deployment.is_realistic and workload.queues > 1:
        # A fan-out has its publisher on another node than most of the other rows' queues, so it has its own.
        first = INITIAL_QUEUES - workload.queues if workload.is_fanout else 0
        yield trial.take_imported_queues(first, workload.queues)
        return
    if not workload.retains_queues:
        with trial.temporary_queues(workload.queues, workload.arguments) as queues:
            yield queues
        return
    queues = [f"{RETAINED_PREFIX}-{number}" for number in range(workload.queues)]
    trial.declare(queues, workload.arguments, first=trial.deployment.retained_queues)
    trial.deployment.retained_queues = len(queues)
    yield queues


def measure_traffic(
    trial: Trial,
    workload: Workload,
    *,
    saturates: bool = True,
    paced_rate: float | None = None,
    min_samples: int = 1,
) -> Metrics:
    """Measure the latency at ``paced_rate``, if given, and the max throughput, if ``saturates``."""
    metrics: Metrics = {}
    with queues_for(trial, workload) as queues:
        if workload.backlog:
            fill(trial, queues[0], workload.backlog, workload.size)
        with connect_traffic(trial, workload, queues, has_messages=bool(workload.backlog)) as traffic:
            if paced_rate:
                metrics |= traffic.pace(paced_rate, min_samples)
            if saturates:
                metrics |= traffic.saturate()
        if workload.is_fanout:
            trial.connect().call(40, 20, b"\0\0" + short(FANOUT_EXCHANGE) + b"\0", 40, 21)
        if workload.backlog:
            trial.close()
            trial.wait_for_ready(queues[0], range(workload.backlog, workload.backlog + 1))
    if trial.deployment.round_trip_ms:
        metrics["round_trip_ms"] = trial.deployment.round_trip_ms
    return metrics


def measure_recovery(trial: Trial, workload: Workload) -> Metrics:
    """Compare the max throughput before a node is killed with that after its return. All clients reconnect."""
    limits = trial.limits
    with queues_for(trial, workload) as queues:
        with connect_traffic(trial, workload, queues) as traffic:
            before = traffic.saturate(seconds=RECOVERY_PHASES * limits.seconds)["rate"]
        trial.close()
        trial.deployment.kill_and_restart(1)
        measure_at = time.monotonic() + RECOVERY_SETTLE_PHASES * limits.settle_s
        with closing(Trial(trial.deployment, limits, run=trial.run)) as later:
            later.purge(queues)
            with connect_traffic(later, workload, queues) as traffic:
                after = traffic.saturate(measure_at - time.monotonic(), RECOVERY_PHASES * limits.seconds)[
                    "rate"
                ]
    return {"relative_percent": 100 * after / before, "before_rate": before, "after_rate": after}


def measure_queue_churn(trial: Trial) -> Metrics:
    """Declare a server-named exclusive queue, consume, publish, receive and delete it, one after another."""
    client = trial.connect(trial.run)
    body = b"x" * 1024

    def churn(seconds: float) -> int:
        count = 0
        deadline = time.perf_counter() + seconds
        while time.perf_counter() < deadline:
            reply = client.call(50, 10, b"\0\0" + short("") + b"\x04" + long(b""), 50, 11)
            queue = reply[1 : 1 + reply[0]].decode()
            # The consumer acknowledges nothing (no-ack), and has a new tag because it is never canceled.
            client.call(60, 20, b"\0\0" + short(queue) + short(queue) + b"\x02" + long(b""), 60, 21)
            client.socket.sendall(client.publish_frames(queue, body, persistent=False))
            if client.receive() != body:
                raise MeasurementError("an exclusive queue delivered another message than the published one")
            client.call(50, 40, b"\0\0" + short(queue) + b"\0", 50, 41)
            count += 1
        return count

    churn(trial.limits.warmup_s)
    meter = CpuMeter(trial.deployment)
    return meter.metrics(churn(trial.limits.seconds))


def measure_outage(trial: Trial) -> Metrics:
    """Freeze the leader's node with SIGSTOP, and return the longest wait for a confirm on another node."""
    queue = "outage"
    trial.declare([queue], {})
    leader = trial.deployment.leader_of(queue)
    client = trial.connect(leader + 1)
    client.confirm()
    message = client.publish_frames(queue, b"x" * 1024)
    waits_s = []

    def publish_for(seconds: float) -> None:
        deadline = time.perf_counter() + seconds
        while (sent_at := time.perf_counter()) < deadline:
            client.socket.sendall(message)
            client.expect(60, 80)
            waits_s.append(time.perf_counter() - sent_at)

    publish_for(trial.limits.seconds)
    before = len(waits_s)
    trial.deployment.nodes[leader].send_signal(signal.SIGSTOP)
    publish_for(trial.limits.seconds)
    trial.deployment.nodes[leader].send_signal(signal.SIGCONT)
    trial.deployment.wait_until_ready()
    # A broker may store the message that was in flight twice.
    trial.wait_for_ready(queue, range(len(waits_s), len(waits_s) + 2))
    return {"outage_ms": max(waits_s[before:]) * 1000}


def measure_disk(limits: Limits, size: int, replicas: int) -> Metrics:
    """Return the messages per second that the disk can store if each replica only appends and syncs."""
    block = os.urandom(DISK_WRITE_BYTES)
    started_at = time.perf_counter()

    def append(_replica: int) -> tuple[int, float]:
        with tempfile.TemporaryFile() as file:
            while time.perf_counter() - started_at < limits.seconds:
                file.write(block)
                file.flush()
                os.fdatasync(file)
            return file.tell(), time.perf_counter() - started_at

    with ThreadPoolExecutor(replicas) as threads:
        written_bytes, elapsed_s = zip(*threads.map(append, range(replicas)), strict=True)
    return {"rate": sum(written_bytes) / replicas / size / max(elapsed_s)}
