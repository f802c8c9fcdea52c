"""Nothing is deleted on the basis of a restored database, or of a plan for other data."""

from __future__ import annotations

from collections.abc import Callable
from datetime import timedelta
from pathlib import Path
from typing import Any

import pytest
from django.contrib.sessions.models import Session
from django.core.management import call_command
from django.db import connection
from django.utils import timezone

from brokers.features.backups import deletion, schedule
from brokers.features.messages.operations import export
from brokers.framework.operations import OPERATION_TYPES, identity, runner, worker
from brokers.framework.operations.base import Plan
from brokers.models import BackupSchedule, Cluster, DatabaseIdentity, Operation
from mqconsole.accounts.models import ApiToken, User
from tests.console.fakes.cluster import FakeCluster, queue
from tests.console.fakes.content import FakeContent, run_to_success
from tests.operations import run_until_finished

pytestmark = pytest.mark.slow

State = Operation.State


@pytest.fixture
def purge(row: Cluster, fake: FakeCluster) -> Operation:
    fake.put(queue("orders", ready=2, messages=2))
    return Operation.objects.create(
        kind="purge-many", cluster=row, params={"queues": [["/", "orders"]]}, state=State.RUNNING
    )


def resume(operation: Operation) -> None:
    worker.resume(operation, dispatch=False)


@pytest.fixture
def restore(db: None, django_capture_on_commit_callbacks: Any) -> Callable[[], None]:
    """Return a function that rolls the database's identity back, as a copy over the same file does."""

    def roll_back() -> None:
        identity.check_database()
        saved = DatabaseIdentity.objects.get()
        with django_capture_on_commit_callbacks(execute=True):
            identity.check_database()
        saved.save()

    return roll_back


def confirm_purge(row: Cluster) -> Operation:
    kind = OPERATION_TYPES["purge"]
    return runner.confirm(kind, row, Plan(params=kind.load({"queues": [["/", "orders"]]})))


@pytest.mark.parametrize("state", [State.CONFIRMED, State.RUNNING, State.PAUSED])
def test_a_restored_deletion_does_not_continue(
    purge: Operation, fake: FakeCluster, state: str, restore: Callable[[], None]
) -> None:
    Operation.objects.update(state=state)
    restore()
    if state == State.PAUSED:
        resume(purge)
    assert run_until_finished(purge).state == State.FAILED
    assert "start it again" in purge.error
    assert not fake.topology().purged


def test_a_copy_is_recognized_without_the_generation_file(row: Cluster, fake: FakeCluster) -> None:
    operation = confirm_purge(row)
    if connection.vendor == "postgresql":
        with connection.cursor() as cursor:
            cursor.execute(
                "UPDATE django_migrations SET name = name"
            )  # Loading a dump writes each row again.
    else:
        DatabaseIdentity.objects.update(location="another file")
    assert "may already have run" in runner.run(operation).error
    assert not fake.topology().purged
    assert runner.run(confirm_purge(row)).state == State.DONE


def test_a_restore_ends_all_sessions(restore: Callable[[], None]) -> None:
    restore()
    Session.objects.create(session_key="signed-out-since", expire_date=timezone.now() + timedelta(days=1))
    identity.check_database()
    assert not Session.objects.exists()


def test_the_first_start_after_a_restore_revokes_all_tokens(restore: Callable[[], None]) -> None:
    restore()
    owner = User.objects.create(username="admin")
    expires = timezone.now() + timedelta(days=1)
    for name in ("restored", "new"):
        ApiToken.issue(owner, name, "read", expires)
        call_command("ensure_admin")
    assert ApiToken.objects.get(revoked=None).name == "new"


def test_a_deletion_continues_after_a_long_pause(purge: Operation) -> None:
    identity.check_database()
    Operation.objects.update(state=State.PAUSED, changed=timezone.now() - timedelta(days=1))
    resume(purge)
    assert run_until_finished(purge).state == State.DONE


@pytest.mark.parametrize("uid", ["second", ""])
def test_a_deletion_does_not_reach_other_data(
    row: Cluster, purge: Operation, fake: FakeCluster, uid: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(fake, "uid", lambda: "first")
    inline = confirm_purge(row)
    Operation.objects.update(cluster_uid=inline.cluster_uid)
    monkeypatch.setattr(fake, "uid", lambda: uid)
    assert run_until_finished(purge).state == State.FAILED
    monkeypatch.setattr(fake, "uid", lambda: "second")
    assert "was replaced" in runner.run(inline).error
    assert not fake.topology().purged


def test_later_exports_survive_a_restore(
    row: Cluster, restore: Callable[[], None], settings: Any, tmp_path: Path
) -> None:
    settings.MQ_HOME = tmp_path
    later_id = runner.run(confirm_purge(row)).pk + 1
    export.export_path(later_id).touch()
    restore()
    assert confirm_purge(row).pk > later_id
    assert export.delete_expired() == 0
    assert export.delete_expired(timezone.now() + timedelta(days=91)) == 1


def test_a_restored_schedule_deletes_no_earlier_backup(
    row: Cluster, content: FakeContent, restore: Callable[[], None]
) -> None:
    for _ in range(3):
        run_to_success(schedule.start(row, scheduled=True, dispatch=False))
    restore()
    deletion.prune(BackupSchedule.objects.create(cluster=row, keep_last=1))
    assert row.backups.count() == 3


def test_a_restore_fails_deletions_and_interrupts_other_operations(row: Cluster, purge: Operation) -> None:
    for target, state, request in (
        ("a", State.RUNNING, ""),
        ("b", State.RUNNING, "cancel"),
        ("c", State.PAUSED, ""),
    ):
        Operation.objects.create(
            kind="backup", cluster=row, target=target, state=state, control_request=request
        )
    identity.check_database(restored_from="backup")
    assert list(Operation.objects.order_by("pk").values_list("state", "control_request", "attempts")) == [
        (State.FAILED, "", 0),
        (State.RUNNING, "pause", 1),
        (State.RUNNING, "cancel", 1),
        (State.PAUSED, "", 1),
    ]


def test_an_idle_deletion_in_the_dump_of_an_earlier_release_fails(
    purge: Operation, fake: FakeCluster
) -> None:
    DatabaseIdentity.objects.all().delete()
    Operation.objects.update(changed=timezone.now() - timedelta(hours=1))
    assert run_until_finished(purge).state == State.FAILED
    assert not fake.topology().purged
