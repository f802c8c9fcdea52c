"""The global search in the top bar."""

from __future__ import annotations

from collections.abc import Callable

from django.test import Client

from brokers.models import Cluster
from brokers.ui.actions import ACTIONS
from tests.console.fakes.cluster import FakeCluster, queue


def test_deleted_queue_is_found_by_its_last_event(viewer: Client, fake: FakeCluster) -> None:
    fake.put(queue("orders"))
    cluster = Cluster.objects.get(slug="local")
    for name, text in (
        ("old-orders", "guest declared old-orders."),
        ("old-orders", "guest deleted old-orders."),
        ("orders", "guest purged orders."),
    ):
        cluster.events.create(severity="info", subject=name, text=text)
    page = viewer.get("/clusters/local/search/?q=orders").content.decode()
    assert "guest deleted old-orders." in page
    assert 'href="/clusters/local/queues/~2F/old-orders/"' in page
    assert "declared" not in page, "only the last event should be shown"
    assert "purged" not in page, "events of an existing queue should not be shown"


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


def test_actions_that_the_user_may_not_use_are_not_found(row: Cluster, viewer: Client) -> None:
    page = viewer.get("/clusters/local/search/?q=import").content.decode()
    assert "Import definitions" not in page
    assert "Import messages" not in page
