"""Assertions about the plans of operations."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

if TYPE_CHECKING:
    from brokers.framework.operations.base import Plan


def refusal_of(plan: Plan[Any]) -> str:
    """Return the reason why ``plan`` is refused. Fail the test if it is not."""
    assert plan.refusal is not None, f"the plan is not refused: {plan.lines}"
    return plan.refusal
