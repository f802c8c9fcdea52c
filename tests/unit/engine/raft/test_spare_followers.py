"""A follower that the quorum does not need gets its entries once per tick."""

from __future__ import annotations

import pytest

from brokers.engine.core.raft.group import MAX_DEFERRED_ENTRY_BYTES
from brokers.engine.core.raft.types import Settings
from tests.unit.engine.raft.cluster import Cluster


def propose(cluster: Cluster, count: int = 1, payload: bytes = b"x") -> None:
    for _ in range(count):
        cluster[1].multi.propose(1, payload)
        cluster.settle()


def tick(cluster: Cluster) -> None:
    cluster.run(0.001)


def lags(cluster: Cluster) -> dict[int, int]:
    return {follower.node: follower.lag for follower in cluster[1].multi.status(1).followers}


def uncommitted_count(cluster: Cluster) -> int:
    status = cluster[1].multi.status(1)
    return status.last - status.commit


def busy_cluster(nodes: int = 3, settings: Settings | None = None) -> Cluster:
    """Return a cluster whose leader, node 1, has sent every follower an entry since the last tick."""
    cluster = Cluster(nodes, settings=settings)
    cluster.elect(1)
    tick(cluster)
    propose(cluster)
    assert not any(lags(cluster).values())
    return cluster


@pytest.mark.parametrize(("nodes", "spare_count"), [(2, 0), (3, 1), (4, 1), (5, 2)])
def test_quorum_commits_at_once_and_the_others_catch_up_on_the_next_tick(
    nodes: int, spare_count: int
) -> None:
    cluster = busy_cluster(nodes)
    propose(cluster, 5)
    assert uncommitted_count(cluster) == 0
    assert [lag for lag in lags(cluster).values() if lag] == [5] * spare_count
    tick(cluster)
    assert not any(lags(cluster).values())


def test_large_entry_is_not_deferred() -> None:
    cluster = busy_cluster()
    propose(cluster, payload=bytes(MAX_DEFERRED_ENTRY_BYTES + 1))
    assert not any(lags(cluster).values())


def test_deferred_entries_are_bounded() -> None:
    cluster = busy_cluster(settings=Settings(max_deferred_entries=4))
    for _ in range(20):
        propose(cluster)
        assert max(lags(cluster).values()) <= 4


@pytest.mark.parametrize("stalled", [1, 2, 3])
def test_stalled_disk_delays_commits_for_one_tick_only(stalled: int) -> None:
    cluster = busy_cluster()
    cluster[stalled].hold_disk = True
    propose(cluster)
    for _ in range(4):
        tick(cluster)
        assert uncommitted_count(cluster) == 0
        for _ in range(3):
            propose(cluster)
            assert uncommitted_count(cluster) == 0


def test_spare_follower_is_needed_as_soon_as_the_other_disconnects() -> None:
    cluster = busy_cluster()
    propose(cluster)
    needed = next(node for node, lag in lags(cluster).items() if not lag)
    cluster.isolate(needed)
    cluster[1].multi.link_down(needed, cluster.now)
    propose(cluster)
    assert uncommitted_count(cluster) == 0


def test_leadership_transfer_does_not_wait_for_a_tick() -> None:
    cluster = busy_cluster()
    propose(cluster, 3)
    spare = next(node for node, lag in lags(cluster).items() if lag)
    cluster[1].multi.transfer(1, spare)
    cluster.settle()
    assert cluster[spare].multi.is_leader(1)


def test_campaign_of_the_spare_follower_makes_the_other_one_campaign() -> None:
    cluster = busy_cluster()
    propose(cluster, 3)
    needed, spare = sorted(lags(cluster), key=lags(cluster).__getitem__)
    cluster.isolate(1)
    for node in (needed, spare):
        cluster[node].multi.link_down(1, cluster.now)
    cluster[spare].multi.campaign(1, cluster.now)
    cluster.settle()
    assert cluster[needed].payloads() == [b"x"] * 4
    assert cluster[needed].multi.is_leader(1)
