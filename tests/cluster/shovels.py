"""Shovel scenarios that run with either broker as the source, the destination and the shovel's host."""

from __future__ import annotations

import selectors
import socket
import threading
import uuid
from collections.abc import Iterable, Iterator
from contextlib import ExitStack, contextmanager, suppress
from itertools import islice
from math import inf
from typing import Any

import pika
import pytest
from pika.adapters.blocking_connection import BlockingChannel

from brokers.embedded.engine.control import api
from brokers.embedded.engine.control.link_rows import LinkRow
from tests.cluster.clients import count
from tests.cluster.harness import Cluster
from tests.timeouts import WAIT_TIMEOUT_S, until

PREFETCH = 20
FULL_AT_TWO = {"x-max-length": 2, "x-overflow": "reject-publish"}


def uri_of(port: int) -> str:
    return f"amqp://guest:guest@127.0.0.1:{port}"


class Queue:
    """A queue with a unique name. Each call uses a new connection, so that it survives failures."""

    def __init__(self, port: int, *, is_local: bool = False) -> None:
        self.name = uuid.uuid4().hex
        self.port = port
        self.uri = "amqp://" if is_local else uri_of(port)

    @contextmanager
    def channel(self) -> Iterator[BlockingChannel]:
        parameters = pika.ConnectionParameters(
            "127.0.0.1", self.port, heartbeat=0, socket_timeout=WAIT_TIMEOUT_S, stack_timeout=WAIT_TIMEOUT_S
        )
        with pika.BlockingConnection(parameters) as connection:
            yield connection.channel()

    def declare(self, arguments: dict[str, Any] | None = None) -> None:
        with self.channel() as channel:
            channel.queue_declare(self.name, durable=True, arguments=arguments)

    def publish(self, numbers: Iterable[int], exchange: str = "", size: int = 0, **properties: Any) -> None:
        with self.channel() as channel:
            channel.confirm_delivery()
            for number in numbers:
                body = str(number).ljust(size).encode()
                channel.basic_publish(
                    exchange, self.name, body, pika.BasicProperties(delivery_mode=2, **properties)
                )

    def count(self) -> int:
        with self.channel() as channel:
            return count(channel, self.name)

    def wait_for(self, length: int) -> None:
        until(lambda: self.count() == length, f"the queue has {length} messages")

    def receive(self, length: int) -> list[Any]:
        """Consume the queue's last ``length`` messages, and return the method, properties and body of each."""
        with self.channel() as channel:
            return list(
                islice(channel.consume(self.name, auto_ack=True, inactivity_timeout=WAIT_TIMEOUT_S), length)
            )

    def take(self, length: int | None = None) -> list[int]:
        return [int(body) for _, _, body in self.receive(self.count() if length is None else length)]

    def take_all_of(self, total: int, max_duplicates: int) -> None:
        received: list[int] = []

        def is_complete() -> bool:
            with self.channel() as channel:
                while (body := channel.basic_get(self.name, auto_ack=True)[2]) is not None:
                    received.append(int(body))
            return set(received) == set(range(total))

        until(is_complete, f"all {total} messages have arrived")
        assert len(received) <= total + max_duplicates


