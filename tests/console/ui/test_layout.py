"""The page layout: search, preferences, language, time zone and the bundled stylesheet."""

from __future__ import annotations

from datetime import UTC, datetime, timedelta
from pathlib import Path

import pytest
from django.http import QueryDict
from django.template import Context, Template
from django.test import Client
from django.urls import reverse
from django.utils import timezone
from django.utils.html import escape

from brokers.adapters.interfaces.topology import ExchangeRow
from brokers.features.queues.views.pages import QueuesPage
from brokers.framework.live.locale import Locale, time_zone_from_cookies
from brokers.framework.live.page import Renderer
from brokers.framework.live.table import Column, Table, paginate
from brokers.models import Cluster, Event, Operation
from brokers.templatetags import formatting
from monitoring.websockets.hub import Hub
from mqconsole import translations
from mqconsole.ui import assets
from tests.console.fakes.cluster import FakeCluster


@pytest.fixture(scope="module", autouse=True)
def _compile_translations() -> None:
    translations.compile_all()


def get_html(client: Client, name: str, *args: object, query: str = "", **headers: str) -> str:
    response = client.get(reverse(name, args=("local", *args)) + query, headers=headers)
    assert response.status_code == 200
    return response.content.decode()


# --- search


@pytest.mark.parametrize(
    ("typed", "expected"),
    [("orde", ">orders<"), ("bill inv", "billing: invoices"), ("node2", ">node2<"), ("back", ">Backups<")],
)
def test_search_finds_queues_nodes_and_pages(viewer: Client, typed: str, expected: str) -> None:
    html = get_html(viewer, "search", query=f"?q={typed}", hx_request="true")
    assert expected in html
    assert "<html" not in html
    assert expected in get_html(viewer, "search", query=f"?q={typed}")  # a full page without JavaScript


def test_search_links_to_an_exchange(viewer: Client, fake: FakeCluster) -> None:
    for vhost, name in (("/", "shop & co"), ("billing", "shop")):
        fake.topology().all_exchanges[vhost, name] = ExchangeRow(vhost, name, "topic")
    html = get_html(viewer, "search", query="?q=shop", hx_request="true")
    for key in fake.topology().all_exchanges:
        if "shop" in key[1]:
            url = reverse("exchange", args=("local", *key))
            assert f'href="{escape(url)}"' in html
            assert viewer.get(url).status_code == 200


def test_search_finds_operations(row: Cluster, viewer: Client) -> None:
    operation = Operation.objects.create(kind="failover", cluster=row, target="hello", state="done")
    assert reverse("operation", args=("local", operation.pk)) in get_html(
        viewer, "search", query="?q=failover"
    )


def test_search_without_results_escapes_the_query(viewer: Client, fake: FakeCluster) -> None:
    fake.unsupported_capabilities = {"replay": "its messages can't be searched"}
    html = get_html(viewer, "search", query="?q=<script>alert(1)</script>")
    assert "No results for" in html
    assert "<script>alert" not in html


# --- preferences


def test_preferences_are_saved_and_redirect_back(viewer: Client) -> None:
    response = viewer.post(
        reverse("preferences"), {"theme": "dark", "sidebar": "narrow", "next": "/clusters/local/nodes/?a=1"}
    )
    assert response["Location"] == "/clusters/local/nodes/?a=1"
    html = get_html(viewer, "overview")
    assert 'data-theme="dark"' in html
    assert 'data-sidebar="narrow"' in html


@pytest.mark.parametrize("next_url", ["https://evil.example/", "//evil.example", "javascript:alert(1)", ""])
def test_preferences_have_no_open_redirect(viewer: Client, next_url: str) -> None:
    response = viewer.post(reverse("preferences"), {"theme": "neon", "next": next_url})
    assert response["Location"] == "/"
    assert "theme" not in response.cookies


@pytest.mark.parametrize("next_url", ["http://testserver//evil.example/", "/\t///evil.example#x"])
def test_preferences_do_not_take_a_path_for_a_host(viewer: Client, next_url: str) -> None:
    location = viewer.post(reverse("preferences"), {"next": next_url})["Location"]
    assert location.startswith(("http://testserver/", "/%09"))


def test_invalid_cookie_falls_back_to_the_default(viewer: Client) -> None:
    viewer.cookies["theme"] = '"><script>'
    viewer.cookies["zone"] = "../../etc/passwd"
    html = get_html(viewer, "overview")
    assert 'data-theme="auto"' in html
    assert 'data-zone="UTC"' in html
    assert time_zone_from_cookies({"zone": "Mars/Olympus"}) == "UTC"


# --- language and zone


