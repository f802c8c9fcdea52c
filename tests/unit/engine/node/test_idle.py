"""Idle connections and queues cost a node almost nothing, and their timeouts and statistics stay correct."""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from dataclasses import replace
from functools import partial
from typing import Any
from unittest.mock import Mock

import pytest

from brokers.embedded.engine.control import rows
from brokers.embedded.engine.core.amqp import methods as m
from brokers.embedded.engine.core.amqp.frames import HEARTBEAT, method_frame
from brokers.embedded.engine.core.amqp.translation import FrontEnd, TranslatedConnection
from brokers.embedded.engine.management import cluster_view, peer_reports, queue_stats
from brokers.embedded.engine.node.cluster.snapshots import SNAPSHOT_DELAY_S
from brokers.embedded.engine.node.listeners import stomp
from brokers.embedded.engine.node.scheduler import Sweep
from tests.unit.engine.amqp.recording import publish
from tests.unit.engine.node.harness import AttachedTransport, Broker, Run, declare
from tests.unit.engine.step_counter import count_instructions
from tests.unit.virtual_time import until

STEP_S = 0.5
PROTOCOLS = ("amqp", "mqtt", "stomp")


class TimedClient(AttachedTransport):
    """A client of any protocol that records its input."""

    def __init__(
        self, broker: Broker, front_end: Callable[[TranslatedConnection], FrontEnd] | None = None
    ) -> None:
        self.data = b""
        accept = partial(broker.node.listener.accept, create_front_end=front_end)
        super().__init__(broker.node, accept)

    def write(self, data: bytes | bytearray | memoryview) -> None:
        self.data += data

    def send(self, *chunks: bytes) -> None:
        self.socket.data_received(b"".join(chunks))


async def subscribe(broker: Broker, protocol: str, heartbeat_s: int, number: int = 0) -> TimedClient:
    """Connect a client with one consumer. Unless it uses MQTT, it consumes from the queue ``q``."""
    if protocol == "amqp":
        client = TimedClient(broker)
        reply = b"ctag"
        methods = (
            m.ConnectionStartOk({}, response=b"\0guest\0guest"),
            m.ConnectionTuneOk(1, 131_072, heartbeat_s),
            m.ConnectionOpen("/"),
        )
        client.send(b"AMQP\0\0\x09\x01", *(method_frame(0, method) for method in methods))
        client.send(method_frame(1, m.ChannelOpen()), method_frame(1, m.BasicConsume("q", "ctag")))
    elif protocol == "mqtt":
        client = TimedClient(broker, broker.node.mqtt.create_front_end)
        reply = b"\x90\x03"
        client.send(b"\x10\x10\0\4MQTT\4\2%b\0\4%04d" % (heartbeat_s.to_bytes(2), number))
        client.send(b"\x82\x06\0\1\0\1t\0")
    else:
        client = TimedClient(broker, stomp.front_end_factory())
        reply = b"RECEIPT"
        client.send(b"CONNECT\naccept-version:1.2\nheart-beat:%d,%d\n\n\0" % ((1000 * heartbeat_s,) * 2))
        client.send(b"SUBSCRIBE\nid:1\ndestination:/amq/queue/q\nreceipt:1\n\n\0")
    await until(lambda: reply in client.data or client.socket.connection.is_closed)
    assert client.socket.connection.is_running, client.socket.connection.reason
    client.data = b""
    return client


class Clock:
    """Runs a node's periodic work in virtual time, in steps of ``STEP_S``."""

    def __init__(self, broker: Broker, patch: pytest.MonkeyPatch) -> None:
        self._node = node = broker.node
        self._skipped_s = 0.0
        patch.setattr(node.scheduler, "now", lambda: node.scheduler.loop.time() + self._skipped_s)
        patch.setattr(node.clients.ack_timeouts, "_now", node.scheduler.now)

    def advance(self, seconds: float, step_s: float = STEP_S) -> None:
        node = self._node
        for _ in range(round(seconds / step_s)):
            self._skipped_s += step_s
            node.scheduler.tick(node.scheduler.now())
            node._turn()
            node.view.refresh()
            list(node.api._surplus.check().__await__())

    def node_row(self) -> rows.Node:
        self._node.view.refresh()
        return self._node.view.status().nodes[0]


