"""Backup retention."""

from __future__ import annotations

from datetime import UTC, datetime, timedelta

import pytest

from brokers.features.backups.deletion import expired
from brokers.models import Backup

NOON = datetime(2026, 3, 31, 12, tzinfo=UTC)


def make_backup(created: datetime, verified: datetime | None = None) -> Backup:
    return Backup(created=created, verified=verified)


def retained(backups: list[Backup], daily: int, weekly: int, monthly: int, last: int = 1) -> list[Backup]:
    to_delete = expired(backups, last, daily, weekly, monthly)
    return [backup for backup in backups if backup not in to_delete]


@pytest.mark.slow
def test_newest_backup_of_each_day_week_and_month_is_retained() -> None:
    hourly = [make_backup(NOON - timedelta(hours=hour)) for hour in range(24 * 90)]
    remaining = retained(hourly, 3, 2, 2)
    assert [backup.created.strftime("%m-%d %H") for backup in remaining] == [
        "03-31 12",
        "03-30 23",
        "03-29 23",
        "02-28 23",
    ]


def test_most_recent_backups_are_retained_even_on_same_day() -> None:
    """Data lost at 11:00 must remain in earlier backups, even though that day has a newer one."""
    hourly = [make_backup(NOON - timedelta(hours=hour)) for hour in range(24)]
    assert retained(hourly, 2, 0, 0, last=3) == [*hourly[:3], hourly[13]]


def test_latest_and_latest_verified_backups_are_always_retained() -> None:
    verified_backup = make_backup(NOON - timedelta(days=300), verified=NOON)
    older = make_backup(NOON - timedelta(days=301), verified=NOON)
    newest = make_backup(NOON)
    assert retained(
        [newest, verified_backup, older, make_backup(NOON - timedelta(days=1))], 0, 0, 0, last=0
    ) == [newest, verified_backup]


def test_nothing_expires_without_backups() -> None:
    assert expired([], 1, 1, 1, 1) == []


def test_partial_backups_never_displace_complete_ones() -> None:
    partial = [Backup(created=NOON - timedelta(hours=hour), partial=True) for hour in range(48)]
    complete = [make_backup(NOON - timedelta(hours=hour)) for hour in range(48, 52)]
    assert retained(partial + complete, 0, 0, 0, last=2) == partial[:2] + complete[:2]
    assert complete[0] in retained(partial + complete, 1, 1, 1)
