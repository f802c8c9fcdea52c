"""With flapping proxies and aborted leadership transfers, redeliveries are always flagged, prefetch limits
hold, and no consumer starves.
"""

from __future__ import annotations

from typing import cast

import pytest
from hypothesis import settings
from hypothesis import strategies as st
from hypothesis.stateful import RuleBasedStateMachine, initialize, invariant, precondition, rule

from brokers.embedded.engine.core.amqp.consumer import Consumer
from brokers.embedded.engine.core.client import Outcome
from brokers.embedded.engine.core.queue_protocol.leader import QueueLeader
from tests.hypothesis_profiles import scale_examples
from tests.unit.engine.queue_protocol.test_leader_and_proxy import GROUP, Confirms, FakeConsumer, World

pytestmark = pytest.mark.slow

NODES = (1, 2, 3)


class FlappingWorld(World):
    """A world whose proxies can fail and recover."""

    again = 0

    def flap(self, node: int, *, is_lost: bool = True) -> None:
        """Break and restore the proxy between ``node`` and the leader."""
        assert self.leader is not None
        ends = {node, self.leader_node}
        for entry in [w for w in self.wire if {w[0], w[1]} == ends]:
            self.wire.remove(entry)
        self.proxies[node].leader_lost(cast(int, self.leader_node))
        self.leader.node_down(node)
        if is_lost:
            self.leader.node_lost(node)
        self.leader.start_handshake(node)

    def abort_transfer(self) -> None:
        """Simulate a leadership transfer that was started and then aborted."""
        assert self.leader_node is not None
        self.proxies[self.leader_node].leader_lost(self.leader_node)
        self.again += 1
        self.leader = QueueLeader(GROUP, self.term, self.state, NODES, self._read, restart_count=self.again)


class FlappingLinksMachine(RuleBasedStateMachine):
    """Random traffic over flapping proxies."""

    @initialize()
    def set_up(self) -> None:
        self.world = FlappingWorld()
        self.channels = {node: Confirms() for node in NODES}
        self.sent = dict.fromkeys(NODES, 0)
        self.consumers: dict[int, FakeConsumer] = {}
        self.all_consumers: list[FakeConsumer] = []
        self.world.elect(1)
        self.world.settle()

    @rule(node=st.sampled_from(NODES), count=st.integers(1, 5))
    def publish(self, node: int, count: int) -> None:
        for _ in range(count):
            self.sent[node] += 1
            self.world.proxies[node].publishes.add(
                self.channels[node], self.sent[node], b"\0\1q", b"h", b"body"
            )

    @rule(node=st.sampled_from(NODES), prefetch=st.integers(1, 4))
    def consume(self, node: int, prefetch: int) -> None:
        if node not in self.consumers:
            consumer = self.consumers[node] = FakeConsumer(prefetch)
            self.all_consumers.append(consumer)
            self.world.proxies[node].consumers.attach(
                cast(Consumer, consumer), len(self.all_consumers), lambda in_use: None
            )

    @precondition(lambda self: self.consumers)
    @rule(data=st.data(), outcome=st.sampled_from((Outcome.ACK, Outcome.REQUEUE, Outcome.REJECT)))
    def settle_one(self, data: st.DataObject, outcome: Outcome) -> None:
        node = data.draw(st.sampled_from(sorted(self.consumers)))
        consumer = self.consumers[node]
        if consumer.held:
            position = consumer.held.pop(data.draw(st.integers(0, len(consumer.held) - 1)))
            self.world.proxies[node].settle(cast(Consumer, consumer), [position], outcome)

    @precondition(lambda self: self.consumers)
    @rule(data=st.data())
    def leave(self, data: st.DataObject) -> None:
        node = data.draw(st.sampled_from(sorted(self.consumers)))
        self.world.proxies[node].consumers.release(cast(Consumer, self.consumers.pop(node)))

    @rule()
    def one_step(self) -> None:
        self.world.step()

    @rule()
    def run(self) -> None:
        self.world.settle()

    @rule(node=st.sampled_from(NODES))
    def change_leader(self, node: int) -> None:
        self.world.elect(node)

    @rule()
    def abort_transfer(self) -> None:
        self.world.abort_transfer()

    @rule(node=st.sampled_from(NODES), is_lost=st.booleans())
    def flap(self, node: int, is_lost: bool) -> None:
        if node != self.world.leader_node:
            self.world.flap(node, is_lost=is_lost)

    @invariant()
    def at_most_one_delivery_is_not_flagged_redelivered(self) -> None:
        if hasattr(self, "world"):
            firsts = [
                p
                for consumer in self.all_consumers
                for p, redelivered, *_ in consumer.received
                if not redelivered
            ]
            assert len(firsts) == len(set(firsts))

    @invariant()
    def prefetch_limits_hold(self) -> None:
        if hasattr(self, "world"):
            assert all(len(consumer.held) <= consumer.prefetch for consumer in self.all_consumers)

    def teardown(self) -> None:
        if not hasattr(self, "world"):
            return
        world = self.world
        world.settle()
        for node, channel in self.channels.items():
            assert channel.confirmed_tags == list(range(1, self.sent[node] + 1))
        if not self.consumers:
            self.consume(1, 2)
        for _ in range(world.state.next_position + 1):
            for node, consumer in self.consumers.items():
                world.proxies[node].settle(cast(Consumer, consumer), consumer.held, Outcome.ACK)
                consumer.held = []
            world.settle()
        assert world.leader is not None
        dispatcher = world.leader.dispatcher
        assert world.state.messages == 0
        assert [
            len(positions) for positions in (dispatcher.held, dispatcher.settling, dispatcher.parked)
        ] == [
            0,
            0,
            0,
        ]


TestFlaps = FlappingLinksMachine.TestCase
TestFlaps.settings = settings(max_examples=scale_examples(300), stateful_step_count=40)
