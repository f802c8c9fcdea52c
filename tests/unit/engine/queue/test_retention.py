"""Retention marks of a queue that retains messages."""

from __future__ import annotations

from brokers.embedded.engine.core.queue.retention import MARK_INTERVAL_BYTES, MARK_INTERVAL_MS, RetentionMarks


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
    copy = RetentionMarks.load(marks.to_ints(), marks.total)
    assert copy.to_ints() == marks.to_ints()
    at = copy.at_time(50 * MARK_INTERVAL_MS + 1)
    assert at is not None
    assert at.position == 500
    copy.trim_below(505)
    assert copy.at_time(0) == at
