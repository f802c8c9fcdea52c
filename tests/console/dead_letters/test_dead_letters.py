"""Dead-letter pages and their operations."""

from __future__ import annotations

import json
import re
from dataclasses import replace
from html import unescape
from io import StringIO

import pytest
from django.core.files.uploadedfile import SimpleUploadedFile
from django.core.management import CommandError, call_command
from django.test import Client

from brokers import models
from brokers.adapters.interfaces.dead_letters import RedriveTarget
from brokers.adapters.interfaces.topology import EffectiveSettings, PolicyRow
from brokers.domain.errors import ClusterUnavailable, OutcomeUnknown
from brokers.features.dead_letters import operations as dead_letter_operations
from brokers.features.dead_letters import views as redrive_view
from brokers.features.dead_letters.operations import (
    Discard,
    Redrive,
    RedriveCursor,
    RemovalCursor,
    TooManyDeadLetteredAgain,
)
from brokers.framework.operations import worker
from brokers.framework.operations.base import Job
from brokers.models import Cluster, Operation
from tests.console.dialogs import confirm
from tests.console.fakes.cluster import FakeCluster, queue
from tests.console.fakes.dead_letters import FakeDeadLetters, make_dead_letter
from tests.operations import run_until_finished
from tests.recovery import run_generator

DEAD_LETTERS_URL = "/clusters/local/dead-letters/"
QUEUE_URL = f"{DEAD_LETTERS_URL}~2F/orders.dead/"
HTMX = {"HX-Request": "true"}
XSS_PAYLOAD = "<script>alert(1)</script>"


@pytest.fixture
def dead_letters(fake: FakeCluster, row: Cluster, monkeypatch: pytest.MonkeyPatch) -> FakeDeadLetters:
    fake_letters = FakeDeadLetters(
        *(make_dead_letter(n, "aa" if n < 5 else "bb") for n in range(7)),
        make_dead_letter(7, "bb", XSS_PAYLOAD, **{"x-evil": XSS_PAYLOAD}),
    )
    fake.put(queue("orders.dead", messages=8, ready=8, oldest_age=90.0))
    monkeypatch.setattr(fake, "dead_letters", lambda: fake_letters, raising=False)
    monkeypatch.setattr(worker, "enqueue", lambda pk: None)
    return fake_letters


def run_operation(client: Client, action: str, form: dict[str, str]) -> Operation:
    """Confirm an operation, run it to the end and return it."""
    response = confirm(client, f"{QUEUE_URL}{action}/", form, headers=HTMX)
    assert response.status_code == 204, response.content.decode()
    operation = Operation.objects.get()
    while worker.run_slice(operation.pk):
        pass
    operation.refresh_from_db()
    return operation


def test_dead_letter_queues_and_causes_are_listed(viewer: Client, dead_letters: FakeDeadLetters) -> None:
    html = viewer.get(DEAD_LETTERS_URL).content.decode()
    assert f'href="{QUEUE_URL}"' in html
    assert "orders" in html
    assert ">1 min<" in html
    html = viewer.get(QUEUE_URL).content.decode()
    assert f'hx-get="{QUEUE_URL}messages/?"' in html
    assert "<b>8</b> messages with <b>2</b> causes" in html
    assert "&lt;b&gt;aa&lt;/b&gt;" in html
    assert f"{QUEUE_URL}messages/?group=bb" in html
    assert "requires the operator role" in html
    assert "redrive-all" not in html


def test_messages_are_listed_and_escaped(viewer: Client, dead_letters: FakeDeadLetters) -> None:
    html = viewer.get(f"{QUEUE_URL}messages/?group=bb").content.decode()
    assert XSS_PAYLOAD not in html
    assert "&lt;script&gt;" in html
    assert f"{QUEUE_URL}messages/7/" in html
    assert f"{QUEUE_URL}messages/1/" not in html
    html = viewer.get(f"{QUEUE_URL}messages/7/").content.decode()
    assert XSS_PAYLOAD not in html
    assert html.count("&lt;script&gt;") == 3  # in the header, the body and the hex dump
    assert "x-death" in html
    response = viewer.get(f"{QUEUE_URL}messages/7/?download")
    assert response.content == XSS_PAYLOAD.encode()
    assert response.headers["X-Content-Type-Options"] == "nosniff"
    assert response.headers["Content-Disposition"].startswith("attachment")
    assert viewer.get(f"{QUEUE_URL}messages/99/").status_code == 404
    assert viewer.get(f"{QUEUE_URL}messages/?from=x").status_code == 400


