"""Policies, virtual host limits and topic permissions in the replicated metadata."""

from __future__ import annotations

import pytest

from brokers.embedded.engine.core.amqp import methods as m
from brokers.embedded.engine.core.amqp.errors import AmqpError
from brokers.embedded.engine.core.metadata import commands
from brokers.embedded.engine.core.metadata.events import PoliciesChanged
from brokers.embedded.engine.core.metadata.handlers.names import authorize_publish
from brokers.embedded.engine.core.metadata.policies import Policy, merge_policies, policy_definition
from brokers.embedded.engine.core.metadata.topology import Permission, QueueInfo, TopicPermission
from tests.unit.engine.metadata.support import HASH, MetadataReplica, TopologyClient


def declare_queue(
    cluster: MetadataReplica, client: TopologyClient, name: str, **arguments: object
) -> QueueInfo:
    client.ok(m.QueueDeclare(queue=name, durable=True, arguments=arguments))
    queue = cluster.queue(name)
    assert queue is not None
    return queue


def definition(cluster: MetadataReplica, queue: QueueInfo) -> dict[str, object]:
    return policy_definition(cluster.metadata.state.vhosts["/"], queue)


def set_policy(
    cluster: MetadataReplica, name: str, pattern: str, operator: bool = False, **options: object
) -> None:
    policy = Policy(name, pattern, **options)  # type: ignore[arg-type]
    assert cluster.commit(commands.SetPolicy("/", policy, operator)).error is None


def test_highest_priority_matching_policy_applies(cluster: MetadataReplica, client: TopologyClient) -> None:
    queue = declare_queue(cluster, client, "orders.eu")
    set_policy(cluster, "low", "^orders", priority=1, definition={"max-length": 1})
    set_policy(cluster, "high", "eu$", priority=5, definition={"max-length": 5})
    set_policy(cluster, "other", "us$", priority=9, definition={"max-length": 9})
    assert definition(cluster, queue) == {"max-length": 5}
    assert cluster.commit(commands.DeletePolicy("/", "high")).error is None
    assert definition(cluster, queue) == {"max-length": 1}


def test_apply_to(cluster: MetadataReplica, client: TopologyClient) -> None:
    classic = declare_queue(cluster, client, "a")
    quorum = declare_queue(cluster, client, "b", **{"x-queue-type": "quorum"})
    set_policy(
        cluster, "x", ".*", priority=3, apply_to="exchanges", definition={"alternate-exchange": "amq.fanout"}
    )
    set_policy(cluster, "q", ".*", priority=2, apply_to="quorum_queues", definition={"max-length": 2})
    set_policy(cluster, "all", ".*", apply_to="queues", definition={"max-length": 9})
    assert definition(cluster, classic) == {"max-length": 9}
    assert definition(cluster, quorum) == {"max-length": 2}


def test_operator_policy_caps_user_policy(cluster: MetadataReplica, client: TopologyClient) -> None:
    queue = declare_queue(cluster, client, "q")
    set_policy(
        cluster, "p", ".*", definition={"max-length": 100, "message-ttl": 5, "dead-letter-exchange": "d"}
    )
    set_policy(cluster, "op", ".*", True, definition={"max-length": 10, "message-ttl": 50, "expires": 1000})
    assert definition(cluster, queue) == {
        "max-length": 10,
        "message-ttl": 5,
        "dead-letter-exchange": "d",
        "expires": 1000,
    }


def test_only_actual_changes_emit_events(cluster: MetadataReplica) -> None:
    set_policy(cluster, "p", ".*", definition={"max-length": 1})
    before = len(cluster.events)
    set_policy(cluster, "p", ".*", definition={"max-length": 1})
    assert len(cluster.events) == before
    cluster.commit(commands.DeletePolicy("/", "p"))
    assert cluster.events[before:] == [PoliciesChanged("/")]
    error = cluster.commit(commands.DeletePolicy("/", "p")).error
    assert error is not None
    assert error.code == 404


@pytest.mark.parametrize(
    ("policy", "operator"),
    [
        (Policy("", ".*", definition={"max-length": 1}), False),
        (Policy("p", "(", definition={"max-length": 1}), False),
        (Policy("p", ".*", "some", definition={"max-length": 1}), False),
        (Policy("p", ".*"), False),
        (Policy("p", ".*", definition={"max-length": "many"}), False),
        (Policy("p", ".*", definition={"max-length": -1}), False),
        (Policy("p", ".*", definition={"unheard-of": 1}), False),
        (Policy("p", ".*", definition={"max-priority": 1}), False),
        (Policy("p", ".*", definition={"dead-letter-exchange": "d"}), True),
    ],
)
def test_invalid_policy_is_rejected(policy: Policy, operator: bool) -> None:
    with pytest.raises(AmqpError) as error:
        commands.SetPolicy("/", policy, operator).validate()
    assert error.value.code == 406


