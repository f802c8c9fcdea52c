"""Retention settings: defaults, bounds, confirmation, and deletion of expired data."""

from __future__ import annotations

from collections.abc import Callable
from datetime import timedelta

import pytest
from django.test import Client
from django.urls import reverse
from django.utils import timezone

from brokers.features.retention.operations import RULES, retention_period, retention_periods, save_retention
from brokers.models import Cluster, Event, Operation
from monitoring.tasks import delete_expired_records
from mqconsole.audit.models import Event as AuditEvent
from tests.console.fakes.cluster import FakeCluster

SET_URL = "/clusters/local/settings/retention/set/"


@pytest.fixture
def admin(row: Cluster, fake: FakeCluster, login_as: Callable[[str], Client]) -> Client:
    """Return a client for an admin who has just signed in."""
    return login_as("admin")


def extract_plan_token(html: str) -> str:
    return html.partition('name="fingerprint" value="')[2].partition('"')[0]


@pytest.mark.django_db
def test_unset_retention_uses_the_default() -> None:
    assert retention_period("samples_1s") == timedelta(hours=1)
    assert retention_periods() == {kind: rule.default for kind, rule in RULES.items()}
    with pytest.raises(KeyError):
        retention_period("dreams")


@pytest.mark.django_db
@pytest.mark.parametrize(
    ("kind", "duration"),
    [
        ("samples_1s", timedelta(minutes=9)),
        ("samples_1s", timedelta(hours=7)),
        ("events", timedelta(days=3661)),
        ("samples_10s", timedelta(days=13, hours=25)),
        # a coarser resolution with a shorter retention than a finer one
        ("samples_10m", timedelta(days=8)),
    ],
)
def test_retention_outside_the_bounds_is_rejected(kind: str, duration: timedelta) -> None:
    with pytest.raises(ValueError, match="kept|between"):
        save_retention({kind: duration})
    assert retention_period(kind) == RULES[kind].default


@pytest.mark.parametrize("kind", RULES)
def test_every_period_is_read_in_its_unit(admin: Client, kind: str) -> None:
    form = {kind: str(RULES[kind].default // timedelta(hours=1)), f"{kind}-unit": "hours", "dry_run": "1"}
    assert "Nothing will change." in admin.post(SET_URL, form).content.decode()


def test_longer_retention_needs_no_typed_confirmation(admin: Client) -> None:
    form = {"samples_1s": "2", "samples_1s-unit": "hours"}
    plan = admin.post(SET_URL, {**form, "dry_run": "1"}).content.decode()
    assert "1 h → 2 h" in plan
    assert "data-confirm-text" not in plan
    assert admin.post(SET_URL, {**form, "fingerprint": extract_plan_token(plan)}).status_code == 302
    assert retention_period("samples_1s") == timedelta(hours=2)
    assert "2 h" in admin.get(reverse("settings-retention", args=("local",))).content.decode()
    assert AuditEvent.objects.filter(subject__startswith="set-retention").exists()


def test_shorter_retention_requires_typed_confirmation_and_a_reason(admin: Client, row: Cluster) -> None:
    now = timezone.now()
    for age in (5, 50):
        started = now - timedelta(days=age)
        Event.objects.create(cluster=row, severity="info", subject=str(age), text="x", started=started)
    form = {"events": "30", "events-unit": "days"}
    plan = admin.post(SET_URL, {**form, "dry_run": "1"}).content.decode()
    assert "Resolved problems: data older than 30 d will be permanently deleted" in plan
    form_data = {**form, "fingerprint": extract_plan_token(plan)}
    for incomplete in ({}, {"typed": "delete"}, {"typed": "drop", "reason": "full"}):
        assert admin.post(SET_URL, {**form_data, **incomplete}).status_code == 409
    assert retention_period("events") == timedelta(days=90)
    delete_expired_records()
    assert Event.objects.count() == 2
    assert (
        admin.post(SET_URL, {**form_data, "typed": "delete", "reason": "the disk is full"}).status_code == 302
    )
    assert Operation.objects.get().reason == "the disk is full"
    delete_expired_records()
    assert Event.objects.get().subject == "5"


def test_change_requires_a_current_plan(admin: Client) -> None:
    form = {"samples_1s": "2", "samples_1s-unit": "hours"}
    assert "confirm again" in admin.post(SET_URL, form).content.decode()
    plan = admin.post(SET_URL, {**form, "dry_run": "1"}).content.decode()
    save_retention({"samples_1s": timedelta(hours=3)})
    assert admin.post(SET_URL, {**form, "fingerprint": extract_plan_token(plan)}).status_code == 409
    assert retention_period("samples_1s") == timedelta(hours=3)
    assert not Operation.objects.exists()


@pytest.mark.parametrize(
    "form", [{"events": "x", "events-unit": "days"}, {"events": "3", "events-unit": "moons"}]
)
def test_invalid_retention_form_is_rejected(admin: Client, form: dict[str, str]) -> None:
    assert admin.post(SET_URL, form).status_code == 409
    assert not Operation.objects.exists()
