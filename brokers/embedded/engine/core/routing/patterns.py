"""Applies AMQP's errors and the routing budget to the regular expressions of policies and permissions."""

from __future__ import annotations

from typing import Final

from brokers.embedded.engine.core.amqp import errors
from brokers.embedded.engine.core.routing.budget import WorkBudget
from brokers.text.patterns.regex import MAX_NAME_BYTES, PatternError, Regex

REGEX_STEPS_PER_BUDGET_STEP: Final = 3


def check_pattern(pattern: str) -> None:
    """Raise ``AmqpError`` 406 if ``pattern`` is invalid or too complex. Call this before storing a pattern."""
    try:
        Regex(pattern)
    except PatternError as error:
        raise errors.precondition_failed(f"invalid regular expression '{pattern:.100}': {error}") from error


def matches(regex: Regex, name: str, budget: WorkBudget | None = None) -> bool:
    """Return whether ``name`` matches. Raises ``WorkLimitExceeded`` if ``budget`` does not cover the work."""
    if budget is not None:
        name_bytes = len(name) if name.isascii() else MAX_NAME_BYTES
        budget.spend(regex.max_steps(name_bytes) // REGEX_STEPS_PER_BUDGET_STEP)
    return regex.search(name)
