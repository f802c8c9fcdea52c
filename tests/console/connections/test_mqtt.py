"""The pages for MQTT, and how the rest of the console treats MQTT's queues."""

from __future__ import annotations

import json
from collections.abc import Callable
from dataclasses import replace
from typing import Final

import pytest
from django.contrib.auth.models import Group
from django.test import Client

from brokers.domain.types import Queue
from brokers.features.moves.planning import move_refusal
from brokers.features.mqtt.operations import DeleteRetained, DeleteSession
from brokers.features.queues.operations import DeleteQueue, Purge
from brokers.framework.live.watcher import get_state
from brokers.framework.operations import runner
from brokers.models import Cluster, MaskingRule, Operation, RoleLimit
from monitoring.diagnosis.causes import History, diagnose
from monitoring.timeseries.live import queue_values
from mqconsole.audit.models import Event
from tests.console.dialogs import confirm
from tests.console.fakes.cluster import FakeCluster, queue
from tests.timeouts import until

pytestmark = pytest.mark.slow

CLUSTER: Final = "/clusters/local"
SESSIONS = f"{CLUSTER}/mqtt/"
RETAINED = f"{CLUSTER}/mqtt/retained/"
LAMP: Final = f"{SESSIONS}sessions/~2F/lamp/"
QUEUES: Final = [
    queue(name, ready=5, messages=5, oldest_age=9000.0) for name in ("mqtt-retained", "mqtt-sessions-1")
]


@pytest.fixture
def _queues(fake: FakeCluster) -> None:
    fake.put(*QUEUES)


def text_of(client: Client, url: str) -> str:
    response = client.get(url)
    assert response.status_code == 200
    return response.content.decode()


def test_connections_have_a_tab_only_if_mqtt_is_used(viewer: Client, row: Cluster, fake: FakeCluster) -> None:
    assert SESSIONS not in text_of(viewer, f"{CLUSTER}/connections/")
    fake.put(*QUEUES)
    until(lambda: get_state(row).mqtt_vhosts, "the console knows the queues")
    assert ">MQTT sessions</a>" in text_of(viewer, f"{CLUSTER}/connections/")
    assert "MQTT sessions share this queue" in text_of(viewer, f"{CLUSTER}/queues/~2F/mqtt-sessions-1/")
    assert "mqtt-retained" not in text_of(viewer, f"{CLUSTER}/lag/")


@pytest.mark.usefixtures("_queues")
def test_content_needs_the_permission_and_is_audited(viewer: Client, operator: Client) -> None:
    group = Group.objects.get(name="viewer")
    group.permissions.remove(*group.permissions.filter(codename="read_messages"))
    assert LAMP in text_of(viewer, SESSIONS)
    assert "wills/" not in text_of(viewer, LAMP)
    assert viewer.get(RETAINED).status_code == 403
    assert not Event.objects.filter(kind="messages.viewed").exists()
    assert "wills/ann@example.org" in text_of(operator, LAMP)
    assert "users/ann@example.org" in text_of(operator, RETAINED)
    subjects = Event.objects.filter(kind="messages.viewed").values_list("subject", flat=True)
    assert set(subjects) == {"mqtt-sessions-1", "mqtt-retained"}


@pytest.mark.usefixtures("_queues")
def test_topics_and_bodies_are_masked(operator: Client) -> None:
    MaskingRule.objects.create(kind="pattern", value="email")
    for url, masked in ((LAMP, "wills/[masked]"), (RETAINED, "users/[masked]")):
        assert masked in (text := text_of(operator, url))
        assert "@example" not in text
    assert operator.get(RETAINED, {"q": "users/ann@example.org"}).status_code == 400


@pytest.mark.usefixtures("_queues")
@pytest.mark.parametrize(
    ("vhosts", "queues", "status"), [("/", "mqtt-*", 200), ("billing", "*", 403), ("/", "hello", 403)]
)
def test_role_limits_apply(
    viewer: Client, login_as: Callable[[str], Client], vhosts: str, queues: str, status: int
) -> None:
    RoleLimit.objects.create(role=Group.objects.get(name="operator"), vhosts=vhosts, queues=queues)
    limited = login_as("operator")
    assert LAMP in text_of(viewer, SESSIONS)  # This fills the query cache.
    assert (LAMP in text_of(limited, SESSIONS + "?vhost=/")) == (status == 200)
    for url in (LAMP, f"{LAMP}delete/", f"{RETAINED}?vhost=/", f"{RETAINED}~2F/7/delete/"):
        assert (limited.get(url).status_code == 403) == (status == 403), url


def test_session_is_deleted_after_a_plan(operator: Client, fake: FakeCluster) -> None:
    assert "will message will be published" in text_of(operator, f"{LAMP}delete/")
    confirm(operator, f"{LAMP}delete/", {"typed": "delete", "reason": "retired"})
    assert Operation.objects.get().state == "done"
    assert fake.mqtt().all_sessions == []
    assert operator.get(LAMP).status_code == 404


def test_ignored_deletion_of_a_session_fails(
    row: Cluster, fake: FakeCluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(fake.mqtt(), "delete_session", lambda *args: None)
    kind = DeleteSession()
    plan = kind.plan(row, fake, kind.load({"vhost": "/", "client_id": "lamp"}))
    assert "still exists" in runner.start(kind, row, plan, created_by=None).error


def test_topic_is_stored_only_as_content(row: Cluster, fake: FakeCluster) -> None:
    kind = DeleteRetained()
    plan = kind.plan(row, fake, kind.load({"vhost": "/", "topic": "users/ann@example.org"}))
    assert plan.params.position == 7
    assert "ann" not in json.dumps([plan.lines, plan.params.as_json(), kind.target(plan.params)])
    assert kind.plan(row, fake, kind.load({"vhost": "/", "topic": "users/#"})).refusal


@pytest.mark.parametrize("stored", QUEUES, ids=lambda stored: stored.name)
def test_stored_messages_are_no_backlog(stored: Queue) -> None:
    alert_metrics = {"consumers", "wait", "oldest_age"}
    assert not alert_metrics & queue_values(stored, 3).keys()
    assert diagnose(stored, [], History(), 0.0).cause == "none"
    assert move_refusal(stored)
    on_rabbitmq = replace(stored, group=None)
    assert alert_metrics <= queue_values(on_rabbitmq, 3).keys()


@pytest.mark.usefixtures("_queues")
@pytest.mark.parametrize("kind", [Purge(), DeleteQueue()], ids=lambda kind: kind.name)
def test_plans_state_the_consequence(row: Cluster, fake: FakeCluster, kind: Purge) -> None:
    plan = kind.plan(row, fake, kind.load({"queues": [list(stored.key) for stored in QUEUES]}))
    warnings = " ".join(plan.warnings)
    assert "All retained MQTT messages" in warnings
    assert ("These sessions will end" in warnings) == (kind.name == "delete-queue")
