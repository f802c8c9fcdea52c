"""Alerts show current values and the true start of a problem, and reach routes that match later."""

from __future__ import annotations

import re
from dataclasses import replace
from datetime import timedelta

import pytest
from django.test import Client

from brokers.domain.health import Health, Link
from brokers.domain.types import Queue
from brokers.models import Cluster
from monitoring.alerts import actions, descriptions, writer
from monitoring.alerts.diagnoses import MAX_DIAGNOSIS_AGE_S
from monitoring.alerts.rules.condition import find_trend_start
from monitoring.alerts.rules.defaults import BUILTIN_RULES
from monitoring.models import Alert, Channel, Notification, Route, Rule, Silence
from monitoring.notifications import actions as notification_actions
from monitoring.notifications import outbox, sender
from monitoring.timeseries.buckets import Points
from mqconsole.accounts.models import User
from tests.console.alerts.test_evaluation import Clock
from tests.console.fakes.cluster import FakeCluster, queue
from tests.console.series_factories import ManualCollector

pytestmark = pytest.mark.slow

REFRESH_S = writer.VALUE_REFRESH_INTERVAL.total_seconds() + 1


@pytest.fixture
def clock(row: Cluster, fake: FakeCluster) -> Clock:
    """Return a clock at which the alert "deep" is firing with the value 500."""
    Rule.objects.update(enabled=False)
    Rule.objects.create(
        name="Deep", slug="deep", subject_kind="queue", metric="ready", threshold=10, keep_firing=600
    )
    clock = Clock()
    set_depth(fake, clock, 500)
    return clock


def set_depth(fake: FakeCluster, clock: Clock, ready: int, **statistics: int) -> Alert:
    fake.put(replace(queue("orders", ready=ready, messages=ready), **statistics))  # type: ignore[arg-type]
    clock.evaluate(REFRESH_S)
    return Alert.objects.get(rule__slug="deep")


def enable_only_a_growth_rule() -> None:
    Rule.objects.update(enabled=False)
    Rule.objects.create(
        name="Growing", slug="growing", subject_kind="queue", metric="ready", kind="rate", threshold=0.02,
        window=120, only_metric="wait", only_comparison="above", only_threshold=120,
    )  # fmt: skip


def add_route(name: str, **fields: object) -> Route:
    channel = Channel.objects.create(name=name, kind=Channel.Kind.WEBHOOK, settings={})
    return Route.objects.create(channel=channel, **fields)


def notified(clock: Clock) -> list[str]:
    clock.evaluate()
    clock.evaluate()
    notifications = Notification.objects.exclude(state=Notification.State.DROPPED)
    return sorted(notifications.values_list("channel__name", flat=True))


@pytest.mark.parametrize("ready", [80, 3], ids=["still firing", "clearing"])
def test_the_value_is_current(clock: Clock, fake: FakeCluster, viewer: Client, ready: int) -> None:
    alert = set_depth(fake, clock, ready)
    assert alert.state == "firing"
    assert alert.value == ready
    assert alert.fired_value == 500
    assert alert.text.startswith("orders: Deep: 80" if ready > 10 else "Recovering: Deep (orders) ended")
    assert "500" not in alert.text
    html = viewer.get(f"/clusters/local/alerts/of/{alert.pk}/").content.decode()
    assert f"<dt>Current value</dt><dd>{ready}</dd>" in html
    assert "<dt>Value when fired</dt><dd>500</dd>" in html


def test_the_value_of_an_alert_with_a_cause_is_current(clock: Clock, fake: FakeCluster) -> None:
    Rule.objects.create(name="Storm", slug="storm", subject_kind="queue", metric="redeliver_share")
    rates = {"deliver_rate": 100, "redeliver_rate": 100}
    assert set_depth(fake, clock, 500, **rates).cause is not None
    assert set_depth(fake, clock, 80, **rates).value == 80


def test_a_resolved_alert_describes_the_problem(clock: Clock, fake: FakeCluster) -> None:
    set_depth(fake, clock, 3)
    clock.evaluate(601)
    alert = Alert.objects.get()
    assert alert.state == "resolved"
    assert alert.value == 3
    assert "500" in alert.text


def test_an_escalation_has_the_current_value(clock: Clock, fake: FakeCluster) -> None:
    add_route("pager", after=5)
    alert = set_depth(fake, clock, 80)
    outbox.enqueue_due_escalations(clock.now)
    payload = Notification.objects.get().payload
    assert payload["text"] == alert.text
    assert payload["alert"]["value"] == 80
    assert payload["alert"]["fired_value"] == 500


