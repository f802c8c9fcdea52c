"""The broker's archiver processes write the archive while no console runs, and take over from each other."""

from __future__ import annotations

import os
import signal
import subprocess
import sys
import time
from collections.abc import Callable, Iterator
from contextlib import suppress
from pathlib import Path
from typing import Any

import pytest

from brokers.adapters.embedded.cluster import EmbeddedCluster
from brokers.backup_storage.archive.manifest_writer import verify_archive_identity
from brokers.backup_storage.archive.recovery import ArchiveReader
from brokers.backup_storage.archive.store import ArchiveStore
from brokers.backup_storage.keys import Keys
from brokers.embedded.engine.control import api
from brokers.embedded.supervisor.background import start_in_background, stop_in_background
from brokers.embedded.supervisor.child import PROJECT_ROOT, terminate_with_parent
from brokers.features.backups.archive import runner as archives
from brokers.features.backups.operations.restore_queue import RestoreQueue
from brokers.framework.operations import runner
from brokers.models import Archive
from brokers.models import Cluster as Row
from tests.cluster.harness import Cluster, free_base_port
from tests.cluster.stack import SupervisedCluster
from tests.cluster.test_archives import bodies, get_and_ack, publish, recover
from tests.operations import run_to_success
from tests.recovery import recover_contents
from tests.timeouts import WAIT_TIMEOUT_S, until

pytestmark = [pytest.mark.slow, pytest.mark.django_db]

KEY = "a key that is long enough"


