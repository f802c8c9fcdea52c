"""Retention marks of a queue that retains messages."""

from __future__ import annotations

import tracemalloc

from brokers.embedded.engine.core.queue.retention import (
    MARK_INTERVAL_BYTES,
    MARK_INTERVAL_MS,
    SAMPLE_INTERVAL_BYTES,
    RetentionMarks,
)
from brokers.embedded.engine.core.queue.state import QueueState


def test_retention_by_size_and_age() -> None:
    marks = RetentionMarks()
    for n in range(100):
        marks.publish(n * 10, MARK_INTERVAL_BYTES, n * MARK_INTERVAL_MS)
    now = 99 * MARK_INTERVAL_MS
    assert marks.keep_from(5 * MARK_INTERVAL_BYTES, 1 << 60, now) == 950
    assert marks.keep_from(1 << 60, 3 * MARK_INTERVAL_MS, now) == 960
    assert marks.keep_from(5 * MARK_INTERVAL_BYTES, 3 * MARK_INTERVAL_MS, now) == 960
    assert marks.keep_from(1 << 60, 1 << 60, now) == 0
    assert marks.keep_from(0, 1 << 60, now) is None
    assert marks.keep_from(1 << 60, MARK_INTERVAL_MS, now + 5 * MARK_INTERVAL_MS) is None
    copy = RetentionMarks(marks.to_ints(), marks.total)
    assert copy.to_ints() == marks.to_ints()
    at = copy.at_time(50 * MARK_INTERVAL_MS + 1)
    assert at is not None
    assert at.position == 500
    copy.trim_below(505)
    assert copy.at_time(0) == at


def test_the_indexes_of_a_busy_queue_take_less_than_200_kb_after_an_hour() -> None:
    """They fill for hours, so a node with many busy queues grew by megabytes per hour when they held tuples."""
    tracemalloc.start()
    try:
        state = QueueState()
        for second in range(3600):
            index = 10**6 + 100 * second
            position = 10**7 + 1000 * second
            state.marks.publish(position, SAMPLE_INTERVAL_BYTES, 10**12 + 1000 * second)
            state.log.add(index, SAMPLE_INTERVAL_BYTES)
            state.journals.add(index, position, position + 1000)
        assert tracemalloc.get_traced_memory()[0] < 200_000
    finally:
        tracemalloc.stop()
