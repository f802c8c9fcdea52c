"""Replica placement."""

from __future__ import annotations

from collections import Counter

import pytest
from hypothesis import given
from hypothesis import strategies as st

from brokers.embedded.engine.core.metadata.placement import (
    FaultDomain,
    choose_replicas,
    group_size,
    improve_spread,
    tolerated_failures,
)


@pytest.mark.parametrize(
    ("wanted", "nodes", "size"),
    [(None, 3, 3), (None, 5, 3), (None, 1, 1), (5, 3, 3), (1, 3, 1), (5, 7, 5), (0, 3, 1), (True, 5, 3)],
)
def test_group_size(wanted: object, nodes: int, size: int) -> None:
    assert group_size(wanted, nodes) == size


@given(st.integers(1, 7), st.integers(1, 5), st.integers(1, 60))
def test_replicas_and_leaders_are_spread_evenly(nodes: int, size: int, queues: int) -> None:
    replicas: Counter[int] = Counter()
    leaders: Counter[int] = Counter()
    for _ in range(queues):
        chosen = choose_replicas(size, range(1, nodes + 1), replicas, leaders)
        assert len(set(chosen)) == len(chosen) == min(size, nodes)
        replicas.update(chosen)
        leaders[chosen[0]] += 1
    loads = [replicas[node] for node in range(1, nodes + 1)]
    assert max(loads) - min(loads) <= 1
    leader_loads = [leaders[node] for node in range(1, nodes + 1)]
    assert max(leader_loads) - min(leader_loads) <= 2


def test_local_node_leads_when_load_is_equal() -> None:
    assert choose_replicas(3, [1, 2, 3], {}, {}, local=2) == (2, 1, 3)
    assert choose_replicas(3, [1, 2, 3], {}, {2: 1}, local=2) == (1, 2, 3)
    assert choose_replicas(1, [1, 2, 3], {}, {}, local=3) == (3,)


def test_the_order_of_the_nodes_does_not_matter() -> None:
    assert choose_replicas(2, [3, 1, 2], {1: 5}, {}) == choose_replicas(2, {1, 2, 3}, {1: 5}, {}) == (2, 3)


def test_placement_fails_without_nodes() -> None:
    with pytest.raises(ValueError, match="no node can host a replica"):
        choose_replicas(3, [], {}, {})


def test_replicas_on_one_machine_spread_to_new_machines() -> None:
    machines = {node: FaultDomain(name, name) for node, name in enumerate("aaabcd", 1)}
    assert improve_spread([1, 2, 3], 3, [4], machines) == (1, 2, 4)
    assert improve_spread([1, 2, 4], 3, [5], machines) == (1, 5, 4)
    assert improve_spread([1, 5, 4], 3, [6], machines) == (1, 5, 4)
    assert improve_spread([1], 2, [4], machines) == (1, 4)
    assert improve_spread([1], 1, [4], machines) == (1,)


@pytest.mark.slow
@given(
    st.lists(st.tuples(st.sampled_from("abcd"), st.sampled_from("12")), min_size=3, max_size=9),
    st.integers(1, 3),
)
def test_replicas_are_spread_across_zones_and_machines(
    locations: list[tuple[str, str]], initial_size: int
) -> None:
    domains = {node: FaultDomain(zone, zone + machine) for node, (zone, machine) in enumerate(locations, 1)}
    current = tuple(domains)[:initial_size]
    for _ in range(3):
        current = improve_spread(current, 3, domains, domains)
    assert improve_spread(current, 3, domains, domains) == current
    for replicas in (current, choose_replicas(3, domains, {}, {}, domains=domains)):
        assert len({domains[node].zone for node in replicas}) == min(3, len({zone for zone, _ in locations}))
        assert len({domains[node].machine for node in replicas}) == min(3, len(set(locations)))


@pytest.mark.parametrize(
    ("voters", "spare"),
    [("", 0), ("a", 0), ("ab", 0), ("aab", 0), ("abc", 1), ("aabc", 0), ("aabbc", 1), ("abcde", 2)],
)
def test_failure_tolerance(voters: str, spare: int) -> None:
    assert tolerated_failures(voters) == spare
