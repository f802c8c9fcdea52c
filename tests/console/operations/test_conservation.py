"""The preflight check and the reconciliation of operations that carry messages."""

from __future__ import annotations

from typing import Any

import pytest

from brokers.adapters.interfaces.topology import PolicyRow
from brokers.adapters.queue_behavior import QueueBehavior
from brokers.adapters.rabbitmq.policies import resolve_queue_behavior
from brokers.domain.types import Queue
from brokers.framework.operations.conservation import CountComparison, Transfer, preflight, reconcile
from brokers.framework.operations.risks import risks_of


def queue(type: str = "classic", present: int | None = 0, **arguments: Any) -> Queue:
    named = {f"x-{name.replace('_', '-')}": value for name, value in arguments.items()}
    return Queue("/", "orders", type, arguments=named, messages=present, bytes=present and 10 * present)


def behavior(subject: Queue, *policies: PolicyRow, release: str = "4.2.5") -> QueueBehavior:
    return resolve_queue_behavior(release, subject, policies)


def risk_types(destination: Queue, source: Queue | None = None, **fields: Any) -> list[str]:
    fields = {"messages": 100, "bytes": 1000, "priorities": frozenset({None}), **fields}
    transfer = Transfer(destination, behavior(destination), source=behavior(source or queue()), **fields)
    return [risk.type for risk in risks_of(preflight(transfer))]


@pytest.mark.parametrize(
    "destination",
    [
        queue(),
        queue("quorum"),
        queue("stream"),
        queue(max_length=100),
        queue(max_length_bytes=1000),
        queue(max_length=1, overflow="reject-publish"),
        queue("quorum", delivery_limit=1, dead_letter_exchange="dead"),
    ],
)
def test_safe_destinations_have_no_risk(destination: Queue) -> None:
    assert risk_types(destination) == []


@pytest.mark.parametrize(
    "destination",
    [
        queue(max_length=99),
        queue(present=1, max_length=100),
        queue(present=None, max_length=1_000_000),
        queue(max_length_bytes=999),
        queue("stream", max_length_bytes=999),
        queue("stream", max_age="1h"),
        queue("quorum", max_length=1, overflow="reject-publish-dlx"),
        queue(message_ttl=60_000),
        queue(expires=60_000),
        queue("quorum", delivery_limit=1),
    ],
)
def test_destinations_that_can_lose_messages(destination: Queue) -> None:
    assert risk_types(destination) == ["loss"]


def test_an_unknown_number_of_messages_exceeds_every_limit() -> None:
    assert risk_types(queue(max_length=1_000_000), messages=None) == ["loss"]


def test_a_ttl_is_a_risk_only_if_it_is_shorter_than_the_sources() -> None:
    assert risk_types(queue(message_ttl=1000), queue(message_ttl=1000)) == []
    assert risk_types(queue(message_ttl=999), queue(message_ttl=1000)) == ["loss"]


def test_rejected_messages_use_up_the_sources_delivery_limit() -> None:
    full = queue(max_length=1, overflow="reject-publish")
    assert risk_types(full, queue("quorum"), requeues_rejected=True) == ["loss"]
    assert risk_types(full, queue("quorum", delivery_limit=-1), requeues_rejected=True) == []


def test_a_retried_message_can_be_overtaken() -> None:
    assert risk_types(queue(max_length=1, overflow="reject-publish"), retries_rejected=True) == ["reordering"]


def test_dead_letters_need_an_exchange_at_the_destination() -> None:
    source = queue(message_ttl=1000, dead_letter_exchange="dead")
    assert risk_types(source, source, lacks_dead_letter_exchange=True) == ["loss"]
    assert risk_types(queue(message_ttl=1000), source) == ["loss"]


def test_converted_messages_are_an_alteration() -> None:
    assert risk_types(queue(), converted=1) == ["alteration"]


@pytest.mark.parametrize(
    ("destination", "priorities", "expected"),
    [
        (queue("quorum"), {None, 0, 4}, []),
        (queue("quorum"), {5, 9}, []),
        (queue("quorum"), {4, 5}, ["reordering"]),
        (queue("quorum"), None, ["reordering"]),
        (queue(max_priority=2), {2, 9}, []),
        (queue(max_priority=2), {1, 2}, ["reordering"]),
        (queue(), {1, 9}, []),
    ],
)
def test_priorities(destination: Queue, priorities: set[int | None] | None, expected: list[str]) -> None:
    assert risk_types(destination, priorities=priorities and frozenset(priorities)) == expected


def test_the_stricter_of_argument_policy_and_operator_policy_applies() -> None:
    regular = PolicyRow("regular", ".*", "queues", 0, {"max-length": 500, "message-ttl": 5}, vhost="/")
    operator = PolicyRow("cap", ".*", "queues", 0, {"max-length": 100}, vhost="/", operator=True)
    elsewhere = PolicyRow("cap", ".*", "queues", 9, {"max-length": 1}, vhost="other")
    settings = behavior(queue(max_length=1000), regular, operator, elsewhere).settings
    assert settings.max_length == 100
    assert settings.ttl == 5


def test_quorum_queues_of_rabbitmq_3_are_fifo_and_have_no_default_delivery_limit() -> None:
    assert behavior(queue("quorum"), release="3.10.8").priorities == behavior(queue()).priorities
    assert behavior(queue("quorum"), release="3.10.8").settings.delivery_limit is None


def test_reconciliation() -> None:
    assert list(reconcile(CountComparison("orders", 1000, 1000))) == []
    assert list(reconcile(CountComparison("orders", 1000, 100))) == [
        "orders: 900 of 1,000 messages are missing."
    ]
    assert "could not be counted" in next(reconcile(CountComparison("orders", 1000, None)))
