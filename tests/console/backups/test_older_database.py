"""A restored database is older than the backups in the store, and can belong to a lost cluster."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import pytest

from brokers.features.backups import deletion, integrity, schedule
from brokers.framework.operations import worker
from brokers.models import Backup, BackupSchedule, Cluster, Operation
from tests.console.fakes.content import FakeContent, run_to_success

pytestmark = pytest.mark.slow


def read_store(settings: Any) -> dict[Path, bytes]:
    return {path: path.read_bytes() for path in Path(settings.MQ_BACKUPS).rglob("*") if path.is_file()}


@pytest.fixture
def operation(row: Cluster, content: FakeContent) -> Operation:
    """A backup of 30 messages that is complete in the store, and paused after its first step in the database."""
    operation = schedule.start(row, dispatch=False)
    worker.run_slice(operation.pk, seconds=0)
    worker.pause(operation)
    backup = Backup.objects.get(completed=None)
    saved_rows = [Operation.objects.get(pk=operation.pk), backup, *backup.queues.all()]
    worker.resume(operation, dispatch=False)
    assert run_to_success(operation).result["messages"] == 30
    for saved_row in saved_rows:
        saved_row.save()
    operation.refresh_from_db()
    return operation


def test_resuming_does_not_rewrite_the_backup(operation: Operation, settings: Any) -> None:
    files = read_store(settings)
    worker.resume(operation, dispatch=False)
    assert run_to_success(operation).result["messages"] == 30
    assert read_store(settings) == files


def test_the_canceled_backup_is_not_pruned(row: Cluster, operation: Operation, settings: Any) -> None:
    files = read_store(settings)
    worker.cancel(operation)
    deletion.prune(BackupSchedule.objects.create(cluster=row))
    assert read_store(settings) == files
    assert sum(queue.messages for queue in row.complete_backups().get().queues.all()) == 30


def test_the_canceled_backup_is_listed_without_a_schedule(row: Cluster, operation: Operation) -> None:
    worker.cancel(operation)
    integrity.check_backups(row)
    assert row.complete_backups().get().messages == 30


def test_a_manifest_that_cannot_be_verified_protects_the_backup_too(
    row: Cluster, operation: Operation, settings: Any
) -> None:
    (Path(settings.MQ_BACKUPS) / operation.params["name"] / "manifest.json").write_bytes(b"{}")
    files = read_store(settings)
    worker.resume(operation, dispatch=False)
    worker.run_slice(operation.pk)
    deletion.prune(BackupSchedule.objects.create(cluster=row))
    assert Operation.objects.get(pk=operation.pk).state == Operation.State.FAILED
    assert read_store(settings) == files


def test_a_canceled_backup_without_a_manifest_is_pruned(
    row: Cluster, operation: Operation, settings: Any
) -> None:
    (Path(settings.MQ_BACKUPS) / operation.params["name"] / "manifest.json").unlink()
    worker.cancel(operation)
    deletion.prune(BackupSchedule.objects.create(cluster=row))
    assert read_store(settings) == {}
    assert row.backups.count() == 0


def test_backups_of_a_new_cluster_do_not_displace_those_of_the_lost_one(
    row: Cluster, content: FakeContent, monkeypatch: pytest.MonkeyPatch
) -> None:
    def back_up_twice() -> Backup:
        run_to_success(schedule.start(row, scheduled=True, dispatch=False))
        return run_to_success(schedule.start(row, scheduled=True, dispatch=False)).backup

    of_lost_cluster = back_up_twice()
    monkeypatch.setattr(content, "definitions", lambda: ("beef", {}))
    of_new_cluster = back_up_twice()
    deletion.prune(BackupSchedule.objects.create(cluster=row, keep_last=1))
    assert list(row.backups.all()) == [of_new_cluster, of_lost_cluster]
