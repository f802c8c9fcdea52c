"""Revocation, user limits and OAuth 2 logins across nodes, with pika and a real identity provider."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from typing import Any

import pika
import pytest
from pika.exceptions import AMQPConnectionError, ChannelClosedByBroker, ConnectionClosedByBroker

from tests.cluster.clients import channel_on, connect, count, get, wait_until_closed
from tests.cluster.harness import Cluster
from tests.console.accounts.identity_provider import Provider, run_provider

LOGIN = ("anna", "secret")
CALLBACK = "http://testserver/callback"


@pytest.fixture
def identity_provider() -> Iterator[Provider]:
    with run_provider() as running:
        running.register(CALLBACK)
        yield running


def add_user(cluster: Cluster) -> None:
    cluster.control.call("set_user", {"name": "anna", "password": "secret"})
    full_access = dict.fromkeys(("configure", "write", "read"), ".*")
    cluster.control.call("set_permissions", {"user": "anna", "vhost": "/", **full_access})


def consume_without_ack(cluster: Cluster, connection: pika.BlockingConnection) -> Any:
    """Return a channel that consumes from ``orders`` and has not acknowledged its message."""
    channel = connection.channel()
    bodies = []
    channel.queue_declare("orders", durable=True)
    channel.basic_consume("orders", lambda *delivery: bodies.append(delivery[3]))
    channel.basic_publish("", "orders", b"held")
    cluster.wait_for(lambda: connection.process_data_events(0.01) or bodies or None, "the delivery")
    return channel


def assert_requeued(cluster: Cluster) -> None:
    with channel_on(cluster, "node1") as channel:
        method, _, body = get(channel, "orders")
    assert method.redelivered is True
    assert body == b"held"


def test_clearing_permissions_on_one_node_disconnects_a_consumer_on_another(cluster: Cluster) -> None:
    add_user(cluster)
    connection = connect(cluster, "node3", LOGIN)
    consume_without_ack(cluster, connection)
    cluster.control.call("delete_permissions", {"user": "anna", "vhost": "/"}, node="node1")
    assert wait_until_closed(cluster, connection)[0] == 320
    assert_requeued(cluster)


def test_user_limits_count_across_nodes(cluster: Cluster) -> None:
    def set_limits(limits: dict[str, int]) -> None:
        cluster.control.call("set_user_limits", {"user": "anna", "limits": limits})

    def connection_error() -> str | None:
        try:
            with channel_on(cluster, "node2", LOGIN):
                return None
        except AMQPConnectionError as error:
            return repr(error)

    add_user(cluster)
    set_limits({"max-connections": 1})
    with channel_on(cluster, "node1", LOGIN):
        assert "user connection limit (1) is reached" in cluster.wait_for(
            connection_error, "a refused connection"
        )
        set_limits({"max-connections": -1, "max-channels": 1})
        assert "maximum allowed user limit of (1)" in cluster.wait_for(connection_error, "a refused channel")
    cluster.wait_for(lambda: connection_error() is None or None, "a channel can be opened")


def test_oauth_token_is_accepted_narrowed_and_rejected(
    make_cluster: Callable[..., Cluster], identity_provider: Provider
) -> None:
    environment = {
        "MQ_OAUTH_ISSUER": identity_provider.url,
        "MQ_OAUTH_RESOURCE_SERVER_ID": "console",  # The provider's audience is the client ID.
        "MQ_OAUTH_ADDITIONAL_SCOPES_KEY": "groups",
    }
    cluster = make_cluster(nodes=1, env=environment).start()

    def token(user: str, *scopes: str) -> str:
        identity_provider.sign_in(user, *(f"console.{scope}" for scope in scopes))
        return identity_provider.access_token(CALLBACK)

    scopes = ("configure:%2F/orders", "write:%2F/amq.default", "read:%2F/ord*")
    connection = connect(cluster, "node1", ("", token("shop", *scopes)))
    channel = consume_without_ack(cluster, connection)
    with pytest.raises(ChannelClosedByBroker, match="refused for user 'shop'"):
        connection.channel().queue_declare("payments")

    connection.update_secret(token("shop", *scopes), "refresh")
    channel.queue_declare("orders", passive=True)

    connection.update_secret(token("shop", *scopes[:2]), "refresh")
    assert_requeued(cluster)
    assert channel.is_closed

    with pytest.raises(ConnectionClosedByBroker, match="New secret was refused"):
        connection.update_secret(token("mallory", *scopes), "refresh")


def test_a_paused_node_delivers_nothing_that_was_published_after_a_revocation(cluster: Cluster) -> None:
    add_user(cluster)
    queues = [f"paused{number}" for number in range(4)]
    bodies = []
    connection = connect(cluster, "node3", LOGIN)
    consuming = connection.channel()
    with channel_on(cluster, "node1") as channel:
        for queue in queues:
            channel.queue_declare(queue, durable=True)
            consuming.basic_consume(queue, lambda *delivery: bodies.append(delivery[3]), auto_ack=True)
        channel.tx_select()
        cluster.pause("node3")
        try:
            cluster.control.call("delete_permissions", {"user": "anna", "vhost": "/"}, node="node1")
            for queue in queues * 250:
                channel.basic_publish("", queue, b"secret")
            channel.tx_commit()
        finally:
            cluster.resume("node3")
        assert wait_until_closed(cluster, connection)[0] == 320
        cluster.wait_for(
            lambda: sum(count(channel, queue) for queue in queues) == 1000 or None, "all messages are ready"
        )
    assert not bodies
