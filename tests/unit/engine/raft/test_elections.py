from __future__ import annotations

import pytest

from brokers.embedded.engine.core.raft.group import MAX_TIE_BREAK_ROUNDS
from brokers.embedded.engine.core.raft.messages import (
    SHORT_TIMEOUT_FLAG,
    AppendEntries,
    Claims,
    ClaimsRequest,
    Heartbeat,
    PreVote,
    PreVoteResponse,
    RequestVote,
    RequestVoteResponse,
)
from brokers.embedded.engine.core.raft.multi import empty_image
from brokers.embedded.engine.core.raft.peers import hash_claim
from brokers.embedded.engine.core.raft.records import KIND_CONFIG, Entry, HardState
from brokers.embedded.engine.core.raft.types import Membership, Role
from tests.unit.engine.raft.cluster import Member, RaftCluster


def test_all_nodes_agree_on_one_leader() -> None:
    cluster = RaftCluster()
    cluster.run(2.0)
    leaders = {member.multi.leader_of(1) for member in cluster.members.values()}
    assert len(leaders) == 1
    assert leaders != {None}


def test_vote_is_granted_only_after_it_is_durable() -> None:
    cluster = RaftCluster()
    voter = cluster[2]
    voter.hold_disk = True
    voter.multi.receive(1, RequestVote(1, 1, 0, 0, False), 0.0)
    voter.turn(0.0)
    assert voter.disk.queue[0][1][-1] == HardState(1, 1, 1)
    assert not voter.out
    voter.sync(0.0)
    voter.turn(0.0)
    assert voter.out == [(1, RequestVoteResponse(1, 1, True))]


def test_vote_is_remembered_across_a_restart() -> None:
    cluster = RaftCluster()
    cluster[2].multi.receive(1, RequestVote(1, 1, 0, 0, False), 0.0)
    cluster[2].turn(0.0)
    voter = cluster.restart(2)
    voter.multi.receive(3, RequestVote(1, 1, 0, 0, False), 0.0)
    voter.turn(0.0)
    assert (3, RequestVoteResponse(1, 1, False)) in voter.out


def test_candidate_requests_votes_only_after_its_own_vote_is_durable() -> None:
    cluster = RaftCluster()
    cluster[1].hold_disk = True
    cluster[1].multi.tick(0.0)
    cluster[1].multi.campaign(1, 0.0)
    cluster.settle()
    assert cluster[1].multi.status(1).role is Role.CANDIDATE
    assert cluster[2].multi.status(1).term == 0
    cluster[1].hold_disk = False
    cluster[1].sync(0.0)
    cluster.settle()
    assert cluster[1].multi.is_leader(1)


def test_pre_vote_is_denied_to_a_candidate_with_a_shorter_log() -> None:
    cluster = RaftCluster()
    cluster.elect(1)
    cluster.isolate(3)
    cluster[1].multi.propose(1, b"x")
    cluster.settle()
    cluster[2].multi.connection_down(1, cluster.now)
    cluster[2].multi.receive(3, PreVote(1, 9, 1, 1), cluster.now)
    cluster[2].turn(cluster.now)
    assert (3, PreVoteResponse(1, 1, False)) in cluster[2].out


def test_partitioned_follower_does_not_disrupt_a_live_leader() -> None:
    cluster = RaftCluster()
    cluster.elect(1)
    cluster.blocked_links = {(1, 3)}
    cluster.run(5.0)
    assert cluster[3].multi.leader_of(1) is None
    assert cluster[1].multi.is_leader(1)
    assert cluster[1].multi.status(1).term == cluster[3].multi.status(1).term == 1
    cluster.blocked_links = set()
    cluster.run(1.0)
    assert cluster[3].multi.leader_of(1) == 1


def test_leader_without_a_majority_steps_down() -> None:
    cluster = RaftCluster()
    cluster.elect(1)
    cluster.run(0.3)
    cluster.isolate(1)
    cluster.run(0.9)
    assert not cluster[1].multi.is_leader(1)
    assert cluster[1].roles[-1].leader == 0


