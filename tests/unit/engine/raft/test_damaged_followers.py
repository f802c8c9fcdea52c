"""The leadership check that precedes a repair must end whenever the group can recover."""

from __future__ import annotations

from itertools import product

import pytest

from brokers.embedded.engine.core.raft.multi import empty_image
from brokers.embedded.engine.core.raft.types import Membership
from tests.unit.engine.raft.cluster import Member, RaftCluster


def start_cluster(nodes: int) -> RaftCluster:
    cluster = RaftCluster(nodes)
    cluster.elect(1)
    cluster[1].multi.propose(1, b"confirmed")
    cluster.run(1)
    return cluster


def restart_damaged(cluster: RaftCluster, node: int, is_empty: bool = False) -> None:
    if is_empty:
        cluster.members[node] = Member(node, boot=cluster[node].boot + 1000)
        cluster[node].multi.add_group(empty_image(1), Membership(tuple(cluster.members)))
    else:
        cluster.restart(node)
    cluster[node].multi.mark_damaged()
    cluster[1].multi.connection_up(node, cluster[node].boot, cluster.now)


def assert_recovers(cluster: RaftCluster) -> None:
    cluster.run(5)
    for member in cluster.members.values():
        assert not member.multi.status(1).damaged
        assert member.payloads()[0] == b"confirmed"


@pytest.mark.parametrize(
    ("nodes", "damaged", "is_empty"),
    [(2, 1, False), (3, 1, True), (3, 2, False), (5, 2, True), (5, 3, False), (5, 4, False)],
)
def test_followers_are_repaired(nodes: int, damaged: int, is_empty: bool) -> None:
    cluster = start_cluster(nodes)
    for node in range(2, 2 + damaged):
        restart_damaged(cluster, node, is_empty)
    assert_recovers(cluster)


def test_follower_that_restarts_during_the_check_still_counts_as_damaged() -> None:
    cluster = start_cluster(3)
    cluster[3].hold_disk = True
    for node in (2, 2, 3):
        restart_damaged(cluster, node)
        cluster.settle()
    assert_recovers(cluster)


def test_repair_waits_for_a_voter_that_is_down() -> None:
    cluster = start_cluster(3)
    cluster.isolate(3)
    restart_damaged(cluster, 2)
    cluster.run(5)
    assert cluster[2].multi.status(1).damaged
    assert not cluster[1].multi.is_leader(1)
    cluster.blocked_links.clear()
    assert_recovers(cluster)


@pytest.mark.parametrize(("node", "action"), list(product([1, 2, 3], ["transfer", "demote"])))
def test_repeated_damage_during_a_change_is_repaired(node: int, action: str) -> None:
    cluster = start_cluster(4)
    if action == "transfer":
        cluster[1].multi.transfer(1, 3)
    else:
        cluster[1].multi.change_membership(1, Membership((1, 2, 4), (3,)))
    for _ in range(2):
        cluster[node].multi.mark_damaged()
        assert_recovers(cluster)
