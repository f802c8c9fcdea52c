"""Alert pages: firing alerts, alert details, history, actions, and alerts shown on other pages."""

from __future__ import annotations

import csv
import io
import re
from collections.abc import Callable, Sequence
from dataclasses import replace
from datetime import timedelta
from html import unescape
from typing import Any

import pytest
from django.http import QueryDict
from django.test import Client
from django.utils import timezone

from brokers.framework.live.colors import metric_color
from brokers.framework.live.page import Renderer
from brokers.framework.live.state import State
from brokers.framework.ui.base import resolve_live_page
from brokers.framework.ui.selection_query import selection_from_query
from brokers.models import Cluster
from monitoring.alerts import actions
from monitoring.alerts.views.live import find_live_alerts
from monitoring.models import Alert, AlertChange, Silence
from mqconsole.accounts.models import User
from mqconsole.audit.models import Event
from tests.console.alert_factories import (
    create_alert,
    create_custom_rule,
    create_lagging_alert,
    create_node_down_alert,
)
from tests.console.fakes.cluster import FakeCluster, queue
from tests.console.series_factories import ManualCollector

pytestmark = pytest.mark.slow

ALERTS_URL = "/clusters/local/alerts/"


def test_empty_state_when_no_alert_fires(viewer: Client) -> None:
    text = viewer.get(ALERTS_URL).content.decode()
    assert "No alerts are firing" in text
    assert 'data-firing="0"' in text
    assert "<title>Alerts" in text


def test_root_causes_come_first_with_related_alerts_collapsed(viewer: Client, row: Cluster) -> None:
    cause = create_node_down_alert(row)
    for number in range(15):
        create_lagging_alert(row, f"orders-{number}", cause=cause)
    unrelated = create_lagging_alert(row, "invoices")
    text = viewer.get(ALERTS_URL).content.decode()
    assert text.index("node2 is down.") < text.index("A replica of invoices")  # critical before warning
    assert "15 related alerts" in text
    assert "and 3 more" in text
    assert f"/alerts/of/{unrelated.pk}/" in text
    assert 'data-firing="2"' in text
    assert "<title>(2) Alerts" in text


def test_related_alert_is_listed_separately_when_its_cause_resolves(viewer: Client, row: Cluster) -> None:
    cause = create_node_down_alert(row, state=Alert.State.RESOLVED, resolved=timezone.now())
    create_lagging_alert(row, "orders", cause=cause)
    text = viewer.get(ALERTS_URL).content.decode()
    assert "A replica of orders" in text
    assert 'data-firing="1"' in text


def test_silenced_alert_is_not_counted_and_comes_last(viewer: Client, row: Cluster) -> None:
    create_node_down_alert(row, silenced=True)
    create_lagging_alert(row, "orders")
    text = viewer.get(ALERTS_URL).content.decode()
    assert text.index("A replica of orders") < text.index("node2 is down.")
    assert 'data-firing="1"' in text


def test_alerts_of_equal_severity_are_sorted_by_time_until_full(viewer: Client, row: Cluster) -> None:
    create_lagging_alert(row, "behind")
    now = timezone.now().timestamp()
    for name, hours in (("later", 8), ("soon", 2)):
        full = {"cause": "unknown", "at": now, "estimated_full_s": 3600 * hours}
        create_alert(row, "queue-backlog", name, "queue", f"{name} grows.", diagnosis=full)
    create_alert(row, "queue-limit-forecast", "at once", "queue", "at once is nearly full.", value=600.0)
    text = viewer.get(ALERTS_URL).content.decode()
    positions = [text.index(fragment) for fragment in ("at once is", "soon grows", "later grows", "behind")]
    assert positions == sorted(positions)


def test_filters_are_read_from_the_query_string(viewer: Client, row: Cluster) -> None:
    create_node_down_alert(row)
    create_lagging_alert(row, "orders")
    text = viewer.get(f"{ALERTS_URL}?severity=warning").content.decode()
    assert "A replica of orders" in text
    assert "node2 is down." not in text
    assert "No firing alerts match the filters." in viewer.get(f"{ALERTS_URL}?q=nosuch").content.decode()
    assert viewer.get(f"{ALERTS_URL}?severity=nonsense&page=x").status_code == 200


