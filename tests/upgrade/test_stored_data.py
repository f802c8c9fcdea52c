"""The current code opens the data of every stored release, and finds what its clients had sent.

If one of these tests fails, fix the code. The data and the manifest of a published release never change.
"""

from __future__ import annotations

import os
import sqlite3
import subprocess
import sys
from collections.abc import Iterable, Iterator
from contextlib import closing, contextmanager
from pathlib import Path
from typing import Any

import pika
import pytest

from brokers.backup_storage.archive.recovery import ArchiveReader
from brokers.backup_storage.archive.store import ArchiveStore
from brokers.backup_storage.errors import BackupError
from brokers.backup_storage.keys import Keys
from brokers.backup_storage.reader import BackupReader
from brokers.backup_storage.store import Store
from brokers.embedded.engine.core.queue.entries import split_messages
from brokers.embedded.supervisor.child import PROJECT_ROOT
from tests.cluster.clients import channel_on, get
from tests.cluster.harness import Cluster, free_port
from tests.recovery import run_generator
from tests.upgrade import broker, operations
from tests.upgrade.releases import (
    ENVIRONMENT,
    Manifest,
    Release,
    assert_matches,
    find_previous_release,
    list_releases,
)

CONTENT_HEADER_PREFIX_BYTES = 12
"""The class ID, the weight and the body size, which precede the properties."""


@pytest.fixture(params=list_releases(), ids=lambda release: release.version)
def release(request: pytest.FixtureRequest, monkeypatch: pytest.MonkeyPatch) -> Release:
    for name, value in ENVIRONMENT.items():
        monkeypatch.setenv(name, value)
    stored: Release = request.param
    return stored


@pytest.fixture
def manifest(release: Release) -> Manifest:
    return release.read_manifest()


@pytest.fixture
def home(release: Release, tmp_path: Path) -> Path:
    """A copy of the primary's data directory, next to that of its standby."""
    return release.unpack(tmp_path) / "primary"


@contextmanager
def running(home: Path) -> Iterator[tuple[Cluster, int]]:
    """Start the node in ``home`` on free ports. Yield its cluster and its MQTT port."""
    mqtt_port = free_port()
    with Cluster(home, 1, {"MQ_MQTT_PORT": str(mqtt_port)}) as cluster:
        try:
            yield cluster.start(), mqtt_port
        finally:
            print(cluster.log_tails())  # pytest shows this only if the test failed.


@pytest.fixture
def primary(home: Path) -> Iterator[tuple[Cluster, int]]:
    with running(home) as (cluster, mqtt_port):
        assert_matches(cluster.control.call("standby_status"), {"role": "primary", "epoch": 1}, "the site")
        cluster.control.call("standby_continue_alone")
        yield cluster, mqtt_port


def run_python(home: Path, *arguments: str, source: Path = PROJECT_ROOT) -> subprocess.CompletedProcess[str]:
    env = {name: value for name, value in os.environ.items() if not name.startswith(("DATABASE_", "REDIS_"))}
    env |= {"MQ_HOME": str(home), "PYTHONPATH": str(source)}
    command = [sys.executable, *arguments]
    return subprocess.run(command, cwd=source, env=env, capture_output=True, text=True)


@pytest.fixture
def console_check(release: Release, home: Path) -> subprocess.CompletedProcess[str]:
    """The result of migrating and checking the database."""
    return run_python(home, "-m", "tests.upgrade.console", release.version)


def describe_blocks(blocks: Iterable[Any]) -> list[dict[str, Any]]:
    return [
        broker.describe_message(body, pika.BasicProperties().decode(header[CONTENT_HEADER_PREFIX_BYTES:]))
        for block in blocks
        for _, header, body in split_messages(block.ends, block.data)
    ]


def check_contents(contents: dict[tuple[str, str], list[dict[str, Any]]], manifest: Manifest) -> None:
    for queue in manifest["queues"] + manifest["delayed"]:
        key = queue["vhost"], queue["name"]
        assert_matches(contents.get(key), queue["messages"], key)


