"""MQTT: the memory of idle connections, the reconnection of persistent sessions, and QoS 1 throughput."""

from __future__ import annotations

import selectors
import shutil
import signal
import socket
import subprocess
import tempfile
import time
from collections.abc import Iterator, Sequence
from contextlib import ExitStack, contextmanager, suppress
from functools import partial
from pathlib import Path
from typing import Final

from brokers.embedded.supervisor.child import PROJECT_ROOT, terminate_with_parent
from tests.bench import idle
from tests.bench.deployments import MQTT_PREFETCH, Deployment, Node
from tests.bench.load import MeasurementError
from tests.bench.processes import resident_mb
from tests.bench.results import Metrics
from tests.bench.workloads import CpuMeter, Trial
from tests.cluster.harness import free_port
from tests.timeouts import until

SESSIONS = 10_000
MAX_HANDSHAKES: Final = 100
"""Clients that connect at the same time. More would overflow a listen backlog and measure TCP's retries."""
WINDOW: Final = 500
MESSAGE_BYTES: Final = 1024
MOSQUITTO_PROGRAM: Final = shutil.which("mosquitto", path=PROJECT_ROOT / ".venv/mosquitto/sbin")

_CONNACK = 2
_PUBLISH = 3
_PUBACK = 4
_SUBACK = 9


@contextmanager
def with_mosquitto(_broker: str) -> Iterator[Deployment]:
    with (
        tempfile.TemporaryDirectory(prefix="bench-") as home,
        _run_mosquitto(Path(home), free_port()) as node,
    ):
        yield Deployment([node])


@contextmanager
def _run_mosquitto(home: Path, port: int) -> Iterator[Node]:
    """Run Mosquitto without persistence: even with it, an acknowledgement does not wait for the disk."""
    config = home / "mosquitto.conf"
    config.write_text(
        f"listener {port} 127.0.0.1\nallow_anonymous true\nlog_dest none\n"
        f"max_inflight_messages {MQTT_PREFETCH}\nmax_queued_messages 0\nset_tcp_nodelay true\n"
    )
    command = [str(MOSQUITTO_PROGRAM), "-c", str(config)]
    with subprocess.Popen(command, preexec_fn=terminate_with_parent()) as process:
        try:
            until(partial(_is_listening, port), "Mosquitto accepts connections")
            yield Node(port, lambda: [process.pid], mqtt_port=port)
        finally:
            process.kill()


def _is_listening(port: int) -> bool:
    with socket.socket() as probe:
        return probe.connect_ex(("127.0.0.1", port)) == 0


def _text(value: str) -> bytes:
    return len(value).to_bytes(2) + value.encode()


def _packet(first_byte: int, content: bytes) -> bytes:
    size = len(content)
    return bytes((first_byte, size) if size < 128 else (first_byte, size & 127 | 128, size >> 7)) + content


def _subscribe(name: str) -> bytes:
    return _packet(0x82, b"\0\1" + _text(f"devices/{name}") + b"\1")


def _publish(name: str, packet_id: int, body: bytes) -> bytes:
    return _packet(0x32, _text(f"devices/{name}") + packet_id.to_bytes(2) + body)


class MqttClient:
    """An MQTT 3.1.1 client for packets below 16 KiB. It acknowledges deliveries, and counts packets by type."""

    __slots__ = ("_rest", "counts", "has_session", "socket")

    def __init__(self, port: int, name: str, *, is_persistent: bool) -> None:
        self.socket = socket.create_connection(("127.0.0.1", port))
        self.socket.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        self.counts = [0] * 16
        self.has_session = False
        self._rest = b""
        flags = b"\x04" + (b"\x00" if is_persistent else b"\x02") + (600).to_bytes(2)
        self.socket.sendall(_packet(0x10, _text("MQTT") + flags + _text(name)))

    def read(self) -> None:
        if not (received := self.socket.recv(1 << 20)):
            raise MeasurementError("the broker has closed a connection")
        data = self._rest + received
        at = 0
        acks = []
        while at + 3 <= len(data):
            size, start = (
                (data[at + 1], at + 2)
                if data[at + 1] < 128
                else (data[at + 1] & 127 | data[at + 2] << 7, at + 3)
            )
            if start + size > len(data):
                break
            kind = data[at] >> 4
            self.counts[kind] += 1
            if kind == _PUBLISH:
                id_at = start + 2 + data[start + 1]
                acks.append(b"\x40\x02" + data[id_at : id_at + 2])
            elif kind in (_CONNACK, _SUBACK) and (code := data[start + size - 1]) != (kind == _SUBACK):
                raise MeasurementError(f"the broker has refused a request with the code {code}")
            elif kind == _CONNACK:
                self.has_session = bool(data[start])
            at = start + size
        self._rest = data[at:]
        if acks:
            self.socket.sendall(b"".join(acks))


