"""Permission changes take effect on connected clients, and per-user limits are enforced."""

from __future__ import annotations

import threading
from collections.abc import Callable
from functools import partial

import pytest

from brokers.embedded.engine.control.protocol import ControlError
from brokers.embedded.engine.core.amqp import methods as m
from brokers.embedded.engine.core.amqp.constants import DIRECT_REPLY_TO
from brokers.embedded.engine.core.amqp.frames import method_frame
from brokers.embedded.engine.core.amqp.properties import BasicProperties
from brokers.embedded.engine.core.lease import TopologyLease
from brokers.embedded.engine.core.metadata import commands
from brokers.embedded.engine.core.metadata.state_machine import Metadata
from brokers.embedded.engine.core.metadata.topology import Permission
from brokers.embedded.engine.core.pacing import TimeSlice
from brokers.embedded.engine.core.queue_protocol.proxy_consumers import ProxyConsumers
from brokers.embedded.engine.core.queue_protocol.proxy_requests import ProxyRequests
from brokers.embedded.engine.management.definitions import export
from brokers.embedded.engine.node.listeners import logins
from brokers.embedded.engine.node.listeners.revocation import Revocation
from tests.timeouts import WAIT_TIMEOUT_S
from tests.unit.engine.amqp.recording import handshake, publish
from tests.unit.engine.node.harness import AmqpClient, Broker, Run
from tests.unit.virtual_time import until


async def permit(broker: Broker, *, write: str = ".*", read: str = ".*") -> None:
    await broker.call("set_permissions", user="guest", configure=".*", write=write, read=read)


async def with_message(broker: Broker, **arguments: object) -> AmqpClient:
    client = await broker.connect()
    await client.call(m.QueueDeclare("q", durable=True, arguments=arguments))
    client.send(publish(1))
    await until(lambda: broker.messages("q") == 1)
    return client


@pytest.mark.parametrize("holder", ["consumer", "canceled consumer", "get", "stream consumer"])
def test_losing_read_permission_closes_the_channel_and_requeues(run: Run, holder: str) -> None:
    async def scenario(broker: Broker) -> None:
        is_stream = holder == "stream consumer"
        client = await with_message(broker, **({"x-queue-type": "stream"} if is_stream else {}))
        await client.call(m.BasicQos(prefetch_count=5))
        consume = m.BasicConsume("q", "tag", arguments={"x-stream-offset": "first"} if is_stream else {})
        await client.call(m.BasicGet("q") if holder == "get" else consume)
        if holder != "get":
            await client.expect(m.BasicDeliver)
        if holder == "canceled consumer":
            await client.call(m.BasicCancel("tag"))
        for method in (m.ChannelOpen(), m.QueueDeclare("other"), m.BasicConsume("other", "kept")):
            client.send(method_frame(2, method))
        await client.expect(m.BasicConsumeOk)

        await permit(broker, read="^other$")
        close = await client.expect(m.ChannelClose)
        assert (
            close.reply_text == "ACCESS_REFUSED - access to queue 'q' in vhost '/' refused for user 'guest'"
        )
        assert client.socket.connection.is_channel_open(2)
        await permit(broker)
        client.send(method_frame(2, m.BasicQos(prefetch_count=5)), method_frame(2, consume))
        assert (await client.expect(m.BasicDeliver)).redelivered is not is_stream

    run(scenario)


def test_an_unanswered_get_is_revoked(run: Run, monkeypatch: pytest.MonkeyPatch) -> None:
    async def scenario(broker: Broker) -> None:
        client = await with_message(broker)
        monkeypatch.setattr(ProxyConsumers, "get", lambda *args: None)
        client.send(m.BasicGet("q"))
        await permit(broker, read="")
        assert (await client.expect(m.ChannelClose)).reply_code == 403

    run(scenario)


def test_a_reply_consumer_ends_only_with_access_to_the_virtual_host(run: Run) -> None:
    async def scenario(broker: Broker) -> None:
        client = await broker.connect()
        await client.call(m.BasicConsume(DIRECT_REPLY_TO, "tag", no_ack=True))
        await permit(broker, read="")
        await client.call(m.BasicQos())
        await broker.call("delete_permissions", user="guest")
        close = await client.expect(m.ConnectionClose)
        assert close.reply_text == "CONNECTION_FORCED - access to vhost '/' was revoked for user 'guest'"

    run(scenario)


