"""A backup and an archive that cluster format 10 wrote stay restorable. Never regenerate them.

See docs/design/storage.md#formats.
"""

from __future__ import annotations

from pathlib import Path
from zipfile import ZipFile

import pytest

from brokers.backup_storage.archive.recovery import ArchiveReader
from brokers.backup_storage.archive.store import ArchiveStore
from brokers.backup_storage.keys import Keys
from brokers.backup_storage.reader import BackupReader
from brokers.backup_storage.store import Store
from brokers.embedded.engine.core.queue.entries import split_messages
from brokers.embedded.supervisor.child import PROJECT_ROOT
from tests.recovery import recover_contents


@pytest.fixture
def folder(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> str:
    monkeypatch.setenv("MQ_BACKUP_KEY", "the key of the stored test backups")
    with ZipFile(PROJECT_ROOT / "tests" / "data" / "backups.zip") as stored:
        stored.extractall(tmp_path)
    return str(tmp_path)


def test_backup_is_readable(folder: str) -> None:
    backup = BackupReader(Store(folder), "local-20260101-000000-abcd", Keys.load())
    assert [queue["name"] for queue in backup.definitions()["queues"]] == ["orders"]
    [block] = backup.read_part(backup.manifest.queues[0].parts[0])
    assert [body for _, _, body in split_messages(block.ends, block.data)] == [b"one", b"two"]


def test_archive_is_recovered_from_its_base_snapshot_and_log(folder: str) -> None:
    archive = ArchiveReader(ArchiveStore(folder), "archive-local-test", Keys.load())
    assert recover_contents(archive, 1_000_030.0) == {"orders": [b"two", b"three"]}
    assert recover_contents(archive, 1_000_040.0) == {"orders": [b"three", b"four"]}