def test_pending_alerts_are_listed_separately(viewer: Client, row: Cluster) -> None:
    create_lagging_alert(row, "orders", state=Alert.State.PENDING, fired=None)
    text = viewer.get(ALERTS_URL).content.decode()
    assert "A replica of orders" in text.partition("Other alerts")[2]
    assert 'data-firing="0"' in text


def test_alert_page_shows_timeline_and_runbook(viewer: Client, row: Cluster) -> None:
    firing_alert = create_node_down_alert(row)
    text = viewer.get(f"{ALERTS_URL}of/{firing_alert.pk}/").content.decode()
    assert "node2 is down." in text
    assert "Meaning" in text  # the runbook
    assert "No metrics are available for this time range." in text
    assert "/clusters/local/nodes/node2/" in text
    assert "Acknowledge…" in text  # hidden from viewers by CSS; the view rejects them
    assert viewer.get(f"{ALERTS_URL}of/{firing_alert.pk}/acknowledge/").status_code == 403


def test_unknown_alert_returns_404(viewer: Client, row: Cluster) -> None:
    response = viewer.get(f"{ALERTS_URL}of/12345/")
    assert response.status_code == 404
    assert "This alert does not exist" in response.content.decode()


def test_alerts_of_another_cluster_are_not_shown(viewer: Client, row: Cluster) -> None:
    other = Cluster.objects.create(slug="other", name="Other")
    firing_alert = create_node_down_alert(other)
    assert "node2 is down." not in viewer.get(ALERTS_URL).content.decode()
    assert viewer.get(f"{ALERTS_URL}of/{firing_alert.pk}/").status_code == 404


def test_every_builtin_rule_has_an_alert_page(viewer: Client, row: Cluster) -> None:
    from monitoring.alerts.rules.defaults import BUILTIN_RULES

    for slug, default in BUILTIN_RULES.items():
        kind = default.rule.subject_kind
        subject = {"queue": "billing: invoices", "node": "node2", "cluster": ""}.get(kind, "beat")
        firing_alert = create_alert(row, slug, subject, kind, f"Something about {slug}.")
        response = viewer.get(f"{ALERTS_URL}of/{firing_alert.pk}/")
        assert response.status_code == 200, slug
        assert "Meaning" in response.content.decode(), slug
        assert ("/invoices/history/?disposition=dropped" in response.text) == (slug == "messages-discarded")


@pytest.mark.parametrize("is_resolved", [False, True])
def test_an_alert_links_to_its_own_losses(viewer: Client, row: Cluster, is_resolved: bool) -> None:
    now = timezone.now().replace(microsecond=0)
    started = now - timedelta(hours=1)
    fields = {"state": Alert.State.RESOLVED, "resolved": now} if is_resolved else {}
    alert = create_alert(row, "messages-discarded", "payouts", "queue", "Lost.", started=started, **fields)
    (query,) = set(re.findall(r'/payouts/history/\?([^"]+)', viewer.get(f"{ALERTS_URL}of/{alert.pk}/").text))
    selection = selection_from_query(QueryDict(unescape(query)))
    assert selection.dispositions == ("dropped",)
    assert selection.settled_since == (started - timedelta(minutes=5)).timestamp()
    assert selection.since is None, "a message can have arrived long before it was lost"
    assert selection.settled_before == (now.timestamp() if is_resolved else None)


def test_acknowledge_alert(operator: Client, row: Cluster) -> None:
    firing_alert = create_node_down_alert(row)
    dialog = operator.get(f"{ALERTS_URL}of/{firing_alert.pk}/acknowledge/", headers={"HX-Request": "true"})
    assert "Acknowledge alert" in dialog.content.decode()
    response = operator.post(f"{ALERTS_URL}of/{firing_alert.pk}/acknowledge/", {"note": "on it"})
    assert response.headers["Location"] == f"{ALERTS_URL}of/{firing_alert.pk}/"
    firing_alert.refresh_from_db()
    assert firing_alert.state == Alert.State.ACKNOWLEDGED
    text = operator.get(f"{ALERTS_URL}of/{firing_alert.pk}/").content.decode()
    assert "acknowledged by the-operator" in text
    assert "“on it”" in text
    assert 'class="count plain" data-firing="1"' in text, "the problem remains, but needs no attention"
    assert AlertChange.objects.filter(alert=firing_alert, changed_by__username="the-operator").exists()
    assert Event.objects.filter(kind="alerts.acknowledged", actor="the-operator").exists()
    again = operator.post(f"{ALERTS_URL}of/{firing_alert.pk}/acknowledge/", {"note": "me too"})
    assert again.status_code == 409
    assert "the-operator has already acknowledged this alert." in again.content.decode()


