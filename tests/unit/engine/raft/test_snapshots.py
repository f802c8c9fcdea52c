from __future__ import annotations

import pytest

from brokers.embedded.engine.core.raft.install import SnapshotSender
from brokers.embedded.engine.core.raft.messages import AppendEntriesResponse, Message, SnapshotChunk
from brokers.embedded.engine.core.raft.multi import empty_image
from brokers.embedded.engine.core.raft.records import Entry, GroupImage, HardState, Snapshot
from brokers.embedded.engine.core.raft.types import Membership, Settings
from tests.unit.engine.raft.cluster import Member, RaftCluster


def compact(member: Member, index: int, keep_from: int, state: bytes = b"state") -> Snapshot:
    snapshot = member.multi.create_snapshot(1, index, state, keep_from)
    assert snapshot is not None
    member.disk.append(0, [snapshot])
    member.multi.compact(snapshot)
    return snapshot


def test_lagging_follower_gets_the_snapshot_in_chunks() -> None:
    cluster = RaftCluster(settings=Settings(chunk_bytes=100, chunk_window=2))
    cluster.elect(1)
    cluster.run(0.2)
    cluster.isolate(3)
    cluster[3].multi.connection_down(1, cluster.now)
    for number in range(40):
        cluster[1].multi.propose(1, b"%d" % number * 10)
    cluster.settle()
    cluster.run(0.2)
    snapshot = compact(cluster[1], 30, 20, b"s" * 350)
    cluster[1].ready.clear()
    cluster.blocked_links = set()
    cluster.run(1.5)
    chunks = [m for r in cluster[1].ready for _, m in r.messages if isinstance(m, SnapshotChunk)]
    assert len(chunks) > 5
    assert all(len(chunk.state) + sum(len(e.payload) for e in chunk.entries) <= 100 for chunk in chunks)
    installed = [s for ready in cluster[3].ready for s in ready.installed]
    assert installed == [snapshot]
    entries = cluster[3].disk.durable[1].entries
    assert sorted(entries)[0] == 20
    assert entries[25] == cluster[1].disk.durable[1].entries[25]
    assert cluster[3].multi.status(1).applied == cluster[1].multi.status(1).applied


@pytest.mark.parametrize("lost", ["its process ends", "it takes nothing"])
def test_follower_lost_during_snapshot_transfer_does_not_pin_the_log(lost: str) -> None:
    settings = Settings(chunk_bytes=100, chunk_window=2)
    cluster = RaftCluster(settings=settings)
    cluster.elect(1)
    cluster.run(0.2)
    cluster.isolate(3)
    cluster[3].multi.connection_down(1, cluster.now)
    for number in range(60):
        cluster[1].multi.propose(1, b"%03d" % number * 10)
    cluster.settle()
    cluster.run(0.2)
    compact(cluster[1], 50, 30)
    cluster.blocked_links = set()
    cluster[3].hold_disk = True  # the follower receives InstallSnapshot but stores no chunks
    cluster.run(1.0)
    cluster[3].sync(cluster.now)
    cluster.run(1.0)
    assert (cluster[1].multi.pinned_index(1) or 0) >= 30
    if lost == "its process ends":
        cluster.isolate(3)
        cluster[1].multi.connection_down(3, cluster.now)
    else:
        cluster.run(settings.snapshot_stall_timeout)
    assert cluster[1].multi.pinned_index(1) is None
    cluster[1].multi.propose(1, b"more")
    cluster.settle()
    compact(cluster[1], 60, 61)
    cluster.blocked_links = set()
    cluster[3].hold_disk = False
    cluster[1].multi.connection_up(3, cluster[3].boot, cluster.now)
    cluster.run(3.0)
    assert cluster[3].multi.status(1).applied == cluster[1].multi.status(1).applied