def check_backup(home: Path, manifest: Manifest) -> None:
    backup = BackupReader(Store(str(home / "backups")), manifest["backup"], Keys.load())
    contents = {
        (queue.vhost, queue.name): describe_blocks(
            block for part in queue.parts for block in backup.read_part(part)
        )
        for queue in backup.manifest.queues
    }
    check_contents(contents, manifest)
    declared = {(queue["vhost"], queue["name"]) for queue in backup.definitions()["queues"]}
    assert declared >= {(queue["vhost"], queue["name"]) for queue in manifest["queues"]}


def check_archive(home: Path, manifest: Manifest) -> None:
    archive = ArchiveReader(ArchiveStore(str(home / "backups")), manifest["archive"]["name"], Keys.load())
    point = archive.point_at(manifest["archive"]["at"])
    frames = run_generator(archive.locate_frames(point, point.queues))
    contents = {
        (log.vhost, log.name): describe_blocks(
            run_generator(archive.recover_queue(log, frames[log.group])).blocks()
        )
        for log in point.queues
    }
    check_contents(contents, manifest)


def test_data_directory(primary: tuple[Cluster, int], manifest: Manifest) -> None:
    cluster, mqtt_port = primary
    broker.check_definitions(cluster, manifest)
    broker.check_messages(cluster, manifest)
    broker.check_mqtt(mqtt_port, manifest)


@pytest.mark.slow
def test_console_database(console_check: subprocess.CompletedProcess[str]) -> None:
    assert console_check.returncode == 0, console_check.stderr


@pytest.mark.slow
@pytest.mark.parametrize(
    "release", [find_previous_release()], ids=lambda release: release.version, indirect=True
)
@pytest.mark.parametrize("direction", ["upgrade", "rollback"])
@pytest.mark.usefixtures("primary")
def test_running_operations_continue_in_the_other_release(
    release: Release, home: Path, tmp_path_factory: pytest.TempPathFactory, direction: str
) -> None:
    released_code = release.check_out(tmp_path_factory.mktemp("release"))
    sources = [released_code, PROJECT_ROOT] if direction == "upgrade" else [PROJECT_ROOT, released_code]
    for action, source in zip(("start", "finish"), sources, strict=True):
        result = run_python(home, operations.__file__, action, source=source)
        assert result.returncode == 0, result.stderr


def test_backup(home: Path, manifest: Manifest) -> None:
    check_backup(home, manifest)


def test_archive(home: Path, manifest: Manifest) -> None:
    check_archive(home, manifest)


@pytest.mark.slow
def test_standby_is_promoted(home: Path, manifest: Manifest) -> None:
    with running(home.with_name("standby")) as (cluster, mqtt_port):
        assert_matches(cluster.control.call("standby_status"), {"role": "standby", "epoch": 1}, "the site")
        result = run_python(cluster.config.home, "manage.py", "standby", "promote", "--force", "--yes")
        assert result.returncode == 0, result.stderr
        broker.check_definitions(cluster, manifest)
        broker.check_messages(cluster, manifest)
        broker.check_mqtt(mqtt_port, manifest, has_wills=False)


@pytest.mark.parametrize("pattern", ["*/queues/*/*.mqb.zst", "*/chunks/*.mqa"])
def test_damaged_backup_or_archive_is_noticed(home: Path, manifest: Manifest, pattern: str) -> None:
    for path in (home / "backups").glob(pattern):
        path.write_bytes(path.read_bytes()[::-1])
    with pytest.raises(BackupError):
        (check_archive if "chunks" in pattern else check_backup)(home, manifest)


@pytest.mark.slow
def test_lost_message_is_noticed(primary: tuple[Cluster, int], manifest: Manifest) -> None:
    with channel_on(primary[0], "node1", vhost="snapshot") as channel:
        get(channel, "classic")
        channel.basic_publish("", "classic", b"substitute")
    with pytest.raises(AssertionError, match="differs from the manifest"):
        broker.check_messages(primary[0], manifest)


@pytest.mark.slow
def test_changed_row_is_noticed(release: Release, home: Path) -> None:
    with closing(sqlite3.connect(home / "console.sqlite3")) as database, database:
        database.execute("UPDATE monitoring_rule SET threshold = 11")
    result = run_python(home, "-m", "tests.upgrade.console", release.version)
    assert "monitoring.Rule differs from the manifest" in result.stderr
