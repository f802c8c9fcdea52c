"""Late settlements from consumers whose node was briefly unreachable and whose messages were redelivered."""

from __future__ import annotations

from typing import cast

from brokers.embedded.engine.core.amqp.consumer import Consumer
from brokers.embedded.engine.core.client import Outcome
from brokers.embedded.engine.core.queue.consumers import ConsumerState
from brokers.embedded.engine.core.queue.delivery import Dispatcher
from brokers.embedded.engine.core.queue.state import QueueState
from brokers.embedded.engine.core.queue_protocol import messages as m
from tests.unit.engine.queue.test_delivery import dispatch, publish
from tests.unit.engine.queue.test_delivery import state as state
from tests.unit.engine.queue_protocol.test_connection_flapping import FlappingWorld
from tests.unit.engine.queue_protocol.test_leader_and_proxy import GROUP, Confirms, FakeConsumer


def world_after_flap(messages: int = 2) -> tuple[FlappingWorld, FakeConsumer, FakeConsumer]:
    """Return a world in which node 2 was briefly unreachable, so node 3's consumer holds its messages too."""
    world = FlappingWorld()
    world.elect(1)
    late = FakeConsumer(prefetch=messages)
    other = FakeConsumer(prefetch=messages)
    world.proxies[2].consumers.attach(cast(Consumer, late), 1, lambda in_use: None)
    for tag in range(1, messages + 1):
        world.proxies[1].publishes.add(Confirms(), tag, b"\0\1q", b"h", b"body")
    world.settle()
    world.proxies[3].consumers.attach(cast(Consumer, other), 2, lambda in_use: None)
    world.settle()
    world.flap(2)
    world.run_leader()
    world.settle()
    assert late.held == other.held == list(range(messages))
    return world, late, other


def test_late_settlements_restore_credit() -> None:
    world, late, other = world_after_flap()
    for node, consumer in ((2, late), (3, other)):
        world.proxies[node].settle(cast(Consumer, consumer), consumer.held, Outcome.ACK)
        consumer.held = []
        world.settle()
    for tag in range(3, 7):
        world.proxies[1].publishes.add(Confirms(), tag, b"\0\1q", b"h", b"body")
    world.settle()
    assert len(late.held) == len(other.held) == 2


def test_messages_redelivered_elsewhere_count_toward_a_new_prefetch_limit() -> None:
    world, late, _ = world_after_flap()
    late.prefetch = 3
    world.proxies[2].limit(cast(Consumer, late))
    for tag in range(3, 9):
        world.proxies[1].publishes.add(Confirms(), tag, b"\0\1q", b"h", b"body")
    world.settle()
    assert len(late.held) == 3


def test_duplicate_settlement_before_commit_is_applied_once(state: QueueState) -> None:
    publish(state, 2)
    dispatcher = Dispatcher(state)
    dispatcher.attach(ConsumerState((1, 7), credit=2))
    dispatch(dispatcher)
    assert dispatcher.settle((1, 7), [(0, 1)]) == [(0, 1)]
    assert dispatcher.settle((1, 7), [(0, 1)]) == []
    assert len(dispatcher.settling) == 1


def test_earlier_deliveries_are_marked_redelivered_after_an_aborted_transfer() -> None:
    world = FlappingWorld()
    world.elect(1)
    lost_consumer = FakeConsumer()
    successor = FakeConsumer()
    world.proxies[2].consumers.attach(cast(Consumer, lost_consumer), 1, lambda in_use: None)
    world.proxies[1].publishes.add(Confirms(), 1, b"\0\1q", b"h", b"body")
    world.settle()
    world.abort_transfer()
    assert world.leader is not None
    world.leader.node_lost(2)
    world.leader.outbox.messages = [
        (node, message) for node, message in world.leader.outbox.messages if node != 2
    ]
    world.proxies[3].consumers.attach(cast(Consumer, successor), 2, lambda in_use: None)
    world.settle()
    assert [(p, redelivered) for p, redelivered, *_ in successor.received] == [(0, True)]


def test_leader_stops_waiting_for_a_node_after_giving_it_up() -> None:
    world = FlappingWorld()
    world.elect(1)
    assert world.leader is not None
    consumer = FakeConsumer()
    world.wire = type(world.wire)(w for w in world.wire if w[1] != 2)
    world.proxies[3].consumers.attach(cast(Consumer, consumer), 1, lambda in_use: None)
    world.proxies[3].publishes.add(Confirms(), 1, b"\0\1q", b"h", b"body")
    world.leader.outbox.messages = [(n, message) for n, message in world.leader.outbox.messages if n != 2]
    world.settle()
    assert world.leader.attachments.awaited_nodes == {2}
    assert consumer.received == []
    world.leader.attachments.proceed_without([2])
    world.settle()
    assert len(consumer.received) == 1


def test_requests_sent_before_the_hello_are_ignored() -> None:
    world = FlappingWorld()
    world.elect(1)
    world.settle()
    assert world.leader is not None
    world.leader.start_handshake(2)
    world.leader.receive(2, m.Query(GROUP, 1, purge=False))
    assert not world.leader.pump()
    assert [type(message) for _, message in world.leader.outbox.messages] == [m.Hello]


def test_a_node_that_wrongly_considers_the_queue_crashed_returns_its_messages() -> None:
    world, late, other = world_after_flap()
    world.proxies[3].consumers.release(cast(Consumer, other))
    assert len(world.proxies[2].on_queue_closed(crashed=True)) == 1
    world.settle()
    assert not world.proxies[2].crashed
    successor = FakeConsumer(prefetch=2)
    world.proxies[2].consumers.attach(cast(Consumer, successor), 3, lambda in_use: None)
    world.settle()
    assert successor.held == late.held
