"""The console's view of a RabbitMQ topology matches RabbitMQ's behavior, and its changes take effect."""

from __future__ import annotations

from uuid import uuid4

import pytest

from brokers.adapters.interfaces.administration import PermissionRow, TopicPermissionRow
from brokers.adapters.interfaces.cluster import Cluster
from brokers.adapters.interfaces.topology import Binding, Exchange, PolicyRow, ResourceKind
from brokers.domain.errors import NotFound, RequestRejected


@pytest.fixture
def name() -> str:
    """A unique name with characters that need URL quoting."""
    return f"tópo/%2F ~{uuid4().hex[:6]}"


def test_predicted_routes_match_actual_routing(cluster: Cluster, name: str) -> None:
    topology = cluster.topology()
    messages = cluster.messages()
    queues = [f"{name}.{end}" for end in ("one", "two", "rest")]
    for queue in queues:
        topology.declare_queue("/", queue, arguments={"x-queue-type": "classic"})
    topology.declare_exchange(Exchange("/", f"{name}.else", "fanout"))
    topology.declare_exchange(Exchange("/", name, "topic", arguments={"alternate-exchange": f"{name}.else"}))
    bindings = [
        Binding("/", name, ResourceKind.QUEUE, queues[0], "a.*.~"),
        Binding("/", name, ResourceKind.QUEUE, queues[1], "a.#", {"n": 1}),
        Binding("/", f"{name}.else", ResourceKind.QUEUE, queues[2]),
    ]
    for binding in bindings:
        topology.bind(binding)
    assert set(map(str, topology.bindings("/", source=name).rows)) == set(map(str, bindings[:2]))
    for key in ("a.b.~", "a", "b"):
        predicted = {reached.queue for reached in topology.route("/", name, key).reached}
        assert set(messages.publish("/", name, key, key.encode()).queues) == predicted
        actual = {
            queue
            for queue in queues
            if key in {row["payload"] for row in messages.peek(("/", queue)).messages}
        }
        assert actual == predicted != set()
    topology.unbind(bindings[1])
    with pytest.raises(NotFound, match="no such binding"):
        topology.unbind(bindings[1])
    topology.purge(("/", queues[0]))
    assert not messages.peek(("/", queues[0])).messages
    for queue in queues:
        topology.delete_queue(("/", queue))
    topology.delete_exchange("/", name)


def test_peek_leaves_messages_unchanged_or_is_rejected(cluster: Cluster, name: str) -> None:
    topology = cluster.topology()
    messages = cluster.messages()
    key = ("/", name)
    topology.declare_queue(*key, arguments={"x-delivery-limit": 1_000_000})
    for body in ("héllo", "world"):
        messages.publish("/", "", name, body.encode(), {"headers": {"n": 1}, "delivery_mode": 2})
    page = messages.peek(key, count=1, max_bytes=2)
    assert [(row["payload"], row["truncated"]) for row in page.messages] == [("h", True)]
    assert page.next_position == 1
    assert page.end == 2
    assert b"".join(messages.body(key, 1)) == b"world"
    assert [row["payload"] for row in messages.peek(key).messages] == ["héllo", "world"]
    policy = PolicyRow(name, name.replace("~", "."), "queues", 1, {"delivery-limit": 3}, vhost="/")
    cluster.administration().set_policy(policy)
    with pytest.raises(RequestRejected, match="more than 3 times"):
        messages.peek(key)
    (shown,) = [row for row in topology.policies("/") if row.name == name]
    assert shown.queues == 1
    assert topology.effective_settings(key).policy is not None
    cluster.administration().delete_policy("/", name)
    topology.delete_queue(key)


def test_vhosts_users_and_permissions_can_be_set_and_removed(cluster: Cluster, name: str) -> None:
    administration = cluster.administration()
    assert administration.set_vhost(name, "for a test", ("x",))
    administration.set_limits(name, {"max-queues": 3})
    administration.set_limits(name, {"max-queues": None, "max-connections": 2})
    administration.set_tracing(name, True)
    (vhost,) = [row for row in administration.vhosts() if row.name == name]
    assert vhost.description == "for a test"
    assert vhost.tags == ("x",)
    assert vhost.limits == {"max-connections": 2}
    assert vhost.tracing
    assert administration.set_user(name, password="a long password", tags=("monitoring",))
    assert not administration.set_user(name, tags=("management",))
    (user,) = [row for row in administration.users() if row.name == name]
    assert user.tags == ("management",)
    assert user.has_password
    permission = PermissionRow(".*", "", "^a", user=name, vhost=name)
    administration.set_permission(permission)
    assert administration.permissions(user=name) == (permission,)
    limits = [
        TopicPermissionRow("a", "b", user=name, vhost=name, exchange=exchange)
        for exchange in ("amq.topic", "other")
    ]
    for limit in limits:
        administration.set_topic_permission(limit)
    administration.clear_topic_permission(name, name, "other")
    assert administration.topic_permissions(vhost=name) == (limits[0],)
    administration.clear_password(name)
    assert [row.has_password for row in administration.users() if row.name == name] == [False]
    administration.delete_user(name)
    administration.delete_vhost(name)