def test_page_uses_the_users_language(viewer: Client) -> None:
    viewer.cookies["language"] = "zh-hans"
    html = get_html(viewer, "queues")
    assert '<html lang="zh-hans"' in html
    assert "队列" in html
    assert "语言" in html


def test_times_are_in_the_users_zone(row: Cluster, viewer: Client) -> None:
    started = datetime(2024, 1, 31, 23, 30, tzinfo=UTC)
    Event.objects.create(cluster=row, severity="warning", subject="n", text="x", started=started)
    assert "2024-01-31 23:30:00 UTC" in get_html(viewer, "overview")
    viewer.cookies["zone"] = "Asia%2FShanghai"
    html = get_html(viewer, "overview")
    assert 'datetime="2024-01-31T23:30:00.000+00:00"' in html
    assert ">2024-02-01 07:30:00<" in html
    assert "(Asia/Shanghai)" in html


def test_only_users_with_the_same_locale_share_a_view(row: Cluster, fake: FakeCluster) -> None:
    hub = Hub()
    page = QueuesPage(row, "/clusters/local/queues/", {}, QueryDict())
    berlin = Locale("en", "Europe/Berlin")
    subscriptions = [
        hub.subscribe(page, lambda text: None, locale) for locale in (berlin, berlin, Locale("zh-hans"))
    ]
    first, same, other = (view for view, _ in subscriptions)
    for view, subscription in subscriptions:
        hub.unsubscribe(view, subscription)
    assert first is same
    assert first is not other


def test_live_updates_are_in_the_views_language(row: Cluster, fake: FakeCluster) -> None:
    page = QueuesPage(row, "/clusters/local/queues/", {}, QueryDict())
    assert "running" in "".join(Renderer(page).render_all())
    assert "运行中" in "".join(Renderer(page, Locale("zh-hans", "Asia/Shanghai")).render_all())


@pytest.mark.parametrize(
    ("age", "expected"), [(10, "just now"), (130, "2 min ago"), (7200, "2 h ago"), (3 * 86_400, "3 days ago")]
)
def test_relative_time(age: float, expected: str) -> None:
    html = formatting.ago(timezone.now() - timedelta(seconds=age))
    assert f">{expected}<" in html
    assert " data-ago" in html


# --- tables


TABLE = Table[str](
    (Column("name", "Name", str), Column("size", "Size", len, numeric=True), Column("x", "X")), "name"
)


@pytest.mark.parametrize(
    ("query", "params"),
    [
        ("", {}),
        ("sort=name&page=1", {}),
        ("sort=-size&page=3", {"sort": "-size", "page": "3"}),
        ("sort=x", {}),  # not a sortable column
        ("sort=nonsense&page=0&columns=", {}),
        ("column=size", {"columns": "name.size"}),
        ("columns=name.size.nonsense", {"columns": "name.size"}),
        ("column=name&column=size&column=x", {}),
    ],
)
def test_table_cleans_query_parameters(query: str, params: dict[str, str]) -> None:
    assert TABLE.clean(QueryDict(query)) == params


def test_table_sorts_and_paginates() -> None:
    rows = ["bb", "a", "ccc"]
    assert TABLE.sorted(rows, {}) == ["a", "bb", "ccc"]
    assert TABLE.sorted(rows, {"sort": "-size"}) == ["ccc", "bb", "a"]
    part = paginate(rows, {"page": "9"}, 7, size=2)
    assert part.rows == ["ccc"]
    assert part.number == 2
    assert part.pages == 2
    assert part.first == 3
    assert part.last == 3
    assert part.total_count == 7


# --- components


def test_a_component_renders_its_slot_and_escapes_its_values() -> None:
    source = '{% component "page_head" title=title %}<b>{{ title }}</b>{% endcomponent %}'
    html = Template(source).render(Context({"title": "<i>"}))
    assert "<h1>&lt;i&gt;</h1>" in html
    assert "<b>&lt;i&gt;</b>" in html


def test_the_style_guide_is_for_admins(viewer: Client, login_as: object) -> None:
    assert viewer.get(reverse("styleguide")).status_code == 403
    assert callable(login_as)
    assert "Style guide" in login_as("admin").get(reverse("styleguide")).content.decode()


def test_stylesheet_bundles_all_parts_and_is_not_rebuilt_needlessly(tmp_path: Path) -> None:
    target = assets.write_bundle(tmp_path / "css" / "console.css")
    text = target.read_text(encoding="utf-8")
    assert all(part.read_text(encoding="utf-8") in text for part in assets.css_sources())
    assert text.index("--bg:") < text.index(".card {")
    before = target.stat().st_mtime_ns
    assert assets.write_bundle(target).stat().st_mtime_ns == before
