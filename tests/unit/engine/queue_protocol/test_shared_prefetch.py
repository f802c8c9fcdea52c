"""A global prefetch limit shared by consumers of queues whose leaders are on different nodes."""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Sequence
from random import Random
from typing import cast

import pytest

from brokers.embedded.engine.core.amqp import methods as m
from brokers.embedded.engine.core.amqp.channel import Channel
from brokers.embedded.engine.core.amqp.consumer import Consumer
from brokers.embedded.engine.core.amqp.frames import method_frame
from brokers.embedded.engine.core.queue_protocol import messages
from brokers.embedded.engine.core.queue_protocol.proxy import QueueProxy
from tests.unit.engine.amqp.recording import RecordingBroker, open_client, route
from tests.unit.engine.queue_protocol.test_leader_and_proxy import Confirms, World


class ProxyingBroker(RecordingBroker):
    """A worker's node. Its consumers attach to real queues."""

    def __init__(self, number: int, queues: dict[str, World]) -> None:
        super().__init__()
        self._proxies = {name: world.proxies[number] for name, world in queues.items()}

    def consume(
        self, channel: Channel, consumer: Consumer, method: m.BasicConsume, done: Callable[..., None]
    ) -> None:
        self.consumers.append(consumer)
        number = 1000 * id(self) + len(self.consumers)
        self._proxies[method.queue].consumers.attach(consumer, number, lambda in_use: done(None))

    def cancel(self, consumer: Consumer) -> None:
        cast(QueueProxy, consumer.queue).consumers.cancel(consumer)

    def release(self, channel: Channel, consumers: Sequence[Consumer]) -> None:
        for consumer in consumers:
            cast(QueueProxy, consumer.queue).consumers.release(consumer)


class Worker:
    """A client that consumes from several queues on one channel."""

    def __init__(self, cluster: QueueSet, node: int, limit: int, *queues: str, no_ack: str = "") -> None:
        self.client = open_client(broker=ProxyingBroker(node, cluster.queues))
        self.held: dict[int, tuple[str, int]] = {}
        self.received: list[tuple[str, int, bool]] = []
        """(queue, message number, redelivered) for each delivery."""
        self.max_unacked = 0
        self._no_ack = no_ack
        self.send(m.BasicQos(0, limit, True))
        for queue in queues:
            self.send(m.BasicConsume(queue, queue, no_ack=queue == no_ack))
        cluster.workers.append(self)

    def send(self, method: m.Method) -> None:
        self.client.receive(method_frame(1, method))

    def read(self) -> None:
        frames = self.client.frames()
        bodies = iter([payload for kind, _, payload in frames if kind == 3])
        for kind, _, payload in frames:
            method = m.decode_method(payload) if kind == 1 else None
            if isinstance(method, m.BasicDeliver):
                number = int(next(bodies))
                self.received.append((method.consumer_tag, number, method.redelivered))
                if method.consumer_tag != self._no_ack:
                    self.held[method.delivery_tag] = (method.consumer_tag, number)
        self.max_unacked = max(self.max_unacked, len(self.held))

    def ack(self, tag: int | None = None) -> None:
        """Ack one message, by default the oldest."""
        tag = next(iter(self.held)) if tag is None else tag
        del self.held[tag]
        self.send(m.BasicAck(tag))

    def received_from(self, queue: str) -> list[int]:
        return [number for name, number, _ in self.received if name == queue]


class QueueSet:
    """A set of queues, each with its leader on a different node."""

    def __init__(self, *names: str) -> None:
        self.queues = {name: World() for name in names}
        self.workers: list[Worker] = []
        self.published: Counter[str] = Counter()
        self.delivery_count = 0
        for number, world in enumerate(self.queues.values()):
            world.elect(number % 3 + 1)
        self.settle()

    def publish(self, queue: str, count: int = 1) -> None:
        for _ in range(count):
            body = b"%d" % self.published[queue]
            self.queues[queue].proxies[1].publishes.add(Confirms(), 1, route("", queue), b"\0" * 14, body)
            self.published[queue] += 1

    def step(self, *names: str) -> bool:
        """Step the named queues, or all queues. Return whether there was any activity."""
        is_active = False
        for name in names or self.queues:
            world = self.queues[name]
            is_active |= world.step()
            self.delivery_count += sum(
                len(ends)
                for _, _, message in world.wire
                if isinstance(message, messages.Deliver)
                for _, _, ends, _ in message.pieces
            )
        for worker in self.workers:
            worker.read()
        return is_active

    def settle(self) -> None:
        while self.step():
            pass


def test_messages_over_a_busy_channels_limit_go_to_other_consumers() -> None:
    cluster = QueueSet("long", "short")
    busy = Worker(cluster, 1, 1, "long", "short")
    cluster.publish("long")
    cluster.settle()
    idle = Worker(cluster, 2, 1, "short")
    for _ in range(4):
        cluster.publish("short")
        cluster.settle()
        idle.ack()
    assert busy.received == [("long", 0, False)]
    assert idle.received == [("short", number, False) for number in range(4)]


