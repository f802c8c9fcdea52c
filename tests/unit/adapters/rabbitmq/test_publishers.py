"""Publishers and unroutable rates from RabbitMQ's management API."""

from __future__ import annotations

from brokers.adapters.rabbitmq import responses
from brokers.adapters.rabbitmq.decoding import convert
from brokers.adapters.rabbitmq.management import Management
from brokers.adapters.rabbitmq.publishers import exchange_publishers, queue_publishers
from brokers.adapters.rabbitmq.rows import parse_rates
from tests.unit.adapters.rabbitmq.stub_api import FakeManagementApi

CHANNEL = {
    "channel_details": {"connection_name": "10.0.0.1:7 -> 10.0.0.2:5672", "node": "rabbit@a", "user": "app"},
    "stats": {"publish": 10, "publish_details": {"rate": 1.5}, "drop_unroutable": 2},
}


def serve(rates_mode: str) -> Management:
    answers = {
        "overview": {"rates_mode": rates_mode},
        "queues/%2F/orders": {"incoming": [{"exchange": {"name": ""}, "stats": {}}]},
        "exchanges/%2F/amq.default": {"name": "", "incoming": [CHANNEL, CHANNEL, {"channel_details": []}]},
    }
    return FakeManagementApi(answers).management


def test_channels_are_summed_by_connection() -> None:
    publishers = queue_publishers(serve("detailed"), ("/", "orders"))
    [row] = publishers.listing.rows
    assert row.peer == "10.0.0.1:7"
    assert row.published == 20
    assert row.publish_rate == 3.0
    assert row.unroutable == 4
    assert publishers.is_approximate


def test_basic_rates_mode_is_explained() -> None:
    assert "rates_mode = detailed" in exchange_publishers(serve("basic"), "/", "").caveat


def test_unroutable_rate_includes_dropped_and_returned_messages() -> None:
    stats = {"drop_unroutable_details": {"rate": 2.0}, "return_unroutable_details": {"rate": 0.5}}
    assert parse_rates(convert({"message_stats": stats}, responses.Overview))["unroutable_rate"] == 2.5