class Bottleneck:
    """A TCP proxy that stalls after ``budget`` bytes, so that a fault always hits a transfer in progress."""

    def __init__(self, port: int, budget: float) -> None:
        self.budget = budget
        self._port = port
        self._listener = socket.create_server(("127.0.0.1", 0))
        self.uri = uri_of(self._listener.getsockname()[1]) + "?heartbeat=600"
        self._stalled: list[socket.socket] = []
        self._cut_count = 0
        self._is_closed = False
        self._thread = threading.Thread(target=self._run, daemon=True)
        self._thread.start()

    def _run(self) -> None:
        with selectors.DefaultSelector() as selector, ExitStack() as sockets:
            selector.register(sockets.enter_context(self._listener), selectors.EVENT_READ)
            while not self._is_closed:
                for key, _ in selector.select(0.05):
                    if key.data is not None:
                        if not self._relay(*key.data):
                            selector.unregister(key.fileobj)
                        continue
                    client = sockets.enter_context(self._listener.accept()[0])
                    try:
                        server = sockets.enter_context(socket.create_connection(("127.0.0.1", self._port)))
                    except OSError:
                        client.close()
                        continue
                    for pair in ((client, server), (server, client)):
                        pair[0].setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
                        selector.register(pair[0], selectors.EVENT_READ, pair)

    def _relay(self, source: socket.socket, target: socket.socket) -> bool:
        with suppress(OSError):
            if data := source.recv(4096):
                if source not in self._stalled:
                    self.budget -= len(data)
                    if self.budget < 0:
                        self.budget = inf
                        self._stalled += [source, target]
                    else:
                        target.sendall(data)
                return True
        with suppress(OSError):
            target.shutdown(socket.SHUT_RDWR)
        return False

    def wait_until_stalled(self) -> None:
        until(lambda: self._stalled[self._cut_count :], "the transfer has stalled")

    def cut(self, next_budget: float = inf) -> None:
        self.wait_until_stalled()
        stalled = self._stalled[-2]
        self._cut_count = len(self._stalled)
        self.budget = next_budget
        stalled.shutdown(socket.SHUT_RDWR)

    def close(self) -> None:
        self._is_closed = True
        self._thread.join()


class Shovel:
    """A shovel of an embedded cluster between two queues. ``close`` deletes it."""

    def __init__(self, host: Cluster, source: Queue, destination: Queue) -> None:
        self.host = host
        self.source = source
        self.destination = destination
        self.name = source.name
        self.node: str | None = None
        """The node to ask for the status."""
        self._cleanup = ExitStack()

    def build_value(self, **settings: object) -> dict[str, object]:
        defaults = {
            **{"src_uri": self.source.uri, "src_queue": self.source.name, "src_prefetch_count": PREFETCH},
            **{"dest_uri": self.destination.uri, "dest_queue": self.destination.name, "reconnect_delay": 0.1},
        }
        return {
            key.replace("_", "-"): item for key, item in (defaults | settings).items() if item is not None
        }

    def define(self, **settings: object) -> None:
        value = self.build_value(**settings)
        self.host.control.send(api.SetParameter(component="shovel", name=self.name, value=value))

    def pause(self, on: bool = True) -> None:
        self.host.control.send(api.PauseLink(component="shovel", name=self.name, on=on))
        self.wait_for("paused" if on else "running")

    def delete(self) -> None:
        self.host.control.send(api.DeleteParameter(component="shovel", name=self.name))

    def status(self) -> LinkRow | None:
        rows = self.host.control.send(api.ListLinks(), node=self.node)
        return next((row for row in rows if row.name == self.name), None)

    def exists(self) -> bool:
        return self.status() is not None

    def wait_for(self, state: str, error: str = "") -> LinkRow:
        def find() -> LinkRow | None:
            row = self.status()
            return row if row and row.node and row.state == state and error in row.error else None

        return self.host.wait_for(find, f"the shovel is {state} {error}")

    def fill(self, total: int, size: int = 0) -> None:
        self.source.declare()
        self.destination.declare()
        self.source.publish(range(total), size=size)

    def throttle(self, queue: Queue) -> Bottleneck:
        """Route one end through a proxy that stalls after about 50 messages of 1,000 bytes."""
        proxy = Bottleneck(queue.port, 60_000)
        self._cleanup.callback(proxy.close)
        queue.uri = proxy.uri
        return proxy

    def close(self) -> None:
        with self._cleanup:
            if self.exists():
                self.delete()