def test_returned_messages_arrive_in_order_when_capacity_frees_up() -> None:
    cluster = QueueSet("a", "b")
    worker = Worker(cluster, 3, 4, "a", "b")
    for _ in range(10):
        cluster.publish("a", 9)
        cluster.publish("b", 5)
        cluster.step()
        while worker.held:
            worker.ack()
            cluster.step()
    cluster.settle()
    while worker.held:
        worker.ack()
        cluster.settle()
    assert worker.received_from("a") == list(range(90))
    assert worker.received_from("b") == list(range(50))
    assert not any(redelivered for _, _, redelivered in worker.received)
    assert worker.max_unacked == 4


@pytest.mark.parametrize("limit", [1, 3, 20])
def test_queue_with_a_slow_leader_gets_a_fair_share(limit: int) -> None:
    cluster = QueueSet("near", "far")
    worker = Worker(cluster, 1, limit, "near", "far")
    cluster.publish("near", 300)
    cluster.publish("far", 300)
    cluster.settle()
    while len(worker.received) < 300:
        while worker.held:
            worker.ack()
        for _ in range(5):
            cluster.step("near")
        cluster.step()
    assert len(worker.received_from("far")) > 50
    assert cluster.delivery_count < 400


@pytest.mark.parametrize("other_queue", ["a", "b"])
def test_consumers_take_turns_when_the_client_acks_slowly(other_queue: str) -> None:
    cluster = QueueSet("a", "b")
    worker = Worker(cluster, 1, 1, "a")
    worker.send(m.BasicConsume(other_queue, "other"))
    cluster.settle()
    cluster.publish("a", 10)
    cluster.publish("b", 10)
    cluster.settle()
    for _ in range(9):
        worker.ack()
        cluster.settle()
    assert len(worker.received_from("a")) == 5
    assert len(worker.received_from("other")) == 5
    assert worker.max_unacked == 1


def test_consumer_returns_to_its_prefetch_limit_when_the_other_queue_is_empty() -> None:
    cluster = QueueSet("a", "b")
    worker = Worker(cluster, 1, 1, "a", "b")
    cluster.publish("a")
    cluster.settle()
    cluster.publish("b", 10)
    cluster.settle()
    for _ in range(2):
        worker.ack()
        cluster.settle()
    assert worker.received_from("b") == [0, 1]
    assert [consumer.granted_credit for consumer in worker.client.broker.consumers] == [None, None]


def test_queue_without_a_leader_does_not_block_other_queues() -> None:
    cluster = QueueSet("lost", "led")
    worker = Worker(cluster, 3, 2, "lost", "led")
    cluster.publish("lost", 5)
    cluster.publish("led", 5)
    cluster.settle()
    lost = cluster.queues["lost"]
    lost.leader = None
    worker.ack()
    cluster.step()
    lost.proxies[3].leader_lost(1)
    while worker.held:
        worker.ack()
        cluster.settle()
    assert worker.received_from("led") == list(range(5))
    lost.elect(2)
    cluster.settle()
    while worker.held:
        worker.ack()
        cluster.settle()
    assert sorted(set(worker.received_from("lost"))) == list(range(5))


def test_no_ack_consumer_resumes_when_the_channel_is_below_its_limit() -> None:
    cluster = QueueSet("a", "b")
    worker = Worker(cluster, 1, 1, "a", "b", no_ack="b")
    cluster.publish("a")
    cluster.settle()
    cluster.publish("b", 50)
    cluster.settle()
    assert worker.received_from("b") == []
    worker.ack()
    cluster.settle()
    assert worker.received_from("b") == list(range(50))


def test_no_ack_consumer_is_not_starved_by_a_consumer_with_a_backlog() -> None:
    cluster = QueueSet("a", "b")
    worker = Worker(cluster, 1, 1, "a", "b", no_ack="b")
    cluster.publish("a", 10)
    cluster.settle()
    cluster.publish("b", 3)
    cluster.settle()
    for _ in range(6):
        worker.ack()
        cluster.settle()
    assert worker.received_from("b") == [0, 1, 2]


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(30))
def test_random_workload_delivers_every_message_within_prefetch_limits(seed: int) -> None:
    random = Random(seed)
    names = "abc"[: random.randint(1, 3)]
    cluster = QueueSet(*names)
    limits = [random.randint(1, 6) for _ in range(random.randint(1, 4))]
    for limit in limits:
        Worker(cluster, random.randint(1, 3), limit, *random.sample(names, random.randint(1, len(names))))
    Worker(cluster, 1, 2, *names)
    for _ in range(300):
        roll = random.random()
        worker = random.choice(cluster.workers)
        if roll < 0.3:
            cluster.publish(random.choice(names), random.randint(1, 8))
        elif roll < 0.7 and worker.held:
            worker.ack(random.choice(list(worker.held)))
        elif roll < 0.72:
            cluster.queues[random.choice(names)].elect(random.randint(1, 3))
        cluster.step(*random.sample(names, random.randint(1, len(names))))
    cluster.settle()
    while any(worker.held for worker in cluster.workers):
        for worker in cluster.workers:
            while worker.held:
                worker.ack()
        cluster.settle()
    received = [message for worker in cluster.workers for message in worker.received]
    first_deliveries = Counter((queue, number) for queue, number, redelivered in received if not redelivered)
    assert max(first_deliveries.values()) == 1
    for name in names:
        assert cluster.queues[name].state.messages == 0
        assert {number for queue, number, _ in received if queue == name} == set(
            range(cluster.published[name])
        )
    assert all(
        worker.max_unacked <= limit for worker, limit in zip(cluster.workers, [*limits, 2], strict=True)
    )