def test_growth_is_dated_from_its_start(row: Cluster, fake: FakeCluster) -> None:
    enable_only_a_growth_rule()
    clock = Clock()
    now = int(clock.now.timestamp())

    def depth(at: float) -> int:
        return 100 + max(0, int(at - now + 300))

    ManualCollector(row).run(
        now - 600, now, lambda at: (queue("orders", ready=depth(at), messages=depth(at)),)
    )
    fake.put(queue("orders", ready=400, messages=400))
    clock.evaluate(1)
    assert now - 300 <= Alert.objects.get().since.timestamp() <= now - 270


@pytest.mark.parametrize("age_s", [83, 97, 200])
def test_growth_is_not_dated_before_the_queue_existed(row: Cluster, fake: FakeCluster, age_s: int) -> None:
    enable_only_a_growth_rule()
    clock = Clock()
    now = int(clock.now.timestamp())

    def orders(at: float) -> tuple[Queue, ...]:
        depth = int(at - now + age_s)
        return (queue("orders", ready=depth, messages=depth),) if depth >= 0 else ()

    ManualCollector(row).run(now - 300, now, orders)
    fake.put(*orders(now))
    clock.evaluate(1)
    assert now - age_s <= Alert.objects.get().since.timestamp() <= now - age_s + 30


def test_the_diagnosis_stays_current_while_the_value_is_constant(clock: Clock, fake: FakeCluster) -> None:
    assert "no consumers" in set_depth(fake, clock, 500, consumers=0).text
    alert = set_depth(fake, clock, 500, consumers=1, deliver_rate=9, redeliver_rate=9, ack_rate=0)
    assert "requeue the same messages" in alert.text
    assert set_depth(fake, clock, 0).diagnosis == alert.diagnosis


