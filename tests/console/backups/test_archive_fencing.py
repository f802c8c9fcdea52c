"""Two sites that cannot reach each other share an archive. Only the one with the highest epoch changes it."""

from __future__ import annotations

import time
from collections.abc import Callable, Iterator
from contextlib import ExitStack, closing
from pathlib import Path
from types import SimpleNamespace
from typing import Any, cast

import pytest

from brokers.adapters.interfaces.cluster import Cluster
from brokers.archiver.writer import Archiver, ArchiveSettings, SiteChanged
from brokers.backup_storage.archive import coverage, manifest_writer
from brokers.backup_storage.archive.manifest import create_archive, read_head
from brokers.backup_storage.archive.manifest_writer import ManifestWriter
from brokers.backup_storage.archive.recovery import ArchiveReader
from brokers.backup_storage.archive.store import ArchiveStore, Fence
from brokers.backup_storage.errors import BackupError
from brokers.backup_storage.keys import Keys
from tests.console.fakes.logs import FakeLogs, LoggedContent
from tests.recovery import recover_contents
from tests.timeouts import until
from tests.virtual_clock import VirtualClock

NAME = "archive-shared"
KEYS = Keys("test", b"signing key", None)
SETTINGS = ArchiveSettings(3600.0, 3600.0)

OpenArchiver = Callable[[FakeLogs], Archiver]


@pytest.fixture
def open_archiver(tmp_path: Path, virtual_clock: VirtualClock) -> Iterator[OpenArchiver]:
    create_archive(ArchiveStore(str(tmp_path)), KEYS, NAME)
    with ExitStack() as stack:

        def open_(logs: FakeLogs) -> Archiver:
            cluster = cast(Cluster, SimpleNamespace(logs=lambda: logs, content=lambda: LoggedContent(logs)))
            archiver = Archiver(
                cluster, NAME, "local", KEYS, ArchiveStore(str(tmp_path)), fence=Fence(logs.epoch)
            )
            stack.enter_context(closing(archiver)).resume()
            return archiver

        yield open_


def create_site(cluster: str, epoch: int, body: bytes) -> FakeLogs:
    logs = FakeLogs()
    logs.cluster = cluster
    logs.epoch = epoch
    logs.declare("orders").publish(body)
    return logs


def catch_up(archiver: Archiver) -> float:
    """Return the time of a round that has archived everything."""
    now = time.time()
    return until(
        lambda: (complete := archiver.write_round(SETTINGS).complete or 0.0) > now and complete,
        "the archive is complete",
    )


def read_files(folder: Path) -> dict[Path, bytes]:
    return {path: path.read_bytes() for path in folder.rglob("*") if path.is_file()}


@pytest.mark.parametrize("lost_file", ["", "fence", "head.json"])
def test_former_primary_cannot_change_the_archive(
    open_archiver: OpenArchiver, tmp_path: Path, lost_file: str
) -> None:
    site_a = create_site("a", 1, b"from a")
    site_b = create_site("b", 2, b"from b")
    former = open_archiver(site_a)
    before = catch_up(former)
    after = catch_up(open_archiver(site_b))
    reader = ArchiveReader(ArchiveStore(str(tmp_path)), NAME, KEYS)
    assert reader.head.epoch == 2
    assert reader.head.timeline == 2
    assert recover_contents(reader, before) == {"orders": [b"from a"]}
    assert recover_contents(reader, after) == {"orders": [b"from b"]}

    if lost_file:
        (tmp_path / NAME / lost_file).unlink()
    files = read_files(tmp_path)
    site_a.queues["orders"].publish(b"stranded")
    with pytest.raises(BackupError, match="deleted or replaced"):
        former.write_round(SETTINGS)
    for attempt in (lambda: former.write_round(SETTINGS), lambda: open_archiver(site_a)):
        with pytest.raises(BackupError, match="site with epoch 2, but this site has epoch 1"):
            attempt()
    assert read_files(tmp_path) == files


def test_round_in_progress_is_fenced(
    open_archiver: OpenArchiver, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    site_a = create_site("a", 1, b"from a")
    former = open_archiver(site_a)
    catch_up(former)
    site_a.queues["orders"].publish(b"stranded")
    poll = site_a.poll
    files = {}

    def promote_then_poll(node: str, positions: Any, max_bytes: int) -> Any:
        if max_bytes and node == "node1":
            catch_up(open_archiver(create_site("b", 2, b"from b")))
            files.update(read_files(tmp_path))
        return poll(node, positions, max_bytes)

    monkeypatch.setattr(site_a, "poll", promote_then_poll)
    with pytest.raises(BackupError, match="taken over"):
        former.write_round(SETTINGS)
    with pytest.raises(BackupError, match="taken over"):
        former._store.remove(NAME, ["head.json"])
    assert read_files(tmp_path) == files


def test_writer_that_is_replaced_while_it_opens_the_archive_changes_nothing(
    open_archiver: OpenArchiver, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    site = create_site("a", 1, b"first")
    files: dict[Path, bytes] = {}
    catch_up(successor := open_archiver(site))

    def pause(*arguments: Any) -> None:
        monkeypatch.setattr(manifest_writer, "apply_round", apply_round)
        apply_round(*arguments)
        successor.resume()
        site.queues["orders"].publish(b"second")
        catch_up(successor)
        files.update(read_files(tmp_path))

    apply_round = manifest_writer.apply_round
    monkeypatch.setattr(manifest_writer, "apply_round", pause)
    with pytest.raises(BackupError, match="taken over"):
        ManifestWriter.open(ArchiveStore(str(tmp_path)), KEYS, NAME, "local", 0, Fence(1, "slow"))
    assert read_files(tmp_path) == files


def test_only_a_promotion_starts_a_timeline(
    open_archiver: OpenArchiver, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(coverage, "MAX_STALENESS_S", 3600.0)  # A stalled test would be recorded as an outage.
    site = create_site("a", 0, b"first")
    store = ArchiveStore(str(tmp_path))
    catch_up(open_archiver(site))
    site.epoch = 1  # The cluster gets a standby.
    archiver = open_archiver(site)
    catch_up(archiver)
    head = read_head(store, KEYS, NAME)
    assert head.epoch == 1
    assert head.timeline == 1
    assert head.gaps == ()

    site.topology += 1
    site.is_writable = False
    with pytest.raises(SiteChanged):
        archiver.write_round(SETTINGS)
    assert read_head(store, KEYS, NAME) == head

    # The switch back.
    site.is_writable = True
    site.epoch = 3
    catch_up(open_archiver(site))
    head = read_head(store, KEYS, NAME)
    assert head.epoch == 3
    assert head.timeline == 2
