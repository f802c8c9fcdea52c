"""Alert rule pages: list, form, preview, enable and disable, restore and delete; runbooks."""

from __future__ import annotations

import time
from collections.abc import Callable
from typing import Any

import pytest
from django.test import Client

from brokers.models import Cluster
from monitoring.alerts.views import rule_fields
from monitoring.alerts.views.rule_form import RuleForm
from monitoring.models import Alert, Rule
from mqconsole.audit.models import Event
from tests.console.alert_factories import create_custom_rule, create_node_down_alert, get_builtin_rule
from tests.console.fakes.cluster import queue
from tests.console.series_factories import ManualCollector

pytestmark = pytest.mark.slow

RULES_URL = "/clusters/local/alerts/rules/"
FORM = {
    "name": "Orders pile up", "series": "queue:ready", "cluster": "", "scope": "hel*", "excluded": "",
    "kind": "threshold", "comparison": "above", "threshold": "10000", "duration": "5 min", "window": "5 min",
    "keep_firing": "30 s", "severity": "warning", "labels": "team=payments", "enabled": "on",
}  # fmt: skip


@pytest.fixture
def admin(row: Cluster, login_as: Callable[[str], Client]) -> Client:
    """Return a client signed in as an admin."""
    return login_as("admin")


def test_builtin_rules_are_listed_with_their_conditions(viewer: Client, row: Cluster) -> None:
    create_node_down_alert(row)
    text = viewer.get(RULES_URL).content.decode()
    assert "Node down" in text
    assert "Not running for 1 s" in text
    assert text.index("Node down") < text.index("No quorum")  # firing rules come first
    assert "Only admins can edit rules." in text


def test_edited_rule_is_marked(viewer: Client, row: Cluster) -> None:
    fsync_rule = get_builtin_rule("fsync-slow")
    assert "edited" not in viewer.get(RULES_URL).content.decode()
    fsync_rule.threshold = 200
    fsync_rule.save()
    assert "edited" in viewer.get(RULES_URL).content.decode()


def test_viewers_see_a_rule_and_no_form(viewer: Client, row: Cluster) -> None:
    get_builtin_rule("fsync-slow")
    text = viewer.get(f"{RULES_URL}of/fsync-slow/").content.decode()
    assert "Fsync latency above 100 ms for 30 s" in text
    assert "rule-form" not in text
    for path in ("new/", "preview/", "of/fsync-slow/save/", "of/fsync-slow/toggle/", "of/fsync-slow/delete/"):
        assert viewer.post(f"{RULES_URL}{path}", FORM).status_code == 403, path


def test_create_rule(admin: Client, row: Cluster) -> None:
    assert "rule-form" in admin.get(f"{RULES_URL}new/").content.decode()
    assert admin.post(f"{RULES_URL}new/", FORM).headers["Location"] == RULES_URL
    created = Rule.objects.get(slug="orders-pile-up")
    assert created.subject_kind == "queue"
    assert created.metric == "ready"
    assert created.duration == 300
    assert created.keep_firing == 30
    assert created.labels == {"team": "payments"}
    assert created.cluster is None
    text = admin.get(RULES_URL).content.decode()
    assert "More than 10,000 ready messages for 5 min" in text
    assert "on queues hel*" in text
    assert Event.objects.filter(kind="rules.added", subject="orders-pile-up").exists()


def test_edit_rule(admin: Client, row: Cluster) -> None:
    create_custom_rule()
    text = admin.get(f"{RULES_URL}of/orders-pile-up/").content.decode()
    assert 'value="5 min"' in text
    response = admin.post(
        f"{RULES_URL}of/orders-pile-up/save/",
        {**FORM, "threshold": "20000", "cluster": "this", "enabled": ""},
    )
    assert response.status_code == 302
    changed = Rule.objects.get(slug="orders-pile-up")
    assert changed.threshold == 20_000
    assert changed.cluster == row
    assert changed.enabled is False


