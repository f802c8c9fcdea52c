"""Sample RabbitMQ management API responses, with statistics, from a running cluster."""

from __future__ import annotations

from typing import Any

from brokers.adapters.rabbitmq import responses
from brokers.adapters.rabbitmq.decoding import convert
from tests.unit.adapters.rabbitmq.stub_api import FakeManagementApi

Row = dict[str, Any]


def shop_cluster() -> FakeManagementApi:
    """Return a fake API for a three-node cluster with one node down and one queue."""
    return FakeManagementApi(
        {
            "overview": {
                "cluster_name": "shop",
                "node": "rabbit@a",
                "rabbitmq_version": "3.10.8",
                "listeners": [
                    {"node": "rabbit@a", "protocol": "clustering", "ip_address": "::", "port": 25672},
                    {"node": "rabbit@a", "protocol": "amqp", "ip_address": "::", "port": 5672},
                    {"node": "rabbit@a", "protocol": "amqp/ssl", "ip_address": "10.0.0.1", "port": 5671},
                    {"node": "rabbit@b", "protocol": "amqp", "ip_address": "::", "port": 5672},
                ],
            },
            "nodes": [node("rabbit@a"), node("rabbit@b"), node("rabbit@c", running=False)],
            "queues": [queue("orders")],
            "connections": [{"node": "rabbit@a"}, {"node": "rabbit@a"}],
        }
    )


def as_queue(row: Row) -> responses.Queue:
    return convert(row, responses.Queue)


def node(name: str, **overrides: Any) -> Row:
    """Return a row of ``/api/nodes``."""
    return {
        "name": name,
        "running": True,
        "os_pid": "7",
        "uptime": 5000,
        "mem_used": 100,
        "mem_limit": 400,
        "mem_alarm": False,
        "disk_free": 1000,
        "disk_free_limit": 50,
        "disk_free_alarm": False,
        "fd_used": 40,
        "fd_total": 1024,
        "applications": [{"name": "rabbit", "version": "3.10.8"}, {"name": "ra", "version": "2.2.0"}],
        "connection_created": 9,
        **overrides,
    }


def queue(name: str, **overrides: Any) -> Row:
    """Return the ``/api/queues`` row of a quorum queue with three replicas."""
    members = ["rabbit@a", "rabbit@b", "rabbit@c"]
    return {
        "vhost": "/",
        "name": name,
        "type": "quorum",
        "durable": True,
        "exclusive": False,
        "auto_delete": False,
        "arguments": {"x-queue-type": "quorum"},
        "state": "running",
        "leader": "rabbit@b",
        "members": members,
        "online": members[:2],
        "messages": 9,
        "messages_ready": 7,
        "messages_unacknowledged": 2,
        "message_bytes": 90,
        "consumers": 1,
        "consumer_utilisation": 0.5,
        "policy": None,
        "operator_policy": None,
        "effective_policy_definition": {},
        "message_stats": {
            "publish": 20,
            "publish_details": {"rate": 2.5},
            "deliver_get_details": {"rate": 1.0},
        },
        **overrides,
    }


def classic(name: str, **overrides: Any) -> Row:
    """Return the ``/api/queues`` row of a classic queue."""
    row = queue(name, type="classic", arguments={}, node="rabbit@a", head_message_timestamp=None)
    return {
        field: value for field, value in row.items() if field not in ("leader", "members", "online")
    } | overrides
