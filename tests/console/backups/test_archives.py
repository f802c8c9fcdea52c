"""The continuous archive in the console: status, settings, point-in-time recovery and lag."""

from __future__ import annotations

import json
import re
import shutil
import time
from collections.abc import Generator
from contextlib import closing
from dataclasses import replace
from datetime import datetime, timedelta
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest
from django.core.management import CommandError, call_command
from django.test import Client
from django.utils import timezone

from brokers.adapters.control.logs import ArchiverReport
from brokers.backup_storage.archive import manifest, recovery
from brokers.backup_storage.archive.manifest import Round, read_head, write_head
from brokers.backup_storage.archive.queue_index import ArchivedLog, ArchivedLogs
from brokers.backup_storage.archive.recovered_queue import FrameList, RecoveredQueue
from brokers.backup_storage.archive.store import ArchiveStore
from brokers.backup_storage.errors import BackupError
from brokers.domain.errors import RequestRejected
from brokers.features.backups.archive import runner
from brokers.features.backups.operations import restore_queue
from brokers.features.backups.operations.backup import Recovery
from brokers.framework.operations import worker
from brokers.framework.operations.runner import plan_and_confirm
from brokers.management.common import ClusterCommand
from brokers.models import Archive, Backup, Cluster, Operation
from monitoring.timeseries import backups
from tests.archives import SETTINGS, open_archiver
from tests.console.dialogs import confirm
from tests.console.fakes.cluster import FakeCluster
from tests.console.fakes.logs import FakeLogs, LoggedContent
from tests.plans import refusal_of
from tests.virtual_clock import VirtualClock

pytestmark = pytest.mark.slow

BACKUPS_URL = "/clusters/local/backups/"
SETTINGS_URL = f"{BACKUPS_URL}archive/"
RECOVER_URL = f"{BACKUPS_URL}archive/recover/"


