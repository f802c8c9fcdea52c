"""Backups in an S3-compatible store: create, list, verify, restore, prune, and connection loss."""

from __future__ import annotations

import os
from collections.abc import Iterator
from datetime import timedelta
from typing import Any

import pytest
from django.utils import timezone

from brokers.backup_storage import remote
from brokers.backup_storage.archive import store as archive_store
from brokers.backup_storage.errors import BackupError, StoreUnavailable
from brokers.backup_storage.store import Store
from brokers.features.backups import schedule
from brokers.features.backups.operations.verify import VerifyBackup
from brokers.framework.operations import runner, worker
from brokers.models import Backup, BackupSchedule
from brokers.models import Cluster as Row
from tests.cluster.harness import Cluster
from tests.cluster.s3 import BUCKET, KEYS, FlakyProxy, s3_store
from tests.cluster.test_backups import back_up, drain, fill, restore
from tests.operations import run_to_success

pytestmark = pytest.mark.slow

NAME = "local-20260101-000000-abcd"
PART = "queues/000001/000001.mqb.zst"


@pytest.fixture(scope="module")
def address() -> Iterator[tuple[str, int]]:
    with s3_store() as store_address:
        yield store_address


@pytest.fixture
def proxy(
    address: tuple[str, int], settings: Any, monkeypatch: pytest.MonkeyPatch, request: pytest.FixtureRequest
) -> Iterator[FlakyProxy]:
    """Configure backups to use a per-test prefix in the store, through a proxy that can drop connections."""
    flaky_proxy = FlakyProxy(address)
    for name, value in KEYS.items():
        monkeypatch.setenv(name, value)
    monkeypatch.setenv("MQ_BACKUP_S3_ENDPOINT", "http://{}:{}".format(*flaky_proxy.address))
    monkeypatch.setenv("MQ_BACKUP_S3_PATH_STYLE", "1")
    settings.MQ_BACKUPS = f"s3://{BUCKET}/{request.node.name}"
    yield flaky_proxy
    flaky_proxy.close()


def test_small_and_multipart_files_are_written_read_and_deleted(proxy: FlakyProxy) -> None:
    store = Store()
    data = os.urandom(remote.MULTIPART_CHUNK_BYTES * 2 + 12_345)  # Uploaded in three parts.
    assert store.names() == []
    store.write(NAME, PART, data)
    assert store.names() == []  # It is not a backup until it has a manifest.
    store.write(NAME, "manifest.json", b"{}")
    assert store.names() == [NAME]
    assert store.read(NAME, PART, len(data)) == data
    with pytest.raises(BackupError, match="larger than 1 bytes"):
        store.read(NAME, "manifest.json", 1)
    with pytest.raises(BackupError, match="missing"):
        store.read(NAME, "definitions.json.zst", 1)
    store.delete(NAME)
    assert store.names() == []
    with pytest.raises(BackupError, match="missing"):
        store.read(NAME, PART, len(data))


def test_connection_loss_during_upload_leaves_no_partial_file(
    proxy: FlakyProxy, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(remote, "MAX_REQUEST_ATTEMPTS", 0)
    monkeypatch.setattr(remote, "MAX_CONNECTION_RETRIES", 2)
    store = Store()
    data = os.urandom(remote.MULTIPART_CHUNK_BYTES * 2 + 12_345)
    proxy.budget = remote.MULTIPART_CHUNK_BYTES
    proxy.cut.set()
    with pytest.raises(StoreUnavailable, match="cannot write .* of backup"):
        store.write(NAME, PART, data)
    assert proxy.dropped_connections > 1  # The upload was retried.
    proxy.cut.clear()
    with pytest.raises(BackupError, match="missing"):
        store.read(NAME, PART, len(data))
    store.write(NAME, PART, data)
    assert store.read(NAME, PART, len(data)) == data


def test_rejected_write_is_not_reported_as_unavailable_store(
    proxy: FlakyProxy, monkeypatch: pytest.MonkeyPatch, settings: Any
) -> None:
    settings.MQ_BACKUPS = "s3://no-such-bucket/here"
    with pytest.raises(BackupError, match="cannot write .* of backup") as exc_info:
        Store().write(NAME, PART, b"x")
    assert not isinstance(exc_info.value, StoreUnavailable)


@pytest.mark.django_db
def test_backup_lifecycle_from_creation_to_pruning(
    make_cluster: Any, settings: Any, proxy: FlakyProxy
) -> None:
    cluster: Cluster = make_cluster(nodes=1).start()
    settings.MQ_HOME = cluster.config.home
    row = Row.objects.get(slug="local")
    fill(cluster, "orders", range(20))
    operation = schedule.start(row, scheduled=True, dispatch=False)
    # The store becomes unreachable for a while, after the queues have been captured.
    worker.run_slice(operation.pk, 0)
    proxy.cut.set()
    proxy.heals_after = 4
    backup = Backup.objects.get(operation=run_to_success(operation))
    assert proxy.dropped_connections >= 4
    assert Store().names() == [backup.name]

    verify_plan = VerifyBackup().plan(row, row.adapter(), VerifyBackup().load({"backup": backup.name}))
    run_to_success(runner.confirm(VerifyBackup(), row, verify_plan))
    backup.refresh_from_db()
    assert backup.verified is not None

    restore(row, backup, prefix="again.")
    assert len(list(drain(cluster, "again.orders"))) == 20

    BackupSchedule.objects.create(
        cluster=row,
        every=60,
        due=timezone.now() + timedelta(hours=1),
        keep_last=1,
        keep_daily=1,
        keep_weekly=0,
        keep_monthly=0,
    )
    newer = run_to_success(schedule.start(row, scheduled=True, dispatch=False))
    last = run_to_success(schedule.start(row, scheduled=True, dispatch=False))
    schedule.tick()
    # The last verified backup and the newest one.
    retained = {backup.name, Backup.objects.get(operation=last).name}
    assert set(Store().names()) == retained
    assert not Backup.objects.filter(operation=newer).exists()
    back_up(row)
    assert len(Store().names()) == 3


def test_an_archive_is_listed_in_pages(proxy: FlakyProxy, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(archive_store, "MAX_LISTED_KEYS", 2)
    store = archive_store.ArchiveStore()
    sizes = {"identity": 1, "bases/1-2-00000000/state.zst": 2} | {f"chunks/{n:010}.mqa": n for n in (1, 2, 3)}
    for path, size in sizes.items():
        store.write("archive", path, bytes(size))
    store.write("archive-2", "identity", b"other")
    assert dict(store.walk("archive")) == sizes
    assert not list(store.walk("archive", "carry"))
    for path, _size in store.walk("archive", "chunks"):
        store.remove("archive", [path])
    store.remove_base_snapshot("archive", "bases/1-2-00000000")
    assert dict(store.walk("archive")) == {"identity": 1}
