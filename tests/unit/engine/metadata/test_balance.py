"""Leader rebalancing and replica placement."""

from __future__ import annotations

from collections import Counter

from hypothesis import given
from hypothesis import strategies as st

from brokers.embedded.engine.core.metadata.placement import (
    FaultDomain,
    LeaderTransfer,
    choose_replicas,
    find_preferred_nodes,
    plan_placement,
    plan_rebalance,
)

ALL_NODES = {1, 2, 3}


def leader_counts_after(leaders: dict[int, int], moves: list[LeaderTransfer]) -> Counter[int]:
    return Counter({**leaders, **{move.group: move.target for move in moves}}.values())


def test_balanced_leaders_are_not_moved() -> None:
    assert plan_rebalance({1: 1, 2: 2, 3: 3, 4: 1}, dict.fromkeys(range(1, 5), ALL_NODES), ALL_NODES) == []


def test_rejoined_node_gets_its_share_of_leaders() -> None:
    leaders = {group: 1 + group % 2 for group in range(90)}
    moves = plan_rebalance(leaders, dict.fromkeys(range(90), ALL_NODES), ALL_NODES)
    assert leader_counts_after(leaders, moves) == {1: 30, 2: 30, 3: 30}
    assert len(moves) == 30
    assert all(move.target == 3 for move in moves)


def test_leaders_move_off_ineligible_nodes() -> None:
    leaders = dict.fromkeys(range(10), 3)
    moves = plan_rebalance(leaders, dict.fromkeys(range(10), ALL_NODES), {1, 2})
    assert leader_counts_after(leaders, moves) == {1: 5, 2: 5}


def test_leaders_move_only_to_replicas_and_skipped_queues_stay() -> None:
    leaders = {1: 1, 2: 1, 3: 1, 4: 1}
    replicas = {1: {1}, 2: {1, 2}, 3: {1, 2}, 4: {1, 3}}
    moves = plan_rebalance(leaders, replicas, ALL_NODES, excluded={4})
    assert moves == [LeaderTransfer(2, 1, 2), LeaderTransfer(3, 1, 2)]


@given(st.dictionaries(st.integers(0, 60), st.sampled_from([1, 2, 3, 4]), max_size=60))
def test_plan_is_balanced_and_moves_each_leader_at_most_once(leaders: dict[int, int]) -> None:
    nodes = {1, 2, 3, 4}
    moves = plan_rebalance(leaders, dict.fromkeys(leaders, nodes), nodes)
    counts = leader_counts_after(leaders, moves)
    assert max(counts[node] for node in nodes) - min(counts[node] for node in nodes) <= 1
    assert len({move.group for move in moves}) == len(moves)
    assert all(leaders[move.group] == move.source for move in moves)


def test_only_steady_traffic_gives_a_preference() -> None:
    assert find_preferred_nodes([{1: 900, 2: 100}, {1: 500}]) == {1}
    assert find_preferred_nodes([{1: 500, 2: 450}, {1: 500, 2: 450, 3: 10}]) == {1, 2}
    assert find_preferred_nodes([{1: 500}, {3: 50_000}]) == {1, 3}
    assert find_preferred_nodes([{1: 5000}, {}]) == set()


def test_a_busy_leader_changes_places_with_an_idle_one() -> None:
    leaders = {1: 1, 2: 2, 3: 3}
    replicas = dict.fromkeys(leaders, ALL_NODES)
    moves = plan_placement(leaders, replicas, ALL_NODES, {1: [3]})
    assert moves == [LeaderTransfer(1, 1, 3), LeaderTransfer(3, 3, 1)]
    assert plan_placement(leaders, replicas, ALL_NODES, {1: [3]}, held={1}) == []
    assert plan_placement(leaders, replicas, ALL_NODES, {1: [1, 3]}) == []


def test_clients_on_one_node_do_not_attract_all_busy_leaders() -> None:
    leaders = {group: 2 + group % 2 for group in range(300)}
    preferences = dict.fromkeys(range(288, 300), (1,))
    moves = plan_placement(leaders, dict.fromkeys(leaders, ALL_NODES), ALL_NODES, preferences)
    assert sum(move.group in preferences for move in moves) == 5


@given(
    st.dictionaries(st.integers(0, 30), st.sampled_from([1, 2, 3]), max_size=30),
    st.dictionaries(st.integers(0, 30), st.sets(st.sampled_from([1, 2, 3, 4]))),
)
def test_following_keeps_the_balance_and_comes_to_rest(
    leaders: dict[int, int], preferences: dict[int, set[int]]
) -> None:
    replicas = dict.fromkeys(leaders, ALL_NODES)
    moves = plan_placement(leaders, replicas, ALL_NODES, preferences)
    counts = leader_counts_after(leaders, moves)
    assert max(counts[node] for node in ALL_NODES) - min(counts[node] for node in ALL_NODES) <= 1
    moved = {**leaders, **{move.group: move.target for move in moves}}
    assert plan_placement(moved, replicas, ALL_NODES, preferences) == []


def test_placement_avoids_drained_node() -> None:
    assert choose_replicas(3, ALL_NODES, {}, {}, local=1, avoid={1}) == (2, 1, 3)
    assert choose_replicas(2, ALL_NODES, {}, {}, local=1, avoid={1}) == (2, 3)
    assert choose_replicas(1, {1}, {}, {}, avoid={1}) == (1,)


def test_replicas_are_spread_across_fault_domains() -> None:
    machines = {node: FaultDomain(name, name) for node, name in enumerate("aaabc", 1)}
    busy = {4: 50, 5: 50}
    assert set(choose_replicas(3, machines, busy, {}, domains=machines)) == {1, 4, 5}
    assert set(choose_replicas(4, machines, busy, {}, domains=machines)) == {1, 2, 4, 5}
    assert set(choose_replicas(3, machines, busy, {}, down={5}, domains=machines)) == {1, 2, 4}