@pytest.fixture
def logs(fake: FakeCluster, settings: Any, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> FakeLogs:
    settings.MQ_BACKUPS = str(tmp_path / "backups")
    fake_logs = FakeLogs()
    monkeypatch.setattr(FakeCluster, "logs", lambda self: fake_logs)
    monkeypatch.setattr(FakeCluster, "content", lambda self: LoggedContent(fake_logs))
    fake_logs.declare("orders").publish(b"first", b"second")
    fake_logs.declare("letters").publish(b"third")
    return fake_logs


def create_archive(row: Cluster) -> Archive:
    """Enable an archive and run two rounds."""
    archive_row = runner.enable(row)
    with closing(open_archiver(archive_row)) as archiver:
        for _ in range(2):
            archiver.write_round(SETTINGS)
    runner.refresh(row)
    archive_row.refresh_from_db()
    return archive_row


def test_enable_disable_and_replace_archive(row: Cluster, logs: FakeLogs, operator: Client) -> None:
    assert "Archiving is disabled. When enabled" in operator.get(BACKUPS_URL).content.decode()
    assert (
        operator.post(SETTINGS_URL, {"enabled": "on", "base_hours": "0", "keep_days": "7"}).status_code == 409
    )
    operator.post(SETTINGS_URL, {"enabled": "on", "base_hours": "2", "keep_days": "3"})
    archive_row = Archive.objects.get()
    assert archive_row.enabled is True
    assert archive_row.base_hours == 2
    assert archive_row.keep_days == 3
    assert "none yet: the first base snapshots" in operator.get(BACKUPS_URL).content.decode()
    runner.disable(row)
    operator.post(SETTINGS_URL, {"enabled": "on", "base_hours": "2", "keep_days": "3", "new": "on"})
    assert Archive.objects.count() == 2
    assert Archive.objects.filter(enabled=True).count() == 1


def test_archiver_with_a_fast_clock_cannot_hide_its_lag(row: Cluster, logs: FakeLogs) -> None:
    create_archive(row)
    Archive.objects.update(complete=timezone.now() + timedelta(hours=1))
    assert backups.backup_metrics(row, time.time())["archive_lag"] > 60


def test_the_recovery_point_is_shown_in_seconds(row: Cluster, logs: FakeLogs, viewer: Client) -> None:
    archive_row = create_archive(row)
    Archive.objects.update(complete=timezone.now() - timedelta(seconds=7))
    page = viewer.get(BACKUPS_URL).content.decode()
    assert "data-recovery-point>7 s<" in page
    assert "Point-in-time recovery" not in page
    assert archive_row.lag is not None


@pytest.mark.parametrize("url", [SETTINGS_URL, RECOVER_URL])
def test_viewer_cannot_configure_or_recover(row: Cluster, logs: FakeLogs, viewer: Client, url: str) -> None:
    assert viewer.get(url).status_code == 403
    assert viewer.post(url).status_code == 403


def test_recovery_page_links_to_settings_without_an_archive(
    row: Cluster, logs: FakeLogs, operator: Client
) -> None:
    response = operator.get(RECOVER_URL)
    html = response.content.decode()
    assert "This cluster has no archive." in html
    assert f'hx-get="{SETTINGS_URL}"' in html


def test_archive_stays_usable_after_a_release_raises_its_version(
    row: Cluster, logs: FakeLogs, monkeypatch: pytest.MonkeyPatch
) -> None:
    archive_row = create_archive(row)
    name = archive_row.name
    keys = runner.archive_keys(archive_row)
    before = read_head(ArchiveStore(), keys, name), manifest.identity_file_content(keys, name)
    monkeypatch.setattr(manifest, "FORMAT_VERSION", manifest.FORMAT_VERSION + 1)
    assert (read_head(ArchiveStore(), keys, name), manifest.identity_file_content(keys, name)) == before


def test_recovery_works_for_an_archive_shorter_than_one_second(
    row: Cluster, logs: FakeLogs, operator: Client, monkeypatch: pytest.MonkeyPatch
) -> None:
    archive_row = create_archive(row)
    head = read_head(ArchiveStore(), runner.archive_keys(archive_row), archive_row.name)
    assert head.earliest is not None
    short = replace(head, moment=head.earliest)
    monkeypatch.setattr(recovery, "read_head", lambda *args: short)
    at = operator.get(RECOVER_URL).content.decode().split('name="at"')[1].split('value="')[1].split('"')[0]
    response = operator.post(RECOVER_URL, {"at": at, "scope": "all", "dry_run": "1"})
    assert response.status_code == 200
    assert "The state of 2 queues" in response.content.decode()


def test_point_in_time_recovery_creates_a_backup(
    row: Cluster,
    logs: FakeLogs,
    operator: Client,
    monkeypatch: pytest.MonkeyPatch,
    django_capture_on_commit_callbacks: Any,
) -> None:
    archive_row = create_archive(row)
    # The form accepts whole seconds, and this archive is less than one second old.
    later = replace(
        read_head(ArchiveStore(), runner.archive_keys(archive_row), archive_row.name), moment=time.time() + 3
    )
    monkeypatch.setattr(recovery, "read_head", lambda *args: later)
    page = operator.get(RECOVER_URL).content.decode()
    assert "orders" in page
    at = page.split('name="at"')[1].split('value="')[1].split('"')[0]
    form = {"at": at, "scope": "some", "queues": [json.dumps(["/", "orders"])]}
    preview = operator.post(RECOVER_URL, {**form, "dry_run": "1"})
    assert preview.status_code == 200
    assert "The state of 1 queue and" in preview.content.decode()
    assert not Operation.objects.exists()
    enqueued: list[int] = []
    monkeypatch.setattr(worker, "enqueue", enqueued.append)
    with django_capture_on_commit_callbacks(execute=True):
        response = confirm(operator, RECOVER_URL, {**form, "reason": "to see"})
    operation = Operation.objects.get(kind="recovery")
    assert response["Location"] == f"/clusters/local/operations/{operation.pk}/"
    assert enqueued == [operation.pk]
    assert not worker.run_slice(operation.pk)
    operation.refresh_from_db()
    assert operation.state == Operation.State.DONE, operation.error
    backup = Backup.objects.get()
    assert backup.messages == 2
    assert backup.queues.get().name == "orders"
    assert backup.name in operator.get(BACKUPS_URL).content.decode()
    assert operator.get(f"{BACKUPS_URL}of/{backup.name}/restore/").status_code == 200


def test_time_outside_the_archive_is_rejected(row: Cluster, logs: FakeLogs, operator: Client) -> None:
    create_archive(row)
    response = operator.post(RECOVER_URL, {"at": "2020-01-01T00:00:00", "scope": "all"})
    assert response.status_code == 409
    assert "but 2020-01-01 00:00:00.000 UTC was requested" in response.content.decode()
    assert operator.post(RECOVER_URL, {"at": "nonsense", "scope": "all"}).status_code == 409


def test_recovery_from_a_corrupt_archive_leaves_no_backup(row: Cluster, logs: FakeLogs) -> None:
    archive_row = create_archive(row)
    assert archive_row.complete is not None
    params = {
        "store": "",
        "archive": archive_row.name,
        "at": archive_row.complete.timestamp(),
        "queues": None,
    }
    operation = plan_and_confirm(Recovery(), row, params)
    for chunk in (Path(ArchiveStore().url) / archive_row.name / "chunks").iterdir():
        chunk.write_bytes(bytes(chunk.stat().st_size))
    assert not worker.run_slice(operation.pk)
    operation.refresh_from_db()
    assert operation.state == Operation.State.FAILED
    assert "corrupt or were modified" in operation.error
    assert not Backup.objects.exists()


def test_a_recovery_that_an_older_database_resumes_keeps_its_backup(row: Cluster, logs: FakeLogs) -> None:
    archive_row = create_archive(row)
    assert archive_row.complete is not None
    params = {"store": "", "archive": archive_row.name, "at": archive_row.complete.timestamp()}
    operation = plan_and_confirm(Recovery(), row, {**params, "queues": None})
    assert not worker.run_slice(operation.pk)
    result = Operation.objects.get(pk=operation.pk).result
    operation.save()  # as it was before it ran
    Backup.objects.update(completed=None, messages=0)
    shutil.rmtree(Path(ArchiveStore().url) / archive_row.name)
    assert not worker.run_slice(operation.pk)
    operation.refresh_from_db()
    assert operation.state == Operation.State.DONE
    assert operation.result == result
    assert Backup.objects.get(completed__isnull=False).messages == 3


def test_recovery_resumes_after_a_worker_crash(
    row: Cluster, logs: FakeLogs, monkeypatch: pytest.MonkeyPatch
) -> None:
    archive_row = create_archive(row)
    assert archive_row.complete is not None
    params = {
        "store": "",
        "archive": archive_row.name,
        "at": archive_row.complete.timestamp(),
        "queues": None,
    }
    operation = plan_and_confirm(Recovery(), row, params)
    computed: list[str] = []
    original = recovery.ArchiveReader.recover_queue

    def crash_on_second_queue(
        self: recovery.ArchiveReader, archived_log: ArchivedLog, frames: FrameList
    ) -> Generator[int, None, RecoveredQueue]:
        computed.append(archived_log.name)
        if len(computed) == 2:
            raise KeyboardInterrupt
        return original(self, archived_log, frames)

    monkeypatch.setattr(recovery.ArchiveReader, "recover_queue", crash_on_second_queue)
    with pytest.raises(KeyboardInterrupt):
        worker.run_slice(operation.pk)
    Operation.objects.update(leased_until=timezone.now() - timedelta(seconds=1))
    assert not worker.run_slice(operation.pk)
    operation.refresh_from_db()
    assert operation.state == Operation.State.DONE, operation.error
    assert computed == ["letters", "orders", "orders"]
    backup = Backup.objects.get()
    assert [(queue.name, queue.messages) for queue in backup.queues.all()] == [("letters", 1), ("orders", 2)]
    assert backup.messages == operation.result["messages"] == 3


def test_archive_lag_is_measured_from_when_it_was_enabled(row: Cluster, logs: FakeLogs) -> None:
    create_archive(row)
    now = timezone.now()
    for since, complete, lag in ((60, None, 60), (60, 3600, 60), (3600, 180, 180)):
        Archive.objects.update(
            since=now - timedelta(seconds=since),
            complete=None if complete is None else now - timedelta(seconds=complete),
        )
        assert backups.backup_metrics(row, now.timestamp())["archive_lag"] == lag


def test_newer_settings_are_copied_in_either_direction(row: Cluster, logs: FakeLogs) -> None:
    name = create_archive(row).name
    earlier = logs.config
    runner.enable(row, keep_days=3)
    config = logs.config
    for logs.config in (None, earlier):  # The cluster is created again, or rolled back.
        runner.refresh(row)
        assert logs.config == config

    logs.delete("orders")
    create_archive(row)
    Archive.objects.all().delete()  # The console has lost its database.
    runner.refresh(row)
    archive = Archive.objects.get()
    assert archive.name == name
    assert archive.enabled is True
    assert archive.queues == 1
    assert archive.problem == ""
    assert [deletion.name for deletion in row.deleted_queues()] == ["orders"]


def test_status_explains_why_nothing_is_archived(
    row: Cluster, logs: FakeLogs, viewer: Client, virtual_clock: VirtualClock
) -> None:
    create_archive(row)
    assert Archive.objects.get().problem == ""
    virtual_clock.advance(runner.STALLED_AFTER_S + 1)
    runner.refresh(row)
    assert "No archiver writes" in Archive.objects.get().problem

    logs.archivers = (ArchiverReport("token", "mq2", problem="no key"),)
    runner.refresh(row)
    assert "mq2: no key" in viewer.get(BACKUPS_URL).content.decode()

    logs.is_writable = False
    long_ago = timezone.now() - timedelta(hours=1)
    Archive.objects.update(since=long_ago)
    runner.refresh(row)
    archive = Archive.objects.get()
    assert "not the primary" in archive.problem
    assert archive.since > long_ago  # A standby has no archive lag.


def test_rounds_of_the_new_primary_do_not_count_for_the_former_one(row: Cluster, logs: FakeLogs) -> None:
    before = create_archive(row)
    store = ArchiveStore()
    keys = runner.archive_keys(before)
    head = read_head(store, keys, before.name)
    write_head(store, keys, replace(head, epoch=2, moment=head.moment + 5))
    logs.epoch = 1
    runner.refresh(row)
    archive = Archive.objects.get()
    assert "belongs to a site with epoch 2" in archive.problem
    assert archive.complete == before.complete is not None


def test_archive_of_another_site_is_continued_by_name(row: Cluster, logs: FakeLogs) -> None:
    shared = create_archive(row).name
    runner.enable(row, new=True)
    call_command("archive", "on", "--name", shared)
    assert logs.config is not None
    assert logs.config.name == row.archives.all()[0].name == shared
    with pytest.raises(CommandError, match="archive-unknown is missing"):
        call_command("archive", "on", "--name", "archive-unknown")


def test_an_encrypted_archive_needs_its_key(
    row: Cluster, logs: FakeLogs, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("MQ_BACKUP_KEY", "a key that is long enough")
    archive_row = create_archive(row)
    assert archive_row.encrypted
    monkeypatch.delenv("MQ_BACKUP_KEY")
    with pytest.raises(CommandError, match="set MQ_BACKUP_KEY"):
        call_command("archive", "on")
    monkeypatch.setenv("MQ_BACKUP_KEY", "another key that is long enough")
    with pytest.raises(CommandError, match="signed with another key"):
        call_command("archive", "on")


def test_setting_the_key_asks_for_a_new_archive(
    row: Cluster, logs: FakeLogs, monkeypatch: pytest.MonkeyPatch
) -> None:
    create_archive(row)
    monkeypatch.setenv("MQ_BACKUP_KEY", "a key that is long enough")
    runner.refresh(row)
    problem = row.archives.get().problem
    assert "archive on --new" in problem
    assert "mount" not in problem
    call_command("archive", "on", "--new")
    assert row.archives.get(enabled=True).encrypted


def test_a_cluster_without_logs_has_no_archive(
    row: Cluster, fake: FakeCluster, operator: Client, settings: Any, tmp_path: Path
) -> None:
    settings.MQ_BACKUPS = str(tmp_path / "backups")
    with pytest.raises(RequestRejected):
        runner.enable(row)
    response = operator.post(SETTINGS_URL, {"enabled": "on", "base_hours": "2", "keep_days": "3"})
    assert response.status_code == 409
    assert "does not support continuous backup" in response.content.decode()


def test_archive_commands(row: Cluster, logs: FakeLogs, capsys: pytest.CaptureFixture[str]) -> None:
    archive_row = create_archive(row)
    call_command("archive", "status", "--json")
    status = json.loads(capsys.readouterr().out)["archives"][0]
    assert status["name"] == archive_row.name
    assert status["recovery_point_seconds"] >= 0
    assert status["queues"] == 2
    assert status["behind"] == 0
    call_command("archive", "recover", "--json")
    assert json.loads(capsys.readouterr().out)["messages"] == 3
    call_command("archive", "off")
    call_command("archive", "status")
    assert f"{archive_row.name}  off" in capsys.readouterr().out
    call_command("archive", "on")
    assert archive_row.name in capsys.readouterr().out
    with pytest.raises(CommandError, match="covers .* but .* was requested"):
        call_command("archive", "recover", "--at", "2020-01-01T00:00:00")


def test_time_in_an_outage_is_refused_unless_the_risk_is_accepted(
    row: Cluster,
    logs: FakeLogs,
    viewer: Client,
    monkeypatch: pytest.MonkeyPatch,
    virtual_clock: VirtualClock,
    capsys: pytest.CaptureFixture[str],
) -> None:
    with monkeypatch.context() as patch:
        patch.setattr(virtual_clock, "time", lambda: time.time() - 300)
        create_archive(row)
    logs.queues["orders"].publish(b"during the outage")
    name = create_archive(row).name
    at = (timezone.now() - timedelta(seconds=100)).isoformat()
    for command in (("archive", "recover"), ("restore", "--archive", name, "--dry-run")):
        with pytest.raises(
            CommandError, match="does not cover the requested time.*all queues.*--accept-risk loss"
        ):
            call_command(*command, "--at", at)
    call_command("archive", "recover", "--at", at, "--accept-risk", "loss")
    output = capsys.readouterr()
    assert "3 messages" in output.out
    assert "Warning: The archive does not cover" in output.err
    call_command("archive", "status")
    status = capsys.readouterr().out
    assert "all queues: archiving was interrupted" in status
    assert "archiving was interrupted" in viewer.get(BACKUPS_URL).content.decode()
    archive = row.archives.get()
    start, gap_end = re.findall(r"(?:covers|gap .* to) (\S+ \S+) UTC", status)
    assert archive.earliest is not None
    assert datetime.fromisoformat(f"{start}Z") >= archive.earliest
    assert datetime.fromisoformat(f"{gap_end}Z").timestamp() >= archive.gaps[0]["end"]


def test_restoring_a_queue_that_was_deleted_in_an_outage_is_a_risk(
    row: Cluster, logs: FakeLogs, monkeypatch: pytest.MonkeyPatch, virtual_clock: VirtualClock
) -> None:
    with monkeypatch.context() as patch:
        patch.setattr(virtual_clock, "time", lambda: time.time() - 300)
        create_archive(row)
    logs.queues["orders"].publish(b"during the outage")
    logs.delete("orders")
    create_archive(row)
    monkeypatch.setattr(
        restore_queue._ArchivedQueue, "definitions", lambda *_: SimpleNamespace(creatable=(), lines=tuple)
    )
    monkeypatch.setattr(restore_queue.RestoreQueue, "transfers", lambda *_: ())
    kind = restore_queue.RestoreQueue()
    plan = kind.plan(row, row.adapter(), kind.load({"vhost": "/", "name": "orders"}))
    assert "archiving was interrupted" in refusal_of(plan)


def test_restore_finds_an_archive_in_its_own_store_by_name(
    row: Cluster, logs: FakeLogs, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    runner.enable(row, store=str(tmp_path / "elsewhere"))
    archive_row = create_archive(row)
    assert archive_row.complete is not None
    monkeypatch.setattr(ClusterCommand, "confirm_or_preview", lambda *arguments: None)
    call_command("restore", "--archive", archive_row.name, "--at", archive_row.complete.isoformat())
    assert Backup.objects.get().messages == 3


def test_restore_from_an_archive_is_refused_while_an_earlier_one_is_paused(
    row: Cluster, logs: FakeLogs, monkeypatch: pytest.MonkeyPatch
) -> None:
    archive_row = create_archive(row)
    assert archive_row.complete is not None
    command = "restore", "--archive", archive_row.name, "--at", archive_row.complete.isoformat()
    monkeypatch.setattr(ClusterCommand, "confirm_or_preview", lambda *arguments: None)
    call_command(*command)
    paused = row.operations.create(
        kind="restore", params={"backup": Backup.objects.get().name}, state=Operation.State.PAUSED
    )
    with pytest.raises(CommandError, match=f"already in progress.*\n.*--resume {paused.pk}"):
        call_command(*command)
    assert Backup.objects.count() == 1
    worker.cancel(paused)
    call_command(*command)


def test_damage_is_reported_in_the_status_and_as_a_metric(row: Cluster, logs: FakeLogs) -> None:
    archive_row = create_archive(row)
    assert backups.backup_metrics(row, time.time())["backups_damaged"] == 0
    next((Path(ArchiveStore().url) / archive_row.name / "chunks").iterdir()).unlink()
    logs.leaderless.add("orders")
    archive_row = create_archive(row)
    assert archive_row.complete is None
    assert "missing or corrupt" in archive_row.problem
    logs.leaderless.clear()
    archive_row = create_archive(row)
    assert archive_row.complete is not None
    assert archive_row.problem == ""
    assert backups.backup_metrics(row, time.time())["backups_damaged"] == 1
    assert backups.backup_metrics(row, time.time() + 2 * 86_400)["backups_damaged"] == 0


def test_recovery_without_a_base_for_one_queue_is_partial(
    row: Cluster, logs: FakeLogs, monkeypatch: pytest.MonkeyPatch
) -> None:
    archive_row = create_archive(row)
    assert archive_row.complete is not None
    add = ArchivedLogs.add

    def add_without_base(archived_logs: ArchivedLogs, round_: Round) -> None:
        add(archived_logs, round_)
        archived_logs.queues[logs.queues["letters"].group].base = None

    monkeypatch.setattr(ArchivedLogs, "add", add_without_base)
    params = {
        "store": "",
        "archive": archive_row.name,
        "at": archive_row.complete.timestamp(),
        "queues": None,
    }
    operation = plan_and_confirm(Recovery(), row, params)
    worker.run_slice(operation.pk)
    operation.refresh_from_db()
    assert operation.outcome == Operation.State.PARTIAL
    assert operation.result["unavailable"] == [["/", "letters"]]
    assert Backup.objects.get().partial


@pytest.mark.parametrize(
    ("kind", "selection"),
    [
        (Recovery(), {"queues": [["/", "orders"]]}),
        (restore_queue.RestoreQueue(), {"vhost": "/", "name": "orders"}),
    ],
)
def test_queue_that_is_missing_after_a_rollback_is_reported_as_a_gap(
    row: Cluster, logs: FakeLogs, kind: Any, selection: dict[str, Any]
) -> None:
    archive_row = create_archive(row)
    logs.queues["orders"].uid = "another"
    logs.boot = "second"
    logs.leaderless = {"orders"}
    with closing(open_archiver(archive_row)) as archiver:
        at = archiver.write_round(SETTINGS).moment
    params = {"store": "", "archive": archive_row.name, "at": at}
    with pytest.raises(BackupError, match="It has a gap"):
        kind.plan(row, row.adapter(), kind.load(params | selection))
