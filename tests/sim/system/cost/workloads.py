"""The counted workloads. On three nodes, a queue's leader, publisher and consumer each have their own node."""

from __future__ import annotations

import asyncio
import struct
from collections.abc import Awaitable, Callable, Sequence
from contextlib import AbstractContextManager
from dataclasses import dataclass
from functools import partial
from operator import itemgetter
from typing import Final, cast

from brokers.embedded.engine.core.amqp import methods
from tests.bench.rawclient import body_frames, method, publish_head
from tests.sim.system.clients import Client
from tests.sim.system.cost.events import EventType
from tests.sim.system.mqtt.codec import FIRST_ERROR_REASON, Codec, Type
from tests.sim.system.world import World

BODY: Final = bytes(1024)
PERSISTENT: Final = b"\x10\x00\x02"
MQTT_PORT: Final = 1900
START_AT_S: Final = 3.125
"""Counting starts at a fixed virtual time, so that it always includes the same periodic work."""
DELAY_S: Final = 1 / 1024
"""The duration of a sync and of a network hop. A power of two, so that sums have no rounding errors."""
LONE_INTERVAL_S: Final = 41 * DELAY_S
"""About 25 messages per second."""
IDLE_AFTER_S: Final = 10
"""The time after the last message from which the nodes count as idle."""
TAIL_S: Final = 0.3
"""The acks and a spare follower's work, which can wait for a heartbeat, also belong to the messages."""
PUBLISHER_PHASES: Final = 3
"""Publishers start in this many groups, so that one turn of a node does not serve all of them."""


class Publisher:
    """Keeps up to ``window`` messages unconfirmed."""

    def __init__(self, send: Callable[[range], None], window: int) -> None:
        self._send = send
        self._window = window
        self._sent = self._limit = self.confirmed = 0

    def publish(self, count: int) -> None:
        self._limit += count
        self.on_confirmed(0)

    def on_confirmed(self, count: int) -> None:
        self.confirmed += count
        first, self._sent = self._sent, min(self._limit, self.confirmed + self._window)
        if first < self._sent:
            self._send(range(first, self._sent))


class AmqpClient(Client):
    """A client that writes once for each read, as a buffered client library does."""

    _output: list[bytes] | None = None

    def send(self, data: bytes) -> None:
        if self._output is None:
            self._write(data)
        else:
            self._output.append(data)

    def data_received(self, data: bytes) -> None:
        self._output = []
        super().data_received(data)
        output = b"".join(self._output)
        self._output = None
        if output:
            self._write(output)

    def ack(self, tag: int, multiple: bool = False) -> None:
        self.send(method(60, 80, struct.pack(">QB", tag, multiple)))


class MqttClient(asyncio.Protocol):
    """An MQTT 5 client with a persistent session, which acknowledges each delivery."""

    def __init__(self, topic: str, on_delivery: Callable[[], None]) -> None:
        self._codec = Codec(is_v5=True)
        self._topic = topic
        self._on_delivery = on_delivery
        self._buffer = b""
        self._answered = asyncio.Event()
        self.publisher = Publisher(self._publish, 20)

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self._transport = cast(asyncio.Transport, transport)

    async def open(self, client_id: str, *, subscribes: bool) -> None:
        packets = [self._codec.connect(client_id, False, 3600, 100, None)]
        for packet in packets + ([self._codec.subscribe(1, [self._topic], 1)] if subscribes else []):
            self._answered.clear()
            self._transport.write(packet)
            await asyncio.wait_for(self._answered.wait(), 10)

    def _publish(self, numbers: range) -> None:
        packets = (self._codec.publish(self._topic, BODY, 1, number + 1, False, False) for number in numbers)
        self._transport.write(b"".join(packets))

    def data_received(self, data: bytes) -> None:
        packets, self._buffer = self._codec.split(self._buffer + data)
        acks = []
        for packet in packets:
            assert packet.reason < FIRST_ERROR_REASON, packet
            if packet.type is Type.PUBLISH:
                self._on_delivery()
                acks.append(self._codec.acknowledge(Type.PUBACK, packet.packet_id))
        if acks:
            self._transport.write(b"".join(acks))
        self.publisher.on_confirmed(sum(packet.type is Type.PUBACK for packet in packets))
        self._answered.set()


