"""Decides for each series of the soak test whether it is bounded."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from enum import StrEnum
from statistics import median
from typing import Final

from brokers.embedded.engine.log_files import MAX_ROTATED_FILES
from brokers.embedded.engine.storage.catalog import LogSettings
from brokers.embedded.engine.storage.deleted_files import MAX_DELETED_FILES
from brokers.embedded.supervisor.logs import MAX_FILE_BYTES

MIN_DURATION_S: Final = 16 * 60
"""Each quarter of the run must span two faults, and two lifetimes of the log's cache."""
MIN_SAMPLES_PER_QUARTER: Final = 10
MAX_LOG_SEGMENTS: Final = 6
"""The active and the preallocated segment, two that wait for snapshots, one of history, and one being compacted."""
MAX_SEGMENT_FILES: Final = 2 * (LogSettings().open_segments + 1) + MAX_DELETED_FILES
"""Two files for each cached segment and the active one, and the deleted files that are freed gradually."""
MAX_ACCELERATION: Final = 1.25
"""The factor by which the growth of data that is still retained may rise from one quarter to the next."""
DAY_S: Final = 86_400

Points = Sequence[tuple[float, float]]
"""The seconds since the start of the run, and the value."""


class Outcome(StrEnum):
    LEVEL = "levels off"
    WITHIN_BOUND = "within its bound"
    FILLING = "not judged: retention not reached"
    RESTARTED = "not judged: killed by the faults"
    TOO_SHORT = "**too short to judge**"
    GROWS = "**grows**"
    EXCEEDS_BOUND = "**exceeds its bound**"


FAILURES: Final = (Outcome.TOO_SHORT, Outcome.GROWS, Outcome.EXCEEDS_BOUND)


@dataclass(frozen=True, slots=True)
class Rule:
    """A series must stay below ``bound``, or else grow by at most ``tolerance`` in half of the run."""

    title: str
    tolerance: float = 0.0
    bound: float | None = None
    retention_s: float = 0.0
    """The time until the product starts to delete data. Until then, only accelerating growth is a failure."""


RULES: Final = {
    "memory": Rule("Memory (MB)", tolerance=2.0),
    "descriptors": Rule("File descriptors", tolerance=3),
    "threads": Rule("Threads", tolerance=1),
    "raft log": Rule("Raft log (MB)", bound=MAX_LOG_SEGMENTS * LogSettings().segment_bytes / 1e6),
    "segment files": Rule("Open files of the Raft log", bound=MAX_SEGMENT_FILES),
    "text log": Rule("Text logs of one process (MB)", bound=(MAX_ROTATED_FILES + 1) * MAX_FILE_BYTES / 1e6),
    "archive": Rule("Archive (MB)", tolerance=2.0, retention_s=DAY_S),
    "database": Rule("Database (MB)", tolerance=2.0, retention_s=365 * DAY_S),
}


def quarter_medians(points: Points, duration_s: float) -> list[float]:
    """Return the medians of the three quarters after the warm-up, or nothing if one has too few samples."""
    quarters = [
        [value for at_s, value in points if number <= 4 * at_s / duration_s < number + 1]
        for number in (1, 2, 3)
    ]
    return [*map(median, quarters)] if min(map(len, quarters)) >= MIN_SAMPLES_PER_QUARTER else []


def judge(rule: Rule, points: Points, duration_s: float) -> Outcome:
    if rule.bound is not None and max(value for _, value in points) > rule.bound:
        return Outcome.EXCEEDS_BOUND
    if duration_s < MIN_DURATION_S or not (medians := quarter_medians(points, duration_s)):
        return Outcome.TOO_SHORT
    if rule.bound is not None:
        return Outcome.WITHIN_BOUND
    second, third, fourth = medians
    if rule.retention_s > duration_s / 4:
        # Growth below the tolerance is no plateau here, because nothing has been deleted yet.
        is_accelerating = fourth - third > MAX_ACCELERATION * (third - second) + rule.tolerance
        return Outcome.GROWS if is_accelerating else Outcome.FILLING
    # A constant leak above the tolerance adds more than half of it in the last quarter, but a single step does not.
    is_level = fourth - second <= rule.tolerance or fourth - third <= rule.tolerance / 4
    return Outcome.LEVEL if is_level else Outcome.GROWS
