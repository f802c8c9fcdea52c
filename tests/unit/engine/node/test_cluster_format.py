"""When a cluster may start to use a newer format, and which values need one."""

from __future__ import annotations

import asyncio
from dataclasses import dataclass, replace
from pathlib import Path
from types import SimpleNamespace
from typing import Annotated, Literal
from unittest.mock import MagicMock

import pytest

from brokers.embedded.engine.cluster_format import NEWEST_FORMAT
from brokers.embedded.engine.config import ClusterConfig
from brokers.embedded.engine.control import api
from brokers.embedded.engine.control.protocol import ControlError
from brokers.embedded.engine.core.formats import Since, get_required_format
from brokers.embedded.engine.core.metadata import site_pair
from brokers.embedded.engine.core.metadata.events import Reason
from brokers.embedded.engine.core.metadata.site import Site
from brokers.embedded.engine.core.metadata.state_machine import Metadata
from brokers.embedded.engine.core.metadata.topology import NodeInfo
from brokers.embedded.engine.core.raft.types import Membership
from brokers.embedded.engine.node import site_guard
from brokers.embedded.engine.node.clocks import monotonic_s
from brokers.embedded.engine.node.cluster import directory, membership
from brokers.embedded.engine.node.cluster.peers import Peers
from brokers.embedded.engine.node.cluster.provisioning import DefaultAccess
from brokers.embedded.engine.node.cluster.startup import Startup
from tests.unit.engine.node.support import assemble
from tests.unit.engine.node.test_machines import machines_with

NEXT_FORMAT = NEWEST_FORMAT + 1


def test_new_cluster_has_the_format_of_its_founders_not_of_its_first_leader(tmp_path: Path) -> None:
    config = replace(ClusterConfig.ensure(tmp_path), format=NEWEST_FORMAT - 1)
    service = MagicMock()
    assemble(
        Startup,
        metadata=Metadata(),
        local=SimpleNamespace(boot=1, config=config),
        replication=MagicMock(),
        scheduler=MagicMock(),
        service=service,
        default_access=DefaultAccess.from_environment(),
    ).bootstrap()
    assert service.submit.call_args.args[0].format == config.format


@pytest.mark.parametrize(
    ("connected", "applied", "is_raised"),
    [
        ({2: NEXT_FORMAT}, 9, True),
        ({2: NEXT_FORMAT}, 8, False),
        ({2: NEXT_FORMAT, 3: NEWEST_FORMAT}, 9, False),
    ],
)
def test_format_is_not_raised_while_the_metadata_may_lack_an_older_node(
    monkeypatch: pytest.MonkeyPatch, connected: dict[int, int], applied: int, is_raised: bool
) -> None:
    monkeypatch.setattr(membership, "NEWEST_FORMAT", NEXT_FORMAT)
    peers = MagicMock(connections=connected, format=NEWEST_FORMAT)
    replication = MagicMock()
    peers.supported_format = lambda nodes: min(connected.get(node, NEXT_FORMAT) for node in nodes)
    replication.last_applied.return_value = applied
    replication.multi.status.return_value = MagicMock(commit=9, membership=Membership.of([1, 2]))
    assemble(
        membership.Memberships,
        local=MagicMock(),
        directory=MagicMock(),
        peers=peers,
        replication=replication,
        guard=site_guard.SiteGuard(Metadata()),
        scheduler=MagicMock(now=lambda: 1.0),
        metadata=MagicMock(state=MagicMock(nodes={1: None, 2: None}, format=NEWEST_FORMAT, draining=set())),
    ).check()
    assert (((NEXT_FORMAT,),) in peers.raise_format.call_args_list) == is_raised


