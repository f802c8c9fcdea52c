"""Setting, changing or omitting MQ_BACKUP_KEY on an installation that has backups."""

from __future__ import annotations

import json
import time

import pytest
from django.core.management import CommandError, call_command
from django.test import Client

from brokers.domain.errors import ClusterError
from brokers.features.backups import integrity, schedule
from brokers.features.backups.definitions_file import import_definitions
from brokers.models import Backup, Cluster
from monitoring.timeseries.backups import backup_metrics
from tests.console.fakes.content import FakeContent, run_to_success

KEY = "the first key for tests"
OTHER_KEY = "the second key for tests"


@pytest.mark.slow
@pytest.mark.parametrize("is_key_id_stored", [True, False], ids=["current", "release-0.9"])
def test_backup_with_another_key_does_not_count(
    row: Cluster,
    backup: Backup,
    viewer: Client,
    monkeypatch: pytest.MonkeyPatch,
    capsys: pytest.CaptureFixture[str],
    is_key_id_stored: bool,
) -> None:
    if not is_key_id_stored:
        Backup.objects.update(key_id="")
    monkeypatch.setenv("MQ_BACKUP_KEY", KEY)
    call_command("backup", "list", "--json")
    (listed,) = json.loads(capsys.readouterr().out)
    assert listed["complete"] is False
    assert listed["needs_other_key"] is True
    assert "with MQ_BACKUP_KEY unset" in listed["problem"]
    assert "needs another key" in viewer.get("/clusters/local/backups/").content.decode()
    assert "MQ_BACKUP_KEY unset" in viewer.get(f"/clusters/local/backups/of/{backup.name}/").content.decode()
    assert "backup_age" not in backup_metrics(row, time.time())
    # The key derived from the secret key must not be accepted, or that key could forge a backup.
    with pytest.raises(CommandError, match="MQ_BACKUP_KEY was not set when it was created"):
        call_command("restore", backup.name)
    monkeypatch.delenv("MQ_BACKUP_KEY")
    assert "backup_age" in backup_metrics(row, time.time())
    call_command("restore", backup.name)


def test_retention_does_not_mark_a_backup_with_another_key_as_damaged(
    row: Cluster, content: FakeContent, monkeypatch: pytest.MonkeyPatch
) -> None:
    run_to_success(schedule.start(row, scheduled=True, dispatch=False))
    monkeypatch.setenv("MQ_BACKUP_KEY", KEY)
    assert not integrity.verify_newest(row)
    assert not Backup.objects.get().problem


@pytest.mark.slow
@pytest.mark.parametrize(
    ("before", "after", "does_schedule_continue"), [("", KEY, True), (KEY, OTHER_KEY, True), (KEY, "", False)]
)
def test_backup_with_a_changed_key_is_a_risk(
    row: Cluster,
    content: FakeContent,
    monkeypatch: pytest.MonkeyPatch,
    capsys: pytest.CaptureFixture[str],
    before: str,
    after: str,
    does_schedule_continue: bool,
) -> None:
    monkeypatch.setenv("MQ_BACKUP_KEY", before)
    call_command("backup", "create")
    assert Backup.objects.get().name in capsys.readouterr().out
    monkeypatch.setenv("MQ_BACKUP_KEY", after)
    import_definitions(row, b'{"vhosts": [{"name": "shop"}]}')  # does not count as the latest backup
    with pytest.raises(CommandError, match="latest backup.*--accept-risk loss"):
        call_command("backup", "create")
    if not does_schedule_continue:
        with pytest.raises(ClusterError, match="MQ_BACKUP_KEY is not set"):
            schedule.start(row, scheduled=True, dispatch=False)
        call_command("backup", "create", "--accept-risk", "loss")
    run_to_success(schedule.start(row, scheduled=True, dispatch=False))
    call_command("backup", "create")


def test_scan_reports_that_all_backups_are_registered(
    backup: Backup, capsys: pytest.CaptureFixture[str]
) -> None:
    call_command("backup", "scan")
    assert "no unregistered backups" in capsys.readouterr().err
