"""Ctrl-C in a command that runs an operation."""

from __future__ import annotations

import signal
from collections.abc import Callable, Iterator
from typing import Any

import pytest
from django.core.management import CommandError, call_command
from django.test import Client
from django.urls import reverse

from brokers.features.backups.operations import restore
from brokers.features.backups.operations.scheduling import SetBackupSchedule
from brokers.framework.operations import worker
from brokers.models import Backup, Cluster, Operation
from tests.console.fakes.content import FakeContent

InterruptAfter = Callable[..., None]


@pytest.fixture
def interrupt_after(monkeypatch: pytest.MonkeyPatch) -> Iterator[InterruptAfter]:
    """Return a function that lets the next call of a function end with ``count`` SIGINTs."""

    def install(owner: object, name: str, count: int = 1) -> None:
        method = getattr(owner, name)

        def call(*args: Any) -> Any:
            monkeypatch.setattr(owner, name, method)
            result = method(*args)
            for _ in range(count):
                signal.raise_signal(signal.SIGINT)
            return result

        monkeypatch.setattr(owner, name, call)

    monkeypatch.setattr(restore, "CHECKPOINT_INTERVAL_BYTES", 0)
    monkeypatch.setattr(FakeContent, "max_concurrent_batches", 1)
    previous = signal.signal(signal.SIGINT, signal.default_int_handler)  # A background job ignores SIGINT.
    yield install
    signal.signal(signal.SIGINT, previous)


def run_interrupted(*arguments: str, match: str) -> Operation:
    with pytest.raises(CommandError, match=match) as error:
        call_command(*arguments)
    assert error.value.returncode == 130
    return Operation.objects.latest("pk")


def test_restore_is_paused_and_resumed(
    backup: Backup, content: FakeContent, interrupt_after: InterruptAfter
) -> None:
    interrupt_after(restore, "restore_messages")
    operation = run_interrupted("restore", backup.name, match="is paused at .*\n.*--resume .*--cancel")
    assert operation.state == Operation.State.PAUSED
    assert sum(content.written.values()) == 10
    assert not worker.unclaimed_operations()
    with pytest.raises(CommandError, match=f"already in progress.*\n.*--cancel {operation.pk}"):
        call_command("restore", backup.name)
    call_command("operate", "--resume", operation.pk)
    assert Operation.objects.get(kind="restore").state == Operation.State.DONE
    assert list(content.written.values()) == [10, 10, 10]


def test_restore_stays_paused_if_it_is_resumed_with_another_key(
    backup: Backup,
    content: FakeContent,
    interrupt_after: InterruptAfter,
    admin_client: Client,
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    interrupt_after(restore, "restore_messages")
    operation = run_interrupted("restore", backup.name, match="is paused")
    monkeypatch.setenv("MQ_BACKUP_KEY", "another key for tests")
    with pytest.raises(CommandError, match="another key"):
        call_command("operate", "--resume", operation.pk)
    assert Operation.objects.get(kind="restore").state == Operation.State.PAUSED
    response = admin_client.post(
        reverse("operation-control", args=["local", operation.pk]), {"command": "resume"}
    )
    assert response.status_code == 409
    assert "another key" in response.content.decode()
    monkeypatch.delenv("MQ_BACKUP_KEY")
    call_command("operate", "--resume", operation.pk)
    assert list(content.written.values()) == [10, 10, 10]


def test_paused_restore_is_canceled(
    backup: Backup, content: FakeContent, interrupt_after: InterruptAfter
) -> None:
    interrupt_after(restore, "restore_messages")
    operation = run_interrupted("restore", backup.name, match="is paused")
    call_command("operate", "--cancel", operation.pk)
    assert Operation.objects.get(kind="restore").state == Operation.State.CANCELLED
    with pytest.raises(CommandError, match="has ended"):
        call_command("operate", "--resume", operation.pk)


def test_worker_does_not_continue_after_a_second_interrupt(
    backup: Backup, content: FakeContent, interrupt_after: InterruptAfter
) -> None:
    interrupt_after(restore, "restore_messages", count=2)
    operation = run_interrupted("restore", backup.name, match="will be paused")
    Operation.objects.update(leased_until=None)  # The command's process has exited.
    worker.run_slice(operation.pk)
    assert Operation.objects.get(kind="restore").state == Operation.State.PAUSED
    assert not content.written


def test_pause_does_not_replace_a_cancellation(backup: Backup, interrupt_after: InterruptAfter) -> None:
    interrupt_after(restore, "restore_messages")
    operation = run_interrupted("restore", backup.name, match="is paused")
    Operation.objects.filter(pk=operation.pk).update(state=Operation.State.RUNNING, control_request="cancel")
    worker.pause(operation)
    worker.run_slice(operation.pk)
    assert Operation.objects.get(kind="restore").state == Operation.State.CANCELLED


def test_backup_is_canceled(row: Cluster, content: FakeContent, interrupt_after: InterruptAfter) -> None:
    interrupt_after(FakeContent, "open")
    assert run_interrupted("backup", "create", match="is canceled").state == Operation.State.CANCELLED
    call_command("backup", "create")


def test_short_operation_reports_an_unknown_outcome(row: Cluster, interrupt_after: InterruptAfter) -> None:
    interrupt_after(SetBackupSchedule, "run")
    assert (
        run_interrupted("backup", "schedule", "--on", match="may or may not").state == Operation.State.FAILED
    )


def test_warnings_of_the_plan_are_printed(backup: Backup, capsys: pytest.CaptureFixture[str]) -> None:
    call_command("restore", backup.name)
    assert "Warning: A restore can be undone only" in capsys.readouterr().err
