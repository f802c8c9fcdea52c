"""Surplus replicas are deleted, but never one that may still be needed."""

from __future__ import annotations

import asyncio
from types import SimpleNamespace

import pytest

from brokers.embedded.engine.control.api import ConfirmRemoval
from brokers.embedded.engine.core.raft.types import Membership, Role, Status
from brokers.embedded.engine.node.queues.surplus_replicas import SurplusReplicas
from tests.unit.engine.node.support import assemble

LEADER = 1
DEPARTED = 2
OTHER = 3


class Replica:
    """A node's Raft status for one group."""

    def __init__(
        self, node: int, leader: int | None, members: tuple[int, ...], changing: bool = False
    ) -> None:
        self.is_leader = leader == node
        self.leader = leader
        role = Role.LEADER if self.is_leader else Role.FOLLOWER
        self.status = Status(
            0, role, 1, leader or 0, 0, 0, 1, 0, Membership(members), (), 0, False, False, changing
        )


async def fail_on_call(node: int, command: ConfirmRemoval) -> object:
    pytest.fail(f"unexpected call of {command} on node {node}")


def surplus_with(
    me: int, groups: dict[int, Replica], replicas: tuple[int, ...], ask: object = fail_on_call
) -> SurplusReplicas:
    """Return ``SurplusReplicas`` for a cluster that created groups below 10, of which 5 to 9 still exist."""
    multi = SimpleNamespace(
        groups=tuple(groups),
        has=groups.__contains__,
        is_leader=lambda group: group in groups and groups[group].is_leader,
        leader_of=lambda group: groups[group].leader,
        status=lambda group: groups[group].status,
    )
    by_group = {group: SimpleNamespace(replicas=replicas) for group in range(5, 10)}
    state = SimpleNamespace(next_group=10, by_group=by_group)
    return assemble(
        SurplusReplicas,
        local=SimpleNamespace(me=SimpleNamespace(id=me)),
        replication=SimpleNamespace(multi=multi, last_applied=lambda group: 1),
        metadata=SimpleNamespace(state=state),
        queues=SimpleNamespace(
            replicas=groups,
            leader_of=lambda group: LEADER if group in by_group else 0,
            has_outdated_settings=lambda group: False,
        ),
        peers=SimpleNamespace(connections={LEADER: None, OTHER: None}),
        directory=SimpleNamespace(queue_name=str),
        replica_store=SimpleNamespace(drop_replica=groups.pop),
        calls=SimpleNamespace(call_node=ask),
    )


@pytest.mark.parametrize(
    ("leader_members", "known_leader", "wanted", "is_kept"),
    [
        pytest.param((LEADER, OTHER), None, (LEADER, OTHER), False, id="let go"),
        pytest.param((LEADER, DEPARTED, OTHER), None, (LEADER, OTHER), True, id="still a member"),
        pytest.param((LEADER, OTHER), LEADER, (LEADER, OTHER), True, id="taken in again"),
        pytest.param((LEADER, OTHER), None, (LEADER, DEPARTED, OTHER), True, id="wanted"),
    ],
)
@pytest.mark.parametrize("changing", [False, True])
def test_moved_replica_is_deleted_once_it_is_no_longer_a_member(
    leader_members: tuple[int, ...],
    known_leader: int | None,
    wanted: tuple[int, ...],
    is_kept: bool,
    changing: bool,
) -> None:
    leader_node = surplus_with(LEADER, {5: Replica(LEADER, LEADER, leader_members, changing)}, wanted)

    async def ask(node: int, command: ConfirmRemoval) -> object:
        assert node == LEADER
        return await leader_node.methods[command.method](command.to_params())

    groups = {
        0: Replica(DEPARTED, LEADER, (LEADER, DEPARTED)),
        5: Replica(DEPARTED, known_leader, (LEADER, DEPARTED, OTHER)),
    }
    asyncio.run(surplus_with(DEPARTED, groups, wanted, ask).check())
    assert (5 in groups) is (is_kept or changing)
    assert 0 in groups


def test_replicas_of_deleted_queues_are_removed() -> None:
    groups = {group: Replica(DEPARTED, LEADER, (LEADER, DEPARTED)) for group in (0, 3, 5, 12)}
    asyncio.run(surplus_with(DEPARTED, groups, (LEADER, DEPARTED)).check())
    assert list(groups) == [0, 5, 12], "group 12 must be kept: this node has not yet learned of its queue"
