"""The requests that ``test_management_api`` sends to both brokers, in order.

Paths and bodies are templates: ``$node``, ``$connection``, ``$channel`` and ``$port`` differ between the brokers.
"""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager, suppress
from typing import Final, NamedTuple

import pika


class Step(NamedTuple):
    method: str
    path: str
    body: object = None
    user: str = "guest"


PASSWORD: Final = "guest"
USERS: Final = {"app": "management", "watcher": "monitoring", "planner": "policymaker"}
"""The tag of each user besides guest. Only ``app`` and ``planner`` have permissions in ``shop``."""

_ALL: Final = {"configure": ".*", "write": ".*", "read": ".*"}
_POLICY: Final = {"pattern": "^(orders|events)$", "definition": {"max-length": 1000}, "apply-to": "all"}
_MESSAGE: Final = {"routing_key": "key", "properties": {}, "payload": "text", "payload_encoding": "string"}
_PROPERTIES: Final = {"delivery_mode": 2, "timestamp": 1, "headers": {"attempt": 1, "tags": ["a"]}}
_GET: Final = {"count": 2, "ackmode": "ack_requeue_true", "encoding": "auto"}
_TOPIC: Final = {"exchange": "amq.topic", "write": ".*", "read": ".*"}
_IMPORT: Final = {"name": "imported", "durable": True, "auto_delete": False, "arguments": {}}
_GROWTH: Final = {"vhost_pattern": ".*", "queue_pattern": ".*", "strategy": "all"}
SHOVEL: Final = {
    f"{end}-{key}": value
    for end in ("src", "dest")
    for key, value in (("protocol", "local"), ("uri", "amqp://"), ("queue", end))
}
_LEADERLESS: Final = "health/checks/quorum-queues-without-elected-leaders"

SETUP: Final = (
    Step("PUT", "cluster-name", {"name": "compared"}),
    Step("PUT", "global-parameters/region", {"value": {"name": "north"}}),
    Step("PUT", "vhosts/shop", {"description": "Shop", "tags": "production"}),
    Step("PUT", "vhosts/shop", {"description": "Web shop", "tags": ["production"]}),
    Step("POST", "vhosts/shop/deletion/protection"),
    Step("POST", "vhosts/shop/start/$node"),
    *(Step("PUT", f"users/{name}", {"password": PASSWORD, "tags": tag}) for name, tag in USERS.items()),
    Step("PUT", "users/incomplete", {}),
    Step("PUT", "permissions/shop/app", _ALL),
    Step("PUT", "permissions/shop/planner", _ALL),
    Step("PUT", "permissions/shop/missing", _ALL),
    Step("PUT", "topic-permissions/shop/app", _TOPIC),
    Step("PUT", "topic-permissions/shop/planner", _TOPIC),
    Step("PUT", "user-limits/app/max-connections", {"value": 100}),
    Step("PUT", "vhost-limits/shop/max-queues", {"value": 100}),
    Step("PUT", "policies/shop/limit", _POLICY, "planner"),
    Step("PUT", "policies/shop/limit", _POLICY, "app"),
    Step("PUT", "policies/shop/invalid", {"pattern": ".*", "definition": {"unknown": 1}}),
    Step("PUT", "operator-policies/shop/cap", _POLICY | {"apply-to": "queues"}),
    Step("PUT", "parameters/vhost-limits/%2F/limits", {"value": {"max-queues": 100}}),
    Step("PUT", "parameters/unknown/shop/name", {"value": {}}),
    Step("PUT", "feature-flags/quorum_queue/enable", {}),
    Step("PUT", "feature-flags/missing/enable", {}),
    Step("PUT", "exchanges/shop/events", {"type": "direct", "durable": True}, "app"),
    Step("PUT", "exchanges/shop/events", {"type": "direct", "durable": "true"}),
    Step("PUT", "exchanges/shop/events", {"type": "fanout", "durable": True}),
    Step("PUT", "exchanges/missing/events", {"type": "direct"}),
    Step("PUT", "queues/shop/orders", {"durable": True, "arguments": {"x-queue-type": "quorum"}}),
    Step("PUT", "queues/shop/mail", {"durable": True, "arguments": {"x-message-ttl": 3_600_000}}),
    Step("PUT", "queues/shop/log", {"durable": True, "arguments": {"x-queue-type": "stream"}}),
    Step("PUT", "queues/shop/transient", {}),
    Step("PUT", "queues/shop/transient", {}),
    Step("PUT", "queues/shop/transient", {"durable": True}),
    Step("PUT", "queues/shop/forbidden", {}, "watcher"),
    *(
        Step("POST", f"bindings/shop/e/events/q/{queue}", {"routing_key": "key"})
        for queue in ("orders", "mail", "log")
    ),
    Step("POST", "bindings/shop/e/amq.headers/e/events", {"routing_key": "a b", "arguments": {"kind": 1}}),
    Step("POST", "bindings/shop/e/events/q/missing", {}),
    Step("POST", "exchanges/shop/events/publish", _MESSAGE | {"properties": _PROPERTIES}),
    Step("POST", "exchanges/shop/events/publish", _MESSAGE),
    Step("POST", "exchanges/shop/amq.default/publish", _MESSAGE),
    Step("POST", "exchanges/shop/missing/publish", _MESSAGE),
    Step("POST", "queues/shop/mail/get", _GET),
    Step("POST", "queues/shop/transient/get", _GET),
    Step("POST", "queues/shop/missing/get", _GET),
    Step("POST", "queues/shop/mail/actions", {"action": "sync"}),
    Step("POST", "definitions", {"queues": [_IMPORT | {"vhost": "shop"}]}),
    Step("POST", "all-configuration", {"queues": [_IMPORT | {"vhost": "shop"}]}),
    Step("POST", "definitions/shop", {"queues": [_IMPORT]}),
    Step("POST", "queues/quorum/shop/orders/replicas/add", {"node": "$node"}),
    Step("POST", "queues/quorum/replicas/on/$node/grow", _GROWTH),
    Step("POST", "rebalance/queues"),
    Step("PUT", "stream/super-streams/shop/invoices", {"partitions": 1}),
    Step("PUT", "traces/shop/all", {"format": "text", "pattern": "#"}),
)

