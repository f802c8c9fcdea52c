"""The queue list, the queue pages and the lag page: contents and rendering time."""

from __future__ import annotations

import time
from copy import deepcopy
from dataclasses import replace
from statistics import median

import pytest
from django.http import QueryDict
from django.template.loader import render_to_string
from django.test import Client

from brokers.adapters.interfaces.topology import (
    Binding,
    Candidate,
    EffectiveSettings,
    Origin,
    PolicyRow,
    ResourceKind,
    Setting,
)
from brokers.domain.types import Queue, Replica
from brokers.features.queues.views.lag import Lag, LagPage, growth_rate
from brokers.features.queues.views.pages import QueuesPage
from brokers.framework.live.history import RecentSamples, Sample
from brokers.framework.live.state import State
from brokers.models import Cluster
from tests.console.fakes.clients import connection, consumer
from tests.console.fakes.cluster import FakeCluster, queue
from tests.console.ui.test_pages import get_html, plain_text, queue_names


@pytest.mark.parametrize(
    ("query", "names"),
    [
        ("", ["dead", "hello", "invoices", "memory", "orders"]),
        ("?vhost=billing", ["invoices"]),
        ("?type=memory", ["memory"]),
        ("?type=replicated&q=o", ["hello", "invoices", "orders"]),
        ("?policy=ha", ["orders"]),
        ("?policy=-&backlog=1", ["dead", "hello"]),
        ("?dead_lettered=1", ["dead"]),
        ("?no_consumers=1&backlog=1&sort=-messages", ["dead"]),
        ("?behind=1", ["invoices"]),
        ("?state=electing", []),
        ("?sort=-ready", ["hello", "dead", "invoices", "memory", "orders"]),
        ("?type=nonsense&state=nonsense&no_consumers=2", ["dead", "hello", "invoices", "memory", "orders"]),
    ],
)
def test_queues_are_filtered_and_sorted(
    viewer: Client, fake: FakeCluster, query: str, names: list[str]
) -> None:
    fake.put(
        queue("hello", ready=9, messages=9, consumers=1),
        queue("orders", policy="ha"),
        queue("memory", type="classic", replicas=(), durable=False),
        queue("dead", ready=2, messages=2, counts={"dead_lettered": 4}),
        queue(
            "invoices",
            vhost="billing",
            replicas=(Replica("node1", "leader"), Replica("node2", "follower", 7)),
        ),
    )
    assert queue_names(get_html(viewer, "queues", query=query)) == names


def test_selected_columns_are_shown_and_preserved(viewer: Client, fake: FakeCluster) -> None:
    fake.put(queue("hello", bytes=4096, policy="ha", messages=3, oldest_age=61.0, exclusive=True))
    html = get_html(viewer, "queues", query="?columns=name.size.policy.oldest.type.vhost&q=hello")
    assert "4.0 KiB" in html
    assert ">1 min<" in html
    assert ">ha<" in html
    assert "replicated, exclusive" in html
    # the selection includes vhost
    assert 'name="columns" value="name.type.oldest.size.policy"' not in html
    assert 'name="columns" value="name.vhost.type.oldest.size.policy"' in html


def test_sparkline_starts_at_the_first_sample_and_holds_its_value() -> None:
    history = RecentSamples()
    assert history.depths(100.0) == ()
    history.add(Sample(290.0, 5, 1, 0, 0))
    history.add(Sample(300.0, 10, 0, 0, 0))
    depths = history.depths(331.0)
    assert depths[-1] == 10
    assert 2 <= len(depths) <= 4
    assert history.depths(332.0) == depths


def many_queues(count: int) -> list[Queue]:
    return [
        replace(
            queue(f"service-{number:05}.events"),
            ready=number * 7919 % 10_007,
            messages=number * 7919 % 10_007,
            consumers=number % 3,
            publish_rate=number % 50,
            policy="ha" if number % 2 else None,
            oldest_age=float(number % 600),
        )
        for number in range(count)
    ]


@pytest.mark.slow
def test_ten_thousand_queues_render_quickly(
    viewer: Client, fake: FakeCluster, capsys: pytest.CaptureFixture[str]
) -> None:
    """Print the rendering time (target: 100 ms). It is not asserted, because the machine may be busy."""
    fake.queues = {item.key: item for item in many_queues(10_000)}
    query = "?sort=-ready&q=service&policy=ha&no_consumers=1"
    get_html(viewer, "queues", query=query)
    state = QueuesPage(Cluster.objects.get(slug="local"), "/clusters/local/queues/", {}, QueryDict()).state
    history = RecentSamples()
    for step in range(100):
        history.add(Sample((step - 100) * 2.0, step, 0, 1.0, 1.0))
    for key in state.queues:
        state.histories[key] = deepcopy(history)
    state.sparklines = {}
    durations = []
    for _ in range(7):
        started_at = time.thread_time()
        html = get_html(viewer, "queues", query=query)
        durations.append(time.thread_time() - started_at)
    assert len(queue_names(html)) == 50
    assert html.count("<polyline") == 50
    with capsys.disabled():
        print(
            "\n"
            f"10,000 queues, sorted and filtered: {median(durations) * 1000:.0f} ms of CPU time "
            "(median of 7)"
        )


