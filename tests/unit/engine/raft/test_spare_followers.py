"""A follower that the quorum does not need gets its entries in batches."""

from __future__ import annotations

from itertools import combinations

import pytest

from brokers.embedded.engine.core.raft.group import MAX_DEFERRED_ENTRY_BYTES
from brokers.embedded.engine.core.raft.messages import InstallSnapshot
from brokers.embedded.engine.core.raft.types import Membership, Role, Settings
from tests.unit.engine.raft.cluster import RaftCluster


def propose(cluster: RaftCluster, count: int = 1, payload: bytes = b"x") -> None:
    for _ in range(count):
        cluster[1].multi.propose(1, payload)
        cluster.settle()


def tick(cluster: RaftCluster) -> None:
    cluster.run(0.001)


def lags(cluster: RaftCluster) -> dict[int, int]:
    return {follower.node: follower.lag for follower in cluster[1].multi.status(1).followers}


def uncommitted_count(cluster: RaftCluster) -> int:
    status = cluster[1].multi.status(1)
    return status.last - status.commit


def busy_cluster(nodes: int = 3, settings: Settings | None = None) -> RaftCluster:
    """Return a cluster whose leader, node 1, has sent every follower an entry since the last tick."""
    cluster = RaftCluster(nodes, settings=settings)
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


def test_only_an_uncommitted_entry_needs_an_early_tick() -> None:
    cluster = busy_cluster()
    propose(cluster)
    assert not cluster[1].multi.is_awaiting_quorum()
    needed = next(node for node, lag in lags(cluster).items() if not lag)
    cluster[needed].hold_disk = True
    propose(cluster)
    assert cluster[1].multi.is_awaiting_quorum()
    cluster[1].multi.send_deferred_entries()
    cluster.settle()
    assert uncommitted_count(cluster) == 0
    assert not cluster[1].multi.is_awaiting_quorum()


def test_all_followers_get_one_entry_at_once_in_each_race_interval() -> None:
    cluster = busy_cluster()
    raced_count = 0
    for _ in range(30):
        cluster.run(Settings().race_interval / 10)
        propose(cluster)
        if not any(lags(cluster).values()):
            raced_count += 1
    assert raced_count in (2, 3)


def test_membership_change_is_not_deferred() -> None:
    cluster = busy_cluster()
    cluster[1].multi.change_membership(1, Membership((1, 2, 3), (4,)))
    cluster.settle()
    assert lags(cluster)[2] == lags(cluster)[3] == 0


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
    cluster[1].multi.connection_down(needed, cluster.now)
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
        cluster[node].multi.connection_down(1, cluster.now)
    cluster[spare].multi.campaign(1, cluster.now)
    cluster.settle()
    assert cluster[needed].payloads() == [b"x"] * 4
    assert cluster[needed].multi.is_leader(1)


def test_campaigns_after_rejected_pre_votes_respect_the_election_limit() -> None:
    groups = tuple(range(1, 41))
    limit = 4
    cluster = RaftCluster(groups=groups, settings=Settings(max_concurrent_elections=limit))
    for group in groups:
        cluster.elect(1, group)
    tick(cluster)
    for group in groups * 3:
        cluster[1].multi.propose(group, b"x")
        cluster.settle()
    needed = cluster[min(lags(cluster), key=lags(cluster).__getitem__)]
    cluster.isolate(1)
    needed.hold_disk = True  # Its elections cannot finish.
    for node in (2, 3):
        cluster[node].multi.connection_down(1, cluster.now)
    for _ in range(20):  # No election times out this early, so none gives up its slot.
        tick(cluster)
        assert sum(needed.multi.status(group).role is not Role.FOLLOWER for group in groups) <= limit
    needed.hold_disk = False
    needed.sync(cluster.now)
    cluster.run(2)
    assert all(needed.multi.is_leader(group) for group in groups)


def test_compaction_does_not_force_a_snapshot_on_the_spare_follower() -> None:
    cluster = busy_cluster()
    propose(cluster, 3)
    leader = cluster[1]
    index = leader.multi.status(1).commit
    snapshot = leader.multi.create_snapshot(1, index, b"state", index + 1)
    assert snapshot is not None
    leader.disk.append(0, [snapshot])
    leader.multi.compact(snapshot)
    tick(cluster)
    sent = [message for ready in leader.ready for _, message in ready.messages]
    assert not any(isinstance(message, InstallSnapshot) for message in sent)
    assert not any(lags(cluster).values())


def test_removed_leader_is_replaced_without_a_tick() -> None:
    cluster = busy_cluster(4)
    cluster[1].multi.change_membership(1, Membership((2, 3, 4)))
    cluster.settle()
    assert not cluster[1].multi.is_leader(1)
    assert any(cluster[node].multi.is_leader(1) for node in (2, 3, 4))


def test_five_replicas_commit_at_once_soon_after_any_two_disks_stall() -> None:
    for stalled in combinations(range(1, 6), 2):
        cluster = busy_cluster(5)
        for node in stalled:
            cluster[node].hold_disk = True
        for _ in range(3):
            propose(cluster, 3)
            tick(cluster)
        propose(cluster, 3)
        assert uncommitted_count(cluster) == 0
