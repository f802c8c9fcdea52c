"""For random selections, the list, the plan's count and the affected messages equal the result of a naive scan."""

from __future__ import annotations

import json
from collections.abc import Collection, Iterator
from dataclasses import dataclass, replace
from itertools import islice
from random import Random
from typing import Any, Final
from urllib.parse import urlencode

import pika
import pytest
from django.http import QueryDict
from django.test import Client

from brokers import models
from brokers.adapters.embedded.cluster import EmbeddedCluster
from brokers.adapters.interfaces.browser import ALL_CRITERIA, DUE_CRITERIA, MessageSelection
from brokers.domain.content import DELAYED
from brokers.domain.errors import UpgradeRequired
from brokers.embedded.engine.core.formats import get_required_format
from brokers.embedded.engine.management.reading.snapshot import MAX_SNAPSHOT_RUNS
from brokers.features.messages.operations.export import export_path
from brokers.framework.operations import OPERATION_TYPES, runner, worker
from brokers.framework.operations.selection import MessageParameters
from brokers.framework.ui.selection_query import selection_from_query, selection_to_query
from mqconsole.accounts.models import User
from tests.cluster.harness import Cluster
from tests.peers.operation_runner import Trial
from tests.plans import refusal_of
from tests.timeouts import until

COUNT: Final = 30
ACTIONS: Final = (
    ("replay", True),
    ("export", True),
    ("export", False),
    ("redrive", False),
    ("discard", False),
)
"""The operation types, and whether they read the history."""


@dataclass(frozen=True)
class Sent:
    number: int
    color: str
    key: str
    error: str
    outcome: str = "ready"


def list_rows(trial: Trial, selection: MessageSelection, **options: Any) -> dict[int, Any]:
    pages = trial.adapter.browser().pages(trial.queue, selection, max_bytes=100, **{"count": 100} | options)
    rows = [(json.loads(row["payload"])["number"], row) for page in pages for row in page.messages]
    assert len(dict(rows)) == len(rows)
    return dict(rows)


def publish(trial: Trial, random: Random, numbers: range) -> list[Sent]:
    choices = (("red", "blue"), ("eu.new", "us.new"), ("Timeout", "Invalid"))
    messages = [Sent(number, *map(random.choice, choices)) for number in numbers]
    with trial.channel() as channel:
        for sent in messages:
            body = json.dumps({"number": sent.number, "color": sent.color})
            properties = pika.BasicProperties(
                headers={"error": sent.error}, message_id=f"m-{sent.number}", correlation_id=sent.color
            )
            channel.basic_publish(trial.kind, sent.key, body, properties)
    history = MessageSelection(history=True)
    until(lambda: trial.adapter.browser().bound(trial.queue, history).end == numbers.stop, "all are retained")
    return messages


def settle(trial: Trial, messages: list[Sent], random: Random) -> list[Sent]:
    """Acknowledge or reject ``messages``, which are at the head of the queue."""
    settled = [replace(sent, outcome=random.choice(("acked", "rejected"))) for sent in messages]
    with trial.channel() as channel:
        for sent in settled:
            tag = channel.basic_get(trial.kind)[0].delivery_tag
            if sent.outcome == "acked":
                channel.basic_ack(tag)
            else:
                channel.basic_reject(tag, requeue=False)
    until(lambda: messages[-1].number not in list_rows(trial, MessageSelection()), "the messages are settled")
    return settled