def test_an_alert_outlasts_a_failed_diagnosis(
    clock: Clock, fake: FakeCluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("monitoring.diagnosis.sources.list_consumers", lambda *_: 1 / 0)
    alert = set_depth(fake, clock, 600)
    assert alert.diagnosis is not None
    assert alert.state == "firing"
    assert alert.value == 600
    assert alert.diagnosis["cause"] == "no_consumers"
    clock.evaluate(MAX_DIAGNOSIS_AGE_S)
    alert.refresh_from_db()
    assert alert.state == "firing"
    assert alert.value == 600
    assert alert.diagnosis["cause"] == "unknown"


def test_the_text_follows_a_slowing_growth(row: Cluster, fake: FakeCluster) -> None:
    enable_only_a_growth_rule()
    clock = Clock()
    collecting = ManualCollector(row)
    clock.now -= timedelta(seconds=600)
    start = int(clock.now.timestamp())

    def orders(at: float) -> tuple[Queue]:
        depth = int(200 + 0.5 * min(0, at - start) + 0.08 * max(0, at - start))
        return (queue("orders", ready=depth, messages=depth),)

    for elapsed, expected in ((0, 0.5), (300, 0.08)):
        collecting.run(start + elapsed - 300, start + elapsed, orders)
        fake.put(*orders(start + elapsed))
        clock.evaluate(elapsed)
        rate = re.search(r"Growing: \+?([\d.]+)", Alert.objects.get().text)
        assert rate is not None
        assert float(rate[1]) == pytest.approx(expected, rel=0.1)


def test_the_onset_ignores_an_earlier_backlog() -> None:
    times = range(0, 1000, 10)
    values = [at if at < 200 else 200 + max(0, at - 700) for at in times]
    assert find_trend_start(Rule(threshold=0.02, window=120), Points(list(times), values), 1000) == 720


def test_a_new_route_is_notified_once_and_others_are_not(clock: Clock, fake: FakeCluster) -> None:
    first = add_route("first")
    assert notified(clock) == ["first"]
    Route.objects.create(channel=first.channel)
    alert = set_depth(fake, clock, 80)
    add_route("second")
    assert notified(clock) == ["first", "second"]
    assert Notification.objects.get(channel__name="second").payload["text"] == alert.text
    Notification.objects.update(state=Notification.State.DELIVERED)
    assert not sender.expired_notifications(clock.now + timedelta(days=1))
    set_depth(fake, clock, 0)
    clock.evaluate(601)
    assert notified(clock) == ["first", "first", "second", "second"]


@pytest.mark.parametrize(
    ("field", "before", "after"),
    [("enabled", False, True), ("min_severity", "critical", "info"), ("labels", {"team": "x"}, {})],
)
def test_an_edited_route_is_notified(clock: Clock, field: str, before: object, after: object) -> None:
    add_route("team", **{field: before})
    assert notified(clock) == []
    Route.objects.update(**{field: after})
    assert notified(clock) == ["team"]


def test_reenabled_channel_gets_the_dropped_notification(clock: Clock) -> None:
    channel = add_route("team").channel
    assert notified(clock) == ["team"]
    notification_actions.set_channel_enabled(channel, enabled=False)
    assert notified(clock) == []
    notification_actions.set_channel_enabled(channel, enabled=True)
    assert notified(clock) == ["team"]


def test_a_route_added_during_a_silence_is_notified_afterwards(clock: Clock) -> None:
    Silence.objects.create(reason="known", starts=clock.now, ends=clock.now + timedelta(minutes=1))
    add_route("team")
    assert notified(clock) == []
    clock.evaluate(60)
    assert notified(clock) == ["team"]


def test_an_acknowledged_alert_is_not_sent_to_a_new_route(clock: Clock) -> None:
    actions.acknowledge(Alert.objects.get(), User.objects.create_user("on-call"))
    add_route("team")
    assert notified(clock) == []


@pytest.fixture
def shovel_clock(row: Cluster, fake: FakeCluster) -> Clock:
    """Return a clock at which the alert about the shovel "first" has been sent and acknowledged."""
    Rule.objects.exclude(slug="shovel-down").update(enabled=False)
    Rule.objects.update(duration=30)
    add_route("team")
    clock = Clock()
    actions.acknowledge(fail_shovels(fake, clock, "first"), User.objects.create_user("on-call"))
    return clock


def fail_shovels(fake: FakeCluster, clock: Clock, *names: str, seconds: float = 61) -> Alert:
    fake.health_report = Health(shovels=tuple(Link("/", name, "dynamic", "terminated") for name in names))
    clock.evaluate(1)
    clock.evaluate(seconds)
    return Alert.objects.get()


def sent_texts() -> list[str]:
    return [notification.payload["text"] for notification in Notification.objects.order_by("pk")]


@pytest.mark.parametrize(
    ("names", "subject"),
    [(("second", "first"), "2 shovels are"), (("second",), "1 shovel is")],
    ids=["added", "replaced"],
)
def test_a_further_failing_shovel_is_notified(
    shovel_clock: Clock, fake: FakeCluster, names: tuple[str, ...], subject: str
) -> None:
    alert = fail_shovels(fake, shovel_clock, *names)
    shovel_clock.evaluate(100)
    assert alert.state == "firing"
    assert alert.acknowledged_by is None
    assert sent_texts() == [
        "1 shovel is not forwarding messages. Affected: first.",
        f"{subject} not forwarding messages. Affected: {', '.join(names)}.",
    ]


def test_a_brief_failure_or_recovery_keeps_the_acknowledgement(
    shovel_clock: Clock, fake: FakeCluster
) -> None:
    fail_shovels(fake, shovel_clock, "first", "restarting", seconds=5)
    text = fail_shovels(fake, shovel_clock, seconds=5).text
    assert text.startswith("Recovering: Shovel down (first) ended after ")
    alert = fail_shovels(fake, shovel_clock, "first")
    assert alert.state == "acknowledged"
    assert [alert.text] == sent_texts()
    assert fail_shovels(fake, shovel_clock).state == "resolved"
    assert sent_texts()[-1].startswith("Resolved: Shovel down (first) ended after ")


def test_a_shovel_that_fails_during_a_silence_is_notified_afterwards(
    shovel_clock: Clock, fake: FakeCluster
) -> None:
    now = shovel_clock.now
    Silence.objects.create(reason="known", starts=now, ends=now + timedelta(minutes=1))
    fail_shovels(fake, shovel_clock, "first", "second")
    assert len(sent_texts()) == 1
    shovel_clock.evaluate(60)
    assert notified(shovel_clock) == ["team", "team"]


def test_a_full_queue_is_not_forecast() -> None:
    assert (
        descriptions.describe_problem(BUILTIN_RULES["queue-limit-forecast"].rule, "q", 0)
        == "q has reached its length limit."
    )


@pytest.mark.parametrize("has_drained", [False, True])
def test_growth_is_detected_without_a_delivery_rate(
    row: Cluster, fake: FakeCluster, has_drained: bool
) -> None:
    enable_only_a_growth_rule()
    clock = Clock()
    now = int(clock.now.timestamp())

    def orders(at: float) -> tuple[Queue]:
        depth = 0 if has_drained and now - 100 < at < now - 70 else int(at - now + 600)
        return (queue("orders", ready=depth, messages=depth, consumers=1, deliver_rate=None, ack_rate=None),)

    ManualCollector(row).run(now - 600, now, orders)
    fake.put(*orders(now))
    clock.evaluate(1)
    assert [alert.text[:15] for alert in Alert.objects.all()] == ([] if has_drained else ["orders: Growing"])
