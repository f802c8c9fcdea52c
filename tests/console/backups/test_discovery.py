"""A console on a new machine finds, verifies, adopts and restores the backups in the store."""

from __future__ import annotations

import json
from pathlib import Path

import pytest
from django.core.management import CommandError, call_command
from django.test import Client

from brokers.backup_storage.store import Store
from brokers.features.backups import schedule
from brokers.models import Backup, BackupQueue, Cluster, Operation
from tests.console.dialogs import confirm
from tests.console.fakes.content import FakeContent, run_to_success

BACKUPS_URL = "/clusters/local/backups/"
ADOPT_URL = f"{BACKUPS_URL}adopt/"


@pytest.fixture
def unlisted_backup(backup: Backup) -> str:
    """Return the name of a backup that is in the store but no longer in the database."""
    name = backup.name
    backup.delete()
    return name


@pytest.mark.slow
def test_adopted_backup_is_listed_and_can_be_restored(
    unlisted_backup: str, row: Cluster, content: FakeContent, operator: Client
) -> None:
    assert unlisted_backup not in operator.get(BACKUPS_URL).content.decode()
    html = operator.get(ADOPT_URL).content.decode()
    assert f'value="{unlisted_backup}" checked' in html
    assert "30 messages" in html
    operator.post(ADOPT_URL, {"backup": unlisted_backup, "reason": "a new machine"})
    adopted = Backup.objects.get()
    assert adopted.name == unlisted_backup
    assert adopted.messages == 30
    assert adopted.queues.count() == 3
    assert adopted.scheduled is False
    assert (adopted.completed, adopted.operation) != (None, None)
    assert BackupQueue.objects.get(backup=adopted, name="orders").messages == 10
    assert Operation.objects.get(kind="adopt-backups").reason == "a new machine"
    page = operator.get(BACKUPS_URL).content.decode()
    assert unlisted_backup in page
    assert "there is nothing to restore from" not in page
    assert "another console" in operator.get(f"{BACKUPS_URL}of/{unlisted_backup}/").content.decode()
    form = {"scope": "all", "definitions": "on", "typed": row.name, "reason": "a new machine"}
    confirm(operator, f"{BACKUPS_URL}of/{unlisted_backup}/restore/", form)
    run_to_success(Operation.objects.get(kind="restore"))
    assert content.written["/", "orders"] == 10
    assert "contains no backups to adopt" in operator.get(ADOPT_URL).content.decode()


def test_adopt_rejects_backup_signed_with_another_key(
    unlisted_backup: str,
    operator: Client,
    monkeypatch: pytest.MonkeyPatch,
    capsys: pytest.CaptureFixture[str],
) -> None:
    monkeypatch.setenv("MQ_BACKUP_KEY", "that of another machine")
    assert "signed with another key" in operator.get(ADOPT_URL).content.decode()
    assert operator.post(ADOPT_URL, {"backup": unlisted_backup}).status_code == 409
    assert operator.post(ADOPT_URL, {"backup": "../other"}).status_code == 409
    assert operator.post(ADOPT_URL).status_code == 409
    with pytest.raises(CommandError, match="no backup to adopt"):
        call_command("backup", "adopt")
    assert "signed with another key" in capsys.readouterr().err
    assert not Backup.objects.exists()


def test_scan_and_adopt_commands(
    unlisted_backup: str, row: Cluster, content: FakeContent, capsys: pytest.CaptureFixture[str]
) -> None:
    damaged = run_to_success(schedule.start(row, dispatch=False)).result["name"]
    manifest = Path(Store().url) / damaged / "manifest.json"
    manifest.write_text(manifest.read_text().replace("orders", "others"))
    Backup.objects.all().delete()
    call_command("backup", "scan", "--json")
    by_name = {entry["name"]: entry for entry in json.loads(capsys.readouterr().out)}
    assert by_name[unlisted_backup]["messages"] == 30
    assert "modified after it was signed" in by_name[damaged]["problem"]
    call_command("backup", "adopt")
    assert "Adopted 1 backup" in capsys.readouterr().out
    assert Backup.objects.get().name == unlisted_backup
    with pytest.raises(CommandError, match="is not in .* or has already been adopted"):
        call_command("backup", "adopt", unlisted_backup)


def test_viewer_cannot_adopt_backups(unlisted_backup: str, viewer: Client) -> None:
    assert viewer.get(ADOPT_URL).status_code == 403
    assert viewer.post(ADOPT_URL, {"backup": unlisted_backup}).status_code == 403
