"""Alert evaluation against a fake cluster: state transitions, root causes and notifications."""

from __future__ import annotations

import math
from collections.abc import Callable
from concurrent.futures import wait
from dataclasses import replace
from datetime import datetime, timedelta
from threading import Event
from typing import Any
from unittest.mock import Mock

import pytest
from django.db.models import QuerySet
from django.utils import timezone

from brokers.adapters.interfaces import clients
from brokers.domain.refusals import list_refusals
from brokers.domain.types import Node
from brokers.features.migration.state import FINISH
from brokers.models import Cluster, Operation
from monitoring import heartbeats
from monitoring.alerts import actions, builtin, evaluation, metrics, writer
from monitoring.flows.observations import Observation
from monitoring.flows.problems import STEP_S
from monitoring.flows.tracker import FlowTracker
from monitoring.models import Alert, AlertChange, Channel, Notification, Route, Rule
from monitoring.timeseries.live import node_summary_values
from mqconsole.accounts.models import User
from tests.console.alert_factories import store_problems
from tests.console.fakes.cluster import FakeCluster, queue

DOWN_NODE = Node(3, "node3", "127.0.0.1:5674", "down")
State = Alert.State


class Clock:
    """Runs evaluations at times that the test controls."""

    def __init__(self) -> None:
        self.now = timezone.now()

    def evaluate(self, after: float = 5.0) -> evaluation.EvaluationResult:
        """Advance the clock by ``after`` seconds and run one evaluation."""
        self.now += timedelta(seconds=after)
        return evaluation.run(self.now)


@pytest.fixture
def clock(row: Cluster) -> Clock:
    clock = Clock()
    clock.evaluate()
    return clock


class FlowClock(Clock):
    """Also advances the flow model between evaluations, as the collector does."""

    def __init__(self, row: Cluster, fake: FakeCluster) -> None:
        super().__init__()
        self.routes: tuple[clients.Route, ...] = ()
        """The messages that are published in each step."""
        self._row = row
        self._fake = fake
        self._tracker = FlowTracker()

    def evaluate(self, after: float = 5.0) -> evaluation.EvaluationResult:
        if not node_summary_values(list(self._fake.nodes.values()))["quorum"]:
            return super().evaluate(after)
        step_count = max(1, math.ceil(after / STEP_S))
        for step in range(1, step_count + 1):
            at = self.now.timestamp() + after * step / step_count
            refusals = list_refusals(self._fake.nodes.values())
            traffic = clients.RouteReport(self.routes)
            problems = self._tracker.observe(Observation(at, self._fake.queues, traffic, refusals=refusals))
        store_problems(self._row, at, *problems)
        return super().evaluate(after)


@pytest.fixture
def flow_clock(row: Cluster, fake: FakeCluster) -> Clock:
    clock = FlowClock(row, fake)
    clock.evaluate()
    return clock


@pytest.fixture
def channel(row: Cluster) -> Channel:
    """Return a notification channel that receives every alert."""
    channel = Channel.objects.create(name="all", kind=Channel.Kind.WEBHOOK, settings={})
    Route.objects.create(channel=channel, min_severity="info")
    return channel


def open_alerts(**filters: Any) -> list[tuple[str, str, str]]:
    rows = Alert.objects.filter(resolved=None, **filters).order_by("rule__slug", "subject")
    return list(rows.values_list("rule__slug", "subject", "state"))


def queued_notifications() -> list[tuple[str, str, str]]:
    """Return the rule, subject and state of each notification in the outbox, in order."""
    rows = Notification.objects.exclude(state=Notification.State.DROPPED).order_by("pk")
    return [(n.change.alert.rule.slug, n.change.alert.subject, n.change.state) for n in rows if n.change]


def test_healthy_cluster_has_no_alerts(clock: Clock) -> None:
    clock.evaluate()
    assert open_alerts() == []