def test_viewer_cannot_redrive_discard_or_export(viewer: Client, dead_letters: FakeDeadLetters) -> None:
    for action in ("redrive", "discard", "export"):
        assert viewer.post(f"{QUEUE_URL}{action}/", {"typed": "orders.dead"}).status_code == 403
    assert viewer.get(f"{QUEUE_URL}redrive/").status_code == 403
    assert len(dead_letters.messages) == 8
    assert not Operation.objects.exists()


def test_a_queue_without_statistics_is_not_listed_as_empty(
    viewer: Client, dead_letters: FakeDeadLetters, fake: FakeCluster
) -> None:
    del fake.queues["/", "orders.dead"]
    html = viewer.get(DEAD_LETTERS_URL).content.decode()
    assert f'href="{QUEUE_URL}"' in html
    assert 'zero">0</td>' not in html


def test_queue_with_unknown_message_count_is_listed(
    viewer: Client, dead_letters: FakeDeadLetters, fake: FakeCluster
) -> None:
    fake.put(queue("orders.dead", messages=None, ready=None))
    assert f'href="{QUEUE_URL}"' in viewer.get(DEAD_LETTERS_URL).content.decode()


@pytest.mark.slow
def test_unreadable_queue_shows_the_reason_and_offers_a_policy(
    operator: Client, dead_letters: FakeDeadLetters, fake: FakeCluster
) -> None:
    dead_letters.unreadable = {
        "unreadable_reason": "a look counts",
        "remedy_policy": {"delivery-limit": 1000},
    }
    html = operator.get(QUEUE_URL).content.decode()
    assert "<b>8</b> messages" in html
    assert "a look counts" in html
    assert f"{QUEUE_URL}messages/" not in html, "the page must not request data that the cluster rejects"
    for action in ("redrive", "discard", "export"):
        assert "a look counts" in operator.get(f"{QUEUE_URL}{action}/").content.decode()
        assert operator.post(f"{QUEUE_URL}{action}/", {"typed": "orders.dead"}).status_code == 409
    current_policy = PolicyRow("short", "dead$", vhost="/", priority=3, definition={"max-length": 10})
    fake.topology().policies_in_force["/", "orders.dead"] = EffectiveSettings(
        current_policy, None, (), (), ()
    )
    (url,) = re.findall(r'id="open-queue"[^>]* href="([^"]+)"', html)
    form = operator.get(unescape(url)).content.decode()
    assert 'value="^orders\\.dead$"' in form
    assert 'name="priority" value="4"' in form
    assert "max-length: 10\ndelivery-limit: 1000</textarea>" in form
    assert 'name="queue" value="orders.dead"' in form
    form_data = {
        "vhost": "/",
        "queue": "orders.dead",
        "name": "n",
        "pattern": "dead",
        "definition": "delivery-limit: 1000",
    }
    assert confirm(operator, url.partition("?")[0], form_data)["Location"] == QUEUE_URL


def test_redrive_all(operator: Client, dead_letters: FakeDeadLetters) -> None:
    html = operator.get(f"{QUEUE_URL}redrive/", headers=HTMX).content.decode()
    assert "8 messages in orders.dead will be returned to their original queues (orders)" in html
    assert 'name="end" value="8"' in html
    dead_letters.messages[8] = make_dead_letter(8)
    operation = run_operation(
        operator, "redrive", {"end": "8", "to": "back", "reason": "fixed", "stop_after": "10"}
    )
    assert operation.state == "done"
    assert operation.reason == "fixed"
    assert operation.step == "Redrove 8 messages."
    assert list(dead_letters.messages) == [8]  # it arrived after the plan was created
    assert dead_letters.calls[0]["onward"] == RedriveTarget(
        allowed_origins=frozenset({"orders"}), planned_queues=("orders",)
    )
    assert operation.created_by is not None


def test_redrive_a_group_to_another_exchange(operator: Client, dead_letters: FakeDeadLetters) -> None:
    form = {"group": "bb", "to": "exchange", "exchange": "shop", "routing_key": "", "rate": "1000"}
    operation = run_operation(operator, "redrive", form)
    assert operation.result["done"] == 3
    assert operation.rate == 1000
    assert dead_letters.calls[0]["onward"] == RedriveTarget("shop", None)
    assert sorted(dead_letters.messages) == [0, 1, 2, 3, 4]