def test_a_reply_address_is_unreachable_from_another_virtual_host(run: Run) -> None:
    async def scenario(broker: Broker) -> None:
        client = await broker.connect()
        outsider = AmqpClient(broker.node)
        await client.call(m.BasicConsume(DIRECT_REPLY_TO, "tag", no_ack=True))
        address = broker.node.clients.replies.address(client.socket.connection.channels[1])
        await broker.call("set_vhost", name="v")
        await broker.call("set_permissions", vhost="v", user="guest", configure="", write=".*", read="")
        outsider.send(
            handshake(vhost=m.ConnectionOpen("v")), m.ChannelOpen(), publish(1, routing_key=address)
        )
        await outsider.call(m.BasicQos())
        assert client.socket.connection.counts.deliver == 0
        outsider.send(m.QueueDeclare(address, passive=True))
        assert (await outsider.expect(m.ChannelClose)).reply_code == 404
        await client.call(m.QueueDeclare(address, passive=True))
        client.send(publish(1, routing_key=address))
        await client.expect(m.BasicDeliver)

    run(scenario)


@pytest.mark.parametrize("change", ["read", "topic"])
def test_a_revoked_binding_of_an_exclusive_queue_closes_the_connection(run: Run, change: str) -> None:
    async def scenario(broker: Broker) -> None:
        client = await broker.connect()
        await client.call(
            m.QueueDeclare("tap", exclusive=True), m.QueueBind("tap", "amq.rabbitmq.trace", "#")
        )
        await permit(broker, write="")
        await client.call(m.BasicQos())
        if change == "read":
            await permit(broker, read="^tap$")
        else:
            await broker.call(
                "set_topic_permissions", user="guest", exchange="amq.rabbitmq.trace", write="", read="^a"
            )
        assert "amq.rabbitmq.trace" in (await client.expect(m.ConnectionClose)).reply_text

    run(scenario)


@pytest.mark.parametrize(("change", "code"), [("write", 403), ("cc", 403), ("impersonator", 406)])
def test_an_open_transaction_is_rolled_back(run: Run, change: str, code: int) -> None:
    async def scenario(broker: Broker) -> None:
        await broker.call("set_user", name="guest", tags=["impersonator"])
        client = await broker.connect()
        await client.call(m.QueueDeclare("q"), m.QueueBind("q", "amq.topic", "#"), m.TxSelect())
        properties = BasicProperties(user_id="other", headers={"CC": ["cc"]})
        client.send(publish(1, exchange="amq.topic", properties=properties))
        await client.call(m.BasicQos())
        if change == "write":
            await permit(broker, write="")
        elif change == "cc":
            await broker.call(
                "set_topic_permissions", user="guest", exchange="amq.topic", write="^q$", read=""
            )
        else:
            await broker.call("set_user", name="guest", tags=[])
        assert (await client.expect(m.ChannelClose)).reply_code == code
        assert broker.messages("q") == 0

    run(scenario)


def test_a_commit_that_overtakes_the_review_fails(run: Run, monkeypatch: pytest.MonkeyPatch) -> None:
    async def scenario(broker: Broker) -> None:
        client = await broker.connect()
        await client.call(m.TxSelect())
        client.send(publish(1))
        await client.call(m.BasicQos())
        monkeypatch.setattr(Revocation, "review", lambda *args: None)
        await permit(broker, write="")
        client.send(m.TxCommit())
        assert (await client.expect(m.ChannelClose)).reply_code == 403

    run(scenario)


