from __future__ import annotations

import pytest
from msgspec import structs

from brokers.embedded.engine.core.raft.messages import AppendEntries, AppendEntriesResponse, TimeoutNow
from brokers.embedded.engine.core.raft.multi import empty_image
from brokers.embedded.engine.core.raft.records import KIND_DATA, KIND_NOOP, Entry
from brokers.embedded.engine.core.raft.types import ChangeRefused, Membership, Role, Settings
from tests.unit.engine.raft.cluster import Member, RaftCluster


def test_proposals_are_applied_in_order_on_all_nodes() -> None:
    cluster = RaftCluster()
    cluster.elect(1)
    for number in range(50):
        assert cluster[1].multi.propose(1, b"%d" % number) == (number + 2, 1)
        if number % 7 == 0:
            cluster.settle()
    cluster.settle()
    cluster.run(0.2)
    expected = [b"%d" % number for number in range(50)]
    assert [member.payloads() for member in cluster.members.values()] == [expected] * 3


def test_only_the_leader_accepts_proposals() -> None:
    cluster = RaftCluster()
    cluster.elect(1)
    assert cluster[2].multi.propose(1, b"x") is None
    assert cluster[1].multi.propose(2, b"x") is None


def test_leader_replicates_before_its_fsync_but_counts_only_durable_entries() -> None:
    cluster = RaftCluster()
    cluster.elect(1)
    cluster[1].hold_disk = True
    cluster.isolate(3)
    cluster[1].multi.propose(1, b"x")
    cluster.settle()
    assert cluster[2].multi.status(1).last == 2
    assert cluster[1].multi.status(1).commit == 1
    cluster[1].sync(cluster.now)
    assert cluster[1].multi.status(1).commit == 2


def test_followers_can_form_the_majority_without_the_leader() -> None:
    cluster = RaftCluster()
    cluster.elect(1)
    cluster[1].hold_disk = True
    cluster[1].multi.propose(1, b"x")
    cluster.settle()
    assert cluster[1].payloads() == [b"x"]


def test_follower_sends_one_append_response_per_batch_after_fsync() -> None:
    cluster = RaftCluster()
    cluster.elect(1)
    follower = cluster[2]
    follower.hold_disk = True
    for index in (2, 3, 4):
        entry = Entry(1, index, 1, KIND_DATA, b"x")
        follower.multi.receive(1, AppendEntries(1, 1, index - 1, 1, 1, 0, [entry]), cluster.now)
    follower.turn(cluster.now)
    assert not follower.out
    follower.sync(cluster.now)
    follower.turn(cluster.now)
    assert follower.out == [(1, AppendEntriesResponse(1, 1, True, 4, 0, 0, 1, follower.boot))]


def test_stale_or_empty_append_does_not_truncate_the_log() -> None:
    cluster = RaftCluster()
    cluster.elect(1)
    for number in range(5):
        cluster[1].multi.propose(1, b"%d" % number)
    cluster.settle()
    late = AppendEntries(1, 1, 1, 1, 1, 0, [Entry(1, 2, 1, KIND_DATA, b"0")])
    cluster[2].multi.receive(1, late, cluster.now)
    cluster[2].multi.receive(1, structs.replace(late, entries=[]), cluster.now)
    assert cluster[2].multi.status(1).last == 6


def test_conflicting_tail_is_replaced() -> None:
    cluster = RaftCluster()
    cluster.elect(1)
    cluster.run(0.2)
    cluster.isolate(1)
    for number in range(5):
        cluster[1].multi.propose(1, b"lost %d" % number)
    cluster.run(2.0)
    leader = next(node for node in (2, 3) if cluster[node].multi.is_leader(1))
    cluster[leader].multi.propose(1, b"kept")
    cluster.blocked_links = set()
    cluster.run(1.0)
    assert cluster[1].payloads() == cluster[2].payloads() == cluster[3].payloads() == [b"kept"]


def test_entry_from_earlier_term_commits_only_with_a_current_term_entry() -> None:
    """Raft paper, Figure 8: a majority storing an entry from term 1 does not commit it in term 2."""
    cluster = RaftCluster()
    cluster.elect(1)
    cluster.isolate(1)
    cluster[1].multi.propose(1, b"old")
    cluster.settle()
    member = cluster.restart(1)
    cluster.blocked_links = set()
    for other in (2, 3):
        cluster[other].multi.connection_down(1, cluster.now)
    member.multi.campaign(1, cluster.now)
    while not member.multi.is_leader(1):
        cluster.step()
    cluster.isolate(1)
    cluster.settle()
    status = member.multi.status(1)
    assert status.term == 2
    assert status.last == 3
    assert status.commit == 0
    boot = cluster[2].boot
    member.multi.receive(2, AppendEntriesResponse(1, 2, True, 2, 0, 0, 1, boot), cluster.now)
    assert member.multi.status(1).commit == 0
    member.multi.receive(2, AppendEntriesResponse(1, 2, True, 3, 0, 0, 1, boot), cluster.now)
    assert member.multi.status(1).commit == 3


def test_noop_is_reported_as_committed() -> None:
    cluster = RaftCluster()
    cluster.elect(1)
    low = cluster[1].committed[0].low
    assert cluster[1].disk.read(1, low, low, 1)[0].kind == KIND_NOOP


def test_commit_reaches_idle_followers_with_a_heartbeat() -> None:
    cluster = RaftCluster()
    cluster.elect(1)
    cluster[1].multi.propose(1, b"x")
    cluster.settle()
    cluster.run(0.12)
    assert cluster[2].payloads() == cluster[3].payloads() == [b"x"]


