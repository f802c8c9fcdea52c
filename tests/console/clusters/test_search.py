"""The global search in the top bar."""

from __future__ import annotations

from collections.abc import Callable

import pytest
from django.test import Client

from brokers.domain.types import DeliveryGate
from brokers.framework.ui.actions import ACTIONS
from brokers.models import Cluster
from tests.console.fakes.cluster import FakeCluster, queue


def test_deleted_queue_is_found_by_its_last_event(viewer: Client, fake: FakeCluster) -> None:
    fake.put(queue("orders"))
    cluster = Cluster.objects.get(slug="local")
    for name, text in (
        ("old-orders", "guest declared old-orders."),
        ("old-orders", "guest deleted old-orders."),
        ("orders", "guest purged orders."),
    ):
        cluster.events.create(severity="info", subject=name, vhost="/", queue=name, text=text)
    page = viewer.get("/clusters/local/search/?q=orders").content.decode()
    assert "guest deleted old-orders." in page
    assert 'href="/clusters/local/queues/~2F/old-orders/"' in page
    assert "declared" not in page, "only the last event should be shown"
    assert "purged" not in page, "events of an existing queue should not be shown"


@pytest.mark.slow
def test_pages_and_actions_are_found(row: Cluster, login_as: Callable[[str], Client]) -> None:
    admin = login_as("admin")
    for text, path in (
        ("import definitions", "backups/definitions/file/"),
        ("webhook", "settings/channels/add/webhook/"),
        ("delivery log", "settings/channels/log/"),
        ("import messages hello", "queues/~2F/hello/upload/"),
        *((str(action.title), action.url(row).removeprefix("/clusters/local/")) for action in ACTIONS),
    ):
        results = admin.get("/clusters/local/search/", {"q": text}, headers={"HX-Request": "true"})
        assert f'href="/clusters/local/{path}' in results.content.decode(), text


@pytest.mark.parametrize(
    ("text", "path", "is_found"),
    [
        ("pause hello", "queues/~2F/hello/pause/", True),
        ("pause events", "queues/~2F/events/pause/", False),
        ("resume", "queues/~2F/held/resume/", True),
        ("resume", "queues/~2F/hello/resume/", False),
        ("tail hello", "queues/~2F/hello/tail/", True),
        ("tail amq.topic", "topology/exchanges/of/~2F/amq.topic/tail/", True),
        ("publish amq.topic", "topology/exchanges/of/~2F/amq.topic/publish/", True),
        ("groups", "queues/~2F/held/groups/", True),
        ("groups", "queues/~2F/hello/groups/", False),
        ("bind hello", "queues/~2F/hello/bind/", True),
        ("log node2", "nodes/node2/log/", True),
        ("log node2", "nodes/node1/log/", False),
    ],
)
def test_actions_are_found_for_the_objects_that_support_them(
    row: Cluster, fake: FakeCluster, operator: Client, text: str, path: str, is_found: bool
) -> None:
    fake.put(
        queue("held", gate=DeliveryGate(paused="operator"), group_header="account"),
        queue("events", type="stream"),
    )
    results = operator.get("/clusters/local/search/", {"q": text}, headers={"HX-Request": "true"})
    assert (f'href="/clusters/local/{path}"' in results.content.decode()) == is_found


def test_actions_that_the_user_may_not_use_are_not_found(row: Cluster, viewer: Client) -> None:
    page = viewer.get("/clusters/local/search/?q=import").content.decode()
    assert "Import definitions" not in page
    assert "Import messages" not in page
