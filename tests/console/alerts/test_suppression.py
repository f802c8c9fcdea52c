"""Suppression delays a notification but never discards one, and a notification is enough to act on."""

from __future__ import annotations

import uuid
from collections.abc import Callable
from dataclasses import replace
from typing import Any

import pytest
from django.test import Client

from brokers.domain.types import CONSOLE_VHOST
from brokers.models import Cluster
from monitoring.alerts import actions
from monitoring.alerts.views import runbooks
from monitoring.incidents.report import IncidentReport
from monitoring.models import Alert, Channel, Notification, Route, Rule
from monitoring.notifications.message import compose
from mqconsole.accounts.models import User
from tests.console.alerts.test_evaluation import Clock, channel, clock, open_alerts, queued_notifications
from tests.console.fakes.cluster import FakeCluster, queue

__all__ = ["channel", "clock"]
pytestmark = pytest.mark.usefixtures("channel")

FIRING = ("node-down", "node3", "firing")
RESOLVED = ("node-down", "node3", "resolved")


def set_state(fake: FakeCluster, *, is_node_down: bool, is_leaderless: bool) -> None:
    fake.nodes[3] = replace(fake.nodes[3], state="down" if is_node_down else "running")
    fake.put(queue("hello", leader=None, state="electing") if is_leaderless else queue("hello"))


def deliver() -> dict[str, Any]:
    """Mark all notifications as delivered, and return the payload of the last one."""
    Notification.objects.update(state=Notification.State.DELIVERED)
    return dict(Notification.objects.latest("pk").payload)


@pytest.fixture
def outage(clock: Clock, fake: FakeCluster, channel: Channel) -> None:
    set_state(fake, is_node_down=True, is_leaderless=True)
    clock.evaluate()
    clock.evaluate()


@pytest.mark.usefixtures("outage")
def test_notifications_have_the_cause_the_action_and_the_effects(clock: Clock, fake: FakeCluster) -> None:
    firing = deliver()
    assert "OOM killer" in firing["alert"]["cause"]
    assert "systemctl start" in firing["alert"]["action"]
    message = compose(uuid.uuid4(), [firing], "en")
    for part in ("OOM killer", "systemctl start", "/nodes/node3/", "Queue without leader"):
        assert part in message.text
        assert part in message.html
    assert "守护进程" in compose(uuid.uuid4(), [firing], "zh-hans").text
    set_state(fake, is_node_down=False, is_leaderless=False)
    clock.evaluate()
    clock.evaluate()
    resolved = deliver()
    assert queued_notifications() == [FIRING, RESOLVED]
    assert resolved["alert"]["related"][0]["subjects"] == ["hello"]
    assert compose(uuid.uuid4(), [resolved], "en").subject.endswith(
        "] Resolved: Node down (node3) ended after 10 s."
    )


def fail_briefly(clock: Clock, fake: FakeCluster) -> None:
    for is_down in (True, True, False, False):
        set_state(fake, is_node_down=is_down, is_leaderless=False)
        clock.evaluate()
        Notification.objects.update(state=Notification.State.DELIVERED)


@pytest.mark.slow
def test_second_brief_outage_of_a_node_is_notified_after_five_minutes(
    clock: Clock, fake: FakeCluster
) -> None:
    fail_briefly(clock, fake)
    fail_briefly(clock, fake)
    clock.evaluate(280)
    assert queued_notifications() == [FIRING, RESOLVED]
    clock.evaluate()
    assert deliver()["text"].startswith("node3 is down. The alert is flapping")
    clock.evaluate()
    clock.evaluate(600)
    assert queued_notifications() == [FIRING, RESOLVED] * 2


@pytest.mark.slow
@pytest.mark.parametrize(("is_leaderless", "outage_s"), [(False, 30), (True, 5)])
def test_second_outage_of_a_node_is_notified_if_it_lasts_or_affects_clients(
    clock: Clock, fake: FakeCluster, is_leaderless: bool, outage_s: int
) -> None:
    fail_briefly(clock, fake)
    set_state(fake, is_node_down=True, is_leaderless=is_leaderless)
    clock.evaluate()
    clock.evaluate(outage_s)
    assert queued_notifications() == [FIRING, RESOLVED, FIRING]