def test_lost_append_is_sent_again() -> None:
    cluster = RaftCluster()
    cluster.elect(1)
    cluster.run(0.2)
    cluster.blocked_links = {(1, 2), (1, 3)}
    cluster[1].multi.propose(1, b"x")
    cluster.settle()
    cluster.blocked_links = set()
    cluster.run(1.0)
    assert [member.payloads() for member in cluster.members.values()] == [[b"x"]] * 3


def test_in_flight_bytes_are_bounded() -> None:
    settings = Settings(max_append_bytes=100, max_inflight_bytes=1000, small_append_bytes=0)
    cluster = RaftCluster(settings=settings)
    cluster.elect(1)
    cluster.blocked_links = {(2, 1), (3, 1)}
    cluster[1].ready.clear()
    for _ in range(100):
        cluster[1].multi.propose(1, b"x" * 50)
        cluster.settle()
    sent = [
        m for r in cluster[1].ready for peer, m in r.messages if peer == 2 and isinstance(m, AppendEntries)
    ]
    assert 1000 <= sum(len(entry.payload) for message in sent for entry in message.entries) <= 1100
    cluster.blocked_links = set()
    cluster.run(2.0)
    assert len(cluster[2].payloads()) == 100


def test_transfer_brings_the_target_up_to_date_first() -> None:
    cluster = RaftCluster()
    cluster.elect(1)
    cluster.run(0.1)
    cluster.blocked_links = {(2, 1)}
    cluster[1].multi.propose(1, b"x")
    cluster[1].multi.transfer(1, 2)
    assert cluster[1].multi.propose(1, b"y") is None
    cluster[1].turn(cluster.now)
    assert not any(isinstance(message, TimeoutNow) for _, message in cluster[1].out)
    cluster.settle()
    cluster.blocked_links = set()
    cluster.run(0.3)
    cluster[1].multi.propose(1, b"z")
    cluster.run(1.5)
    assert cluster[2].multi.is_leader(1) or cluster[1].multi.is_leader(1)


def test_transfer_to_an_up_to_date_follower_is_immediate() -> None:
    cluster = RaftCluster()
    cluster.elect(1)
    cluster.run(0.1)
    cluster[1].multi.transfer(1, 3)
    cluster.settle()
    assert cluster[3].multi.is_leader(1)
    assert [member.multi.leader_of(1) for member in cluster.members.values()] == [3, 3, 3]


def test_transfer_to_a_dead_node_is_aborted() -> None:
    cluster = RaftCluster()
    cluster.elect(1)
    cluster.run(0.1)
    cluster.isolate(2)
    cluster[1].multi.propose(1, b"x")
    cluster[1].multi.transfer(1, 2)
    cluster.run(0.8)
    assert cluster[1].multi.propose(1, b"y") is not None


def test_invalid_transfer_is_rejected_with_a_reason() -> None:
    cluster = RaftCluster()
    cluster.elect(1)
    with pytest.raises(ChangeRefused, match="not a voter"):
        cluster[1].multi.transfer(1, 9)
    with pytest.raises(ChangeRefused, match="the leader is node 1"):
        cluster[2].multi.transfer(1, 3)


def test_membership_changes_one_voter_at_a_time() -> None:
    cluster = RaftCluster(nodes=3)
    cluster.elect(1)
    with pytest.raises(ChangeRefused, match="one voter at a time"):
        cluster[1].multi.change_membership(1, Membership((1,)))
    cluster.isolate(1)
    cluster[1].multi.change_membership(1, Membership((1, 2)))
    with pytest.raises(ChangeRefused, match="still changing"):
        cluster[1].multi.change_membership(1, Membership((1, 2, 3)))


def test_membership_does_not_change_before_the_leader_has_committed() -> None:
    cluster = RaftCluster()
    cluster[1].hold_disk = False
    cluster.blocked_links = set()
    member = cluster[1]
    for other in cluster.members.values():
        other.multi.tick(0.0)
    member.multi.campaign(1, 0.0)
    while not member.multi.is_leader(1):
        cluster.step()
    with pytest.raises(ChangeRefused, match="not committed in term"):
        member.multi.change_membership(1, Membership((1, 2)))


def test_learner_joins_catches_up_and_is_promoted() -> None:
    cluster = RaftCluster()
    cluster.elect(1)
    cluster[1].multi.propose(1, b"x")
    cluster.settle()
    cluster.members[4] = Member(4)
    cluster[4].multi.add_group(empty_image(1), Membership((), (4,)))
    cluster[1].multi.change_membership(1, Membership((1, 2, 3), (4,)))
    cluster.run(0.3)
    assert cluster[4].payloads()[0] == b"x"
    assert cluster[4].multi.status(1).role is Role.LEARNER
    cluster[1].multi.change_membership(1, Membership((1, 2, 3, 4)))
    cluster.run(0.3)
    assert cluster[4].multi.status(1).role is Role.FOLLOWER


def test_leader_that_removes_itself_transfers_leadership() -> None:
    cluster = RaftCluster()
    cluster.elect(1)
    cluster.run(0.1)
    cluster[1].multi.change_membership(1, Membership((2, 3)))
    cluster.settle()
    assert not cluster[1].multi.is_leader(1)
    assert cluster[2].multi.is_leader(1) or cluster[3].multi.is_leader(1)


def test_commit_of_an_eager_group_is_announced_at_once_and_needs_no_response() -> None:
    cluster = RaftCluster(settings=Settings(low_latency_groups=frozenset({1})))
    cluster.elect(1)
    cluster[2].ready.clear()
    cluster[1].multi.propose(1, b"x")
    cluster.settle()
    assert cluster[2].payloads() == [b"x"]
    assert sum(len(ready.messages) for ready in cluster[2].ready) == 1
