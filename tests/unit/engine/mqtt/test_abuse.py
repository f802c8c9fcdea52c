"""Clients that try to exceed their permissions, or to use unbounded memory or time."""

from __future__ import annotations

from itertools import count
from unittest.mock import Mock

import pytest

from brokers.embedded.engine.core.accounting import ResourceAccount
from brokers.embedded.engine.core.amqp import methods as m
from brokers.embedded.engine.core.amqp.connection import ReadBuffer
from brokers.embedded.engine.core.amqp.table import Timestamp
from brokers.embedded.engine.core.amqp.translation import TranslatedConnection
from brokers.embedded.engine.core.metadata import codec, commands, topology_size
from brokers.embedded.engine.core.metadata import mqtt_changes as changes
from brokers.embedded.engine.core.metadata.mqtt import Exchanges, Session, Subscription, Will
from brokers.embedded.engine.core.metadata.topology import Permission
from brokers.embedded.engine.core.mqtt import client, copies, messages, packets, topics
from brokers.embedded.engine.core.mqtt.packets import Property, Reason
from brokers.embedded.engine.core.queue_protocol.messages import Published
from brokers.embedded.engine.core.queue_protocol.proxy import QueueProxy
from brokers.embedded.engine.core.queue_protocol.proxy_publishes import PublishBacklog
from brokers.embedded.engine.core.routing import router
from brokers.embedded.engine.node.mqtt.sessions import MAX_COMMAND_WEIGHT, weigh
from tests.sim.system.mqtt.codec import Codec, Packet, Type
from tests.sim.system.mqtt.codec import Will as ClientWill
from tests.unit.engine.amqp.recording import route
from tests.unit.engine.mqtt.node import QUEUE, FakeSessionService

CODEC = Codec(is_v5=True)


def send(node: FakeSessionService, connection: TranslatedConnection, *data: bytes) -> list[Packet]:
    connection.receive(b"".join(data), 0.0)
    node.run_until_idle()
    return CODEC.split(b"".join(connection.take_output()))[0]


def connect(node: FakeSessionService, *topic_filters: str, receive_maximum: int = 10) -> TranslatedConnection:
    node.broker.exchanges.add("amq.topic")
    send(node, connection := node.connect(), CODEC.connect("c", False, 60, receive_maximum, None))
    if topic_filters:
        send(node, connection, CODEC.subscribe(1, list(topic_filters), 1))
    return connection


@pytest.mark.parametrize(("pattern", "reason"), [("^mqtt-subscription-d", 0x87), ("^mqtt-subscription-c", 0)])
def test_ending_an_adopted_session_of_an_unknown_user_needs_permission(pattern: str, reason: int) -> None:
    node = FakeSessionService()
    subscription = Subscription("c#12345678", "a", 1, 0, "amq.topic", QUEUE)
    amqp = node.cluster.client()
    arguments = dict(subscription.to_binding("/").arguments)
    amqp.ok(m.QueueDeclare(QUEUE, durable=True))
    amqp.ok(m.QueueBind(QUEUE, "amq.topic", "a", arguments=arguments))
    node.cluster.commit(commands.SetPermissions("guest", "/", Permission(pattern, ".*", ".*")))
    assert send(node, node.connect(), CODEC.connect("c", True, 0, 10, None))[0].reason == reason
    assert node.metadata.state.vhosts["/"].mqtt.has_recipient(subscription.session_id) == bool(reason)


def test_the_default_exchange_cannot_bypass_topic_permissions() -> None:
    cluster = FakeSessionService().cluster
    names = (QUEUE, topics.RETAINED_QUEUE, "mqtt-other")
    for name in names:
        cluster.client().ok(m.QueueDeclare(name, durable=True))
    cluster.client().ok(m.ExchangeDeclare("own", "fanout", arguments={"alternate-exchange": ""}))
    for exchange, expected in (("", [QUEUE, "mqtt-other"]), ("own", ["mqtt-other"])):
        queues = router.route(cluster.metadata.state.vhosts["/"], exchange, "forbidden.topic", dict, names)
        assert [queue.name for queue in queues] == expected