def test_a_node_down_is_pending_firing_and_resolved(
    clock: Clock, fake: FakeCluster, channel: Channel
) -> None:
    up = fake.nodes[3]
    fake.nodes[3] = DOWN_NODE
    outcome = clock.evaluate()
    assert open_alerts() == [("node-down", "node3", "pending")]
    assert outcome.next_due_s == 1.0
    assert queued_notifications() == []
    clock.evaluate(1)
    assert open_alerts() == [("node-down", "node3", "firing")]
    assert Alert.objects.get().text == "node3 is down."
    assert queued_notifications() == [("node-down", "node3", "firing")]
    clock.evaluate()
    assert len(queued_notifications()) == 1
    Notification.objects.update(state=Notification.State.DELIVERED)
    fake.nodes[3] = up
    clock.evaluate()
    clock.evaluate()
    assert open_alerts() == []
    assert [change.state for change in AlertChange.objects.order_by("pk")] == ["firing", "resolved"]
    assert queued_notifications()[1:] == [("node-down", "node3", "resolved")]


def test_node_down_suppresses_notifications_of_related_queue_alerts(
    clock: Clock, fake: FakeCluster, channel: Channel
) -> None:
    Rule.objects.filter(slug="replicas-below-target").update(duration=0)
    healthy = dict(fake.queues)
    fake.nodes[3] = DOWN_NODE
    for key, healthy_queue in healthy.items():
        replicas = tuple(replace(r, role="down") if r.node == "node3" else r for r in healthy_queue.replicas)
        fake.queues[key] = replace(healthy_queue, replicas=replicas)
    clock.evaluate()
    clock.evaluate()
    cause = Alert.objects.get(rule__slug="node-down")
    effects = Alert.objects.filter(rule__slug="replicas-below-target")
    assert effects.count() == 3
    assert {effect.cause for effect in effects} == {cause}
    assert queued_notifications() == [("node-down", "node3", "firing")]
    # The node returns and all queues but one recover. That queue's alert is notified after a delay.
    Notification.objects.update(state=Notification.State.DELIVERED)
    fake.nodes[3] = replace(DOWN_NODE, state="running")
    fake.queues |= {key: healthy_queue for key, healthy_queue in healthy.items() if key[1] != "orders"}
    clock.evaluate()
    clock.evaluate()
    assert queued_notifications() == [("node-down", "node3", "firing"), ("node-down", "node3", "resolved")]
    for _ in range(3):
        clock.evaluate(30)
    assert open_alerts() == [("replicas-below-target", "orders", "firing")]
    assert queued_notifications()[2:] == [("replicas-below-target", "orders", "firing")]


def test_alerts_keep_their_state_while_the_cluster_is_unreachable(
    clock: Clock, fake: FakeCluster, channel: Channel
) -> None:
    fake.nodes[3] = DOWN_NODE
    clock.evaluate()
    clock.evaluate()
    fake.unavailable_reason = "connection refused"
    clock.evaluate()
    clock.evaluate()
    assert open_alerts() == [("cluster-unreachable", "", "firing"), ("node-down", "node3", "firing")]
    assert Alert.objects.get(subject="node3").cause == Alert.objects.get(subject="")
    assert queued_notifications()[1:] == [("cluster-unreachable", "", "firing")]
    fake.unavailable_reason = None
    clock.evaluate()
    clock.evaluate()
    assert open_alerts() == [("node-down", "node3", "firing")]


def test_cluster_that_is_shut_down_after_its_migration_has_no_alerts(
    row: Cluster, clock: Clock, fake: FakeCluster
) -> None:
    Operation.objects.create(cluster=row, kind=FINISH, state=Operation.State.DONE)
    fake.nodes[3] = DOWN_NODE
    clock.evaluate()
    clock.evaluate()
    assert open_alerts() == [("node-down", "node3", "firing")]
    fake.unavailable_reason = "connection refused"
    clock.evaluate()
    clock.evaluate()
    assert open_alerts() == []


def test_silenced_alert_is_notified_when_the_silence_ends(
    clock: Clock, fake: FakeCluster, channel: Channel, create_user: Callable[[str], User]
) -> None:
    silence = actions.create_silence(
        create_user("operator"), reason="known", ends=clock.now + timedelta(hours=1), starts=clock.now
    )
    fake.nodes[3] = DOWN_NODE
    clock.evaluate()
    clock.evaluate()
    assert Alert.objects.get().silenced
    assert queued_notifications() == []
    silence.ends = clock.now
    silence.save()
    clock.evaluate()
    assert not Alert.objects.get().silenced
    assert queued_notifications() == [("node-down", "node3", "firing")]


