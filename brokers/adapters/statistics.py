"""Arithmetic on statistics that can be unknown."""

from __future__ import annotations

from collections.abc import Iterable


def total[Number: (int, float)](values: Iterable[Number | None]) -> Number | None:
    """Return the sum of ``values``, or None if any of them is unknown."""
    result: Number = 0
    for value in values:
        if value is None:
            return None
        result += value
    return result
