"""Connections, channels and consumers: pages, filters, sorting, and closing a connection."""

from __future__ import annotations

import pytest
from django.test import Client
from django.urls import reverse

from brokers.framework.live.query_cache import QueryCache
from brokers.models import Operation
from tests.console.fakes.clients import channel, connection, consumer
from tests.console.fakes.cluster import FakeCluster
from tests.virtual_clock import VirtualClock

pytestmark = pytest.mark.slow

LIST_PAGES = ("connections", "channels", "consumers")


@pytest.fixture
def clients(fake: FakeCluster) -> FakeCluster:
    """Add a busy connection, a stuck one, and one of another user."""
    busy = connection(1, name="shop")
    stuck = connection(2, name="mailer", state="blocked")
    other = connection(3, name="<b>report</b>", user="reports", unacked=70)
    fake.clients().add(
        busy,
        stuck,
        other,
        channel(busy, confirms=True),
        channel(stuck),
        channel(other),
        consumer(busy, "orders"),
        consumer(stuck, "hello", oldest_age=90.0, outstanding=10),
    )
    return fake


def _rows(html: str) -> str:
    return html.split('id="client-rows"')[1].split("</tbody>")[0]


def _page(client: Client, name: str, *args: str, query: str = "") -> str:
    response = client.get(reverse(name, args=("local", *args)) + query)
    assert response.status_code == 200, response.content
    return response.content.decode()


def test_connection_list_shows_blocked_connections(viewer: Client, clients: FakeCluster) -> None:
    html = _page(viewer, "connections")
    assert "shop" in html
    assert "</span>blocked</span>" in html
    assert "&lt;b&gt;report" in html
    assert "<b>report" not in html


def test_connections_are_filtered_and_sorted(viewer: Client, clients: FakeCluster) -> None:
    assert "mailer" not in _page(viewer, "connections", query="?q=SHOP")
    assert "shop" not in _page(viewer, "connections", query="?user=reports")
    assert "shop" not in _rows(_page(viewer, "connections", query="?state=blocked"))
    html = _page(viewer, "connections", query="?sort=-unacked")
    assert html.index("report") < html.index("shop")


def test_consumer_with_oldest_unacked_message_comes_first(viewer: Client, clients: FakeCluster) -> None:
    rows = _rows(_page(viewer, "consumers"))
    assert rows.index("hello") < rows.index("orders")
    assert "stuck" in rows
    assert "full" in rows
    assert "orders" not in _rows(_page(viewer, "consumers", query="?state=stuck"))


def test_channel_list_shows_confirm_mode(viewer: Client, clients: FakeCluster) -> None:
    assert "confirms" in _page(viewer, "channels")


@pytest.mark.parametrize("name", LIST_PAGES)
def test_empty_lists_explain_the_next_step(viewer: Client, fake: FakeCluster, name: str) -> None:
    expected = {
        "connections": "Connect with any RabbitMQ client",
        "channels": "Clients open a channel",
        "consumers": "When a client subscribes",
    }
    assert expected[name] in _rows(_page(viewer, name))


@pytest.mark.parametrize("name", LIST_PAGES)
def test_lists_render_when_the_cluster_is_unavailable(
    viewer: Client, clients: FakeCluster, name: str
) -> None:
    clients.set_unavailable("no node answers")
    assert viewer.get(reverse(name, args=("local",))).status_code == 200


def test_connection_page_shows_its_consumers(viewer: Client, clients: FakeCluster) -> None:
    html = _page(viewer, "connection", "c2")
    assert "mailer" in html
    assert "slow consumer" in html
    assert "connection-close" not in html
    assert "Close…" not in html


def test_closed_connection_returns_404(viewer: Client, clients: FakeCluster) -> None:
    response = viewer.get(reverse("connection", args=("local", "c9")))
    assert response.status_code == 404
    assert "no longer exists" in response.content.decode()


def _close(client: Client, **fields: str) -> int:
    url = reverse("connection-close", args=("local", "c2"))
    dialog = client.get(url)
    fields.setdefault("fingerprint", dialog.context["fingerprint"])
    return client.post(
        url, {"typed": "close", "reason": "it is stuck", "password": "a long password", **fields}
    ).status_code


def test_close_sends_the_reason_to_the_client_and_is_recorded(operator: Client, clients: FakeCluster) -> None:
    assert _close(operator) == 302
    assert clients.clients().closed == [("c2", "it is stuck")]
    operation = Operation.objects.get()
    assert operation.kind == "close-connection"
    assert operation.state == "done"
    assert operation.reason == "it is stuck"
    assert "mailer" not in _rows(_page(operator, "connections"))


@pytest.mark.parametrize("fields", [{"typed": "clos"}, {"reason": ""}, {"fingerprint": "something else"}])
def test_close_requires_confirmation_text_reason_and_plan(
    operator: Client, clients: FakeCluster, fields: dict[str, str]
) -> None:
    assert _close(operator, **fields) == 409
    assert clients.clients().closed == []


def test_query_cache_expires_and_is_invalidated(virtual_clock: VirtualClock) -> None:
    virtual_clock.freeze()
    results = iter(range(9))
    query_cache = QueryCache()
    assert query_cache.get((1, "a"), lambda: next(results)).value == 0
    assert query_cache.get((1, "a"), lambda: next(results)).value == 0
    virtual_clock.advance(0.1)
    query_cache.invalidate(1)
    assert query_cache.get((1, "a"), lambda: next(results)).value == 1
    virtual_clock.advance(4.9)
    assert query_cache.get((1, "a"), lambda: next(results)).value == 2


def test_query_cache_latest_never_blocks(virtual_clock: VirtualClock) -> None:
    virtual_clock.freeze()
    query_cache = QueryCache()
    assert query_cache.get_nowait((1, "a"), lambda: 1, 1.0) is None
