"""API tokens: creation, scopes, expiry and revocation, and the API's behavior with them."""

from __future__ import annotations

import json
import re
from collections.abc import Callable
from datetime import timedelta
from typing import Any

import pytest
from django.core.cache import caches
from django.test import Client
from django.urls import reverse
from django.utils import timezone

from brokers.models import Archive, Cluster, Operation
from mqconsole.accounts.models import ApiToken, User
from mqconsole.api import urls
from mqconsole.api.schema import openapi_schema
from mqconsole.audit.models import Event
from tests.console.fakes.cluster import FakeCluster, queue
from tests.console.fakes.dead_letters import FakeDeadLetters, make_dead_letter

PASSWORD = "a long password"
OPERATIONS_URL = "/api/v1/clusters/local/operations"
FAILOVER = {"type": "failover", "params": {"vhost": "/", "name": "hello"}, "reason": "because"}
DISCARD = {"type": "discard", "params": {"vhost": "/", "name": "orders.dead"}}


class ApiClient:
    """An API client with its own token."""

    def __init__(self, owner: User, scope: str, **changes: Any) -> None:
        self.token, self.key = ApiToken.issue(owner, "deploy", scope, timezone.now() + timedelta(days=1))
        ApiToken.objects.filter(pk=self.token.pk).update(**changes)
        self._client = Client(enforce_csrf_checks=True, headers={"Authorization": f"Bearer {self.key}"})

    def get(self, path: str) -> Any:
        return self._client.get(path)

    def post(self, path: str, data: object) -> Any:
        return self._client.post(path, json.dumps(data), content_type="application/json")


@pytest.fixture(autouse=True)
def _clear_cache() -> None:
    caches["local"].clear()


@pytest.fixture
def api(row: Cluster, create_user: Callable[[str], User]) -> Callable[..., ApiClient]:
    def make(scope: str = "read", role: str = "admin", **changes: Any) -> ApiClient:
        owner = User.objects.filter(username=f"the-{role}").first() or create_user(role)
        return ApiClient(owner, scope, **changes)

    return make


def test_key_is_shown_once_and_stored_as_a_hash(row: Cluster, login_as: Callable[[str], Client]) -> None:
    client = login_as("operator")
    page = client.post(reverse("tokens"), {"name": "deploy", "scope": "operate", "days": 30}).content.decode()
    token = ApiToken.objects.get()
    key = page.partition('id="token-key">')[2].partition("<")[0]
    assert ApiToken.hash_key(key) == token.digest
    assert len(key) == len("mqc_") + 43  # 256 bits
    assert key not in client.get(reverse("tokens")).content.decode()
    stored = [str(getattr(token, field.name)) for field in ApiToken._meta.fields]
    assert key not in stored + [event.details for event in Event.objects.all()]


def test_token_scope_cannot_exceed_the_owners_role(row: Cluster, login_as: Callable[[str], Client]) -> None:
    client = login_as("viewer")
    for scope in ("operate", "admin"):
        assert client.post(reverse("tokens"), {"name": "x", "scope": scope, "days": 1}).status_code == 409
    assert not ApiToken.objects.exists()


def test_other_users_tokens_are_inaccessible(
    api: Callable[..., ApiClient], login_as: Callable[[str], Client]
) -> None:
    other = api("admin")
    client = login_as("viewer")
    assert client.post(reverse("token-revoke", args=(other.token.pk,))).status_code == 404
    assert b"deploy" not in client.get(reverse("tokens")).content


@pytest.mark.parametrize(
    ("role", "scope", "read_status", "write_status"),
    [
        ("viewer", "read", 200, 403),
        ("viewer", "admin", 200, 403),  # the owner has since lost a role
        ("operator", "read", 200, 403),
        ("operator", "operate", 200, 201),
        ("admin", "operate", 200, 201),
        ("admin", "read", 200, 403),
        ("", "operate", 403, 403),
    ],
)
def test_access_is_limited_by_both_scope_and_owner(
    api: Callable[..., ApiClient],
    fake: FakeCluster,
    role: str,
    scope: str,
    read_status: int,
    write_status: int,
) -> None:
    api_client = api(scope, role)
    assert api_client.get("/api/v1/clusters/local/queues").status_code == read_status
    assert api_client.post(OPERATIONS_URL, FAILOVER).status_code == write_status
    assert len(fake.transfers) == (write_status == 201)


@pytest.mark.parametrize("changes", [{"revoked": timezone.now()}, {"expires": timezone.now()}])
def test_revoked_or_expired_token_is_rejected(api: Callable[..., ApiClient], changes: dict[str, Any]) -> None:
    assert api("read", **changes).get("/api/v1/clusters").status_code == 401