def test_maintenance_window_suppresses_notifications(
    clock: Clock, fake: FakeCluster, channel: Channel, create_user: Callable[[str], User]
) -> None:
    starts = clock.now - timedelta(weeks=2)
    actions.create_maintenance_window(create_user("admin"), reason="move", starts=starts,
                                      ends=starts + timedelta(minutes=1),
                zone="Europe/Berlin", weekly=True, subject_kind="node")  # fmt: skip
    fake.nodes[3] = DOWN_NODE
    clock.evaluate()
    clock.evaluate()
    assert open_alerts() == [("node-down", "node3", "firing")]
    assert queued_notifications() == []
    clock.evaluate(60)
    assert queued_notifications() == [("node-down", "node3", "firing")]


def test_alert_stays_acknowledged_until_resolved(
    clock: Clock, fake: FakeCluster, channel: Channel, create_user: Callable[[str], User]
) -> None:
    user = create_user("operator")
    fake.nodes[3] = DOWN_NODE
    clock.evaluate()
    with pytest.raises(ValueError, match="still pending"):
        actions.acknowledge(Alert.objects.get(), user)
    clock.evaluate()
    alert = Alert.objects.get()
    actions.acknowledge(alert, user, "on it")
    with pytest.raises(ValueError, match="already"):
        actions.acknowledge(alert, user)
    clock.evaluate()
    alert.refresh_from_db()
    assert alert.state == "acknowledged"
    assert alert.acknowledged_by == user
    assert alert.note == "on it"
    actions.unacknowledge(alert, user)
    with pytest.raises(ValueError, match="not acknowledged"):
        actions.unacknowledge(alert, user)
    actions.acknowledge(alert, user)
    fake.nodes[3] = replace(DOWN_NODE, state="running")
    clock.evaluate()
    clock.evaluate()
    assert [change.state for change in alert.changes.order_by("pk")] == [
        "firing", "acknowledged", "firing", "acknowledged", "resolved",
    ]  # fmt: skip
    with pytest.raises(ValueError, match="already resolved"):
        actions.acknowledge(alert, user)