def test_policy_sets_alternate_exchange(cluster: MetadataReplica, client: TopologyClient) -> None:
    declare_queue(cluster, client, "unrouted")
    client.ok(m.QueueBind(queue="unrouted", exchange="amq.fanout"))
    assert cluster.routed("amq.direct", "none") == set()
    set_policy(cluster, "ae", r"^amq\.direct$", definition={"alternate-exchange": "amq.fanout"})
    assert cluster.routed("amq.direct", "none") == {"unrouted"}


def test_policies_and_limits_survive_snapshot(cluster: MetadataReplica, client: TopologyClient) -> None:
    queue = declare_queue(cluster, client, "q")
    set_policy(cluster, "p", ".*", definition={"max-length": 7})
    set_policy(cluster, "o", ".*", True, definition={"max-length": 3})
    cluster.commit(commands.SetVhostLimits("/", {"max-queues": 1}))
    cluster.commit(commands.SetTopicPermissions("guest", "/", "amq.topic", TopicPermission("^a", "^b")))
    digest = cluster.metadata.digest()
    cluster.metadata.restore(cluster.metadata.snapshot())
    assert cluster.metadata.digest() == digest
    assert definition(cluster, queue) == {"max-length": 3}
    fresh = MetadataReplica()
    events = fresh.metadata.restore(cluster.metadata.snapshot())
    assert PoliciesChanged("/") in events


def test_vhost_max_queues_limit(cluster: MetadataReplica, client: TopologyClient) -> None:
    declare_queue(cluster, client, "one")
    cluster.commit(commands.SetVhostLimits("/", {"max-queues": 1}))
    assert client.refused(m.QueueDeclare(queue="two", durable=True)) == (
        "406 PRECONDITION_FAILED - cannot declare queue 'two': queue limit in vhost '/' (1) is reached"
    )
    client.ok(m.QueueDeclare(queue="one", durable=True))
    cluster.commit(commands.SetVhostLimits("/", {}))
    client.ok(m.QueueDeclare(queue="two", durable=True))


@pytest.mark.parametrize("limits", [{"max-sockets": 1}, {"max-queues": "1"}, {"max-queues": True}])
def test_unknown_limits_are_rejected(limits: dict[str, int]) -> None:
    with pytest.raises(AmqpError):
        commands.SetVhostLimits("/", limits).validate()


def test_topic_permissions(cluster: MetadataReplica, client: TopologyClient) -> None:
    cluster.commit(commands.SetUser("anna", HASH))
    cluster.commit(commands.SetPermissions("anna", "/", Permission(".*", ".*", ".*")))
    cluster.commit(
        commands.SetTopicPermissions("anna", "/", "amq.topic", TopicPermission(r"^{username}\.", "^news"))
    )
    anna = cluster.client("connection-2", "anna")
    anna.ok(m.QueueDeclare(queue="q", durable=True))

    authorize_publish(cluster.metadata, "/", "anna", "amq.topic", ("anna.x",))
    authorize_publish(cluster.metadata, "/", "anna", "amq.direct", ("other",))
    authorize_publish(cluster.metadata, "/", "guest", "amq.topic", ("other",))
    with pytest.raises(AmqpError) as error:
        authorize_publish(cluster.metadata, "/", "anna", "amq.topic", ("anna.x", "other"))
    assert error.value.code == 403
    assert error.value.reply_text() == (
        "ACCESS_REFUSED - access to topic 'other' in exchange 'amq.topic' in vhost '/' refused for "
        "user 'anna'"
    )

    anna.ok(m.QueueBind(queue="q", exchange="amq.topic", routing_key="news.#"))
    assert anna.refused(m.QueueBind(queue="q", exchange="amq.topic", routing_key="#")).startswith("403")
    cluster.commit(commands.ClearTopicPermissions("anna", "/"))
    anna.ok(m.QueueBind(queue="q", exchange="amq.topic", routing_key="#"))


def test_topic_permissions_are_deleted_with_user_or_vhost(cluster: MetadataReplica) -> None:
    cluster.commit(commands.SetVhost("v"))
    cluster.commit(commands.SetUser("anna", HASH))
    for vhost in ("/", "v"):
        cluster.commit(commands.SetTopicPermissions("anna", vhost, "amq.topic", TopicPermission("", "")))
    cluster.commit(commands.DeleteVhost("v"))
    assert list(cluster.metadata.state.topic_permissions["anna"]) == ["/"]
    cluster.commit(commands.DeleteUser("anna"))
    assert cluster.metadata.state.topic_permissions == {}


@pytest.mark.parametrize(
    ("policy", "operator", "expected"), [(-1, 2, 2), (2, -1, 2), (5, 2, 2), (-1, -1, -1)]
)
def test_operator_limit_overrides_unlimited_policy(policy: int, operator: int, expected: int) -> None:
    policies = (Policy("p", "", definition={"delivery-limit": limit}) for limit in (policy, operator))
    assert merge_policies(*policies) == {"delivery-limit": expected}