def test_link_down_triggers_an_early_election() -> None:
    cluster = RaftCluster()
    cluster.elect(1)
    cluster.run(0.2)
    cluster.isolate(1)
    for node in (2, 3):
        cluster[node].multi.connection_down(1, cluster.now)
    cluster.run(0.2)
    assert cluster[2].multi.is_leader(1) or cluster[3].multi.is_leader(1)


def test_silent_leader_is_replaced_after_the_failure_timeout() -> None:
    cluster = RaftCluster()
    cluster.elect(1)
    cluster.run(0.2)
    cluster.isolate(1)
    cluster.run(0.5)
    assert cluster[2].multi.leader_of(1) == 1
    cluster.run(0.4)
    assert cluster[2].multi.is_leader(1) or cluster[3].multi.is_leader(1)


def test_one_late_tick_extends_the_failure_timeout() -> None:
    cluster = RaftCluster()
    cluster.elect(1)
    cluster.run(0.2)
    cluster.now += 0.5
    cluster.run(2)
    cluster.isolate(1)
    cluster.run(1)
    assert cluster[2].multi.leader_of(1) == 1


def test_an_older_release_cannot_shorten_the_failure_timeout() -> None:
    cluster = RaftCluster()
    cluster.elect(1)
    cluster.run(0.2)
    cluster.isolate(1)
    heartbeat = Heartbeat(cluster[1].boot, 1000 | SHORT_TIMEOUT_FLAG, hash_claim(1, 1), [])
    cluster[2].multi.receive(1, heartbeat, cluster.now)
    cluster.run(0.78)
    assert cluster[2].multi.leader_of(1) == 1


@pytest.mark.parametrize("has_older_peers", [False, True])
def test_heartbeats_and_leases_match_the_timeout_of_older_peers(has_older_peers: bool) -> None:
    cluster = RaftCluster()
    cluster.elect(1)
    cluster.run(0.2)
    leader = cluster[1].multi
    tick_count = 0
    end = cluster.now + 2
    while cluster.now < end:
        cluster.now = leader.next_deadline()
        tick_count += 1
        for node in (1, 2, 3):
            cluster[node].multi.tick(cluster.now, has_older_peers=has_older_peers)
        cluster.settle()
    assert tick_count >= 35 if has_older_peers else tick_count <= 9
    suspicion_count = leader.suspicion_count(cluster.now)
    assert (leader.suspicion_count(cluster.now + 0.45) > suspicion_count) == has_older_peers


def test_new_boot_id_of_leader_clears_the_known_leader() -> None:
    cluster = RaftCluster()
    cluster.elect(1)
    cluster.run(0.2)
    cluster.restart(1)
    cluster[2].multi.connection_up(1, cluster[1].boot, cluster.now)
    assert cluster[2].multi.leader_of(1) is None


def test_leader_with_stalled_disk_keeps_leading_while_followers_write() -> None:
    cluster = RaftCluster()
    cluster.elect(1)
    cluster.run(0.2)
    cluster[1].hold_disk = True
    cluster[1].multi.propose(1, b"written by two others")
    cluster.run(5)
    assert cluster[1].multi.is_leader(1)
    assert cluster[2].payloads() == [b"written by two others"]


def test_election_takes_one_term_despite_slow_disks() -> None:
    cluster = RaftCluster()
    for member in cluster.members.values():
        member.multi.tick(cluster.now)
        member.hold_disk = True
    cluster[1].multi.campaign(1, cluster.now)
    cluster.run(10)
    assert max(member.multi.status(1).term for member in cluster.members.values()) == 1
    for member in cluster.members.values():
        member.hold_disk = False
        member.sync(cluster.now)
    cluster.settle()
    assert cluster[1].multi.is_leader(1)