def test_evaluation_locks_alert_rows(
    clock: Clock, fake: FakeCluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    locked: list[object] = []
    lock = QuerySet.select_for_update

    def record_lock(rows: QuerySet[Any], **options: Any) -> QuerySet[Any]:
        # SQLite locks the whole database; other databases need explicit row locks.
        locked.append(rows.model)
        return lock(rows, **options)

    monkeypatch.setattr(QuerySet, "select_for_update", record_lock)
    clock.evaluate()
    assert Alert in locked


def test_duplicate_or_older_evaluation_is_not_written(clock: Clock, fake: FakeCluster) -> None:
    fake.nodes[3] = DOWN_NODE
    clock.evaluate()
    before = clock.now
    clock.evaluate()
    assert not evaluation.run(before).is_written
    assert not evaluation.run(clock.now).is_written
    assert AlertChange.objects.count() == 1


def test_alert_resolves_when_its_rule_is_disabled(clock: Clock, fake: FakeCluster, channel: Channel) -> None:
    fake.nodes[3] = DOWN_NODE
    clock.evaluate()
    clock.evaluate()
    Rule.objects.filter(slug="node-down").update(enabled=False)
    clock.evaluate()
    assert open_alerts() == []
    assert "rule no longer applies" in AlertChange.objects.latest("pk").text


def test_pending_alert_that_clears_is_deleted(clock: Clock, fake: FakeCluster) -> None:
    fake.nodes[3] = DOWN_NODE
    clock.evaluate()
    fake.nodes[3] = replace(DOWN_NODE, state="running")
    clock.evaluate()
    assert not Alert.objects.exists()
    assert not AlertChange.objects.exists()


@pytest.mark.slow
def test_flapping_alert_stops_notifying(clock: Clock, fake: FakeCluster, channel: Channel) -> None:
    Rule.objects.filter(slug="queue-without-leader").update(duration=0, keep_firing=0)
    for _ in range(6):
        fake.queues["/", "hello"] = queue("hello", leader=None, state="electing")
        clock.evaluate()
        Notification.objects.update(state=Notification.State.DELIVERED)
        fake.queues["/", "hello"] = queue("hello")
        clock.evaluate()
    alert = Alert.objects.get(resolved=None)
    assert alert.flapping
    assert [state for _, _, state in queued_notifications()] == [
        "firing",
        "resolved",
        "firing",
        "resolved",
        "firing",
    ]
    clock.evaluate(601)
    assert open_alerts() == []


def test_alert_resolves_immediately_when_its_queue_is_deleted(clock: Clock, fake: FakeCluster) -> None:
    rule = Rule(name="many", slug="many", subject_kind="queue", metric="ready", threshold=5, keep_firing=3600)
    rule.save()
    fake.queues["/", "hello"] = queue("hello", ready=6, consumers=1)
    clock.evaluate()
    assert open_alerts() == [("many", "hello", "firing")]
    del fake.queues["/", "hello"]
    clock.evaluate()
    assert open_alerts() == []


def test_missing_service_heartbeat_raises_an_alert(clock: Clock, channel: Channel) -> None:
    heartbeats.record(heartbeats.BEAT, clock.now)
    heartbeats.record(heartbeats.WORKER, clock.now)
    for _ in range(5):
        clock.evaluate()
        heartbeats.record(heartbeats.WORKER, clock.now)
    assert open_alerts() == []
    clock.evaluate(10)
    assert open_alerts() == [("beat-silent", "beat", "firing")]
    heartbeats.record(heartbeats.BEAT, clock.now)
    clock.evaluate()
    clock.evaluate()
    assert open_alerts() == []


@pytest.mark.parametrize(("url", "status"), [("redis://redis", "ok"), ("", "unknown")])
def test_redis_alert_lasts_until_it_returns_or_is_removed(
    clock: Clock, settings: Any, monkeypatch: pytest.MonkeyPatch, url: str, status: str
) -> None:
    broadcaster = Mock(redis_status="unavailable")
    monkeypatch.setattr(heartbeats, "broadcaster", broadcaster)
    monkeypatch.setattr("monitoring.signals.broadcaster", broadcaster)
    settings.REDIS_URL = "redis://redis"
    clock.evaluate()
    assert open_alerts() == []
    clock.evaluate(20)
    assert open_alerts() == [("redis-unavailable", "redis", "firing")]
    settings.REDIS_URL = url
    broadcaster.redis_status = status
    clock.evaluate()
    clock.evaluate()
    assert open_alerts() == []


def test_heartbeat_alerts_have_a_grace_period_after_downtime(clock: Clock) -> None:
    heartbeats.record(heartbeats.BEAT, clock.now)
    heartbeats.record(heartbeats.WORKER, clock.now)
    clock.evaluate(8 * 3600)
    clock.evaluate(20)
    assert open_alerts() == []
    clock.evaluate(20)
    assert open_alerts() == [("beat-silent", "beat", "firing"), ("worker-silent", "worker", "firing")]


def test_custom_rule_text_includes_the_value(clock: Clock, fake: FakeCluster) -> None:
    Rule.objects.create(
        name="Many orders", slug="o", subject_kind="queue", metric="ready", threshold=5, scope="ord*"
    )
    fake.queues["/", "orders"] = queue("orders", ready=1234, consumers=1)
    clock.evaluate()
    assert Alert.objects.get().text == "orders: Many orders: 1,234 (More than 5 ready messages)."


@pytest.mark.slow
def test_many_alerts_are_written_in_batches_with_few_queries(
    clock: Clock, fake: FakeCluster, django_assert_max_num_queries: Any, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(writer, "MAX_NEW_ALERTS_PER_RULE", 200)
    # Rules with a long window add their queries only at some times of day. Evaluating all is the worst case.
    monkeypatch.setattr(evaluation, "_is_due", lambda rule, at, period_s: True)
    for number in range(writer.MAX_NEW_ALERTS_PER_RULE + 200):
        leaderless = queue(f"q{number}", leader=None, state="no-quorum")
        fake.queues[leaderless.key] = leaderless
    fake.nodes[2] = replace(DOWN_NODE, id=2, name="node2")
    fake.nodes[3] = DOWN_NODE
    stuck = Alert.objects.filter(rule__slug="queue-without-leader", cause__rule__slug="no-quorum")
    with django_assert_max_num_queries(100):
        clock.evaluate()
    assert stuck.count() == writer.MAX_NEW_ALERTS_PER_RULE
    with django_assert_max_num_queries(100):
        clock.evaluate()
    assert stuck.count() == writer.MAX_NEW_ALERTS_PER_RULE + 200
    with django_assert_max_num_queries(60):
        clock.evaluate()
    with django_assert_max_num_queries(41):
        clock.evaluate()


def test_edits_to_builtin_rules_are_preserved(row: Cluster, create_user: Callable[[str], User]) -> None:
    admin = create_user("admin")
    rule = Rule.objects.get(slug="node-down")
    assert not builtin.is_edited(rule)
    rule.duration = 60
    actions.save_rule(rule, admin)
    assert builtin.is_edited(rule)
    assert builtin.sync_rules() == 0
    assert Rule.objects.get(slug="node-down").duration == 60
    with pytest.raises(ValueError, match="built-in rule cannot be deleted"):
        actions.delete_rule(rule, admin)
    actions.restore_defaults(admin, rule)
    assert not builtin.is_edited(Rule.objects.get(slug="node-down"))
    assert all(not builtin.is_edited(rule) for rule in Rule.objects.all())


def test_unedited_builtin_rules_follow_new_defaults(row: Cluster) -> None:
    slower = Rule.objects.filter(slug__in=("node-down", "no-quorum"))
    slower.update(duration=2, applied_defaults={"duration": 2})
    Rule.objects.filter(slug="no-quorum").update(severity="warning")
    assert builtin.sync_rules() == 0
    updated = Rule.objects.get(slug="node-down")
    edited = Rule.objects.get(slug="no-quorum")
    assert updated.duration == 1
    assert not builtin.is_edited(updated)
    assert edited.duration == 1
    assert edited.severity == "warning"
    # Simulate a future change of a default: the row records the defaults it was created with.
    Rule.objects.filter(slug="node-down").update(
        threshold=7, applied_defaults={**updated.applied_defaults, "threshold": 7}
    )
    builtin.sync_rules()
    assert Rule.objects.get(slug="node-down").threshold == 1


def test_silence_and_rule_changes_are_audited(row: Cluster, create_user: Callable[[str], User]) -> None:
    from mqconsole.audit.models import Event

    user = create_user("admin")
    silence = actions.create_silence(
        user, reason="known", ends=timezone.now() + timedelta(hours=1), cluster=row, subject="q*"
    )
    actions.end_suppression(silence, user)
    rule = Rule(name="mine", slug="mine", subject_kind="queue", metric="ready")
    actions.save_rule(rule, user)
    actions.delete_rule(rule, user, "no use")
    kinds = list(Event.objects.order_by("seq").values_list("kind", flat=True))[-4:]
    assert kinds == ["alerts.silenced", "alerts.silence-ended", "rules.added", "rules.deleted"]
    assert '"subject": "q*"' in Event.objects.get(kind="alerts.silenced").details


@pytest.mark.parametrize(
    ("overrides", "message"),
    [
        ({"reason": " "}, "Enter a reason"),
        ({"ends": -1}, "must be after the start time"),
        ({"ends": 91 * 86400}, "at most 90 days"),
    ],
)
def test_invalid_silence_is_rejected(row: Cluster, overrides: dict[str, Any], message: str) -> None:
    fields = {"reason": "known", **overrides}
    ends: datetime = timezone.now() + timedelta(seconds=fields.pop("ends", 60))
    with pytest.raises(ValueError, match=message):
        actions.create_silence(None, ends=ends, **fields)


def test_a_health_check_that_hangs_does_not_make_the_cluster_unreachable(
    row: Cluster, fake: FakeCluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    released = Event()
    monkeypatch.setattr(fake, "health", released.wait)
    monkeypatch.setattr(metrics, "wait", lambda futures, timeout_s: wait(futures, 0))
    try:
        snapshot = metrics.read_snapshots([row], timezone.now())[row.pk]
    finally:
        released.set()
    assert snapshot.is_reachable
    assert "shovels_down" not in snapshot.values["cluster"][""]
