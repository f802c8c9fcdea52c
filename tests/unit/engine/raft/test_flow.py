"""Replication flow control: in-flight data per follower is bounded and sent only once."""

from __future__ import annotations

from collections import Counter

from brokers.embedded.engine.core.raft.messages import AppendEntries, SnapshotChunk
from brokers.embedded.engine.core.raft.types import Settings
from tests.unit.engine.raft.cluster import Member, RaftCluster
from tests.unit.engine.raft.test_snapshots import compact

LARGE_PAYLOAD = b"x" * 10_000
SMALL_LIMITS = Settings(
    max_append_bytes=1000, max_inflight_bytes=20_000, small_append_bytes=100, chunk_bytes=1000, chunk_window=4
)


def send_counts(member: Member, node: int) -> Counter[tuple[int, int]]:
    """Count how often each (group, index) with a payload was sent to ``node``, including in snapshots."""
    return Counter(
        (entry.group, entry.index)
        for ready in member.ready
        for to, message in ready.messages
        if to == node and isinstance(message, AppendEntries | SnapshotChunk)
        for entry in message.entries
        if entry.payload
    )


def test_in_flight_entries_are_not_resent_to_a_slow_follower() -> None:
    cluster = RaftCluster()
    cluster.elect(1)
    cluster[3].hold_disk = True
    for _ in range(5):
        cluster[1].multi.propose(1, LARGE_PAYLOAD)
        cluster.run(1.0)
    assert set(send_counts(cluster[1], 3).values()) == {1}
    assert len(cluster[1].payloads()) == 5
    cluster[3].hold_disk = False
    cluster[3].sync(cluster.now)
    cluster.run(0.2)
    assert len(cluster[3].payloads()) == 5
    assert set(send_counts(cluster[1], 3).values()) == {1}


def test_a_slow_follower_gets_a_snapshot_once() -> None:
    cluster = RaftCluster(settings=SMALL_LIMITS)
    cluster.elect(1)
    cluster.run(0.2)
    cluster.isolate(3)
    for _ in range(20):
        cluster[1].multi.propose(1, b"x" * 900)
    cluster.run(0.2)
    compact(cluster[1], 20, 5)
    for member in (cluster[1], cluster[3]):
        member.multi.connection_down(4 - member.id, cluster.now)
    cluster[1].ready.clear()
    cluster.blocked_links = set()
    for member in (cluster[1], cluster[3]):
        member.multi.connection_up(4 - member.id, cluster[4 - member.id].boot, cluster.now)
    cluster.settle()
    while not any(ready.installed for ready in cluster[3].ready):
        cluster[3].hold_disk = True
        cluster.run(1.2)  # each write takes this long
        cluster[3].hold_disk = False
        cluster[3].sync(cluster.now)
    assert set(send_counts(cluster[1], 3).values()) == {1}


def test_in_flight_entries_are_resent_after_a_link_failure() -> None:
    cluster = RaftCluster()
    cluster.elect(1)
    cluster.blocked_links = {(1, 3)}
    cluster[1].multi.propose(1, LARGE_PAYLOAD)
    cluster.settle()
    for node, peer in ((1, 3), (3, 1)):
        cluster[node].multi.connection_down(peer, cluster.now)
    cluster.blocked_links = set()
    for node, peer in ((1, 3), (3, 1)):
        cluster[node].multi.connection_up(peer, cluster[peer].boot, cluster.now)
    cluster.settle()
    cluster.run(0.1)
    assert cluster[3].payloads() == [LARGE_PAYLOAD]


def test_in_flight_limit_spans_all_groups_but_exempts_small_entries() -> None:
    groups = tuple(range(1, 41))
    cluster = RaftCluster(groups=groups, settings=SMALL_LIMITS)
    for group in groups:
        cluster.elect(1, group)
    cluster.run(0.2)
    cluster[1].ready.clear()
    cluster[3].hold_disk = True
    for _ in range(3):
        for group in groups[:-1]:
            cluster[1].multi.propose(group, LARGE_PAYLOAD)
    cluster.run(0.1)
    reached = [group for group, _ in send_counts(cluster[1], 3)]
    assert len(reached) == SMALL_LIMITS.max_inflight_bytes // len(LARGE_PAYLOAD)
    cluster[1].multi.propose(groups[-1], b"small")
    cluster.settle()
    assert send_counts(cluster[1], 3)[groups[-1], 2]

    while len(reached) < 3 * len(groups[:-1]):
        cluster[3].sync(cluster.now)
        cluster.run(0.2)
        now_reached = [group for group, _ in send_counts(cluster[1], 3) if group != groups[-1]]
        assert len(now_reached) - len(reached) <= SMALL_LIMITS.max_inflight_bytes // len(LARGE_PAYLOAD)
        reached = now_reached
    assert set(reached[: len(groups) + 2]) == set(groups[:-1]), "groups must be served round-robin"
    assert set(send_counts(cluster[1], 3).values()) == {1}


def test_returning_follower_catches_up_in_bounded_batches() -> None:
    groups = tuple(range(1, 11))
    cluster = RaftCluster(groups=groups, settings=SMALL_LIMITS)
    for group in groups:
        cluster.elect(1, group)
    cluster.run(0.2)
    cluster.isolate(3)
    for group in groups:
        for _ in range(10):
            cluster[1].multi.propose(group, LARGE_PAYLOAD)
    cluster.run(0.2)
    member = cluster.restart(3)
    cluster.blocked_links = set()
    cluster[1].ready.clear()
    cluster[1].multi.connection_up(3, member.boot, cluster.now)
    member.multi.connection_up(1, cluster[1].boot, cluster.now)
    cluster.run(1.0)
    assert all(len(member.payloads(group)) == 10 for group in groups)
    assert set(send_counts(cluster[1], 3).values()) == {1}
    max_batch_bytes = max(
        sum(
            len(entry.payload)
            for to, message in ready.messages
            if to == 3 and isinstance(message, AppendEntries)
            for entry in message.entries
        )
        for ready in cluster[1].ready
    )
    assert max_batch_bytes <= SMALL_LIMITS.max_inflight_bytes
