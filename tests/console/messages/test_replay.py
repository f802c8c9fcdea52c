"""History and replay in the console, tested against in-memory retained messages."""

from __future__ import annotations

import json
from collections.abc import Callable, Sequence
from dataclasses import replace
from io import StringIO
from typing import cast

import pytest
from django.core.management import CommandError, call_command
from django.test import Client
from django.urls import reverse
from pydantic import ValidationError

from brokers.adapters.interfaces.browser import MessageSelection
from brokers.adapters.interfaces.retained import (
    HistoryReach,
    Message,
    Receiver,
    Replay,
    ReplayTarget,
    Retained,
    Timeline,
    TimelineBucket,
)
from brokers.domain.errors import ClusterUnavailable, NotFound
from brokers.domain.types import QueueKey
from brokers.features.messages.operations.replay import ReplayOperation
from brokers.features.messages.views.traces import describe_consumer
from brokers.framework.operations import worker
from brokers.framework.operations.filters import filter_lines
from brokers.framework.operations.selection import parse_headers
from brokers.models import Cluster, Operation
from tests.console.dialogs import confirm
from tests.console.fakes.cluster import FakeCluster
from tests.console.fakes.dead_letters import FakeDeadLetters

HISTORY_URL = "/clusters/local/queues/~2F/hello/history/"
REPLAY_URL = "/clusters/local/queues/~2F/hello/replay/"
XSS_PAYLOAD = "<script>alert(1)</script>"
RECIPIENT: Receiver = {
    "node": "node2",
    "tag": XSS_PAYLOAD,
    "connection": f"billing {XSS_PAYLOAD}",
    "peer": XSS_PAYLOAD,
    "user": XSS_PAYLOAD,
    "auto_ack": True,
    "get": False,
}


def retained_message(position: int, **changes: object) -> Message:
    return {
        "position": position,
        "at": 1_790_000_000.0 + position,
        "exchange": "",
        "routing_key": XSS_PAYLOAD,
        "properties": {"content_type": XSS_PAYLOAD},
        "headers": {XSS_PAYLOAD: XSS_PAYLOAD, "x-death": [{"reason": XSS_PAYLOAD}]},
        "payload": XSS_PAYLOAD,
        "payload_encoding": "string",
        "payload_bytes": len(XSS_PAYLOAD),
        "truncated": False,
        "state": "settled",
        "holder": None,
        "returned": None,
        "redelivered": None,
        "outcome": "dead_lettered",
        "reason": "rejected",
        "settled_at": 1_790_000_002.0 + position,
        "settled_by": None,
        "held_by": None,
        "steps": [
            {"event": event, "at": 1_790_000_001.0 + position, "before": False, "by": by}
            for event, by in (("delivered", RECIPIENT), ("rejected", RECIPIENT), ("dead_lettered", None))
        ],
        "steps_left_out": 0,
        **cast(Message, changes),
    }