@pytest.mark.parametrize("value", [True, Timestamp(1), -1, 1 << 28])
@pytest.mark.parametrize("name", ["x-mqtt-options", "x-mqtt-id"])
def test_a_forged_subscription_does_not_corrupt_the_metadata(name: str, value: int) -> None:
    node = FakeSessionService()
    amqp = node.cluster.client()
    binding = Subscription("c#12345678", "a", 1, 1, "", "").to_binding("/")
    amqp.ok(m.QueueDeclare(QUEUE, durable=True))
    for arguments in (binding.arguments, {**binding.arguments, name: value}):
        amqp.ok(m.QueueBind(QUEUE, "amq.topic", "a", arguments=dict(arguments)))
    assert node.metadata.state.vhosts["/"].mqtt.recipients == {"c#12345678": 1}
    amqp.ok(m.QueueDelete(QUEUE))
    node.check_snapshot()


def test_unreleased_messages_count_toward_the_size_of_the_topology(monkeypatch: pytest.MonkeyPatch) -> None:
    node = FakeSessionService()
    connection = connect(node)
    monkeypatch.setattr(topology_size, "MAX_VHOST_BYTES", node.metadata.state.vhosts["/"].size)

    def publish(packet_ids: range) -> set[Type]:
        send(node, connection, *(CODEC.publish("a", b"", 2, number, False, False) for number in packet_ids))
        connection.channel.on_acked(packet_ids[0], packet_ids[-1])
        return {packet.type for packet in send(node, connection)}

    assert publish(range(1, 21)) == {Type.PUBREC}
    assert publish(range(21, 200)) == {Type.DISCONNECT}


