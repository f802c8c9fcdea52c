"""Policy prediction, queue sizes and the comparison of a destination's depth before and after a transfer."""

from __future__ import annotations

from dataclasses import replace
from typing import Any

import pytest

from brokers.adapters.interfaces.topology import Overflow, PolicyRow
from brokers.adapters.rabbitmq import responses
from brokers.adapters.rabbitmq.browse import delivery_limit
from brokers.adapters.rabbitmq.policies import resolve_queue_behavior
from brokers.domain.types import Queue, QueueCounter
from brokers.framework.operations import OPERATION_TYPES
from brokers.framework.operations.conservation import (
    Transfer,
    baseline_of,
    compare_destination_depth,
    preflight,
    reconcile,
)
from brokers.framework.permissions.authorization import READ
from brokers.models import Cluster
from tests.console.operations.test_conservation import behavior, queue

DAY_MS = 86_400_000
EXACT_COUNTERS: dict[QueueCounter, int] = {"delivered": 3, "expired": 0}


def policy(pattern: str, definition: dict[str, object], priority: int = 0) -> PolicyRow:
    return PolicyRow(pattern, pattern, "queues", priority, definition, vhost="/")


def test_tied_policies_combine_to_the_strictest_behavior() -> None:
    rejecting = policy("^o", {"max-length": 10, "overflow": "reject-publish", "dead-letter-exchange": "dead"})
    dropping = policy("s$", {"max-length": 99, "message-ttl": 5})
    settings = behavior(queue(), rejecting, dropping, policy(".*", {"max-length": 1}, -1)).settings
    assert settings.max_length == 10
    assert settings.ttl == 5
    assert settings.dead_letter_exchange is None
    assert settings.overflow is Overflow.DROP_HEAD


@pytest.mark.parametrize("pattern", [r"^\p{L}+$", r"\Qorders\E", "^[a-z]++$", r"^\p{L}", "(?>o)"])
def test_a_pattern_that_only_pcre_understands_may_or_may_not_match(pattern: str) -> None:
    assert behavior(queue(), policy(pattern, {"max-length": 10})).settings.max_length == 10
    lenient = policy(pattern, {"max-length": 99}, 1)
    assert behavior(queue(), lenient, policy(".*", {"max-length": 10})).settings.max_length == 10
    row = responses.DeclaredQueue(vhost="/", name="orders", type="quorum")
    policies = [policy(".*", {"delivery-limit": 10**9}), policy(pattern, {"delivery-limit": 2}, 1)]
    assert delivery_limit(row, policies, (4, 2)) == 2


def test_the_report_holds_unless_the_type_or_the_policies_are_about_to_change() -> None:
    report = responses.DeclaredQueue(
        vhost="/", name="orders", type="classic", effective_policy_definition={"max-length": 99}
    )
    tied = [policy("^o", {"max-length": 10}), policy("s$", {"max-length": 99})]

    def max_length(queue_type: str, *planned: PolicyRow) -> int | None:
        return resolve_queue_behavior("4.2.5", queue(queue_type), tied, report, planned).settings.max_length

    assert max_length("classic") == max_length("classic", policy("^other", {"max-length": 1})) == 99
    assert max_length("quorum") == 10
    assert max_length("classic", policy(".*", {"max-length": 1})) == 1


def test_a_size_is_unknown_when_the_statistics_describe_other_messages() -> None:
    destination = queue(present=1, max_length_bytes=10**6)
    assert [destination.with_counts(ready, 0).bytes for ready in (0, 1, 10)] == [0, 10, None]
    [risk] = preflight(Transfer(destination.with_counts(10, 0), behavior(destination), 1, 1))
    assert "its current size is not known" in risk.text


def problems(destination: Queue, depth: int, after: dict[str, Any] | None = None, **options: bool) -> str:
    """Reconcile 100 messages that were sent a minute ago to an empty queue, from a queue with the same TTL."""
    baseline = baseline_of(destination)
    baseline = replace(baseline, time=baseline.time - 60)
    current = replace(destination.with_counts(depth, 0), **(after or {}))
    transfer = Transfer(current, behavior(current), 100, 1000, behavior(destination))
    return " ".join(reconcile(compare_destination_depth(transfer, baseline, **options)))


def test_a_limit_that_the_preflight_did_not_know_is_reported_despite_a_long_ttl() -> None:
    after = {"arguments": {"x-max-length": 10, "x-message-ttl": DAY_MS}}
    for options in ({}, {"is_locked": True}):
        assert problems(queue(message_ttl=DAY_MS), 10, after, **options).endswith(
            "90 of 100 messages are missing."
        )


@pytest.mark.parametrize("destination", [queue(), queue(max_length=100), queue(message_ttl=DAY_MS)])
def test_a_shortfall_that_no_setting_explains_is_reported_only_if_consumers_are_excluded(
    destination: Queue,
) -> None:
    assert not problems(destination, 50)
    assert "50 of 100" in problems(destination, 50, is_locked=True)
    assert "50 of 100" in problems(replace(destination, counts=EXACT_COUNTERS), 50)
    assert not problems(replace(destination, counts=EXACT_COUNTERS), 50, {"term": 2})


@pytest.mark.parametrize("after", [{"consumers": 1}, {"counts": {"delivered": 90}}])
def test_consumed_messages_are_not_missing(after: dict[str, Any]) -> None:
    assert not problems(queue(max_length=10), 10, after)


def test_expired_messages_are_missing_only_if_the_ttl_is_new() -> None:
    assert not problems(queue(message_ttl=1000), 0, is_locked=True)
    assert "TTL: 1,000 ms" in problems(queue(), 0, {"arguments": {"x-message-ttl": 1000}})


@pytest.mark.parametrize("destination", [queue(max_length=60), queue(max_length_bytes=600)])
def test_an_ambiguous_shortfall_names_both_explanations(destination: Queue) -> None:
    problem = problems(destination, 50)
    assert all(part in problem for part in ("up to 50 of 100", "max-length", "consumed"))


@pytest.mark.parametrize("kind", ["convert-to-quorum", "move-queue", "move-vhost"])
def test_plans_that_inspect_messages_require_read_access(kind: str) -> None:
    params = {"queues": [["/", "orders"]], "vhost": "/", "name": "orders", "to_cluster": "other"}
    requirements = OPERATION_TYPES[kind].requirements(
        Cluster(slug="shop"), OPERATION_TYPES[kind].load(params)
    )
    assert any(required.permission == READ and not required.resource.cluster for required in requirements)
