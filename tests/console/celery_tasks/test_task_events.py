"""Task events: hostile input, statistics, gaps, the alert, and who may see what."""

from __future__ import annotations

import json
import random
import time
from collections.abc import Callable
from datetime import UTC, datetime, timedelta
from unittest.mock import Mock

import msgspec
import pytest
from django.contrib.auth.models import Group
from django.test import Client
from django.urls import reverse
from django.utils import timezone

from brokers.features.celery_tasks import events
from brokers.features.celery_tasks.events import RunReceiver, TaskRun
from brokers.features.celery_tasks.statistics import MAX_TASK_NAMES, EventGap, TaskStatistics
from brokers.models import Cluster, MaskingRule, RoleLimit, TaskSubscription
from monitoring import heartbeats
from monitoring.alerts import evaluation, metrics
from monitoring.alerts.rules.evaluate import MetricsSnapshot
from monitoring.models import Alert, Channel, Notification, Route, Rule
from monitoring.timeseries.celery_tasks import read_task_metrics
from monitoring.timeseries.collector.sampler import ClusterSample, Sampler
from monitoring.timeseries.subject import Subject
from mqconsole.accounts.models import ApiToken, User
from tests.console.fakes.cluster import queue

JSON = "application/json"
PAGES = tuple(
    f"/clusters/local/{page}/" for page in ("dead-letters", "queues/~2F/hello", "failed-tasks/~2F/hello")
)
API = "/api/v1/clusters/local/queues/~2F/hello/tasks"


def run(name: str, *, fails: bool = False) -> TaskRun:
    return TaskRun(
        "1", name, outcome="failed" if fails else "succeeded", exception="KeyError('x')" if fails else ""
    )


def store(row: Cluster, statistics: TaskStatistics) -> TaskSubscription:
    return row.task_subscriptions.update_or_create(
        vhost="/", defaults={"statistics": msgspec.to_builtins(statistics)}
    )[0]


def test_malformed_messages_are_counted() -> None:
    receiver = RunReceiver()
    event = b'{"type": "task-failed", "uuid": "1"}'
    bodies = (b"\xff", b"[" * 100_000, b"9" * 10_000, b'{"type": [], "uuid": "1"}', event + b" " * 2**20)
    for body in bodies:
        receiver.feed(JSON, body)
    receiver.feed("application/x-python-serialize", event)
    assert receiver.runs == []
    assert receiver.ignored_count == len(bodies) + 1


@pytest.mark.parametrize("value", [None, {}, [1], -1, 10**400, float("nan"), "\0\ud800" * 5000], ids=type)
def test_hostile_fields_are_bounded(value: object) -> None:
    receiver = RunReceiver()
    fields = dict.fromkeys(("name", "args", "retries", "runtime", "exception"), value)
    for event_type in ("task-received", "task-failed"):
        receiver.feed(JSON, json.dumps([{"type": event_type, "uuid": "1", **fields}]).encode())
    (failure,) = receiver.runs
    assert failure.retries is None
    assert failure.runtime_s is None
    for text in (failure.name, failure.args, failure.exception):
        assert text.isprintable()
        assert len(text) <= events.MAX_VALUE_CHARS


def test_task_names_are_bounded() -> None:
    statistics = TaskStatistics()
    for number in range(2 * MAX_TASK_NAMES):
        statistics.add("q", run(str(number)))
    assert len(list(statistics.summarize("q"))) == MAX_TASK_NAMES + 1


def test_the_suggested_searches_find_a_failure(row: Cluster, operator: Client) -> None:
    failures = store(row, TaskStatistics()).failures
    failures.create(queue="hello", task_id="a", name="shop.pay", args="(4711,)", exception_type="KeyError")
    field = operator.get(PAGES[2]).text.partition('id="message-search"')[2]
    examples = field.split('placeholder="')[1].partition('"')[0]
    for query in examples.split(", "):
        assert operator.get(PAGES[2], {"search": query}).context["rows"], query


def test_an_outage_is_a_gap_and_not_zero(row: Cluster, operator: Client) -> None:
    statistics = TaskStatistics()
    statistics.advance(1000, "disconnected")
    statistics.advance(1010)
    statistics.add("hello", run("a", fails=True))
    store(row, statistics)
    assert read_task_metrics(row, 1100) == {}
    assert "Task events are missing since" in operator.get(PAGES[0]).text
    statistics.advance(1100, "disconnected")
    store(row, statistics)
    assert statistics.gaps == [EventGap(1010, 1100, "disconnected")]
    assert read_task_metrics(row, 1100)["hello"].values["task_failure_rate"] == 0.1


@pytest.mark.parametrize("interval_s", [1, 10, 60])
def test_occasional_failures_stay_below_the_threshold(interval_s: int) -> None:
    statistics = TaskStatistics()
    generator = random.Random(1)
    for now in range(1, 3600, interval_s):
        statistics.advance(now)
        statistics.add("q", run("a", fails=generator.random() < 0.05))
        assert next(statistics.summarize("q")).failure_share < 0.25