def test_large_changes_fill_a_metadata_command() -> None:
    scope = ("/", "c", "1")
    will = Will("1", "", "", b"a", bytes(60_000), 0, False, b"", 0)
    for change in (
        changes.Connect(*scope, Session("c#12345678", will=will), True),
        changes.Subscribe(*scope, (), ["a" * 60_000]),
        changes.SaveExchanges(*scope, Exchanges(tuple((number, True, (1,)) for number in range(1024)))),
    ):
        command = commands.ChangeMqttSessions([change] * -(-MAX_COMMAND_WEIGHT // weigh(change)), 0)
        assert len(codec.encode(command)) < 2 << 20


@pytest.mark.parametrize(
    "packet", [CODEC.acknowledge(Type.PUBREL, 9), CODEC.publish("a", b"", 1, 9, False, False)]
)
def test_input_waits_while_too_many_replies_do(packet: bytes, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(client, "MAX_PENDING_REPLIES", 4, raising=False)
    node = FakeSessionService()
    connection = connect(node)
    connection.receive(packet * 10, 0.0)
    assert connection.is_paused
    replies = send(node, connection)
    for tag in range(1, 11) if node.broker.calls_of("publish") else ():
        connection.channel.on_acked(tag, tag)
        replies += send(node, connection)
    assert [reply.packet_id for reply in replies] == [9] * 10
    assert not connection.is_paused


def test_deliveries_above_the_receive_maximum_congest_their_consumer() -> None:
    node = FakeSessionService()
    connection = connect(node, "a", receive_maximum=1)
    consumer = node.broker.consumers.pop()
    header = messages.to_header(1, {}, {}, 1, 0)
    consumer.deliver([(position, False, route("", "a"), header, b"x") for position in range(2)])
    assert consumer.unsent_count == 1
    send(node, connection, CODEC.acknowledge(Type.PUBACK, 1))
    assert consumer.unsent_count == 0


def test_the_subscriptions_of_a_session_are_checked_in_several_turns() -> None:
    node = FakeSessionService()
    connect(node, *map(str, range(40))).on_socket_closed()
    clock = count()
    deferrals = Mock(wraps=node.broker.slice.defer)
    node.broker.slice.clock = lambda: next(clock) / 100
    node.broker.slice.defer = deferrals  # type: ignore[method-assign]
    connection = node.connect()
    assert send(node, connection, CODEC.connect("c", False, 60, 10, None))[0].reason == Reason.SUCCESS
    assert deferrals.call_count >= 4


def test_only_new_shared_subscriptions_are_limited(monkeypatch: pytest.MonkeyPatch) -> None:
    node = FakeSessionService()
    names = [f"$share/{number}/a" for number in range(6)]
    connect(node, *names[:4])
    monkeypatch.setattr(client, "MAX_SHARED_SUBSCRIPTIONS", 3)
    connection = connect(node)

    def subscribe(*filters: str) -> list[int]:
        connection.receive(CODEC.subscribe(1, list(filters), 1), 0.0)
        node.run_until_idle()
        return list(b"".join(connection.take_output())[-len(filters) :])

    assert connection.channel.consumers.keys() >= set(names[:4])
    assert subscribe(names[4], names[0], "a") == [Reason.QUOTA_EXCEEDED, 1, 1]
    send(node, connection, CODEC.unsubscribe(2, names[0]), CODEC.unsubscribe(3, names[1]))
    assert subscribe(names[4], names[4], names[5]) == [1, 1, Reason.QUOTA_EXCEEDED]
    stored = node.metadata.state.vhosts["/"].mqtt.subscriptions["c"]
    assert {item.topic_filter for item in stored} == {"a", *names[2:5]}


def test_a_large_fan_out_continues_only_after_commits(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(copies, "MAX_UNCOMMITTED_BYTES", 2500)
    node = FakeSessionService()
    load = PublishBacklog().get_vhost(ResourceAccount().get_usage("/"))
    sink = Mock()
    connect(node, *(f"$share/{number}/a" for number in range(80)))
    proxy = QueueProxy(1, QUEUE, 1, load, send=Mock(), mark=Mock(), congested=Mock())
    proxy.publishes.copier = copies.Copier(proxy, Mock(vhost="/", home=1), node.metadata)
    proxy.publishes.add(sink, 1, route("amq.topic", "a"), messages.to_header(1, {}, {}, 1000, 0), bytes(1000))
    for is_committing in (False, True):
        for _ in range(20):
            proxy.flush()
            proxy.receive(1, Published(1, proxy.publishes.serial if is_committing else 0))
        assert sink.on_acked.called == is_committing
        assert load.size < 12_000
    assert load.size == 0


def test_the_largest_properties_fit_in_an_amqp_frame() -> None:
    pairs = [(f"{number:04}", "v" * 55) for number in range(packets.MAX_PROPERTIES - 1)] + [("x-a", "b")]
    encoded = packets.encode_properties((Property.USER_PROPERTY, pair) for pair in pairs)
    assert len(encoded) <= packets.MAX_CONTROL_PACKET_BYTES
    header = messages.to_header(1, {Property.USER_PROPERTY: pairs}, {}, 0, 0)
    assert len(header) < 128 << 10
    assert messages.from_header(header, 0).encoded == encoded


def test_a_slowly_sent_packet_is_not_copied_again_and_again() -> None:
    buffer = ReadBuffer()
    start = bytes(1 << 20)
    for chunk in (start, *[b"x"] * 10_000):
        buffer.add(chunk)
    assert buffer._chunks[0] is start
    assert len(buffer._chunks) <= 128
    assert buffer.take() == start + b"x" * 10_000


def test_the_recipients_of_a_broadcast_are_found_once(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(copies, "MAX_CACHED_RECIPIENTS", 1)
    monkeypatch.setattr(copies, "_group_by_recipient", group := Mock(return_value=[]))
    node = FakeSessionService()
    proxy = Mock()
    connect(node, "#")
    (proxy.name,) = node.metadata.state.vhosts["/"].mqtt.tries
    copier = copies.Copier(proxy, Mock(vhost="/"), node.metadata)
    for number, key in enumerate("aaba"):
        node.cluster.commit(commands.SetVhost(f"unrelated-{number}"))
        copier.add(None, 0, route("amq.topic", key), messages.to_header(1, {}, {}, 0, 0), b"")
    assert group.call_count == 3


def test_a_subscribe_in_parts_reports_the_filters_that_were_stored(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(client, "MAX_FILTERS_PER_CHANGE", 2)
    monkeypatch.setattr("brokers.embedded.engine.core.metadata.changes.mqtt.MAX_SUBSCRIPTIONS", 3)
    node = FakeSessionService()
    connection = connect(node)
    connection.receive(CODEC.subscribe(1, ["a", "#/invalid", "b", "c", "d"], 1), 0.0)
    node.run_until_idle()
    expected = 1, Reason.TOPIC_FILTER_INVALID, 1, Reason.QUOTA_EXCEEDED, Reason.QUOTA_EXCEEDED
    assert b"".join(connection.take_output()).endswith(bytes(expected))
    assert [item.topic_filter for item in node.metadata.state.vhosts["/"].mqtt.subscriptions["c"]] == [
        "a",
        "b",
    ]


def test_a_client_is_charged_for_its_will_while_its_password_is_checked() -> None:
    connection = FakeSessionService().connect()
    will = ClientWill("status", bytes(60_000), qos=0, delay_s=0)
    connection.receive(CODEC.connect("c", True, 0, 10, will), 0.0)
    assert not connection.user
    assert connection.owner.size > 60_000
