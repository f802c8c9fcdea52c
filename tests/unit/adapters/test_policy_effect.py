"""Predicting the messages that a new policy would remove from existing queues."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import replace

import pytest

from brokers.adapters.interfaces.topology import PolicyRow
from brokers.adapters.policy_effect import matching_queues, predict_losses
from brokers.adapters.policy_matching import PolicyMatcher
from brokers.adapters.rabbitmq.policy_resolution import RabbitMQPolicyMatcher
from brokers.domain.counts import ZERO
from brokers.domain.types import Queue

ORDERS = Queue(
    "/",
    "orders",
    messages=5500,
    ready=5400,
    unacked=100,
    bytes=1_100_000,
    oldest_age=120.0,
    exact_counts="all",
)
REJECTS = {"overflow": "reject-publish"}


def route(vhost: str, exchange: str | None, key: str | None) -> list[str]:
    return [] if exchange == "nowhere" else ["orders.dead"]


def lost(
    queue: Queue, definition: Mapping[str, object], *before: PolicyRow, has_fixed_ttl: bool = True
) -> dict[str, int | None]:
    after = [*before, PolicyRow("new", "^orders$", vhost="/", priority=5, definition=definition)]
    losses = predict_losses(PolicyMatcher(), queue, before, after, route, has_fixed_ttl=has_fixed_ttl)
    return {key: count.value for key, count in losses.items()}


@pytest.mark.parametrize(
    ("before", "after", "expected"),
    [
        ({}, {"max-length": 1000}, {"max-length": 4500}),
        ({}, {"max-length-bytes": 110_000}, {"max-length-bytes": 4950}),
        ({}, {"message-ttl": 60_000}, {"message-ttl": None}),
        ({}, {"expires": 60_000}, {"expires": 5500}),
        ({}, {"delivery-limit": 3}, {"delivery-limit": 5500}),
        ({}, {"retention-ms": 1}, {"retention": None}),
        ({}, {"max-length": 1000, "dead-letter-exchange": "nowhere"}, {"max-length": 4500}),
        ({"max-length": 1000, "overflow": "reject-publish"}, {"max-length": 1000}, {"max-length": 4500}),
        ({"dead-letter-exchange": "dead"}, {"consumer-timeout": 60_000}, {"dead-letter-exchange": 5500}),
        ({"message-ttl": 9000}, {"message-ttl": 9000, "delivery-paused": True}, {"delivery-paused": None}),
        ({"message-ttl": 9000}, {"delivery-paused": True}, {"delivery-paused": None}),
        (
            {"dead-letter-exchange": "nowhere"},
            {"dead-letter-exchange": "nowhere", "delivery-limit": 0},
            {"delivery-limit": 5500},
        ),
        ({}, {"dead-letter-exchange": "dead", "delivery-limit": 3}, {}),
        ({}, {"message-ttl": 600_000}, {}),
        ({}, {"max-length": 1000, "overflow": "reject-publish"}, {}),
        ({}, {"dead-letter-exchange": "dead", "delivery-paused": True}, {}),
        ({"max-length": 10, "expires": 1000}, {"max-length": 20, "expires": 2000}, {}),
    ],
)
def test_effective_settings_are_compared(
    before: Mapping[str, object], after: Mapping[str, object], expected: Mapping[str, int | None]
) -> None:
    assert lost(ORDERS, after, PolicyRow("old", ".*", vhost="/", definition=before)) == expected


@pytest.mark.parametrize("key", ["max-length", "max-length-bytes", "message-ttl"])
def test_only_an_exact_count_shows_that_a_limit_is_harmless(key: str) -> None:
    empty = Queue("/", "orders")
    assert not lost(replace(empty, exact_counts="all"), {key: 10})
    assert lost(replace(empty, exact_counts="all"), {key: 0})
    assert lost(empty, {key: 10})
    assert lost(empty.without_counts(), {key: 10})


@pytest.mark.parametrize("extra", [{}, {"dead-letter-exchange": "dead"}])
@pytest.mark.parametrize("key", ["max-length", "max-length-bytes"])
def test_later_messages_can_push_a_backlog_out_at_any_limit(key: str, extra: Mapping[str, object]) -> None:
    assert lost(replace(ORDERS, consumers=1), {key: 2_000_000, **extra}) == {key: None}
    assert not lost(ORDERS, {key: 2_000_000, "overflow": "reject-publish", **extra})


def test_removing_the_dead_letter_exchange_of_an_empty_queue_is_a_risk() -> None:
    old = PolicyRow("old", ".*", vhost="/", definition={"dead-letter-exchange": "work", "message-ttl": 9000})
    assert lost(Queue("/", "orders", exact_counts="all"), {"message-ttl": 9000}, old) == {
        "dead-letter-exchange": None
    }


def test_any_new_ttl_endangers_the_backlog_during_an_upgrade() -> None:
    assert lost(ORDERS, {"message-ttl": 600_000}, has_fixed_ttl=False) == {"message-ttl": 5500}


def test_classic_queue_is_trimmed_although_it_rejects_publishes() -> None:
    assert lost(replace(ORDERS, type="classic"), {"max-length": 1000, "overflow": "reject-publish"})


def test_only_the_effective_policy_counts() -> None:
    assert lost(ORDERS, {"max-length": 1000}, PolicyRow("stronger", ".*", vhost="/", priority=9)) == {}
    operator_policy = PolicyRow("bound", ".*", vhost="/", definition={"max-length": 500}, operator=True)
    assert lost(ORDERS, {"max-length": 1000}, operator_policy) == {}


def test_stream_loses_messages_beyond_max_size_and_age() -> None:
    stream = replace(ORDERS, type="stream", messages=5_500, ready=None, unacked=0)
    assert lost(stream, {"max-length-bytes": 550_000}) == {"max-length-bytes": 2750}
    assert lost(stream, {"max-length-bytes": 2_000_000}) == {"max-length-bytes": None}
    assert not lost(stream, {"overflow": "drop-head"}, PolicyRow("old", ".*", vhost="/", definition=REJECTS))
    assert lost(stream, {"max-age": "1m"}) == {"max-age": 5500}


def test_policy_matches_by_queue_type_and_virtual_host() -> None:
    queues = [ORDERS, replace(ORDERS, vhost="other"), replace(ORDERS, type="classic"), Queue("/", "else")]
    assert matching_queues(PolicyMatcher(), PolicyRow("p", "^ord", "quorum_queues", vhost="/"), queues) == [
        ORDERS
    ]


@pytest.mark.parametrize(
    ("pattern", "priority", "keys", "embedded", "rabbitmq"),
    [
        ("^orders$", 1, {}, 4500, 4500),
        ("^orders$", 0, {}, 0, 4500),  # RabbitMQ may choose either policy of a tie.
        (r"^\p{L}+$", 1, {}, 0, 4500),  # Only PCRE understands the pattern.
        ("^orders$", 1, {"ha-mode": "all"}, 4500, 0),  # RabbitMQ ignores the policy for a quorum queue.
    ],
)
def test_prediction_follows_the_rules_of_the_broker(
    pattern: str, priority: int, keys: Mapping[str, object], embedded: int, rabbitmq: int
) -> None:
    before = [PolicyRow("a", ".*", vhost="/", definition={"delivery-limit": 5})]
    after = [
        *before,
        PolicyRow("b", pattern, vhost="/", priority=priority, definition={"max-length": 1000, **keys}),
    ]
    for matcher, dropped in ((PolicyMatcher(), embedded), (RabbitMQPolicyMatcher((4, 2)), rabbitmq)):
        assert predict_losses(matcher, ORDERS, before, after, route).get("max-length", ZERO).value == dropped
