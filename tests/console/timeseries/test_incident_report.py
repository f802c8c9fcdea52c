"""The incident report: contents, permissions, escaping and limits, on the page and in Markdown."""

from __future__ import annotations

import html
import re
import time
from collections.abc import Callable
from datetime import timedelta
from typing import Any, Final

import pytest
from django.contrib.auth.models import Group, Permission
from django.test import Client
from django.utils import timezone
from markdown_it import MarkdownIt

from brokers.models import Cluster, Event, Operation, RoleLimit
from monitoring.incidents.markdown import escape
from monitoring.incidents.report import format_range
from monitoring.models import Alert, Series
from mqconsole.accounts.models import User
from tests.console.alert_factories import create_lagging_alert, create_node_down_alert
from tests.console.fakes.cluster import queue
from tests.console.series_factories import ManualCollector

pytestmark = pytest.mark.slow

REPORT: Final = "/clusters/local/events/report/"
MARKDOWN: Final = MarkdownIt("commonmark").enable(["table", "strikethrough"])
HOSTILE: Final = r"a\|b <img src=x> ![i](//e.example) `c` **d** _e_ ~~f~~ &amp; #"
Read = Callable[..., str]


@pytest.fixture(params=["html", "md"])
def read(request: pytest.FixtureRequest, viewer: Client) -> Read:
    """Return a function that fetches a report in one format and returns the text that a reader sees."""

    def read_report(url: str = REPORT, **query: Any) -> str:
        response = viewer.get(url, {**query, "format": request.param})
        assert response.status_code == 200
        source = response.getvalue().decode()
        source = MARKDOWN.render(source) if request.param == "md" else source.partition("<main")[2]
        return " ".join(html.unescape(re.sub(r"<[^>]*>", " ", source)).split())

    return read_report


def alert_url(alert: Alert) -> str:
    return f"/clusters/local/alerts/of/{alert.pk}/report/"


def create_operation(row: Cluster, name: str, **fields: Any) -> Operation:
    defaults = {"kind": "failover", "state": "done", "params": {"vhost": "/", "name": name}}
    return Operation.objects.create(cluster=row, target=name, **defaults | fields)


def test_lists_records_that_overlap_the_range(row: Cluster, read: Read) -> None:
    now = timezone.now()
    user = User.objects.create_user("ann")
    old = now - timedelta(hours=3)
    create_lagging_alert(row, "ongoing", fired=old, acknowledged_by=user, note="on it")
    create_lagging_alert(row, "outside", fired=old, resolved=old)
    create_operation(row, "slow", created=old, finished=now, created_by=user, reason="ticket 42")
    create_operation(row, "outside", created=old, finished=old)
    Event.objects.create(
        cluster=row,
        severity="warning",
        subject="moved",
        vhost="/",
        queue="moved",
        node="node2",
        text="leader",
    )
    Event.objects.create(cluster=row, severity="warning", node="node2", text="node2 crashed")
    Event.objects.create(cluster=row, severity="warning", text="outside", started=old)
    text = read()
    for expected in (
        "ongoing 1 0 0",
        "slow 0 1 0",
        "moved 0 0 1",
        "ann: on it",
        "ann ticket 42",
        "node2 crashed",
    ):
        assert expected in text
    assert "outside" not in text


def test_alert_sets_the_range_and_keeps_its_firing_text(row: Cluster, read: Read) -> None:
    at = timezone.now().replace(microsecond=0) - timedelta(days=2)
    alert = create_node_down_alert(row, started=at, fired=at, resolved=at)
    alert.changes.update(text="the diagnosis")
    text = read(alert_url(alert))
    assert f"{format_range(at - timedelta(minutes=15), at + timedelta(minutes=5))} (" in text
    assert "the diagnosis" in text
    assert "node2 · Running" in text


