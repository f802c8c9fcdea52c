"""The console shows the data of refused clients only to users who may read it, and stores none of it."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import replace

import pytest
from django.test import Client

from brokers.embedded.engine.control.rows import RefusedData
from brokers.models import Cluster, Event, MaskingRule
from brokers.text.client_data import PLACEHOLDER, ROUTING_KEY, ClientData
from brokers.text.translatable import gettext
from monitoring.models import Alert
from mqconsole.audit.models import Event as AuditEvent
from tests.console.alert_factories import create_lagging_alert
from tests.console.alerts.test_refusals import refusal
from tests.console.fakes.cluster import FakeCluster

URL = "/clusters/local"
DATA = (
    ClientData("users.carol@example.org", ROUTING_KEY),
    ClientData("bob-1", "user_id"),
    ClientData("52,49,49"),
    ClientData("orders.created", ROUTING_KEY),
)


@pytest.mark.parametrize(("role", "visible"), [("observer", ()), ("viewer", DATA[3:]), ("admin", DATA)])
def test_data_is_shown_by_permission_and_masking_rules(
    row: Cluster,
    fake: FakeCluster,
    login_as: Callable[[str], Client],
    role: str,
    visible: tuple[ClientData, ...],
) -> None:
    MaskingRule.objects.create(kind="pattern", value="email")
    MaskingRule.objects.create(kind="header", value="user-id")
    fake.clients().refusals.append(RefusedData(replace(refusal("logs"), text=PLACEHOLDER), DATA))
    response = login_as(role).get(f"{URL}/connections/refusals/")
    assert response.status_code == (200 if visible else 403)
    assert tuple(item for item in DATA if item.value in response.text) == visible
    assert AuditEvent.objects.filter(kind="messages.viewed").exists() == bool(visible)


def test_texts_that_the_previous_release_stored_are_redacted(row: Cluster, operator: Client) -> None:
    error = "406 PRECONDITION_FAILED - user_id property set to 'bob-1' but authenticated user was 'shop'"
    text = gettext("The broker refused {who}: {error}.").format(who="shop", error=error)
    Event.objects.create(cluster=row, severity="warning", text=text)
    alert = create_lagging_alert(row, "orders")
    Alert.objects.update(text=text)
    alert.changes.create(state="firing", text=text)
    pages = [operator.get(f"{URL}/{path}/").text for path in ("events", f"alerts/of/{alert.pk}")]
    for shown in (*pages, Event.objects.get().text, Alert.objects.get().text):
        assert "but authenticated user was" in shown
        assert "bob-1" not in shown
