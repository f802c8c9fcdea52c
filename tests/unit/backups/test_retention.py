"""Which backups may go."""

from __future__ import annotations

from datetime import UTC, datetime, timedelta

from brokers.backups.deletion import expired
from brokers.models import Backup

NOON = datetime(2026, 3, 31, 12, tzinfo=UTC)


def made(created: datetime, verified: datetime | None = None) -> Backup:
    return Backup(created=created, verified=verified)


def kept(backups: list[Backup], daily: int, weekly: int, monthly: int, last: int = 1) -> list[Backup]:
    gone = expired(backups, last, daily, weekly, monthly)
    return [backup for backup in backups if backup not in gone]


def test_the_newest_of_each_day_week_and_month() -> None:
    hourly = [made(NOON - timedelta(hours=hour)) for hour in range(24 * 90)]
    stay = kept(hourly, 3, 2, 2)
    assert [backup.created.strftime("%m-%d %H") for backup in stay] == [
        "03-31 12",
        "03-30 23",
        "03-29 23",
        "02-28 23",
    ]


def test_the_last_ones_stay_whatever_day_they_are_of() -> None:
    """What is lost at eleven is still in the backups of before, though there is a newer one of that day."""
    hourly = [made(NOON - timedelta(hours=hour)) for hour in range(24)]
    assert kept(hourly, 2, 0, 0, last=3) == [*hourly[:3], hourly[13]]


def test_the_last_and_the_last_proven_always_stay() -> None:
    proven = made(NOON - timedelta(days=300), verified=NOON)
    older = made(NOON - timedelta(days=301), verified=NOON)
    newest = made(NOON)
    assert kept([newest, proven, older, made(NOON - timedelta(days=1))], 0, 0, 0, last=0) == [newest, proven]


def test_none_to_delete() -> None:
    assert expired([], 1, 1, 1, 1) == []


def test_partial_backups_never_displace_complete_ones() -> None:
    partial = [Backup(created=NOON - timedelta(hours=hour), partial=True) for hour in range(48)]
    complete = [made(NOON - timedelta(hours=hour)) for hour in range(48, 52)]
    assert kept(partial + complete, 0, 0, 0, last=2) == partial[:2] + complete[:2]
    assert complete[0] in kept(partial + complete, 1, 1, 1)