@pytest.fixture(autouse=True)
def _shared_store(settings: Any, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    settings.MQ_BACKUPS = str(tmp_path / "backups")
    monkeypatch.setenv("MQ_BACKUPS", settings.MQ_BACKUPS)
    monkeypatch.setenv("MQ_BACKUP_KEY", KEY)


def wait_until_archived(archive: Archive) -> float:
    """Return the time of a round that started after this call. It is read from the store, without the console."""
    now = time.time()

    def complete() -> float | None:
        head = verify_archive_identity(ArchiveStore(), Keys.load(), archive.name)
        return head.complete if head is not None and (head.complete or 0.0) > now else None

    return until(complete, "the archive has caught up")


def archiver_pids(home: Path) -> list[int]:
    pids = []
    for path in Path("/proc").glob("[0-9]*/cmdline"):
        with suppress(OSError):  # The process has exited.
            if f"brokers.archiver\0{home}\0".encode() in path.read_bytes():
                pids.append(int(path.parent.name))
    return pids


def test_broker_archives_without_a_console(
    settings: Any, tmp_path: Path, request: pytest.FixtureRequest
) -> None:
    home = settings.MQ_HOME = tmp_path / "home"
    request.addfinalizer(lambda: stop_in_background(home))
    port = free_base_port(1)
    start_in_background(home, 1, port)
    cluster = SupervisedCluster(home, nodes=1, base=port)
    row = Row.objects.get(slug="local")
    publish(cluster, "orders", [b"1", b"2"])
    assert not archiver_pids(home)
    archive = archives.enable(row)
    # The console's database is lost, and its machine no longer runs the cluster's console.
    Archive.objects.all().delete()
    cluster.control.send(api.SetConsoleHost("elsewhere", "new"))
    (home / "console-token").write_text("replaced")
    first = wait_until_archived(archive)

    stop_in_background(home)
    assert not archiver_pids(home)
    start_in_background(home, 1, port)
    assert get_and_ack(cluster, "orders", 1) == [b"1"]
    publish(cluster, "orders", [b"3"])
    second = wait_until_archived(archive)
    EmbeddedCluster(home, is_console=False).topology().delete_queue(("/", "orders"))
    wait_until_archived(archive)

    (home / "console-token").unlink()
    archives.refresh(row)
    archive = row.archives.get()
    assert archive.problem == ""
    assert [item["is_writer"] for item in archive.archivers] == [True]
    assert bodies(recover(archive, first), "orders") == [b"1", b"2"]
    assert bodies(recover(archive, second), "orders") == [b"2", b"3"]
    run_to_success(runner.plan_and_confirm(RestoreQueue(), row, {"vhost": "/", "name": "orders"}))
    assert get_and_ack(cluster, "orders", 2) == [b"2", b"3"]
    archives.disable(row)
    until(lambda: not archiver_pids(home), "the archiver has stopped")


StartArchiver = Callable[..., subprocess.Popen[bytes]]


@pytest.fixture
def start_archiver(settings: Any) -> Iterator[StartArchiver]:
    processes: list[subprocess.Popen[bytes]] = []

    def start(home: Path | None = None, **variables: str) -> subprocess.Popen[bytes]:
        command = [sys.executable, "-m", "brokers.archiver", str(home or settings.MQ_HOME)]
        environment = {**os.environ, "DJANGO_SETTINGS_MODULE": "", **variables}
        processes.append(
            subprocess.Popen(command, cwd=PROJECT_ROOT, env=environment, preexec_fn=terminate_with_parent())
        )
        return processes[-1]

    yield start
    for process in processes:
        process.kill()
        process.wait(WAIT_TIMEOUT_S)


def test_archiver_with_the_key_and_the_store_takes_over(
    make_cluster: Callable[..., Cluster], settings: Any, tmp_path: Path, start_archiver: StartArchiver
) -> None:
    cluster = make_cluster(3).start()
    settings.MQ_HOME = cluster.config.home
    row = Row.objects.get(slug="local")
    archive = archives.enable(row)
    logs = row.adapter().logs()
    publish(cluster, "orders", [b"1"])

    def problem() -> str:
        archives.refresh(row)
        return row.archives.get().problem

    unfit = [start_archiver(MQ_BACKUP_KEY=""), start_archiver(MQ_BACKUPS=str(tmp_path / "unmounted"))]
    until(lambda: "set MQ_BACKUP_KEY" in (text := problem()) and "mount the store" in text, "both report why")
    assert not logs.archive_state().writer
    unfit[0].kill()

    paused = start_archiver()
    wait_until_archived(archive)
    first_writer = logs.archive_state().writer
    successor = start_archiver()
    until(lambda: sum(item.is_ready for item in logs.archive_state().archivers) == 2, "both are ready")

    # The writer's machine stalls, and it also had the metadata leader.
    paused.send_signal(signal.SIGSTOP)
    cluster.kill(cluster.snapshot()["metadata"]["leader"])
    cluster.wait_for_quorum()
    publish(cluster, "orders", [b"2"])
    wait_until_archived(archive)
    assert logs.archive_state().writer not in ("", first_writer)

    paused.send_signal(signal.SIGCONT)
    wait_until_archived(archive)
    successor.terminate()
    assert successor.wait(WAIT_TIMEOUT_S) == 0
    publish(cluster, "orders", [b"3"])
    moment = wait_until_archived(archive)
    assert logs.archive_state().writer == first_writer
    assert problem() == ""
    assert not [gap for gap in row.archives.get().gaps if gap["reason"] == "damage"]
    assert bodies(recover(archive, moment), "orders") == [b"1", b"2", b"3"]


def test_writer_whose_store_fails_is_replaced(
    make_cluster: Callable[..., Cluster], settings: Any, tmp_path: Path, start_archiver: StartArchiver
) -> None:
    settings.MQ_HOME = make_cluster(1).start().config.home
    row = Row.objects.get(slug="local")
    archive = archives.enable(row)
    logs = row.adapter().logs()
    mount = tmp_path / "mount"
    mount.symlink_to(settings.MQ_BACKUPS)
    start_archiver(MQ_BACKUPS=str(mount))
    wait_until_archived(archive)
    first_writer = logs.archive_state().writer
    start_archiver()
    mount.unlink()
    until(lambda: logs.archive_state().writer != first_writer, "the other archiver has the lease")
    wait_until_archived(archive)


def test_archive_follows_the_primary_site(
    make_cluster: Callable[..., Cluster], settings: Any, start_archiver: StartArchiver
) -> None:
    site_a = make_cluster(1).start()
    site_b = make_cluster(1).start()
    settings.MQ_HOME = site_a.config.home
    row = Row.objects.get(slug="local")
    archive = archives.enable(row)
    config = row.adapter().logs().archive_state().config
    assert config is not None
    start_archiver(site_a.config.home)
    start_archiver(site_b.config.home)
    publish(site_a, "orders", [b"0", b"1", b"2"])
    get_and_ack(site_a, "orders", 1)
    expected = {wait_until_archived(archive): [b"1", b"2"]}

    def wait_until_replicated(standby: Cluster) -> None:
        started_at = time.monotonic()

        def is_current() -> bool:
            elapsed_s = time.monotonic() - started_at  # Read first: a slow response must not count.
            status = standby.control.send(api.StandbyStatus())
            lag_s = status.recovery_point_s
            return status.promotable and lag_s is not None and lag_s < elapsed_s - 1

        until(is_current, "the standby has caught up")

    def wait_until_active(site: Cluster) -> None:
        until(lambda: site.control.send(api.StandbyStatus()).is_active, "the site is active")

    site_b.control.send(api.StandbyFollow(site_a.control.send(api.StandbyInvite()).invitation))
    assert site_b.control.send(api.GetArchiveState()).config is None
    site_b.control.send(api.ConfigureArchive(config))
    wait_until_replicated(site_b)
    publish(site_a, "orders", [b"3"])
    get_and_ack(site_a, "orders", 1)
    expected[wait_until_archived(archive)] = [b"2", b"3"]

    site_a.control.send(api.StandbySwitchover(1))
    wait_until_active(site_b)
    publish(site_b, "orders", [b"4"])
    get_and_ack(site_b, "orders", 1)
    expected[wait_until_archived(archive)] = [b"3", b"4"]

    # Site A is promoted by force, while site B does not respond. B's archiver keeps running.
    wait_until_replicated(site_a)
    site_b.pause("node1")
    site_a.control.send(api.StandbyPromote(site_a.control.send(api.StandbyStatus()).epoch))
    wait_until_active(site_a)
    publish(site_a, "orders", [b"5"])
    expected[wait_until_archived(archive)] = [b"3", b"4", b"5"]
    site_b.resume("node1")
    until(lambda: site_b.control.send(api.StandbyStatus()).role == "fenced", "site B is fenced")
    get_and_ack(site_a, "orders", 1)
    expected[wait_until_archived(archive)] = [b"4", b"5"]

    reader = ArchiveReader(ArchiveStore(), archive.name, Keys.load())
    assert reader.head.epoch == site_a.control.send(api.StandbyStatus()).epoch
    assert reader.head.timeline == 3
    assert {moment: recover_contents(reader, moment)["orders"] for moment in expected} == expected
    archives.refresh(row)
    assert not row.deleted_queues().exists()
    assert "damage" not in {gap.reason for gap in reader.head.gaps}
