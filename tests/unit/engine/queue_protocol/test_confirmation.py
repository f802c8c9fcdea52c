"""A leader that may have been deposed serves nothing until it has committed a new entry."""

from __future__ import annotations

from typing import cast

import pytest

from brokers.embedded.engine.core.amqp.consumer import Consumer
from brokers.embedded.engine.core.queue.empty_check import EmptyCheck
from brokers.embedded.engine.core.queue_protocol import messages as m
from brokers.embedded.engine.core.queue_protocol.leader import QueueLeader
from tests.unit.engine.queue_protocol.test_leader_and_proxy import GROUP, Confirms, FakeConsumer, World

HEADER = b"\0<\0\0" + bytes(10)


def queue_with_leader() -> tuple[World, QueueLeader]:
    """Return a world with a three-message queue led by node 1, and that leader."""
    world = World()
    world.elect(1)
    for tag in (1, 2, 3):
        world.proxies[1].publishes.add(Confirms(), tag, b"\0\1q", HEADER, b"body")
    world.settle()
    assert world.leader is not None
    return world, world.leader


def commit(world: World, leader: QueueLeader, now: int = 0) -> int:
    """Commit the leader's pending proposals and return their number."""
    proposals = leader.take_proposals(now)
    for payload, answers in proposals:
        world.log.append(payload)
        leader.proposed(len(world.log), answers)
    for index, (payload, _) in enumerate(proposals, len(world.log) - len(proposals) + 1):
        leader.applied(index, world.state.apply(index, payload))
    return len(proposals)


REQUESTS: dict[str, m.Message] = {
    "get": m.Get(GROUP, 7, False, b""),
    "count": m.Query(GROUP, 1, False),
    "purge": m.Query(GROUP, 1, True),
    "delete": m.Close(GROUP, 1, False, EmptyCheck.NONE),
    "consume": m.Attach(GROUP, 7, 10, False, False, False, False, False, 0, 0, [], b""),
    "read": m.AttachReader(GROUP, 7, 10, False, 0, 0),
}


@pytest.mark.parametrize("what", REQUESTS)
def test_no_request_is_served_before_leadership_is_confirmed(what: str) -> None:
    world, leader = queue_with_leader()
    if what in ("purge", "delete"):
        leader.receive(2, m.Prepare(GROUP, 1))
    leader.receive(2, REQUESTS[what])
    for _ in range(3):
        leader.pump(suspicion_count=1)
        assert not leader.outbox.messages
    assert commit(world, leader) == 1, "exactly one entry must confirm leadership"
    leader.pump(suspicion_count=1)
    commit(world, leader)
    leader.pump(suspicion_count=1)
    assert leader.outbox.messages


@pytest.mark.parametrize("what", ["get", "consume", "read"])
def test_a_leader_delivers_although_a_heartbeat_is_late_during_every_commit(what: str) -> None:
    world, leader = queue_with_leader()
    leader.receive(2, REQUESTS[what])
    for suspicion_count in range(1, 8):
        leader.pump(suspicion_count=suspicion_count)
        commit(world, leader)
    assert any(getattr(message, "pieces", None) for _, message in leader.outbox.messages)


def test_only_one_confirmation_entry_is_proposed() -> None:
    _, leader = queue_with_leader()
    leader.receive(2, REQUESTS["count"])
    leader.pump(suspicion_count=1)
    [(_, answers)] = leader.take_proposals(0)
    leader.proposed(100, answers)
    for _ in range(3):
        leader.pump(suspicion_count=1)
        assert not leader.outbox.messages
        assert not leader.take_proposals(0)


def test_any_committed_entry_confirms_leadership() -> None:
    world, leader = queue_with_leader()
    leader.pump(suspicion_count=1)
    world.proxies[1].publishes.add(Confirms(), 4, b"\0\1q", HEADER, b"body")
    world.proxies[1].flush()
    _, _, publish = world.wire.popleft()
    leader.receive(1, publish)
    leader.pump(suspicion_count=1)
    assert commit(world, leader) == 1
    leader.receive(2, REQUESTS["count"])
    leader.pump(suspicion_count=1)
    assert any(isinstance(message, m.QueryResponse) for _, message in leader.outbox.messages)


def test_entry_proposed_before_a_doubt_confirms_only_the_requests_before_it() -> None:
    _, leader = queue_with_leader()
    leader.receive(2, REQUESTS["count"])
    leader.pump(suspicion_count=1)
    leader.take_proposals(0)
    leader.proposed(100, [])
    leader.receive(2, m.Query(GROUP, 2, False))
    leader.pump(suspicion_count=2)
    leader.applied(100, 0)
    assert leader.pump(suspicion_count=2)
    assert leader.outbox.take() == [(2, m.QueryResponse(GROUP, 1, 3, 0))]
    leader.pump(suspicion_count=2)
    assert not leader.outbox.messages
    assert len(leader.take_proposals(0)) == 1


def test_idle_queue_proposes_no_confirmation_entry() -> None:
    _, leader = queue_with_leader()
    leader.pump(suspicion_count=1)
    assert not leader.take_proposals(0)


def test_deliveries_wait_until_leadership_is_confirmed() -> None:
    world, leader = queue_with_leader()
    consumer = FakeConsumer(prefetch=1)
    world.proxies[2].consumers.attach(cast(Consumer, consumer), 1, lambda in_use: None)
    world.settle()
    assert consumer.held == [0]
    leader.receive(2, m.Credit(GROUP, 1, 1, 0))
    leader.pump(suspicion_count=1)
    assert not leader.outbox.messages
    commit(world, leader)
    leader.pump(suspicion_count=1)
    assert any(isinstance(message, m.Deliver) for _, message in leader.outbox.messages)


def test_leader_of_a_held_site_only_answers_commands() -> None:
    world, leader = queue_with_leader()
    world.proxies[1].publishes.add(Confirms(), 4, b"\0\1q", HEADER, b"body")
    world.proxies[1].flush()
    publish = world.wire.pop()[2]
    leader.publishes.is_held = lambda: True
    for request in (publish, REQUESTS["get"], REQUESTS["count"]):
        leader.receive(1, request)
    commit(world, leader)
    leader.receive(1, publish)  # A proxy resends it after a change of the leader.

    def answers(*, is_held: bool) -> set[type]:
        leader.publishes.is_held = lambda: is_held
        leader.pump()
        commit(world, leader)
        return {type(message) for _, message in leader.outbox.take()}

    assert answers(is_held=True) == {m.QueryResponse}
    assert m.Published in answers(is_held=False)
