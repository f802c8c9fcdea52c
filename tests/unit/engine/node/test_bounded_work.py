"""Topology changes, mass disconnects and expensive routes cost a node a bounded amount of work per turn."""

from __future__ import annotations

import asyncio
import itertools
import sys
import weakref
from collections.abc import Callable
from functools import partial
from itertools import pairwise, product
from types import SimpleNamespace
from typing import Any

import pytest

from brokers.embedded.engine import node_process
from brokers.embedded.engine.control.protocol import ControlError, encode
from brokers.embedded.engine.control.server import ROWS_PER_SLICE, encode_cooperatively
from brokers.embedded.engine.core.amqp import methods as m
from brokers.embedded.engine.core.amqp.consumer import Consumer
from brokers.embedded.engine.core.amqp.frames import method_frame
from brokers.embedded.engine.core.amqp.properties import BasicProperties
from brokers.embedded.engine.core.metadata import budget, commands
from brokers.embedded.engine.core.metadata.events import DefinitionsChanged
from brokers.embedded.engine.core.metadata.policies import MAX_POLICY_STEPS
from brokers.embedded.engine.core.metadata.topology import Binding, ResourceKind
from brokers.embedded.engine.core.pacing import TimeSlice
from brokers.embedded.engine.core.queue_protocol.leader import LeadershipCheck
from brokers.embedded.engine.management import client_details
from brokers.embedded.engine.node import pacing
from brokers.embedded.engine.node.cluster import snapshots
from brokers.embedded.engine.node.cluster.replication import Replication
from brokers.embedded.engine.node.listeners import amqp
from brokers.embedded.engine.node.queues import leadership_checks, manager
from brokers.embedded.engine.node.scheduler import TICK_S, Phase
from brokers.text.patterns.regex import Regex
from tests.timeouts import WAIT_TIMEOUT_S
from tests.unit import virtual_time
from tests.unit.engine.amqp.recording import handshake, publish
from tests.unit.engine.node.harness import AmqpClient, Broker, Run
from tests.unit.engine.step_counter import count_instructions
from tests.unit.virtual_time import until

LONG_KEY = ".".join("a" * 120)
EXPENSIVE_KEYS = [".".join(["#", *words, "z"]) for words in product("a*", repeat=11)]
"""Binding keys that together exceed the work budget for ``LONG_KEY``."""


async def set_expensive_bindings(broker: Broker, exchange: str, queue: str, *, bound: bool = True) -> None:
    results: list[object] = []
    for key in EXPENSIVE_KEYS:
        binding = Binding("/", exchange, ResourceKind.QUEUE, queue, key)
        broker.node.broker.topology.submit(
            (commands.Bind if bound else commands.Unbind)(binding, ""), results.append
        )
    await until(lambda: len(results) == len(EXPENSIVE_KEYS))


