"""Topology leases and barriers, on a simulated clock and network."""

from __future__ import annotations

import random
from collections import defaultdict, deque
from functools import partial
from itertools import combinations, permutations

import pytest

from brokers.embedded.engine.core.lease import (
    LEASE_S,
    MAX_TRACKED_SUBJECTS,
    MAX_UNDECIDED_S,
    LogStatus,
    TopologyLease,
)

TICK_S = 0.02


class Network:
    """Nodes with a shared metadata log. The test controls when each node applies it."""

    def __init__(self, size: int = 3) -> None:
        self.ids = tuple(range(1, size + 1))
        self.now = 100.0
        self.frames: dict[tuple[int, int], deque[bytes]] = defaultdict(deque)
        self.stalled: set[tuple[int, int]] = set()
        """Directions in which frames are delayed. Neither end notices."""
        self.applied = dict.fromkeys(self.ids, 0)
        self.undecided = 0
        self.leases = {node: self._create(node) for node in self.ids}
        for node, peer in permutations(self.ids, 2):
            self.leases[node].peer_up(peer)
        for lease in self.leases.values():
            lease.activate()
        self.run(2 * LEASE_S)

    def _create(self, me: int) -> TopologyLease:
        return TopologyLease(
            me,
            send=lambda node, frame: self.frames[me, node].append(frame),
            clock=lambda: self.now,
            log_status=lambda: LogStatus(self.ids, self.applied[me] + self.undecided, 1),
            members=lambda: self.ids,
        )

    def restart(self, node: int, index: int) -> None:
        """Replace a node's process. Like a real one, it applies the log up to ``index`` before it is active."""
        self.leases[node] = self._create(node)
        for peer in set(self.ids) - {node}:
            self.frames[node, peer].clear()
            self.frames[peer, node].clear()
            self.leases[peer].peer_down(node)
            self.leases[peer].peer_up(node)
            self.leases[node].peer_up(peer)
        self.apply(index, node)
        self.leases[node].activate()

    def apply(self, index: int, *nodes: int, submitter: int = 0) -> None:
        for node in nodes:
            self.applied[node] = index
            self.leases[node].applying(index)
            if submitter:
                self.leases[node].record_submitter(submitter)
            self.leases[node].applied()

    def isolate(self, node: int) -> None:
        self.stalled |= {pair for pair in permutations(self.ids, 2) if node in pair}

    def deliver(self) -> None:
        while ready := [pair for pair, queue in self.frames.items() if queue and pair not in self.stalled]:
            for sender, receiver in ready:
                self.leases[receiver].receive(sender, self.frames[sender, receiver].popleft())

    def run(self, seconds: float) -> None:
        for _ in range(round(seconds / TICK_S)):
            self.now += TICK_S
            for lease in self.leases.values():
                lease.tick()
            self.deliver()

    def await_barrier(self, node: int, *, is_own_command: bool = False) -> list[float]:
        """Start a barrier. The returned list receives the time at which it completes."""
        completed: list[float] = []
        self.leases[node].await_barrier(lambda: completed.append(self.now), is_own_command=is_own_command)
        self.deliver()
        return completed

    @property
    def holders(self) -> set[int]:
        return {node for node, lease in self.leases.items() if lease.is_valid()}


def test_a_barrier_takes_one_round_trip_when_all_nodes_have_applied_the_change() -> None:
    network = Network()
    network.apply(1, 1, 2)
    completed = network.await_barrier(1)
    assert not completed
    network.apply(1, 3)
    network.deliver()
    assert completed == [network.now]


def test_a_barrier_of_an_own_command_uses_the_reports_that_arrive_before_and_after_it() -> None:
    network = Network()
    network.apply(1, 1, 2, 3, submitter=1)
    network.stalled = {(1, 2), (1, 3)}  # A request would not arrive.
    network.apply(2, 2, submitter=1)
    network.deliver()
    network.apply(2, 1)
    completed = network.await_barrier(1, is_own_command=True)
    assert not completed
    network.apply(2, 3, submitter=1)
    network.deliver()
    assert completed
    assert not any(network.frames[pair] for pair in network.stalled)


def test_a_report_of_an_earlier_command_does_not_complete_a_barrier() -> None:
    network = Network()
    network.apply(1, 1, 2, 3, submitter=1)
    network.apply(2, 1)
    assert not network.await_barrier(1, is_own_command=True)
    assert not network.await_barrier(1)


def test_a_peer_that_does_not_report_a_command_is_asked_on_the_next_tick() -> None:
    network = Network()
    network.apply(1, 1, 2, 3, submitter=1)
    network.deliver()
    network.apply(2, 1, 2, 3)
    completed = network.await_barrier(1, is_own_command=True)
    assert not completed
    network.run(TICK_S)
    assert completed


