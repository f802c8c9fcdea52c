"""Saved views: named filters for lists, per user."""

from __future__ import annotations

from collections.abc import Callable

import pytest
from django.test import Client
from django.urls import reverse

from brokers.features.clusters.views.saved_views import MAX_SAVED_VIEWS
from brokers.models import Cluster, SavedView
from tests.console.fakes.cluster import FakeCluster

pytestmark = pytest.mark.slow

SAVED_VIEWS_URL = "/clusters/local/views/"
QUEUES_URL = "/clusters/local/queues/"


@pytest.fixture
def viewer(row: Cluster, fake: FakeCluster, login_as: Callable[[str], Client]) -> Client:
    """Return a client signed in as a viewer."""
    return login_as("viewer")


def save_view(client: Client, name: str, query: str = "", page: str = "queues") -> str:
    return client.post(
        SAVED_VIEWS_URL, {"page": page, "name": name, "query": query}, follow=True
    ).content.decode()


def test_view_is_saved_shown_and_deleted(viewer: Client) -> None:
    html = save_view(viewer, "Mine & others", "state=electing&sort=-ready&page=3&nonsense=1")
    view = SavedView.objects.get()
    assert view.query == "sort=-ready&state=electing"
    assert '?sort=-ready&amp;state=electing" aria-current="true">Mine &amp; others<' in html
    assert "Mine &amp; others" in viewer.get(QUEUES_URL).content.decode()
    save_view(viewer, "Mine & others", "")
    assert SavedView.objects.get().query == ""
    viewer.post(SAVED_VIEWS_URL, {"page": "queues", "drop": "Mine & others"})
    assert not SavedView.objects.exists()


@pytest.mark.parametrize("page", ["connections", "channels", "consumers"])
def test_other_lists_have_views_too(viewer: Client, page: str) -> None:
    save_view(viewer, "Of guest", "user=guest", page)
    assert "Of guest" in viewer.get(reverse(page, args=("local",))).content.decode()
    assert "Of guest" not in viewer.get(QUEUES_URL).content.decode()


def test_saved_views_are_private(viewer: Client, login_as: Callable[[str], Client]) -> None:
    save_view(viewer, "Secret plan")
    other = login_as("operator")
    assert "Secret plan" not in other.get(QUEUES_URL).content.decode()
    other.post(SAVED_VIEWS_URL, {"page": "queues", "drop": "Secret plan"})
    assert SavedView.objects.exists()


@pytest.mark.parametrize(
    ("name", "page", "message"),
    [
        ("  ", "queues", "Enter a name for the view"),
        ("x" * 61, "queues", "at most 60"),
        ("x", "users", "Unknown list"),
    ],
)
def test_invalid_view_is_rejected(viewer: Client, name: str, page: str, message: str) -> None:
    assert message in save_view(viewer, name, "", page)
    assert not SavedView.objects.exists()


def test_number_of_saved_views_is_limited(viewer: Client) -> None:
    for number in range(MAX_SAVED_VIEWS):
        save_view(viewer, f"view {number}")
    assert "already" in save_view(viewer, "one more")
    assert "already" not in save_view(viewer, "view 1", "state=electing")
    assert SavedView.objects.count() == MAX_SAVED_VIEWS


def test_connection_columns_can_be_selected(viewer: Client, fake: FakeCluster) -> None:
    from tests.console.fakes.clients import connection

    fake.clients().all_connections.append(connection(1))
    url = reverse("connections", args=("local",))
    html = viewer.get(url, {"column": ["product", "receive_rate"]}).content.decode()
    assert "1.3.2" in html
    assert "2.0 KiB<small>/s" in html
    assert "app-1" in html
    assert "1.3.2" not in viewer.get(url).content.decode()
