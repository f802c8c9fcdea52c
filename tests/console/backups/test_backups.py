"""Backups in the console: pages, forms, schedules and error detection."""

from __future__ import annotations

from collections.abc import Callable
from datetime import timedelta
from pathlib import Path
from typing import Any

import pytest
from django.core.files.uploadedfile import SimpleUploadedFile
from django.core.management import CommandError, call_command
from django.test import Client
from django.utils import timezone, translation

from brokers.backup_storage.keys import Keys
from brokers.backup_storage.reader import BackupReader
from brokers.backup_storage.store import Store
from brokers.domain.content import Definitions, DelayedExchange
from brokers.domain.definition_items import Omission, items_of
from brokers.domain.errors import ClusterUnavailable
from brokers.domain.types import ClusterUpdate, Queue
from brokers.features.backups import schedule
from brokers.features.backups.operations.backup import BackUp
from brokers.features.backups.operations.restore import Restore
from brokers.framework.operations import runner, worker
from brokers.framework.operations.base import Job
from brokers.models import Backup, BackupSchedule, Cluster, Operation
from mqconsole.audit.models import Event as AuditEvent
from tests.console.dialogs import confirm
from tests.console.fakes.cluster import FakeCluster, queue
from tests.console.fakes.content import FakeContent, run_to_success
from tests.operations import run_until_finished

BACKUPS_URL = "/clusters/local/backups/"


def test_backup_list_and_detail_pages(backup: Backup, operator: Client) -> None:
    assert backup.messages == 30
    assert backup.queues.count() == 3
    assert backup.removed_messages == 0
    listed = operator.get(BACKUPS_URL).content.decode()
    assert backup.name in listed
    assert "Latest complete backup" in listed
    page = operator.get(f"{BACKUPS_URL}of/{backup.name}/").content.decode()
    assert "invoices" in page
    assert "billing" in page
    assert operator.get(f"{BACKUPS_URL}of/no-such/").status_code == 404


def test_empty_backup_list(row: Cluster, content: FakeContent, viewer: Client) -> None:
    page = viewer.get(BACKUPS_URL).content.decode()
    assert "there is nothing to restore from" in page
    assert "Back up now" not in page


@pytest.mark.parametrize("url", ["new/", "schedule/", "definitions/", "of/{}/restore/", "of/{}/verify/"])
def test_viewer_cannot_use_backup_actions(backup: Backup, viewer: Client, url: str) -> None:
    assert viewer.get(BACKUPS_URL + url.format(backup.name)).status_code == 403
    assert viewer.post(BACKUPS_URL + url.format(backup.name)).status_code == 403


def test_create_backup_from_the_page(row: Cluster, content: FakeContent, operator: Client) -> None:
    response = operator.post(f"{BACKUPS_URL}new/", {"reason": "before the release"})
    operation = run_to_success(Operation.objects.get(kind="backup"))
    assert response["Location"] == f"/clusters/local/operations/{operation.pk}/"
    assert operation.reason == "before the release"
    assert str(operation.created_by) == "the-operator"
    assert "30 messages from 3 queues" in operation.step


@pytest.mark.parametrize(
    ("form", "target", "messages"),
    [
        ({"scope": "none"}, "the definitions", 0),
        ({"scope": "some", "queue": "~2F/orders"}, "1 queue", 10),
        (
            {"scope": "some", "queue": ["~2F/orders", "billing/invoices"], "delayed": "~2F/later"},
            "3 queues",
            30,
        ),
    ],
)
def test_backup_of_selected_queues(
    row: Cluster, content: FakeContent, operator: Client, form: dict[str, Any], target: str, messages: int
) -> None:
    content.exchanges.append(DelayedExchange("/", "later", 9, "node1", ("node1",)))
    page = operator.get(f"{BACKUPS_URL}new/").content.decode()
    assert "billing: invoices" in page
    assert "delayed exchange" in page
    assert operator.post(f"{BACKUPS_URL}new/", {**form, "dry_run": "1"}).status_code == 200
    assert not Operation.objects.exists()
    assert operator.post(f"{BACKUPS_URL}new/", form).status_code == 302
    operation = run_to_success(Operation.objects.get())
    assert operation.target == target
    assert Backup.objects.get().messages == messages
    assert schedule.recovery_point(row) is None


