"""The overview's verdict, and the treatment of unknown values by pages, metrics and alerts."""

from __future__ import annotations

import threading
from collections.abc import Iterator
from dataclasses import replace
from datetime import timedelta
from typing import Any

import pytest
from django.core.cache import caches
from django.test import Client
from django.urls import reverse
from django.utils import timezone

from brokers.domain.health import Health, Link, Partition, StoppedVhost
from brokers.domain.types import ClusterUpdate, Node, Queue
from brokers.framework.live import state as live_state
from brokers.framework.live.state import State
from brokers.models import Cluster
from monitoring import heartbeats
from monitoring.models import Alert, Rule
from monitoring.timeseries import latest, store
from monitoring.timeseries.collector import lease
from monitoring.timeseries.collector.runner import Collector
from monitoring.timeseries.collector.sampler import ClusterSample, Sampler
from monitoring.timeseries.collector.writer import SeriesWriter
from monitoring.timeseries.subject import Subject
from tests.console.alerts.test_evaluation import Clock
from tests.console.fakes.cluster import FakeCluster, node, queue
from tests.virtual_clock import VirtualClock

pytestmark = pytest.mark.slow

OVERVIEW_URL = "/clusters/local/"
CONSUMERS_PATH = reverse("queue-consumers", args=("local", "/", "hello")).removeprefix(OVERVIEW_URL)
UNKNOWN_FIELDS = "messages ready unacked bytes consumers publish_rate deliver_rate ack_rate redeliver_rate"
UNHEALTHY = {
    "shovel-down": Health(shovels=(Link("/", "orders", "dynamic", "terminated", error="refused"),)),
    "federation-link-down": Health(federation_links=(Link("/", "far", "queue", "error"),)),
    "network-partition": Health(partitions=(Partition("node1", ("node2",)),)),
    "vhost-down": Health(stopped_vhosts=(StoppedVhost("shop", ("node1",)),)),
    "health-unknown": Health(unreadable={"shovels": "No permission."}),
}


@pytest.fixture(autouse=True)
def _empty_cache() -> Iterator[None]:
    caches["local"].clear()
    yield
    caches["local"].clear()


def without_statistics(name: str) -> Queue:
    unknown: dict[str, Any] = dict.fromkeys(UNKNOWN_FIELDS.split())
    return queue(name, **unknown)


def page(client: Client, path: str = "") -> str:
    response = client.get(OVERVIEW_URL + path)
    assert response.status_code == 200
    return response.content.decode()


def firing_after_a_while(clock: Clock) -> list[str]:
    for _ in range(4):
        clock.evaluate(50)
    return [alert.rule.slug for alert in Alert.objects.filter(state=Alert.State.FIRING)]


@pytest.mark.parametrize("slug", UNHEALTHY)
def test_each_health_problem_is_shown_and_alerted(viewer: Client, fake: FakeCluster, slug: str) -> None:
    fake.health_report = UNHEALTHY[slug]
    assert "Cluster is healthy" not in page(viewer)
    page(viewer, "shovels/")
    page(viewer, "nodes/")
    assert firing_after_a_while(Clock()) == [slug]


@pytest.mark.parametrize(
    ("change", "text"),
    [
        (node(2, alarms=("disk",)), "node2 has a disk alarm"),
        (node(2, isolated=True), "refuses clients"),
        (node(2, relayed={"node3": "node1"}), "node2 cannot reach node3"),
        (queue("hello", leader=None, state="electing"), "1 queue has no leader"),
    ],
)
def test_overview_reports_the_problem(
    viewer: Client, fake: FakeCluster, change: Node | Queue, text: str
) -> None:
    fake.put(change)
    html = page(viewer)
    assert text in html
    assert "Cluster is healthy" not in html
    assert text in viewer.get("/clusters/").content.decode()


def test_stale_data_is_unhealthy(viewer: Client, virtual_clock: VirtualClock) -> None:
    assert "Cluster is healthy" in page(viewer)
    virtual_clock.advance(live_state.STALE_AFTER_S + 1)
    assert "Cluster is healthy" not in page(viewer)


def test_stalled_alert_evaluation_is_unhealthy(viewer: Client) -> None:
    heartbeats.record(heartbeats.EVALUATION, timezone.now() - timedelta(hours=1))
    assert "Alert rules are not being evaluated" in page(viewer)


def test_disabled_feature_flags_are_a_reminder(viewer: Client, fake: FakeCluster) -> None:
    fake.health_report = Health(disabled_feature_flags=("khepri_db",))
    assert "Cluster is healthy" in page(viewer)
    assert "khepri_db" in page(viewer)
    assert "khepri_db" in page(viewer, "nodes/")


def test_a_shovel_alert_has_the_latest_reason_and_ends_with_a_pause(row: Cluster, fake: FakeCluster) -> None:
    clock = Clock()
    for reason in ("full", "unroutable"):
        fake.health_report = Health((Link("/", "orders", "dynamic", "blocked", error=reason),))
        assert firing_after_a_while(clock) == ["shovel-down"]
        assert f"Affected: orders ({reason})." in Alert.objects.get(rule__slug="shovel-down").text
    fake.health_report = Health((Link("/", "orders", "dynamic", "paused"),))
    assert firing_after_a_while(clock) == []


