"""Plays catalog entries on virtual time through the collector, the default rules and the notification outbox."""

from __future__ import annotations

import json
import threading
import time
from collections.abc import Callable, Iterator, Sequence
from dataclasses import replace
from datetime import datetime, tzinfo
from types import SimpleNamespace
from typing import Any, Final, NamedTuple

import pytest
from django.conf import settings
from django.utils import timezone

from brokers.adapters.interfaces.dead_letters import DeadLetterQueue
from brokers.domain.errors import ClusterUnavailable
from brokers.domain.types import ClusterUpdate
from brokers.framework.live.state import State
from brokers.framework.live.watcher import ClusterWatcher
from brokers.models import Cluster
from brokers.system.network import safe_http
from monitoring.alerts import builtin, diagnoses, evaluation
from monitoring.flows.problems import STEP_S
from monitoring.models import Channel, Notification, Route
from monitoring.notifications import sender
from monitoring.timeseries.collector import lease
from monitoring.timeseries.collector.runner import Collector
from monitoring.timeseries.collector.sampler import ClusterChanges
from monitoring.timeseries.collector.writer import SeriesWriter
from tests.applications import recordings
from tests.console.alerts.catalog.entry import Broker, Entry
from tests.console.alerts.catalog.model import as_rabbitmq_consumer, as_rabbitmq_queue, create_models
from tests.console.alerts.catalog.prometheus import SCRAPE_INTERVAL_S, Prometheus
from tests.console.alerts.catalog.replay import replay
from tests.console.fakes.cluster import FakeCluster

SAMPLE_INTERVAL_S: Final = 5
"""The longest interval that the collector does not treat as a gap."""


class Received(NamedTuple):
    """A notification that reached the webhook, at a time relative to the start of the fault."""

    at_s: int
    payload: dict[str, Any]


def play(
    entries: Sequence[Entry],
    fake: FakeCluster,
    broker: Broker,
    set_clock: Callable[[int], None] = lambda _: None,
) -> Iterator[int]:
    """Make ``fake`` report the timeline of ``entries``, and yield the time of each sample.

    The queues of an entry exist from the start of its history to its end.
    """
    models = {entry.id: create_models(entry.id, entry.queues) for entry in entries}
    first = min(entry.start_s - entry.history_s for entry in entries)
    fake.queues.clear()
    for at in range(first, max(entry.end_s for entry in entries) + 1):
        current = [entry for entry in entries if entry.start_s - entry.history_s <= at <= entry.end_s]
        running = [model for entry in current for model in models[entry.id]]
        for model in running:
            model.advance(at)
        if at % SAMPLE_INTERVAL_S:
            continue
        fake.queues = {key: queue for key, queue in fake.queues.items() if key[0] not in models}
        fake.put(*(model.queue() for model in running))
        consumers = fake.clients().all_consumers = [row for model in running for row in model.consumers()]
        set_clock(at)
        for entry in current:
            if entry.script is not None:
                entry.script(fake, at)
        if broker == "rabbitmq":
            fake.put(*map(as_rabbitmq_queue, fake.queues.values()))
            consumers[:] = map(as_rabbitmq_consumer, consumers)
            fake.put(*(replace(node, channels=None, session_takeovers={}) for node in fake.nodes.values()))
        yield at


def run(
    entries: Sequence[Entry],
    row: Cluster,
    fake: FakeCluster,
    broker: Broker,
    prometheus: Prometheus | None = None,
) -> list[Received]:
    """Return all notifications that a webhook with a route for every severity receives.

    With ``prometheus``, the console is scraped instead, and evaluates no rules.
    """
    received: list[Received] = []
    origin = (int(time.time()) // 3600 + 24) * 3600
    clock = SimpleNamespace(at_s=min(entry.start_s - entry.history_s for entry in entries))
    start_s = min(entry.start_s for entry in entries)
    step_s = min(entry.step_s for entry in entries)

    targets = [
        DeadLetterQueue(entry.id, spec.dead_letter_to, (spec.name,), 1, holds_dead=False)
        for entry in entries
        for spec in entry.queues
        if spec.dead_letter_to is not None
    ]

    def set_clock(at_s: int) -> None:
        clock.at_s = at_s

    if name := entries[0].recording:
        recording = recordings.load(name, changed_at=origin)
        targets = recording.dead_letter_queues
        timeline = replay(recording, fake, set_clock)
    else:
        timeline = play(entries, fake, broker, set_clock)

    def now() -> float:
        return float(origin + clock.at_s)

    class VirtualDatetime(datetime):
        @classmethod
        def now(cls, tz: tzinfo | None = None) -> Any:
            return datetime.fromtimestamp(now(), tz)

    def receive(method: str, url: str, body: bytes, headers: object, allowlist: object) -> SimpleNamespace:
        received.extend(Received(clock.at_s, item) for item in json.loads(body)["notifications"])
        return SimpleNamespace(status=204)

    with pytest.MonkeyPatch.context() as patched:
        patched.setattr(time, "time", now)
        patched.setattr(timezone, "datetime", VirtualDatetime)
        patched.setattr(safe_http, "request", receive)
        patched.setattr(evaluation, "check_period_s", lambda: step_s)
        # Entries that share a run must not compete for these limits.
        patched.setattr(diagnoses, "MAX_DIAGNOSES", 1000)
        patched.setattr(settings, "MQ_NOTIFICATIONS_A_MINUTE", 1000)
        patched.setattr("monitoring.diagnosis.sources.TIMEOUT_S", 60)
        patched.setattr(fake, "dead_letters", lambda: SimpleNamespace(queues=lambda: targets), raising=False)
        builtin.sync_rules()
        options = {"url": "https://hooks.example.org/", "secret": "a secret for the catalog"}
        channel = Channel.objects.create(name="catalog", kind=Channel.Kind.WEBHOOK, settings=options)
        Route.objects.create(channel=channel, min_severity="info")
        state = State(now)
        collector = _SteppedCollector(row, fake, state)
        for at_s in timeline:
            if prometheus is not None:
                collector.step(should_write=at_s % SCRAPE_INTERVAL_S == 0)
                if at_s % SCRAPE_INTERVAL_S == 0:
                    prometheus.scrape(row, state, at_s)
                continue
            is_evaluated = at_s >= start_s and at_s % step_s == 0
            collector.step(should_write=is_evaluated or at_s % 300 == 0)
            if is_evaluated:
                evaluation.run()
                if Notification.objects.filter(state=Notification.State.WAITING).exists():
                    sender.deliver_due()
    return received


class _SteppedCollector(Collector):
    """The collector without its threads."""

    def __init__(self, row: Cluster, fake: FakeCluster, state: State) -> None:
        super().__init__(row, threading.Event())
        assert lease.acquire(row, self._lease_token)
        self._fake = fake
        self._watcher = ClusterWatcher(fake, row.slug)
        self._watcher.state = state
        self._changes = ClusterChanges(self._watcher)
        self._writer = SeriesWriter(row.pk, self._lease_token)

    def step(self, *, should_write: bool) -> None:
        try:
            self._watcher._apply(self._fake.snapshot())
        except ClusterUnavailable as error:
            self._watcher._apply(ClusterUpdate(lost=str(error)))
        if time.time() % STEP_S == 0:
            self._observe_flows(self._changes, self._fetch_client_actions(time.time()))
        if should_write:
            self._sample_other_sources(self._changes, ())
        sample = self._changes.take_sample()
        assert sample is not None
        self._sampler.tick(int(time.time()), sample)
        if should_write:
            self._write_once(self._writer, flush=True)