def choose(
    random: Random, messages: list[Sent], rows: dict[int, Any], criteria: Collection[str]
) -> tuple[dict[str, Any], list[int]]:
    """Return random criteria that one of ``messages`` meets, and the numbers of all that meet them."""
    example = random.choice(messages)
    row = rows[example.number]
    chosen = {example, *random.sample(messages, 9)}
    at = row["at"] or 0
    candidates: dict[str, tuple[object, Any]] = {
        "outcomes": ((example.outcome,), lambda sent: sent.outcome == example.outcome),
        "consumer": ("", bool)
        if example.outcome == "ready"
        else ("guest", lambda sent: sent.outcome != "ready"),
        "causes": ((row.get("group"),), lambda sent: (sent.key, sent.error) == (example.key, example.error)),
        "since": (at, lambda sent: rows[sent.number]["at"] >= at),
        "until": (round(at + 0.001, 3), lambda sent: rows[sent.number]["at"] <= at),
        "settled_since": (None, bool)
        if example.outcome == "ready"
        else (int(at) - 1, lambda sent: sent.outcome != "ready"),
        "settled_before": (None, bool)
        if example.outcome == "ready"
        else (int(at) + 86_400, lambda sent: sent.outcome != "ready"),
        "dispositions": (("dropped",), lambda sent: sent.outcome == "rejected")
        if example.outcome == "rejected"
        else ((), bool),
        "first": (example.number, lambda sent: sent.number >= example.number),
        "end": (example.number + 1, lambda sent: sent.number <= example.number),
        "positions": (tuple(sorted(rows[sent.number]["position"] for sent in chosen)), chosen.__contains__),
        "search": (f"color={example.color}", lambda sent: sent.color == example.color),
        "routing_key": (example.key[:3] + "*", lambda sent: sent.key == example.key),
        "headers": ({"error": example.error}, lambda sent: sent.error == example.error),
        "ids": (
            (example.color, f"m-{messages[0].number}", "absent"),
            lambda sent: sent.color == example.color or sent == messages[0],
        ),
    }
    # Due times are covered by test_scheduled_browser.py.
    assert candidates.keys() == ALL_CRITERIA - DUE_CRITERIA - {"history", "cursor", "snapshot", "id_field"}
    names = random.sample(
        [name for name in candidates if name in criteria], random.choice((0, 1, 1, 2, 2, 3))
    )
    expected = [sent.number for sent in messages if all(candidates[name][1](sent) for name in names)]
    return {name: candidates[name][0] for name in names}, expected


def check_action(
    trial: Trial, action: str, history: bool, criteria: Collection[str], **arguments: Any
) -> None:
    """Check several random selections of a new queue, and run ``action`` on the last one."""
    random = Random(trial.kind)
    kind = OPERATION_TYPES[action]
    copies = replace(trial, kind=f"{trial.kind}-copies")
    with trial.channel() as channel:
        channel.exchange_declare(trial.kind, "fanout")
        for name in (trial.kind, copies.kind):
            channel.queue_declare(name, durable=True, arguments=arguments)
        channel.queue_bind(trial.kind, trial.kind)
    if trial.adapter.histories() is not None:
        trial.run("keep-history", vhost="/", name=trial.kind)
    messages = publish(trial, random, range(COUNT))
    settled = settle(trial, messages[:12], random)
    waiting = messages[12:]
    rows = list_rows(trial, MessageSelection(history=history))
    base = {
        "vhost": "/",
        "name": trial.kind,
        "queue": copies.kind,
        "to_queue": copies.kind,
        "stop_after": None,
    }
    for _selection in range(6):
        values, expected = choose(random, settled + waiting if history else waiting, rows, criteria)
        selection = MessageSelection(history=history, **values)
        assert selection_from_query(QueryDict(urlencode(selection_to_query(selection)))) == selection
        listed = list_rows(trial, selection, count=random.randint(3, 20), newest_first=random.random() < 0.5)
        params = kind.load(base | MessageParameters.values_of(selection))
        plan = kind.plan(trial.row, trial.adapter, params)
        assert plan.refusal is None, selection
        assert sorted(listed) == expected, selection
        assert plan.params.count == len(expected), selection

    # Neither new messages nor new outcomes may enter the selection between the plan and its confirmation.
    waiting += publish(trial, random, range(COUNT, COUNT + 6))
    if history:
        settle(trial, waiting[:6], random)
        waiting = waiting[6:]
    operation = runner.plan_and_confirm(kind, trial.row, params.replace(**plan.params.bound))
    worker.run_to_completion(operation)
    assert operation.state == models.Operation.State.DONE, (selection, operation.error, operation.result)
    removed = {sent.number for sent in waiting} - list_rows(trial, MessageSelection()).keys()
    assert sorted(removed) == (expected if action in ("redrive", "discard") else []), selection
    if action == "export":
        lines = export_path(operation.pk).read_text().splitlines()
        assert [json.loads(json.loads(line)["payload"])["number"] for line in lines] == expected, selection
    elif action != "discard":
        assert list(list_rows(copies, MessageSelection())) == expected, selection