class CommonScenarios:
    """The behavior that RabbitMQ's shovel shares. Subclasses provide the fixture ``shovel``."""

    @pytest.mark.parametrize("mode", ["on-confirm", "on-publish", "no-ack"])
    def test_messages_arrive_in_order(self, shovel: Shovel, mode: str) -> None:
        shovel.fill(50)
        shovel.source.publish([50], size=3 << 20)
        shovel.define(ack_mode=mode)
        assert shovel.destination.take(51) == list(range(51))

    def test_properties_and_forward_headers(self, shovel: Shovel) -> None:
        shovel.fill(0)
        shovel.source.publish([1], headers={"a": 1}, expiration="9000000", user_id="guest", app_id="old")
        shovel.define(
            dest_add_forward_headers=True,
            dest_add_timestamp_header=True,
            dest_publish_properties={"app_id": "new"},
        )
        [(_, properties, _)] = shovel.destination.receive(1)
        assert properties.expiration == "9000000"
        assert properties.user_id == "guest"
        assert properties.app_id == "new"
        assert properties.headers.keys() >= {"a", "x-shovelled-timestamp"}
        [hop] = properties.headers["x-shovelled"]
        assert hop["shovel-name"] == shovel.name
        assert hop["src-queue"] == shovel.source.name
        assert "guest" not in hop["src-uri"] + hop["dest-uri"]

    @pytest.mark.parametrize(("limit", "moved"), [(0, 0), (33, 33), ("queue-length", 50)])
    def test_delete_after(self, shovel: Shovel, limit: object, moved: int) -> None:
        shovel.fill(50)
        shovel.define(src_delete_after=limit)
        until(lambda: not shovel.exists(), "the shovel has deleted itself")
        shovel.source.wait_for(50 - moved)
        assert shovel.destination.take() == list(range(moved))

    @pytest.mark.parametrize("end", ["source", "destination"])
    def test_cut_connection(self, shovel: Shovel, end: str) -> None:
        shovel.fill(100, 1000)
        proxy = shovel.throttle(getattr(shovel, end))
        shovel.define()
        proxy.cut()
        shovel.destination.take_all_of(100, PREFETCH)


class BasicScenarios(CommonScenarios):
    """Adds the guarantees that only this broker's shovel gives."""

    def test_full_destination_keeps_the_order_and_the_delivery_limit(self, shovel: Shovel) -> None:
        shovel.source.declare({"x-queue-type": "quorum", "x-delivery-limit": 1})
        shovel.source.publish(range(10))
        shovel.define(dest_queue_args=FULL_AT_TWO)
        shovel.wait_for("blocked", "full")
        assert shovel.destination.take(10) == list(range(10))
        shovel.wait_for("running")

    @pytest.mark.parametrize("headers", [None, {"x-delay": 5}])
    def test_unroutable_messages_wait_for_a_binding(self, shovel: Shovel, headers: object) -> None:
        shovel.fill(0)
        shovel.source.publish(range(10), headers=headers)
        shovel.define(dest_queue=None, dest_exchange="amq.direct")
        shovel.wait_for("blocked", "unroutable")
        with shovel.destination.channel() as channel:
            channel.queue_bind(shovel.destination.name, "amq.direct", shovel.source.name)
        assert shovel.destination.take(10) == list(range(10))

    def test_stream_resumes_at_its_offset(self, shovel: Shovel) -> None:
        shovel.source.declare({"x-queue-type": "stream"})
        shovel.destination.declare()
        shovel.source.publish(range(30))
        shovel.define(src_consumer_args={"x-stream-offset": "first"})
        assert shovel.destination.take(30) == list(range(30))
        until(lambda: shovel.wait_for("running").unacked == 0, "the progress is saved")
        shovel.pause()
        shovel.source.publish([30])
        shovel.pause(False)
        assert shovel.destination.take(1) == [30]


