"""Managing users, permissions, virtual hosts, policies and messages through the control API, as seen by clients."""

from __future__ import annotations

from collections.abc import Callable
from functools import partial
from typing import Any

import pika
import pytest

from brokers.embedded.engine.control.protocol import ControlError
from tests.cluster.clients import channel_on, connect, count, get, wait_until_closed
from tests.cluster.harness import Cluster

LOGIN = ("anna", "secret")


def call(cluster: Cluster, method: str, node: str | None = None, **params: Any) -> Any:
    return cluster.control.call(method, params, node=node)


def error_code(action: Callable[[], object]) -> str:
    with pytest.raises(ControlError) as error:
        action()
    return error.value.code


def create_user(cluster: Cluster, vhost: str = "/") -> None:
    call(cluster, "set_user", name="anna", password="secret", tags=["management"])
    call(cluster, "set_permissions", user="anna", vhost=vhost, configure="^anna", write=".*", read=".*")


def test_user_is_created_updated_and_deleted(cluster: Cluster) -> None:
    create_user(cluster)
    assert call(cluster, "list_users", node="node3")[1] == {
        "name": "anna",
        "tags": ["management"],
        "has_password": True,
        "connections": 0,
        "limits": {},
    }
    with channel_on(cluster, "node2", LOGIN) as channel:
        channel.queue_declare("anna.q", durable=True)
        with pytest.raises(pika.exceptions.ChannelClosedByBroker) as exc_info:
            channel.queue_declare("other", durable=True)
        assert exc_info.value.reply_code == 403

    connection = connect(cluster, "node3", LOGIN)
    call(cluster, "set_user", node="node1", name="anna", password="changed")
    assert wait_until_closed(cluster, connection) == (
        320,
        "CONNECTION_FORCED - password of user 'anna' was changed",
    )
    with pytest.raises(pika.exceptions.ProbableAuthenticationError):
        connect(cluster, "node3", LOGIN)

    connection = connect(cluster, "node2", ("anna", "changed"))
    call(cluster, "delete_user", name="anna")
    assert wait_until_closed(cluster, connection) == (320, "CONNECTION_FORCED - user 'anna' was deleted")
    assert call(cluster, "list_permissions", user="anna") == []
    assert error_code(lambda: call(cluster, "delete_user", name="anna")) == "not-found"
    # A user with this name could assume the console's permissions.
    assert error_code(lambda: call(cluster, "set_user", name="amq.console")) == "bad-params"


def test_vhosts_with_limits(cluster: Cluster) -> None:
    call(cluster, "set_vhost", name="v", description="for tests", tags=["t"])
    create_user(cluster, "v")
    call(cluster, "set_vhost_limits", vhost="v", limits={"max-connections": 1, "max-queues": 1})
    assert [row["limits"] for row in call(cluster, "list_vhosts")] == [
        {},
        {"max-connections": 1, "max-queues": 1},
    ]
    connection = connect(cluster, "node1", LOGIN, "v")
    cluster.wait_for(
        lambda: any(
            row["connections"] for row in call(cluster, "list_vhosts", node="node2") if row["name"] == "v"
        ),
        "node2 knows of the connection",
    )
    for node in ("node1", "node2"):
        with pytest.raises(pika.exceptions.ProbableAccessDeniedError) as exc_info:
            connect(cluster, node, LOGIN, "v")
        assert "(530)" in str(exc_info.value)
        assert "connection limit (1) is reached" in str(exc_info.value)
    channel = connection.channel()
    channel.queue_declare("anna.1", durable=True)
    with pytest.raises(pika.exceptions.ChannelClosedByBroker) as too_many:
        channel.queue_declare("anna.2", durable=True)
    assert too_many.value.reply_code == 406
    call(cluster, "delete_vhost", name="v")
    assert wait_until_closed(cluster, connection) == (320, "CONNECTION_FORCED - vhost 'v' is deleted")
    assert [row["name"] for row in call(cluster, "list_vhosts")] == ["/"]


def test_policies_apply_immediately_and_after_failover(cluster: Cluster) -> None:
    call(cluster, "declare_queue", name="q")
    with channel_on(cluster, cluster.followers("q")[0]) as channel:
        channel.confirm_delivery()
        for body in (b"1", b"2", b"3"):
            channel.basic_publish("", "q", body)
        call(cluster, "set_policy", name="p", pattern="^q$", definition={"max-length": 5}, priority=1)
        call(cluster, "set_operator_policy", name="o", pattern=".*", definition={"max-length": 2})
        queue_settings = call(cluster, "queue_settings", name="q")
        for kind, name in (("candidates", "p"), ("operator_candidates", "o")):
            assert [row["policy"]["name"] for row in queue_settings[kind] if row["in_force"]] == [name]
        cluster.wait_for(
            lambda: count(channel, "q") == 2, "the queue is truncated to the policy's max length"
        )
    leader = cluster.leader("q")
    cluster.kill(leader)
    cluster.wait_for_leader("q", leader)
    others = cluster.running()
    with channel_on(cluster, others[0]) as channel:
        channel.confirm_delivery()
        channel.basic_publish("", "q", b"4")
        cluster.wait_for(lambda: count(channel, "q") == 2, "the policy applies under the new leader")
        assert [get(channel, "q")[2] for _ in range(2)] == [b"3", b"4"]
    call(cluster, "delete_operator_policy", name="o")
    call(cluster, "delete_policy", name="p")
    assert call(cluster, "policies") == []
    assert error_code(lambda: call(cluster, "delete_policy", name="p")) == "not-found"
    bad = partial(call, cluster, "set_policy", name="p", pattern="(", definition={"max-length": 1})
    assert error_code(bad) == "bad-params"


