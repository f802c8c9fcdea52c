"""Message exports: file contents, access, resumption and retention."""

from __future__ import annotations

import json
from collections.abc import Callable
from datetime import timedelta
from io import StringIO
from pathlib import Path
from typing import Any

import pytest
from django.core.management import CommandError, call_command
from django.test import Client
from django.utils import timezone

from brokers.domain.errors import TemporarilyUnavailable
from brokers.features.messages.operations import export
from brokers.framework.operations import worker
from brokers.models import Cluster, Operation
from monitoring.tasks import delete_expired_records
from mqconsole.audit.chain import verify
from mqconsole.audit.models import Event
from tests.console.dialogs import confirm
from tests.console.fakes.cluster import FakeCluster, queue
from tests.console.fakes.dead_letters import KEY, FakeDeadLetters, make_dead_letter
from tests.console.fakes.messages import FakeMessages, message

pytestmark = pytest.mark.slow

QUEUE_URL = "/clusters/local/dead-letters/~2F/orders.dead/"


@pytest.fixture
def dead_letters(
    fake: FakeCluster, row: Cluster, settings: Any, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> FakeDeadLetters:
    """Return eight dead letters, exported one per page and one page per step."""
    fake_letters = FakeDeadLetters(*(make_dead_letter(n, "aa" if n < 5 else "bb") for n in range(8)))
    fake.put(queue("orders.dead", messages=8, ready=8, bytes=80))
    settings.MQ_HOME = tmp_path
    monkeypatch.setattr(fake, "dead_letters", lambda: fake_letters, raising=False)
    monkeypatch.setattr(worker, "enqueue", lambda pk: None)
    monkeypatch.setattr(export, "PAGE_SIZE", 1)
    monkeypatch.setattr(export, "CHECKPOINT_INTERVAL_S", 0.0)
    return fake_letters


def start_export(client: Client, **form: str) -> Operation:
    response = confirm(client, f"{QUEUE_URL}export/", form)
    assert response.status_code == 302, response.content.decode()
    return Operation.objects.get()


def run_to_end(operation: Operation, seconds: float = 20.0) -> Operation:
    while worker.run_slice(operation.pk, seconds):
        pass
    operation.refresh_from_db()
    return operation


def download_lines(client: Client, operation: Operation) -> list[dict[str, Any]]:
    response = client.get(f"/clusters/local/operations/{operation.pk}/messages.jsonl")
    assert (
        response.headers["Content-Disposition"] == f'attachment; filename="orders.dead-{operation.pk}.jsonl"'
    )
    data = b"".join(response.streaming_content)  # type: ignore[attr-defined]  # it streams
    assert len(data) == int(response.headers["Content-Length"])
    return [json.loads(line) for line in data.splitlines()]


def test_plan_excludes_unreadable_messages(
    operator: Client, dead_letters: FakeDeadLetters, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(dead_letters, "can_read_beyond_summary", False)
    dead_letters.max_classified = 6
    html = operator.get(f"{QUEUE_URL}export/").content.decode()
    assert "6 messages in orders.dead" in html
    assert "2 newer messages cannot be read" in html


def test_export_is_planned_run_and_downloaded(operator: Client, dead_letters: FakeDeadLetters) -> None:
    assert "3 messages in orders.dead (27 B)" in operator.get(f"{QUEUE_URL}export/?group=bb").content.decode()
    assert not Operation.objects.exists()
    operation = run_to_end(start_export(operator, group="bb", reason="for the shop"))
    assert operation.state == "done"
    assert operation.finished_units == 3
    assert operation.total_units == 3
    assert operation.step.startswith("Exported 3 messages (27 B)")
    assert len(dead_letters.messages) == 8
    url = f"/clusters/local/operations/{operation.pk}/"
    assert f"{url}messages.jsonl" in operator.get(url).content.decode()
    assert [line["position"] for line in download_lines(operator, operation)] == [5, 6, 7]
    download_event = Event.objects.get(kind="exports.downloaded")
    assert download_event.actor == "the-operator"
    assert download_event.operation == operation.pk
    assert verify().problems == []


def test_only_operators_get_the_file(
    operator: Client, dead_letters: FakeDeadLetters, login_as: Callable[[str], Client]
) -> None:
    operation = run_to_end(start_export(operator))
    viewer = login_as("viewer")
    assert viewer.get(f"/clusters/local/operations/{operation.pk}/messages.jsonl").status_code == 403
    assert not Event.objects.filter(kind="exports.downloaded").exists()


def test_export_resumes_after_a_partial_write(operator: Client, dead_letters: FakeDeadLetters) -> None:
    operation = start_export(operator)
    assert worker.run_slice(operation.pk, seconds=0)
    with export.export_path(operation.pk).open("ab") as file:
        file.write(b'{"position": 1, "half of')
    assert [line["position"] for line in download_lines(operator, run_to_end(operation, 0))] == list(range(8))


def test_export_restarts_when_its_file_is_missing(operator: Client, dead_letters: FakeDeadLetters) -> None:
    operation = start_export(operator)
    assert worker.run_slice(operation.pk, seconds=0)
    export.export_path(operation.pk).unlink()
    assert [line["position"] for line in download_lines(operator, run_to_end(operation))] == list(range(8))


def test_two_processes_never_write_the_same_file(dead_letters: FakeDeadLetters) -> None:
    path = export.export_path(1)
    with export.ResumableFile(path, 0), pytest.raises(TemporarilyUnavailable):
        export.ResumableFile(path, 0)
    export.ResumableFile(path, 0).__exit__()


def test_large_body_is_exported_in_chunks(
    monkeypatch: pytest.MonkeyPatch, operator: Client, fake: FakeCluster, dead_letters: FakeDeadLetters
) -> None:
    for position in (2, 3):
        dead_letters.messages[position] |= {"truncated": True, "payload_bytes": 16}
    bodies = FakeMessages(fake)
    bodies.stored[KEY] = [message(3, "sixteen letters.")]  # 2 has left the queue
    monkeypatch.setattr(fake.messages(), "body", bodies.body)
    operation = run_to_end(start_export(operator))
    assert operation.result["left"] == 1
    assert "1 message left the queue before" in operation.step
    records = download_lines(operator, operation)
    assert [line["position"] for line in records] == [0, 1, 3, 4, 5, 6, 7]
    assert records[2]["payload"] == "c2l4dGVlbiBsZXR0ZXJzLg=="
    assert records[2]["payload_encoding"] == "base64"
    assert not records[2]["truncated"]


def test_export_files_are_deleted_after_retention(operator: Client, dead_letters: FakeDeadLetters) -> None:
    operation = run_to_end(start_export(operator))
    failed = Operation.objects.create(kind="export", cluster=operation.cluster, state="failed", target="x")
    export.export_path(failed.pk).write_bytes(b"half of it")
    delete_expired_records()
    assert not export.export_path(failed.pk).exists()
    assert len(download_lines(operator, operation)) == 8
    Operation.objects.filter(pk=operation.pk).update(finished=timezone.now() - timedelta(days=8))
    delete_expired_records()
    url = f"/clusters/local/operations/{operation.pk}/"
    assert operator.get(f"{url}messages.jsonl").status_code == 404
    assert "The export file has expired and was deleted." in operator.get(url).content.decode()


def test_export_of_another_console_is_not_called_expired(
    operator: Client, dead_letters: FakeDeadLetters
) -> None:
    operation = run_to_end(start_export(operator))
    export.export_path(operation.pk).unlink()
    page = operator.get(f"/clusters/local/operations/{operation.pk}/").content.decode()
    assert "This console does not have the export file." in page


def test_export_respects_the_disk_quota(
    operator: Client, dead_letters: FakeDeadLetters, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(export, "MAX_TOTAL_BYTES", 79)
    assert "only 79 B is available for exports" in operator.get(f"{QUEUE_URL}export/").content.decode()
    monkeypatch.setattr(export, "MAX_TOTAL_BYTES", 80)
    operation = run_to_end(start_export(operator))
    assert operation.state == "failed"
    assert "space for exports is full" in operation.error


def test_export_command(dead_letters: FakeDeadLetters, tmp_path: Path) -> None:
    def command(*args: str) -> dict[str, Any]:
        out = StringIO()
        call_command("export", "orders.dead", *args, "--json", stdout=out)
        result: dict[str, Any] = json.loads(out.getvalue())
        return result

    assert command("--group", "aa", "--dry-run") == {"until": 8, "count": 5}
    output = command("--position", "3", "--output", str(tmp_path / "one"))
    assert output["state"] == "done"
    assert output["done"] == 1
    assert output["file"] == str(tmp_path / "one")
    assert json.loads((tmp_path / "one").read_text())["position"] == 3
    with pytest.raises(CommandError, match="None of the selected messages"):
        command("--position", "99")
