"""One workload per cause, with real clients. The page, the API, the alert and its notifications must agree."""

from __future__ import annotations

import threading
import time
from collections.abc import Iterator, Mapping
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass, field
from datetime import datetime, timedelta
from itertools import count
from typing import Any, Final

import pika
import pytest
from django.test import Client
from django.utils import timezone

from brokers import adapters
from brokers.adapters.embedded.cluster import EmbeddedCluster
from brokers.framework.live import watcher
from brokers.models import Cluster as ClusterRow
from monitoring.models import Rule
from mqconsole.accounts.models import ApiToken, User
from tests.cluster.clients import channel_on
from tests.cluster.harness import Cluster
from tests.cluster.monitoring import OPERATOR, AlertHarness, create_channels
from tests.notification_receivers import Mailbox, Webhook

pytestmark = pytest.mark.slow

API: Final = "/api/v1/clusters/local"
BASELINE_SAMPLES: Final = 8
RISE_FACTOR: Final = 6


@dataclass(frozen=True)
class Scenario:
    """A queue with one consumer for each processing time in ``work_s``."""

    work_s: tuple[float, ...]
    publish_rate: float = 10
    initial_messages: int = 200
    prefetch: int = 5
    arguments: Mapping[str, object] = field(default_factory=dict)


SCENARIOS: Final = {
    "none": Scenario((0,), initial_messages=0),
    "no_consumers": Scenario(()),
    "stuck_consumer": Scenario((0.2, 8)),
    "too_few_consumers": Scenario((0.4, 0.4), prefetch=1),
    "low_prefetch": Scenario((0.004,), initial_messages=30_000, prefetch=1),
    "redelivery_loop": Scenario((0.05,), arguments={"x-delivery-limit": -1}),
    "blocked_group": Scenario((2, 2), arguments={"x-group-header": "customer"}),
    "paused": Scenario((0,), arguments={"x-delivery-paused": True}),
    "rate_limit": Scenario((0,), arguments={"x-delivery-rate": 3}),
    "publish_rise": Scenario((0.1,), publish_rate=5, initial_messages=0),
}
"""The scenarios by their expected cause, which is also the name of the queue."""


def publish(cluster: Cluster, name: str, rise: threading.Event, stop: threading.Event) -> None:
    scenario = SCENARIOS[name]
    properties = pika.BasicProperties(headers={"customer": "secret-customer"})
    with channel_on(cluster, "node1") as channel:
        for _ in range(scenario.initial_messages):
            channel.basic_publish("", name, b"", properties)
        # A fixed schedule keeps the rate exact when this thread is delayed.
        due_times = count(time.monotonic(), 1 / scenario.publish_rate)
        while not stop.wait(next(due_times) - time.monotonic()):
            for _ in range(RISE_FACTOR if name == "publish_rise" and rise.is_set() else 1):
                channel.basic_publish("", name, b"", properties)


def consume(cluster: Cluster, name: str, index: int, stop: threading.Event) -> None:
    def handle(channel: Any, method: Any, properties: object, body: bytes) -> None:
        stop.wait(SCENARIOS[name].work_s[index])
        (channel.basic_nack if name == "redelivery_loop" else channel.basic_ack)(method.delivery_tag)
        if stop.is_set():
            channel.stop_consuming()

    with channel_on(cluster, "node2") as channel:
        channel.basic_qos(prefetch_count=SCENARIOS[name].prefetch)
        channel.basic_consume(name, handle, consumer_tag=f"worker-{index + 1}")
        while not stop.is_set():
            channel.connection.process_data_events(0.2)


@pytest.fixture
def rise(cluster: Cluster) -> Iterator[threading.Event]:
    """Run all scenarios. Setting the event starts the rise in publishing."""
    rise = threading.Event()
    stop = threading.Event()
    # A leader change would restart the statistics from which the causes are derived.
    cluster.control.call("set_automatic_balance", {"on": False})
    with channel_on(cluster, "node1") as channel:
        for name, scenario in SCENARIOS.items():
            channel.queue_declare(
                name, durable=True, arguments={"x-queue-type": "quorum", **scenario.arguments}
            )
    with ThreadPoolExecutor(3 * len(SCENARIOS)) as pool:
        clients = [pool.submit(publish, cluster, name, rise, stop) for name in SCENARIOS]
        for name, scenario in SCENARIOS.items():
            clients += [
                pool.submit(consume, cluster, name, index, stop) for index in range(len(scenario.work_s))
            ]
        yield rise
        stop.set()
    cluster.control.call("set_automatic_balance", {"on": True})
    for client in clients:
        client.result()