@pytest.fixture(scope="module")
def node(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Cluster]:
    with Cluster(tmp_path_factory.mktemp("selection") / "home", 1) as cluster:
        yield cluster.start()


@pytest.fixture
def trial(node: Cluster, db: None, settings: Any, request: pytest.FixtureRequest) -> Trial:
    settings.MQ_HOME = node.config.home
    row = models.Cluster.objects.create(slug="c", name="C", kind=models.Cluster.Kind.EMBEDDED)
    return Trial(request.node.callspec.id, row, row, node.config.nodes[0].amqp, vhost="/")


@pytest.mark.parametrize(
    "seed",
    [pytest.param(seed, marks=() if seed in (0, 1, 10) else pytest.mark.slow) for seed in range(20)],
)
@pytest.mark.parametrize(("action", "history"), ACTIONS)
def test_an_action_affects_the_listed_messages(trial: Trial, action: str, history: bool, seed: int) -> None:
    check_action(trial, action, history, ALL_CRITERIA)


@pytest.mark.parametrize(("action", "history"), [("replay", True), ("redrive", False), ("export", False)])
def test_plain_selections_work_during_an_upgrade(
    trial: Trial, action: str, history: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    call = EmbeddedCluster._call

    def call_format_17(cluster: EmbeddedCluster, command: Any, node: str | None = None) -> Any:
        if get_required_format(command) > 17:
            raise UpgradeRequired(command.method)
        return call(cluster, command, node)

    monkeypatch.setattr(EmbeddedCluster, "_call", call_format_17)
    check_action(
        trial,
        action,
        history,
        {"first", "end", "search", *(("since", "until") if history else ("positions", "causes"))},
    )
    params = {"vhost": "/", "name": trial.kind, "outcomes": ["ready"]}
    assert "upgraded: outcomes" in refusal_of(OPERATION_TYPES[action].plan(trial.row, trial.adapter, params))
    if history:
        export = {"vhost": "/", "name": trial.kind, "history": True}
        plan = OPERATION_TYPES["export"].plan(trial.row, trial.adapter, export)
        assert "until all nodes are upgraded" in refusal_of(plan)


@pytest.mark.parametrize("action", ["release-delayed", "discard-delayed"])
def test_delayed_messages_are_selected_by_content(trial: Trial, action: str) -> None:
    with trial.channel() as channel:
        channel.exchange_declare(
            action, "x-delayed-message", durable=True, arguments={"x-delayed-type": "fanout"}
        )
        channel.queue_declare(action, durable=True)
        channel.queue_bind(action, action)
    for key in ("eu.new", "us.new"):
        trial.publish(action, key, delay=3_600_000)
    result = trial.run(action, vhost="/", name=action, key="eu.*")
    left = trial.adapter.browser().scan(("/", action, DELAYED), MessageSelection(), count=1000, max_bytes=0)
    assert [row["routing_key"] for row in left.messages] == ["us.new"] * result["done"]


@pytest.mark.parametrize("state", ["unacked"])
def test_scattered_messages_are_listed_by_state(trial: Trial, client: Client, state: str) -> None:
    client.force_login(User.objects.create_superuser("admin"))
    with pika.BlockingConnection(pika.ConnectionParameters("127.0.0.1", trial.port)) as connection:
        channel = connection.channel()
        count = 2 * MAX_SNAPSHOT_RUNS + 2
        channel.queue_declare(state, durable=True)
        for _ in range(count):
            channel.basic_publish("", state, b"")
        for method, _, _ in islice(channel.consume(state), 1, count, 2):
            channel.basic_ack(method.delivery_tag)
        browser = trial.adapter.browser()
        until(lambda: browser.count(trial.queue, MessageSelection()).messages == count // 2, "half are acked")
        page = client.get(f"/clusters/c/queues/~2F/{state}/messages/?outcome={state}", HTTP_HX_REQUEST="true")
        assert page.context["rows"][0]["position"] == count - 2