def test_format_is_held_until_the_previous_release_can_have_finished_the_upgrade() -> None:
    peers = MagicMock(format=NEWEST_FORMAT - 1)
    metadata = MagicMock()
    scheduler = MagicMock()
    memberships = assemble(
        membership.Memberships,
        local=MagicMock(has_joined=False),
        peers=peers,
        replication=MagicMock(multi=MagicMock(is_leader=lambda group: False)),
        scheduler=scheduler,
        metadata=metadata,
    )

    def can_raise(now: float, *drained: int) -> bool:
        scheduler.now.return_value = now
        metadata.state.draining = set(drained)
        memberships.check()
        return Peers.supported_format(peers, []) == NEWEST_FORMAT

    assert can_raise(1)
    assert not can_raise(2, 1)
    assert not can_raise(1000, 1)
    assert not can_raise(1001)
    assert can_raise(1000 + membership.FORMAT_HOLD_S)


@pytest.mark.parametrize(
    ("connected", "site_key", "reasons"),
    [
        ({2: NEWEST_FORMAT}, "key", ""),
        ({2: NEXT_FORMAT}, "", "node1 runs an older release, node3 is unreachable"),
        ({2: NEXT_FORMAT, 3: NEXT_FORMAT}, "key", "node1 runs an older release"),
    ],
)
def test_status_names_the_nodes_that_delay_a_raise(
    connected: dict[int, int], site_key: str, reasons: str
) -> None:
    expected = reasons and f"The cluster cannot use format {NEXT_FORMAT} yet: {reasons}."
    assert describe_pending_format(connected, site_key) == expected


def test_status_names_the_other_site_if_it_delays_a_raise(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(directory, "NEWEST_FORMAT", NEXT_FORMAT)
    assert "the other site" in describe_pending_format({2: NEXT_FORMAT, 3: NEXT_FORMAT}, "key")
    assert not describe_pending_format({2: NEXT_FORMAT, 3: NEXT_FORMAT}, "")
    assert "maintenance mode" in describe_pending_format({2: NEXT_FORMAT, 3: NEXT_FORMAT}, "key", True)


def describe_pending_format(connected: dict[int, int], site_key: str, is_held: bool = False) -> str:
    metadata = Metadata()
    metadata.state.nodes = {node: NodeInfo(node, f"node{node}", {}) for node in (1, 2, 3)}
    metadata.state.site = Site(key=site_key)
    connections = {node: SimpleNamespace(newest_format=newest) for node, newest in connected.items()}
    return assemble(
        directory.ClusterDirectory,
        metadata=metadata,
        local=SimpleNamespace(me=SimpleNamespace(id=1), stopping_nodes={}),
        peers=SimpleNamespace(connections=connections, format=NEWEST_FORMAT, is_format_held=is_held),
    ).describe_pending_format()


def test_older_machine_is_not_admitted_once_the_format_is_recorded() -> None:
    machines = machines_with(metadata=Metadata(), peers=SimpleNamespace(format=NEXT_FORMAT))
    with pytest.raises(ControlError, match="runs an older version"):
        asyncio.run(machines._check_applicant(MagicMock(api.Join, format=NEWEST_FORMAT)))


@pytest.mark.parametrize(("age_s", "limit"), [(0, NEXT_FORMAT), (60, 0)])
def test_standby_does_not_raise_its_format_on_an_old_report(age_s: float, limit: int) -> None:
    metadata = Metadata()
    metadata.state.site = Site(role="standby", key="key")
    guard = site_guard.SiteGuard(metadata)
    report = site_pair.describe(Site(), "other", "other", NEWEST_FORMAT, 0, (), NEXT_FORMAT)
    guard.contact = report, monotonic_s() - age_s, "key"
    assert guard.limit_format(NEXT_FORMAT) == limit


Role = Annotated[Literal["leader", "follower", "witness"], Since(NEXT_FORMAT, ("witness",))]


@dataclass
class Member:
    role: Role | None = None
    by_role: dict[Role, int] | None = None
    reasons: tuple[Annotated[Reason, Since(NEXT_FORMAT, (Reason.NODE_GONE,))], ...] = ()


def test_only_the_new_values_of_a_field_need_the_new_format() -> None:
    assert get_required_format(Member("leader", {"follower": 1}, (Reason.DELETED,))) == 0
    for member in (Member("witness"), Member(by_role={"witness": 1}), Member(reasons=(Reason.NODE_GONE,))):
        assert get_required_format([member]) == NEXT_FORMAT