_READ_PATHS: Final = f"""
    overview overview?disable_stats=true overview?lengths_age=60&lengths_incr=5 cluster-name whoami version auth
    auth/hash_password/secret extensions feature-flags deprecated-features deprecated-features/used
    nodes nodes/$node nodes/$node/memory nodes/$node/memory/relative nodes/missing
    definitions all-configuration definitions/shop definitions/missing
    vhosts vhosts?page=1 vhosts/shop vhosts/missing vhost-limits vhost-limits/shop
    vhosts/shop/permissions vhosts/shop/topic-permissions vhosts/shop/connections vhosts/shop/channels
    users users?page=1 users/app users/missing users/without-permissions user-limits user-limits/app
    users/app/permissions users/app/topic-permissions permissions permissions/shop/app permissions/shop/watcher
    topic-permissions topic-permissions/shop/app topic-permissions/shop/app/amq.topic
    policies policies/shop policies/shop/limit policies/shop/missing
    operator-policies operator-policies/shop operator-policies/shop/cap
    parameters parameters/vhost-limits parameters/vhost-limits/shop parameters/vhost-limits/shop/limits
    global-parameters global-parameters/region global-parameters/missing
    exchanges exchanges/shop exchanges/shop?page=1&name=events exchanges/shop/events exchanges/shop/amq.default
    exchanges/missing exchanges/shop/missing
    exchanges/shop/events/bindings/source exchanges/shop/events/bindings/destination
    bindings bindings/shop bindings/shop/e/events/q/orders bindings/shop/e/events/q/orders/key
    bindings/shop/e/events/q/orders/missing
    queues queues/ queues/detailed queues/shop queues/missing queues/shop?columns=name,message_stats.publish
    queues/shop?page=1&page_size=2&name=^o&use_regex=true queues/shop?page=9 queues/shop?page=0
    queues/shop?disable_stats=true&enable_queue_totals=true
    queues/shop/orders queues/shop/mail queues/shop/log queues/shop/private queues/shop/missing
    queues/shop/orders/bindings queues/quorum/shop/orders/status aliveness-test/shop aliveness-test/missing
    connections connections?page=1 connections/$connection connections/missing connections/username/app
    connections/$connection/channels channels channels/$channel channels/missing consumers consumers/shop
    health/checks/alarms health/checks/local-alarms health/checks/port-listener/$port health/checks/port-listener/1
    health/checks/protocol-listener/amqp health/checks/protocol-listener/stomp
    health/checks/certificate-expiration/1/days health/checks/certificate-expiration/1/ages
    health/checks/is-in-service health/checks/below-node-connection-limit health/checks/ready-to-serve-clients
    health/checks/virtual-hosts health/checks/node-is-quorum-critical
    health/checks/metadata-store/initialized health/checks/metadata-store/initialized/with-data
    {_LEADERLESS}/all-vhosts {_LEADERLESS}/all-vhosts/pattern/o
    {_LEADERLESS}/vhost/shop {_LEADERLESS}/vhost/shop/pattern/o
    healthchecks/node healthchecks/node/$node
    federation-links federation-links/shop shovels shovels/shop traces trace-files
    federation-links/state/down federation-links/shop/state/down
    stream/connections stream/connections/shop stream/consumers stream/consumers/shop
    stream/publishers stream/publishers/shop stream/publishers/shop/log
"""
READS: Final = tuple(
    Step("GET", path, user=user) for path in _READ_PATHS.split() for user in ("guest", *USERS)
)

