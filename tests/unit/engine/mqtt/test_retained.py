"""The retained messages for a SUBSCRIBE, on a node in this process."""

from __future__ import annotations

import asyncio
import secrets
from collections.abc import Awaitable, Callable
from dataclasses import replace
from functools import partial
from pathlib import Path

import pytest

from brokers.embedded.engine.control import api
from brokers.embedded.engine.core.amqp import methods as m
from brokers.embedded.engine.core.amqp.constants import ConnectionSettings
from brokers.embedded.engine.core.amqp.translation import TranslatedConnection
from brokers.embedded.engine.core.metadata import commands
from brokers.embedded.engine.core.metadata.mqtt import MqttState
from brokers.embedded.engine.core.metadata.policies import Policy
from brokers.embedded.engine.core.mqtt import messages, topics
from brokers.embedded.engine.core.mqtt.versions import Correction, Version
from brokers.embedded.engine.core.queue_protocol.proxy import QueueProxy
from brokers.embedded.engine.management import mqtt
from brokers.embedded.engine.node.cluster.rpc import Committer
from brokers.embedded.engine.node_process import Node
from tests.sim.system.mqtt.codec import Packet, Type, Will
from tests.unit.engine.amqp.recording import route
from tests.unit.engine.mqtt.test_abuse import CODEC
from tests.unit.engine.node.harness import Broker, declare, run_scenario
from tests.unit.virtual_time import until

Scenario = Callable[[Node, QueueProxy], Awaitable[None]]


class MqttClient:
    def __init__(
        self, node: Node, name: str = "c", will: Will | None = None, *, is_persistent: bool = True
    ) -> None:
        self.node = node
        self.packets: list[Packet] = []
        self.connection = TranslatedConnection(
            node.mqtt.create_front_end,
            node.broker,
            ConnectionSettings(token=lambda: secrets.token_hex(8)),
            peer="a",
            loopback=True,
            tls=False,
            now=0.0,
        )
        node.broker.opened(self.connection)
        self.send(CODEC.connect(name, not is_persistent, 60 if is_persistent else 0, 100, will))

    def send(self, data: bytes) -> None:
        self.connection.receive(data, 0.0)
        self.node.scheduler.wake()

    def get(self, packet_type: Type) -> list[Packet]:
        self.packets += CODEC.split(b"".join(self.connection.take_output()))[0]
        return [packet for packet in self.packets if packet.type is packet_type]

    async def subscribe(self, *topic_filters: str) -> None:
        count = len(self.get(Type.SUBACK))
        self.send(CODEC.subscribe(1, list(topic_filters), 1))
        await until(lambda: len(self.get(Type.SUBACK)) > count)

    async def retain(self, topic: str, payload: bytes) -> None:
        count = len(self.get(Type.PUBACK))
        self.send(CODEC.publish(topic, payload, 1, 1, True, False))
        await until(lambda: len(self.get(Type.PUBACK)) > count)

    async def receive(self, count: int) -> list[bytes]:
        await until(lambda: len(self.get(Type.PUBLISH)) >= count)
        return [packet.payload for packet in self.get(Type.PUBLISH)]


def retain(proxy: QueueProxy, names: str) -> None:
    for name in names:
        proxy.publishes.add(
            None, 0, route("amq.topic", name), messages.to_header(1, {}, {}, 1, 0), name.encode()
        )


def raise_disk_alarm(node: Node, is_active: bool) -> None:
    node.alarms.disk_limit = 1 << 60 if is_active else 0
    node.alarms.check()
    node.alarms.tick()


