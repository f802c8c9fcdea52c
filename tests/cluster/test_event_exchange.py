"""``amq.rabbitmq.event`` reports each event of a three-node cluster exactly once."""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterator
from typing import Any

import pika
import pytest

from tests.cluster.harness import Cluster
from tests.timeouts import WAIT_TIMEOUT_S

ACTOR = "user_who_performed_action"


def connect(cluster: Cluster, node: str, password: str | None = None) -> pika.BlockingConnection:
    credentials = pika.PlainCredentials("guest", password or "guest")
    return pika.BlockingConnection(
        pika.ConnectionParameters("127.0.0.1", cluster.node(node).amqp, "/", credentials)
    )


class Listener:
    """A client on node1 that receives all events."""

    def __init__(self, cluster: Cluster) -> None:
        self._cluster = cluster
        self.connection = connect(cluster, "node1")
        channel = self.connection.channel()
        queue = channel.queue_declare("", exclusive=True).method.queue
        channel.queue_bind(queue, "amq.rabbitmq.event", "#")
        self._messages = channel.consume(queue, auto_ack=True, inactivity_timeout=WAIT_TIMEOUT_S)
        self.collect()  # Starts the consumer, whose own event the next call discards.
        self.collect()

    def collect(self) -> list[tuple[str, dict[str, Any]]]:
        """Return the new events. Each node publishes in order, so a marker from each follows its other events."""
        for node in self._cluster.names:
            self._cluster.control.call(
                "set_user", {"name": "marker", "password": "marker", "tags": []}, node=node
            )
        events: list[tuple[str, dict[str, Any]]] = []
        markers = 0
        while markers < len(self._cluster.names):
            method, properties, _body = next(self._messages)
            assert method is not None, events
            if properties.headers.get("name") == "marker":
                if method.routing_key == "user.tags.set":
                    markers += 1
            else:
                events.append((method.routing_key, properties.headers))
        return events


@pytest.fixture(scope="module")
def _cluster_of_module(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Cluster]:
    """A new cluster. In a reused one, the shovels and connections of other modules report their end late."""
    with Cluster(tmp_path_factory.mktemp("cluster") / "home") as cluster:
        yield cluster.start()


@pytest.fixture
def listener(cluster: Cluster) -> Iterator[Listener]:
    listener = Listener(cluster)
    yield listener
    listener.connection.close()


def test_client_and_topology_events(cluster: Cluster, listener: Listener) -> None:
    with connect(cluster, "node2") as connection:
        channel = connection.channel()
        channel.exchange_declare("e", "topic", auto_delete=True)
        for _ in range(2):
            channel.queue_declare("q", durable=True, arguments={"x-max-length": 5})
            channel.queue_bind("q", "e", "k")
        channel.basic_consume("q", print, consumer_tag="canceled")
        channel.basic_cancel("canceled")
        channel.basic_consume("q", print, consumer_tag="orphaned")
        channel.queue_delete("q")
        with pytest.raises(pika.exceptions.ChannelClosedByBroker):
            channel.basic_consume("missing", print)
    events = listener.collect()
    assert Counter(key for key, _ in events) == {
        "user.authentication.success": 1,
        **{f"{kind}.{action}": 1 for kind in ("connection", "channel") for action in ("created", "closed")},
        **{
            f"{kind}.{action}": 1
            for kind in ("exchange", "queue", "binding")
            for action in ("created", "deleted")
        },
        "consumer.created": 2,
        "consumer.deleted": 2,
    }
    headers = dict(events)
    assert '{<<"x-max-length">>,signedint,5}' in headers["queue.created"]["arguments"]
    assert headers["queue.created"][ACTOR] == headers["queue.deleted"][ACTOR] == "guest"
    assert headers["binding.deleted"]["destination_name"] == "q"
    assert headers["connection.created"]["peer_host"] == "{127,0,0,1}"
    assert headers["connection.closed"]["pid"] == headers["channel.created"]["connection"]
    assert headers["consumer.deleted"]["channel"] == headers["channel.closed"]["pid"]


def test_access_events_name_the_actor_and_no_password(cluster: Cluster, listener: Listener) -> None:
    def call(method: str, **params: object) -> None:
        cluster.control.call(method, {**params, "actor": {"user": "ops", "peer": ""}}, node="node3")

    call("set_vhost", name="v")
    call("set_user", name="u", password="first-secret", tags=["monitoring"])
    call("set_user", name="u", password="second-secret")
    call("set_permissions", user="u", vhost="v", configure="", write="", read=".*")
    call("set_policy", vhost="v", name="p", pattern=".*", definition={"max-length": 1})
    call("delete_policy", vhost="v", name="p")
    call("delete_vhost", name="v")
    call("delete_user", name="u")
    with pytest.raises(pika.exceptions.ProbableAuthenticationError):
        connect(cluster, "node3", "wrong-secret")
    events = [event for event in listener.collect() if not event[0].startswith("exchange.")]
    assert [key for key, _ in events] == [
        "vhost.created",
        "user.created",
        "user.tags.set",
        "user.password.changed",
        "permission.created",
        "policy.set",
        "policy.cleared",
        "permission.deleted",
        "vhost.deleted",
        "user.deleted",
        "user.authentication.failure",
    ]
    assert {headers[ACTOR] for _, headers in events[:-1]} == {"ops"}
    assert dict(events)["policy.set"]["definition"] == {"max-length": 1}
    assert "secret" not in repr(events)
    assert "hash" not in repr(events)