def test_reports_peaks_and_gaps(row: Cluster, read: Read) -> None:
    start = int(time.time()) // 60 * 60 - 600
    collector = ManualCollector(row)
    for second in range(50):
        ready = 731 if second == 10 else 5
        lost = "unreachable" if 30 <= second < 40 else None
        collector.sample(start + second, queue("orders", messages=ready, ready=ready), lost=lost)
    collector.write(start + 60)
    create_lagging_alert(row, "orders", fired=timezone.now() - timedelta(hours=1))
    text = read(**{"from": start, "to": start + 50})
    assert "orders 1 0 0 731" in text
    assert "orders · Time in queue" in text
    assert "Processing time with prefetch wait p95" in text
    assert f"incomplete for {format_range(start + 30, start + 40)}." in text
    assert "incomplete" not in read(**{"from": start, "to": start + 30})


def test_omits_message_contents_and_search_terms(row: Cluster, read: Read) -> None:
    secret = {"vhost": "/", "name": "orders", "search": "secret"}
    for state in Operation.State.values:
        create_operation(
            row,
            state,
            kind="redrive",
            state=state,
            params=secret,
            plan=secret,
            result=secret,
            step="secret",
            error="secret",
        )
    assert "secret" not in read()


def test_limited_role_sees_only_its_virtual_host(row: Cluster, read: Read, viewer: Client) -> None:
    RoleLimit.objects.create(role=Group.objects.get(name="viewer"), vhosts="shop")
    # The second queue is in "/", but its display name looks like that of a queue in "shop".
    for subject, name in (("shop: orders", "shop: orders"), ("/: shop: vault", "shop: vault")):
        Series.objects.create(cluster=row, kind="queue", name=subject)
        alert = create_lagging_alert(row, subject)
        row.events.create(
            severity="warning", subject=name, vhost=alert.vhost, queue=alert.queue, text=f"purged {name}"
        )
    Event.objects.create(cluster=row, severity="info", text="created user vault")
    create_operation(row, "vault")
    text = read()
    assert "purged shop: orders" in text
    assert "that its author may see" in text
    assert "vault" not in text
    assert "Running nodes" not in text
    assert viewer.get(alert_url(alert)).status_code == 404


@pytest.mark.parametrize("record", ["alert", "operation", "event"])
def test_each_section_needs_its_permission(row: Cluster, read: Read, record: str) -> None:
    create_lagging_alert(row, "of-alert")
    create_operation(row, "of-operation")
    Event.objects.create(cluster=row, severity="warning", subject="of-event", text="of-event")
    assert f"of-{record}" in read()
    Group.objects.get(name="viewer").permissions.remove(*Permission.objects.filter(codename=f"view_{record}"))
    assert f"of-{record}" not in read()


def test_user_text_is_not_markup(row: Cluster, read: Read) -> None:
    alert = create_lagging_alert(row, HOSTILE)
    create_operation(row, "orders", reason=f"{HOSTILE}\n\n# heading")
    text = read(alert_url(alert))
    assert f"{HOSTILE} # heading" in text
    assert text.count(HOSTILE) == text.count("src=x") > 3


def test_escapes_bare_urls_and_invalid_bytes() -> None:
    assert escape("http://a www.b \udcff\x1b") == r"http\://a www\.b   "


def test_is_bounded_and_states_truncation(
    row: Cluster, read: Read, django_assert_max_num_queries: Any
) -> None:
    Event.objects.bulk_create(
        Event(
            cluster=row,
            severity="warning",
            subject=f"q{number}",
            vhost="/",
            queue=f"q{number}",
            text="purged",
        )
        for number in range(1000)
    )
    with django_assert_max_num_queries(250):
        text = read(range="1y")
    assert "Events: only 100 of 1,000" in text
    assert "Affected queues: only 20 of 1,000" in text
    assert "shortened" in text


@pytest.mark.parametrize("query", [{"from": 9e10}, {"to": 0}, {"from": 0, "to": 9e10}, {"from": "x"}])
def test_accepts_any_range(read: Read, query: dict[str, object]) -> None:
    assert "None recorded" in read(**query)