def test_plan_counts_the_whole_group(operator: Client, dead_letters: FakeDeadLetters) -> None:
    """The queue holds more messages than its page groups by cause."""
    dead_letters.max_classified = 4
    html = operator.get(f"{QUEUE_URL}redrive/?group=aa", headers=HTMX).content.decode()
    assert "5 messages in orders.dead" in html
    dead_letters.messages[8] = make_dead_letter(8)
    html = operator.get(f"{QUEUE_URL}discard/?group=aa&end=8", headers=HTMX).content.decode()
    assert "5 messages in orders.dead" in html


def test_edit_and_redrive_one_message(operator: Client, dead_letters: FakeDeadLetters) -> None:
    html = operator.get(f"{QUEUE_URL}redrive/?position=7", headers=HTMX).content.decode()
    assert XSS_PAYLOAD not in html
    assert "&quot;x-evil&quot;" in html
    assert "x-death" not in html
    form = {
        "position": "7",
        "payload": "new\r\nbody",
        "payload_encoding": "string",
        "properties": '{"headers": {"a": 1}}',
    }
    response = operator.post(f"{QUEUE_URL}redrive/", form | {"properties": "[1"}, headers=HTMX)
    assert response.status_code == 409
    assert "the properties are not valid JSON" in response.content.decode()
    operation = run_operation(operator, "redrive", form)
    assert dead_letters.calls[0]["edit"]["payload"] == "new\nbody"
    assert operation.result["originals"][0]["payload"] == XSS_PAYLOAD
    html = operator.get(f"/clusters/local/operations/{operation.pk}/").content.decode()
    assert "Original message before editing" in html
    assert XSS_PAYLOAD not in html


def test_redrive_stops_when_too_many_are_dead_lettered_again(
    operator: Client, dead_letters: FakeDeadLetters
) -> None:
    dead_letters.dead_lettered_again = 2
    operation = run_operation(operator, "redrive", {"stop_after": "1"})
    assert operation.state == "failed"
    assert "2 of 2 messages were dead-lettered again, which exceeds the limit of 1" in operation.error
    assert len(dead_letters.messages) == 6


def test_messages_dead_lettered_to_another_queue_count_toward_the_limit(
    operator: Client, dead_letters: FakeDeadLetters
) -> None:
    dead_letters.returned_by_queue = {"orders.graveyard": 3}
    operation = run_operation(operator, "redrive", {"stop_after": "2"})
    assert operation.state == "failed"
    assert "3 of 2 messages were dead-lettered again" in operation.error
    assert operation.result["dead_lettered_elsewhere"] == {"orders.graveyard": 3}
    assert len(dead_letters.messages) == 6


def test_redrive_resumes_from_the_cursor_of_release_1_0_0(
    operator: Client, dead_letters: FakeDeadLetters
) -> None:
    confirm(operator, f"{QUEUE_URL}redrive/", {}, headers=HTMX)
    operation = Operation.objects.get()
    for position in range(3):
        del dead_letters.messages[position]
    operation.cursor = {
        "at": 3,
        "done": 3,
        "kept": {},
        "dead_lettered_again": 0,
        "watched": 8,
        "originals": [],
        "lost": False,
        "in_doubt": 0,
        "may_have_lost_acks": False,
        "since": 0.0,
        "dead_lettered_elsewhere": {"orders.graveyard": [4, 1]},
        "not_watched": 0,
    }
    operation.save()
    run_until_finished(operation)
    assert operation.step == "Redrove 8 messages, but 1 was dead-lettered again: 1 to orders.graveyard."
    assert not dead_letters.messages


def test_a_redrive_that_was_paused_above_its_limit_sends_no_further_batch(
    fake: FakeCluster, dead_letters: FakeDeadLetters
) -> None:
    params = Redrive().load({"vhost": "/", "name": "orders.dead", "until": 8, "count": 8, "stop_after": 1})
    cursor = RedriveCursor(at=2, done=2, dead_lettered_again=2)
    with pytest.raises(TooManyDeadLetteredAgain):
        next(Redrive().steps(fake, Job(1, params, cursor)))
    assert not dead_letters.calls


