"""A frozen leader is replaced within a second, and a busy machine causes no elections."""

from __future__ import annotations

import math
from dataclasses import replace

import pytest

from brokers.embedded.engine.core.raft import liveness
from brokers.embedded.engine.core.raft.types import Membership, Settings
from tests.sim.node import Node
from tests.sim.options import Options
from tests.sim.world import World

GROUP = 1
STEP_S = 0.002


def start_cluster(seed: int) -> World:
    """Return three nodes with the production settings, a fast network and a stable leader."""
    options = replace(
        Options.from_seed(seed),
        nodes=3,
        drop=0.0,
        duplicate=0.0,
        fifo=True,
        delay=(0.0002, 0.001),
        sync=(0.0005, 0.002),
        settings=Settings(),
    )
    world = World(options)
    for number in (1, 2, 3):
        node = world.nodes[number] = Node(world, number)
        node.initial_memberships[GROUP] = Membership((1, 2, 3))
        node.start()
    world.connect_all()
    world.clock.run_until(3.0)
    return world


def run_under_load(world: World, median_stall_s: float, seconds: float) -> int:
    """Stall each node repeatedly for log-normal durations, and return the number of elections."""
    end = world.clock.now + seconds

    def stall(node: Node) -> None:
        if world.clock.now < end:
            node.paused = True
            world.clock.after(world.rng.lognormvariate(math.log(median_stall_s), 0.7), resume, node)

    def resume(node: Node) -> None:
        node.resume()
        world.clock.after(world.rng.expovariate(10), stall, node)

    def term() -> int:
        return max(node.multi.status(GROUP).term for node in world.nodes.values())

    before = term()
    for node in world.nodes.values():
        stall(node)
    world.clock.run_until(end)
    return term() - before


def freeze_leader(world: World) -> float:
    """Return the seconds until the leader is replaced. It must doubt its leadership by then."""
    clock = world.clock
    leader = world.leader(GROUP)
    assert leader is not None
    frozen_at = clock.now
    suspicion_count = leader.multi.suspicion_count(clock.now)
    leader.paused = True
    while world.leader(GROUP) is None:
        assert clock.now < frozen_at + 5
        clock.run_until(clock.now + STEP_S)
    assert leader.multi.suspicion_count(clock.now) > suspicion_count
    return clock.now - frozen_at


@pytest.mark.parametrize("seed", range(20))
def test_frozen_leader_is_replaced_within_a_virtual_second(seed: int) -> None:
    assert freeze_leader(start_cluster(seed)) < 1


@pytest.mark.parametrize("median_stall_s", [0.01, 0.03, 0.1, 0.2])
def test_load_causes_no_elections(median_stall_s: float) -> None:
    assert not any(run_under_load(start_cluster(seed), median_stall_s, 20) for seed in range(4))


@pytest.mark.parametrize(
    "median_stall_s",
    [
        pytest.param(
            0.1,
            marks=pytest.mark.xfail(strict=True, reason="a fixed timeout of 800 ms tolerates these stalls"),
        ),
        0.2,
    ],
)
def test_load_would_cause_elections_with_a_fixed_timeout(
    monkeypatch: pytest.MonkeyPatch, median_stall_s: float
) -> None:
    monkeypatch.setattr(liveness, "_TICK_DELAY_FACTOR", 0.0)
    assert any(run_under_load(start_cluster(seed), median_stall_s, 20) for seed in range(4))


def test_the_usual_timeout_returns_after_the_load_has_ended() -> None:
    world = start_cluster(0)
    run_under_load(world, 0.03, 3)
    world.clock.run_until(world.clock.now + 180)
    assert freeze_leader(world) < 1