def test_acknowledge_multiple_alerts(
    operator: Client, row: Cluster, create_user: Callable[[str], User]
) -> None:
    alerts = [create_lagging_alert(row, f"orders-{number:02}") for number in range(14)]
    other = create_node_down_alert(Cluster.objects.create(slug="other", name="Other"))
    unselected = create_lagging_alert(row, "invoices")
    page = operator.get(ALERTS_URL).content.decode()
    assert f'name="alert" value="{alerts[0].pk}"' in page
    url = f"{ALERTS_URL}acknowledge/"
    selected_ids = [str(item.pk) for item in (*alerts, other)]
    dialog = operator.get(url, {"alert": selected_ids}, headers={"HX-Request": "true"}).content.decode()
    assert "Acknowledge 14 alerts" in dialog
    assert "and 2 more" in dialog
    actions.acknowledge(alerts[0], create_user("admin"))
    response = operator.post(url, {"alert": [*selected_ids, "x", "9" * 30], "note": "one disk"}, follow=True)
    text = response.content.decode()
    assert "Acknowledged 13 alerts." in text
    assert f'name="alert" value="{alerts[1].pk}"' not in text
    acknowledged = Alert.objects.filter(acknowledged_by__username="the-operator", note="one disk")
    assert set(acknowledged) == set(alerts[1:])
    assert set(Alert.objects.filter(state=Alert.State.FIRING)) == {unselected, other}
    again = operator.post(url, {"alert": selected_ids})
    assert again.status_code == 409
    assert "All selected alerts are already acknowledged or resolved." in again.content.decode()


def test_unacknowledge_alert(operator: Client, row: Cluster) -> None:
    firing_alert = create_node_down_alert(row)
    operator.post(f"{ALERTS_URL}of/{firing_alert.pk}/acknowledge/")
    response = operator.post(
        f"{ALERTS_URL}of/{firing_alert.pk}/unacknowledge/", headers={"HX-Request": "true"}
    )
    assert response.headers["HX-Redirect"] == f"{ALERTS_URL}of/{firing_alert.pk}/"
    firing_alert.refresh_from_db()
    assert firing_alert.state == Alert.State.FIRING
    assert operator.post(f"{ALERTS_URL}of/{firing_alert.pk}/unacknowledge/").status_code == 409


def test_history_is_filtered_and_exported(viewer: Client, row: Cluster) -> None:
    now = timezone.now()
    create_node_down_alert(row, state=Alert.State.RESOLVED, fired=now - timedelta(minutes=9), resolved=now)
    create_lagging_alert(row, "=orders", fired=now - timedelta(days=3))
    create_lagging_alert(row, "quiet", state=Alert.State.PENDING, fired=None)
    text = viewer.get(f"{ALERTS_URL}history/").content.decode()
    assert "9 min" in text
    assert "quiet" not in text
    for query, present, absent in (
        ("rule=node-down", "node2 is down.", "=orders"),
        ("severity=warning", "=orders", "node2 is down."),
        ("state=resolved", "node2 is down.", "=orders"),
        ("q=orders", "=orders", "node2 is down."),
        (f"since={(now - timedelta(days=1)).date()}", "node2 is down.", "=orders"),
    ):
        text = viewer.get(f"{ALERTS_URL}history/?{query}").content.decode()
        assert present in text, query
        assert absent not in text.partition("alerts-history")[2], query
    response = viewer.get(f"{ALERTS_URL}history/export.csv?state=resolved")
    table = list(csv.DictReader(io.StringIO(b"".join(response).decode())))
    assert [line["rule"] for line in table] == ["node-down"]
    assert table[0]["seconds"] == "540.0"
    full_export = b"".join(viewer.get(f"{ALERTS_URL}history/export.csv")).decode()
    assert ",'=orders," in full_export  # escaped so that it is not a formula


