"""The sidebar, the tabs, the distance of common tasks from the overview, and the name and color of a cluster."""

from __future__ import annotations

import re
from collections.abc import Callable
from typing import Final
from urllib.parse import unquote

import pytest
from django.contrib.auth.models import Group
from django.test import Client
from django.urls import Resolver404, resolve, reverse

from brokers import adapters
from brokers.adapters.rabbitmq.unsupported import unsupported_for_release
from brokers.models import Cluster, Event, Operation, RoleLimit
from mqconsole.accounts.roles import BUILTIN_ROLES
from tests.console.accounts.test_visible_actions import VisibleLinkParser
from tests.console.fakes.cluster import FakeCluster

PAGES: Final = {"queues", "replicas", "lag", "dead-letters"}
ACTIONS: Final = {"failover", "replay", "backup-new"}


def html_of(client: Client, name: str, *args: str, query: str = "", **headers: str) -> str:
    response = client.get(reverse(name, args=("local", *args)) + query, headers=headers)
    assert response.status_code == 200
    return response.content.decode()


def sidebar_of(html: str) -> list[str]:
    """Return the titles of the sidebar's entries. The current one ends with an asterisk."""
    sections = "".join(re.findall(r'<div class="sections">.*?</div>', html, re.DOTALL))
    entries = re.findall(r'<a href="[^"]+"\s+title="([^"]+)"(\s+aria-current)?', sections)
    return [title + ("*" if current else "") for title, current in entries]


def current_tabs_of(html: str) -> list[str]:
    return re.findall(r'aria-current="page">([^<\s][^<]*)</a>', html)


def links_of(client: Client, url: str, hidden: set[str]) -> dict[str, str]:
    """Return one visible link of a page for each URL name, without those in menus, which need another click."""
    parser = VisibleLinkParser({*hidden, "menu", "dialog", "bulk", "global-search"})
    parser.feed(client.get(url).content.decode())
    links = {}
    for link in sorted(parser.urls):
        try:
            links[str(resolve(unquote(link.partition("?")[0])).url_name)] = link
        except Resolver404:
            continue
    return {name: link for name, link in links.items() if link.startswith("/clusters/")}


@pytest.mark.parametrize(
    ("name", "entry", "tabs"),
    [
        ("lag", "Queues", ["Lag"]),
        ("explore", "Overview", []),
        ("mqtt", "Connections", ["MQTT sessions"]),
        ("standby", "Recovery", ["Standby"]),
        ("drills", "Recovery", ["Drills"]),
        ("operations", "Timeline", []),
        ("settings-roles", "Settings", ["Console access", "Roles"]),
    ],
)
def test_page_marks_one_of_ten_sidebar_entries_and_its_tabs(
    row: Cluster, login_as: Callable[[str], Client], name: str, entry: str, tabs: list[str]
) -> None:
    html = html_of(login_as("admin"), name)
    assert len(sidebar_of(html)) == 10
    assert [title for title in sidebar_of(html) if title.endswith("*")] == [f"{entry}*"]
    assert current_tabs_of(html) == tabs
    keys = re.findall(r'data-shortcut="(\w)"', html)
    assert len(keys) == len(set(keys)) > 10


def test_section_has_its_own_entry_if_the_user_may_not_open_its_parent(operator: Client) -> None:
    RoleLimit.objects.create(role=Group.objects.get(name="operator"), queues="hello")
    entries = sidebar_of(html_of(operator, "operations"))
    assert "Operations*" in entries
    assert "Timeline" not in entries


@pytest.mark.slow
@pytest.mark.parametrize("kind", Cluster.Kind.values)
@pytest.mark.parametrize("role", BUILTIN_ROLES)
def test_common_tasks_are_two_clicks_from_the_overview(
    row: Cluster,
    fake: FakeCluster,
    login_as: Callable[[str], Client],
    monkeypatch: pytest.MonkeyPatch,
    kind: str,
    role: str,
) -> None:
    monkeypatch.setitem(adapters.ADAPTER_FACTORIES, kind, lambda options: fake)
    Cluster.objects.update(kind=kind)
    if kind == Cluster.Kind.RABBITMQ:
        # Without its CLI tools, RabbitMQ cannot fail over a queue.
        fake.unsupported_capabilities = dict(unsupported_for_release("4.2", commands=True))
    client = login_as(role)
    can_operate = role in ("operator", "admin")
    hidden = set() if can_operate else {"operators-only"}
    first = links_of(client, reverse("overview", args=("local",)), hidden)
    reached = set(first)
    for name in first.keys() & {"queues", "nodes", "readiness"}:
        reached |= links_of(client, first[name], hidden).keys()
    assert reached & (PAGES | ACTIONS) == (PAGES | ACTIONS if can_operate else PAGES)
    assert "explore" in first


@pytest.mark.parametrize(
    ("query", "expected"),
    [
        ("", {"new leader", "stale orders"}),
        ("?q=leader", {"new leader"}),
        ("?q=stale", {"stale orders"}),
        ("?only=operations", {"stale orders"}),
        ("?state=done", {"stale orders"}),
        ("?until=2001-01-01", set()),
    ],
)
def test_timeline_filters_events_and_operations(
    row: Cluster, viewer: Client, query: str, expected: set[str]
) -> None:
    Event.objects.create(cluster=row, severity="info", subject="hello", text="new leader")
    Operation.objects.create(cluster=row, kind="purge", target="hello", state="done", reason="stale orders")
    html = html_of(viewer, "events", query=query)
    assert {text for text in ("new leader", "stale orders") if text in html} == expected


def test_name_and_color_mark_pages_dialogs_and_the_browser_tab(
    row: Cluster, login_as: Callable[[str], Client]
) -> None:
    admin = login_as("admin")
    form = {"name": "<prod>", "color": "red", "reauthentication_password": "a long password"}
    url = reverse("settings-cluster", args=("local", "local"))
    assert admin.post(url, form | {"color": "url(x)"}).status_code == 409
    assert admin.post(url, form).status_code == 302
    badge = 'data-color="red" title="&lt;prod&gt;">&lt;prod&gt;</span>'
    html = html_of(admin, "queues")
    assert badge in html
    assert "&lt;prod&gt;</title>" in html
    (icon,) = re.findall(r'rel="icon" href="data:image/svg\+xml,([^"]+)"', html)
    assert 'class="red"' in unquote(icon)
    assert ">&lt;</text>" in unquote(icon)
    assert badge in html_of(admin, "queue-purge", "/", "hello", hx_request="true")