def test_messages_can_be_published_and_browsed_without_consuming(cluster: Cluster) -> None:
    call(cluster, "declare_queue", name="q", arguments={"x-max-length": 10})
    call(cluster, "declare_exchange", name="e", type="fanout")
    call(cluster, "bind", source="e", destination="q")
    assert [b["destination"] for b in call(cluster, "find_bindings")["rows"]] == ["q"]
    properties = {"delivery_mode": 2, "headers": {"n": 1}, "content_type": "text/plain"}
    published = call(cluster, "publish", exchange="e", payload="hällo", properties=properties)
    assert published == {"routed": True, "queues": ["q"]}
    assert call(cluster, "publish", routing_key="none", payload="x") == {"routed": False, "queues": []}
    raw = {"payload": "/w==", "payload_encoding": "base64"}
    call(cluster, "publish", routing_key="q", **raw)
    for node in cluster.names:
        first, second = call(cluster, "browse", node=node, name="q", count=5, max_bytes=3)["messages"]
        assert first["payload"] == "hä"
        assert first["payload_bytes"] == 6
        assert first["truncated"] is True
        assert first["properties"] == {"delivery_mode": 2, "content_type": "text/plain"}
        assert first["headers"] == {"n": 1}
        assert first["exchange"] == "e"
        assert first["state"] == "ready"
        assert second["payload"] == "/w=="
        assert second["payload_encoding"] == "base64"
    with channel_on(cluster, "node1") as channel:
        method, _, body = channel.basic_get("q")
        assert body == "hällo".encode()
        assert method.redelivered is False
        states = [row["state"] for row in call(cluster, "browse", name="q")["messages"]]
        assert states == ["unacked", "ready"]
        channel.basic_ack(method.delivery_tag)
    cluster.wait_for(lambda: call(cluster, "purge_queue", name="q")["messages"] >= 0, "purged")
    call(cluster, "unbind", source="e", destination="q")
    call(cluster, "delete_exchange", name="e")
    call(cluster, "delete_queue", name="q")
    assert error_code(lambda: call(cluster, "delete_queue", name="q")) == "not-found"
    assert error_code(lambda: call(cluster, "browse", name="q")) == "not-found"


def test_a_connection_is_closed_through_any_node(cluster: Cluster) -> None:
    for node in cluster.names:
        connection = connect(cluster, "node2")

        def listed(node: str = node) -> str | None:
            rows = call(cluster, "list_connections", node=node)["rows"]
            first_id: str | None = next((row["id"] for row in rows), None)
            return first_id

        connection_id = cluster.wait_for(listed, "the connection is listed")
        call(cluster, "close_connection", node=node, id=connection_id, reason="go away")
        assert wait_until_closed(cluster, connection) == (320, "CONNECTION_FORCED - go away")
        cluster.wait_for(lambda: not listed(), "the connection is no longer listed")
    assert error_code(lambda: call(cluster, "close_connection", id="nobody-1")) == "not-found"


def test_topic_permissions(cluster: Cluster) -> None:
    create_user(cluster)
    call(
        cluster,
        "set_topic_permissions",
        **{"user": "anna", "vhost": "/", "exchange": "amq.topic", "write": "^news", "read": "^news"},
    )
    with channel_on(cluster, "node3", LOGIN) as channel:
        channel.confirm_delivery()
        channel.basic_publish("amq.topic", "news.today", b"")
        with pytest.raises(pika.exceptions.ChannelClosedByBroker) as exc_info:
            channel.basic_publish("amq.topic", "secrets", b"")
        assert exc_info.value.reply_code == 403
    call(cluster, "delete_topic_permissions", user="anna", vhost="/")
    assert call(cluster, "list_topic_permissions") == []


def test_correct_password_works_after_failed_logins_are_throttled(
    make_cluster: Callable[..., Cluster],
) -> None:
    cluster = make_cluster(nodes=1).start()  # On a shared cluster, the throttle would delay later tests.
    create_user(cluster)
    cluster.control.call("ping")
    for _ in range(8):
        with pytest.raises(pika.exceptions.ProbableAuthenticationError):
            connect(cluster, "node1", ("anna", "wrong"))
    with channel_on(cluster, "node1", LOGIN) as channel:
        assert channel.is_open


def test_firehose_copies_messages_while_tracing_is_enabled(cluster: Cluster) -> None:
    """Publishes and deliveries are copied on every node while tracing is enabled for the virtual host."""
    with channel_on(cluster, "node1") as channel, channel_on(cluster, "node2") as other:
        channel.queue_declare("q", durable=True)
        channel.queue_declare("copies", durable=True)
        channel.queue_bind("copies", "amq.rabbitmq.trace", "#")
        for is_enabled in (False, True, False):
            call(cluster, "set_tracing", vhost="/", on=is_enabled)
            other.basic_publish("", "q", b"traced" if is_enabled else b"not traced")
            get(other, "q")
        copies = [get(channel, "copies") for _ in range(2)]
        assert [(method.routing_key, body) for method, _, body in copies] == [
            ("publish.", b"traced"),
            ("deliver.q", b"traced"),
        ]
        assert [properties.headers["node"] for _, properties, _ in copies] == ["node2", "node2"]
        assert count(channel, "copies") == 0
