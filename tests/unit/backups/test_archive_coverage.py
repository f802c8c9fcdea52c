"""The retention period of an archive that has so many gaps that they are merged."""

from __future__ import annotations

import pytest

from brokers.backup_storage.archive.coverage import MAX_CLOSED_GAPS, Gap, Reason, advance, retention_start

HOUR_S = 3600.0
DAY_S = 24 * HOUR_S


@pytest.mark.parametrize("reason", ["outage", "restart"])
def test_a_clock_jump_shortens_no_retention_at_the_limit_of_gaps(reason: Reason) -> None:
    gaps = tuple(Gap(hour * HOUR_S, hour * HOUR_S + 60, reason) for hour in range(MAX_CLOSED_GAPS))
    before = gaps[-1].start + 61
    after = before + 365 * DAY_S
    assert retention_start(advance(gaps, before, after, {}), after, 7 * DAY_S) <= before - 7 * DAY_S


def test_frequent_outages_do_not_prevent_pruning() -> None:
    gaps: tuple[Gap, ...] = ()
    for now in range(0, int(8 * DAY_S), 600):
        gaps = advance(gaps, now - 60, now, {})
    assert 2 * DAY_S <= now - retention_start(gaps, now, 2 * DAY_S) <= 3 * DAY_S