class ResumptionScenarios:
    """Further guarantees of this broker's shovel after a pause or a lost connection."""

    @pytest.mark.parametrize("length", [1, 9])
    def test_recreated_stream_is_read_from_the_start(self, shovel: Shovel, length: int) -> None:
        shovel.source.declare({"x-queue-type": "stream"})
        shovel.destination.declare()
        shovel.source.publish(range(5))
        shovel.define(src_uri=uri_of(shovel.source.port), src_consumer_args={"x-stream-offset": "first"})
        assert "x-stream-cursor" not in shovel.destination.receive(5)[0][1].headers
        until(lambda: (row := shovel.wait_for("running")).forwarded and not row.unacked, "it is saved")
        shovel.pause()
        with shovel.source.channel() as channel:
            channel.queue_delete(shovel.source.name)
        shovel.source.declare({"x-queue-type": "stream"})
        shovel.source.publish(range(10, 10 + length))
        shovel.pause(False)
        assert shovel.destination.take(length) == list(range(10, 10 + length))
        until(lambda: "instead of 5" in shovel.wait_for("running").error, "the status reports it")

    def test_remote_stream_without_an_offset_skips_nothing(self, shovel: Shovel) -> None:
        shovel.source.declare({"x-queue-type": "stream"})
        shovel.define(src_uri=uri_of(shovel.source.port))
        shovel.wait_for("running")
        for number in range(2):
            shovel.pause()
            shovel.source.publish([number])
            shovel.pause(False)
            assert shovel.destination.take(1) == [number]
            until(lambda: (row := shovel.wait_for("running")).forwarded and not row.unacked, "it is saved")

    @pytest.mark.slow
    @pytest.mark.parametrize(("start", "expected"), [("next", [3]), ("last", [2, 3]), ("1h", [0, 1, 2, 3])])
    def test_relative_start_in_a_remote_stream(self, shovel: Shovel, start: str, expected: list[int]) -> None:
        shovel.source.declare({"x-queue-type": "stream"})
        for number in range(3):  # RabbitMQ's "last" is the last batch.
            shovel.source.publish([number])
        until(lambda: shovel.source.count(), "the stream's messages are counted")
        shovel.define(src_uri=uri_of(shovel.source.port), src_consumer_args={"x-stream-offset": start})
        shovel.wait_for("running")
        assert shovel.destination.take(len(expected) - 1) == expected[:-1]
        until(lambda: not shovel.wait_for("running").unacked, "the progress is saved")
        shovel.pause()
        shovel.source.publish([3])
        shovel.pause(False)
        assert shovel.destination.take(1) == [3]

    def test_flapping_source_does_not_reach_the_delivery_limit(self, shovel: Shovel) -> None:
        shovel.source.declare({"x-queue-type": "quorum", "x-delivery-limit": 9})
        shovel.destination.declare()
        shovel.source.publish(range(200), size=4000)
        proxy = shovel.throttle(shovel.source)
        shovel.define(src_prefetch_count=200)
        for budget in [60_000] * 11 + [inf]:
            proxy.cut(budget)
        shovel.source.publish(range(200, 420))  # These let the shovel restore its prefetch.
        shovel.destination.take_all_of(420, 200)

    def test_exchange_source_collects_messages_while_disconnected(self, shovel: Shovel) -> None:
        shovel.define(src_queue=None, src_exchange="amq.topic", src_exchange_key=shovel.source.name)
        shovel.wait_for("running")
        shovel.pause()
        shovel.source.publish(range(5), "amq.topic")
        shovel.pause(False)
        assert shovel.destination.take(5) == list(range(5))

    @pytest.mark.parametrize("end", ["source", "destination"])
    def test_delete_after_is_exact_across_a_reconnect(self, shovel: Shovel, end: str) -> None:
        shovel.fill(100, 1000)
        proxy = shovel.throttle(getattr(shovel, end))
        shovel.define(src_delete_after=90)
        proxy.cut()
        until(lambda: not shovel.exists(), "the shovel has deleted itself")
        shovel.source.wait_for(10)
        assert sorted([*set(shovel.destination.take()), *shovel.source.take()]) == list(range(100))


class Scenarios(BasicScenarios, ResumptionScenarios):
    """All scenarios of this broker's shovel."""
