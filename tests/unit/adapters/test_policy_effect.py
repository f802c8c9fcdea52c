"""Predicting the messages that a new policy would remove from existing queues."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import replace

import pytest

from brokers.adapters.interfaces.topology import PolicyRow
from brokers.adapters.policy_effect import PredictedLoss, matching_queues, predict_losses
from brokers.adapters.policy_matching import PolicyMatcher
from brokers.adapters.rabbitmq.policy_resolution import RabbitMQPolicyMatcher
from brokers.domain.types import Queue

ORDERS = Queue("/", "orders", messages=5600, ready=5500, unacked=100, bytes=1_100_000, oldest_age=120.0)


def lost(queue: Queue, definition: Mapping[str, object], *before: PolicyRow) -> list[PredictedLoss]:
    return predict_losses(
        PolicyMatcher(),
        [queue],
        before,
        [*before, PolicyRow("new", "^orders$", vhost="/", priority=5, definition=definition)],
    )


@pytest.mark.parametrize(
    ("definition", "expected"),
    [
        ({"max-length": 1000}, PredictedLoss(ORDERS, dropped=4500)),
        ({"max-length-bytes": 110_000}, PredictedLoss(ORDERS, dropped=4950)),
        ({"max-length": 1000, "max-length-bytes": 110_000}, PredictedLoss(ORDERS, dropped=4950)),
        ({"message-ttl": 60_000}, PredictedLoss(ORDERS, expired=5500)),
        ({"expires": 60_000}, PredictedLoss(ORDERS, unused_for=60.0)),
        (
            {"max-length": 1000, "dead-letter-exchange": "dead"},
            PredictedLoss(ORDERS, dropped=4500, dead_lettered=True),
        ),
    ],
)
def test_messages_beyond_new_limit_are_counted(
    definition: Mapping[str, object], expected: PredictedLoss
) -> None:
    assert lost(ORDERS, definition) == [expected]


@pytest.mark.parametrize(
    "definition",
    [
        {"max-length": 10_000, "max-length-bytes": 2_000_000, "message-ttl": 600_000},
        {"max-length": 1000, "overflow": "reject-publish"},
        {"delivery-limit": 3},
    ],
)
def test_harmless_policy_predicts_no_loss(definition: Mapping[str, object]) -> None:
    assert lost(ORDERS, definition) == []


def test_queue_with_consumers_does_not_expire() -> None:
    assert lost(replace(ORDERS, consumers=1), {"expires": 60_000}) == []


def test_only_the_effective_policy_counts() -> None:
    assert lost(ORDERS, {"max-length": 1000}, PolicyRow("stronger", ".*", vhost="/", priority=9)) == []
    operator_policy = PolicyRow("bound", ".*", vhost="/", definition={"max-length": 500}, operator=True)
    assert lost(ORDERS, {"max-length": 1000}, operator_policy) == []


def test_stream_loses_messages_beyond_max_size_and_age() -> None:
    stream = replace(ORDERS, type="stream", messages=5_500, ready=None, unacked=0)
    assert lost(stream, {"max-length-bytes": 550_000}) == [PredictedLoss(stream, dropped=2750)]
    assert lost(stream, {"max-age": "1m"}) == [PredictedLoss(stream, expired=5500)]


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
        assert sum(loss.dropped for loss in predict_losses(matcher, [ORDERS], before, after)) == dropped
