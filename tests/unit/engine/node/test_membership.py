"""Raft membership changes: which nodes become members and which become voters."""

from __future__ import annotations

from dataclasses import replace
from pathlib import Path
from types import SimpleNamespace
from typing import cast
from unittest.mock import MagicMock

from brokers.embedded.engine.config import ClusterConfig
from brokers.embedded.engine.core.raft.types import FollowerStatus, Membership, Status
from brokers.embedded.engine.node.cluster.membership import (
    Memberships,
    initial_metadata_membership,
    next_membership,
)
from brokers.embedded.engine.node.queues.fences import Fences
from tests.unit.engine.node.support import assemble


def test_replica_being_replaced_may_become_the_only_desired_replica() -> None:
    info = SimpleNamespace(replicas=(2,))
    faults: list[Exception] = []
    status = SimpleNamespace(membership=Membership((1,), ()), followers=[])
    memberships = assemble(
        Memberships,
        local=SimpleNamespace(me=SimpleNamespace(id=1), has_joined=False),
        replication=SimpleNamespace(
            multi=SimpleNamespace(is_leader=lambda group: group == 5, status=lambda group: status)
        ),
        metadata=SimpleNamespace(state=SimpleNamespace(by_group={5: info}, draining=())),
        peers=SimpleNamespace(),
        scheduler=MagicMock(now=lambda: 1.0),
        queues=SimpleNamespace(fences=Fences(1, lambda group, error: faults.append(error))),
    )
    memberships.exclude_replica(5, 2)
    memberships.check()
    assert not faults


def test_leader_elected_before_the_metadata_has_its_queue_still_adds_the_other_replicas() -> None:
    """After a forced recovery and a restart, the only voter elects itself without the metadata's majority."""
    by_group: dict[int, SimpleNamespace] = {}
    changes: list[Membership] = []
    multi = SimpleNamespace(
        is_leader=lambda group: group == 5,
        status=lambda group: SimpleNamespace(membership=Membership((1,), ()), followers=[]),
        change_membership=lambda group, target: changes.append(target),
    )
    memberships = assemble(
        Memberships,
        local=SimpleNamespace(me=SimpleNamespace(id=1), has_joined=False),
        replication=SimpleNamespace(multi=multi),
        metadata=SimpleNamespace(state=SimpleNamespace(by_group=by_group, draining=())),
        peers=SimpleNamespace(),
        scheduler=MagicMock(now=lambda: 1.0),
        queues=SimpleNamespace(
            fences=Fences(1, lambda group, error: None), has_outdated_settings=lambda group: False
        ),
    )
    memberships.schedule_check(5)
    memberships.check()
    by_group[5] = SimpleNamespace(replicas=(1, 2))
    memberships.check()
    assert changes == [Membership((1,), (2,))]


def test_learner_that_has_never_responded_is_not_promoted() -> None:
    """It may have died after joining, and the only other voter would then never have a quorum."""

    def next_for(match: int) -> Membership | None:
        newcomer = FollowerStatus(2, match, 9 - match, "probe", reachable=True)
        status = SimpleNamespace(membership=Membership((1,), (2,)), followers=(newcomer,))
        return next_membership(cast(Status, status), {1, 2}, 1)

    assert next_for(match=0) is None
    assert next_for(match=8) == Membership((1, 2), ())


def test_founder_that_lost_its_disk_does_not_bootstrap_a_second_cluster(tmp_path: Path) -> None:
    alone = ClusterConfig.ensure(tmp_path, 1)
    grown = replace(ClusterConfig.ensure(tmp_path, 3), next_id=4)
    shrunk = replace(grown, nodes=alone.nodes)
    for config, voters in ((alone, (1,)), (grown, ()), (shrunk, (1,))):
        assert initial_metadata_membership(config, config.nodes[0].id).voters == voters


def test_voter_is_not_removed_when_the_quorum_needs_it() -> None:
    def next_for(wanted: set[int]) -> Membership | None:
        followers = [FollowerStatus(node, 9, 0, "replicate", reachable=node != 3) for node in (1, 3)]
        status = SimpleNamespace(membership=Membership((1, 2, 3)), followers=followers)
        return next_membership(cast(Status, status), wanted, 2)

    assert next_for({2}) == Membership((1, 2)), "the unreachable voter must be removed first"
    assert next_for({2, 3}) is None
