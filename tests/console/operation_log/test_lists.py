"""The operation list and the audit log: filters, exports and verification."""

from __future__ import annotations

import csv
import json
from collections.abc import Callable
from datetime import timedelta
from io import StringIO
from typing import Any

import pytest
from django.core.cache import caches
from django.db import connection
from django.test import Client
from django.urls import reverse
from django.utils import timezone

from brokers.models import Cluster, Operation
from mqconsole.accounts.models import User
from mqconsole.audit import chain
from mqconsole.audit.models import Event

pytestmark = pytest.mark.slow

OPERATIONS_URL = "/clusters/local/operations/"
AUDIT_URL = "/clusters/local/audit/"


@pytest.fixture(autouse=True)
def _clear_cache() -> None:
    caches["local"].clear()


@pytest.fixture
def create_operation(row: Cluster, create_user: Callable[[str], User]) -> Callable[..., Operation]:
    user = create_user("admin")

    def make(kind: str, target: str, state: str = "done", days: int = 0, **extra: Any) -> Operation:
        created = timezone.now() - timedelta(days=days)
        return Operation.objects.create(
            **{"cluster": row, "kind": kind, "target": target, "state": state, "created_by": user}
            | {"created": created, **extra}
        )

    return make


def body(response: Any) -> str:
    return b"".join(response.streaming_content).decode()


@pytest.mark.parametrize(
    ("query", "expected"),
    [
        ("", {"orders", "invoices", "nightly"}),
        ("?kind=purge", {"orders"}),
        ("?kind=nonsense", {"orders", "invoices", "nightly"}),
        ("?state=failed", {"invoices"}),
        ("?user=-", {"nightly"}),
        ("?user=the-admin", {"orders", "invoices"}),
        ("?q=audit+year", {"invoices"}),
        ("?q=inv*s", {"invoices"}),
        ("?q=voices*", set()),
        ("?q=nothing-like-it", set()),
    ],
)
def test_operations_are_filtered(
    create_operation: Callable[..., Operation], viewer: Client, query: str, expected: set[str]
) -> None:
    create_operation("purge", "orders")
    create_operation("failover", "invoices", "failed", reason="the audit of this year")
    create_operation("backup", "nightly", created_by=None)
    html = viewer.get(OPERATIONS_URL + query).content.decode()
    table = html.partition('id="event-rows"')[2].partition("</section>")[0]
    assert {name for name in ("orders", "invoices", "nightly") if f": {name}" in table} == expected
    assert ("Show all" in table) == (not expected)


def test_date_filters_cover_whole_days(create_operation: Callable[..., Operation], viewer: Client) -> None:
    create_operation("purge", "old", days=3)
    create_operation("purge", "new")
    today = timezone.now().date()
    targets = [
        row["target"]
        for row in csv.DictReader(StringIO(body(viewer.get(f"{OPERATIONS_URL}export.csv?since={today}"))))
    ]
    assert targets == ["new"]
    before = today - timedelta(days=1)
    assert "of new" not in viewer.get(f"{OPERATIONS_URL}?until={before}").content.decode()
    assert viewer.get(f"{OPERATIONS_URL}?since=9999-99-99").status_code == 200


def test_operations_are_exported(create_operation: Callable[..., Operation], viewer: Client) -> None:
    create_operation("purge", "orders", reason="=1+1", plan={"lines": ["3 messages go."], "warnings": []})
    rows = list(csv.DictReader(StringIO(body(viewer.get(OPERATIONS_URL + "export.csv")))))
    assert [(row["target"], row["reason"], row["plan"]) for row in rows] == [
        ("orders", "'=1+1", "3 messages go.")
    ]
    response = viewer.get(OPERATIONS_URL + "export.jsonl?kind=purge")
    assert "attachment" in response.headers["Content-Disposition"]
    assert [json.loads(line)["user"] for line in body(response).splitlines()] == ["the-admin"]


def test_audit_page_shows_an_intact_chain(row: Cluster, login_as: Callable[[str], Client]) -> None:
    client = login_as("admin")
    chain.append("users.signed-in", "ada.lovelace")
    html = client.get(AUDIT_URL).content.decode()
    assert "none changed or missing" in html
    assert "users: signed in" in html
    filtered_html = client.get(AUDIT_URL + "?kind=tokens").content.decode()
    assert "ada.lovelace" not in filtered_html.partition('id="audit-rows"')[2]


def test_audit_page_reports_a_deleted_event(row: Cluster, login_as: Callable[[str], Client]) -> None:
    client = login_as("admin")
    for name in ("ada", "grace", "barbara"):
        chain.append("users.signed-in", name)
    deleted = Event.objects.get(subject="grace")
    with connection.cursor() as cursor:
        cursor.execute("DELETE FROM audit_event WHERE seq = %s", [deleted.seq])
    assert client.post(reverse("audit-verify", args=("local",))).status_code == 302
    html = client.get(AUDIT_URL).content.decode()
    assert f"events {deleted.seq} to {deleted.seq} are missing" in html
    assert "none changed or missing" not in html


def test_long_chain_is_verified_on_request(
    row: Cluster, login_as: Callable[[str], Client], monkeypatch: pytest.MonkeyPatch
) -> None:
    client = login_as("admin")
    monkeypatch.setattr(chain, "MAX_AUTO_VERIFY_EVENTS", 0)
    chain.append("users.signed-in", "ada")
    assert "has not been verified" in client.get(AUDIT_URL).content.decode()
    client.post(reverse("audit-verify", args=("local",)))
    assert "none changed or missing" in client.get(AUDIT_URL).content.decode()


def test_audit_export_includes_digests(row: Cluster, login_as: Callable[[str], Client]) -> None:
    client = login_as("admin")
    event = chain.append("users.signed-in", "ada")
    lines = body(client.get(AUDIT_URL + "export.jsonl?q=ada")).splitlines()
    assert [json.loads(line)["digest"] for line in lines] == [event.digest]
    assert event.digest in body(client.get(AUDIT_URL + "export.csv"))
