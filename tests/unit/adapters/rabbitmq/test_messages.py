"""Peeking at a RabbitMQ queue never loses a message and returns the common message format."""

from __future__ import annotations

import base64
from typing import Any

import pytest

from brokers.adapters.interfaces.messages import BrowseRefused
from brokers.adapters.interfaces.topology import PolicyRow
from brokers.adapters.rabbitmq import responses
from brokers.adapters.rabbitmq.browse import delivery_limit
from brokers.adapters.rabbitmq.decoding import convert
from brokers.adapters.rabbitmq.messages import RabbitMQMessages
from brokers.domain.errors import RequestRejected, TemporarilyUnavailable
from tests.unit.adapters.rabbitmq.api_responses import as_queue
from tests.unit.adapters.rabbitmq.stub_api import FakeManagementApi, exchange, policy, queue, vhost

ORDERS = ("/", "orders")


def as_policies(rows: object) -> list[PolicyRow]:
    return [row.to_row() for row in convert(rows, list[responses.Policy])]


def make_api(
    version: str, deliveries: int = 0, body: str = "héllo", truncate_at: int = 9, **queue_fields: Any
) -> FakeManagementApi:
    """Return a fake API for a queue with one message that was delivered ``deliveries`` times."""
    raw = body.encode()
    message = {
        "payload": base64.b64encode(raw[:truncate_at]).decode(),
        "payload_bytes": len(raw),
        "message_count": 3,
        "redelivered": bool(deliveries),
        "exchange": "",
        "routing_key": "orders",
        "properties": {"headers": {"x-delivery-count": deliveries}, "content_type": "text/plain"},
    }
    return FakeManagementApi(
        {
            "overview": {"rabbitmq_version": version, "cluster_name": "c"},
            "queues/%2F/orders": queue("orders", **queue_fields),
            "queues/%2F/orders/get": [message],
            **vhost(
                exchanges=[exchange("dead", "fanout")],
                queues=[queue("orders"), queue("work", arguments={"x-dead-letter-exchange": "dead"})],
                bindings=[],
            ),
        }
    )


def test_peeked_message_uses_the_common_format() -> None:
    page = RabbitMQMessages(make_api("3.13.7", truncate_at=2).management).peek(ORDERS, count=1)
    assert page.next_position == 1
    assert page.end == 4
    (message,) = page.messages
    # Truncation split the second character. The complete characters are still returned as text.
    assert message["payload"] == "h"
    assert message["payload_encoding"] == "string"
    assert message["truncated"] is True
    assert message["properties"] == {"content_type": "text/plain"}


@pytest.mark.parametrize(
    ("version", "argument", "by_policy", "limit"),
    [
        ("3.13.7", None, None, None),
        ("3.13.7", 5, 3, 3),
        ("3.13.7", -1, None, 0),
        ("4.0.1", None, None, 20),
        ("4.0.1", -1, None, None),
        ("4.0.1", 5, -1, 5),
    ],
)
def test_delivery_limit_follows_rabbitmq_version(
    version: str, argument: int | None, by_policy: int | None, limit: int | None
) -> None:
    arguments = {} if argument is None else {"x-delivery-limit": argument}
    policies = [] if by_policy is None else [policy("p", "", delivery_limit=by_policy)]
    row = queue("q", arguments=arguments)
    assert delivery_limit(as_queue(row), as_policies(policies), tuple(map(int, version.split(".")))) == limit


def test_lower_limit_wins_between_equal_priority_policies() -> None:
    row = queue("q")
    unlimited = policy("a", "", delivery_limit=-1)
    strict = policy("b", "", delivery_limit=3)
    assert delivery_limit(as_queue(row), as_policies([unlimited, strict]), (4, 0)) == 3, (
        "RabbitMQ may apply any policy of equal priority"
    )


def test_a_policy_that_quorum_queues_skip_does_not_raise_the_limit() -> None:
    skipped = policy("a", "", delivery_limit=-1, queue_mode="lazy")
    assert delivery_limit(as_queue(queue("q")), as_policies([skipped]), (4, 2)) == 20


@pytest.mark.parametrize("version", ["3.10.8", "4.2.5", "4.3.0"])
@pytest.mark.parametrize("limit", [0, 20, 999_999])
def test_no_message_is_fetched_from_a_queue_with_a_reachable_delivery_limit(version: str, limit: int) -> None:
    canned = make_api(version, arguments={"x-delivery-limit": limit})
    with pytest.raises(BrowseRefused, match="x-delivery-limit argument") as refusal:
        RabbitMQMessages(canned.management).peek(ORDERS)
    assert canned.changes() == []
    assert refusal.value.remedy == {}


@pytest.mark.parametrize(
    ("arguments", "operator_limit", "does_policy_help"),
    [({}, None, True), ({"x-delivery-limit": -1}, None, True), ({}, 50, False), ({}, -1, True)],
)
def test_a_policy_is_offered_only_if_it_makes_viewing_safe(
    arguments: dict[str, int], operator_limit: int | None, does_policy_help: bool
) -> None:
    canned = make_api("4.2.5", arguments=arguments)
    canned.answers["policies/%2F"] = [policy("p", "", delivery_limit=5)]
    if operator_limit is not None:
        canned.answers["operator-policies/%2F"] = [policy("o", "", delivery_limit=operator_limit)]
    with pytest.raises(BrowseRefused) as refusal:
        RabbitMQMessages(canned.management).peek(ORDERS)
    assert bool(refusal.value.remedy) == does_policy_help


def test_viewing_waits_until_the_queue_reports_the_raised_limit() -> None:
    canned = make_api("4.2.5", delivery_limit=20)
    canned.answers["policies/%2F"] = [policy("p", "", delivery_limit=-1)]
    with pytest.raises(TemporarilyUnavailable, match="still reports a delivery limit of 20"):
        RabbitMQMessages(canned.management).peek(ORDERS)
    canned.answers["queues/%2F/orders"]["delivery_limit"] = "unlimited"
    assert RabbitMQMessages(canned.management).peek(ORDERS).messages


def test_messages_are_not_withheld_from_the_consumers_of_a_drop_head_queue() -> None:
    canned = make_api("4.2.5", type="classic", consumers=1, arguments={"x-max-length": 5})
    canned.answers |= {"policies": [], "operator-policies": []}
    with pytest.raises(BrowseRefused, match="drops its oldest messages"):
        RabbitMQMessages(canned.management).peek(ORDERS)
    canned.answers["queues/%2F/orders"]["arguments"]["x-overflow"] = "reject-publish"
    assert RabbitMQMessages(canned.management).peek(ORDERS).messages


def test_body_request_is_refused_when_it_would_fetch_too_much_data() -> None:
    large = make_api("3.13.7", messages=100, message_bytes=100 << 20)
    with pytest.raises(RequestRejected, match="message number 50 .* 51 MiB"):
        next(RabbitMQMessages(large.management).body(ORDERS, 50))
    assert large.changes() == []


def test_peeking_at_stream_is_refused() -> None:
    with pytest.raises(RequestRejected, match="View the stream's history"):
        RabbitMQMessages(make_api("4.0.0", type="stream").management).peek(ORDERS)
