"""Whoever can write to a store gets no access to the other files of the machine."""

from __future__ import annotations

import os
import shutil
import stat
from collections.abc import Callable
from pathlib import Path

import pytest

from brokers.backup_storage.archive.chunks import RoundFile, chunk_path, merge_chunks
from brokers.backup_storage.archive.manifest import Round, create_archive
from brokers.backup_storage.archive.store import ArchiveStore
from brokers.backup_storage.keys import Keys
from brokers.backup_storage.store import PARTIAL_SUFFIX, Store

SECRET = b"secret" * 100


@pytest.fixture
def secret_file(tmp_path: Path) -> Path:
    path = tmp_path / "secret-key"
    path.write_bytes(SECRET)
    return path


@pytest.fixture
def keys(monkeypatch: pytest.MonkeyPatch) -> Keys:
    monkeypatch.setenv("MQ_BACKUP_KEY", "a key for tests alone")
    return Keys.load()


@pytest.mark.parametrize("plant", [os.symlink, os.link, lambda _, path: os.mkfifo(path), shutil.copy])
def test_a_write_does_not_follow_a_link(
    tmp_path: Path, secret_file: Path, plant: Callable[[Path, Path], object]
) -> None:
    store = Store(str(tmp_path))
    (tmp_path / "backup").mkdir()
    plant(secret_file, tmp_path / "backup" / f"manifest.json{PARTIAL_SUFFIX}")
    store.write("backup", "manifest.json", b"{}")
    assert (tmp_path / "backup" / "manifest.json").lstat().st_mode == stat.S_IFREG | 0o600
    assert secret_file.read_bytes() == SECRET


@pytest.mark.parametrize("is_linked", [False, True])
def test_only_intact_chunks_are_merged(
    tmp_path: Path, secret_file: Path, keys: Keys, is_linked: bool
) -> None:
    store, rounds = ArchiveStore(str(tmp_path)), []
    create_archive(store, keys, "archive")
    for number in (1, 2):
        file = RoundFile.empty("archive", keys)
        file.add(1, number, number, b"entry", 0)
        store.write("archive", chunk_path(number), bytes(file.data))
        rounds.append(Round(number, 1.0, chunk_path(number), tuple(file.frames)))
    if is_linked:
        (tmp_path / "archive" / chunk_path(2)).unlink()
        (tmp_path / "archive" / chunk_path(2)).symlink_to(secret_file)
    merge_chunks(store, "archive", tuple(rounds))
    assert (tmp_path / "archive" / chunk_path(1, 2)).exists() != is_linked


def test_a_signature_with_a_surrogate_is_invalid(keys: Keys) -> None:
    assert not keys.verify(b"", "\ud800")