class FakeRetained(Retained):
    """Holds 100 messages. A replay publishes ten per status poll and runs on the node named by ``node``."""

    def __init__(self) -> None:
        self.node = "node1"
        self.running: dict[str, Replay] = {}
        self.started: list[tuple[int, int, ReplayTarget, int]] = []
        self.status_error: Exception | None = None
        self.reach: HistoryReach | None = None

    def message(self, queue: QueueKey, position: int, max_bytes: int) -> Message:
        if position >= 100:
            raise NotFound("no such position")
        return retained_message(position)

    def timeline(self, queue: QueueKey) -> Timeline:
        return Timeline(
            [TimelineBucket(0.0, 1.0, 0, 40, 40), TimelineBucket(1.0, 2.0, 40, 100, 10)], self.reach
        )

    def check_target(self, queue: QueueKey, target: ReplayTarget) -> None:
        if target.queue == "nowhere":
            raise NotFound("there is no queue 'nowhere' in vhost '/'")

    def replay(
        self,
        job: str,
        queue: QueueKey,
        position_range: tuple[int, int],
        selection: MessageSelection,
        target: ReplayTarget,
        rate: int,
        published: Sequence[tuple[int, int]] = (),
    ) -> Replay:
        self.started.append((*position_range, target, rate))
        started_replay = Replay(self.node, "running", position_range[0], position_range[1], 0, 0, 0, "", "")
        self.running[self.node] = started_replay
        return started_replay

    def replay_status(self, job: str, node: str, saved: int = 0) -> Replay:
        if self.status_error is not None:
            raise self.status_error
        if node not in self.running:
            raise NotFound("it was restarted")
        status = self.running[node]
        if status.state == "running":
            cursor = min(status.end, status.cursor + 10)
            state = "done" if cursor == status.end else "running"
            status = replace(
                status,
                cursor=cursor,
                published=status.published + cursor - status.cursor,
                state=state,  # type: ignore[arg-type]
            )
            self.running[node] = status
        return status

    def replay_cancel(self, job: str, node: str) -> Replay:
        if node not in self.running:
            raise NotFound("it runs elsewhere")
        self.running[node] = replace(self.running[node], state="cancelled")
        return self.running[node]


@pytest.fixture
def retained(fake: FakeCluster, monkeypatch: pytest.MonkeyPatch) -> FakeRetained:
    fake_retained = FakeRetained()
    fake.messages().stored["/", "hello"] = [retained_message(position) for position in range(100)]
    monkeypatch.setattr(fake, "retained", lambda: fake_retained, raising=False)
    monkeypatch.setattr(fake, "dead_letters", lambda *_: FakeDeadLetters())
    monkeypatch.setattr(worker, "enqueue", lambda pk: None)
    return fake_retained


def form(**changes: str) -> dict[str, str]:
    return {"first": "10", "end": "60", "to": "same", "reason": "a bug", **changes}


def confirm_replay(operator: Client, **changes: str) -> Operation:
    response = confirm(operator, REPLAY_URL, form(**changes))
    operation = Operation.objects.get()
    assert response.headers["Location"] == f"/clusters/local/operations/{operation.pk}/"
    return operation


def run_to_end(operation: Operation) -> Operation:
    while worker.run_slice(operation.pk):
        pass
    operation.refresh_from_db()
    return operation


def test_history_and_replay_urls() -> None:
    assert reverse("queue-history", args=("local", "/", "hello")) == HISTORY_URL
    assert reverse("replay", args=("local", "/", "hello")) == REPLAY_URL


@pytest.mark.slow
def test_history_escapes_message_contents(viewer: Client, retained: FakeRetained) -> None:
    for url in (HISTORY_URL, f"{HISTORY_URL}?first=3", f"{HISTORY_URL}7/"):
        html = viewer.get(url).content.decode()
        assert XSS_PAYLOAD not in html
        assert "&lt;script&gt;alert(1)" in html
    assert 'id="timeline"' in viewer.get(HISTORY_URL).content.decode()


def test_history_states_its_reach_and_the_deciding_limit(operator: Client, retained: FakeRetained) -> None:
    retained.reach = HistoryReach(
        messages=940_000,
        bytes=1 << 30,
        oldest_at=1_790_000_000.0,
        age_s=600.0,
        limit="size",
        max_bytes=1 << 30,
        max_age_s=86_400.0,
    )
    html = operator.get(HISTORY_URL).text
    assert "940,000 messages" in html
    assert "The size limit of 1.0 GiB decides this." in html
    assert f"retention-bytes%3A+{2 << 30}" in html


def test_message_page_shows_its_trace(viewer: Client, retained: FakeRetained) -> None:
    html = viewer.get(f"{HISTORY_URL}7/").content.decode()
    labels = ("Published", "Delivered", "Rejected", "Dead-lettered and removed from the queue", "node2")
    offsets = [html.index(label, html.index('class="message-trace"')) for label in labels[:-1]]
    assert offsets == sorted(offsets)
    assert labels[-1] in html
    assert "auto-ack" in html


