"""Rounds ages alike in the broker's statistics and on pages, so that they can be compared."""

from __future__ import annotations

from typing import Final

AGE_RESOLUTIONS: Final = ((1.0, 0.1), (5.0, 1.0), (60.0, 5.0), (86_400.0, 60.0))
"""Pairs of (age limit, resolution) in seconds. From one minute on, the resolution is the smallest unit shown."""


def age_resolution(seconds: float) -> float:
    """Return the rounding step in seconds for a message age or replica lag.

    The step grows with the age, so that the statistics of an idle queue rarely change.
    """
    return next((step for limit, step in AGE_RESOLUTIONS if seconds < limit), 3600.0)


def round_age(seconds: float) -> float:
    """Round a message age or replica lag in seconds down to a multiple of ``age_resolution``."""
    size = age_resolution(seconds)
    return round(seconds // size * size, 1)
