"""With many groups, the elections caused by a failed peer are bounded, and idle groups are free."""

from __future__ import annotations

from brokers.embedded.engine.core.raft.messages import Heartbeat, HeartbeatResponse, PreVote
from brokers.embedded.engine.core.raft.types import Role, Settings
from tests.unit.engine.raft.cluster import Member, RaftCluster

GROUPS = tuple(range(1, 101))
TICK_S = 0.02


def take_campaigning_groups(member: Member) -> set[int]:
    """Return the groups for which the member has sent PreVote since the previous call."""
    member.turn(0.0)
    out, member.out = member.out, []
    return {message.group for _, message in out if isinstance(message, PreVote)}


def isolated_member(settings: Settings) -> Member:
    """Return node 1 of a cluster in which no group has a leader and no peer responds."""
    member = RaftCluster(groups=GROUPS, settings=settings)[1]
    member.multi.tick(0.0)
    return member


def tick(member: Member, now: float) -> None:
    """Advance the member's clock with both peer connections up."""
    for peer in (2, 3):
        member.multi.connection_up(peer, 1000 + peer, now)
    member.multi.tick(now)


def test_concurrent_elections_are_limited() -> None:
    member = isolated_member(Settings(max_concurrent_elections=20))
    tick(member, 10.0)
    assert len(take_campaigning_groups(member)) == 20


def test_undecided_elections_yield_to_queued_groups() -> None:
    member = isolated_member(Settings(max_concurrent_elections=20))
    seen: set[int] = set()
    now = 10.0
    while len(seen) < len(GROUPS):
        before = len(seen)
        for _ in range(50):  # one second, longer than any election timeout
            tick(member, now)
            now += TICK_S
        seen |= take_campaigning_groups(member)
        assert len(seen) > before, "queued groups never start an election"


def test_eager_group_bypasses_the_election_limit() -> None:
    member = isolated_member(Settings(max_concurrent_elections=1, low_latency_groups=frozenset({100})))
    tick(member, 10.0)
    assert 100 in take_campaigning_groups(member)
    tick(member, 20.0)
    assert 100 in take_campaigning_groups(member)


def test_groups_in_use_are_elected_first() -> None:
    member = isolated_member(Settings(max_concurrent_elections=20))
    tick(member, 10.0)
    in_use = [group for group in GROUPS if group not in take_campaigning_groups(member)][-15:]
    for group in in_use:
        member.multi.prioritize(group)
    for step in range(1, 30):  # 0.6 s: the first batch of candidates yields exactly once
        tick(member, 10.0 + step * TICK_S)
    assert take_campaigning_groups(member) >= set(in_use)


def test_all_groups_elect_a_leader() -> None:
    cluster = RaftCluster(groups=GROUPS, settings=Settings(max_concurrent_elections=20))
    cluster.run(8.0)
    for group in GROUPS:
        leaders = {member.multi.leader_of(group) for member in cluster.members.values()}
        assert len(leaders) == 1, f"group {group}: {leaders}"
        assert leaders != {None}


def test_queued_group_does_not_campaign_after_granting_a_vote() -> None:
    cluster = RaftCluster(groups=(1, 2), settings=Settings(max_concurrent_elections=1))
    first = cluster[1]
    for member in cluster.members.values():
        member.multi.tick(0.0)
    tick(first, 10.0)  # one group campaigns and the other is queued
    campaigning = take_campaigning_groups(first)
    assert len(campaigning) == 1
    (waiting,) = {1, 2} - campaigning
    cluster.now = 10.0
    cluster[2].multi.campaign(waiting, 10.0)
    cluster.settle()
    assert cluster[2].multi.status(waiting).role is Role.LEADER
    tick(first, 10.1)
    assert first.multi.leader_of(waiting) == 2


def test_idle_groups_send_only_heartbeats_and_write_nothing() -> None:
    cluster = RaftCluster(groups=GROUPS)
    cluster.run(5.0)
    for member in cluster.members.values():
        member.ready.clear()
    cluster.run(1.0)
    for member in cluster.members.values():
        messages = [message for ready in member.ready for _, message in ready.messages]
        assert {type(message) for message in messages} == {Heartbeat, HeartbeatResponse}
        assert len(messages) < 120  # 20 heartbeats per second to two peers, and as many responses
        assert not any(ready.records or ready.committed or ready.role_changes for ready in member.ready)


def test_peer_timeout_grows_while_local_ticks_are_late() -> None:
    cluster = RaftCluster(groups=(1,))
    cluster.run(3.0)
    leader = next(m for m in cluster.members.values() if m.multi.is_leader(1))
    follower = next(m for m in cluster.members.values() if m is not leader)
    now = cluster.now
    for _ in range(3):  # ticks 0.2 s apart simulate an overloaded machine
        now += 0.2
        follower.multi.tick(now)
    assert follower.multi.is_peer_alive(leader.id), (
        "0.6 s of silence must not count as a failure while ticks are 0.2 s apart"
    )
    for _ in range(20):
        now += 0.1
        follower.multi.tick(now)
    assert not follower.multi.is_peer_alive(leader.id)
