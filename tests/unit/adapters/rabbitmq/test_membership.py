"""Raft's view of a quorum queue replaces the stale statistics, and plans warn about untested releases."""

from __future__ import annotations

from typing import Any, Final

import pytest

from brokers.adapters.rabbitmq.cluster import RabbitMQCluster
from brokers.adapters.rabbitmq.settings import RabbitSettings
from brokers.domain.errors import ClusterUnavailable, TemporarilyUnavailable
from brokers.features.queues.operations import DeclareQueue
from brokers.models import Cluster
from brokers.system.network import safe_http
from tests.unit.adapters.rabbitmq.stub_api import FakeManagementApi, queue

KEY: Final = ("/", "q")
STATUS: Final = "queues/quorum/%2F/q/status"


def member(node: str, state: str, term: int | str, membership: str = "voter") -> dict[str, Any]:
    index = 9 if isinstance(term, int) else ""
    progress = {"Last Log Index": index, "Last Written": index}
    return {"Node Name": node, "Raft State": state, "Term": term, "Membership": membership, **progress}


def connect(status: object, release: str = "4.2.5") -> tuple[RabbitMQCluster, FakeManagementApi]:
    """Return a cluster whose statistics claim that node a leads the queue, and b and c follow."""
    canned = FakeManagementApi(
        {
            "overview": {"rabbitmq_version": release},
            "nodes": [{"name": name, "running": True} for name in "abcd"],
            "connections": [],
            "queues/%2F": [],
            "queues/%2F/q": queue("q", leader="a", members=list("abc"), online=list("abc")),
            STATUS: status,
        }
    )
    settings = RabbitSettings.parse({"urls": ["http://rabbit:15672"], "user": "ann", "password": "s3cret"})
    return RabbitMQCluster(settings, canned.management), canned


def test_members_and_roles_come_from_raft() -> None:
    status = [member("b", "leader", 2), member("c", "follower", 2), member("d", "follower", 0, "promotable")]
    roles = {replica.node: replica.role for replica in connect(status)[0].queue(*KEY).replicas}
    assert roles == {"b": "leader", "c": "follower", "d": "learner"}


@pytest.mark.parametrize(("state", "leader"), [("leader", "b"), ("candidate", None)])
def test_leader_of_an_older_term_is_ignored(state: str, leader: str | None) -> None:
    cluster, _canned = connect([member("a", "leader", 1), member("b", state, 2), member("c", "follower", 2)])
    assert cluster.queue(*KEY).leader == leader


def test_membership_changes_never_fall_back_to_statistics() -> None:
    cluster, _canned = connect(safe_http.Response(500, {}, b""))
    assert cluster.queue(*KEY).leader == "a"
    with pytest.raises(ClusterUnavailable):
        cluster.raft_view([KEY])


def test_replica_that_the_majority_needs_is_not_removed() -> None:
    cluster, canned = connect(
        [member("a", "leader", 1), member("b", "follower", 1), member("c", "noproc", "")]
    )
    with pytest.raises(TemporarilyUnavailable, match="no majority"):
        cluster.node_control().remove_replica(KEY, "b")
    assert not canned.changes()


@pytest.mark.parametrize(
    ("release", "is_newer"),
    [
        ("3.10.8", False),
        ("4.2.99", False),
        ("4.3.0-rc.1", True),
        ("4.10.0", True),
        ("5.0.0", True),
        ("4.3+12.gabc", True),
    ],
)
def test_plan_warns_about_a_release_newer_than_tested(release: str, is_newer: bool) -> None:
    cluster, _canned = connect([], release)
    plan = DeclareQueue().plan(
        Cluster(slug="rabbit"), cluster, DeclareQueue().load({"vhost": "/", "name": "new", "durable": True})
    )
    assert [f"RabbitMQ {release}" in warning for warning in plan.warnings] == ([True] if is_newer else [])


def test_release_warning_follows_an_upgrade() -> None:
    cluster, canned = connect([])
    assert not cluster.release_warnings()
    canned.answers["overview"] = {"rabbitmq_version": "4.3.0"}
    assert cluster.release_warnings()