def test_the_majority_keeps_its_leases_without_interruption_when_a_node_fails() -> None:
    network = Network()
    network.isolate(1)
    for _ in range(200):
        network.run(TICK_S)
        assert network.holders >= {2, 3}
    assert 1 not in network.holders


def test_only_the_first_change_after_a_failure_waits_for_the_lease_to_expire() -> None:
    network = Network()
    network.isolate(3)
    network.apply(1, 1, 2)
    completed = network.await_barrier(1)
    while not completed:
        network.run(TICK_S)
    assert network.holders == {1, 2}
    network.apply(2, 1, 2)
    assert network.await_barrier(2)


def test_a_node_that_has_released_its_lease_is_not_waited_for() -> None:
    network = Network()
    network.leases[3].release()
    network.deliver()
    network.isolate(3)
    network.apply(1, 1, 2)
    assert network.await_barrier(1)
    assert network.holders == {1, 2}


def test_a_connected_node_that_does_not_apply_loses_its_lease_and_delays_no_later_change() -> None:
    network = Network()
    network.apply(1, 1, 2)
    network.run(2 * LEASE_S)
    assert network.holders == {1, 2}
    network.apply(2, 1, 2)
    assert network.await_barrier(1)
    network.apply(2, 3)
    network.run(LEASE_S / 2)
    assert network.holders == {1, 2, 3}


def test_an_existing_binding_is_not_reported_before_it_is_barrier_complete() -> None:
    network = Network()
    network.isolate(3)
    network.apply(1, 1, 2)
    network.leases[2].record_route_addition()
    holders: list[set[int]] = []
    network.leases[2].await_route_additions(lambda: holders.append(network.holders))
    network.run(2 * LEASE_S)
    assert holders == [{1, 2}]


@pytest.mark.parametrize("other_count", [0, 1, MAX_TRACKED_SUBJECTS])
def test_an_addition_delays_only_its_subject_until_too_many_are_tracked(other_count: int) -> None:
    network = Network()
    network.apply(1, 1, 2)
    lease = network.leases[2]
    answered = list[str]()
    for name in ("new", *map(str, range(other_count))):
        lease.record_route_addition(("/", name))
    for name in ("new", "old"):
        lease.await_route_additions(partial(answered.append, name), ("/", name))
    assert answered == (["old"] if other_count < MAX_TRACKED_SUBJECTS else [])
    network.apply(1, 3)
    network.deliver()
    assert sorted(answered) == ["new", "old"]


def test_no_lease_is_held_while_a_command_stays_undecided() -> None:
    """Its client has been told that the outcome is unknown, and it could delete a queue at any time."""
    network = Network()
    network.undecided = 1
    network.run(MAX_UNDECIDED_S + LEASE_S)
    assert not network.holders
    network.undecided = 0
    network.run(LEASE_S)
    assert network.holders == {1, 2, 3}


@pytest.mark.parametrize("frame", [b"", b"abc", b"\x09" + bytes(16), b"\x01" + bytes(17)])
def test_a_malformed_frame_is_rejected(frame: bytes) -> None:
    with pytest.raises(ValueError, match=r"malformed|not a valid"):
        Network().leases[1].receive(2, frame)


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(12))
def test_a_lease_holder_has_applied_every_acknowledged_change(seed: int) -> None:
    rng = random.Random(seed)
    network = Network(rng.choice((3, 5)))
    acknowledged = [0]
    committed = 0
    for _ in range(1500):
        node = rng.choice(network.ids)
        roll = rng.random()
        if roll < 0.02:
            pairs = rng.choice((list(permutations(network.ids, 2)), list(combinations(network.ids, 2))))
            network.stalled = set(rng.sample(pairs, rng.randrange(len(pairs))))
        elif roll < 0.025:
            network.restart(node, committed)
        elif roll < 0.06:
            committed += 1
            network.apply(committed, node)
            network.leases[node].await_barrier(
                partial(acknowledged.append, committed), is_own_command=roll < 0.05
            )
        elif roll < 0.2:
            network.apply(committed, node, submitter=network.ids[committed % len(network.ids)])
        network.run(TICK_S)
        assert all(network.applied[holder] >= max(acknowledged) for holder in network.holders)
    assert len(acknowledged) > 10


def test_read_grants_outlast_an_undecided_command_and_delay_barriers() -> None:
    network = Network()
    network.undecided = 1
    network.run(MAX_UNDECIDED_S + 2 * LEASE_S)
    assert not network.holders
    assert all(lease.is_current() for lease in network.leases.values())
    network.isolate(3)
    network.apply(1, 1, 2)
    completed = network.await_barrier(1)
    assert not completed
    while not completed:
        network.run(TICK_S)
    assert [node for node, lease in network.leases.items() if lease.is_current()] == [1, 2]
