"""Leader changes and client actions are each recorded as one event."""

from __future__ import annotations

import time
from dataclasses import replace
from typing import Any, get_args

from django.template import Context, Template
from django.test import Client
from django.utils import translation

from brokers.adapters.interfaces.clients import ClientAction, OmittedActions
from brokers.domain.refusals import Refusal
from brokers.domain.types import LeaderChange
from brokers.embedded.engine.control.rows import ChangeAction, ChangedResource
from brokers.framework.live import client_texts
from brokers.models import Cluster, Event
from monitoring.timeseries.collector import events
from monitoring.timeseries.views.events import CollapsedEvents, collapse_minor_events
from tests.console.fakes.cluster import node, queue


def test_failover_is_recorded_once(row: Cluster) -> None:
    recent = LeaderChange(time.time() - 3, "node1", "node2", 240.0, "crash")
    old = LeaderChange(time.time() - 3600, "node1", "node2", 240.0, "crash")
    queues = (queue("hello", last_failover=recent), queue("old", last_failover=old), queue("calm"))
    events.record_events(row, queues)
    events.record_events(row, queues)
    event = Event.objects.get()
    assert event.text == "hello: leader changed from node1 to node2 (crash), unavailable for 240 ms."
    assert event.severity == "warning"
    with translation.override("zh-hans"):
        text = Template("{{ event.text }}").render(Context({"event": event}))
    assert "领导者从 node1 变为 node2" in text


def test_queue_deletion_is_recorded_once_with_the_client(row: Cluster) -> None:
    deletion = ClientAction(time.time() - 3, "deleted", "/", "payments", "app", "10.0.0.5:5123", "shop", 1204)
    events.record_events(row, (), (deletion,))
    events.record_events(
        row, (), (deletion, replace(deletion, at=deletion.at + 1, act="declared", messages=None))
    )
    assert list(row.events.values_list("subject", "severity", "text")) == [
        ("payments", "info", "app from 10.0.0.5:5123 (shop) declared payments."),
        ("payments", "warning", "app from 10.0.0.5:5123 (shop) deleted payments, with 1,204 messages."),
    ]


def test_api_change_is_recorded_with_the_user_and_is_not_an_outage(row: Cluster) -> None:
    change = ClientAction(
        time.time(),
        "deleted",
        "shop",
        "",
        "ops",
        "10.0.0.5:5123",
        "HTTP API",
        resource="policy",
        target="ttl",
    )
    for _ in range(2):
        events.record_events(row, (), (change,))
    assert (
        Event.objects.get().text
        == "ops from 10.0.0.5:5123 (HTTP API) deleted policy ttl in virtual host shop."
    )
    assert not events.load_outages(row).update_effects(time.time(), {})


def test_a_summary_is_one_event_that_grows(row: Cluster) -> None:
    at = time.time() - 1800
    deletion = ClientAction(at, "deleted", "/", "job-7", "app", "")
    for count in (2, 4311):
        summary = replace(deletion, omitted=OmittedActions(count=count, messages=5, last_at=at + 20))
        events.record_events(row, (), (summary, replace(summary, user="ada")))
    assert Event.objects.count() == 2
    assert Event.objects.get(text__contains="of app").text == (
        "4,311 similar actions of app in virtual host / within 20 s are not listed, because there were too many. "
        "This removed 5 messages. The first: app deleted job-7."
    )


def test_a_summarized_action_has_no_event(row: Cluster) -> None:
    action = ClientAction(time.time(), "consumes", "/", "jobs", "app", "", is_summarized=True)
    events.record_events(row, (), [action])
    assert not Event.objects.exists()


def test_a_refusal_that_keeps_restarting_is_selected_once_per_interval() -> None:
    episodes = events.RefusalEpisodes()
    refusal = Refusal("app", "/", "not_found", "queue", "job")
    times = range(0, 2 * int(events.MIN_REFUSAL_INTERVAL_S), 10)
    selected = [at for at in times if episodes.select([replace(refusal, first_at=at)], at)]
    assert selected == [0, events.MIN_REFUSAL_INTERVAL_S]


def test_cli_change_is_recorded_without_an_address(row: Cluster) -> None:
    change = ClientAction(time.time(), "declared", "/", "orders", "rmq-cli", "", "CLI")
    events.record_events(row, (), (change,))
    assert Event.objects.get().text == "rmq-cli (CLI) declared orders."


def test_every_api_change_has_a_text() -> None:
    assert {*client_texts.RESOURCE_TEXTS, "queue"} == set(get_args(ChangedResource)[1:])
    assert {*client_texts.API_CHANGE_TEXTS, "purged"} == set(get_args(ChangeAction)[1:])


def test_node_outage_is_recorded_with_its_failovers(row: Cluster, viewer: Client) -> None:
    """The timeline shows both failovers in one event; each queue's page shows its own."""
    now = time.time()
    nodes = {item.name: item for item in (node(1), node(2))}
    queues = {item.key: item for item in (queue("a", leader="node2"), queue("b", leader="node2"), queue("c"))}
    outages = events.load_outages(row)
    outages.observe(now - 50, nodes)
    events.record_events(row, queues.values(), (), outages.update_effects(now - 50, queues))
    outages.observe(now - 30, nodes | {"node2": node(2, state="down", uptime=None)})
    for name, unavailable_ms in (("a", 240.0), ("b", 310.0)):
        leader_change = LeaderChange(now - 30.2, "node2", "node1", unavailable_ms, "crash")
        queues["/", name] = queue(name, last_failover=leader_change)
    events.record_events(row, queues.values(), (), outages.update_effects(now - 28, queues))
    # Another collector takes over while the node is still down.
    outages = events.load_outages(row)
    outages.observe(now - 3, nodes | {"node2": node(2, uptime=1.0)})
    for _again in range(2):
        events.record_events(row, queues.values(), (), outages.update_effects(now - 2, queues))
    assert [event.text for event in row.events.root_causes()] == [
        "node2 is back up after 27 s.",
        "node2 went down or became unreachable. 2 queues elected new leaders within 310 ms.",
    ]
    assert row.events.filter(subject="a", node="node2").exists()
    page = viewer.get(f"/clusters/local/events/?at={now - 40:.0f}").content.decode()
    assert "2 queues elected new leaders" in page
    assert "2 queues" not in viewer.get(f"/clusters/local/events/?at={now - 4000:.0f}").content.decode()


def test_minor_events_are_collapsed() -> None:
    minor = [Event(severity="info", subject=name, text=name) for name in "abcd"]
    stopped = Event(severity="warning", node="n", text="stopped")
    restarted = Event(severity="info", node="n")
    lines = collapse_minor_events([*minor, restarted, minor[0], stopped])
    assert lines == [CollapsedEvents(minor), restarted, minor[0], stopped]


def test_queue_churn_is_collapsed_unless_it_deletes_messages(row: Cluster) -> None:
    start = time.time() - 300
    steps: list[tuple[int, Any, str, int]] = [
        (0, "declared", "old", 0),
        (100, "declared", "a", 0),
        (101, "deleted", "a", 0),
        (102, "declared", "b", 0),
        (103, "deleted", "b", 0),
        (104, "declared", "full", 0),
        (105, "deleted", "full", 3),
        (106, "deleted", "old", 0),
    ]
    actions = [
        ClientAction(start + delay, act, "/", name, "app", "10.0.0.5:5123", "", messages)
        for delay, act, name, messages in steps
    ]
    events.record_events(row, (), actions)
    old, full, *minor = Event.objects.all()
    assert collapse_minor_events([old, full, *minor]) == [old, full, CollapsedEvents(minor)]