@pytest.fixture
def alerting(
    db: None, cluster: Cluster, monkeypatch: pytest.MonkeyPatch, settings: Any
) -> Iterator[AlertHarness]:
    monkeypatch.setitem(
        adapters.ADAPTER_FACTORIES, adapters.EMBEDDED, lambda options: EmbeddedCluster(cluster.config.home)
    )
    monkeypatch.setattr("monitoring.diagnosis.sources.HISTORY_STEP_S", 1)
    monkeypatch.setattr("monitoring.diagnosis.sources.HISTORY_S", 300)
    monkeypatch.setattr("monitoring.diagnosis.sources.TIMEOUT_S", 30)
    # Round trips are slow on a busy machine. This is still far below the work of "too_few_consumers".
    monkeypatch.setattr("monitoring.diagnosis.causes.MAX_ROUND_TRIP_S", 0.15)
    watchers: dict[int, watcher.ClusterWatcher] = {}
    monkeypatch.setattr(watcher, "_watchers", watchers)
    Rule.objects.update(enabled=False)
    with Webhook() as hook, Mailbox() as mail:
        create_channels(hook, mail, settings)
        yield AlertHarness(ClusterRow.objects.get(slug="local"), hook, mail)
    for started in list(watchers.values()):
        started.stop()


def test_each_cause_is_diagnosed_everywhere(alerting: AlertHarness, rise: threading.Event) -> None:
    began = timezone.now()
    user = User.objects.get(username=OPERATOR)
    _, key = ApiToken.issue(user, "diagnosis", "read", began + timedelta(days=1))
    api = Client(headers={"Authorization": f"Bearer {key}"})
    browser = Client()
    browser.force_login(user)

    def diagnosis_of(name: str) -> Any:
        return api.get(f"{API}/queues/~2F/{name}/diagnosis").json()

    def check_stuck_consumer() -> None:
        assert diagnosis_of("stuck_consumer")["summary"] == "Consumer worker-2 is stuck."

    baseline_seconds: set[int] = set()

    def has_baseline() -> bool:
        # A busy machine takes fewer samples, and those of the first seconds have a rate that is still rising.
        baseline_seconds.add(int(time.time()))
        return len(baseline_seconds) > BASELINE_SAMPLES

    def are_all_diagnosed() -> bool:
        diagnoses = {name: diagnosis_of(name) for name in SCENARIOS}
        wrong = {name: diagnosis for name, diagnosis in diagnoses.items() if diagnosis["cause"] != name}
        extra_consumers = diagnoses["too_few_consumers"]["estimated_extra_consumers"]
        earlier_rate = diagnoses["publish_rise"]["earlier_publish_rate"]
        print(wrong, extra_consumers, earlier_rate)
        return not wrong and extra_consumers in (1, 2, 3) and earlier_rate == pytest.approx(5, rel=0.3)

    alerting.until(lambda: diagnosis_of("stuck_consumer")["stuck_count"] == 1, "a consumer is stuck")
    # The stuck consumer acknowledges a message during this time, which must not change its diagnosis.
    alerting.until(has_baseline, "a baseline exists", check_stuck_consumer)
    rise.set()
    alerting.until(
        lambda: diagnosis_of("publish_rise")["ready"] > 150, "a backlog forms", check_stuck_consumer
    )
    alerting.until(are_all_diagnosed, "the API reports each cause and its estimates")

    Rule.objects.create(
        name="Deep", slug="deep", subject_kind="queue", metric="ready", threshold=50, duration=0
    )
    alerting.until(lambda: len(alerting.hook.notifications) == len(SCENARIOS) - 1, "each backlog is notified")
    emails = "".join(str(mail["Subject"]) for mail in alerting.mail.messages)
    for notification in alerting.hook.notifications:
        alert = notification["alert"]
        name = alert["subject"]["name"]
        diagnosis = alert["diagnosis"]
        assert diagnosis["cause"] == name, diagnosis
        assert diagnosis["summary"] in notification["text"]
        assert diagnosis["summary"][:30] in emails
        assert diagnosis["consumers"] == len(SCENARIOS[name].work_s)
        assert "secret-customer" not in str(notification), "group names are message data"
        assert datetime.fromisoformat(alert["started"]) >= began
        assert not {"since", "fired"} & set(alert)
        assert api.get(f"{API}/alerts/{alert['id']}").json()["diagnosis"] == diagnosis
        marker = f'data-cause="{name}"'
        assert marker in browser.get(f"/clusters/local/alerts/of/{alert['id']}/").text
        # A paused queue has its own banner with the action.
        assert ("Resume…" if name == "paused" else marker) in browser.get(
            f"/clusters/local/queues/~2F/{name}/"
        ).text
    assert "data-cause" not in browser.get("/clusters/local/queues/~2F/none/").text
