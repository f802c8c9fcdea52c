"""Locations, copies and evidence are read from the system, and scheduled backups report their failures."""

from __future__ import annotations

import shutil
import time
from dataclasses import replace
from datetime import timedelta
from pathlib import Path
from typing import Any

import pytest
from django.test import Client

from brokers.backup_storage.errors import BackupError
from brokers.embedded.engine.control.definition_rows import PolicyRow
from brokers.features.backups import deletion, schedule
from brokers.features.readiness import locations
from brokers.features.readiness.collection import collect_facts
from brokers.features.readiness.facts import Place
from brokers.features.readiness.locations import Locator
from brokers.features.standby.operations.rehearse import RehearsalResult
from brokers.models import Backup, BackupSchedule, Cluster, Operation
from brokers.system import hardware
from monitoring.timeseries.backups import backup_metrics
from tests.console.drills.test_drills import RESULT as DRILL_RESULT
from tests.console.fakes.cluster import FakeCluster, node, queue
from tests.console.fakes.content import FakeContent, run_to_success
from tests.console.fakes.standby import FakeStandby, other_site, standby_site

pytestmark = pytest.mark.slow


def test_a_detected_location_overrides_the_declared_one(
    settings: Any, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("MQ_BACKUPS_LOCATION", "other-site")
    monkeypatch.setenv("MQ_STANDBY_LOCATION", "other-site")
    locator = Locator([node(number, host=f"203.0.113.{number}", boot_id="shared") for number in (1, 2)])
    assert locator.nodes["node1"] == locator.nodes["node2"]
    assert locator.locate_store().machine == locator.console.machine
    assert locator.locate_site(other_site(addresses=("127.0.0.2:25672",))) == locator.console
    settings.MQ_BACKUPS = "s3://bucket"
    for host, place in (
        ("localhost", locator.console),
        ("[::1]", locator.console),
        ("203.0.113.1", locator.nodes["node1"]),
        ("203.0.113.9", Place(declared="other-site")),
    ):
        monkeypatch.setenv("MQ_BACKUP_S3_ENDPOINT", f"http://{host}:9000")
        assert locator.locate_store() == place
    assert locator.locate_store("s3://another-bucket") == Place()


def test_symbolic_links_are_followed(tmp_path: Path) -> None:
    (tmp_path / "link").symlink_to("/proc")
    assert hardware.device_number(tmp_path / "link/new") == hardware.device_number(Path("/proc"))


@pytest.mark.parametrize(("device", "name"), [("pci/sda/sda2", "sda"), ("virtual/loop0/loop0p1", "")])
def test_disk_of_a_partition(tmp_path: Path, monkeypatch: pytest.MonkeyPatch, device: str, name: str) -> None:
    (tmp_path / device / "partition").mkdir(parents=True)
    (tmp_path / hardware.device_number(tmp_path)).symlink_to(device)
    monkeypatch.setattr(hardware, "BLOCK_DEVICES", tmp_path)
    assert hardware.disk_name(tmp_path) == name


def test_a_network_mount_is_on_its_server(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    mounts = tmp_path / "mountinfo"
    options = "rw,clientaddr=127.0.0.1,addr=203.0.113.9"
    mounts.write_text(f"40 1 {hardware.device_number(tmp_path)} / /mnt rw - nfs4 nas:/backups {options}\n")
    monkeypatch.setattr(locations, "MOUNTS", mounts)
    assert Locator().locate_path(tmp_path, "other-zone") == Place(declared="other-zone")


def test_only_readable_whole_backups_count(row: Cluster, content: FakeContent, settings: Any) -> None:
    definitions = run_to_success(schedule.start(row, [], dispatch=False)).backup
    row.operations.create(kind="verify", state="done", params={"backup": definitions.name})
    assert [copy.method for copy in collect_facts(row).copies] == ["replay"]
    whole = run_to_success(schedule.start(row, dispatch=False)).backup
    facts = collect_facts(row)
    assert facts.copies[0].problem == ""
    assert facts.evidence == {}
    assert facts.database_backup is None
    for state in ("done", "failed"):
        row.operations.create(kind="verify", state=state, params={"backup": whole.name})
        assert collect_facts(row).evidence["backup"].has_passed == (state == "done")
    settings.SECRET_KEY = "another key"
    row.save()  # Only the backup still needs the previous key.
    assert [copy.method for copy in collect_facts(row).copies] == ["replay"]
    Backup.objects.update(key_id="")  # as release 0.9 has stored it
    assert collect_facts(row).copies[0].problem
    Backup.objects.update(partial=True)
    assert [copy.method for copy in collect_facts(row).copies] == ["replay"]


def test_a_failed_drill_counts_until_it_is_repeated(row: Cluster) -> None:
    for fault, name, lost, has_passed in (
        ("kill", "node1", 1, False),
        ("transfer", "node1", 0, False),
        ("kill", "node2", 0, False),
        ("kill", "node1", 0, True),
    ):
        result = DRILL_RESULT | {"lost": lost}
        row.operations.create(
            kind="drill", state="done", params={"fault": fault, "nodes": [name]}, result=result
        )
        assert collect_facts(row).evidence["failover"].has_passed == has_passed


def test_the_history_covers_only_a_backlog_within_the_retention(
    row: Cluster, fake: FakeCluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    policy = PolicyRow("short", ".*", vhost="/", definition={"retention-ms": 1000})
    monkeypatch.setattr(fake.topology(), "all_policies", [policy])
    fake.queues.clear()
    fake.put(queue("covered", bytes=1000, oldest_age=60.0))
    fake.put(queue("old", oldest_age=2 * 86_400.0))
    fake.put(queue("large", messages=200, bytes=2 << 30))
    fake.put(queue("disabled", arguments={"x-retention-bytes": 0}))
    fake.put(queue("limited", policy="short", oldest_age=60.0))
    (history,) = collect_facts(row).copies
    assert history.queues == {("/", "covered")}
    assert history.problem == ""
    fake.nodes[1] = node(1, disk_used=30, disk_free=70)
    assert "disk space" in collect_facts(row).copies[0].problem


def test_the_page_offers_a_replay_and_lists_each_fix_once(viewer: Client, content: FakeContent) -> None:
    html = viewer.get("/clusters/local/readiness/").content.decode()
    assert "replay the history" in html.partition('id="scenario-purge"')[2]
    assert html.count("Back up the whole cluster") == 1


def count_failures(row: Cluster) -> float:
    return backup_metrics(row, time.time())["backups_failed"]


def test_a_backup_that_cannot_start_is_a_failure(
    row: Cluster, backup: Backup, settings: Any, viewer: Client
) -> None:
    shutil.rmtree(settings.MQ_BACKUPS)
    BackupSchedule.objects.create(cluster=row)
    schedule.tick()
    failed = Operation.objects.get(state="failed")
    assert "contains none" in viewer.get(f"/clusters/local/operations/{failed.pk}/").content.decode()
    run_to_success(schedule.start(row, [], dispatch=False, accept_risks=["loss"]))
    assert count_failures(row) == 1
    run_to_success(schedule.start(row, dispatch=False))
    assert count_failures(row) == 0


@pytest.mark.parametrize(("size", "state"), [(1, "confirmed"), (1 << 60, "failed")])
def test_a_scheduled_backup_is_verified_once_if_it_fits(
    row: Cluster, content: FakeContent, settings: Any, tmp_path: Path, size: int, state: str
) -> None:
    settings.MQ_HOME = tmp_path
    BackupSchedule.objects.create(cluster=row, verify=True)
    schedule.tick()
    run_to_success(Operation.objects.get())
    Backup.objects.update(size=size)
    schedule.tick()
    schedule.tick()
    assert Operation.objects.get(kind="verify").state == state
    assert count_failures(row) == (state == "failed")


def test_a_standby_on_the_same_machine(row: Cluster, fake: FakeCluster, viewer: Client) -> None:
    standby = fake.standby()
    assert isinstance(standby, FakeStandby)
    standby.current = standby_site(other_site=other_site(addresses=("127.0.0.1:25672",)))
    result = RehearsalResult(
        recovery_point_s=0, promotion_s=0.3, lag_limit_wait_s=0, copy_s=1, queues=0, messages=0, problems=[]
    )
    row.operations.create(kind="standby-rehearse", state="done", result=result.as_json())
    assert collect_facts(row).evidence["standby"].seconds == 0.3
    standby.current = replace(standby.current, role="primary", is_active=True)
    assert not collect_facts(row).evidence
    row.operations.all().delete()
    assert "would be lost with it" in viewer.get("/clusters/local/standby/").content.decode()
    assert "The standby would be lost" in viewer.get("/clusters/local/readiness/").content.decode()


def test_a_selective_backup_does_not_silence_the_alerts(row: Cluster, content: FakeContent) -> None:
    whole = run_to_success(schedule.start(row, dispatch=False)).backup
    Backup.objects.update(completed=whole.created - timedelta(days=20))
    definitions = run_to_success(schedule.start(row, [], dispatch=False)).backup
    Backup.objects.filter(pk=definitions.pk).update(verified=definitions.created)
    metrics = backup_metrics(row, time.time())
    assert min(metrics["backup_age"], metrics["backup_unverified"]) >= 20 * 86_400
    Backup.objects.update(verified=whole.created)
    with pytest.raises(BackupError, match="last verified"):
        deletion.delete(whole)
