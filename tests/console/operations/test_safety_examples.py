"""The examples and the rules of ``tests/cluster/operation_safety``, checked without a cluster."""

from __future__ import annotations

from collections import Counter
from typing import Any, Final

import pytest

from brokers.framework.operations import OPERATION_TYPES
from brokers.models import Operation
from tests.cluster.operation_safety.examples import CLUSTER_EXAMPLES, VHOST_EXAMPLES, Example
from tests.cluster.operation_safety.inventory import Item
from tests.cluster.operation_safety.rules import FULL_AUTHORITY, Attempt, find_violations

EFFECT: Final = {
    "action": "delete",
    "kind": "message",
    "subject": {"vhost": "purge", "name": "orders"},
    "count": 3,
    "accuracy": "exact",
}


def test_every_operation_type_has_an_example() -> None:
    examples = (*VHOST_EXAMPLES, *CLUSTER_EXAMPLES)
    assert {example.type for example in examples} == {
        Operation.type_name_of(name) for name in OPERATION_TYPES
    }
    assert len({example.name for example in examples}) == len(examples)


@pytest.mark.parametrize(
    ("token", "changes", "is_allowed"),
    [
        (FULL_AUTHORITY, {}, True),
        (FULL_AUTHORITY, {"count": None, "accuracy": "unknown"}, True),
        ("admin", {}, False),
        (FULL_AUTHORITY, {"count": 2}, False),
        (FULL_AUTHORITY, {"count": 0, "accuracy": "estimated"}, False),
        (FULL_AUTHORITY, {"action": "move"}, False),
        (FULL_AUTHORITY, {"kind": "queue"}, False),
        (FULL_AUTHORITY, {"subject": {"vhost": "purge", "name": "invoices"}}, False),
    ],
)
def test_a_loss_needs_authority_and_a_matching_effect(
    token: str, changes: dict[str, Any], is_allowed: bool
) -> None:
    attempt = Attempt(Example("purge"), token, pk=1, effects=[EFFECT | changes])
    assert any(find_violations(Counter({Item("message", "purge", "orders"): 3}), [attempt])) != is_allowed
