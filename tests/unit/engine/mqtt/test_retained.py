"""The retained messages for a SUBSCRIBE, on a node in this process."""

from __future__ import annotations

import asyncio
import secrets
from collections.abc import Awaitable, Callable
from pathlib import Path

import pytest

from brokers.embedded.engine.core.amqp.constants import ConnectionSettings
from brokers.embedded.engine.core.amqp.translation import TranslatedConnection
from brokers.embedded.engine.core.mqtt import messages, topics
from brokers.embedded.engine.core.session.link import QueueLink
from brokers.embedded.engine.management import mqtt
from brokers.embedded.engine.node.mqtt import retained
from brokers.embedded.engine.node_process import Node
from tests.sim.system.mqtt.codec import Packet, Type
from tests.timeouts import WAIT_TIMEOUT_S
from tests.unit.engine.amqp.recording import route
from tests.unit.engine.mqtt.test_abuse import CODEC
from tests.unit.engine.node.test_bounded_work import until
from tests.unit.engine.node.test_queue_rows import declare, node_with_queues

Scenario = Callable[[Node, QueueLink], Awaitable[None]]


class Client:
    def __init__(self, node: Node, *, is_persistent: bool = True) -> None:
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
        self.send(CODEC.connect("c", not is_persistent, 60 * is_persistent, 100, None))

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

    async def receive(self, count: int) -> list[bytes]:
        await until(lambda: len(self.get(Type.PUBLISH)) >= count)
        return [packet.payload for packet in self.get(Type.PUBLISH)]


def retain(link: QueueLink, names: str) -> None:
    for name in names:
        link.publishes.add(
            None, 0, route("amq.topic", name), messages.to_header(1, {}, {}, 1, 0), name.encode()
        )


def raise_disk_alarm(node: Node, is_active: bool) -> None:
    node.alarms.disk_limit = 1 << 60 if is_active else 0
    node.alarms.check()
    node.alarms.tick()


@pytest.fixture
def run(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Callable[[Scenario], None]:
    """Run a scenario with one message per page."""
    monkeypatch.setattr(mqtt, "AWAIT_RETAINED_TIMEOUT_S", WAIT_TIMEOUT_S)
    monkeypatch.setattr(mqtt, "MAX_COPIED_BYTES", 1)
    monkeypatch.setattr(mqtt, "MAX_SCANNED_TOPICS", 2)
    monkeypatch.setattr(retained, "MAX_PAUSE_S", 0.02)

    async def main(scenario: Scenario) -> None:
        node = await node_with_queues(tmp_path, 0)
        try:
            await declare(node, topics.RETAINED_QUEUE)
            link = node.queues.link(node.service.metadata.state.queue("/", topics.RETAINED_QUEUE))
            await until(lambda: link.leader is not None)
            await scenario(node, link)
        finally:
            await node.stop()

    return lambda scenario: asyncio.run(main(scenario))


def test_a_new_subscription_gets_a_retained_message_that_was_still_in_transit(
    run: Callable[[Scenario], None], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(retained, "SUBACK_TIMEOUT_S", 0.05)

    async def scenario(node: Node, link: QueueLink) -> None:
        leader, link.leader = link.leader, None  # The link then holds its batches back.
        retain(link, "a")
        await (client := Client(node)).subscribe("a")
        link.leader = leader
        link.publishes.send_pending_batches()
        node.scheduler.wake()
        assert await client.receive(1) == [b"a"]

    run(scenario)


def test_each_filter_gets_all_pages_once(run: Callable[[Scenario], None]) -> None:
    async def scenario(node: Node, link: QueueLink) -> None:
        retain(link, "abcde")
        await (client := Client(node)).subscribe("+/none", "#", "c")
        assert b"".join(await client.receive(6)) == b"abcdec"

    run(scenario)


def test_a_client_that_receives_nothing_has_one_page_stored(run: Callable[[Scenario], None]) -> None:
    async def scenario(node: Node, link: QueueLink) -> None:
        retain(link, "abc")
        await declare(node, name := topics.get_replicated_queue("c"))
        group = node.service.metadata.state.queue("/", name).group
        await until(lambda: group in node.queues.replicas and node.queues.replicas[group].leader)
        leader = node.queues.replicas[group].leader
        assert leader is not None
        leader.dispatcher.consumers.can_send_to = lambda node: False
        for _ in range(3):
            client = Client(node)
            for _ in range(3):
                await client.subscribe("#", "+")
        assert leader.state.messages == 1

    run(scenario)


def test_pages_wait_during_a_disk_alarm_even_if_the_client_reconnects(
    run: Callable[[Scenario], None],
) -> None:
    async def scenario(node: Node, link: QueueLink) -> None:
        retain(link, "ab")
        await until(lambda: link.publishes.committed_batches)
        raise_disk_alarm(node, True)
        assert node.broker.flow.is_blocking
        await (client := Client(node, is_persistent=False)).subscribe("#")
        assert await client.receive(2) == [b"a", b"b"]
        await Client(node).subscribe("#")
        client = Client(node)
        await until(lambda: client.get(Type.CONNACK))
        assert node.queues.publish_backlog.size == 0
        raise_disk_alarm(node, False)
        assert await client.receive(2) == [b"a", b"b"]
        await until(lambda: not node.service.metadata.state.vhost("/").mqtt.sessions["c"].retained_filters)

    run(scenario)