def test_token_of_a_disabled_owner_is_rejected(api: Callable[..., ApiClient]) -> None:
    api_client = api("read")
    User.objects.update(is_active=False)
    assert api_client.get("/api/v1/clusters").status_code == 401


@pytest.mark.parametrize("header", ["", "Bearer", "Bearer mqc_x", "Basic YTpi", "Bearer " + "a" * 100_000])
def test_invalid_authorization_header_is_rejected(row: Cluster, header: str) -> None:
    response = Client().get("/api/v1/clusters", headers={"Authorization": header} if header else {})
    assert response.status_code == 401
    assert response.headers["WWW-Authenticate"].startswith("Bearer")
    assert response.json()["error"]["code"] == "invalid-token"


def test_token_can_be_limited_to_one_cluster(api: Callable[..., ApiClient]) -> None:
    other = Cluster.objects.create(slug="other", name="other")
    api_client = api("read", all_clusters=False)
    api_client.token.clusters.set([other])
    assert [c["slug"] for c in api_client.get("/api/v1/clusters").json()["clusters"]] == ["other"]
    assert api_client.get("/api/v1/clusters/local/queues").status_code == 404
    other.delete()
    assert api_client.get("/api/v1/clusters").json()["clusters"] == []
    assert api_client.get("/api/v1/clusters/local/queues").status_code == 404


def test_token_use_is_recorded(api: Callable[..., ApiClient]) -> None:
    api_client = api("operate")
    api_client.get("/api/v1/clusters")
    api_client.token.refresh_from_db()
    assert api_client.token.last_used is not None
    assert api_client.token.last_address == "127.0.0.1"
    api_client.post(OPERATIONS_URL, FAILOVER)
    operation = Operation.objects.get()
    assert operation.reason == "because"
    assert operation.created_by == api_client.token.owner
    event = Event.objects.filter(operation=operation.pk).first()
    assert event is not None
    assert event.token.startswith("deploy (mqc_")


def test_read_endpoints(api: Callable[..., ApiClient], fake: FakeCluster) -> None:
    api_client = api("read")
    queues = api_client.get("/api/v1/clusters/local/queues?limit=1&offset=1").json()
    assert queues["total"] == 3
    assert [q["name"] for q in queues["queues"]] == ["orders"]
    assert api_client.get("/api/v1/clusters/local/queues/~2F/hello").json()["leader"] == "node1"
    assert api_client.get("/api/v1/clusters/local/queues/~2F/none").status_code == 404
    assert api_client.get("/api/v1/clusters/local/queues?limit=-1").status_code == 400
    gap = {"start": 1.0, "end": None, "reason": "lag", "queue": ["/", "orders"]}
    Archive.objects.create(cluster=Cluster.objects.get(slug="local"), name="archive", gaps=[gap])
    assert api_client.get("/api/v1/clusters/local/archives").json()["archives"][0]["gaps"] == [gap]
    assert len(api_client.get("/api/v1/clusters/local/nodes").json()["nodes"]) == 3
    assert api_client.get("/api/v1/clusters/local").json()["nodes_running"] == 3
    fake.unavailable_reason = "no node responded"
    assert api_client.get("/api/v1/clusters/local/nodes").status_code == 503


def test_a_dry_run_does_nothing(api: Callable[..., ApiClient], fake: FakeCluster) -> None:
    api_client = api("operate")
    response = api_client.post(OPERATIONS_URL, FAILOVER | {"dry_run": True})
    assert response.status_code == 200
    assert "Leadership will move" in response.json()["plan"]["lines"][0]
    assert fake.transfers == []
    assert not Operation.objects.exists()


def test_operations_are_started_read_and_canceled(api: Callable[..., ApiClient], fake: FakeCluster) -> None:
    api_client = api("operate")
    created = api_client.post(OPERATIONS_URL, FAILOVER)
    assert created.status_code == 201
    assert created.json()["state"] == "done"
    path = f"{OPERATIONS_URL}/{created.json()['id']}"
    assert api_client.get(path).json() == created.json()
    assert api_client.post(f"{path}/control", {"action": "cancel"}).status_code == 409
    background = Operation.objects.create(
        kind="replay", cluster=Cluster.objects.get(), target="x", state="confirmed", params={}
    )
    assert (
        api_client.post(f"{OPERATIONS_URL}/{background.pk}/control", {"action": "cancel"}).json()["state"]
        == "cancelled"
    )
    assert len(api_client.get(f"{OPERATIONS_URL}?state=cancelled").json()["operations"]) == 1