@pytest.mark.slow
def test_a_rare_broken_task_notifies_once(row: Cluster, monkeypatch: pytest.MonkeyPatch) -> None:
    Route.objects.create(channel=Channel.objects.create(name="all", kind="webhook", settings={}))
    Rule.objects.exclude(slug="tasks-failing").update(enabled=False)
    statistics = TaskStatistics()
    sampler = Sampler()
    subject = Subject("queue", "hello")
    start = int(time.time())
    sampler.tick(start - 1, ClusterSample(queues={subject: queue("hello")}))

    def read_collected(cluster: Cluster, at: float) -> MetricsSnapshot:
        return MetricsSnapshot(
            at, True, {"queue": {"hello": sampler._current[subject]}}, affected=sampler.affected
        )

    def evaluate(elapsed_s: int) -> None:
        sampler.set_task_metrics(read_task_metrics(row, start + elapsed_s))
        sampler.tick(start + elapsed_s, ClusterSample())
        evaluation.run(heartbeats.CHECKS, datetime.fromtimestamp(start + elapsed_s, UTC))

    monkeypatch.setattr(metrics, "_read_collected", read_collected)
    for elapsed_s in range(0, 600, 30):
        statistics.advance(start + elapsed_s)
        for number in range(100):
            statistics.add("hello", run(f"healthy{number}"))
        if elapsed_s % 60 == 0:
            statistics.add("hello", run("shop.broken", fails=True))
            statistics.add("hello", run("shop.later", fails=elapsed_s > 200))
        store(row, statistics)
        evaluate(elapsed_s)
        assert elapsed_s < 180 or Notification.objects.count() == 1
    payload = json.dumps(Notification.objects.get().payload)
    assert "Affected: shop.broken (KeyError)." in payload
    assert PAGES[2] in payload
    row.task_subscriptions.all().delete()
    for elapsed_s in range(600, 750, 30):
        evaluate(elapsed_s)
    assert Alert.objects.get().resolved


@pytest.mark.parametrize(
    ("role", "query", "expected"),
    [
        ("admin", "4711", ["a"]),
        ("admin", "name=shop.*", ["b", "a"]),
        ("admin", "canary", ["b"]),
        ("operator", "canary", []),
    ],
)
def test_a_retry_by_search_selects_the_listed_failures(
    row: Cluster,
    login_as: Callable[[str], Client],
    monkeypatch: pytest.MonkeyPatch,
    role: str,
    query: str,
    expected: list[str],
) -> None:
    failures = store(row, TaskStatistics()).failures
    failures.create(queue="hello", task_id="a", name="shop.pay", args="(4711,)")
    failures.create(queue="hello", task_id="b", name="shop.pay", args="(47110, 'canary@example.com')")
    MaskingRule.objects.create(kind="pattern", value="email")
    client = login_as(role)
    find_original = Mock(return_value="missing")
    page = client.get(reverse("failed-tasks", args=(row.slug, "/", "hello")), {"search": query})
    assert [failure["task_id"] for failure in page.context["rows"]] == expected
    monkeypatch.setattr("brokers.features.celery_tasks.operations._find_original", find_original)
    client.get(page.context["actions"][0]["url"])
    assert {call.args[2].task_id for call in find_original.call_args_list} == set(expected)


def test_failures_are_masked_and_scoped(row: Cluster, login_as: Callable[[str], Client]) -> None:
    statistics = TaskStatistics()
    secret = "visible canary@example.com"
    statistics.advance(time.time())
    statistics.add("hello", run(secret, fails=True))
    failures = store(row, statistics).failures
    texts = dict.fromkeys(("task_id", "name", "args", "worker", "exception", "traceback"), secret)
    failures.create(queue="hello", kwargs="{'ssn': 'canary'}", **texts)
    failures.create(queue="hello", task_id="2", name="foreign.uncertain", other_queues=["other"])
    failures.create(queue="other", task_id="3", name="foreign.certain")
    MaskingRule.objects.create(kind="pattern", value="email")
    MaskingRule.objects.create(kind="path", value="$.ssn")
    RoleLimit.objects.create(role=Group.objects.get(name="operator"), queues="hello")
    words = ("visible ", "canary", "foreign.")
    for role, expected in (("admin", words), ("operator", words[:1]), ("observer", ())):
        client = login_as(role)
        _, key = ApiToken.issue(
            User.objects.get(username=f"the-{role}"), "t", "read", timezone.now() + timedelta(1)
        )
        for url in (*PAGES, API):
            text = client.get(url, headers={"Authorization": f"Bearer {key}"}).text
            assert tuple(word for word in words if word in text) == expected, (role, url)