@pytest.mark.parametrize(
    ("overrides", "message"),
    [
        ({"name": ""}, "required"),
        ({"scope": " , "}, "Enter a name pattern"),
        ({"duration": "soon"}, "is not a valid duration"),
        ({"duration": "900 d"}, "Enter a duration of at most"),
        ({"labels": "payments"}, "is not a valid label"),
        ({"threshold": "many"}, "number"),
        ({"kind": "forecast"}, "Enter the forecast limit"),
        ({"clear_threshold": "20000"}, "recovery threshold must not be higher"),
        ({"series": "queue:cpu"}, "not one of"),
        ({"only_metric": "ready"}, "Enter a threshold for the second condition"),
        ({"only_metric": "cpu", "only_threshold": "1"}, "not available for the selected kind of subject"),
    ],
)
def test_invalid_rule_is_rejected(
    admin: Client, row: Cluster, overrides: dict[str, Any], message: str
) -> None:
    response = admin.post(f"{RULES_URL}new/", {**FORM, **overrides})
    assert response.status_code == 409
    assert message in response.content.decode()
    preview = admin.post(f"{RULES_URL}preview/", {**FORM, **overrides})
    assert message in preview.content.decode()
    assert not Rule.objects.filter(builtin=False).exists()


def test_preview_shows_how_many_subjects_match(admin: Client, row: Cluster) -> None:
    text = admin.post(f"{RULES_URL}preview/", FORM).content.decode()
    assert "More than 10,000 ready messages for 5 min" in text
    assert "Matches 1 of 3 subjects." in text
    assert "The condition is currently not met for any subject." in text
    text = admin.post(f"{RULES_URL}preview/", {**FORM, "scope": "*", "threshold": "-1"}).content.decode()
    assert "Matches 3 of 3 subjects." in text
    assert "The condition is currently met for 3 subjects." in text
    assert not Rule.objects.filter(builtin=False).exists()


def test_builtin_rules_round_trip_through_the_form(admin: Client, row: Cluster) -> None:
    """Saving an unchanged form must not mark the rule as edited."""
    from monitoring.alerts import builtin
    from monitoring.alerts.rules.defaults import BUILTIN_RULES

    for slug in BUILTIN_RULES:
        builtin_rule = get_builtin_rule(slug)
        form = RuleForm(instance=builtin_rule, current_cluster=row)
        initial = {name: form[name].value() for name in form.fields}
        form_data = {
            name: value for name, value in initial.items() if value is not None and value is not False
        }
        form_data |= {
            name: form.fields[name].prepare_value(initial[name])
            for name in ("window", "duration", "keep_firing", "labels")
        }
        response = admin.post(f"{RULES_URL}of/{slug}/save/", form_data)
        assert response.status_code == 302, (slug, response.content.decode()[-3000:])
        assert not builtin.is_edited(get_builtin_rule(slug)), slug
    assert not Event.objects.filter(kind="rules.changed").exists()


def test_disable_and_enable_rule(admin: Client, row: Cluster) -> None:
    create_node_down_alert(row)
    text = admin.get(f"{RULES_URL}of/node-down/toggle/").content.decode()
    assert "1 firing alert of this rule is resolved." in text
    admin.post(f"{RULES_URL}of/node-down/toggle/", {"enabled": "off"})
    assert not get_builtin_rule("node-down").enabled
    admin.post(f"{RULES_URL}of/node-down/toggle/", {"enabled": "on"})
    assert get_builtin_rule("node-down").enabled


def test_restore_rule_defaults(admin: Client, row: Cluster) -> None:
    fsync_rule = get_builtin_rule("fsync-slow")
    fsync_rule.threshold = 200
    fsync_rule.save()
    assert "Reset to defaults…" in admin.get(f"{RULES_URL}of/fsync-slow/").content.decode()
    admin.post(f"{RULES_URL}of/fsync-slow/restore/")
    assert get_builtin_rule("fsync-slow").threshold == 100