@pytest.fixture
def run(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Callable[[Scenario], None]:
    """Run a scenario with one message per page."""
    monkeypatch.setattr(mqtt, "MAX_COPIED_BYTES", 1)
    monkeypatch.setattr(mqtt, "MAX_SCANNED_TOPICS", 2)

    async def with_retained_queue(scenario: Scenario, broker: Broker) -> None:
        node = broker.node
        await declare(node, topics.RETAINED_QUEUE)
        proxy = node.queues.proxy(node.service.metadata.state.queue("/", topics.RETAINED_QUEUE))
        await until(lambda: proxy.leader is not None)
        await scenario(node, proxy)

    return lambda scenario: run_scenario(tmp_path, partial(with_retained_queue, scenario))


def test_a_new_subscription_gets_a_retained_message_that_was_still_in_transit(
    run: Callable[[Scenario], None],
) -> None:
    async def scenario(node: Node, proxy: QueueProxy) -> None:
        leader, proxy.leader = proxy.leader, None  # The proxy then holds its batches back.
        retain(proxy, "a")
        await (client := MqttClient(node)).subscribe("a")
        proxy.leader = leader
        proxy.publishes.send_pending_batches()
        node.scheduler.wake()
        assert await client.receive(1) == [b"a"]

    run(scenario)


def test_each_filter_gets_all_pages_once(run: Callable[[Scenario], None]) -> None:
    async def scenario(node: Node, proxy: QueueProxy) -> None:
        retain(proxy, "abcde")
        await (client := MqttClient(node)).subscribe("+/none", "#", "c")
        assert b"".join(await client.receive(6)) == b"abcdec"

    run(scenario)


def test_a_client_that_receives_nothing_has_one_page_stored(run: Callable[[Scenario], None]) -> None:
    async def scenario(node: Node, proxy: QueueProxy) -> None:
        retain(proxy, "abc")
        await declare(node, name := topics.get_replicated_queue("c"))
        group = node.service.metadata.state.queue("/", name).group
        await until(lambda: group in node.queues.replicas and node.queues.replicas[group].leader)
        leader = node.queues.replicas[group].leader
        assert leader is not None
        leader.dispatcher.consumers.can_send_to = lambda node: False
        for _ in range(3):
            client = MqttClient(node)
            for _ in range(3):
                await client.subscribe("#", "+")
        assert leader.state.messages == 1

    run(scenario)


def test_pages_wait_during_a_disk_alarm_even_if_the_client_reconnects(
    run: Callable[[Scenario], None],
) -> None:
    async def scenario(node: Node, proxy: QueueProxy) -> None:
        retain(proxy, "ab")
        await until(lambda: proxy.publishes.committed_batches)
        raise_disk_alarm(node, True)
        assert node.broker.flow.is_blocking
        await (client := MqttClient(node, is_persistent=False)).subscribe("#")
        assert await client.receive(2) == [b"a", b"b"]
        await MqttClient(node).subscribe("#")
        client = MqttClient(node)
        await until(lambda: client.get(Type.CONNACK))
        assert node.queues.publish_backlog.size == 0
        raise_disk_alarm(node, False)
        assert await client.receive(2) == [b"a", b"b"]
        await until(lambda: not node.service.metadata.state.vhost("/").mqtt.sessions["c"].retained_filters)

    run(scenario)


def test_a_resumed_session_continues_after_its_last_page(run: Callable[[Scenario], None]) -> None:
    async def scenario(node: Node, proxy: QueueProxy) -> None:
        retain(proxy, "abcde")
        node.mqtt.settings = replace(node.mqtt.settings, prefetch=1)
        await MqttClient(node).subscribe("#")
        await until(lambda: get_state(node).sessions["c"].retained_after == b"b".hex())
        node.mqtt.settings = replace(node.mqtt.settings, prefetch=100)
        assert b"".join(await MqttClient(node).receive(5)) == b"abcde"

    run(scenario)


def test_unavailable_retained_messages_do_not_look_empty(run: Callable[[Scenario], None]) -> None:
    async def scenario(node: Node, proxy: QueueProxy) -> None:
        node.queues.leaders.fence(proxy.group, ValueError("damaged"))
        (client := MqttClient(node)).send(CODEC.subscribe(1, ["#"], 1))
        await until(lambda: client.get(Type.DISCONNECT))
        assert not client.get(Type.SUBACK)
        assert get_state(node).sessions["c"].retained_filters

    run(scenario)


def test_an_unavailable_session_queue_does_not_look_absent(run: Callable[[Scenario], None]) -> None:
    async def scenario(node: Node, proxy: QueueProxy) -> None:
        await MqttClient(node).subscribe("#")
        info = node.service.metadata.state.queue("/", topics.get_replicated_queue("c"))
        node.queues.leaders.fence(info.group, ValueError("damaged"))
        await until(lambda: node.queues.proxy(info).crashed)
        for client in (MqttClient(node) for _ in range(2)):
            await until(partial(client.get, Type.DISCONNECT))
            assert client.get(Type.CONNACK)[0].flags

    run(scenario)


def get_state(node: Node) -> MqttState:
    return node.service.metadata.state.vhost("/").mqtt


def publish_late(node: Node, queue: str, subscribed_at: int) -> None:
    """Add a message that another node has routed some seconds ago."""
    routed_at = node.clock.now() - 5000
    extra = Version(routed_at, "other-1", 1, routed_at, subscribed_at).to_headers()
    proxy = node.queues.proxy(node.service.metadata.state.queue("/", queue))
    proxy.publishes.add(None, 0, route("amq.topic", "a"), messages.to_header(1, {}, extra, 4, 0), b"late")


def test_a_subscriber_gets_a_value_that_was_routed_before_its_subscription_but_stored_after_it(
    run: Callable[[Scenario], None],
) -> None:
    async def scenario(node: Node, proxy: QueueProxy) -> None:
        await (known := MqttClient(node, "known")).subscribe("a")
        subscribed_at = get_state(node).subscribed_at
        await (client := MqttClient(node)).subscribe("+")
        publish_late(node, topics.RETAINED_QUEUE, subscribed_at)
        assert await client.receive(1) == [b"late"]
        await client.retain("a", b"end")
        assert await known.receive(1) == [b"end"]

    run(scenario)


@pytest.mark.parametrize("value", [b"new", b""])
def test_a_late_message_is_followed_by_the_current_value(
    run: Callable[[Scenario], None], value: bytes
) -> None:
    async def scenario(node: Node, proxy: QueueProxy) -> None:
        await (client := MqttClient(node)).subscribe("a")
        await client.retain("a", value)
        for queue in (topics.RETAINED_QUEUE, topics.get_replicated_queue("c")):
            publish_late(node, queue, get_state(node).subscribed_at)
        assert await client.receive(3) == [value, b"late", value]

    run(scenario)


@pytest.mark.parametrize(
    ("value", "expected"), [(b"online", [b"online"]), (b"", [b""]), (None, [b"offline"])]
)
def test_a_delayed_will_does_not_replace_a_newer_value(
    run: Callable[[Scenario], None], value: bytes | None, expected: list[bytes]
) -> None:
    async def scenario(node: Node, proxy: QueueProxy) -> None:
        await (watcher := MqttClient(node, "watcher")).subscribe("a")
        await (device := MqttClient(node, will=Will("a", b"offline", 1, 60, True))).retain("a", b"first")
        device.connection.on_socket_closed()
        await until(lambda: not get_state(node).sessions["c"].is_connected)
        if value is not None:
            await watcher.retain("a", value)
        await MqttClient(node, is_persistent=False).retain("b", b"The clean start has released the will.")
        await until(lambda: not get_state(node).due_wills)
        await watcher.retain("a", b"end")
        assert await watcher.receive(3) == [b"first", *expected, b"end"]

    run(scenario)


@pytest.mark.parametrize(
    ("options", "correction_age_ms", "is_live", "count"),
    [
        (1, 0, True, 2),
        (1, 60_000, True, 1),
        (2, 0, True, 1),
        (2, 0, False, 2),
        (1 | messages.NO_LOCAL, 0, True, 0),
    ],
    ids=["corrected", "published after the correction", "QoS 2", "QoS 2 after a page", "No Local"],
)
def test_a_correction_repeats_no_more_than_it_may(
    run: Callable[[Scenario], None], options: int, correction_age_ms: int, is_live: bool, count: int
) -> None:
    async def scenario(node: Node, proxy: QueueProxy) -> None:
        client = MqttClient(node)
        client.send(CODEC.subscribe(1, ["a"], options) + CODEC.publish("a", b"own", 2, 1, True, False))
        await until(lambda: client.get(Type.PUBREC))
        correction = Correction(Version(1, "other-1"), node.clock.now() - correction_age_ms, is_live)
        session_id = get_state(node).sessions["c"].id
        command = api.CorrectRetained(
            vhost="/", name=topics.RETAINED_QUEUE, key=b"a".hex(), doubt=correction, sessions=[session_id]
        )
        assert not await node.calls.call_node(node.local.me.id, command)
        await MqttClient(node, "other").retain("a", b"end")
        assert await client.receive(count + 1) == [*[b"own"] * count, b"end"]

    run(scenario)


def test_every_will_on_a_shared_topic_is_published(run: Callable[[Scenario], None]) -> None:
    async def scenario(node: Node, proxy: QueueProxy) -> None:
        await (watcher := MqttClient(node, "watcher")).subscribe("a")
        await (silent := MqttClient(node, will=Will("a", b"offline", 1, 0, True))).retain("b", b"connected")
        await watcher.retain("a", b"another device is online")
        silent.connection.front_end.check_heartbeat(60.0)
        assert (await watcher.receive(2))[1] == b"offline"

    run(scenario)


def test_waiting_wills_need_no_tasks(run: Callable[[Scenario], None]) -> None:
    async def scenario(node: Node, proxy: QueueProxy) -> None:
        devices = [MqttClient(node, name, Will(name, b"offline", 1, 0, True)) for name in "abcdefgh"]
        await until(lambda: all(device.get(Type.CONNACK) for device in devices))
        raise_disk_alarm(node, True)
        task_count = len(asyncio.all_tasks())
        for device in devices:
            device.connection.on_socket_closed()
        await until(lambda: proxy.publishes.backlog_bytes and len(get_state(node).due_wills) == len(devices))
        assert len(asyncio.all_tasks()) < task_count + len(devices)

    run(scenario)


@pytest.mark.parametrize("is_retained", [False, True])
def test_wills_that_an_alarm_has_held_back_precede_the_next_status(
    run: Callable[[Scenario], None], is_retained: bool
) -> None:
    async def scenario(node: Node, proxy: QueueProxy) -> None:
        await (watcher := MqttClient(node, "watcher")).subscribe("a")
        raise_disk_alarm(node, True)
        for _ in range(3):
            device = MqttClient(node, will=Will("a", b"offline", 1, 0, is_retained))
            await until(partial(device.get, Type.CONNACK))
        device.send(CODEC.publish("a", b"online", 1, 1, is_retained, False))
        raise_disk_alarm(node, False)
        assert await watcher.receive(3) == [b"offline", b"offline", b"online"]

    run(scenario)


@pytest.mark.parametrize("cause", ["full", "fenced"])
def test_a_will_is_retried_only_for_the_queue_that_has_rejected_it(
    run: Callable[[Scenario], None], caplog: pytest.LogCaptureFixture, cause: str
) -> None:
    async def limit(node: Node, length: int) -> None:
        policy = Policy("p", "^blocked$", "queues", 0, {"max-length": length, "overflow": "reject-publish"})
        await Committer(node.scheduler, node.broker.topology).commit(commands.SetPolicy("/", policy))

    async def scenario(node: Node, proxy: QueueProxy) -> None:
        names = "healthy", "blocked"
        for name in names:
            await declare(node, name)
            await Committer(node.scheduler, node.broker.topology).await_result(
                partial(node.broker.topology.administer, "/", m.QueueBind(name, "amq.topic", "a"))
            )
        healthy, blocked = (
            node.queues.replicas[node.service.metadata.state.queue("/", name).group] for name in names
        )
        if cause == "full":
            await limit(node, 0)
        else:
            node.queues.leaders.fence(blocked.group, ValueError("damaged"))
        for _ in range(3):
            await until(partial(MqttClient(node, will=Will("a", b"offline", 1, 0)).get, Type.CONNACK))
        await until(
            lambda: (
                node.queues.proxies.get(blocked.group) and caplog.text.count("waits for queue 'blocked'") == 2
            )
        )
        await until(lambda: healthy.state.messages == 2)
        if cause == "full":
            await limit(node, 10)
            await until(lambda: blocked.state.messages == 2)
        else:
            await Committer(node.scheduler, node.broker.topology).commit(commands.DeleteQueue("/", "blocked"))
        await until(lambda: not get_state(node).due_wills)
        assert healthy.state.next_position == 2

    run(scenario)