def test_create_and_end_silence(operator: Client, row: Cluster) -> None:
    firing_alert = create_lagging_alert(row, "orders")
    create_lagging_alert(row, "invoices")
    form = operator.get(f"{ALERTS_URL}silences/new/?alert={firing_alert.pk}").content.decode()
    assert "Matches 1 firing alert:" in form
    covered = operator.get(
        f"{ALERTS_URL}silences/covered/?rule=replica-lagging&subject_kind=queue&subject=*",
        headers={"HX-Request": "true"},
    )
    assert "Matches 2 firing alerts:" in covered.content.decode()
    form_data = {"rule": "replica-lagging", "subject_kind": "queue", "subject": "orders", "duration": "1h"}
    rejected = operator.post(f"{ALERTS_URL}silences/new/", form_data)
    assert rejected.status_code == 409
    response = operator.post(f"{ALERTS_URL}silences/new/", {**form_data, "reason": "moving disks"})
    assert response.headers["Location"] == f"{ALERTS_URL}silences/"
    silence = Silence.objects.get()
    assert silence.cluster == row
    assert silence.labels == {}
    assert timedelta(minutes=59) < silence.ends - timezone.now() <= timedelta(hours=1)
    text = operator.get(f"{ALERTS_URL}silences/").content.decode()
    assert "moving disks" in text
    assert "the-operator" in text
    operator.post(f"{ALERTS_URL}silences/of/{silence.pk}/end/")
    assert "over" in operator.get(f"{ALERTS_URL}silences/").content.decode()
    kinds = set(Event.objects.values_list("kind", flat=True))
    assert {"alerts.silenced", "alerts.silence-ended"} <= kinds


def test_silence_matches_labels_on_all_clusters(operator: Client, row: Cluster) -> None:
    create_lagging_alert(row, "orders", labels={"team": "shop"})
    create_lagging_alert(row, "invoices", labels={"team": "billing"})
    covered = operator.get(f"{ALERTS_URL}silences/covered/?subject=*&labels=team%3Dshop").content.decode()
    assert "Matches 1 firing alert:" in covered
    form_data = {
        "subject": "*",
        "labels": "team=shop",
        "cluster_scope": "all",
        "duration": "1w",
        "reason": "moving house",
    }
    assert operator.post(f"{ALERTS_URL}silences/new/", {**form_data, "labels": "shop"}).status_code == 409
    assert operator.post(f"{ALERTS_URL}silences/new/", form_data).status_code == 302
    silence = Silence.objects.get()
    assert silence.cluster is None
    assert silence.labels == {"team": "shop"}
    text = operator.get(f"{ALERTS_URL}silences/").content.decode()
    assert "any subject, team=shop, on all clusters" in text


def test_silence_requires_an_end_in_the_near_future(operator: Client, row: Cluster) -> None:
    form_data = {"subject": "*", "reason": "x", "duration": "until"}
    for until in ("", "2001-01-01T00:00", "9998-01-01T00:00", "nonsense"):
        response = operator.post(f"{ALERTS_URL}silences/new/", {**form_data, "until": until})
        assert response.status_code == 409, until
    assert not Silence.objects.exists()