def test_backup_without_selected_queues_is_rejected(
    row: Cluster, content: FakeContent, operator: Client
) -> None:
    assert operator.post(f"{BACKUPS_URL}new/", {"scope": "some"}).status_code == 409
    assert not Operation.objects.exists()


def test_backup_of_the_queue_list_selection(row: Cluster, content: FakeContent, operator: Client) -> None:
    url = "/clusters/local/queues/backup/"
    plan = operator.get(url, {"all": "1", "filters": "vhost=billing"}).content.decode()
    plan_token = plan.partition('name="fingerprint" value="')[2].partition('"')[0]
    operator.post(url, {"all": "1", "filters": "vhost=billing", "fingerprint": plan_token})
    run_to_success(Operation.objects.get())
    assert [queue.name for queue in Backup.objects.get().queues.all()] == ["invoices"]


def test_plan_tolerates_a_queue_declared_during_planning(
    row: Cluster, fake: FakeCluster, content: FakeContent, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Each snapshot may come from a different node, which may be ahead or behind."""
    original_snapshot = FakeCluster.snapshot

    def snapshot(self: FakeCluster) -> ClusterUpdate:
        change = original_snapshot(self)
        fake.queues.setdefault(("/", "new"), queue("new"))
        return change

    monkeypatch.setattr(FakeCluster, "snapshot", snapshot)
    assert not BackUp().plan(row, row.adapter(), BackUp().load({"queues": None})).refusal


def test_restore_requires_typing_the_cluster_name(
    backup: Backup, content: FakeContent, operator: Client
) -> None:
    url = f"{BACKUPS_URL}of/{backup.name}/restore/"
    number = backup.queues.get(name="orders").number
    form_data = {"scope": "some", "queues": [number], "name_prefix": "old.", "definitions": "on"}
    assert 'value="orders"' not in operator.get(url).content.decode()
    preview = operator.post(url, {**form_data, "dry_run": "1"})
    assert "10 messages" in preview.content.decode()
    assert "A restore can be undone only by" in preview.content.decode()
    assert confirm(operator, url, {**form_data, "typed": "wrong", "reason": "x"}).status_code == 409
    assert not Operation.objects.filter(kind="restore").exists()
    assert content.written == {}
    confirm(operator, url, {**form_data, "typed": backup.cluster.name, "reason": "lost"})
    operation = run_to_success(Operation.objects.get(kind="restore"))
    assert content.written == {("/", "old.orders"): 10}
    assert operation.result["written"] == 10


@pytest.mark.parametrize(
    ("section", "fields"),
    [
        ("policies", {"pattern": ".*", "definition": {"federation-upstream-set": "all"}}),
        ("parameters", {"component": "federation-upstream-set", "value": [{"upstream": "remote"}]}),
    ],
)
def test_only_an_admin_can_restore_what_starts_federation(
    row: Cluster, content: FakeContent, operator: Client, section: str, fields: dict[str, object]
) -> None:
    content.current_definitions[section] = [{"vhost": "/", "name": "federate", **fields}]
    operator.post(f"{BACKUPS_URL}new/", {"reason": "nightly"})
    run_to_success(Operation.objects.get(kind="backup"))
    content.current_definitions[section] = []
    form_data = {"scope": "all", "definitions": "on", "typed": row.name, "reason": "lost"}
    response = confirm(operator, f"{BACKUPS_URL}of/{Backup.objects.get().name}/restore/", form_data)
    assert "requires an administrator" in response.content.decode()


def test_only_an_admin_can_restore_deleted_users(
    backup: Backup, content: FakeContent, operator: Client, login_as: Callable[[str], Client]
) -> None:
    url = f"{BACKUPS_URL}of/{backup.name}/restore/"
    form_data = {"scope": "all", "definitions": "on", "typed": backup.cluster.name, "reason": "lost"}
    content.current_definitions = {**content.current_definitions, "users": []}
    response = confirm(operator, url, form_data)
    assert response.status_code == 409
    assert "requires an administrator" in response.content.decode()
    assert not Operation.objects.filter(kind="restore").exists()
    confirm(login_as("admin"), url, form_data)
    run_to_success(Operation.objects.get(kind="restore"))
    assert "users" in content.imported[0]


def test_missing_queues_are_preselected_for_restore(
    backup: Backup, fake: FakeCluster, operator: Client
) -> None:
    del fake.queues["/", "orders"]
    page = operator.get(f"{BACKUPS_URL}of/{backup.name}/restore/").content.decode()
    assert 'name="scope" value="some" checked' in page
    checked = {
        row.name for row in backup.queues.all() if f'name="queues" value="{row.number}" checked' in page
    }
    assert checked == {"orders"}


@pytest.mark.slow
def test_restore_plans_validates_and_applies_renames(
    backup: Backup, content: FakeContent, operator: Client
) -> None:
    url = f"{BACKUPS_URL}of/{backup.name}/restore/"
    form_data = {
        "scope": "all",
        "definitions": "on",
        "names": "queue / orders orders.copy\nexchange / news archive",
    }
    preview = operator.post(url, {**form_data, "dry_run": "1"})
    assert "Queue orders will be restored as orders.copy" in preview.content.decode()
    for names, message in (
        ("queue / ordres orders.copy", "contains no object with that name"),
        ("queue / orders hello", "would be restored into"),
        ("queue / orders taken", "already exists with different settings"),
        ("queue / orders", "is not a valid rename rule"),
        ("exchange / news amq.news", "reserved by the broker"),
    ):
        content.current_definitions["queues"].append(
            {"vhost": "/", "name": "taken", "arguments": {"x-max-length": 1}}
        )
        rejected = operator.post(url, {**form_data, "names": names})
        assert rejected.status_code == 409
        assert message in rejected.content.decode()
    content.current_definitions["queues"] = content.current_definitions["queues"][:1]
    confirm(operator, url, {**form_data, "typed": backup.cluster.name, "reason": "lost"})
    run_to_success(Operation.objects.get(kind="restore"))
    assert content.written["/", "orders.copy"] == 10
    imported = content.imported[0]
    assert [row["name"] for row in imported["queues"]] == ["orders.copy", "hello", "invoices"]
    assert imported["queues"][0]["arguments"] == {"x-dead-letter-exchange": "archive"}
    assert imported["bindings"][0]["source"] == "archive"
    assert imported["bindings"][0]["destination"] == "orders.copy"


def test_resumed_restore_sends_the_same_batches(backup: Backup, content: FakeContent) -> None:
    row = backup.cluster
    plan = Restore().plan(
        row, row.adapter(), Restore().load({"backup": backup.name, "definitions": False, "queues": None})
    )
    operation = runner.confirm(Restore(), row, plan)
    while worker.run_slice(operation.pk, 0):
        pass
    first = set(content.batch_positions)
    operation.refresh_from_db()
    # Simulate a crash before the last steps were saved.
    cursor = Restore().load_cursor({**operation.cursor, "at": [0, 0, 0, 1]})
    resumed_job = Job(operation.pk, Restore().load(operation.params), cursor)
    for _ in Restore().steps(row.adapter(), resumed_job):
        pass
    assert set(content.batch_positions) == first
    assert len({place.origin for place in first}) == 3


def test_restore_resumes_from_the_cursor_of_release_1_0_0(backup: Backup, content: FakeContent) -> None:
    operation = runner.plan_and_confirm(
        Restore(), backup.cluster, {"backup": backup.name, "definitions": False}
    )
    queues = [{"vhost": "/", "name": "hello"}, {"vhost": "billing", "name": "invoices"}]
    content.import_definitions({"vhosts": [{"name": "billing"}], "queues": queues})
    unwritten = {"baseline": None, "written": 0, "refused": 0, "skipped": False}
    operation.cursor = {
        "run": "14767d69fe137a6792db34822b993ef9",
        "batch": 4096,
        "checked": 4,
        "before": {"absent": 0, "conflicts": [], "incomplete": []},
        "definitions": {"created": 0, "missing": {}},
        "counts": [{**unwritten, "written": 10, "repeated": 0}, unwritten, unwritten],
        "at": [0, 0, 1, 2],
        "written": 10,
        "refused": 0,
    }
    operation.save()
    assert run_to_success(operation).result["written"] == 30
    assert list(content.written.values()) == [10, 10]


def test_restore_reports_why_a_definition_was_not_created(
    backup: Backup, content: FakeContent, monkeypatch: pytest.MonkeyPatch
) -> None:
    content.current_definitions["bindings"] = []
    monkeypatch.setattr(
        content,
        "import_definitions",
        lambda definitions: [Omission(item, "it is not allowed") for item in items_of(definitions)],
    )
    operation = run_until_finished(
        runner.plan_and_confirm(Restore(), backup.cluster, {"backup": backup.name})
    )
    [problem] = [text for text in operation.problems if text.startswith("Not created: binding")]
    assert problem.endswith(": it is not allowed.")


def test_tampered_backup_is_reported(
    backup: Backup, content: FakeContent, operator: Client, settings: Any
) -> None:
    manifest = Path(Store().url) / backup.name / "manifest.json"
    manifest.write_text(manifest.read_text().replace("orders", "others"))
    response = operator.post(f"{BACKUPS_URL}of/{backup.name}/restore/", {"scope": "all", "definitions": "on"})
    assert response.status_code == 409
    assert "modified after it was signed" in response.content.decode()
    assert content.imported == []
    operator.cookies[settings.LANGUAGE_COOKIE_NAME] = "zh-hans"
    # on exit, this also resets the language that the request activated
    with translation.override("en"):
        response = operator.post(
            f"{BACKUPS_URL}of/{backup.name}/restore/", {"scope": "all", "definitions": "on"}
        )
    assert "在签名之后被更改过" in response.content.decode()


def test_verification_runs_in_a_worker(
    backup: Backup,
    operator: Client,
    monkeypatch: pytest.MonkeyPatch,
    django_capture_on_commit_callbacks: Any,
) -> None:
    enqueued: list[int] = []
    monkeypatch.setattr(worker, "enqueue", enqueued.append)
    assert "30 messages" in operator.get(f"{BACKUPS_URL}of/{backup.name}/verify/").content.decode()
    with django_capture_on_commit_callbacks(execute=True):
        confirm(operator, f"{BACKUPS_URL}of/{backup.name}/verify/", {})
    waiting = Operation.objects.get(kind="verify")
    assert enqueued == [waiting.pk] == worker.unclaimed_operations()


def test_plan_names_queues_whose_history_is_incomplete(
    row: Cluster, fake: FakeCluster, content: FakeContent, operator: Client, monkeypatch: pytest.MonkeyPatch
) -> None:
    fake.unsupported_capabilities = {"archive": "no moment"}
    fake.put(queue("orders", messages=440), queue("hello", messages=100))
    monkeypatch.setattr(
        content, "readable_queues", lambda queues: [queue(source.name, messages=100) for source in queues]
    )
    assert "will be saved only partially: orders." in operator.get(f"{BACKUPS_URL}new/").content.decode()


def test_verification_plan_mentions_rabbitmq_only_definitions(
    backup: Backup, fake: FakeCluster, operator: Client
) -> None:
    fake.unsupported_capabilities = {"archive": "no moment"}
    assert (
        "only RabbitMQ can do that" in operator.get(f"{BACKUPS_URL}of/{backup.name}/verify/").content.decode()
    )


@pytest.mark.parametrize(("role", "password"), [("operator", ""), ("admin", "x")])
def test_definitions_are_downloaded(
    row: Cluster, content: FakeContent, login_as: Callable[[str], Client], role: str, password: str
) -> None:
    """Only admins receive passwords and password hashes, and the download is audited."""
    shovel = {
        "component": "shovel",
        "vhost": "/",
        "name": "s",
        "value": {"src-uri": ["amqp://ann:hunter2@h?password=hunter2"]},
    }
    content.current_definitions["parameters"] = [shovel]
    response = login_as(role).get(f"{BACKUPS_URL}definitions/")
    assert ("hunter2" in response.content.decode()) == bool(password)
    assert response["Content-Disposition"].startswith("attachment")
    assert response.json()["users"] == [{"name": "ann", "password_hash": password}]
    assert content.current_definitions["users"][0]["password_hash"] == "x"
    assert AuditEvent.objects.get(kind="operation.done").actor == f"the-{role}"


@pytest.mark.parametrize("key", ["", "k" * 40])
def test_only_encrypted_backups_have_link_passwords(
    row: Cluster, content: FakeContent, operator: Client, monkeypatch: pytest.MonkeyPatch, key: str
) -> None:
    monkeypatch.setenv("MQ_BACKUP_KEY", key)
    monkeypatch.setattr(FakeContent, "pauses_restored_links", True)
    value = {"src-uri": "amqp://ann:hunter2@h"}
    content.current_definitions["parameters"] = [
        {"component": "shovel", "vhost": "/", "name": "s", "value": value}
    ]
    operator.post(f"{BACKUPS_URL}new/", {"reason": "nightly"})
    run_to_success(Operation.objects.get(kind="backup"))
    saved = BackupReader(Store(), Backup.objects.get().name, Keys.load()).definitions()
    assert ("hunter2" in str(saved)) == bool(key)
    content.current_definitions["parameters"] = []
    form_data = {"scope": "all", "definitions": "on", "typed": row.name, "reason": "lost"}
    response = confirm(operator, f"{BACKUPS_URL}of/{Backup.objects.get().name}/restore/", form_data)
    assert "requires an administrator" in response.content.decode()


def test_definitions_file_is_imported_as_a_backup(
    row: Cluster, content: FakeContent, login_as: Callable[[str], Client]
) -> None:
    admin = login_as("admin")
    url = f"{BACKUPS_URL}definitions/file/"
    exported = b'{"rabbit_version": "3.10.8", "queues": [{"vhost": "/", "name": "mail", "arguments": {}}]}'
    response = admin.post(url, {"file": SimpleUploadedFile("theirs.json", exported)})
    backup = Backup.objects.get()
    assert response["Location"] == f"{BACKUPS_URL}of/{backup.name}/restore/"
    plan = Restore().plan(
        row, row.adapter(), Restore().load({"backup": backup.name, "definitions": True, "queues": None})
    )
    assert plan.lines[0] == "These missing definitions will be created: queues: mail."
    for invalid in (b"", b"[]", b'{"queues": [1]}', b'{"rabbit_version": "3.10.8"}'):
        response = admin.post(url, {"file": SimpleUploadedFile("theirs.json", invalid)}, follow=True)
        assert "contains no definitions" in response.content.decode()
    single_vhost = SimpleUploadedFile("theirs.json", b'{"queues": [{"name": "mail", "arguments": {}}]}')
    response = admin.post(url, {"file": single_vhost}, follow=True)
    assert "export the whole cluster instead" in response.content.decode()
    assert Backup.objects.count() == 1


def test_definitions_download_reports_an_unavailable_cluster(
    row: Cluster, content: FakeContent, operator: Client, monkeypatch: pytest.MonkeyPatch
) -> None:
    def raise_unavailable(self: FakeContent) -> tuple[str, Definitions]:
        raise ClusterUnavailable("no node answers")

    monkeypatch.setattr(FakeContent, "definitions", raise_unavailable)
    assert "no node answers" in operator.get(f"{BACKUPS_URL}definitions/", follow=True).content.decode()


def test_schedule_recovers_from_a_clock_that_was_ahead(row: Cluster, content: FakeContent) -> None:
    now = timezone.now()
    wrong_time = now + timedelta(days=30)
    keep_one = {"keep_last": 1, "keep_daily": 0, "keep_weekly": 0, "keep_monthly": 0}
    backup_schedule = BackupSchedule.objects.create(cluster=row, every=60, due=now, verify=False, **keep_one)
    schedule.tick(wrong_time)
    run_to_success(Operation.objects.get(state="confirmed"))
    Operation.objects.update(created=wrong_time)
    Backup.objects.update(created=wrong_time, cut=wrong_time, completed=wrong_time)
    assert schedule.recovery_point(row) is None

    schedule.tick()
    run_to_success(Operation.objects.get(state="confirmed"))
    schedule.tick()
    backup_schedule.refresh_from_db()
    assert backup_schedule.due == now + timedelta(hours=1)
    assert Operation.objects.count() == 2
    assert Backup.objects.count() == 2
    assert row.complete_backups().count() == 1


def test_schedule_starts_and_prunes_backups(row: Cluster, content: FakeContent) -> None:
    now = timezone.now()
    backup_schedule = BackupSchedule.objects.create(
        cluster=row, every=60, due=now - timedelta(hours=5, minutes=1), created=now - timedelta(hours=5)
    )
    schedule.tick(now)
    backup_schedule.refresh_from_db()
    assert now < backup_schedule.due <= now + timedelta(hours=1)
    first = run_to_success(Operation.objects.get(kind="backup", state="confirmed"))
    schedule.tick(now + timedelta(minutes=1))
    assert Operation.objects.filter(kind="backup").count() == 1

    BackupSchedule.objects.update(keep_last=1, keep_daily=1, keep_weekly=0, keep_monthly=0)
    schedule.tick(now + timedelta(hours=1, minutes=5))
    run_to_success(Operation.objects.get(kind="backup", state="confirmed"))
    schedule.tick(now + timedelta(hours=1, minutes=6))
    remaining = Backup.objects.get()
    assert remaining.operation != first
    assert Store().names() == [remaining.name]


@pytest.mark.parametrize("kind", ["restore", "verify"])
def test_backup_in_use_is_not_deleted(row: Cluster, content: FakeContent, kind: str) -> None:
    old, _newest = (
        Backup.objects.get(operation=run_to_success(schedule.start(row, scheduled=True, dispatch=False)))
        for _ in range(2)
    )
    BackupSchedule.objects.create(
        cluster=row, due=timezone.now() + timedelta(hours=1), keep_last=1, keep_daily=0, keep_weekly=0,
        keep_monthly=0,
    )  # fmt: skip
    reader = Operation.objects.create(
        kind=kind, cluster=row, target="x", params={"backup": old.name}, state=Operation.State.PAUSED
    )
    schedule.tick()
    assert old.name in Store().names()
    with pytest.raises(CommandError, match=f"{old.name} is in use by operation {reader.pk}"):
        call_command("backup", "delete", old.name)
    Operation.objects.filter(pk=reader.pk).update(state=Operation.State.DONE)
    schedule.tick()
    assert old.name not in Store().names()
    assert not Backup.objects.filter(pk=old.pk).exists()


def test_deleting_the_last_verified_backup_requires_force(backup: Backup, content: FakeContent) -> None:
    Backup.objects.update(verified=timezone.now())
    with pytest.raises(CommandError, match="last verified backup"):
        call_command("backup", "delete", backup.name)
    assert Store().names() == [backup.name]
    call_command("backup", "delete", backup.name, "--force")
    assert Store().names() == []


def test_command_backs_up_definitions_only(
    row: Cluster, content: FakeContent, capsys: pytest.CaptureFixture[str]
) -> None:
    call_command("backup", "create", "--no-messages", "--json")
    assert '"messages": 0' in capsys.readouterr().out
    name = Backup.objects.get().name
    call_command("restore", name)
    assert content.imported
    assert not content.written
    with pytest.raises(CommandError, match="cannot be combined"):
        call_command("backup", "create", "--no-messages", "--queue", "/", "orders")


def test_backup_and_restore_commands(
    row: Cluster, content: FakeContent, capsys: pytest.CaptureFixture[str]
) -> None:
    call_command("backup", "create", "--json")
    assert '"messages": 30' in capsys.readouterr().out
    name = Backup.objects.get().name
    call_command("backup", "list")
    assert f"{name}  complete  30 messages" in capsys.readouterr().out
    call_command("restore", name, "--queue", "/", "hello", "--prefix", "x.", "--json")
    assert '"written": 10' in capsys.readouterr().out
    assert content.written == {("/", "x.hello"): 10}
    call_command("backup", "delete", name)
    assert Store().names() == []


def test_internal_queues_are_not_backed_up(row: Cluster, fake: FakeCluster, content: FakeContent) -> None:
    fake.put(Queue("amq.console", "mqconsole", leader="node1", replicas=fake.queues["/", "hello"].replicas))
    operation = run_to_success(schedule.start(row, dispatch=False))
    assert not operation.backup.queues.filter(name="mqconsole").exists()