def test_heartbeat_digest_mismatch_clears_a_stale_leader() -> None:
    cluster = RaftCluster()
    cluster.elect(1)
    cluster.run(0.2)
    follower = cluster[3]
    for seq in (1000, 1001):
        follower.multi.receive(1, Heartbeat(cluster[1].boot, seq, 0, []), cluster.now)
        follower.turn(cluster.now)
    assert (1, ClaimsRequest(follower.boot)) in follower.out
    follower.multi.receive(1, Claims(cluster[1].boot, []), cluster.now)
    assert follower.multi.leader_of(1) is None


def test_claims_identify_a_leader_whose_messages_were_lost() -> None:
    cluster = RaftCluster()
    cluster.elect(1)
    cluster.run(0.2)
    member = cluster.restart(3)
    member.multi.receive(1, Claims(cluster[1].boot, [(1, 1, 1), (77, 4, 2)]), cluster.now)
    assert member.multi.leader_of(1) == 1
    member.multi.add_group(empty_image(77), Membership((1, 3)))
    member.multi.tick(cluster.now)
    assert member.multi.leader_of(77) == 1


def test_single_voter_becomes_leader_immediately() -> None:
    member = Member(1)
    member.multi.add_group(empty_image(1), Membership((1,)))
    member.multi.tick(0.0)
    member.turn(0.0)
    assert member.multi.is_leader(1)
    member.multi.propose(1, b"x")
    member.turn(0.0)
    assert member.payloads() == [b"x"]


def test_learner_never_campaigns() -> None:
    cluster = RaftCluster(nodes=1)
    member = cluster.members[2] = Member(2)
    member.multi.add_group(empty_image(1), Membership((), (2,)))
    cluster.isolate(1)
    cluster.run(5.0)
    assert member.multi.status(1).term == 0
    assert member.multi.status(1).role is Role.LEARNER


def test_idle_groups_send_only_heartbeats() -> None:
    groups = tuple(range(1, 301))
    cluster = RaftCluster(groups=groups)
    for group in groups:
        cluster.elect(1 + group % 3, group)
    cluster.run(0.5)
    for member in cluster.members.values():
        member.ready.clear()
    cluster.run(1.0)
    for member in cluster.members.values():
        sent = [message for ready in member.ready for _, message in ready.messages]
        assert not any(isinstance(message, AppendEntries) for message in sent)
        assert len(sent) <= 4 * 25
        assert all(not message.commits for message in sent if isinstance(message, Heartbeat))
        assert not any(ready.records for ready in member.ready)


@pytest.mark.parametrize("filled", [0, 1], ids=["empty", "half filled"])
def test_rejoining_replica_forms_no_majority_with_a_removed_member(filled: int) -> None:
    cluster = RaftCluster()
    cluster.elect(3)
    cluster.isolate(1)
    for voters in ((2, 3), (3,)):
        cluster[3].multi.change_membership(1, Membership(voters))
        cluster.settle()
    cluster[2].multi.remove_group(1)
    cluster.settle()
    cluster[2].multi.add_group(empty_image(1), Membership((), (2,)))
    if filled:
        # A log replicated from the start contains old memberships in which both nodes are voters.
        old_config = Entry(1, 2, 1, KIND_CONFIG, Membership((1, 2, 3)).encode())
        entries = [*cluster[3].disk.read(1, 1, 1, 100), old_config]
        cluster[2].multi.receive(3, AppendEntries(1, 1, 0, 0, 3, 0, entries), cluster.now)
    cluster.blocked_links.clear()
    cluster.isolate(3)
    cluster.run(5)
    assert not any(cluster[node].multi.is_leader(1) for node in (1, 2))


def test_split_vote_is_resolved_when_elections_are_slow() -> None:
    """Both candidates measure the same election duration, which must not give them the same timeout."""
    cluster = RaftCluster()
    cluster.isolate(3)
    candidates = [cluster[1].multi, cluster[2].multi]
    for multi in candidates:
        multi.tick(cluster.now)
        multi._context.election_duration = 1.0
        multi._groups[1].campaign_attempts = MAX_TIE_BREAK_ROUNDS
        multi._groups[1].become_candidate(force=False)
    cluster.run(15)
    assert [multi.status(1).term for multi in candidates if multi.is_leader(1)] == [2]