def test_a_review_is_spread_over_turns_and_sees_later_changes(
    run: Run, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def scenario(broker: Broker) -> None:
        client = await with_message(broker)
        await client.call(*(m.BasicConsume("q", f"tag{number}") for number in range(10)))
        deferred: list[Callable[[], None]] = []
        with monkeypatch.context() as patch:
            patch.setattr(TimeSlice, "is_over", True)
            patch.setattr(
                TimeSlice, "defer", lambda self, action, lane=None, vhost="": deferred.append(action)
            )
            await permit(broker, write="")
            await permit(broker, read="")
            turns = 0
            while deferred:
                deferred.pop()()
                turns += 1
        assert turns > 10
        assert (await client.expect(m.ChannelClose)).reply_code == 403

    run(scenario)


def test_a_change_that_arrives_in_a_snapshot_revokes(run: Run) -> None:
    async def scenario(broker: Broker) -> None:
        client = await with_message(broker)
        await client.call(m.BasicConsume("q", "tag"))
        leader = Metadata()
        leader.restore(broker.node.service.metadata.snapshot())
        leader.apply(commands.SetPermissions("guest", "/", Permission("", "", "")))
        for event in broker.node.service.metadata.restore(leader.snapshot()):
            broker.node.broker.topology_changed(event)
        assert (await client.expect(m.ChannelClose)).reply_code == 403

    run(scenario)


def test_a_password_that_changes_while_it_is_checked_is_refused(
    run: Run, monkeypatch: pytest.MonkeyPatch
) -> None:
    started = threading.Event()
    changed = threading.Event()

    def verify_slowly(password: str, stored: str) -> bool:
        started.set()
        return changed.wait(WAIT_TIMEOUT_S)

    async def scenario(broker: Broker) -> None:
        monkeypatch.setattr(logins, "verify_password", verify_slowly)
        client = AmqpClient(broker.node)
        client.send(handshake())
        await until(started.is_set)
        await broker.call("set_user", name="guest", password="another")
        changed.set()
        assert (await client.expect(m.ConnectionClose)).reply_code == 403

    run(scenario)


def test_user_limits_count_open_connections_and_channels(run: Run) -> None:
    async def scenario(broker: Broker) -> None:
        await broker.call("set_user_limits", user="guest", limits={"max-connections": 2})
        await broker.call("set_user_limits", user="guest", limits={"max-channels": 2})
        _first = await broker.connect()
        second = await broker.connect()
        third = AmqpClient(broker.node)
        third.send(handshake())
        assert (await third.expect(m.ConnectionClose)).reply_text == (
            "NOT_ALLOWED - connection refused for user 'guest': user connection limit (2) is reached"
        )
        second.send(method_frame(2, m.ChannelOpen()))
        assert (await second.expect(m.ConnectionClose)).reply_text == (
            "NOT_ALLOWED - number of channels opened for user 'guest' "
            "has reached the maximum allowed user limit of (2)"
        )
        await broker.connect()

    run(scenario)


def test_user_limits_survive_edits_snapshots_and_definitions(run: Run) -> None:
    async def scenario(broker: Broker) -> None:
        metadata = broker.node.service.metadata
        await broker.call("set_user_limits", user="guest", limits={"max-channels": 3, "max-connections": -1})
        await broker.call("set_user", name="guest", tags=[])
        replica = Metadata()
        replica.restore(metadata.snapshot())
        definitions = export(replica.state)
        await broker.call("delete_user", name="guest")
        assert not metadata.state.user_limits
        await broker.call("import_definitions", definitions=definitions)
        assert [user["limits"] for user in await broker.call("list_users")] == [{"max-channels": 3}]

    run(scenario)


def test_user_limits_are_validated(run: Run) -> None:
    async def scenario(broker: Broker) -> None:
        for user, limits in (("guest", {"max-queues": 1}), ("guest", {"max-channels": "1"}), ("nobody", {})):
            with pytest.raises(ControlError):
                await broker.call("set_user_limits", user=user, limits=limits)

    run(scenario)


@pytest.mark.parametrize("is_revoked", [False, True])
@pytest.mark.parametrize("receiver", ["consumer", "get", "reply"])
def test_an_outdated_node_holds_deliveries(
    run: Run, monkeypatch: pytest.MonkeyPatch, receiver: str, is_revoked: bool
) -> None:
    async def scenario(broker: Broker) -> None:
        client = await broker.connect()
        publisher = await broker.connect()
        connection = client.socket.connection
        key = "q"
        await client.call(m.QueueDeclare("q", durable=True))
        if receiver != "get":
            await client.call(m.BasicConsume("q" if receiver == "consumer" else DIRECT_REPLY_TO, no_ack=True))
        if receiver == "reply":
            key = broker.node.clients.replies.address(connection.channels[1])
        with monkeypatch.context() as patch:
            patch.setattr(TopologyLease, "is_current", lambda self: False)
            # The queue's leader continues, as if it were on another node.
            patch.setattr(broker.node.queues, "has_outdated_settings", lambda group: False)
            patch.setattr(broker.node.clients.replies, "_is_current", lambda: False)
            await publisher.call(m.ConfirmSelect())
            publisher.send(publish(1, routing_key=key))
            await publisher.expect(m.BasicAck)
            if receiver == "get":
                client.send(m.BasicGet("q", no_ack=True))
            await publisher.call(m.QueueDeclare("q", passive=True))
            if is_revoked:
                await broker.call("delete_permissions", user="guest")
            assert connection.counts.deliver == 0
        if not is_revoked:
            await client.expect(m.BasicGetOk if receiver == "get" else m.BasicDeliver)
        elif receiver != "reply":
            await permit(broker)
            other = await broker.connect()
            await other.call(m.BasicConsume("q"))
            await other.expect(m.BasicDeliver)
        assert connection.counts.deliver == (not is_revoked)

    run(scenario)


@pytest.mark.parametrize("revoked", ["queue", "binding", "nothing"])
def test_an_unfinished_review_lets_no_revoked_delivery_pass(
    run: Run, monkeypatch: pytest.MonkeyPatch, revoked: str
) -> None:
    async def scenario(broker: Broker) -> None:
        client = await broker.connect()
        publisher = await broker.connect()
        await client.call(
            m.QueueDeclare("q", exclusive=revoked == "binding"),
            m.QueueBind("q", "amq.fanout"),
            m.BasicConsume("q", no_ack=True),
        )
        await publisher.call(m.ConfirmSelect())
        monkeypatch.setattr(Revocation, "_continue_permission_check", lambda *args: None)
        await permit(broker, read="^amq" if revoked == "queue" else "^q$")
        publisher.send(publish(1, exchange="amq.fanout"))
        await publisher.expect(m.BasicAck)
        await publisher.call(m.QueueDeclare("barrier"))
        if revoked == "nothing":
            await client.expect(m.BasicDeliver)
        else:
            assert client.socket.connection.counts.deliver == 0
            assert broker.messages("q") == 1

    run(scenario)


def test_a_bind_of_an_exclusive_queue_that_is_not_committed_yet_is_revoked(
    run: Run, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def scenario(broker: Broker) -> None:
        client = await broker.connect()
        await client.call(m.QueueDeclare("tap", exclusive=True))
        with monkeypatch.context() as patch:
            patch.setattr(ProxyRequests, "count_or_purge", lambda *args: 0)
            client.send(m.QueueBind("tap", "amq.fanout"))
        await permit(broker, read="^tap$")
        assert "amq.fanout" in (await client.expect(m.ConnectionClose)).reply_text

    run(scenario)


@pytest.mark.parametrize("state", ["never opens", "refused", "closed by the server"])
def test_connections_outside_the_user_limit_can_be_displaced(run: Run, state: str) -> None:
    async def scenario(broker: Broker) -> None:
        limiter = broker.node.listener.limiter
        displaced = list[AmqpClient]()
        limiter._max_open = 3
        for _ in range(3):
            client = AmqpClient(broker.node)
            client.socket._admission.abort = partial(displaced.append, client)
            if state == "never opens":
                client.send(handshake().removesuffix(method_frame(0, m.ConnectionOpen("/"))))
                await client.expect(m.ConnectionTune)
                assert not client.socket.connection.vhost
                continue
            client.send(handshake(vhost=m.ConnectionOpen("missing" if state == "refused" else "/")))
            if state != "refused":
                await client.expect(m.ConnectionOpenOk)
                client.send(m.BasicQos())  # The channel is not open.
            await client.expect(m.ConnectionClose)
        await broker.connect()
        assert len(displaced) == 1
        assert limiter.open_count == 3
        assert limiter.pending_count == 2

    run(scenario)