def test_message_dead_lettered_again_is_reported(
    operator: Client, dead_letters: FakeDeadLetters, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("secrets.token_hex", lambda length: "run1")
    dead_letters.messages[8] = make_dead_letter(8, **{"x-redrive-id": "run1"})
    dead_letters.dead_lettered_again = 1
    operation = run_operation(operator, "redrive", {"position": "7"})
    assert operation.step == "Redrove 1 message, but 1 was dead-lettered again (rejected in orders)."
    html = operator.get(f"/clusters/local/operations/{operation.pk}/").content.decode()
    assert "done, but dead-lettered again" in html
    assert f'{QUEUE_URL}messages/?search=x-redrive-id%3D{operation.params["run"]}"' in html


def test_redrive_with_a_stop_limit_starts_with_small_batches() -> None:
    done = 0
    steps = []
    while (batch := dead_letter_operations._next_batch(done, 10))[1]:
        steps.append(batch[0])
        done += batch[0]
    assert steps == [11, 11, 22, 44, 88, 176, 352, 704, 1408]
    assert (
        batch[0]
        == dead_letter_operations._next_batch(0, None)[0]
        == dead_letter_operations.MAX_BATCH_MESSAGES
    )


def test_planned_messages_that_were_not_found_are_reported(
    fake: FakeCluster, dead_letters: FakeDeadLetters
) -> None:
    params = Discard().load({"vhost": "/", "name": "orders.dead", "count": 9})
    cursor = RemovalCursor(at=None, done=5, kept={"held by consumers": 1})
    result = run_generator(Discard().steps(fake, Job(1, params, cursor)))
    assert result.not_found == 3
    assert "The queue no longer held 3 messages." in Discard().summary(result)


@pytest.mark.slow
def test_a_large_body_is_edited_as_a_file(operator: Client, dead_letters: FakeDeadLetters) -> None:
    dead_letters.messages[7] |= {"truncated": True, "payload_bytes": 300_000}
    html = operator.get(f"{QUEUE_URL}redrive/?position=7", headers=HTMX).content.decode()
    assert "too large to edit here" in html
    assert 'name="payload_file"' in html
    assert 'name="payload"' not in html
    form = {"position": "7", "properties": "{}"}
    large = SimpleUploadedFile("body", bytes(redrive_view.MAX_EDITABLE_BODY_BYTES + 1))
    response = operator.post(f"{QUEUE_URL}redrive/", form | {"payload_file": large}, headers=HTMX)
    assert response.status_code == 409
    assert "the file is too large" in response.content.decode()
    fingerprint = operator.get(f"{QUEUE_URL}redrive/?position=7", headers=HTMX).context["fingerprint"]
    body = SimpleUploadedFile("body", b"\xff" * 3_000_000)
    response = operator.post(
        f"{QUEUE_URL}redrive/", form | {"payload_file": body, "fingerprint": fingerprint}, headers=HTMX
    )
    assert response.status_code == 204
    edit = Operation.objects.get().params["edit"]
    assert len(edit["payload"]) == 4_000_000
    assert edit["payload_encoding"] == "base64"


def test_editing_headers_keeps_the_body(operator: Client, dead_letters: FakeDeadLetters) -> None:
    operation = run_operation(operator, "redrive", {"position": "7", "properties": "{}"})
    assert operation.params["edit"]["payload"] is None


def test_redrive_resumes_after_a_cluster_crash_and_marks_possible_duplicates(
    operator: Client, dead_letters: FakeDeadLetters
) -> None:
    dead_letters.errors = [OutcomeUnknown("it was lost"), ClusterUnavailable("no node answered")]
    operation = run_operation(operator, "redrive", {})
    assert operation.state == "done"
    assert operation.result["done"] == 8
    # All messages were in the lost batch and are now sent in smaller batches.
    assert [call["was_interrupted"] for call in dead_letters.calls] == [False, *6 * [True]]


def test_every_message_of_a_lost_batch_is_marked_as_a_possible_duplicate(
    fake: FakeCluster, dead_letters: FakeDeadLetters, monkeypatch: pytest.MonkeyPatch
) -> None:
    """This holds even if later batches are smaller and each runs in a different process."""
    monkeypatch.setattr(dead_letter_operations, "MAX_BATCH_MESSAGES", 3)
    params = Redrive().load(
        {"vhost": "/", "name": "orders.dead", "until": 8, "count": 8, "run": "a", "stop_after": None}
    )
    job = Job(1, params, RedriveCursor(), was_interrupted=True)
    while (step := next(Redrive().steps(fake, job))).cursor.at != 8:
        job = Job(1, params, step.cursor)
    assert [call["was_interrupted"] for call in dead_letters.calls] == [True, True, False, False]


def test_discard_requires_typing_the_queue_name(operator: Client, dead_letters: FakeDeadLetters) -> None:
    assert "discarded" in operator.get(f"{QUEUE_URL}discard/?group=aa", headers=HTMX).content.decode()
    response = operator.post(f"{QUEUE_URL}discard/", {"group": "aa", "typed": "orders"}, headers=HTMX)
    assert response.status_code == 409
    assert "Nothing has been changed" in response.content.decode()
    assert not Operation.objects.exists()
    operation = run_operation(operator, "discard", {"group": "aa", "typed": "orders.dead", "reason": "old"})
    assert operation.state == Operation.State.PARTIAL
    assert "Discarded 5 messages. Left in the queue: 1 held by consumers." in operation.step
    assert sorted(dead_letters.messages) == [5, 6, 7]


@pytest.mark.parametrize("form", [{"position": "-1"}, {"group": "a b"}, {"until": "x"}, {"rate": "fast"}])
def test_invalid_redrive_parameters_are_rejected(
    operator: Client, dead_letters: FakeDeadLetters, form: dict[str, str]
) -> None:
    response = operator.post(f"{QUEUE_URL}redrive/", form, headers=HTMX)
    assert response.status_code == 409
    assert not Operation.objects.exists()


def test_rate_limit_pause_resume_and_cancel(
    operator: Client, viewer: Client, dead_letters: FakeDeadLetters
) -> None:
    confirm(operator, f"{QUEUE_URL}redrive/", {}, headers=HTMX)
    operation = Operation.objects.get()
    url = f"/clusters/local/operations/{operation.pk}/control/"
    assert viewer.get(url).status_code == 403
    assert url in operator.get(f"/clusters/local/operations/{operation.pk}/").content.decode()
    assert worker.run_slice(operation.pk, seconds=0)
    operator.post(url, {"command": "limit", "rate": "500"}, headers=HTMX)
    operator.post(url, {"command": "pause"}, headers=HTMX)
    operation.refresh_from_db()
    assert operation.state == "paused"
    assert operation.rate == 500
    assert "Resume" in operator.get(url, headers=HTMX).content.decode()
    operator.post(url, {"command": "resume"}, headers=HTMX)
    assert operator.post(url, {"command": "explode"}, headers=HTMX).status_code == 409
    operator.post(url, {"command": "cancel"}, headers=HTMX)
    operation.refresh_from_db()
    assert operation.state == "cancelled"
    assert operation.result["done"] == 2
    assert operator.post(url, {"command": "resume"}, headers=HTMX).status_code == 409


def test_redrive_command(dead_letters: FakeDeadLetters) -> None:
    def command(*args: str) -> dict[str, object]:
        out = StringIO()
        call_command("redrive", *args, "--json", stdout=out)
        output: dict[str, object] = json.loads(out.getvalue())
        return output

    assert command()["queues"] == [{"vhost": "/", "name": "orders.dead", "messages": 8}]
    assert [g["count"] for g in command("orders.dead", "--list")["groups"]] == [5, 3]  # type: ignore[attr-defined]  # a list
    assert command("orders.dead", "--group", "aa")["done"] == 5
    with pytest.raises(CommandError, match="must repeat the queue's name"):
        command("orders.dead", "--discard", "orders")
    with pytest.raises(CommandError, match="Discarded 3 messages.* 1 held by consumers") as partial:
        command("orders.dead", "--discard", "orders.dead")
    assert partial.value.returncode == 3
    with pytest.raises(CommandError, match="empty"):
        command("orders.dead")
    with pytest.raises(CommandError, match="Cluster 'nowhere' does not exist"):
        command("--cluster", "nowhere")
    assert [op.kind for op in Operation.objects.order_by("pk")] == ["redrive", "discard"]


def test_redrive_command_lists_a_queue_whose_count_is_unknown(
    dead_letters: FakeDeadLetters, fake: FakeCluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    queue = replace(fake.queue("/", "orders.dead"), messages=None)
    monkeypatch.setattr(fake, "queue", lambda vhost, name: queue)
    out = StringIO()
    call_command("redrive", stdout=out)
    assert out.getvalue() == "   unknown  / orders.dead\n"


def test_redrive_command_dry_run(dead_letters: FakeDeadLetters) -> None:
    outputs = {}
    for flags in ((), ("--json",)):
        out = StringIO()
        call_command("redrive", "orders.dead", "--group", "bb", "--dry-run", *flags, stdout=out)
        outputs[flags] = out.getvalue()
    assert outputs[()].startswith("Only the cause “rejected”")
    assert "3 messages in orders.dead will be returned to their original queues" in outputs[()]
    assert json.loads(outputs[("--json",)]) == {"until": 8, "count": 3}
    assert not Operation.objects.exists()
    assert dead_letters.calls == []


@pytest.mark.parametrize(("groups", "expected"), [([], 6), (["bb"], 1)])
def test_the_plan_does_not_count_messages_that_arrived_after_the_preview(
    fake: FakeCluster, dead_letters: FakeDeadLetters, groups: list[str], expected: int
) -> None:
    params = {"vhost": "/", "name": "orders.dead", "groups": groups, "until": 6}
    assert (
        dead_letter_operations.resolve_selection(models.Cluster(), fake, Redrive().load(params))[0].count
        == expected
    )


@pytest.mark.parametrize("action", ["redrive", "discard", "export"])
def test_dialog_names_every_filter(operator: Client, dead_letters: FakeDeadLetters, action: str) -> None:
    html = operator.get(f"{QUEUE_URL}{action}/?group=aa&oldest=2").content.decode()
    assert re.search("Only the cause “rejected”.*&lt;b&gt;aa&lt;/b&gt;", html)
    assert "Only the oldest messages, at most 2" in html
    assert "<b>Only" not in operator.get(f"{QUEUE_URL}{action}/").content.decode()


def test_record_names_the_cause(operator: Client, dead_letters: FakeDeadLetters) -> None:
    operation = run_operation(operator, "redrive", {"group": "aa"})
    assert "Only the cause" in operator.get("/clusters/local/operations/").content.decode()
    assert "&lt;b&gt;aa" in operator.get(f"/clusters/local/operations/{operation.pk}/").content.decode()


@pytest.mark.parametrize(
    ("counted", "is_counting", "text"),
    [
        (0, True, "Counting causes… 0 / 8"),
        (5, True, "Counting causes… 5 / 8"),
        (5, False, "only 5 could be grouped"),
        (0, False, "only 0 could be grouped"),
    ],
)
def test_an_incomplete_count_of_causes_is_reported(
    viewer: Client, dead_letters: FakeDeadLetters, counted: int, is_counting: bool, text: str
) -> None:
    dead_letters.max_classified = counted
    dead_letters.is_counting = is_counting
    html = viewer.get(QUEUE_URL).text
    assert text in html
    assert ("Counting causes" in html) == is_counting
    assert "The queue is empty" not in html


def test_the_list_command_waits_for_the_count_and_reports_omissions(
    dead_letters: FakeDeadLetters, monkeypatch: pytest.MonkeyPatch
) -> None:
    summaries = []
    for counted, is_counting in ((2, True), (7, False)):
        dead_letters.max_classified = counted
        dead_letters.is_counting = is_counting
        summaries.append(dead_letters.groups(("/", "orders.dead")))
    monkeypatch.setattr(dead_letters, "groups", lambda queue: summaries.pop(0))
    output = StringIO()
    errors = StringIO()
    call_command("redrive", "orders.dead", "--list", "--json", stdout=output, stderr=errors)
    assert [group["count"] for group in json.loads(output.getvalue())["groups"]] == [5, 2]
    assert "only 7 of 8 messages" in errors.getvalue()


def test_the_list_command_does_not_ignore_a_filter(dead_letters: FakeDeadLetters) -> None:
    with pytest.raises(CommandError, match="counts all messages"):
        call_command("redrive", "orders.dead", "--list", "--search", "4711")


def test_a_plan_names_the_origins_of_uncounted_messages(
    operator: Client, dead_letters: FakeDeadLetters
) -> None:
    dead_letters.max_classified = 4
    dead_letters.is_counting = True
    dead_letters.messages[7]["cause"] = {**dead_letters.messages[7]["cause"], "queue": "refunds"}
    assert "original queues (orders, refunds)" in operator.get(f"{QUEUE_URL}redrive/", headers=HTMX).text
