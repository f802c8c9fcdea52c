"""A backup saves the available queues and reports itself as partial wherever its result is shown."""

from __future__ import annotations

import json
from collections import Counter

import pytest
from django.core.management import CommandError, call_command
from django.test import Client
from django.utils import timezone

from brokers.backup_storage import manifest
from brokers.backup_storage.keys import Keys
from brokers.backup_storage.store import Store
from brokers.domain.content import Chunk, PositionRanges, SourceKey
from brokers.domain.entries import MessageBlock
from brokers.domain.errors import ClusterUnavailable
from brokers.features.backups import deletion, schedule, writer
from brokers.features.backups.discovery import import_backup
from brokers.features.backups.operations.backup import BackUp
from brokers.features.backups.operations.restore import Restore
from brokers.features.backups.operations.verify import VerifyBackup
from brokers.framework.operations import runner
from brokers.framework.operations.base import OperationType
from brokers.management.common import PARTIAL_EXIT_STATUS
from brokers.models import Backup, BackupSchedule, Cluster, Operation
from monitoring.timeseries.backups import backup_metrics
from tests.console.fakes.cluster import FakeCluster, queue
from tests.console.fakes.content import MESSAGE, FakeContent, run_to_success
from tests.operations import run_until_finished

pytestmark = pytest.mark.slow

BACKUPS_URL = "/clusters/local/backups/"
ORDERS = ("/", "orders")
NOTICE = "Partial backup: the messages of 1 queue are missing or incomplete (orders)."


@pytest.fixture
def leaderless(row: Cluster, fake: FakeCluster, content: FakeContent) -> Cluster:
    """Return the cluster, with no leader for the queue ``orders``."""
    fake.queues[ORDERS] = queue("orders", leader=None)
    return row


@pytest.fixture
def partial(leaderless: Cluster) -> Backup:
    return back_up(leaderless)


def back_up(row: Cluster) -> Backup:
    return Backup.objects.get(
        operation=run_until_finished(schedule.start(row, scheduled=True, dispatch=False))
    )


def manifest_of(backup: Backup) -> manifest.Manifest:
    return manifest.read_manifest(Store(), backup.name, Keys.load())


def test_available_queues_are_saved(partial: Backup) -> None:
    stored = manifest_of(partial)
    assert stored.partial is True
    assert stored.unavailable == [ORDERS]
    assert stored.messages == 20
    operation = Operation.objects.get()
    assert operation.result["partial"] is True
    assert operation.result["unavailable"] == [list(ORDERS)]
    assert operation.problems == [NOTICE, "orders: The queue had no reachable leader."]
    assert NOTICE in operation.step


def test_plan_warns_about_a_queue_without_a_leader(leaderless: Cluster) -> None:
    (warning,) = BackUp().plan(leaderless, leaderless.adapter(), BackUp().load({"queues": None})).warnings
    assert "partial" in warning
    assert "orders" in warning


def test_pages_show_that_the_backup_is_partial(partial: Backup, operator: Client) -> None:
    operation = f"/clusters/local/operations/{partial.operation_id}/"
    for url in (BACKUPS_URL, f"{BACKUPS_URL}of/{partial.name}/", operation, "/clusters/local/operations/"):
        assert "partial</" in operator.get(url).content.decode(), url
    assert "no reachable leader" in operator.get(f"{BACKUPS_URL}of/{partial.name}/").content.decode()


def test_commands_report_that_the_backup_is_partial(
    leaderless: Cluster, capsys: pytest.CaptureFixture[str]
) -> None:
    with pytest.raises(CommandError, match="orders") as raised:
        call_command("backup", "create", "--json")
    assert raised.value.returncode == PARTIAL_EXIT_STATUS
    assert json.loads(capsys.readouterr().out)["partial"]
    call_command("backup", "list", "--json")
    (listed,) = json.loads(capsys.readouterr().out)
    assert listed["complete"] is False
    assert listed["partial"] is True


def test_restore_and_verify_name_the_missing_queues(partial: Backup, row: Cluster) -> None:
    kinds: tuple[OperationType, ...] = (Restore(), VerifyBackup())
    for kind in kinds:
        assert NOTICE in kind.plan(row, row.adapter(), kind.load({"backup": partial.name})).warnings
    everything = run_until_finished(
        runner.plan_and_confirm(Restore(), row, {"definitions": False, "backup": partial.name})
    )
    assert everything.outcome == Operation.State.PARTIAL
    assert everything.result["written"] == 20
    one_queue = run_to_success(
        runner.plan_and_confirm(
            Restore(), row, {"definitions": False, "backup": partial.name, "queues": [["/", "hello"]]}
        )
    )
    assert one_queue.outcome == Operation.State.DONE


def test_adopted_backup_stays_partial(partial: Backup, row: Cluster) -> None:
    stored = manifest_of(partial)
    partial.delete()
    assert import_backup(row, stored).partial


def test_partial_backup_does_not_count_as_complete(partial: Backup, row: Cluster) -> None:
    assert schedule.recovery_point(row) is None
    assert "backup_age" not in backup_metrics(row, timezone.now().timestamp())


def test_the_last_complete_backup_is_retained(row: Cluster, fake: FakeCluster, content: FakeContent) -> None:
    complete = back_up(row)
    fake.queues[ORDERS] = queue("orders", leader=None)
    back_up(row)
    newest = back_up(row)
    deletion.prune(BackupSchedule.objects.create(cluster=row, keep_last=1))
    assert {complete, newest} == set(Backup.objects.all())
    assert schedule.recovery_point(row) == complete.cut


def fail_reads(content: FakeContent, monkeypatch: pytest.MonkeyPatch, *, position: int, times: int) -> None:
    """Serve one message per read, and fail ``times`` on each replica of ``orders`` at ``position``."""
    failures: Counter[str] = Counter()

    def read(node: str, key: SourceKey, identity: str, runs: PositionRanges, skip: int) -> Chunk:
        first = runs[0][0]
        if (key, first) == (ORDERS, position) and failures[node] < times:
            failures[node] += 1
            raise ClusterUnavailable(f"{node} does not answer")
        return Chunk(MessageBlock(first, 1, (len(MESSAGE),), MESSAGE).encode(), first == 9, first + 1, 0, 0)

    monkeypatch.setattr(content, "read", read)
    monkeypatch.setattr(writer, "TARGET_PART_BYTES", 1)


@pytest.mark.parametrize("position", [0, 4])
def test_backup_is_partial_when_a_queue_fails_during_reading(
    row: Cluster, content: FakeContent, monkeypatch: pytest.MonkeyPatch, position: int
) -> None:
    fail_reads(content, monkeypatch, position=position, times=1000)
    stored = manifest_of(back_up(row))
    assert stored.partial is True
    assert stored.unavailable == [ORDERS]
    assert stored.messages == 20 + position


def test_queue_that_recovers_in_time_is_saved_completely(
    row: Cluster, content: FakeContent, monkeypatch: pytest.MonkeyPatch
) -> None:
    fail_reads(content, monkeypatch, position=4, times=1)
    stored = manifest_of(back_up(row))
    assert stored.partial is False
    assert stored.messages == 30