def test_no_local_snapshot_is_created_while_one_is_being_installed() -> None:
    cluster = RaftCluster()
    cluster.elect(1)
    cluster.run(0.2)
    cluster.isolate(3)
    for number in range(40):
        cluster[1].multi.propose(1, b"%d" % number)
    cluster.settle()
    cluster.run(0.2)
    compact(cluster[1], 30, 20)
    cluster.blocked_links = set()
    cluster[3].hold_disk = True
    applied = cluster[3].multi.status(1).applied
    while cluster[3].multi.status(1).last < 30:
        cluster[3].sync(cluster.now)
        cluster.run(0.01)
    assert cluster[3].multi.create_snapshot(1, applied, b"", 1) is None
    cluster[3].sync(cluster.now)
    assert cluster[3].multi.create_snapshot(1, applied, b"", 1) is None


def test_follower_within_the_retained_log_needs_no_snapshot() -> None:
    cluster = RaftCluster()
    cluster.elect(1)
    for number in range(20):
        cluster[1].multi.propose(1, b"%d" % number)
    cluster.settle()
    cluster.run(0.2)
    cluster.isolate(3)
    for number in range(20):
        cluster[1].multi.propose(1, b"%d" % number)
    cluster.settle()
    cluster.run(0.2)
    compact(cluster[1], 35, 10)
    cluster.blocked_links = set()
    cluster.run(2.0)
    assert not any(ready.installed for ready in cluster[3].ready)
    assert cluster[3].multi.status(1).applied == 41


def test_snapshot_requires_an_applied_index() -> None:
    cluster = RaftCluster()
    cluster.elect(1)
    with pytest.raises(ValueError, match="beyond"):
        cluster[1].multi.create_snapshot(1, 5, b"", 1)
    with pytest.raises(ValueError, match="keep_from 9"):
        cluster[1].multi.create_snapshot(1, 1, b"", 9)
    with pytest.raises(ValueError, match="create_snapshot"):
        cluster[1].multi.compact(Snapshot(1, 1, 1, Membership((1,)).encode(), b"", 1))


def test_restart_resumes_from_the_snapshot() -> None:
    cluster = RaftCluster()
    cluster.elect(1)
    for number in range(9):
        cluster[1].multi.propose(1, b"%d" % number)
    cluster.settle()
    snapshot = compact(cluster[1], 7, 5)
    cluster[1].sync(cluster.now)
    disk = cluster[1].disk
    disk.crash(0)
    member = Member(1, disk, 5000)
    assert member.multi.add_group(disk.images()[0], Membership((1, 2, 3))) == snapshot
    status = member.multi.status(1)
    assert status.first == 5
    assert status.last == 10
    assert status.commit == 7
    assert status.term == 1
    assert status.membership == Membership((1, 2, 3))


def test_log_is_truncated_at_the_conflict_end_marker() -> None:
    member = Member(1)
    image = GroupImage(1, HardState(1, 5, 0), None, 1, 9, [(1, 1), (6, 0), (7, 4)], None, ())
    member.multi.add_group(image, Membership((1, 2)))
    assert member.multi.status(1).last == 5


def test_damaged_member_abstains_until_it_is_repaired() -> None:
    cluster = RaftCluster()
    cluster.elect(1)
    for number in range(9):
        cluster[1].multi.propose(1, b"%d" % number)
    cluster.settle()
    cluster.run(0.2)
    cluster[3].disk.durable[1].damaged = 4
    cluster.isolate(3)
    member = cluster.restart(3)
    assert member.multi.status(1).damaged
    assert member.multi.status(1).last == 3
    cluster.run(3.0)
    assert member.multi.status(1).term == 1
    cluster.blocked_links = set()
    cluster[1].multi.connection_up(3, member.boot, cluster.now)
    cluster.run(1.0)
    assert not member.multi.status(1).damaged
    assert [group for ready in member.ready for group in ready.repaired] == [1]
    assert member.disk.durable[1].entries[10] == Entry(1, 10, 1, 2, b"8")