class Clients(ExitStack):
    """The connections of one measurement."""

    def __init__(self, trial: Trial) -> None:
        super().__init__()
        self._trial = trial
        self._selector = self.enter_context(selectors.DefaultSelector())

    def connect(self, node: int, name: str, *, is_persistent: bool) -> MqttClient:
        nodes = self._trial.deployment.nodes
        client = MqttClient(nodes[node % len(nodes)].mqtt_port, name, is_persistent=is_persistent)
        self._selector.register(self.enter_context(client.socket), selectors.EVENT_READ, client)
        return client

    def poll(self) -> None:
        if not (events := self._selector.select(self._trial.limits.response_s)):
            raise TimeoutError
        for key, _ in events:
            key.data.read()

    def wait_for(self, clients: Sequence[MqttClient], kind: int) -> None:
        for client in clients:
            while not client.counts[kind]:
                self.poll()

    def connect_all(self, count: int, nodes: Sequence[int], *, is_persistent: bool) -> list[MqttClient]:
        clients: list[MqttClient] = []
        for number in range(count):
            self.wait_for(clients[-MAX_HANDSHAKES : 1 - MAX_HANDSHAKES], _CONNACK)
            self._trial.check_setup_time(number, count, f"clients connected to nodes {nodes}")
            clients.append(
                self.connect(nodes[number % len(nodes)], f"d{number}", is_persistent=is_persistent)
            )
        self.wait_for(clients, _CONNACK)
        return clients

    def subscribe_all(self, clients: Sequence[MqttClient]) -> None:
        for number, client in enumerate(clients):
            if number >= MAX_HANDSHAKES:
                self.wait_for([clients[number - MAX_HANDSHAKES]], _SUBACK)
            self._trial.check_setup_time(number, len(clients), "clients subscribed")
            client.socket.sendall(_subscribe(f"d{number}"))
        self.wait_for(clients, _SUBACK)


def _resident_kb(node: Node) -> float:
    total_mb = 0
    for pid in node.pids:
        with suppress(OSError):  # A helper process has exited.
            total_mb += resident_mb(pid)
    return 1000 * total_mb


def measure_idle(trial: Trial) -> Metrics:
    """Measure one node's memory for each idle client, before and after each has subscribed to its own topic."""
    count = idle.count_connections()
    node = trial.deployment.nodes[0]
    before_kb = _resident_kb(node)
    with Clients(trial) as pool:
        clients = pool.connect_all(count, [0], is_persistent=False)
        metrics = {"connection_kb": (_resident_kb(node) - before_kb) / count, "connection_count": count}
        pool.subscribe_all(clients)
        trial.deployment.wait_until_balanced()
        metrics |= idle.measure_cpu(trial)
        return metrics | {"subscriber_kb": (_resident_kb(node) - before_kb) / count}


def _count_elections(deployment: Deployment) -> int:
    """Return the number of elections that all nodes of mqconsole but the first have started."""
    if (cluster := deployment.cluster) is None:
        return 0
    # BuildCluster.snapshot would fail, because the first node has been killed.
    snapshots = {name: cluster.control.call("snapshot", node=name) for name in cluster.names[1:]}
    rows = (row for name, snapshot in snapshots.items() for row in snapshot["nodes"] if row["name"] == name)
    return sum(row["elections"] for row in rows)


def measure_reconnect(trial: Trial) -> Metrics:
    """Kill the node of all sessions. Measure until each has resumed on another node, and has received a message."""
    deployment = trial.deployment
    with Clients(trial) as pool:
        pool.subscribe_all(pool.connect_all(SESSIONS, [0], is_persistent=True))
        deployment.wait_until_balanced()  # A transfer of leadership is an election too.
        elections_before = _count_elections(deployment)
        started_at = time.monotonic()
        deployment.nodes[0].send_signal(signal.SIGKILL)
    with Clients(trial) as pool:
        clients = pool.connect_all(SESSIONS, [1, 2], is_persistent=True)
        reconnect_ms = 1000 * (time.monotonic() - started_at)
        if lost := sum(not client.has_session for client in clients):
            raise MeasurementError(f"{lost:,} of {SESSIONS:,} sessions were lost")
        publisher = pool.connect(1, "publisher", is_persistent=False)
        pool.wait_for([publisher], _CONNACK)
        for number in range(SESSIONS):
            while number - publisher.counts[_PUBACK] >= WINDOW:
                pool.poll()
            publisher.socket.sendall(_publish(f"d{number}", number + 1, b"resumed"))
        pool.wait_for(clients, _PUBLISH)
        metrics = {"reconnect_ms": reconnect_ms, "delivery_ms": 1000 * (time.monotonic() - started_at)}
    if deployment.cluster is not None:
        metrics["started_election_count"] = _count_elections(deployment) - elections_before
    return metrics


def measure_throughput(trial: Trial) -> Metrics:
    """Measure QoS 1 messages from one publisher to one persistent session, up to their delivery."""
    name = f"throughput{time.time_ns()}"
    limits = trial.limits
    node = trial.run
    with Clients(trial) as pool:
        subscriber = pool.connect(node, name, is_persistent=True)
        publisher = pool.connect(
            node + 1 if trial.deployment.is_realistic else node, "p", is_persistent=False
        )
        pool.wait_for([subscriber, publisher], _CONNACK)
        subscriber.socket.sendall(_subscribe(name))
        pool.wait_for([subscriber], _SUBACK)
        packets = [_publish(name, packet_id, bytes(MESSAGE_BYTES)) for packet_id in range(1, 4 * WINDOW + 1)]
        sent = 0

        def run(seconds: float) -> None:
            nonlocal sent
            deadline = time.monotonic() + seconds
            while time.monotonic() < deadline:
                # The backlog is bounded too, or the publisher would outrun the subscriber.
                end = min(publisher.counts[_PUBACK] + WINDOW, subscriber.counts[_PUBLISH] + 4 * WINDOW)
                publisher.socket.sendall(b"".join([packets[at % len(packets)] for at in range(sent, end)]))
                sent = end
                pool.poll()

        run(limits.warmup_s)
        before = subscriber.counts[_PUBLISH]
        meter = CpuMeter(trial.deployment)
        run(limits.seconds)
        metrics = meter.metrics(subscriber.counts[_PUBLISH] - before)
        while min(subscriber.counts[_PUBLISH], publisher.counts[_PUBACK]) < sent:
            pool.poll()
        if subscriber.counts[_PUBLISH] != sent:
            raise MeasurementError(
                f"{subscriber.counts[_PUBLISH]:,} deliveries are not the {sent:,} expected"
            )
    return metrics
