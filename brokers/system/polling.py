"""The interval for polling work whose duration is unknown."""

from __future__ import annotations

import time
from typing import Final

MIN_INTERVAL_S: Final = 0.02
BACKOFF_RATIO: Final = 0.2


def poll_interval(started_at: float, max_interval_s: float) -> float:
    """Return the seconds until the next poll of work that started at the monotonic time ``started_at``.

    The interval grows with the elapsed time, so a quick result is seen quickly, and a slow one costs few polls.
    """
    return min(max_interval_s, max(MIN_INTERVAL_S, BACKOFF_RATIO * (time.monotonic() - started_at)))
