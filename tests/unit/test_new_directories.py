"""A new directory is synced in its parent. Otherwise, a power failure can remove it with its synced files."""

from __future__ import annotations

import os
from collections.abc import Callable
from pathlib import Path

import pytest

from brokers.backup_storage.archive.store import IDENTITY_FILE, ArchiveStore
from brokers.backup_storage.store import Store
from brokers.embedded.engine.storage.catalog import LogSettings
from brokers.embedded.engine.storage.log import Log
from brokers.system.files import write_atomically


def write_backup(root: Path) -> None:
    Store(str(root)).write("backup", "queues/000001/000001.mqb.zst", b"data")


def write_archive(root: Path) -> None:
    store = ArchiveStore(str(root))
    store.write("archive", IDENTITY_FILE, b"data")
    store.write("archive", "segments/00000001.json.zst", b"data")


def write_file(root: Path) -> None:
    write_atomically(root / "cluster" / "cluster.json", b"data")


def open_log(root: Path) -> None:
    log, _ = Log.open(root / "log", settings=LogSettings(preallocate=False), on_synced=lambda _: None)
    log.close()


@pytest.mark.parametrize("write", [write_backup, write_archive, write_file, open_log])
def test_each_new_directory_is_synced_in_its_parent(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, write: Callable[[Path], None]
) -> None:
    durable: set[Path] = set()

    def record_sync(descriptor: int) -> None:
        synced = os.fstat(descriptor)
        durable.update(path for path in tmp_path.rglob("*") if os.path.samestat(path.parent.stat(), synced))

    monkeypatch.setattr(os, "fsync", record_sync)
    write(tmp_path / "new" / "root")
    directories = {path for path in tmp_path.rglob("*") if path.is_dir()}
    assert len(directories) > 2
    assert directories <= durable