def test_every_runbook_has_advice_for_notifications() -> None:
    for path in runbooks.RUNBOOKS_DIR.rglob("*.md"):
        headings = [line[3:] for line in path.read_text().splitlines() if line.startswith("## ")]
        assert headings[2:4] in (["Common causes", "Mitigation"], ["可能的原因", "处理步骤"]), path


@pytest.mark.usefixtures("outage")
def test_acknowledged_effect_notifies_when_it_outlasts_its_cause(
    clock: Clock, fake: FakeCluster, create_user: Callable[[str], User]
) -> None:
    deliver()
    actions.acknowledge(Alert.objects.get(subject="hello"), create_user("operator"))
    set_state(fake, is_node_down=False, is_leaderless=True)
    for _ in range(3):
        clock.evaluate(25)
    assert queued_notifications() == [FIRING, RESOLVED, ("queue-without-leader", "hello", "firing")]


def test_pending_cause_fires_with_its_effect(clock: Clock, request: pytest.FixtureRequest) -> None:
    Rule.objects.filter(slug="node-down").update(duration=600)
    request.getfixturevalue("outage")
    assert queued_notifications() == [FIRING]


def test_route_for_an_effect_receives_its_cause(
    clock: Clock, fake: FakeCluster, request: pytest.FixtureRequest
) -> None:
    Route.objects.update(labels={"kind": "queue"})
    request.getfixturevalue("outage")
    deliver()
    set_state(fake, is_node_down=False, is_leaderless=False)
    clock.evaluate()
    clock.evaluate()
    assert queued_notifications() == [FIRING, RESOLVED]


@pytest.mark.usefixtures("outage")
def test_waiting_notification_survives_on_a_route_without_resolutions(
    clock: Clock, fake: FakeCluster
) -> None:
    Route.objects.update(send_resolved=False)
    set_state(fake, is_node_down=False, is_leaderless=False)
    clock.evaluate()
    clock.evaluate()
    assert open_alerts() == []
    assert queued_notifications() == [FIRING]


@pytest.mark.usefixtures("outage")
def test_recovering_alert_is_not_a_problem(
    clock: Clock, fake: FakeCluster, row: Cluster, client: Client, create_user: Callable[[str], User]
) -> None:
    client.force_login(create_user("admin"))
    set_state(fake, is_node_down=False, is_leaderless=False)
    clock.evaluate()
    for page in ("", "alerts/", "nodes/node3/", f"alerts/of/{Alert.objects.get(subject='node3').pk}/"):
        html = client.get(f"/clusters/{row.slug}/{page}").content.decode()
        assert "Node down (node3) ended" in html
        assert "Recovering:" not in html
        assert 'data-firing="0"' in html
        for style in ("notice bad", "health-summary critical", "problem-row critical"):
            assert style not in html


def test_incident_report_lists_only_the_incident(
    clock: Clock, fake: FakeCluster, create_user: Callable[[str], User], request: pytest.FixtureRequest
) -> None:
    Rule.objects.create(name="Unrelated", slug="unrelated", subject_kind="cluster", metric="queues")
    fake.put(replace(queue("tasks", leader=None, state="electing"), vhost=CONSOLE_VHOST))
    request.getfixturevalue("outage")
    alert = Alert.objects.get(subject="node3")
    assert Alert.objects.get(subject__contains=CONSOLE_VHOST).cause == alert
    report = IncidentReport(
        Cluster.objects.accessible_to(create_user("admin"), "monitoring.view_alert")[0],
        clock.now.timestamp() - 60,
        clock.now.timestamp(),
        alert,
    )
    assert [cells[0] for cells in report.tables[1].rows] == [
        "node3 is down. Related alerts: Queue without leader \N{MULTIPLICATION SIGN} 1 (hello)."
    ]