TEARDOWN: Final = (
    Step("PUT", "parameters/shovel/shop/mover", {"value": SHOVEL}, "planner"),
    Step("PUT", "parameters/shovel/shop/mover", {"value": SHOVEL | {"unknown": 1}}),
    Step("PUT", "parameters/shovel/shop/mover", {"value": SHOVEL}),
    Step("DELETE", "shovels/vhost/shop/mover"),
    # RabbitMQ finds a link only some time after it was defined.
    Step("GET", "shovels/vhost/shop/missing"),
    Step("DELETE", "shovels/vhost/shop/missing/restart"),
    Step("DELETE", "federation-links/vhost/shop/missing/$node/restart"),
    Step("DELETE", "connections/$connection", user="watcher"),
    Step("DELETE", "connections/$connection"),
    Step("DELETE", "connections/username/app"),
    Step("DELETE", "queues/quorum/shop/orders/replicas/delete", {"node": "$node"}),
    Step("DELETE", "queues/quorum/replicas/on/$node/shrink"),
    Step("DELETE", "queues/shop/mail?if-empty=true"),
    Step("DELETE", "exchanges/shop/events?if-unused=true"),
    Step("DELETE", "vhosts/shop"),
    Step("DELETE", "vhosts/shop/deletion/protection"),
    Step("POST", "users/bulk-delete", {"users": ["watcher"]}),
    # The second request of each pair finds nothing to delete.
    *(
        Step("DELETE", path)
        for path in (
            "bindings/shop/e/events/q/orders/key",
            "exchanges/shop/events",
            "queues/shop/mail/contents",
            "queues/shop/mail",
            "policies/shop/limit",
            "operator-policies/shop/cap",
            "parameters/vhost-limits/%2F/limits",
            "global-parameters/region",
            "vhost-limits/shop/max-queues",
            "user-limits/app/max-connections",
            "topic-permissions/shop/app/amq.topic",
            "topic-permissions/shop/planner",
            "permissions/shop/app",
            "users/app",
            "vhosts/shop",
        )
        for _ in range(2)
    ),
)


@contextmanager
def active_client(port: int) -> Iterator[None]:
    """Publish, consume and acknowledge messages as ``app``, and stay connected with unacknowledged ones."""
    credentials = pika.PlainCredentials("app", PASSWORD)
    parameters = pika.ConnectionParameters(
        "127.0.0.1", port, "shop", credentials, heartbeat=0, client_properties={"connection_name": "worker"}
    )
    connection = pika.BlockingConnection(parameters)
    try:
        channel = connection.channel()
        channel.confirm_delivery()
        channel.basic_qos(prefetch_count=1)
        channel.queue_declare("private", exclusive=True)
        channel.queue_bind("private", "events", "key")
        for _ in range(4):
            channel.basic_publish("events", "key", b"text")
        for queue in ("mail", "private"):
            channel.basic_get(queue, auto_ack=True)
            channel.basic_consume(queue, lambda *_: None)
        deliveries = channel.consume("orders")
        channel.basic_ack(next(deliveries)[0].delivery_tag)
        next(deliveries)
        yield
    finally:
        with suppress(pika.exceptions.AMQPConnectionError):  # The scenario closes it through the API.
            connection.close()