def test_deleting_needs_the_name_and_a_reason(admin: Client, row: Cluster) -> None:
    custom_rule = create_custom_rule()
    Alert.objects.create(
        rule=custom_rule, cluster=row, subject_kind="queue", subject="orders", severity="warning", text="x"
    )
    path = f"{RULES_URL}of/orders-pile-up/delete/"
    assert admin.post(path, {"typed": "wrong", "reason": "x"}).status_code == 409
    assert admin.post(path, {"typed": "orders-pile-up"}).status_code == 409
    assert Rule.objects.filter(slug="orders-pile-up").exists()
    assert admin.post(path, {"typed": "orders-pile-up", "reason": "no use"}).status_code == 302
    assert not Rule.objects.filter(slug="orders-pile-up").exists()
    assert not Alert.objects.exists()
    get_builtin_rule("node-down")
    assert (
        admin.post(f"{RULES_URL}of/node-down/delete/", {"typed": "node-down", "reason": "x"}).status_code
        == 409
    )


def test_deleting_requires_recent_authentication(admin: Client, row: Cluster, settings: Any) -> None:
    create_custom_rule()
    settings.MQ_PROOF_SECONDS = -1
    response = admin.post(f"{RULES_URL}of/orders-pile-up/delete/", {"typed": "orders-pile-up", "reason": "x"})
    assert "password" in response.content.decode()
    assert Rule.objects.filter(slug="orders-pile-up").exists()


def test_runbooks_are_pages(viewer: Client, row: Cluster) -> None:
    text = viewer.get("/runbooks/").content.decode()
    assert "/runbooks/no-quorum/" in text
    text = viewer.get("/runbooks/no-quorum/?cluster=local").content.decode()
    assert "Urgency" in text
    assert 'href="/runbooks/node-down/"' in text
    for path in ("/runbooks/nosuch/", "/runbooks/..%2f..%2fREADME/", "/runbooks/NO-QUORUM/"):
        assert viewer.get(path).status_code == 404, path


@pytest.mark.parametrize(
    ("text", "seconds"),
    [("90", 90), ("90 s", 90), ("5 min", 300), ("1 h 30 min", 5400), ("1.5h", 5400), ("2 d", 172_800)],
)
def test_durations_are_parsed_and_formatted(text: str, seconds: int) -> None:
    assert rule_fields.parse_duration(text) == seconds
    assert rule_fields.parse_duration(rule_fields.format_duration(seconds)) == seconds


def test_invalid_duration_is_rejected() -> None:
    for text in ("", "soon", "5 weeks", "-1", "5 min soon"):
        assert rule_fields.parse_duration(text) is None, text


def test_django_admin_is_read_only(admin: Client, row: Cluster) -> None:
    alert = create_node_down_alert(row)
    for model in (
        "rule", "alert", "silence", "maintenancewindow", "channel", "route", "notification",
    ):  # fmt: skip
        assert admin.get(f"/admin/monitoring/{model}/").status_code == 200, model
        assert admin.get(f"/admin/monitoring/{model}/add/").status_code == 403, model
    text = admin.get(f"/admin/monitoring/alert/{alert.pk}/change/").content.decode()
    assert "node2 is down." in text
    assert 'name="_save"' not in text


@pytest.mark.parametrize("series", ["queue:ready", "cluster:reachable"])
def test_the_preview_lists_when_the_rule_would_have_fired(admin: Client, row: Cluster, series: str) -> None:
    now = int(time.time())
    collector = ManualCollector(row)
    collector.run(
        now - 1800, now, lambda at: (queue("hello", ready=20_000 if at < now - 600 else 0),), every=10
    )
    collector.downsample(now)
    threshold = "10000" if series == "queue:ready" else "-1"
    form = {**FORM, "series": series, "scope": "*", "threshold": threshold}
    text = admin.post(f"{RULES_URL}preview/", form).content.decode()
    assert "The rule would have fired once" in text
    assert f'<span class="log-text">{"hello" if series == "queue:ready" else row.name}</span>' in text
