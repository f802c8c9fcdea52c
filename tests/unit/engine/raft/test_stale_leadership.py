"""A node detects every period in which it may have been deposed without noticing."""

from __future__ import annotations

from brokers.embedded.engine.core.raft.messages import CommitNotice
from tests.unit.engine.raft.cluster import RaftCluster


def cluster_with_stable_leader() -> RaftCluster:
    """Return a cluster in which node 1 has been the leader for two seconds."""
    cluster = RaftCluster()
    cluster.elect(1)
    cluster.run(2)
    return cluster


def doubt_count(cluster: RaftCluster) -> int:
    """Return how often node 1 has had reason to doubt its leadership."""
    return cluster[1].multi.suspicion_count(cluster.now)


def test_doubt_count_is_stable_while_peers_are_reachable() -> None:
    cluster = cluster_with_stable_leader()
    before = doubt_count(cluster)
    cluster.run(30)
    assert doubt_count(cluster) == before


def test_doubt_is_recorded_before_another_node_can_be_elected() -> None:
    cluster = cluster_with_stable_leader()
    before = doubt_count(cluster)
    cluster.isolate(1)
    while doubt_count(cluster) == before:
        cluster.run(0.01)
        assert not any(cluster[node].multi.is_leader(1) for node in (2, 3))


def test_doubt_is_recorded_before_any_follower_would_vote() -> None:
    cluster = cluster_with_stable_leader()
    before = doubt_count(cluster)
    cluster.isolate(1)
    while all(cluster[node].multi.is_peer_alive(1) for node in (2, 3)):
        cluster.run(0.01)
    assert doubt_count(cluster) > before


def test_doubt_is_recorded_immediately_after_a_process_pause() -> None:
    cluster = cluster_with_stable_leader()
    before = doubt_count(cluster)
    cluster.now += 3  # time passes without any ticks
    assert doubt_count(cluster) > before


def test_pause_is_recorded_even_when_count_is_read_later() -> None:
    cluster = cluster_with_stable_leader()
    before = doubt_count(cluster)
    cluster.now += 3
    cluster.run(1)
    assert doubt_count(cluster) > before


def test_brief_link_outage_counts_as_one_doubt() -> None:
    cluster = cluster_with_stable_leader()
    before = doubt_count(cluster)
    cluster[1].multi.connection_down(2, cluster.now)
    cluster[1].multi.connection_up(2, cluster[2].boot, cluster.now)
    assert doubt_count(cluster) == before + 1


def test_long_peer_outage_counts_as_one_doubt() -> None:
    cluster = cluster_with_stable_leader()
    before = doubt_count(cluster)
    cluster.isolate(3)
    cluster.run(30)
    assert doubt_count(cluster) == before + 1


def test_commit_notice_from_a_failed_leader_does_not_prevent_an_election() -> None:
    cluster = cluster_with_stable_leader()
    cluster.isolate(1)
    for node in (2, 3):
        cluster[node].multi.connection_down(1, cluster.now)
        cluster[node].multi.receive(1, CommitNotice(1, 5, 1), cluster.now)
    cluster.run(2)
    assert any(cluster[node].multi.is_leader(1) for node in (2, 3))