def test_member_that_lost_its_initial_snapshot_gets_it_from_the_leader() -> None:
    """All entries are intact, but replaying them without the initial state gives a different result."""
    cluster = RaftCluster()
    for member in cluster.members.values():
        compact(member, 0, 1, b"founded")
    cluster.elect(1)
    for number in range(9):
        cluster[1].multi.propose(1, b"%d" % number)
    cluster.settle()
    cluster.run(0.2)
    store = cluster[3].disk.durable[1]
    store.snapshot = None
    store.damaged = 1
    member = cluster.restart(3)
    cluster[1].multi.connection_up(3, member.boot, cluster.now)
    cluster.run(1.0)
    assert [s.state for ready in member.ready for s in ready.installed] == [b"founded"]
    assert member.payloads() == cluster[1].payloads()
    assert not member.multi.status(1).damaged


def test_member_with_outdated_log_abstains_until_it_is_repaired() -> None:
    cluster = RaftCluster()
    cluster.elect(1)
    cluster[1].multi.propose(1, b"x")
    cluster.settle()
    cluster.isolate(2)
    cluster[1].multi.mark_damaged()
    cluster.run(3.0)
    assert not any(member.multi.is_leader(1) for member in cluster.members.values())
    assert cluster[1].multi.status(1).damaged
    cluster.blocked_links = set()
    cluster.run(3.0)
    assert cluster[2].multi.is_leader(1) or cluster[3].multi.is_leader(1)
    assert not cluster[1].multi.status(1).damaged


def test_wiped_idle_member_is_repaired_despite_a_duplicate_snapshot_ack() -> None:
    cluster = RaftCluster()
    cluster.elect(1)
    cluster[1].multi.propose(1, b"x")
    cluster.settle()
    cluster.run(0.2)
    applied = cluster[1].multi.status(1).applied
    compact(cluster[1], applied, applied + 1)
    cluster.isolate(3)
    cluster[1].multi.connection_down(3, cluster.now)
    member = cluster.members[3] = Member(3, boot=2003)
    member.multi.add_group(empty_image(1)._replace(damaged=1), Membership((1, 2, 3)))
    receive = cluster[1].multi.receive

    def receive_twice(peer: int, message: Message, now: float) -> None:
        """Duplicate the response, as happens when a late response makes the leader resend the last chunk."""
        for _ in range(2 if isinstance(message, AppendEntriesResponse) else 1):
            receive(peer, message, now)

    cluster[1].multi.receive = receive_twice  # type: ignore[method-assign]
    cluster.blocked_links = set()
    cluster[1].multi.connection_up(3, member.boot, cluster.now)
    cluster.run(3.0)
    assert any(ready.installed for ready in member.ready)
    assert not member.multi.status(1).damaged


def test_damage_before_the_snapshot_index_discards_the_log() -> None:
    member = Member(1)
    snapshot = Snapshot(1, 7, 2, Membership((1, 2, 3)).encode(2), b"state", 5)
    image = GroupImage(1, HardState(1, 2, 0), snapshot, 5, 9, [(5, 2)], 6, ())
    assert member.multi.add_group(image, Membership((1, 2, 3))) is None
    assert member.multi.status(1).last == 0
    assert member.multi.status(1).damaged


def test_snapshot_transfer_completes_after_a_rewind_and_a_stale_ack() -> None:
    class UnusedLogReader:
        def read(self, group: int, first: int, last: int, size: int) -> list[Entry]:
            raise AssertionError("this snapshot has no entries")

    snapshot = Snapshot(1, 9, 1, b"", b"0123456789", 10)
    sender = SnapshotSender(snapshot, 1, 0.0)

    def send() -> SnapshotChunk | None:
        return sender.next_chunk(UnusedLogReader(), 1, 1, 1, 2)

    for next_seq in (1, 2, 3, 4):
        sender.acknowledged(next_seq)
        assert send()
    sender.rewind()
    sender.acknowledged(1)  # a stale ack, sent before the first chunk arrived
    states = []
    while chunk := send():
        states.append(chunk.state)
        sender.acknowledged(max(5, chunk.seq + 1))
    assert b"".join(states) == snapshot.state
