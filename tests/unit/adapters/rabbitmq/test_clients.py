"""Connection, channel and consumer statistics derived from RabbitMQ's per-channel counters."""

from __future__ import annotations

import time
from datetime import UTC, datetime
from typing import Any

import pytest

from brokers.adapters.listing import Query
from brokers.adapters.rabbitmq.clients import RabbitMQClients
from brokers.domain.errors import NotFound
from tests.unit.adapters.rabbitmq.api_responses import shop_cluster
from tests.unit.adapters.rabbitmq.stub_api import NOT_FOUND_RESPONSE, FakeManagementApi

CONNECTION_NAME = "10.0.0.9:4000 -> 10.0.0.1:5672"
CHANNEL_DETAILS = {
    "connection_name": CONNECTION_NAME,
    "name": f"{CONNECTION_NAME} (1)",
    "node": "rabbit@a",
    "peer_host": "10.0.0.9",
    "peer_port": 4000,
}


def channel(number: int, consumers: int, **overrides: Any) -> dict[str, Any]:
    details = {"name": CONNECTION_NAME, "peer_host": "10.0.0.9", "peer_port": 4000}
    stats = {"ack": 3, "ack_details": {"rate": 1.5}, "deliver_get_details": {"rate": 2.0}}
    row = {
        "number": number,
        "node": "rabbit@a",
        "vhost": "/",
        "connection_details": details,
        "message_stats": stats,
    }
    return {**row, "consumer_count": consumers, "messages_unacknowledged": 5, **overrides}


def consumer(number: int, tag: str, **overrides: Any) -> dict[str, Any]:
    details = {**CHANNEL_DETAILS, "number": number}
    return {
        "consumer_tag": tag,
        "queue": {"vhost": "/", "name": "orders"},
        "channel_details": details,
        **overrides,
    }


@pytest.fixture
def api() -> FakeManagementApi:
    fake_api = shop_cluster()
    since = datetime.fromtimestamp(time.time() - 90, UTC).isoformat(timespec="milliseconds")
    client = {"connection_name": "worker", "product": "pika"}
    fake_api.answers["connections"] = [
        {
            "name": CONNECTION_NAME,
            "node": "rabbit@a",
            "vhost": "/",
            "connected_at": 5000,
            "client_properties": client,
        }
    ]
    fake_api.answers["channels"] = [channel(1, 1, idle_since=since), channel(2, 2)]
    fake_api.answers["consumers"] = [
        consumer(1, "a", prefetch_count=5),
        consumer(2, "b"),
        consumer(2, "c", ack_required=False),
    ]
    return fake_api


def test_connection_sums_its_channel_statistics(api: FakeManagementApi) -> None:
    [connection] = RabbitMQClients(api.management).connections().rows
    assert connection.id == CONNECTION_NAME
    assert connection.name == "worker"
    assert connection.product == "pika"
    assert connection.connected_at == 5
    assert connection.consumers == 3
    assert connection.unacked == 10
    assert connection.ack_rate == 3.0
    assert connection.deliver_rate == 4.0


def test_sole_consumer_on_channel_gets_channel_statistics(api: FakeManagementApi) -> None:
    alone, shared, auto_ack = RabbitMQClients(api.management).consumers(Query(sort="tag")).rows
    assert alone.name == "worker"
    assert alone.peer == "10.0.0.9:4000"
    assert alone.outstanding == 5
    assert alone.ack_rate == 1.5
    assert alone.full
    assert alone.state == "stuck"
    assert shared.outstanding is None
    assert shared.ack_rate is None
    assert not shared.full
    assert shared.state == "working"
    assert auto_ack.no_ack is True
    assert auto_ack.outstanding == 0
    assert auto_ack.oldest_age is None


@pytest.mark.parametrize(("release", "encoding"), [("3.10.8", "utf-8"), ("4.0.5", "latin-1")])
def test_close_reason_is_sent_to_client(api: FakeManagementApi, release: str, encoding: str) -> None:
    api.answers["overview"] = {"rabbitmq_version": release}
    api.answers["connections/nobody"] = NOT_FOUND_RESPONSE
    clients = RabbitMQClients(api.management)
    with pytest.raises(NotFound, match="the object does not exist"):
        clients.close("nobody", "too\r\nmany é")
    assert api.changes() == [("DELETE", "connections/nobody", None)]
    assert api.headers["X-Reason"].encode("latin-1").decode(encoding) == "too many é"