def test_a_shovel_alert_outlasts_an_unreadable_status(row: Cluster, fake: FakeCluster) -> None:
    clock = Clock()
    fake.health_report = UNHEALTHY["shovel-down"]
    firing_after_a_while(clock)
    fake.health_report = UNHEALTHY["health-unknown"]
    assert sorted(firing_after_a_while(clock)) == ["health-unknown", "shovel-down"]
    fake.health_report = Health()
    assert firing_after_a_while(clock) == []


@pytest.mark.parametrize("kind", ["queue", "cluster"])
@pytest.mark.parametrize("metric", ["ready", "consumers", "publish_rate", "oldest_age"])
def test_an_alert_does_not_resolve_on_an_unknown_value(
    row: Cluster, fake: FakeCluster, kind: str, metric: str
) -> None:
    clock = Clock()
    rule = Rule.objects.create(
        name="Mine", slug="mine", subject_kind=kind, metric=metric, threshold=5, scope="*", duration=0
    )
    fake.put(queue("hello", ready=9, consumers=9, publish_rate=9.0, oldest_age=9.0))
    assert firing_after_a_while(clock) == [rule.slug]
    fake.put(without_statistics("hello"))
    assert firing_after_a_while(clock) == [rule.slug]
    fake.put(queue("hello"))
    assert firing_after_a_while(clock) == []


@pytest.mark.parametrize("kind", ["queue", "cluster"])
def test_an_alert_does_not_fire_on_an_unknown_value(row: Cluster, fake: FakeCluster, kind: str) -> None:
    Rule.objects.create(
        name="Mine",
        slug="mine",
        subject_kind=kind,
        metric="consumers",
        comparison="below",
        threshold=1,
        scope="*",
        duration=0,
    )
    fake.queues = {("/", "hello"): without_statistics("hello")}
    assert firing_after_a_while(Clock()) == []


def test_totals_distinguish_unknown_partial_and_exact() -> None:
    state = State()
    state.apply(ClusterUpdate(full=True, queues=[without_statistics("a")]))
    assert state.totals.ready is None
    assert state.totals.publish_rate is None
    state.apply(ClusterUpdate(queues=[queue("b", ready=3)]))
    assert state.totals.ready == 3
    assert state.totals.lower_bounds == {"ready"}
    state.apply(ClusterUpdate(queues=[queue("a", type="stream", ready=None)]))
    assert state.totals.ready == 3
    assert state.totals.lower_bounds == set()


def test_the_collector_drops_a_metric_that_becomes_unknown() -> None:
    sampler = Sampler()
    sampler.tick(
        1,
        ClusterSample(
            queues={Subject("queue", "a"): without_statistics("a")}, cluster_metrics={"shovels_down": 1.0}
        ),
    )
    sampler.tick(2, ClusterSample())
    columns = sampler.columns["cluster"]
    values = latest.unpack(columns.pack_names(), columns.pack())[""]
    assert values["queues"] == 1
    assert not values.keys() & {"shovels_down", "ready", "consumers", "publish_rate"}


def test_pages_and_metrics_show_no_false_zero(viewer: Client, fake: FakeCluster) -> None:
    fake.queues = {("/", "hello"): without_statistics("hello")}
    assert page(viewer).count("<dd>\N{EN DASH}</dd>") == 2  # The lag and the dead letters.
    assert "Ready \N{EN DASH}" in page(viewer)
    assert "no consumers." not in page(viewer, CONSUMERS_PATH)
    assert "backlogs are unknown" in page(viewer, "lag/")
    assert "hello" in page(viewer, "queues/?sort=-consumers")
    metrics = Client().get("/metrics").content.decode()
    assert 'rabbitmq_queue_consumers{cluster="local",node="node1"}' not in metrics
    assert 'mqconsole_queues_without_statistics{cluster="local"} 1.0' in metrics


def test_consumers_that_cannot_be_listed_are_reported(viewer: Client, fake: FakeCluster) -> None:
    fake.put(queue("hello", consumers=1))
    html = page(viewer, CONSUMERS_PATH)
    assert "counts 1 consumer that it does not list" in html
    assert "no consumers." not in html


def test_totals_over_unknown_values_are_not_zero(viewer: Client, fake: FakeCluster) -> None:
    fake.put(without_statistics("hello"))
    for label in ("Queues with backlog", "Growing", "Without consumers"):
        assert f"<dt>{label}</dt><dd>\N{EN DASH}" in page(viewer, "lag/")
    assert "mqconsole_queues_without_consumers{" not in viewer.get("/metrics").content.decode()


def test_metrics_omit_unknown_ages_and_terms(viewer: Client, fake: FakeCluster) -> None:
    for known in fake.snapshot().queues:
        fake.put(replace(known, term=0))
    fake.put(queue("waiting", ready=3, messages=3, oldest_age=None, term=0))
    metrics = viewer.get("/metrics").content.decode()
    assert "mqconsole_queues_without_consumers{" in metrics
    assert "mqconsole_oldest_message_age_seconds{" not in metrics
    assert "rabbitmq_raft_term_total{" not in metrics


def test_the_collector_passes_on_the_affected_objects(row: Cluster) -> None:
    sampler = Sampler()
    affected = UNHEALTHY["shovel-down"].affected_objects()
    sampler.tick(1, ClusterSample(affected=affected))
    collector = Collector(row, threading.Event())
    collector._sampler = sampler
    assert lease.acquire(row, collector._lease_token)
    collector._write_once(SeriesWriter(row.pk, collector._lease_token), flush=False)
    assert store.latest(row.pk, "cluster").affected["shovels_down"] == {"orders": "refused"}