def test_history_is_searched_by_outcome_and_consumer(viewer: Client, retained: FakeRetained) -> None:
    html = viewer.get(f"{HISTORY_URL}?outcome=dead_lettered&consumer=billing").content.decode()
    assert 'value="dead_lettered" selected' in html
    assert 'name="consumer" value="billing"' in html
    assert "No matching messages" in viewer.get(f"{HISTORY_URL}?consumer=nobody&before=40").text


@pytest.mark.slow
def test_history_reports_invalid_input(viewer: Client, retained: FakeRetained) -> None:
    assert "position must be a whole number" in viewer.get(f"{HISTORY_URL}?first=x").content.decode()
    assert "enter the time in the format" in viewer.get(f"{HISTORY_URL}?at=yesterday").content.decode()
    assert viewer.get(f"{HISTORY_URL}100/").status_code == 404


@pytest.mark.slow
def test_times_are_in_the_users_zone(operator: Client, retained: FakeRetained) -> None:
    operator.cookies["zone"] = "Asia/Shanghai"
    for typed in ("2026-01-31T12:00", "2026-01-31T04:00Z"):
        html = operator.get(HISTORY_URL, {"at": typed}).content.decode()
        assert "since=2026-01-31T04%3A00%3A00%2B00%3A00" in html
        assert 'type="datetime-local" name="since" step="1" value="2026-01-31T12:00:00"' in html
        html = operator.get(REPLAY_URL, {"since": typed}).text
        assert 'name="since" step="1" value="2026-01-31T12:00:00"' in html
        assert "Asia/Shanghai</span>" in html


def test_body_is_downloaded_as_an_octet_stream(viewer: Client, retained: FakeRetained) -> None:
    response = viewer.get(f"{HISTORY_URL}7/?download")
    assert response.content.decode() == XSS_PAYLOAD
    assert response.headers["Content-Disposition"] == 'attachment; filename="hello-7.bin"'
    assert response.headers["Content-Type"] == "application/octet-stream"
    assert response.headers["X-Content-Type-Options"] == "nosniff"


def test_plan_starts_no_replay(operator: Client, retained: FakeRetained) -> None:
    html = operator.get(f"{REPLAY_URL}?plan=1&first=10&end=60").content.decode()
    assert "50 messages" in html
    assert XSS_PAYLOAD not in html
    assert not Operation.objects.exists()
    assert retained.started == []


@pytest.mark.parametrize(
    ("query", "message"),
    [
        ("search=%22open", "quotation mark"),
        ("to=queue&to_queue=nowhere", "there is no queue"),
        ("first=100", "No messages match."),
        ("since=tomorrow", "enter the time in the format"),
    ],
)
def test_invalid_replay_is_rejected(
    operator: Client, retained: FakeRetained, query: str, message: str
) -> None:
    html = operator.get(f"{REPLAY_URL}?plan=1&{query}").content.decode()
    assert message in html


def test_a_viewer_may_not_replay(viewer: Client, retained: FakeRetained) -> None:
    assert viewer.get(REPLAY_URL).status_code == 403
    assert viewer.post(REPLAY_URL, form()).status_code == 403


def test_replay_runs_to_completion(operator: Client, retained: FakeRetained) -> None:
    operation = run_to_end(confirm_replay(operator, to="exchange", to_exchange="again", rate="200"))
    assert operation.state == "done"
    assert operation.error == ""
    assert operation.result["published"] == 50
    assert operation.reason == "a bug"
    assert retained.started == [(10, 60, ReplayTarget("/", exchange="again"), 200)]


def test_a_changed_plan_is_shown_again(operator: Client, retained: FakeRetained) -> None:
    response = operator.post(REPLAY_URL, form(fingerprint="10-60-49"))
    assert response.status_code == 409
    assert "Review the new plan" in response.content.decode()
    assert not Operation.objects.exists()


