"""A replica that rejoins a group must not form a majority with a former member before it has caught up."""

from __future__ import annotations

from copy import deepcopy

import pytest

from brokers.embedded.engine.core.raft.group import REBUILD_TERM_GAP
from brokers.embedded.engine.core.raft.messages import AppendEntries
from brokers.embedded.engine.core.raft.multi import empty_image
from brokers.embedded.engine.core.raft.records import KIND_NOOP, HardState
from brokers.embedded.engine.core.raft.types import Membership, Settings
from tests.unit.engine.raft.cluster import RaftCluster

ONE_ENTRY_PER_MESSAGE = Settings(max_append_bytes=1, max_inflight_messages=1, small_append_bytes=0)


def change(cluster: RaftCluster, membership: Membership) -> None:
    cluster[3].multi.change_membership(1, membership)
    cluster.settle()


def remove_both_followers() -> RaftCluster:
    """Remove node 1 while it is isolated, then node 2. Only node 3 has the entry ``confirmed``."""
    cluster = RaftCluster(settings=ONE_ENTRY_PER_MESSAGE)
    cluster.elect(3)
    change(cluster, Membership((1, 2, 3), (4,)))
    change(cluster, Membership((1, 2, 3)))  # puts a membership in which 1 and 2 vote into the log, at index 3
    cluster.isolate(1)
    change(cluster, Membership((2, 3)))
    change(cluster, Membership((3,)))
    cluster[3].multi.propose(1, b"confirmed")
    cluster[2].multi.remove_group(1)
    cluster.settle()
    cluster[2].multi.add_group(empty_image(1), Membership((), (2,)))
    return cluster


def fill_node_2(cluster: RaftCluster, entries: int) -> None:
    """Add node 2 as a learner, and isolate the leader as soon as node 2 has stored ``entries`` entries."""
    cluster[3].multi.change_membership(1, Membership((3,), (2,)))
    while cluster[2].multi.status(1).last < entries:
        assert cluster.step()
    cluster[2].turn(cluster.now)
    assert cluster[2].multi.status(1).last == entries
    cluster.blocked_links.clear()
    cluster.isolate(3)


@pytest.mark.parametrize("restarts", [0, 1, 3])
@pytest.mark.parametrize("entries", [1, 2, 3])
def test_partly_filled_replica_neither_votes_nor_campaigns(entries: int, restarts: int) -> None:
    cluster = remove_both_followers()
    fill_node_2(cluster, entries)
    for _ in range(restarts):
        cluster.restart(2)
    cluster.run(5)
    assert not any(change.leader in (1, 2) for node in (1, 2) for change in cluster[node].roles)

    cluster.blocked_links.clear()
    cluster.run(2)
    assert b"confirmed" in cluster[2].payloads()
    change(cluster, Membership((2, 3)))
    cluster[3].multi.transfer(1, 2)
    cluster.settle()
    assert cluster[2].multi.is_leader(1)


def test_required_index_survives_a_new_term() -> None:
    cluster = remove_both_followers()
    fill_node_2(cluster, 3)
    required = cluster[2].multi.status(1).required_index
    cluster[2].multi.receive(1, AppendEntries(1, 9, 0, 0, 0, 0, []), cluster.now)
    cluster[2].turn(cluster.now)
    assert cluster.restart(2).multi.status(1).required_index == required > 3


def test_new_leader_commits_before_it_replicates_to_a_learner() -> None:
    """After a restart the leader's commit index is too low to tell the learner how far it has to catch up."""
    cluster = remove_both_followers()
    cluster.isolate(2)
    change(cluster, Membership((3,), (2,)))
    leader = cluster.restart(3)
    leader.hold_disk = True
    leader.multi.campaign(1, cluster.now)
    leader.turn(cluster.now)
    leader.sync(cluster.now)
    cluster.blocked_links.clear()
    cluster.settle()
    assert leader.multi.is_leader(1)
    assert cluster[2].multi.status(1).last == 0
    leader.hold_disk = False
    leader.sync(cluster.now)
    cluster.run(1)
    assert b"confirmed" in cluster[2].payloads()


def test_forced_recovery_does_not_wait_for_lost_entries() -> None:
    cluster = remove_both_followers()
    fill_node_2(cluster, 3)
    cluster.restart(2).multi.force_single_voter(1, 1, cluster.now, b"jump")
    cluster.run(2)
    cluster.restart(2)
    cluster.run(2)
    assert cluster[2].multi.is_leader(1)
    assert b"jump" in cluster[2].payloads()


def test_follower_that_keeps_up_writes_no_additional_hard_state() -> None:
    cluster = RaftCluster()
    cluster.elect(1)
    cluster[2].ready.clear()
    for _ in range(10):
        cluster[1].multi.propose(1, b"message")
        cluster.settle()
    assert not any(isinstance(record, HardState) for ready in cluster[2].ready for record in ready.records)


