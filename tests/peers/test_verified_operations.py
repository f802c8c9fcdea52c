"""On RabbitMQ, replica changes follow Raft's view, counts are current, and updates preserve other fields."""

from __future__ import annotations

import base64
import hashlib
from collections.abc import Iterator
from typing import Any, Final

import pytest
from pika.exceptions import ConnectionClosedByBroker

from brokers import adapters
from brokers.adapters.rabbitmq.management import Management
from brokers.domain.errors import RequestRejected
from brokers.models import Cluster
from tests.bench.rabbitmq import RabbitCluster
from tests.cluster.harness import Cluster as EmbeddedNodes
from tests.peers.operation_runner import COUNT, Trial
from tests.timeouts import until

pytestmark = pytest.mark.slow

VHOST: Final = "verified"
FULL_PERMISSIONS: Final = {"configure": ".*", "write": ".*", "read": ".*"}


@pytest.fixture
def rabbit(three_node_rabbit: RabbitCluster) -> RabbitCluster:
    return three_node_rabbit


@pytest.fixture
def api(rabbit: RabbitCluster, settings: Any) -> Iterator[Management]:
    """The management API, with a virtual host for the test."""
    settings.MQ_OUTGOING_ALLOWED = ["127.0.0.0/8"]
    management = Management(tuple(rabbit.urls), "guest", "guest")
    management.put("vhosts", VHOST, body={"description": "d", "tags": "a,b", "default_queue_type": "quorum"})
    management.put("permissions", VHOST, "guest", body=FULL_PERMISSIONS)
    yield management
    management.delete("vhosts", VHOST, "deletion", "protection")
    management.delete("vhosts", VHOST)


@pytest.fixture
def trial(db: None, api: Management, rabbit: RabbitCluster, options: dict[str, Any]) -> Trial:
    """A console without RabbitMQ's commands. The trial's queue is named q."""
    row = Cluster.objects.create(slug="rabbit", name="R", kind=adapters.RABBITMQ, settings=options)
    return Trial("q", row, row, rabbit.ports[0], vhost=VHOST)


def raft_members(api: Management, name: str = "q") -> dict[str, str]:
    status = api.get(list, "queues", "quorum", VHOST, name, "status")
    return {member["Node Name"]: member["Membership"] for member in status}


def test_failover_without_commands_is_refused(trial: Trial, api: Management) -> None:
    trial.fill()
    with pytest.raises(RequestRejected, match="commands.*Rebalance"):
        trial.run("failover", vhost=VHOST, name="q")
    assert len(raft_members(api)) == 3


@pytest.mark.parametrize("restore", ["change-replicas", "spread-replicas"])
def test_consecutive_replica_changes_lose_no_member(trial: Trial, api: Management, restore: str) -> None:
    trial.fill()
    voters = dict.fromkeys(raft_members(api), "voter")
    for role in ("leader", "follower", "leader"):
        node = next(
            replica.node for replica in trial.adapter.queue(*trial.queue).replicas if replica.role == role
        )
        trial.run("change-replicas", vhost=VHOST, name="q", remove=node)
        assert raft_members(api).keys() == voters.keys() - {node}
        trial.run(
            restore, **({"vhost": VHOST, "name": "q", "add": node} if restore == "change-replicas" else {})
        )
        assert raft_members(api) == voters
    assert trial.count() == COUNT


@pytest.mark.parametrize("kind", ["purge", "delete-queue"])
@pytest.mark.parametrize("queue_type", ["classic", "quorum"])
def test_count_includes_messages_that_the_statistics_lack(trial: Trial, kind: str, queue_type: str) -> None:
    trial.declare(queue_type=queue_type)
    trial.publish()
    assert trial.run(kind, queues=[list(trial.queue)])["count"] == COUNT


def test_queue_is_purged_and_deleted_without_amqp_access(trial: Trial, api: Management) -> None:
    trial.kind = "locked"  # A former leader can retain the statistics of an earlier queue with the same name.
    trial.fill()
    api.put("vhost-limits", VHOST, "max-connections", body={"value": 0})
    assert trial.run("purge", queues=[list(trial.queue)])["count"] == COUNT
    assert trial.run("delete-queue", queues=[list(trial.queue)])["done"] == 1