def test_paused_replay_resumes_at_the_nodes_cursor(operator: Client, retained: FakeRetained) -> None:
    operation = confirm_replay(operator)

    def pause_after_more_progress(running: Operation) -> None:
        retained.running["node1"] = replace(retained.running["node1"], cursor=23, published=13)
        worker.pause(running)

    worker.run_slice(operation.pk, on_step=pause_after_more_progress)
    operation.refresh_from_db()
    assert operation.state == "paused"
    worker.resume(operation)
    run_to_end(operation)
    assert [start[:2] for start in retained.started] == [(10, 60), (23, 60)]
    assert operation.result["published"] == 50


def test_another_worker_resumes_after_a_crash(operator: Client, retained: FakeRetained) -> None:
    operation = confirm_replay(operator)
    job = ReplayOperation().new_job(ReplayOperation().load(operation.params), operation.pk)
    steps = ReplayOperation().steps(operation.cluster.adapter(), job)
    first = next(steps)
    assert first.cursor.at == 10
    retained.replay_status("x", "node1")
    Operation.objects.filter(pk=operation.pk).update(cursor=first.cursor.as_json())
    run_to_end(operation)
    assert [start[:2] for start in retained.started] == [(10, 60), (20, 60)]
    assert operation.result["published"] == 50


@pytest.mark.parametrize(
    ("action", "state"), [(worker.cancel, "cancelled"), (worker.pause, "paused")], ids=["cancel", "pause"]
)
def test_cancel_or_pause_stops_a_replay_started_by_a_crashed_worker(
    operator: Client, retained: FakeRetained, action: Callable[[Operation], None], state: str
) -> None:
    retained.node = "node2"
    operation = confirm_replay(operator)
    next(
        ReplayOperation().steps(
            operation.cluster.adapter(),
            ReplayOperation().new_job(ReplayOperation().load(operation.params), operation.pk),
        )
    )
    retained.running["node2"] = replace(retained.running["node2"], state="running", cursor=20, published=10)
    Operation.objects.update(state="running", attempts=1)  # no step was saved
    action(operation)
    assert not worker.run_slice(operation.pk)
    operation.refresh_from_db()
    assert operation.state == state
    assert retained.running["node2"].state == "cancelled"


@pytest.mark.parametrize("error", [NotFound("restarted"), ClusterUnavailable("out of reach")])
def test_replay_resumes_from_the_cursor_when_its_node_fails(
    operator: Client, retained: FakeRetained, error: Exception
) -> None:
    operation = confirm_replay(operator)
    polls = 0

    def on_step(_: Operation) -> None:
        nonlocal polls
        polls += 1
        has_restarted = len(retained.started) > 1
        retained.status_error = error if polls >= 2 and not has_restarted else None
        retained.node = "node2"

    worker.run_slice(operation.pk, on_step=on_step)
    operation.refresh_from_db()
    assert operation.state == "done"
    assert [start[:2] for start in retained.started] == [(10, 60), (20, 60)]
    assert operation.result["published"] == 50


def test_headers_are_read_line_by_line() -> None:
    assert parse_headers(" a = 1 \n\nb=x=y\n") == {"a": "1", "b": "x=y"}
    with pytest.raises(ValueError, match="name=value"):
        parse_headers("a")


def test_cluster_without_history_is_reported(viewer: Client, row: Cluster) -> None:
    response = viewer.get(HISTORY_URL)
    assert response.status_code == 400
    assert "does not keep messages" in response.content.decode()


def test_command_replays_and_prints_json(row: Cluster, retained: FakeRetained) -> None:
    out = StringIO()
    call_command("replay", "hello", first=10, end=60, to_queue="orders", rate=500, json=True, stdout=out)
    output = json.loads(out.getvalue())
    assert output["state"] == "done"
    assert output["published"] == 50
    assert output["error"] == ""
    assert retained.started == [(10, 60, ReplayTarget("/", queue="orders"), 500)]


def test_command_dry_run(row: Cluster, retained: FakeRetained) -> None:
    out = StringIO()
    call_command("replay", "hello", first=10, dry_run=True, json=True, stdout=out)
    assert json.loads(out.getvalue()) == {"first": 10, "end": 100, "count": 90}
    assert not Operation.objects.exists()
    with pytest.raises(CommandError, match="No messages match"):
        call_command("replay", "hello", first=100)