class Traffic:
    """The clients of one run."""

    def __init__(self, world: World) -> None:
        self._world = world
        self._publishers: list[Publisher] = []
        self._delivered = self._published = 0
        self._copies = 1

    async def _connect(self, node: int) -> AmqpClient:
        return await AmqpClient.connect(self._world.config.nodes[node % 3].amqp)

    async def _move_leaders(self, get_leader: Callable[[str], int]) -> None:
        """Make the node with the index ``get_leader(queue name)`` lead each durable queue."""
        world = self._world
        await world.until(world.is_in_sync, "all replicas are in sync")
        nodes = [world.nodes[name] for name in world.names]
        queues = [info for info in nodes[0].metadata.state.queues() if info.replicas]
        targets = {info.group: nodes[get_leader(info.name)] for info in queues}
        for group, target in targets.items():
            for node in nodes:
                if node is not target and node.replication.multi.is_leader(group):
                    node.replication.multi.transfer(group, target.local.me.id)
        await world.until(
            lambda: all(node.replication.multi.is_leader(group) for group, node in targets.items()),
            "the leaders have moved",
        )

    async def _declare(self, count: int, leaders: Sequence[int]) -> dict[int, list[str]]:
        """Declare ``count`` queues, and return their names by the index of their leader's node."""
        nodes = {f"queue{number}": leaders[number % len(leaders)] for number in range(count)}
        queues = {leader: [name for name, node in nodes.items() if node == leader] for leader in leaders}

        async def declare_on(node: int) -> None:
            client = await self._connect(node)
            for name in queues[node]:
                await client.declare(name, {"x-queue-type": "quorum"})

        await asyncio.gather(*map(declare_on, leaders))
        await self._move_leaders(nodes.__getitem__)
        return queues

    async def _add_consumer(self, node: int, queues: Sequence[str], prefetch: int) -> AmqpClient:
        client = await self._connect(node)

        def on_message(tag: int, is_redelivered: bool, body: bytes) -> None:
            self._on_delivery()
            client.ack(tag)

        client.on_message = on_message
        await client.request(methods.BasicQos(prefetch_count=prefetch))
        for queue in queues:
            await client.request(methods.BasicConsume(queue, queue))
        return client

    def _on_delivery(self) -> None:
        self._delivered += 1

    async def _add_publisher(self, node: int, exchange: str, keys: Sequence[str], window: int) -> None:
        client = await self._connect(node)
        await client.confirm()
        messages = [publish_head(exchange, key, PERSISTENT, len(BODY)) + body_frames(BODY) for key in keys]
        unconfirmed: set[int] = set()

        def publish(numbers: range) -> None:
            unconfirmed.update(range(numbers.start + 1, numbers.stop + 1))
            client.send(b"".join(messages[number % len(messages)] for number in numbers))

        def on_confirm(tag: int, is_multiple: bool, is_accepted: bool) -> None:
            assert is_accepted, f"message {tag} for {exchange or keys} was rejected"
            tags = {other for other in unconfirmed if other <= tag} if is_multiple else {tag}
            unconfirmed.difference_update(tags)
            publisher.on_confirmed(len(tags))

        publisher = Publisher(publish, window)
        client.on_confirm = on_confirm
        self._publishers.append(publisher)

    async def set_up_shared_clients(self, count: int, window: int) -> None:
        """Connect one publisher and one consumer for all queues of a leader. The publishers share ``window``."""
        leaders = range(min(count, 3))
        for leader, queues in (await self._declare(count, leaders)).items():
            await self._add_consumer(leader + 2, queues, window)
            await self._add_publisher(leader + 1, "", queues, window // len(leaders))

    async def set_up_pairs(self, count: int) -> None:
        """Connect a publisher that awaits each confirm, and a consumer with a prefetch of 1, for each queue."""

        async def add_pair(leader: int, queue: str) -> None:
            await self._add_consumer(leader + 2, [queue], 1)
            await self._add_publisher(leader + 1, "", [queue], 1)

        queues = await self._declare(count, range(3))
        await asyncio.gather(*(add_pair(leader, name) for leader in queues for name in queues[leader]))

    async def set_up_local_pairs(self, count: int) -> None:
        """Connect a publisher and a consumer to each queue's leader, as the light load of ``make bench`` does."""
        queues = await self._declare(count, range(3))
        for leader, name in sorted(
            ((node, name) for node in queues for name in queues[node]), key=itemgetter(1)
        ):
            await self._add_consumer(leader, [name], 10)
            await self._add_publisher(leader, "", [name], 1)

    async def set_up_fan_out(self, count: int) -> None:
        self._copies = count
        for leader, queues in (await self._declare(count, (1, 2))).items():
            client = await self._add_consumer(3 - leader, queues, 100)
            for queue in queues:
                await client.request(methods.QueueBind(queue, "amq.fanout"))
        await self._add_publisher(0, "amq.fanout", [""], 1)

    async def set_up_mqtt(self, count: int) -> None:
        """Connect ``count`` pairs of clients. Sessions share their queues, which node1 leads."""
        for number in range(count):
            for node, subscribes in ((1, False), (2, True)):
                _, client = await asyncio.get_running_loop().create_connection(
                    partial(MqttClient, f"sensors/{number}", self._on_delivery), "127.0.0.1", MQTT_PORT + node
                )
                await client.open(f"client{number}-{node}", subscribes=subscribes)
                self._publishers += [] if subscribes else [client.publisher]
        await self._move_leaders(lambda queue: 0)

    async def transfer(self, count: int, interval_s: float = 0) -> int:
        """Publish ``count`` messages from each publisher, wait until all are consumed, and return their number.

        With ``interval_s``, the publishers take turns, and send one message in each interval.
        """
        self._published += count
        deadline_s = self._world.deadline()
        if interval_s:
            for number, publisher in enumerate(self._publishers * count):
                self._world.loop.call_later(number * interval_s, publisher.publish, 1)
        else:
            for number, publisher in enumerate(self._publishers):
                self._world.loop.call_later(number % PUBLISHER_PHASES * DELAY_S / 4, publisher.publish, count)
        deliveries = self._published * len(self._publishers) * self._copies
        while self._delivered < deliveries or any(
            publisher.confirmed < self._published for publisher in self._publishers
        ):
            assert self._world.loop.now < deadline_s, f"{self._delivered} of {deliveries} deliveries arrived"
            await asyncio.sleep(DELAY_S)
        await asyncio.sleep(TAIL_S)
        assert self._delivered == deliveries, f"{self._delivered} deliveries instead of {deliveries}"
        return count * len(self._publishers)


async def _sleep_until(when_s: float) -> None:
    is_due = asyncio.Event()
    asyncio.get_running_loop().call_at(when_s, is_due.set)
    await is_due.wait()


async def _start(world: World, set_up: Callable[[Traffic], Awaitable[None]]) -> Traffic:
    world.checks_deadlines = False  # The check calls the product, and would be counted.
    for name in world.names:
        world.start(name)
    await world.until(world.is_ready, "all nodes serve clients")
    traffic = Traffic(world)
    await set_up(traffic)
    await world.until(world.is_in_sync, "all replicas are in sync")
    assert world.loop.now < START_AT_S - 0.5, f"the setup took {world.loop.now:.1f} s; raise START_AT_S"
    return traffic


@dataclass(frozen=True)
class Workload:
    set_up: Callable[[Traffic], Awaitable[None]]
    messages_per_publisher: int
    interval_s: float = 0
    idle_s: int = 0
    """If set, this many seconds without traffic are measured after the warm-up, instead of the messages."""
    counted_events: EventType | None = None
    """If set, these events are counted instead of the function calls."""

    @property
    def unit(self) -> str:
        counted = "call" if self.counted_events is None else self.counted_events.value
        return f"{counted}s per {'second' if self.idle_s else 'message'}"

    async def run(self, world: World, measuring: AbstractContextManager[object]) -> int:
        """Run the workload within ``measuring``, after a warm-up. Return the number of messages or idle seconds."""
        traffic = await _start(world, self.set_up)
        await _sleep_until(START_AT_S - 0.5)
        await traffic.transfer(self.messages_per_publisher // 10)
        if self.idle_s:
            await _sleep_until(START_AT_S + IDLE_AFTER_S)
            with measuring:
                await asyncio.sleep(self.idle_s)
            return self.idle_s
        await _sleep_until(START_AT_S)
        with measuring:
            return await traffic.transfer(self.messages_per_publisher, self.interval_s)


_eight_queues: Final = partial(Workload, lambda traffic: traffic.set_up_pairs(8), 10)
_light_load: Final = partial(Workload, lambda traffic: traffic.set_up_local_pairs(8), 10, LONE_INTERVAL_S)

WORKLOADS: Final = {
    "one-queue": Workload(lambda traffic: traffic.set_up_shared_clients(1, window=500), 3000),
    "30-queues-awaited": Workload(lambda traffic: traffic.set_up_pairs(30), 15),
    "100-queues": Workload(lambda traffic: traffic.set_up_shared_clients(100, window=500), 498),
    "fan-out": Workload(lambda traffic: traffic.set_up_fan_out(20), 25),
    "mqtt-qos1": Workload(lambda traffic: traffic.set_up_mqtt(5), 200),
    "lone-message": _eight_queues(interval_s=LONE_INTERVAL_S),
    "light-load": _light_load(),
    "light-load-wakeups": _light_load(counted_events=EventType.WAKEUP),
    "light-load-syncs": _light_load(counted_events=EventType.SYNC),
    "idle": _eight_queues(idle_s=10),
    "idle-wakeups": _eight_queues(idle_s=10, counted_events=EventType.WAKEUP),
}


async def send_lone_message(world: World, recording: AbstractContextManager[object]) -> None:
    """Send one message within ``recording``, which lasts until the nodes have exchanged their next heartbeats.

    An earlier message has just done the work that is due only once a second.
    """
    traffic = await _start(world, lambda traffic: traffic.set_up_local_pairs(1))
    await _sleep_until(START_AT_S - 0.1)
    await traffic.transfer(1)
    await _sleep_until(START_AT_S + 0.2)
    with recording:
        await traffic.transfer(1)