def test_maintenance_window_uses_its_own_time_zone(operator: Client, row: Cluster) -> None:
    assert operator.get(f"{ALERTS_URL}maintenance/new/").status_code == 200
    day = (timezone.now() + timedelta(days=2)).date()
    form_data = {
        "subject": "*", "reason": "patches", "starts": f"{day}T22:00", "ends": f"{day}T23:30",
        "zone": "Asia/Shanghai", "weekly": "on",
    }  # fmt: skip
    assert (
        operator.post(f"{ALERTS_URL}maintenance/new/", {**form_data, "zone": "Mars/Base"}).status_code == 409
    )
    assert (
        operator.post(f"{ALERTS_URL}maintenance/new/", {**form_data, "ends": f"{day}T21:00"}).status_code
        == 409
    )
    assert operator.post(f"{ALERTS_URL}maintenance/new/", form_data).status_code == 302
    text = operator.get(f"{ALERTS_URL}maintenance/").content.decode()
    assert "22:00 to 23:30 (Asia/Shanghai)" in text
    from monitoring.models import MaintenanceWindow

    window = MaintenanceWindow.objects.get()
    assert window.starts.astimezone(timezone.get_fixed_timezone(480)).hour == 22
    operator.post(f"{ALERTS_URL}maintenance/of/{window.pk}/end/")
    assert "No maintenance windows" in operator.get(f"{ALERTS_URL}maintenance/").content.decode()


def test_overview_reports_each_problem_once(operator: Client, row: Cluster, fake: FakeCluster) -> None:
    fake.put(replace(fake.nodes[2], state="down"))
    assert get_status_summary(operator).count("node2 is down.") == 1  # although no alert exists yet
    firing_alert = create_node_down_alert(row, node="node2")
    other = create_lagging_alert(row, "orders")
    text = get_status_summary(operator)
    assert "2 problems" in text
    assert text.count("node2 is down.") == 1
    assert f"/alerts/of/{firing_alert.pk}/" in text
    assert "A replica of orders" in text
    assert f"/alerts/of/{other.pk}/acknowledge/" in text


def get_status_summary(client: Client) -> str:
    text = client.get("/clusters/local/").content.decode()
    return text[
        text.index('id="health-summary"') : text.index("</section>", text.index('id="health-summary"'))
    ]


@pytest.mark.parametrize(
    ("nodes", "queues", "expected"),
    [
        ({3: {"state": "down"}}, ("lost",), {("node-down", "node3")}),
        (
            {2: {"state": "down"}, 3: {"state": "down"}},
            ("lost",),
            {("no-quorum", "")},
        ),
        ({}, ("lost", "too"), {("queue-without-leader", "lost"), ("queue-without-leader", "too")}),
        ({1: {"memory": 100, "memory_limit": 100}}, (), {("memory-watermark", "node1")}),
        ({1: {"disk_free": 100, "disk_limit": 100}}, (), {("disk-watermark", "node1")}),
    ],
)
def test_critical_root_causes_are_detected_immediately(
    row: Cluster,
    fake: FakeCluster,
    nodes: dict[int, dict[str, Any]],
    queues: Sequence[str],
    expected: set[Any],
) -> None:
    fake.put(*(replace(fake.nodes[number], **fields) for number, fields in nodes.items()))
    fake.put(*(queue(name, leader=None, state="no-quorum") for name in queues))
    fake.put(queue("soon", leader=None, state="electing"))
    state = State()
    state.apply(fake.snapshot())
    assert {
        (cause.alert.rule.slug, cause.alert.subject) for cause in find_live_alerts(row, state)
    } == expected


def test_unreachable_cluster_is_reported_as_one_problem(row: Cluster, fake: FakeCluster) -> None:
    assert [cause.alert.text for cause in find_live_alerts(row, State())] == ["The cluster is unreachable."]


def test_silence_does_not_hide_a_current_problem(viewer: Client, row: Cluster, fake: FakeCluster) -> None:
    create_node_down_alert(row, node="node2", silenced=True)
    assert "Cluster is healthy" in get_status_summary(viewer)
    fake.put(replace(fake.nodes[2], state="down"))
    assert "1 problem" in get_status_summary(viewer)


def test_alerts_appear_in_events_and_timeline(viewer: Client, row: Cluster) -> None:
    firing_alert = create_node_down_alert(row, node="node2")
    text = viewer.get("/clusters/local/").content.decode()
    assert "node2 is down." in text[text.index('id="events"') :]
    assert re.search(rf'<a href="[^"]*/alerts/of/{firing_alert.pk}/" data-at', text)


def test_overview_is_unhealthy_while_an_alert_fires(viewer: Client, row: Cluster) -> None:
    assert "Cluster is healthy" in viewer.get("/clusters/local/").content.decode()
    create_lagging_alert(row, "orders")
    text = viewer.get("/clusters/local/").content.decode()
    assert "1 problem" in text
    assert "Cluster is healthy" not in text