@pytest.mark.parametrize(
    "change",
    [
        {"limits": {"max-queues": 500}},
        {"tracing": True},
        {"description": "new"},
        {"default_queue_type": "stream"},
    ],
    ids=lambda change: next(iter(change)),
)
def test_vhost_update_preserves_other_fields(trial: Trial, api: Management, change: dict[str, Any]) -> None:
    api.post("vhosts", VHOST, "deletion", "protection", body={})
    api.put("vhost-limits", VHOST, "max-connections", body={"value": 9})
    before = api.get(dict, "vhosts", VHOST)["metadata"]
    trial.run("set-vhost", vhost=VHOST, **change)
    assert api.get(dict, "vhosts", VHOST)["metadata"] == {
        key: change.get(key, value) for key, value in before.items()
    }
    assert api.get(list, "vhost-limits", VHOST)[0]["value"] == {
        "max-connections": 9,
        **change.get("limits", {}),
    }
    with pytest.raises(RequestRejected, match="protected from deletion.*rabbitmqctl"):
        trial.run("delete-vhost", vhost=VHOST)


def test_embedded_vhost_update_preserves_other_fields(db: None, nodes: EmbeddedNodes, settings: Any) -> None:
    settings.MQ_HOME = nodes.config.home
    row = Cluster.objects.get(slug="local")
    trial = Trial("set-vhost", row, row, nodes.config.nodes[0].amqp)
    trial.run(vhost=VHOST, description="d", tags=["a"], tracing=True)
    trial.run(vhost=VHOST, limits={"max-queues": 5})
    trial.run(vhost=VHOST, tags=["b"])
    [vhost] = [vhost for vhost in trial.adapter.administration().vhosts() if vhost.name == VHOST]
    assert vhost.description == "d"
    assert vhost.tags == ("b",)
    assert vhost.tracing is True
    assert vhost.limits == {"max-queues": 5}
    trial.run(vhost=VHOST, default_queue_type="quorum")
    trial.run("delete-vhost", vhost=VHOST)
    trial.run("set-broker-user", user=VHOST, new=True, tags=["a"], password="first")
    trial.run("set-broker-user", user=VHOST, password="second")
    assert [user.tags for user in trial.adapter.administration().users() if user.name == VHOST] == [("a",)]
    trial.run("delete-broker-user", user=VHOST)


def test_user_update_preserves_other_fields(trial: Trial, api: Management) -> None:
    password_hash = base64.b64encode(b"salt" + hashlib.sha512(b"saltfirst").digest()).decode()
    hashing = {"password_hash": password_hash, "hashing_algorithm": "rabbit_password_hashing_sha512"}
    api.put("users", VHOST, body={**hashing, "tags": ["x"]})
    api.put("user-limits", VHOST, "max-channels", body={"value": 5})
    api.put("permissions", VHOST, VHOST, body=FULL_PERMISSIONS)
    expected = {**api.get(dict, "users", VHOST), "tags": ["a,b", "custom"]}
    trial.run("set-broker-user", user=VHOST, tags=expected["tags"])
    assert api.get(dict, "users", VHOST) == expected
    with trial.channel(VHOST, "first") as channel:
        until(
            lambda: any(row["user"] == VHOST for row in api.get(list, "connections")),
            "the connection is listed",
        )
        trial.run("set-broker-user", user=VHOST, password="second")
        with pytest.raises(ConnectionClosedByBroker):
            until(lambda: channel.connection.process_data_events(1), "the connection is closed")
    expected = {
        **expected,
        "password_hash": "",
        "hashing_algorithm": api.get(dict, "users", VHOST)["hashing_algorithm"],
    }
    trial.run("disable-broker-user", user=VHOST)
    assert api.get(dict, "users", VHOST) == expected
    trial.run("delete-broker-user", user=VHOST)


def test_policy_update_preserves_other_fields(trial: Trial, api: Management) -> None:
    definition = {"federation-upstream-set": "all", "dead-letter-routing-key": "404", "max-length": 5}
    body = {"pattern": "^none$", "apply-to": "quorum_queues", "priority": -3, "definition": definition}
    api.put("policies", VHOST, "p", body=body)
    trial.run("set-policy", vhost=VHOST, name="p", definition={"max-length": 6})
    expected = {**body, "vhost": VHOST, "name": "p", "definition": {**definition, "max-length": 6}}
    assert api.get(dict, "policies", VHOST, "p") == expected