def test_the_diagnosis_cannot_move_the_metrics(viewer: Client) -> None:
    html = get_html(viewer, "queue", "/", "hello")
    assert html.index('id="queue-stats"') < html.index('id="diagnosis"')


def test_consumer_page_identifies_stuck_consumers(viewer: Client, fake: FakeCluster) -> None:
    client = connection(1)
    fake.clients().add(
        consumer(client, "hello", "quick"),
        consumer(client, "hello", "dead-slow", oldest_age=75.0, outstanding=10, name=""),
        consumer(client, "orders", "elsewhere"),
    )
    fake.put(queue("hello", messages=13, unacked=13, consumers=2))
    text = plain_text(get_html(viewer, "queue-consumers", "/", "hello"))
    assert "Diagnosis: Consumer dead-slow is stuck." in text
    assert "dead-slow ■ stuck 10 of 10 \N{EN DASH} 1 min" in text
    assert text.index("dead-slow") < text.index("quick")
    assert "elsewhere" not in text
    assert "This queue has no consumers" in plain_text(
        get_html(viewer, "queue-consumers", "billing", "invoices")
    )


def test_setup_page_shows_bindings_policies_and_setting_sources(viewer: Client, fake: FakeCluster) -> None:
    high = PolicyRow("high", "^hel", vhost="/", priority=5)
    low = PolicyRow("low", ".*", vhost="/")
    fake.topology().all_bindings.append(Binding("/", "amq.topic", ResourceKind.QUEUE, "hello", "a.*.b"))
    fake.topology().policies_in_force["/", "hello"] = EffectiveSettings(
        high,
        None,
        (Candidate(high, True, "priority"), Candidate(low, False, "lower-priority")),
        (),
        (Setting("max-length", 100, Origin.POLICY, ((Origin.POLICY, 100), (Origin.ARGUMENT, 500))),),
    )
    text = plain_text(get_html(viewer, "queue-setup", "/", "hello"))
    assert "high pattern ^hel, priority 5" in text
    assert "low not effective: lower priority (0)" in text
    assert "max-length 100 the policy , overrides 500 from the queue&#x27;s argument" in text
    assert "amq.topic a.*.b" in text


def test_lag_page_sorts_worst_first_and_estimates_drain_time(viewer: Client, fake: FakeCluster) -> None:
    fake.put(
        queue(
            "hello", messages=100, ready=100, oldest_age=900.0, publish_rate=20.0, ack_rate=10.0, consumers=1
        ),
        queue(
            "orders", messages=600, ready=600, oldest_age=30.0, publish_rate=1.0, ack_rate=11.0, consumers=1
        ),
        queue(
            "invoices",
            vhost="billing",
            replicas=(
                Replica("node1", "leader"),
                Replica("node2", "follower", 1234, 5_000_000, 2.5),
                Replica("node3", "down"),
            ),
        ),
    )
    html = get_html(viewer, "lag")
    text = plain_text(html)
    assert queue_names(html)[:2] == ["hello", "orders"]
    assert "▲ +10/s" in text.replace("10.0", "10")
    assert "never at this rate" in text
    assert "1 min 0 s" in text or "1 min" in text
    assert text.index("node3") < text.index("1,234")
    assert "4.8 MiB 2 s" in text or "4.8 MiB" in text
    assert queue_names(get_html(viewer, "lag", query="?q=orders"))[0] == "orders"


def test_growth_is_computed_from_the_depth_30_seconds_ago() -> None:
    history = RecentSamples()
    for at, ready in ((0.0, 1000), (20.0, 900), (30.0, 600), (50.0, 400)):
        history.add(Sample(at, ready, 0, 0, 0))
    assert growth_rate(Queue("/", "q", messages=400), history, 60.0) == pytest.approx((400 - 600) / 30)
    assert growth_rate(Queue("/", "q", messages=400, publish_rate=3.0), None, 60.0) == 3.0
    drained = Lag(Queue("/", "q", messages=400), -8.0)
    assert drained.trend == "draining"
    assert drained.drains_in == 50.0


def test_lag_page_empty_state(row: Cluster, fake: FakeCluster) -> None:
    lag_page = LagPage(row, "/clusters/local/lag/", {}, QueryDict())
    html = render_to_string("queues/lag/_rows.html", lag_page.full_context(lag_page.state))
    assert "No backlog" in html


def test_row_of_an_idle_queue_is_unchanged_between_samples(row: Cluster, fake: FakeCluster) -> None:
    queues_page = QueuesPage(row, "/clusters/local/queues/", {}, QueryDict())
    state: State = queues_page.state
    state.sample()
    first = queues_page.context(state)["rows"]
    state.sample()
    assert queues_page.context(state)["rows"] == first
