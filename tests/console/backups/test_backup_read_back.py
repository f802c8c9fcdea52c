"""Backups and settings are read back, and pages report the messages that a stream could not deliver."""

from __future__ import annotations

from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest
from django.test import Client
from django.urls import reverse

from brokers.adapters.interfaces.browser import ScanPage
from brokers.backup_storage.store import Store
from brokers.domain.content import Chunk
from brokers.domain.errors import ClusterError
from brokers.domain.stream_gaps import Gap
from brokers.features.backups import deletion, integrity, schedule
from brokers.features.backups.operations.backup import AdoptBackups, AdoptBackupsResult, BackUp, BackUpResult
from brokers.features.backups.operations.scheduling import SetBackupSchedule
from brokers.features.retention import operations as retention_operations
from brokers.framework.operations import runner
from brokers.models import BackupSchedule, Cluster, Operation
from tests.console.fakes.cluster import FakeCluster
from tests.console.fakes.content import FakeContent, run_to_success
from tests.console.messages.test_replay import FakeRetained
from tests.operations import run_until_finished

pytestmark = pytest.mark.slow

GAP = Gap(10, 110, "compressed")
GAP_TEXT = "100 messages are unreadable (offsets 10-109)"


def test_a_store_that_damages_a_file_fails_the_backup(
    row: Cluster, content: FakeContent, monkeypatch: pytest.MonkeyPatch
) -> None:
    write = Store.write
    monkeypatch.setattr(Store, "write", lambda self, name, file, data: write(self, name, file, data[::-1]))
    operation = run_until_finished(schedule.start(row, dispatch=False))
    assert operation.state == Operation.State.FAILED
    assert operation.backup.completed is None
    assert "SHA-256" in operation.error


def test_an_unmounted_store_is_noticed_and_not_written_to(
    row: Cluster, content: FakeContent, settings: Any, viewer: Client
) -> None:
    run_to_success(schedule.start(row, dispatch=False))
    store = Path(settings.MQ_BACKUPS)
    volume = store.rename(store.with_name("volume"))
    with pytest.raises(ClusterError, match="contains none of the backups"):
        schedule.start(row, dispatch=False)
    integrity.check_backups(row)
    assert schedule.recovery_point(row) is None
    assert "files missing" in viewer.get(reverse("backups", args=[row.slug])).content.decode()
    volume.rename(store)
    integrity.check_backups(row)
    assert schedule.recovery_point(row) is not None
    store.rename(volume)
    run_to_success(schedule.start(row, dispatch=False, accept_risks=["loss"]))


@pytest.mark.parametrize("is_deleted", [True, False], ids=["deleted", "corrupt"])
def test_retention_keeps_the_last_intact_backup(
    row: Cluster, content: FakeContent, settings: Any, is_deleted: bool
) -> None:
    _oldest, intact, newest = (
        run_to_success(schedule.start(row, scheduled=True, dispatch=False)).backup for _ in range(3)
    )
    path = Path(settings.MQ_BACKUPS) / newest.name / "queues/000002/000001.mqb.zst"
    path.write_bytes(path.read_bytes()[::-1])
    if is_deleted:
        path.unlink()
    deletion.prune(BackupSchedule.objects.create(cluster=row, keep_last=1))
    assert list(row.backups.all()) == [newest, intact]
    assert list(row.complete_backups()) == [intact]


def test_a_file_that_disappears_is_found(row: Cluster, content: FakeContent, settings: Any) -> None:
    operation = run_to_success(schedule.start(row, dispatch=False))
    path = "queues/000002/000001.mqb.zst"
    (Path(settings.MQ_BACKUPS) / operation.backup.name / path).unlink()
    [problem] = BackUp().verify_result(
        row.adapter(), BackUp().load(operation.params), BackUpResult.load(operation.result)
    )
    assert path in problem


def test_the_backup_page_shows_gaps(
    viewer: Client, row: Cluster, content: FakeContent, monkeypatch: pytest.MonkeyPatch
) -> None:
    read = content.read

    def read_with_gap(*args: Any) -> Chunk:
        return replace(read(*args), gaps=[GAP], converted=4)

    monkeypatch.setattr(content, "read", read_with_gap)
    backup = run_until_finished(schedule.start(row, dispatch=False)).backup
    assert backup.partial is True
    assert schedule.recovery_point(row) is None
    html = viewer.get(f"/clusters/local/backups/of/{backup.name}/").content.decode()
    assert GAP_TEXT in html
    assert "4 converted from AMQP 1.0" in html


@pytest.mark.parametrize(("page", "names"), [("queue-history", ("/", "orders")), ("message-search", ())])
def test_history_and_search_show_gaps(
    viewer: Client,
    row: Cluster,
    fake: FakeCluster,
    monkeypatch: pytest.MonkeyPatch,
    page: str,
    names: tuple[str, ...],
) -> None:
    monkeypatch.setattr(fake, "retained", FakeRetained, raising=False)
    monkeypatch.setattr(type(fake.browser()), "scan", lambda *_, **__: ScanPage([], None, 100, 0, gaps=[GAP]))
    assert GAP_TEXT in viewer.get(reverse(page, args=("local", *names)), {"search": "order"}).content.decode()


def test_settings_that_are_not_stored_fail(row: Cluster, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(BackupSchedule, "save", lambda self: None)
    monkeypatch.setattr(retention_operations, "save_retention", lambda times: None)
    for kind, params in (
        (SetBackupSchedule(), {"every": 30}),
        (retention_operations.SetRetention(), {"exports": 7200}),
    ):
        operation = runner.plan_and_confirm(kind, row, params)
        runner.run(operation)
        assert operation.state == Operation.State.FAILED
        assert "The stored value" in operation.error


def test_a_backup_that_was_not_adopted_is_named(row: Cluster) -> None:
    [problem] = AdoptBackups().verify_result(
        row.adapter(),
        AdoptBackups().load({"cluster": row.slug, "backups": ["old"]}),
        AdoptBackupsResult(backups=[]),
    )
    assert "old" in problem
