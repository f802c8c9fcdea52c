"""Definitions move from the embedded cluster to RabbitMQ and back, and users keep their passwords."""

from __future__ import annotations

from typing import Any

import pika

from brokers.adapters.compat.definitions import for_rabbitmq
from brokers.adapters.embedded.cluster import EmbeddedCluster
from brokers.adapters.rabbitmq.cluster import RabbitMQCluster
from tests.bench.rabbitmq import RabbitCluster
from tests.cluster.harness import Cluster


def _client(port: int, user: str) -> pika.BlockingConnection:
    login = pika.PlainCredentials(user, f"the password of {user}")
    return pika.BlockingConnection(pika.ConnectionParameters("127.0.0.1", port, "moved", login))


def test_definitions_round_trip_through_rabbitmq(
    rabbit: RabbitCluster, cluster: RabbitMQCluster, nodes: Cluster
) -> None:
    call = nodes.control.call
    api = cluster._management
    call("set_vhost", {"name": "moved"})
    call("set_vhost_limits", {"vhost": "moved", "limits": {"max-queues": 50, "max-bytes": 1 << 30}})
    call("set_user", {"name": "ann", "password": "the password of ann", "tags": ["monitoring"]})
    call("set_user_limits", {"user": "ann", "limits": {"max-channels": 20}})
    call("set_permissions", {"user": "ann", "vhost": "moved", "configure": ".*", "write": ".*", "read": ".*"})
    policy: dict[str, Any] = {"vhost": "moved", "pattern": "^o", "definition": {"max-length": 9}}
    call("set_policy", {**policy, "name": "short", "apply_to": "queues"})
    call("set_operator_policy", {**policy, "name": "bound"})
    port = nodes.config.nodes[0].amqp
    with _client(port, "ann") as client:
        channel = client.channel()
        channel.exchange_declare("news", "topic", durable=True)
        channel.queue_declare("orders", durable=True)
        channel.queue_bind("orders", "news", "o.#")

    content = EmbeddedCluster(nodes.config.home).content()
    api.post("definitions", body=for_rabbitmq(content.definitions()[1]))
    # The import made quorum queues the default of every vhost, and other tests share this one.
    api.put("vhosts", "/", body={"default_queue_type": "classic"})
    with _client(rabbit.ports[0], "ann") as client:
        client.channel().queue_declare("orders", passive=True)
    exported = api.get(dict, "definitions")
    [queue] = [row for row in exported["queues"] if row["vhost"] == "moved"]
    assert queue["arguments"] == {"x-queue-type": "quorum"}

    call("delete_vhost", {"name": "moved"})
    call("delete_user", {"name": "ann"})
    sections = {name: rows for name, rows in exported.items() if isinstance(rows, list)}
    assert content.import_definitions(sections) == []
    with _client(port, "ann") as client:
        # Clients that do not specify a queue type still work.
        client.channel().queue_declare("orders", durable=True)
    _, reimported = content.definitions()
    moved_sections = {
        section: [r for r in rows if r.get("vhost") == "moved"] for section, rows in reimported.items()
    }
    assert [row["name"] for row in moved_sections["policies"]] == ["short"]
    assert sorted(row["component"] for row in moved_sections["parameters"]) == [
        "operator_policy",
        "vhost-limits",
    ]
    assert [(row["source"], row["destination"]) for row in moved_sections["bindings"]] == [("news", "orders")]
    for administration in (cluster.administration(), EmbeddedCluster(nodes.config.home).administration()):
        assert [user.limits for user in administration.users() if user.name == "ann"] == [
            {"max-channels": 20}
        ]
        administration.delete_vhost("moved")
        administration.delete_user("ann")
