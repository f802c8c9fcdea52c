"""Healthy queues do not hide a fault, and a fault that becomes worse is reported again."""

from __future__ import annotations

from collections.abc import Collection

import pytest

from brokers.domain.health import NOT_RUNNING, Health, Link
from brokers.models import Cluster
from monitoring.alerts import judgment
from monitoring.alerts.descriptions import describe
from monitoring.alerts.rules.evaluate import Finding, MetricsSnapshot
from monitoring.diagnosis.causes import Diagnosis
from monitoring.models import Alert, Notification, Rule
from tests.console.alerts.test_evaluation import Clock, channel, clock, queued_notifications
from tests.console.fakes.cluster import FakeCluster, node, queue
from tests.console.fakes.standby import other_site, standby_site

__all__ = ["channel", "clock"]


@pytest.mark.usefixtures("clock")
def test_healthy_queues_neither_alert_nor_delay_a_fault(
    row: Cluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    def diagnose(cluster: Cluster, subjects: Collection[str], at: float) -> dict[str, Diagnosis]:
        # The fault is evident only some time after its symptom has appeared.
        return {name: Diagnosis("none", at, name == "work" and at >= 330, ready=5) for name in subjects}

    monkeypatch.setattr(judgment, "diagnose_subjects", diagnose)
    fallback, backlog = rules = [Rule.objects.get(slug=slug) for slug in ("queue-growing", "queue-backlog")]
    met = set()
    for at in range(0, 375, 5):
        findings = {
            fallback.pk: [Finding(f"delay-{number}", 5, True) for number in range(500)],
            backlog.pk: [Finding("work", 1, True)] if at >= 300 else [],
        }
        judgment.judge(row, rules, MetricsSnapshot(at, True, {}), findings)
        met |= {finding.subject for items in findings.values() for finding in items if finding.is_met}
    assert met == {"work"}


@pytest.mark.usefixtures("channel")
def test_further_data_loss_notifies_once(clock: Clock, fake: FakeCluster) -> None:
    for groups, count in (("1", 1), ("12", 2), ("12", 2), ("2", 2), ("23", 3)):
        fake.put(node(1, damaged_records=1, data_loss=dict.fromkeys(groups, "lost")))
        clock.evaluate(200)
        clock.evaluate(200)
        Notification.objects.update(state=Notification.State.DELIVERED)
        assert queued_notifications() == [("data-loss", "node1", "firing")] * count


@pytest.mark.usefixtures("channel")
@pytest.mark.parametrize("stored", [{"cause": "from_another_release", "at": "noon"}, ["a list"]])
def test_an_unreadable_diagnosis_is_renewed(clock: Clock, fake: FakeCluster, stored: object) -> None:
    fake.put(queue("work", messages=3, ready=0, unacked=0, consumers=0, holds_unroutable=True))
    clock.evaluate()
    clock.evaluate(200)
    alerts = Alert.objects.filter(rule__slug="queue-backlog", state=Alert.State.FIRING)
    alerts.update(diagnosis=stored)
    assert describe(alerts.get()) == "Messages in work are not being processed in time."
    clock.evaluate(1)
    assert "Dead letters reach no queue" in describe(alerts.get())


def test_an_edited_threshold_keeps_the_diagnosis_filter(clock: Clock, fake: FakeCluster) -> None:
    rules = Rule.objects.filter(slug="queue-without-consumers")
    rules.update(threshold=5, duration=0)
    fake.put(queue("wait", messages=9, ready=9, message_ttl=600_000, dead_letter_exchange="work"))
    clock.evaluate()
    assert not Alert.objects.exists()
    rules.update(diagnosis_filter="")
    clock.evaluate(5)
    assert Alert.objects.get().fired


def test_a_queue_that_is_missing_without_a_quorum_keeps_its_alert(clock: Clock, fake: FakeCluster) -> None:
    fake.put(queue("work", messages=3, ready=0, unacked=0, consumers=0, holds_unroutable=True))
    clock.evaluate()
    clock.evaluate(200)
    fake.queues.clear()
    fake.put(node(2, state="down"), node(3, state="down"))
    clock.evaluate(5)
    assert Alert.objects.get(rule__slug="queue-backlog").resolved is None


@pytest.mark.usefixtures("channel")
def test_held_dead_letters_notify(clock: Clock, fake: FakeCluster) -> None:
    fake.put(queue("work", messages=3, ready=0, unacked=0, consumers=0, holds_unroutable=True))
    clock.evaluate()
    clock.evaluate(200)
    assert "Dead letters reach no queue" in Notification.objects.get().payload["text"]


@pytest.mark.usefixtures("channel")
def test_a_restart_without_the_standby_notifies_once(clock: Clock, fake: FakeCluster) -> None:
    lost = other_site(role="standby", is_connected=False)
    fake.set_site(standby_site(role="primary", is_active=True, is_in_doubt=True, other_site=lost))
    fake.health_report = Health(shovels=(Link("/", "out", "dynamic", NOT_RUNNING),))
    fake.put(queue("outbox", messages=50, ready=50, consumers=0, waiting_for="standby"))
    for seconds in (0, 40, 200, 900):
        clock.evaluate(seconds)
        Notification.objects.update(state=Notification.State.DELIVERED)
    assert queued_notifications() == [("standby-disconnected", "", "firing")]
    assert "standby continue-alone" in Notification.objects.get().payload["text"]