def test_plan_names_every_filter(row: Cluster, fake: FakeCluster, retained: FakeRetained) -> None:
    fake.messages().stored["/", "hello"] = [
        retained_message(0, at=1, payload="4711", routing_key="order.new", headers={"tenant": "a"})
    ]
    kind = ReplayOperation()
    criteria = {"search": "4711", "since": 0, "until": 60, "key": "order.*", "headers": {"tenant": "a"}}
    plan = kind.plan(row, fake, kind.load({"vhost": "/", "name": "hello", **criteria}))
    lines = filter_lines(plan.filters, with_content=True)
    for line, value in zip(lines, ("4711", "00:00:00", "00:01:00", "order.*", "tenant=a"), strict=True):
        assert value in line


def test_template_keeps_header_types_and_drops_the_identity(
    operator: Client, fake: FakeCluster, retained: FakeRetained, monkeypatch: pytest.MonkeyPatch
) -> None:
    headers = {"attempt": 2, "tags": ["a"]}
    message = retained_message(
        1,
        routing_key="hello",
        headers={**headers, "x-death": []},
        properties={"message_id": "m", "priority": 0},
    )
    monkeypatch.setattr(retained, "message", lambda *args: message)
    url = "/clusters/local/queues/~2F/hello/publish/"
    assert f"{url}?template=1" in operator.get(f"{HISTORY_URL}1/").content.decode()
    operator.post(url, operator.get(f"{url}?template=1").context["form"].dict())
    properties = {"delivery_mode": 2, "priority": 0, "headers": headers}
    assert fake.messages().published == [("/", "", "hello", XSS_PAYLOAD.encode(), properties)]
    message["truncated"] = True
    assert "too large for the form" in operator.get(f"{url}?template=1").content.decode()


@pytest.mark.parametrize(("tag", "name"), [("None1", "shop@10.0.0.7"), ("mailer", "mailer")])
def test_a_generated_tag_does_not_name_a_consumer(tag: str, name: str) -> None:
    consumer = describe_consumer(
        {**RECIPIENT, "tag": tag, "connection": "", "user": "shop", "peer": "10.0.0.7:4000"}
    )
    assert consumer is not None
    assert consumer.name == name


@pytest.mark.parametrize(("removed", "status"), [(20, 302), (60, 409)])
def test_retention_invalidates_a_plan_only_if_it_removes_a_selected_message(
    operator: Client, retained: FakeRetained, fake: FakeCluster, removed: int, status: int
) -> None:
    values = {"position": ["50", "70"], "to": "same", "reason": "a bug"}
    fingerprint = operator.get(REPLAY_URL, values).context["fingerprint"]
    del fake.messages().stored["/", "hello"][:removed]
    assert operator.post(REPLAY_URL, {**values, "fingerprint": fingerprint}).status_code == status


@pytest.mark.parametrize("lost", [0, 2])
def test_a_filtered_replay_reports_only_selected_messages_as_removed(
    operator: Client, retained: FakeRetained, monkeypatch: pytest.MonkeyPatch, lost: int
) -> None:
    finished = Replay("node1", "done", 60, 60, 50 - lost, 0, 8000, "", "")
    monkeypatch.setattr(retained, "replay", lambda *_: finished)
    assert run_to_end(confirm_replay(operator, outcome="dead_lettered")).result["gone"] == lost


def test_the_actions_of_an_expanded_row_are_bounded(operator: Client, retained: FakeRetained) -> None:
    assert "end=100" in operator.get(f"{HISTORY_URL}7/").context["actions"][0]["url"]


def test_empty_list_of_ids_does_not_select_everything() -> None:
    with pytest.raises(ValidationError, match="at least 1 item"):
        ReplayOperation().parameter_model.model_validate({"vhost": "/", "name": "hello", "ids": []})