@pytest.mark.slow
def test_the_periodic_work_does_not_grow_with_idle_connections_and_queues(
    run: Run, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(queue_stats, "IDLE_ROWS_PER_PASS", 1)
    monkeypatch.setattr(cluster_view, "SCANNED_QUEUES_PER_PASS", 1)
    monkeypatch.setattr(queue_stats, "IDLE_REFRESH_PASSES", 1)
    monkeypatch.setattr(cluster_view, "FULL_SCAN_PASSES", 1)
    added = 40

    async def scenario(broker: Broker) -> None:
        clock = Clock(broker, monkeypatch)
        costs = []
        await declare(broker.node, "q")
        for numbers in (range(5), range(5, 5 + added)):
            clients = (subscribe(broker, name, 600, number) for name in PROTOCOLS for number in numbers)
            await asyncio.gather(*clients, *(declare(broker.node, f"q{number}") for number in numbers))
            await until(lambda: all(replica.leader for replica in broker.node.queues.replicas.values()))
            # Raft takes a long step for a pause, and would postpone each new leader's quorum check in every one.
            clock.advance(2, step_s=0.05)
            clock.advance(35)  # The first snapshots are taken.
            costs.append(count_instructions(partial(clock.advance, 20)))
        # The cheapest scan of one kind of object in every refresh would take 5 instructions each time.
        assert costs[1] - costs[0] < 5 * added * 20 / STEP_S

    run(scenario)


@pytest.mark.parametrize(
    ("protocol", "heartbeat", "timeout_s", "reply"),
    [
        ("amqp", HEARTBEAT, 60, HEARTBEAT * 3),
        ("mqtt", b"\xc0\0", 45, b"\xd0\0"),
        ("stomp", b"\n", 60, b"\n" * 3),
    ],
    ids=PROTOCOLS,
)
def test_an_idle_connection_gets_heartbeats_and_times_out_punctually(
    run: Run, monkeypatch: pytest.MonkeyPatch, protocol: str, heartbeat: bytes, timeout_s: int, reply: bytes
) -> None:
    async def scenario(broker: Broker) -> None:
        await declare(broker.node, "q")
        client = await subscribe(broker, protocol, 20)
        clock = Clock(broker, monkeypatch)
        clock.advance(5)
        assert client.socket.is_idle
        client.send(heartbeat)
        clock.advance(29)
        assert client.data == reply
        clock.advance(timeout_s - 29 - 2 * STEP_S)
        assert client.socket.connection.is_running
        clock.advance(4 * STEP_S)
        assert client.socket.connection.is_closed

    run(scenario)


@pytest.mark.parametrize(
    ("protocol", "heartbeat", "timeout_s"),
    [("amqp", HEARTBEAT, 3), ("mqtt", b"\xc0\0", 2.25), ("stomp", b"\n", 3)],
    ids=PROTOCOLS,
)
def test_a_timeout_counts_from_the_input_and_not_from_the_tick_before_it(
    run: Run, monkeypatch: pytest.MonkeyPatch, protocol: str, heartbeat: bytes, timeout_s: float
) -> None:
    async def scenario(broker: Broker) -> None:
        await declare(broker.node, "q")
        client = await subscribe(broker, protocol, 1)
        scheduler = broker.node.scheduler
        now = scheduler.now()
        with monkeypatch.context() as patch:
            patch.setattr(scheduler, "loop", Mock(wraps=scheduler.loop, time=lambda: now))
            scheduler.tick(now)
            now += 0.24
            client.send(heartbeat)
            for step_s, is_closed in ((timeout_s / 20 - 0.0005, False), (0.001, True)):
                for _ in range(20):
                    now += step_s
                    scheduler.tick(now)
                client.socket.tick()
                assert client.socket.connection.is_closed == is_closed

    run(scenario)


def test_a_part_of_a_body_is_not_mistaken_for_a_heartbeat(run: Run, monkeypatch: pytest.MonkeyPatch) -> None:
    async def scenario(broker: Broker) -> None:
        client = await broker.connect()
        await client.call(m.QueueDeclare("q"))
        start, _, end = publish(1, body=HEARTBEAT + b"rest").partition(HEARTBEAT)
        client.send(start)
        Clock(broker, monkeypatch).advance(2)
        assert client.socket.is_idle
        client.send(HEARTBEAT)
        client.send(end)
        await until(lambda: broker.messages("q") == 1)

    run(scenario)


def test_a_delivery_to_an_idle_connection_starts_the_consumer_timeout(
    run: Run, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def scenario(broker: Broker) -> None:
        publisher = await broker.connect()
        await publisher.call(m.QueueDeclare("q", durable=True, arguments={"x-consumer-timeout": 20_000}))
        client = await subscribe(broker, "amqp", 0)
        clock = Clock(broker, monkeypatch)
        clock.advance(30)
        assert client.socket.is_idle
        publisher.send(publish(1))
        await until(lambda: client.data)
        channel = client.socket.connection.channels[1]
        assert channel.consumers["ctag"].busy_since >= 30
        clock.advance(15 + 60)  # The timeout has a grace period of a minute.
        assert channel.unacked
        clock.advance(8)
        assert not channel.unacked

    run(scenario)


def test_an_idle_connection_has_the_whole_close_timeout(run: Run, monkeypatch: pytest.MonkeyPatch) -> None:
    async def scenario(broker: Broker) -> None:
        client = await broker.connect()
        clock = Clock(broker, monkeypatch)
        connection = client.socket.connection
        clock.advance(connection.settings.close_timeout + 5)
        assert client.socket.is_idle
        connection.close("maintenance")
        clock.advance(connection.settings.close_timeout - 1)
        assert not connection.is_closed
        clock.advance(3)
        assert connection.is_closed

    run(scenario)


@pytest.mark.parametrize(("is_closed_by_client", "linger_s"), [(True, 30), (False, 3)])
def test_a_client_that_closes_has_the_close_timeout_to_read_its_output(
    run: Run, monkeypatch: pytest.MonkeyPatch, is_closed_by_client: bool, linger_s: int
) -> None:
    async def scenario(broker: Broker) -> None:
        client = await broker.connect()
        socket = client.socket
        monkeypatch.setattr(client, "is_closing", lambda: False)
        monkeypatch.setattr(client, "can_write_eof", lambda: True)
        monkeypatch.setattr(client, "write_eof", lambda: None)
        started_at = broker.node.scheduler.loop.time()
        if is_closed_by_client:
            client.send(method_frame(0, m.ConnectionClose()))
        else:
            socket.connection.drop("missed heartbeats")
        await until(lambda: socket._linger_timer)
        assert socket._linger_timer is not None
        timer_started_at = socket._linger_timer.when() - linger_s
        assert started_at - 0.01 <= timer_started_at <= broker.node.scheduler.loop.time() + 0.01

    run(scenario)


def test_the_node_statistics_follow_idle_clients_and_queues(
    run: Run, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def scenario(broker: Broker) -> None:
        client = await broker.connect()
        clock = Clock(broker, monkeypatch)

        def counts() -> list[int]:
            clock.advance(2)
            row = clock.node_row()
            names = ("channels", "consumers", "publishers", "replicas", "leaders")
            return [*(getattr(row, name) for name in names), row.totals["publish"]]

        assert counts() == [1, 0, 0, 0, 0, 0]
        await client.call(m.QueueDeclare("q", durable=True), m.BasicConsume("q", "tag", no_ack=True))
        client.send(publish(1))
        await client.expect(m.BasicDeliver)
        assert counts() == [1, 1, 1, 1, 1, 1]
        assert broker.node.view.connections("users") == {"guest": 1}
        await broker.call("delete_queue", name="q")
        await until(lambda: not broker.node.queues.replicas)
        assert counts() == [1, 0, 1, 0, 0, 1]
        client.socket.connection_lost(None)
        assert counts() == [0, 0, 0, 0, 0, 1]
        assert not broker.node.view.connections("users")
        assert not broker.node.broker.counters.uncounted

    run(scenario)


def test_a_queue_with_an_unacked_message_appends_nothing_while_it_is_idle(run: Run) -> None:
    async def scenario(broker: Broker) -> None:
        log = broker.node.replication.log
        publisher = await broker.connect()
        await publisher.call(m.QueueDeclare("q", durable=True))
        await subscribe(broker, "amqp", heartbeat_s=0)
        publisher.send(publish(1))
        (replica,) = broker.node.queues.replicas.values()
        await until(lambda: replica.state.journals.last)
        # The size of the log is no measure: a sync mark and a snapshot follow the last entry after a delay.
        end = log.end_of(replica.group)
        await asyncio.sleep(2 * SNAPSHOT_DELAY_S)
        assert log.end_of(replica.group) == end

    run(scenario)


def test_rates_and_percentiles_expire_without_the_sweep(run: Run, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(Sweep, "take", lambda *arguments: [])

    async def scenario(broker: Broker) -> None:
        client = await broker.connect()
        clock = Clock(broker, monkeypatch)
        await client.call(m.QueueDeclare("q", durable=True), m.BasicConsume("q", "tag", no_ack=True))
        client.send(publish(1))
        await client.expect(m.BasicDeliver)
        for seconds, is_recent in ((2, True), (90, False)):
            clock.advance(seconds)
            row = broker.node.view.queue("/", "q")
            assert row is not None
            assert any(row.to_wire()["rates"].values()) == is_recent
            assert (row.message_size is not None) == is_recent

    run(scenario)


def test_a_periodic_refresh_builds_rows_in_small_steps(run: Run, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(cluster_view, "ROWS_PER_STEP", 2)
    monkeypatch.setattr(cluster_view.ClusterRows, "on_queues_changed", lambda self: None)

    async def scenario(broker: Broker) -> None:
        view = broker.node.view
        await asyncio.gather(*(declare(broker.node, f"q{number}") for number in range(5)))
        await until(lambda: all(replica.leader for replica in broker.node.queues.replicas.values()))
        task = asyncio.create_task(view.run())
        await asyncio.sleep(0)
        assert len(view._queue_rows.all()) == 2
        await until(lambda: len(view._queue_rows.all()) == 5)
        task.cancel()

    run(scenario)


def test_a_periodic_refresh_counts_connections_in_small_steps(
    run: Run, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(cluster_view, "CONNECTIONS_PER_STEP", 2)

    async def scenario(broker: Broker) -> None:
        counters = broker.node.broker.counters
        for client in [await broker.connect() for _ in range(5)]:
            client.send(HEARTBEAT)
        task = asyncio.create_task(broker.node.view.run())
        await asyncio.sleep(0)
        assert len(counters.uncounted) == 3
        await until(lambda: broker.node.view.connections("users") == {"guest": 5})
        task.cancel()

    run(scenario)


def test_statistics_are_sent_only_when_they_change(run: Run, monkeypatch: pytest.MonkeyPatch) -> None:
    reports: list[object] = []
    monkeypatch.setattr(peer_reports, "send_notice", lambda *arguments: reports.append(arguments))

    async def scenario(broker: Broker) -> None:
        monkeypatch.setattr(
            peer_reports, "CLOCK_STEP_S", 3600
        )  # Virtual time leaves the system clock behind.
        await declare(broker.node, "q")
        clock = Clock(broker, monkeypatch)
        clock.advance(2, step_s=0.05)
        clock.advance(35)
        reports.clear()
        clock.advance(10 * peer_reports.GAUGE_INTERVAL_S)
        assert 10 <= len(reports) <= 20

        row = replace(clock.node_row(), disk_free=2000, disk_limit=1000, disk_waits=(0.0, 0.0))
        assert not peer_reports.has_significant_change(row, replace(row, disk_free=1999, cpu=9.0))
        changes: dict[str, Any] = {
            "disk_free": 1900,
            "alarms": ("disk",),
            "connections": 9,
            "disk_waits": (0.0, 0.6),
        }
        for name, value in changes.items():
            assert peer_reports.has_significant_change(row, replace(row, **{name: value})), name

    run(scenario)