def test_follower_of_an_idle_leader_is_repaired_after_late_distrust() -> None:
    cluster = RaftCluster()
    cluster.elect(1)
    cluster.run(1)
    cluster[2].multi.mark_damaged()
    cluster.run(1)
    assert not cluster[2].multi.status(1).damaged


def test_deposed_leader_does_not_commit_with_a_replica_that_rejoined_empty() -> None:
    """Node 1 is suspended while it leads. It resumes before the current leader has contacted the new replica."""
    cluster = RaftCluster()
    cluster.elect(1)
    cluster.run(1)
    suspended = cluster.members.pop(1)
    cluster.run(3)
    if not cluster[3].multi.is_leader(1):
        cluster[2].multi.transfer(1, 3)
        cluster.settle()
    change(cluster, Membership((2, 3)))
    change(cluster, Membership((3,)))
    cluster[2].multi.remove_group(1)
    cluster.settle()
    cluster.restart(2).multi.add_group(empty_image(1), Membership((), (2,)))

    cluster.members[1] = suspended
    cluster.isolate(3)
    suspended.multi.propose(1, b"lost")
    cluster.run(5)
    assert b"lost" not in suspended.payloads()
    assert not suspended.multi.is_leader(1)


@pytest.mark.parametrize("is_idle", [False, True])
def test_deposed_leader_neither_repairs_nor_commits_with_a_restored_disk(is_idle: bool) -> None:
    """Node 2 forgets the term in which it has committed an entry with node 3."""
    cluster = RaftCluster()
    cluster.elect(1)
    cluster.run(1)
    old_disk = deepcopy(cluster[2].disk)
    suspended = cluster.members.pop(1)
    cluster.run(3)
    cluster[2 if cluster[2].multi.is_leader(1) else 3].multi.propose(1, b"confirmed")
    cluster.run(1)

    cluster.members[1] = suspended
    cluster[2].disk = old_disk
    cluster.isolate(3)
    cluster.restart(2).multi.mark_damaged()
    suspended.multi.connection_up(2, cluster[2].boot, cluster.now)
    if not is_idle:
        suspended.multi.propose(1, b"lost")
    cluster.run(5)
    assert suspended.payloads() == []
    assert cluster[2].multi.status(1).damaged

    cluster.blocked_links.clear()
    cluster.run(5)
    assert [member.payloads()[0] for member in cluster.members.values()] == [b"confirmed"] * 3
    assert not cluster[2].multi.status(1).damaged


@pytest.mark.parametrize("voters", [(2, 3), (1, 2, 3)])
def test_leader_with_the_only_intact_log_repairs_its_followers(voters: tuple[int, ...]) -> None:
    cluster = RaftCluster()
    cluster.elect(3)
    if 1 not in voters:
        change(cluster, Membership(voters))
    cluster.run(1)
    for node in voters[:-1]:
        cluster[node].multi.mark_damaged()
    cluster.run(3)
    assert not any(cluster[node].multi.status(1).damaged for node in voters)


def test_founder_without_entries_replaces_a_failed_follower() -> None:
    cluster = RaftCluster()
    cluster.isolate(2)
    cluster.elect(1)
    cluster[1].multi.propose(1, b"first")
    cluster.run(1)
    cluster.blocked_links.clear()
    cluster.isolate(3)
    cluster.restart(2).multi.add_group(empty_image(1), Membership((1, 2, 3)))
    cluster.run(5)
    assert b"first" in cluster[2].payloads()


def test_empty_voter_is_filled_without_a_new_term() -> None:
    cluster = RaftCluster()
    cluster.elect(1)
    cluster[1].multi.propose(1, b"first")
    cluster.run(1)
    cluster[2].multi.remove_group(1)
    cluster.settle()
    cluster.restart(2).multi.add_group(empty_image(1), Membership((), (2,)))
    cluster.run(2)
    assert b"first" in cluster[2].payloads()
    entries = cluster[2].disk.read(1, 1, 100, 1 << 20)
    assert [entry.index for entry in entries if entry.kind == KIND_NOOP] == [1]


def test_old_replicas_elect_no_leader_once_they_know_of_a_rebuilt_log() -> None:
    cluster = RaftCluster()
    cluster.elect(1)
    cluster.isolate(1)
    for node in (2, 3):
        rebuilt = AppendEntries(1, REBUILD_TERM_GAP, 1 << 24, REBUILD_TERM_GAP, 0, 0, [])
        cluster[node].multi.receive(1, rebuilt, cluster.now)
    cluster.run(5.0)
    assert not any(cluster[node].multi.is_leader(1) for node in (2, 3))
