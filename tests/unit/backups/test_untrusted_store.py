"""Whoever can write to a store gets no access to the other files of the machine."""

from __future__ import annotations

import os
import shutil
import stat
import tracemalloc
from collections.abc import Callable
from pathlib import Path

import pytest

from brokers.backup_storage import signing
from brokers.backup_storage.archive.chunks import RoundFile, chunk_path, merge_chunks
from brokers.backup_storage.archive.manifest import Round, create_archive
from brokers.backup_storage.archive.store import ArchiveStore
from brokers.backup_storage.errors import BackupError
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
    store = ArchiveStore(str(tmp_path))
    rounds = []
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


@pytest.mark.parametrize("folder", ["archive", "archive/chunks"])
def test_a_link_to_a_folder_is_not_followed(tmp_path: Path, keys: Keys, folder: str) -> None:
    store = ArchiveStore(str(tmp_path / "store"))
    file = chunk_path(1)
    create_archive(store, keys, "archive")
    store.write("archive", file, SECRET)
    link = tmp_path / "store" / folder
    link.symlink_to(link.rename(tmp_path / "outside"))
    calls: list[Callable[[], object]] = [
        lambda: store.read("archive", file, 1000),
        lambda: store.write("archive", file, b""),
        lambda: store.remove("archive", [file]),
        lambda: store.list_folder("archive", "chunks"),
        lambda: list(store.walk("archive", "chunks")),
    ]
    for call in calls:
        with pytest.raises(BackupError, match="symbolic link"):
            call()


@pytest.mark.parametrize("plant", [os.symlink, lambda _, path: os.mkfifo(path)])
def test_a_link_or_pipe_is_not_read(
    tmp_path: Path, secret_file: Path, plant: Callable[[Path, Path], object]
) -> None:
    (tmp_path / "backup").mkdir()
    plant(secret_file, tmp_path / "backup" / "manifest.json")
    with pytest.raises(BackupError, match="missing"):
        Store(str(tmp_path)).read("backup", "manifest.json", 1000)


def test_a_large_document_is_verified_before_it_is_parsed(keys: Keys) -> None:
    values = ["", " ", 'a", "b: ', "\\", '\\" ', "\udc80\n", 1e22, float("inf"), {"b ": None, "a": []}]
    content = {"format": 1, "values": values, "padding": " " * signing.MAX_UNVERIFIED_BYTES}
    raw = signing.sign_document(content, keys, "manifest")
    assert signing.verify_document(raw, keys, dict, "manifest", 1, "it") == content
    forged = raw.replace(b"[]", b"[" + b'{"\\n":{}},' * 100_000 + b"0]")
    tracemalloc.start()
    try:
        with pytest.raises(BackupError, match="modified after it was signed"):
            signing.verify_document(forged, keys, dict, "manifest", 1, "it")
        assert tracemalloc.get_traced_memory()[1] < len(forged)
    finally:
        tracemalloc.stop()
