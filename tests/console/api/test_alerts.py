"""The alert and silence API, and the access that each token scope grants."""

from __future__ import annotations

from collections.abc import Callable
from datetime import timedelta
from typing import Any

import pytest
from django.core.cache import caches
from django.utils import timezone

from brokers.models import Cluster
from monitoring.models import Alert, Silence
from mqconsole.accounts.models import User
from tests.console.accounts.test_tokens import ApiClient
from tests.console.alert_factories import create_lagging_alert, create_node_down_alert

API_URL = "/api/v1/clusters/local"


@pytest.fixture(autouse=True)
def _clear_cache() -> None:
    caches["local"].clear()


@pytest.fixture
def api(row: Cluster, create_user: Callable[[str], User]) -> Callable[..., ApiClient]:
    """Return a factory for API clients with the given token scope and owner role."""

    def make(scope: str, role: str = "operator") -> ApiClient:
        owner = User.objects.filter(username=f"the-{role}").first() or create_user(role)
        return ApiClient(owner, scope)

    return make


def _ends(days: float = 0.1) -> str:
    return (timezone.now() + timedelta(days=days)).isoformat()


def test_alerts_are_listed_and_filtered(api: Callable[..., ApiClient], row: Cluster) -> None:
    first = create_node_down_alert(row)
    second = create_lagging_alert(row, "orders", cause=first)
    resolved = create_node_down_alert(row, node="node3", state=Alert.State.RESOLVED, resolved=timezone.now())
    reader = api("read")

    def ids(query: str = "") -> list[int]:
        return [item["id"] for item in reader.get(f"{API_URL}/alerts{query}").json()["alerts"]]

    assert ids() == [second.pk, first.pk]
    assert ids("?state=any") == [resolved.pk, second.pk, first.pk]
    assert ids("?state=resolved") == [resolved.pk]
    assert ids("?severity=warning") == [second.pk]
    assert ids("?rule=node-down") == [first.pk]
    assert ids(f"?state=any&limit=1&before={resolved.pk}") == [second.pk]
    for invalid in ("state=loud", "severity=x", "before=x", "limit=5000"):
        assert reader.get(f"{API_URL}/alerts?{invalid}").status_code == 400, invalid
    detail = reader.get(f"{API_URL}/alerts/{second.pk}").json()
    assert detail["subject"] == "orders"
    assert detail["cause"] == first.pk
    assert [change["state"] for change in detail["changes"]] == ["firing"]
    assert reader.get(f"{API_URL}/alerts/99999").status_code == 404


def test_alert_of_another_cluster_returns_404(api: Callable[..., ApiClient], row: Cluster) -> None:
    other_alert = create_node_down_alert(Cluster.objects.create(slug="other", name="Other"))
    assert api("read").get(f"{API_URL}/alerts/{other_alert.pk}").status_code == 404


def test_acknowledge_and_unacknowledge(api: Callable[..., ApiClient], row: Cluster) -> None:
    path = f"{API_URL}/alerts/{create_node_down_alert(row).pk}"
    assert api("read").post(f"{path}/acknowledge", {}).status_code == 403
    client = api("operate")
    response = client.post(f"{path}/acknowledge", {"note": "restarting it"})
    assert response.status_code == 200
    assert response.json()["state"] == "acknowledged"
    assert response.json()["acknowledged_by"] == "the-operator"
    assert client.post(f"{path}/acknowledge", {}).status_code == 409
    assert client.post(f"{path}/acknowledge", {"note": 1}).status_code == 422
    assert client.post(f"{path}/unacknowledge", {}).json()["state"] == "firing"
    assert client.post(f"{path}/unacknowledge", {}).status_code == 409


def test_create_list_and_end_silence(api: Callable[..., ApiClient], row: Cluster) -> None:
    create_node_down_alert(row)
    client = api("operate")
    body: dict[str, Any] = {
        "reason": "moving",
        "ends": _ends(),
        "rule": "node-down",
        "subject": "node*",
        "labels": {"team": "x"},
    }
    assert api("read").post(f"{API_URL}/silences", body).status_code == 403
    for invalid in (
        {"reason": " "}, {"ends": "soon"}, {"ends": "2026-11-24T10:00:00"}, {"ends": _ends(-1)},
        {"ends": _ends(1000)}, {"ends": "9999-99-99T00:00:00Z"}, {"rule": "nosuch"}, {"rule": 3},
        {"subject_type": "x"}, {"subject_type": ["queue"]}, {"subject": 1},
        {"labels": ["a"]}, {"labels": {"a": 1}},
        {"rule": "a\udcff"}, {"reason": "a\udcff"}, {"subject": "a\udcff"}, {"labels": {"a": "\udcff"}},
    ):  # fmt: skip
        assert client.post(f"{API_URL}/silences", {**body, **invalid}).status_code == 422, invalid
    created = client.post(f"{API_URL}/silences", body)
    assert created.status_code == 201
    assert created.json()["created_by"] == "the-operator"
    listed = api("read").get(f"{API_URL}/silences").json()["silences"]
    assert [item["id"] for item in listed] == [created.json()["id"]]
    end = f"{API_URL}/silences/{created.json()['id']}/end"
    assert api("read").post(end, {}).status_code == 403
    assert client.post(end, {}).json() == {"ended": True}
    assert api("read").get(f"{API_URL}/silences").json()["silences"] == []


def test_token_cannot_end_silence_for_all_clusters(api: Callable[..., ApiClient], row: Cluster) -> None:
    global_silence = Silence.objects.create(reason="x", ends=timezone.now() + timedelta(hours=1))
    assert api("read").get(f"{API_URL}/silences").json()["silences"][0]["all_clusters"] is True
    assert api("operate").post(f"{API_URL}/silences/{global_silence.pk}/end", {}).status_code == 404