def test_queue_and_node_pages_show_their_alerts(viewer: Client, row: Cluster) -> None:
    create_lagging_alert(row, "hello")
    create_alert(
        row, "replica-lagging", "billing: invoices", "queue", "A replica of billing: invoices is behind."
    )
    create_node_down_alert(row, node="node1")
    assert "A replica of hello" in viewer.get("/clusters/local/queues/~2F/hello/").content.decode()
    text = viewer.get("/clusters/local/queues/billing/invoices/").content.decode()
    assert "A replica of billing: invoices is behind." in text
    assert "node1 is down." in viewer.get("/clusters/local/nodes/node1/").content.decode()
    assert "node1 is down." not in viewer.get("/clusters/local/nodes/node2/").content.decode()


def test_alert_text_is_translated_to_chinese(
    create_user: Callable[[str], object], row: Cluster, login_as: Callable[[str], Client]
) -> None:
    client = login_as("viewer")
    create_node_down_alert(row)
    text = client.get(ALERTS_URL, headers={"Accept-Language": "zh-hans"}).content.decode()
    assert "node2 is down." not in text
    assert "node2" in text


def test_names_are_escaped(viewer: Client, row: Cluster) -> None:
    name = "<script>alert(1)</script>"
    firing_alert = create_lagging_alert(row, name, note=name)
    for path in (
        ALERTS_URL,
        f"{ALERTS_URL}of/{firing_alert.pk}/",
        f"{ALERTS_URL}history/",
        "/clusters/local/",
    ):
        assert "<script>alert" not in viewer.get(path).content.decode(), path


def test_chart_shows_threshold_and_state_changes(viewer: Client, row: Cluster) -> None:
    now = int(timezone.now().timestamp())
    ManualCollector(row).run(
        now - 300, now, lambda at: (queue("orders", ready=at - now + 300, messages=at - now + 300),)
    )
    firing_alert = create_lagging_alert(row, "orders")
    firing_alert.rule = create_custom_rule("Growing", slug="growing", kind="rate")
    firing_alert.save()
    text = viewer.get(f"{ALERTS_URL}of/{firing_alert.pk}/").content.decode()
    assert f'<polyline class="line {metric_color(firing_alert.rule.metric)}"' in text
    # rate rules have no threshold line
    assert "threshold" not in text.partition("alert-chart")[2].partition("</figure>")[0]
    assert "<title>firing</title>" in text
    assert "/clusters/local/explore/?kind=queue&amp;metric=ready&amp;of=orders&amp;range=6h" in text
    assert (
        viewer.get("/clusters/local/explore/?kind=queue&metric=ready&of=orders&range=6h").status_code == 200
    )
    custom = create_custom_rule()
    firing_alert.rule = custom
    firing_alert.save()
    text = viewer.get(f"{ALERTS_URL}of/{firing_alert.pk}/").content.decode()
    assert "threshold" in text.partition("alert-chart")[2].partition("</figure>")[0]


def test_sidebar_count_updates_on_pages_that_do_not_use_the_feed(row: Cluster) -> None:
    page = resolve_live_page("/clusters/local/topology/", User(is_active=True, is_superuser=True))
    renderer = Renderer(page)
    assert 'data-firing="0"' in "".join(renderer.render_all())
    assert renderer.render_layout() == []
    create_node_down_alert(row)
    assert renderer.render_layout() == []  # queried only once per feed update
    page.on_feed_update()
    (text,) = renderer.render_layout()
    assert 'data-firing="1"' in text
    assert text.count("id=") == 1


def test_link_of_the_diagnosis_is_not_suggested_again(viewer: Client, row: Cluster) -> None:
    diagnosis = {"cause": "no_consumers", "at": timezone.now().timestamp()}
    alert = create_alert(row, "queue-backlog", "orders", "queue", "orders waits.", diagnosis=diagnosis)
    text = viewer.get(f"{ALERTS_URL}of/{alert.pk}/").content.decode()
    assert text.count("View consumers") == 1
    assert text.count("View queue") == 1