def test_destructive_operation_requires_reauthentication(
    api: Callable[..., ApiClient], fake: FakeCluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(
        fake, "dead_letters", lambda: FakeDeadLetters(make_dead_letter(1), make_dead_letter(2))
    )
    monkeypatch.setattr(fake, "signal_unsupported_reason", lambda node, fault: None)
    fake.put(queue("orders.dead", ready=2))
    assert api("operate").post(OPERATIONS_URL, DISCARD).json()["error"]["code"] == "insufficient-scope"
    api_client = api("admin")
    assert api_client.post(OPERATIONS_URL, DISCARD).json()["error"]["code"] == "reauthentication-required"
    assert api_client.post("/api/v1/reauthenticate", {"password": "wrong"}).status_code == 403
    assert api_client.post(OPERATIONS_URL, DISCARD).json()["error"]["code"] == "reauthentication-required"
    assert api_client.post("/api/v1/reauthenticate", {"password": PASSWORD}).status_code == 200
    assert api_client.post(OPERATIONS_URL, DISCARD).status_code == 201
    ApiToken.objects.update(reauthenticated=timezone.now() - timedelta(minutes=6))
    assert api_client.post(OPERATIONS_URL, DISCARD).json()["error"]["code"] == "reauthentication-required"
    drill = {"type": "drill", "params": {"fault": "kill", "vhost": "/", "name": "hello"}}
    assert api_client.post(OPERATIONS_URL, drill).json()["error"]["code"] == "reauthentication-required"
    redrive = {"type": "redrive", "params": {"vhost": "/", "name": "orders.dead"}}
    assert api_client.post(OPERATIONS_URL, redrive).json()["error"]["code"] == "reauthentication-required"


@pytest.mark.parametrize(
    "data",
    [
        {}, {"type": "nothing"}, {"type": []}, {"type": "failover"}, {"type": "failover", "params": []},
        {"type": "failover", "params": {"vhost": "/", "name": 3}},
        {"type": "failover", "params": {"vhost": "/", "name": "x" * 300}},
        {"type": "failover", "params": {"vhost": "/", "name": "hello", "evil": 1}},
        FAILOVER | {"reason": 3}, FAILOVER | {"reason": "x" * 301}, FAILOVER | {"rate": -1},
        FAILOVER | {"dry_run": "no"}, {"type": "replay", "params": {"vhost": "/", "name": "hello", "first": -1}},
        {"type": "discard", "params": {"vhost": "/", "name": "hello", "positions": ["1"]}},
        {"type": "set-retention", "params": {"events": 2**63}},
    ],
)  # fmt: skip
def test_invalid_input_returns_422(api: Callable[..., ApiClient], data: dict[str, Any]) -> None:
    response = api("operate").post(OPERATIONS_URL, data)
    assert response.status_code == 422
    assert response.json()["error"]["message"]


def test_invalid_json_body_is_rejected(api: Callable[..., ApiClient]) -> None:
    api_client = api("operate")
    for body, content_type, status in (
        (b"{", "application/json", 400),
        (b'{"params": {"a": 1e999}}', "application/json", 400),
        (rb'{"params": {"\ud800": 1}}', "application/json", 400),
        (b'{"params":' * 300 + b"1" + b"}" * 300, "application/json", 400),
        (b"[]", "application/json", 400),
        (b"[" * 100_000, "application/json", 400),
        (b'"' + b"x" * 300_000 + b'"', "application/json", 413),
        (b"a=b", "application/x-www-form-urlencoded", 415),
    ):
        assert api_client._client.post(OPERATIONS_URL, body, content_type=content_type).status_code == status


def test_requests_are_rate_limited(api: Callable[..., ApiClient], settings: Any) -> None:
    settings.MQ_API_RATE = 5
    settings.API_FAILURES_PER_MINUTE = 3
    api_client = api("read")
    codes = [api_client.get("/api/v1/clusters").status_code for _ in range(20)]
    assert codes[:5] == [200] * 5
    assert 429 in codes
    bad = [
        Client().get("/api/v1/clusters", headers={"Authorization": "Bearer mqc_guess"}).status_code
        for _ in range(20)
    ]
    assert bad[0] == 401
    assert 429 in bad


@pytest.mark.slow
def test_openapi_schema_covers_every_url(row: Cluster) -> None:
    paths = {"/" + re.sub(r"<\w+:(\w+)>", r"{\1}", str(entry.pattern)) for entry in urls.urlpatterns}
    assert set(openapi_schema()["paths"]) == paths - {"/{rest}", "/openapi.json"}


@pytest.mark.parametrize(
    "path", ["clusters/local/queue", "clusters/local/operations/-1", "clusters/%F0%9F/nodes"]
)
def test_unknown_api_url_returns_a_json_404(api: Callable[..., ApiClient], path: str) -> None:
    for response in (api("read").get(f"/api/v1/{path}"), api("admin").post(f"/api/v1/{path}", {})):
        assert response.status_code == 404
        assert response.json()["error"]["code"] == "not-found"
    assert Client().get(f"/api/v1/{path}").status_code == 401