def overrun(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(TimeSlice, "is_over", True)
    patch.setattr(TimeSlice, "is_overrun", True)


def test_idle_connections_add_nothing_to_a_topology_change_or_a_limit_check(run: Run) -> None:
    async def scenario(broker: Broker) -> None:
        await broker.call("set_vhost_limits", limits={"max-connections": 1000})
        client = await broker.connect()

        def change_and_check() -> None:
            broker.node.service.metadata.generation += 1
            broker.node.broker.topology_changed(DefinitionsChanged())
            broker.node.broker.open(client.socket.connection, "/", lambda error: None)

        alone = count_instructions(change_and_check)
        for _ in range(20):
            await broker.connect()
        assert count_instructions(change_and_check) == alone

    run(scenario)


def test_the_connection_limit_counts_only_open_connections(run: Run) -> None:
    async def scenario(broker: Broker) -> None:
        await broker.call("set_vhost_limits", limits={"max-connections": 1})
        first = await broker.connect()
        second = AmqpClient(broker.node)
        second.send(handshake())
        assert (await second.expect(m.ConnectionClose)).reply_code == 530
        first.socket.connection_lost(None)
        await until(lambda: first.socket.connection.is_closed)
        await broker.connect()

    run(scenario)


def test_a_cached_route_is_not_used_after_a_change_in_the_same_read(run: Run) -> None:
    async def scenario(broker: Broker) -> None:
        client = await broker.connect()
        await client.call(m.QueueDeclare("q"))
        message = publish(1, exchange="amq.fanout", mandatory=True)
        client.send(
            message, m.QueueBind("q", "amq.fanout"), message, m.QueueUnbind("q", "amq.fanout"), message
        )
        await client.expect(m.BasicReturn)
        await client.expect(m.BasicReturn)
        await until(lambda: broker.messages("q") == 1)

    run(scenario)


def test_a_revoked_impersonator_cannot_reuse_a_checked_header(run: Run) -> None:
    async def scenario(broker: Broker) -> None:
        await broker.call("set_user", name="guest", tags=["impersonator"])
        client = await broker.connect()
        message = publish(1, mandatory=True, properties=BasicProperties(user_id="other"))
        client.send(message)
        await client.expect(m.BasicReturn)
        await broker.call("set_user", name="guest", tags=[])
        client.send(message)
        assert "user_id" in (await client.expect(m.ChannelClose)).reply_text

    run(scenario)


def test_a_lost_connection_is_released_after_a_used_up_time_slice_and_loses_no_message(
    run: Run, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def scenario(broker: Broker) -> None:
        client = await broker.connect()
        await client.call(m.QueueDeclare("q"), m.BasicConsume("q", "tag", no_ack=True))
        connection = client.socket.connection
        deferred: list[Callable[[], None]] = []
        with monkeypatch.context() as patch:
            patch.setattr(TimeSlice, "is_over", True)
            patch.setattr(broker.node.broker.slice, "defer", lambda action, *_: deferred.append(action))
            client.socket.connection_lost(None)
        assert deferred
        await broker.call("publish", routing_key="q", payload="m")
        await until(lambda: connection.channels[1].consumers["tag"].buffered)
        for release in deferred:
            release()
        assert not broker.node.sockets.by_connection
        await (await broker.connect()).call(m.BasicGet("q"))

    run(scenario)


def test_a_connection_that_waits_to_be_closed_cannot_publish(
    run: Run, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def scenario(broker: Broker) -> None:
        client = await broker.connect()
        with monkeypatch.context() as patch:
            overrun(patch)
            patch.setattr(broker.node.broker.slice, "defer", lambda action, lane, vhost="": None)
            assert broker.node.broker.disconnect(lambda connection: True, "test") == 1
        client.send(publish(1))
        assert (await client.expect(m.ConnectionClose)).reply_code == 320
        assert client.socket.connection.counts.publish == 0

    run(scenario)


def test_policies_and_deletions_of_an_overrun_turn_take_effect_later(
    run: Run, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def scenario(broker: Broker) -> None:
        client = await broker.connect()
        await client.call(*(m.QueueDeclare(f"q{number}", exclusive=True) for number in range(5)))
        queues = broker.node.queues
        overrun(monkeypatch)
        await broker.call("set_policy", name="p", pattern="^q", definition={"max-length": 1})
        await until(lambda: list(map(queues.policies_of, queues.replicas)) == [("p", None)] * 5)
        client.socket.connection_lost(None)
        await until(lambda: not queues.replicas and not queues.records)

    run(scenario)


@pytest.mark.parametrize("durable", [True, False])
def test_a_queue_that_is_created_in_an_overrun_turn_waits_for_its_policy(
    run: Run, monkeypatch: pytest.MonkeyPatch, durable: bool
) -> None:
    async def scenario(broker: Broker) -> None:
        deferred = []
        await broker.call("set_policy", name="p", pattern="^q", definition={"max-length": 1})
        queues = broker.node.queues
        with monkeypatch.context() as patch:
            overrun(patch)
            patch.setattr(
                broker.node.broker.slice, "run", lambda action, lane=None, vhost="": deferred.append(action)
            )
            declaring = asyncio.create_task(broker.call("declare_queue", name="q", durable=durable))
            await until(lambda: bool(queues.replicas))
        [group] = queues.replicas
        assert queues.policies_of(group) == (None, None)
        assert queues.current_settings(group) is None
        for action in deferred:
            action()
        await declaring
        await until(lambda: [leader.limits.settings.max_length for _, leader in queues.leaders.all()] == [1])

    run(scenario)


def test_the_policies_of_a_virtual_host_have_a_total_work_limit(run: Run) -> None:
    async def scenario(broker: Broker) -> None:
        policy = {"pattern": "((a|b)*a){10}", "definition": {"max-length": 1}}
        for number in range(MAX_POLICY_STEPS // Regex(str(policy["pattern"])).max_steps()):
            await broker.call("set_policy", name=f"p{number}", **policy)
        with pytest.raises(ControlError, match="delete policies or simplify"):
            await broker.call("set_policy", name="excess", **policy)
        await broker.call("set_policy", name="p0", priority=1, **policy)
        await broker.call("set_operator_policy", name="limit", **policy)

    run(scenario)


def test_the_definition_of_a_policy_has_a_size_limit(run: Run) -> None:
    async def scenario(broker: Broker) -> None:
        for value in ([0] * 100, {"nested": [[0] * 10] * 10}, "x" * 5000):
            with pytest.raises(ControlError, match="use at most"):
                await broker.call("set_policy", name="p", pattern="", definition={"ha-params": value})
        await broker.call("set_policy", name="p", pattern="", definition={"ha-params": ["rabbit@host"] * 9})

    run(scenario)


def test_slow_calls_of_one_user_start_in_separate_turns(run: Run, monkeypatch: pytest.MonkeyPatch) -> None:
    async def scenario(broker: Broker) -> None:
        await broker.connect()
        login = {**await broker.call("describe_login", user="guest"), "user": "guest"}
        monkeypatch.setattr(TimeSlice, "is_over", True)
        calls = [asyncio.create_task(broker.call("ping", required_login=login)) for _ in range(5)]
        counts = [0]
        while counts[-1] < len(calls):
            await asyncio.sleep(0)
            counts.append(sum(call.done() for call in calls))
        assert max(after - before for before, after in pairwise(counts)) <= 2

    run(scenario)


def test_a_table_with_too_many_values_is_not_decoded(run: Run) -> None:
    async def scenario(broker: Broker) -> None:
        table: dict[str, object] = {"a": [{"b": [None] * 100}] * 200}
        for request in (
            m.BasicConsume(arguments=table),
            publish(1, properties=BasicProperties(headers=table)),
        ):
            client = await broker.connect()
            client.send(request)
            assert "more than 16384 values" in (await client.expect(m.ConnectionClose)).reply_text

    run(scenario)


def test_a_deletion_in_parts_is_answered_when_it_is_complete(
    run: Run, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(budget, "MAX_REMOVED_BYTES", 1)

    async def scenario(broker: Broker) -> None:
        client = await broker.connect()
        vhost = broker.node.metadata.state.vhosts["/"]
        for name in "abc":
            await client.call(m.QueueDeclare(name, exclusive=True))
            await client.call(*(m.QueueBind(name, "amq.direct", key) for key in "xyz"))
        await client.call(m.QueueDelete("a"))
        assert [*vhost.queues] == ["b", "c"]
        client.send(method_frame(0, m.ConnectionClose(200, "")))
        await client.expect(m.ConnectionCloseOk)
        assert not vhost.queues
        assert broker.node.broker.counters.deleted == 3

    run(scenario)


@pytest.mark.parametrize("removed_count", [0, 2])
def test_a_deletion_in_parts_is_completed_without_its_client(
    run: Run, monkeypatch: pytest.MonkeyPatch, removed_count: int
) -> None:
    monkeypatch.setattr(budget, "MAX_REMOVED_BYTES", 1)

    async def scenario(broker: Broker) -> None:
        client = await broker.connect()
        vhost = broker.node.metadata.state.vhosts["/"]
        await client.call(
            m.ExchangeDeclare("x"), *(m.ExchangeBind("amq.direct", "x", key) for key in "abcdefghij")
        )
        pending = broker.node.service.submit(commands.DeleteExchange("/", "x"), lambda result: None, 0)
        await until(lambda: len(vhost.bindings) <= 10 - removed_count)
        broker.node.service.withdraw(pending)
        await until(lambda: "x" not in vhost.exchanges)

    run(scenario)


def test_large_writes_to_many_sockets_are_spread_over_iterations_in_order(
    run: Run, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def scenario(broker: Broker) -> None:
        small, *clients = [await broker.connect() for _ in range(21)]
        large = bytes(amqp.MAX_FLUSH_BYTES // 8)
        streams = {client: bytearray() for client in clients}
        for client in clients:
            monkeypatch.setattr(client, "write", streams[client].extend)
            client.socket.connection.write(large)
        small.send(m.ChannelFlow(True))
        broker.node.sockets.flush()
        assert sum(map(len, streams.values())) == amqp.MAX_FLUSH_BYTES
        assert small.received[-1] == m.ChannelFlowOk(True)
        assert sum(client.socket.unsent_bytes for client in clients) == 12 * len(large)

        lost = next(client for client in clients if not streams[client])
        lost.socket.connection_lost(None)
        clients.remove(lost)
        for client in clients:
            client.socket.connection.write(b"last")
        broker.node.sockets.flush()
        await until(lambda: all(streams[client] == large + b"last" for client in clients))
        assert not streams[lost]
        assert not any(client.socket.is_congested for client in clients)

    run(scenario)


@pytest.mark.parametrize("ending", ["eof", "shutdown"])
def test_deferred_output_is_written_before_the_end(
    run: Run, monkeypatch: pytest.MonkeyPatch, ending: str
) -> None:
    async def scenario(broker: Broker) -> None:
        client = await broker.connect()
        stream = bytearray()
        large = bytes(2 * amqp.SMALL_WRITE_BYTES)
        monkeypatch.setattr(client, "write", stream.extend)
        monkeypatch.setattr(amqp, "MAX_FLUSH_BYTES", 0)
        with monkeypatch.context() as patch:
            patch.setattr(TimeSlice, "defer", lambda *args: None)
            client.socket.connection.write(large)
            broker.node.sockets.flush()
        if ending == "shutdown":
            # The write's time slice comes only after the shutdown has waited once more than it always does.
            sleep = asyncio.sleep
            wait_count = itertools.count(1)

            async def count_waits(delay_s: float) -> None:
                if asyncio.current_task() is stopping and delay_s == TICK_S and next(wait_count) == 2:
                    client.socket.eof_received()
                await sleep(delay_s)

            stopping = asyncio.current_task()
            monkeypatch.setattr(asyncio, "sleep", count_waits)
            monkeypatch.setattr(broker.node.lease, "release", lambda: stream.extend(b"end"))
            await broker.node.stop()
            monkeypatch.setattr(broker.node, "stop", partial(asyncio.sleep, 0))
        else:
            client.socket.eof_received()
        assert stream.startswith(large)

    run(scenario)


def test_waiting_output_uses_little_more_memory_than_it_is_charged(run: Run) -> None:
    async def scenario(broker: Broker) -> None:
        socket = (await broker.connect()).socket
        socket.pause_writing()
        socket.connection.out += [bytes(8)] * (amqp.WRITE_HIGH_WATER_BYTES // 4)
        socket.flush()
        assert sum(map(sys.getsizeof, socket._backlog)) < 1.2 * socket.unsent_bytes
        socket.connection_lost(None)

    run(scenario)


def test_a_turn_that_is_past_its_deadline_still_confirms(run: Run, monkeypatch: pytest.MonkeyPatch) -> None:
    async def scenario(broker: Broker) -> None:
        client = await broker.connect()
        await client.call(m.QueueDeclare("q", durable=True), m.ConfirmSelect())
        monkeypatch.setattr(node_process, "MAX_TURN_S", 0)
        client.send(publish(1, exchange="", routing_key="q"))
        await client.expect(m.BasicAck)

    run(scenario)


def test_only_amqp_clients_may_consume_direct_replies(run: Run) -> None:
    async def scenario(broker: Broker) -> None:
        client = await broker.connect()
        client.socket.connection.protocol = "STOMP"
        client.send(m.BasicConsume("amq.rabbitmq.reply-to", no_ack=True))
        assert (await client.expect(m.ChannelClose)).reply_code == 406

    run(scenario)


def test_a_backlog_of_direct_replies_throttles_only_their_virtual_host(
    run: Run, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def scenario(broker: Broker) -> None:
        client = await broker.connect()
        alarms = broker.node.alarms
        flow = broker.node.broker.flow
        with monkeypatch.context() as patch:
            patch.setattr(
                alarms, "_peers", SimpleNamespace(connections=[2], is_backlogged=lambda *args: True)
            )
            alarms.tick()
            assert not flow.is_blocking
            assert not flow.vhosts
            client.send(publish(1, exchange="", routing_key="amq.rabbitmq.reply-to.1.x"))
            await until(lambda: flow.vhosts == {"/": ""})
            assert not flow.is_blocking
        await until(lambda: not flow.vhosts)

    run(scenario)


def test_large_deliveries_are_split_and_spread_over_iterations_in_order(
    run: Run, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(manager, "DELIVERY_SLICE_S", 0)

    async def scenario(broker: Broker) -> None:
        client = await broker.connect()
        keys = [str(number) for number in range(12)]
        batches = list[list[int]]()
        await client.call(m.QueueDeclare("q"), m.QueueBind("q", "amq.fanout"))
        client.send(
            b"".join(publish(1, bytes(40_000), exchange="amq.fanout", routing_key=key) for key in keys)
        )
        await until(lambda: broker.messages("q") == len(keys))
        client.socket.connection.protocol = "STOMP"
        lease_work = [work for work in broker.node.scheduler._tick_work if work.phase is Phase.LEASE]
        monkeypatch.setattr(
            Consumer,
            "deliver",
            lambda self, batch: batches.append([int(item[2][-2:].lstrip(b"\1")) for item in batch]),
        )
        # An overloaded node has few ticks, so the deliveries must not depend on them.
        monkeypatch.setattr(broker.node.scheduler, "_tick_work", lease_work)
        await client.call(m.BasicConsume("q"))
        await until(lambda: sum(map(len, batches)) == len(keys))
        assert [number for batch in batches for number in batch] == list(range(12))
        assert max(map(len, batches)) == 3

    run(scenario)


def test_auto_delete_exchanges_are_removed_in_parts(run: Run, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(budget, "MAX_REMOVED_BYTES", 1000)

    async def scenario(broker: Broker) -> None:
        client = await broker.connect()
        state = broker.node.metadata.state
        vhost = state.vhosts["/"]
        names = [f"x{number}" for number in range(20)]
        await client.call(*(m.ExchangeDeclare(name, auto_delete=True) for name in names))
        await client.call(*(m.ExchangeBind(*pair) for pair in pairwise(names)))
        await client.call(*(m.ExchangeBind("x5", "amq.direct", name) for name in names))
        await client.call(m.QueueDeclare("q", exclusive=True), m.QueueBind("q", "x0"))
        results: list[Any] = []
        binding = Binding("/", "x0", ResourceKind.QUEUE, "q", "")
        broker.node.broker.topology.submit(
            commands.Unbind(binding, vhost.queues["q"].exclusive or ""), results.append
        )
        await until(lambda: results)
        assert 1 < len(results[0].events[0].removed) < 10
        await until(lambda: not (vhost.bindings or vhost.exchanges.keys() & names))

    run(scenario)


def test_a_restart_does_not_repeat_a_postponed_auto_delete(run: Run, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(budget, "MAX_REMOVED_BYTES", 1)

    async def declare_again(broker: Broker) -> None:
        client = await broker.connect()
        exchanges = broker.node.metadata.state.vhosts["/"].exchanges
        await client.call(*(m.ExchangeDeclare(name, durable=True, auto_delete=True) for name in "ab"))
        await client.call(m.ExchangeBind("a", "b"), m.ExchangeBind("amq.direct", "a"))
        await client.call(m.ExchangeUnbind("amq.direct", "a"))
        await until(lambda: "b" not in exchanges)
        await client.call(m.ExchangeDeclare("b", durable=True))

    async def check(broker: Broker) -> None:
        await (await broker.connect()).call(m.ExchangeDeclare("later"))
        assert "b" in broker.node.metadata.state.vhosts["/"].exchanges

    run(declare_again)
    run(check)


def test_a_closed_connection_gets_no_delivery_while_its_consumers_wait_to_be_released(
    run: Run, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("brokers.embedded.engine.node.listeners.broker.MAX_INLINE_CONSUMER_RELEASES", 0)

    async def scenario(broker: Broker) -> None:
        client = await broker.connect()
        deferred = list[Callable[[], None]]()
        await client.call(m.QueueDeclare("q"), m.BasicConsume("q", no_ack=True))
        with monkeypatch.context() as patch:
            patch.setattr(broker.node.broker.slice, "run", lambda action, vhost: deferred.append(action))
            client.socket.connection.close("test")
        await broker.call("publish", routing_key="q", payload="m")
        [(_, leader)] = broker.node.queues.leaders.all()
        await until(lambda: leader.deliveries.delivered and not broker.node.queues.has_work())
        for release in deferred:
            release()
        assert not client.socket.connection.counts.deliver
        await (await broker.connect()).call(m.BasicGet("q"))

    run(scenario)


def test_the_consumers_of_a_deleted_queue_are_canceled_in_batches(
    run: Run, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def scenario(broker: Broker) -> None:
        client = await broker.connect()
        tags = [f"c{number}" for number in range(2 * amqp.MAX_CANCELS_PER_STEP + 1)]
        await client.call(m.QueueDeclare("q"), *(m.BasicConsume("q", tag) for tag in tags))
        consumers = client.socket.connection.channels[1].consumers
        counts = []
        run_deferred = TimeSlice.run_deferred

        def start_slice(time_slice: TimeSlice) -> bool:
            counts.append(len(consumers))
            return run_deferred(time_slice)

        monkeypatch.setattr(TimeSlice, "run_deferred", start_slice)
        await (await broker.connect()).call(m.QueueDelete("q"))
        await until(lambda: 0 in counts)
        assert max(before - after for before, after in pairwise(counts)) == amqp.MAX_CANCELS_PER_STEP

    run(scenario)


def test_a_client_can_use_consumers_that_wait_to_be_canceled(
    run: Run, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def scenario(broker: Broker) -> None:
        client = await broker.connect()
        await client.call(m.QueueDeclare("q"), *(m.BasicConsume("q", tag) for tag in "abc"))
        channel = client.socket.connection.channels[1]
        await broker.call("publish", routing_key="q", payload="old")
        await until(lambda: channel.unacked)
        with monkeypatch.context() as patch:
            patch.setattr(amqp, "MAX_CANCELS_PER_STEP", 0)
            deferred = list[Callable[[], None]]()
            patch.setattr(broker.node.broker.slice, "defer", lambda action, vhost: deferred.append(action))
            await client.call(m.QueueDelete("q"), m.QueueDeclare("q"))
            await client.call(m.BasicQos(0, 5, True), m.BasicRecover(True), m.BasicCancel("b"))
            await client.call(m.BasicConsume("q", "b"))
        assert list(channel.consumers) == ["a", "c", "b"]
        [cancel] = deferred
        cancel()
        assert list(channel.consumers) == ["b"]
        await broker.call("publish", routing_key="q", payload="new")
        await until(lambda: channel.consumers["b"].delivered)

    run(scenario)


def test_the_arguments_of_a_declaration_have_a_limit_of_values(run: Run) -> None:
    async def scenario(broker: Broker) -> None:
        for declare in (m.QueueDeclare, m.ExchangeDeclare):
            client = await broker.connect()
            client.send(declare("large", arguments={"list": [None] * 1000}))
            assert "too many values" in (await client.expect(m.ChannelClose)).reply_text

    run(scenario)


def test_a_metadata_snapshot_is_written_in_slices_and_ignores_later_changes(
    run: Run, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def scenario(broker: Broker) -> None:
        client = await broker.connect()
        node = broker.node
        stored = []
        await client.call(m.QueueDeclare("before", durable=True))
        expected = node.service.metadata.snapshot()
        store = Replication.snapshot

        def record(replication: Replication, group: int, index: int, state: bytes, keep_from: int) -> None:
            stored.append(state)
            store(replication, group, index, state, keep_from)

        monkeypatch.setattr(Replication, "snapshot", record)
        monkeypatch.setattr(snapshots, "STEP_S", 0)
        with monkeypatch.context() as patch:
            patch.setattr(snapshots, "METADATA_SNAPSHOT_ENTRIES", 1)
            node.applier._snapshots.check(node.scheduler.now())
        assert not stored
        await client.call(m.QueueDelete("before"), m.QueueDeclare("after"))
        await until(lambda: stored)
        assert stored == [expected]

    run(scenario)


def test_the_arguments_of_a_binding_are_limited(run: Run) -> None:
    async def scenario(broker: Broker) -> None:
        client = await broker.connect()
        await client.call(m.QueueDeclare("q"))
        client.send(m.QueueBind("q", "amq.headers", arguments={"list": [1] * 300}))
        assert "too many values" in (await client.expect(m.ChannelClose)).reply_text

    run(scenario)


def test_stored_tables_are_limited_by_their_size_as_json(run: Run) -> None:
    async def scenario(broker: Broker) -> None:
        arguments: dict[str, object] = {"text": "\x01" * 2000}
        await (await broker.connect()).call(m.QueueDeclare("q"))
        for method in (
            m.QueueDeclare("large", arguments=arguments),
            m.ExchangeDeclare("large", arguments=arguments),
            m.QueueBind("q", "amq.headers", arguments=arguments),
        ):
            client = await broker.connect()
            client.send(method)
            assert "too many bytes" in (await client.expect(m.ChannelClose)).reply_text
        with pytest.raises(ControlError, match="too many bytes"):
            await broker.call("set_policy", name="p", pattern="", definition={"ha-mode": "\x01" * 2000})

    run(scenario)


def test_consumers_are_listed_in_batches_and_without_large_arguments(
    run: Run, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def scenario(broker: Broker) -> None:
        tables: list[dict[str, object]] = [{"small": 1}, {"list": [None] * 1000}, {"text": "x" * 10_000}]
        for client in (await broker.connect(), await broker.connect()):
            await client.call(
                m.QueueDeclare("q"), *(m.BasicConsume("q", arguments=table) for table in tables)
            )
        listed: list[object] = []
        batch: Any = {"next": {}}
        for size in (2, 2, 2, 0):
            batch = await broker.call("client_details", kind="consumers", after=batch["next"])
            assert len(batch["rows"]) == size
            listed += [row["arguments"] for row in batch["rows"]]
        assert listed == [{"small": 1}, {"truncated": True}, {"truncated": True}] * 2
        assert not batch["next"]

    monkeypatch.setattr(client_details, "BATCH_SIZE", 2)
    run(scenario)


def test_deleted_queues_leave_the_view_whichever_update_sees_them_first(run: Run) -> None:
    async def scenario(broker: Broker) -> None:
        client = await broker.connect()
        view = broker.api.view
        await client.call(m.QueueDeclare("q"))
        view.refresh()
        [row] = view.snapshot().queues
        await client.call(m.QueueDelete("q"))
        for _ in range(2):  # the second report arrives after the row was removed
            view._record_rows([row])
            view._detect_dirty_changes()
            assert view.snapshot().queues == []
            assert view._reported == {}

    run(scenario)


@pytest.mark.slow
@pytest.mark.parametrize("in_transaction", [False, True])
@pytest.mark.parametrize("route", ["static", "cc", "headers"])
def test_a_publish_over_the_budget_closes_only_its_channel(
    run: Run, route: str, in_transaction: bool
) -> None:
    async def scenario(broker: Broker) -> None:
        client = await broker.connect()
        await client.call(m.QueueDeclare("q"), m.ExchangeBind(destination="amq.topic", source="amq.headers"))
        message = {
            "static": publish(1, exchange="amq.topic", routing_key=LONG_KEY),
            "cc": publish(1, exchange="amq.topic", properties=BasicProperties(headers={"CC": [LONG_KEY]})),
            "headers": publish(1, exchange="amq.headers", routing_key=LONG_KEY),
        }[route]
        if in_transaction:
            await client.call(m.TxSelect())
        await set_expensive_bindings(broker, "amq.topic", "q")
        client.send(message)
        if in_transaction:
            client.send(m.TxCommit())
        close = await client.expect(m.ChannelClose)
        assert close == m.ChannelClose(406, close.reply_text, 60, 40)
        assert "work limit" in close.reply_text
        client.send(m.ChannelCloseOk())
        await client.call(m.ChannelOpen())
        assert not any(isinstance(method, m.TxCommitOk) for method in client.received)

    run(scenario)


@pytest.mark.slow
def test_the_control_api_enforces_the_limits(run: Run) -> None:
    async def scenario(broker: Broker) -> None:
        client = await broker.connect()
        await client.call(m.QueueDeclare("q", durable=True))
        binding = {"vhost": "/", "source": "amq.topic", "destination": "q", "routing_key": "#.a.#.b.#"}
        with pytest.raises(ControlError, match="at most 2 are allowed"):
            await broker.call("bind", kind="queue", **binding)
        imported = await broker.call(
            "import_definitions", definitions={"bindings": [{**binding, "destination_type": "queue"}]}
        )
        assert "at most 2 are allowed" in imported["conflicts"][0]

        await set_expensive_bindings(broker, "amq.topic", "q")
        cc = {"CC": [f"{LONG_KEY}.z"]}
        for method in ("publish", "trace"):
            with pytest.raises(ControlError, match="work limit"):
                await broker.call(method, exchange="amq.topic", routing_key=LONG_KEY, payload="m", headers=cc)
        await broker.call("publish", routing_key="q", payload="m")
        destination = {"exchange": "amq.topic", "routing_key": LONG_KEY}
        redrive = await broker.call("redrive", name="q", run="r", **destination)
        assert redrive["done"] == 0
        assert redrive["kept"] == {"over the routing work limit": 1}

        job = {"id": "j", "node": broker.node.local.me.name}
        await broker.call(
            "replay_start", name="q", id="j", first=0, end=1, to_exchange="amq.topic", to_routing_key=LONG_KEY
        )
        async with asyncio.timeout(WAIT_TIMEOUT_S):
            while (status := await broker.call("replay_status", **job))["state"] == "running":
                await asyncio.sleep(0.005)
        assert "work limit" in status["error"]

    run(scenario)


@pytest.mark.slow
@pytest.mark.parametrize("holder", ["source", "delayed"])
def test_a_stored_message_over_the_budget_is_kept_until_it_can_be_routed(
    run: Run, caplog: pytest.LogCaptureFixture, holder: str
) -> None:
    async def scenario(broker: Broker) -> None:
        client = await broker.connect()
        expiring = {"x-message-ttl": 0, "x-dead-letter-exchange": "amq.topic"}
        await client.call(
            m.QueueDeclare("target"),
            m.QueueDeclare("source", durable=True, arguments=expiring),
            m.ExchangeDeclare("delayed", "x-delayed-message", arguments={"x-delayed-type": "fanout"}),
            m.QueueBind("source", "amq.fanout"),
            m.QueueBind("target", "amq.topic", "#"),
            m.ExchangeBind(destination="amq.topic", source="delayed"),
        )
        await set_expensive_bindings(broker, "amq.topic", "target")
        exchange = "amq.fanout" if holder == "source" else "delayed"
        delayed = BasicProperties(headers={"x-delay": 1})
        for key in (LONG_KEY, "cheap"):
            client.send(publish(1, exchange=exchange, routing_key=key, properties=delayed))
        await until(lambda: (broker.messages(holder), broker.messages("target")) == (1, 1))
        await set_expensive_bindings(broker, "amq.topic", "target", bound=False)
        await until(lambda: (broker.messages(holder), broker.messages("target")) == (0, 2))

    run(scenario)
    assert sum("work limit" in message for message in caplog.messages) == 1


def test_queues_with_messages_over_the_budget_share_one_retry_schedule() -> None:
    backoff = pacing.OverBudgetBackoff()
    pause = pacing.OVER_BUDGET_PAUSE_MS
    assert [backoff.reserve(0) for _ in range(3)] == [pause, 2 * pause, 3 * pause]
    assert backoff.reserve(10 * pause) == 11 * pause


@pytest.mark.slow
def test_a_firehose_copy_over_the_budget_does_not_fail_the_publisher(
    run: Run, caplog: pytest.LogCaptureFixture
) -> None:
    async def scenario(broker: Broker) -> None:
        client = await broker.connect()
        await client.call(
            m.QueueDeclare("copies"),
            m.QueueDeclare("q"),
            m.ExchangeDeclare(LONG_KEY, "fanout"),
            m.QueueBind("q", LONG_KEY),
            m.QueueBind("copies", "amq.rabbitmq.trace", "deliver.#"),
            m.ConfirmSelect(),
        )
        await set_expensive_bindings(broker, "amq.rabbitmq.trace", "copies")
        broker.node.broker.topology.submit(commands.SetTracing("/", True), lambda result: None)
        await until(lambda: client.socket.connection.on_sent)
        for _ in range(2):
            client.send(publish(1, exchange=LONG_KEY))
            await client.expect(m.BasicAck)
        await client.call(m.BasicGet("q"))
        await until(lambda: broker.messages("copies") == 1)

    run(scenario)
    assert sum("work limit" in message for message in caplog.messages) == 1


def test_handshakes_from_one_address_do_not_delay_another_address(
    run: Run, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def scenario(broker: Broker) -> None:
        clients = [
            *(AmqpClient(broker.node, "10.0.0.1") for _ in range(10)),
            AmqpClient(broker.node, "10.0.0.2"),
        ]
        with monkeypatch.context() as patch:
            overrun(patch)
            for client in clients:
                client.send(handshake()[:8])
        with monkeypatch.context() as patch:
            patch.setattr(TimeSlice, "is_over", True)
            for _ in range(2):
                broker.node.broker.slice.run_deferred()
        assert [index for index, client in enumerate(clients) if client.socket.connection.out] == [0, 10]

    run(scenario)


@pytest.mark.parametrize("delay", ["time slice", "flow control"])
def test_waiting_publishes_are_stored_although_the_client_disconnects(
    run: Run, monkeypatch: pytest.MonkeyPatch, delay: str
) -> None:
    async def scenario(broker: Broker) -> None:
        client = await broker.connect()
        await client.call(m.QueueDeclare("q", durable=True))
        with monkeypatch.context() as patch:
            if delay == "time slice":
                overrun(patch)
            else:
                broker.node.broker.flow.hold("")
            client.send(publish(1), publish(1))
            assert client.socket.connection.has_waiting_input
            client.socket.connection_lost(None)
        await until(lambda: not broker.node.sockets.by_connection and broker.messages("q") == 2)

    run(scenario)


def test_a_lost_connection_does_not_wait_for_an_alarm(run: Run, monkeypatch: pytest.MonkeyPatch) -> None:
    async def scenario(broker: Broker) -> None:
        client = await broker.connect()
        monkeypatch.setattr(broker.node.alarms, "_blocked_reason", lambda: "low on memory")
        broker.node.alarms.tick()
        client.send(publish(1))
        assert client.socket.connection.has_waiting_input
        client.socket.connection_lost(None)
        await until(lambda: not broker.node.sockets.by_connection)

    run(scenario)


def test_an_import_may_have_larger_arguments_than_a_client(run: Run) -> None:
    async def scenario(broker: Broker) -> None:
        arguments: dict[str, object] = {"text": "x" * 100_000}
        queues = [
            {"vhost": "/", "name": "large", "arguments": arguments},
            {"vhost": "/", "name": "too-large", "arguments": {"text": "x" * 140_000}},
        ]
        imported: Any = await broker.api.call("import_definitions", {"definitions": {"queues": queues}})
        assert [index for _, index, _ in imported["rejected"]] == [1]
        await (await broker.connect()).call(m.QueueDeclare("large", durable=True, arguments=arguments))

    run(scenario)


ROWS = [{"name": str(number)} for number in range(2 * ROWS_PER_SLICE + 1)]


@pytest.mark.parametrize(
    "result",
    [ROWS, {"definitions": {"queues": ROWS, "users": [], "bindings": ROWS[1:]}}, {"a": ROWS, "data": b"\n"}],
)
def test_long_listings_are_encoded_in_slices(result: object) -> None:
    async def encode_result() -> None:
        turns: list[None] = []
        asyncio.get_running_loop().call_soon(turns.append, None)
        assert await encode_cooperatively({}, "result", result) == encode({"result": result})
        assert turns

    virtual_time.run(encode_result())


@pytest.mark.usefixtures("no_automatic_collections")
def test_an_encoded_listing_is_freed_without_a_collection() -> None:
    class Row(dict[str, int]):
        """Supports weak references, unlike ``dict``."""

    rows = [Row() for _ in ROWS]
    first_row = weakref.ref(rows[0])
    virtual_time.run(encode_cooperatively({}, "result", rows))
    del rows
    assert first_row() is None


def test_a_filtered_request_starts_measuring_the_other_connections(
    run: Run, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def scenario(broker: Broker) -> None:
        client = await broker.connect()
        await client.call(m.QueueDeclare("q"))
        await broker.call("list_connections", user="another-user")
        client.send(publish(1))
        await client.call(m.QueueDeclare("q"))
        listing: Any = await broker.call("list_connections")
        assert any(row["publish_rate"] for row in listing["rows"])

    monkeypatch.setattr("brokers.embedded.engine.management.clients.MIN_SAMPLE_INTERVAL_S", 0.0)
    run(scenario)


def test_leaders_confirm_their_leadership_a_few_at_a_time(run: Run, monkeypatch: pytest.MonkeyPatch) -> None:
    async def scenario(broker: Broker) -> None:
        client = await broker.connect()
        queues = broker.node.queues
        count = 40
        await client.call(*(m.QueueDeclare(f"q{number}", durable=True) for number in range(count)))
        await until(lambda: len(list(queues.leaders.all())) == count)
        monkeypatch.setattr(broker.node.replication, "suspicion_count", lambda: 1000)
        leaders = list(queues.leaders.all())
        for replica, _ in leaders:
            assert not queues.leaders.confirm_leadership(replica, 1000)
        while queues.turn():
            pass
        assert (
            sum(leader.has_uncommitted_changes for _, leader in leaders)
            == leadership_checks.MIN_CHECKS_PER_TICK
        )
        await until(lambda: all(leader.leadership.is_confirmed for _, leader in leaders))

    run(scenario)


@pytest.mark.parametrize(("is_late", "confirmed_count"), [(False, 10_000), (True, 3232)])
def test_leadership_checks_speed_up_only_while_heartbeats_are_punctual(
    is_late: bool, confirmed_count: int
) -> None:
    checks = [LeadershipCheck() for _ in range(10_000)]
    pacer = leadership_checks.LeadershipChecks(lambda group: pacer.admit(checks[group], group, "/"))
    for group, check in enumerate(checks):
        check.suspicion_count = 1
        check.is_requested = True
        pacer.admit(check, group, "/")
    for tick in range(100):
        pacer.tick(tick + 1 if is_late else 1)
    assert [check.needs_entry for check in checks] == [
        group < confirmed_count for group in range(len(checks))
    ]
