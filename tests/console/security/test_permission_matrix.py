"""Security tests: unauthorized access to every URL, with every role and method. GET never changes state.

The URLs come from the URL configuration. A view without ``permission_required`` fails these tests until its
access level is added to ``URLS_BY_ACCESS``.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Any, Final

import pytest
from channels.testing import WebsocketCommunicator
from django.contrib.auth.models import Group
from django.http import HttpResponseForbidden
from django.test import Client
from django.urls import URLPattern

from brokers.framework.permissions.authorization import MANAGE, OPERATE
from brokers.framework.ui.base import PageView
from brokers.models import Cluster, Operation
from monitoring.alerts.views.active import CHANGE_RULES
from mqconsole.accounts.models import ApiToken, User
from mqconsole.accounts.roles import HANDLE_ALERTS
from mqconsole.asgi import application
from tests.console.fakes.cluster import FakeCluster
from tests.timeouts import WAIT_TIMEOUT_S
from tests.url_patterns import path_of, patterns, permissions_of

pytestmark = pytest.mark.slow

ROLES: Final = ("", "observer", "viewer", "operator", "admin")
METHODS: Final = ("get", "post", "put", "patch", "delete")

PUBLIC: Final = "open to anybody"
TOKEN: Final = "an API token"
TOKEN_OR_LOCAL: Final = "an API token, or being near"
REMOTE_ADDRESS: Final = "192.0.2.9"
SIGNED_IN: Final = "anybody who is signed in"
OBSERVER_ACCESS: Final = "observer"
VIEWER_ACCESS: Final = "viewer"
OPERATOR_ACCESS: Final = "operator"
ADMIN_ACCESS: Final = "admin"

URLS_BY_ACCESS: Final = {
    PUBLIC: {
        "login", "account_login", "mfa_authenticate", "password-reset-confirm", "healthz", "readyz", "preferences",
        "openid_connect_login", "openid_connect_callback", "socialaccount_login_cancelled", "account_inactive",
    },
    SIGNED_IN: {
        "profile", "logout", "account_reauthenticate", "password-change", "tokens", "token-revoke",
        "mfa_index", "rest-api-docs",
        "mfa_reauthenticate", "mfa_activate_totp", "mfa_deactivate_totp", "mfa_view_recovery_codes",
        "mfa_generate_recovery_codes", "mfa_download_recovery_codes", "mfa_list_webauthn", "mfa_add_webauthn",
        "mfa_edit_webauthn", "mfa_remove_webauthn", "mfa_reauthenticate_webauthn",
    },
    TOKEN_OR_LOCAL: {"metrics", "metrics-per-object", "metrics-detailed"},
}  # fmt: skip
"""URL names whose views have no ``permission_required``."""

VIEWER_FORMS: Final[set[str]] = {"saved-views"}
"""URL names that accept forms from viewers. All other forms require an operator."""

URL_ARGUMENTS: Final[dict[str, Any]] = {
    "cluster": "local", "vhost": "/", "name": "hello", "uidb64": "MQ", "token": "x-y", "kind": "webhook",
}  # fmt: skip


def _required_access(name: str, pattern: URLPattern) -> str:
    if name.startswith("api-"):
        return TOKEN
    view = getattr(pattern.callback, "view_class", None)
    if required := permissions_of(view):
        if required & {MANAGE, CHANGE_RULES}:
            return ADMIN_ACCESS
        if required & {OPERATE, HANDLE_ALERTS}:
            return OPERATOR_ACCESS
        return VIEWER_ACCESS if "brokers.read_messages" in required else OBSERVER_ACCESS
    matches = [access for access, names in URLS_BY_ACCESS.items() if name in names]
    assert matches, f"The view of URL {name} requires no permission. Add its access level to URLS_BY_ACCESS."
    return matches[0]


URLS: Final = [(str(p.name), path_of(p, names, URL_ARGUMENTS), p) for p, names in patterns()]


def test_every_url_declares_its_access_level() -> None:
    for name, path, pattern in URLS:
        access = _required_access(name, pattern)
        view = getattr(pattern.callback, "view_class", None)
        if access in (OBSERVER_ACCESS, VIEWER_ACCESS) and view is not None and name not in VIEWER_FORMS:
            write_methods = {"post", "put", "patch", "delete"} & set(view.http_method_names)
            assert not any(hasattr(view, method) for method in write_methods), (
                f"{path}: viewers must not be able to submit this form"
            )
    assert len(URLS) > 40


@pytest.mark.parametrize("method", METHODS)
def test_anonymous_users_must_sign_in(row: Cluster, method: str) -> None:
    for name, path, pattern in URLS:
        response = getattr(Client(), method)(path)
        match _required_access(name, pattern):
            case "open to anybody":
                assert response.status_code != 403, path
            case "an API token":
                assert response.status_code in (401, 405), path
            case "an API token, or being near":
                response = getattr(Client(REMOTE_ADDR=REMOTE_ADDRESS), method)(path)
                assert response.status_code in (401, 405), path
            case _:
                assert response.status_code in (302, 405), (path, method)
                assert response.status_code == 405 or response.headers["Location"].startswith("/login/"), path


@pytest.mark.parametrize("role", ROLES)
def test_each_role_gets_exactly_its_access(
    row: Cluster,
    fake: FakeCluster,
    login_as: Callable[[str], Client],
    role: str,
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    # Hundreds of requests are denied, and rendering the 403 page would dominate the test's run time.
    monkeypatch.setattr("django.conf.urls.handler403", lambda request, exception: HttpResponseForbidden())
    allowed = {
        "": {PUBLIC, SIGNED_IN},
        "observer": {PUBLIC, SIGNED_IN, OBSERVER_ACCESS},
        "viewer": {PUBLIC, SIGNED_IN, OBSERVER_ACCESS, VIEWER_ACCESS},
        "operator": {PUBLIC, SIGNED_IN, OBSERVER_ACCESS, VIEWER_ACCESS, OPERATOR_ACCESS},
        "admin": {PUBLIC, SIGNED_IN, OBSERVER_ACCESS, VIEWER_ACCESS, OPERATOR_ACCESS, ADMIN_ACCESS},
    }[role]
    client = login_as(role)
    client.raise_request_exception = False
    user = User.objects.get()
    for name, path, pattern in URLS:
        access = _required_access(name, pattern)
        if access in (TOKEN, TOKEN_OR_LOCAL, PUBLIC) or name in ("logout", "home"):
            continue
        # The anonymous test covers all methods. Only the methods that a view implements matter here.
        view = getattr(pattern.callback, "view_class", None)
        for method in (candidate for candidate in METHODS if view is None or hasattr(view, candidate)):
            if not client.session.get("_auth_user_id"):
                client.force_login(user)
            status = getattr(client, method)(path).status_code
            assert status != 500, (method, path)
            if access in allowed:
                assert status != 403 or "recovery_codes" in name, (role, method, path)
            else:
                assert status in (403, 405), (role, method, path, status)


def test_api_urls_reject_session_authentication(login_as: Callable[[str], Client], row: Cluster) -> None:
    client = login_as("admin")
    for name, path, pattern in URLS:
        if _required_access(name, pattern) in (TOKEN, TOKEN_OR_LOCAL):
            for method in METHODS:
                response = getattr(client, method)(path, REMOTE_ADDR=REMOTE_ADDRESS)
                assert response.status_code in (401, 405), (method, path)


def test_get_requests_change_nothing(
    row: Cluster, fake: FakeCluster, login_as: Callable[[str], Client]
) -> None:
    client = login_as("admin")
    before = _snapshot_state(fake)
    for _, path, _ in URLS:
        client.get(f"{path}?command=cancel&confirm=1&typed=hello&fingerprint=node1-3&plan=1")
    for path in ("/admin/", "/admin/accounts/user/", f"/admin/accounts/user/{User.objects.get().pk}/delete/"):
        client.get(path + "?action=disable")
    assert client.get("/").status_code == 302
    assert client.get("/").headers["Location"].startswith("/clusters/")  # still signed in
    assert _snapshot_state(fake) == before


def _snapshot_state(fake: FakeCluster) -> object:
    return (
        list(Operation.objects.values_list("pk", "state", "kind").exclude(kind="export")),
        list(User.objects.values_list("pk", "password", "is_active", "session_salt")),
        list(Group.objects.values_list("pk", "name")),
        list(ApiToken.objects.values_list("pk", "revoked")),
        list(fake.transfers),
        sorted(fake.queues),
        {n: (node.state, node.pid) for n, node in fake.nodes.items()},
    )


def test_forms_without_csrf_token_are_rejected(row: Cluster, create_user: Callable[[str], User]) -> None:
    client = Client(enforce_csrf_checks=True)
    client.force_login(create_user("admin"))
    for name, path, pattern in URLS:
        if _required_access(name, pattern) != TOKEN:
            for header in ({}, {"HX-Request": "true"}):
                status = client.post(path, {"a": "b"}, headers=header).status_code
                assert status in (403, 405), (path, status)
    for path in ("/admin/accounts/user/add/", "/admin/accounts/user/", "/admin/brokers/cluster/add/"):
        assert client.post(path, {"a": "b"}).status_code == 403, path


ADMIN_URLS: Final = (
    "/admin/",
    "/admin/accounts/user/",
    "/admin/accounts/user/add/",
    "/admin/accounts/apitoken/",
    "/admin/auth/group/",
    "/admin/brokers/brokeruser/",
    "/admin/brokers/brokeruser/add/",
    "/admin/brokers/cluster/",
    "/admin/brokers/messageschema/",
    "/admin/brokers/operation/",
)


@pytest.mark.parametrize("role", ["", "viewer", "operator"])
@pytest.mark.parametrize("method", ["get", "post"])
def test_django_admin_denies_other_roles_for_every_method(
    row: Cluster, login_as: Callable[[str], Client], role: str, method: str
) -> None:
    client = login_as(role)
    for path in ADMIN_URLS:
        assert getattr(client, method)(path, follow=True).status_code == 403, path


@pytest.mark.django_db(transaction=True)
@pytest.mark.parametrize("role", ROLES)
def test_live_pages_require_the_permission_of_their_page(
    fake: FakeCluster, create_user: Callable[[str], User], role: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Connect to the WebSocket of every live page."""
    from asgiref.sync import async_to_sync
    from django.core.management import call_command

    # Otherwise each page waits for the hub's next iteration.
    monkeypatch.setattr("monitoring.websockets.hub.MAX_RENDERS_PER_S", 100.0)
    if not Cluster.objects.filter(slug="local").exists():
        Cluster.objects.create(slug="local", name="local")
    call_command("migrate", verbosity=0)
    client = Client()
    client.force_login(create_user(role))
    cookie = f"sessionid={client.session.session_key}".encode()
    allowed = {
        **{"": set(), "observer": {OBSERVER_ACCESS}, "viewer": {OBSERVER_ACCESS, VIEWER_ACCESS}},
        **{
            "operator": {OBSERVER_ACCESS, VIEWER_ACCESS, OPERATOR_ACCESS},
            "admin": {OBSERVER_ACCESS, VIEWER_ACCESS, OPERATOR_ACCESS, ADMIN_ACCESS},
        },
    }[role]
    pages = [
        (path, _required_access(name, p) in allowed)
        for name, path, p in URLS
        if issubclass(getattr(p.callback, "view_class", object), PageView)
    ]
    assert len(pages) > 8

    async def get_close_code(path: str, can_view: bool) -> int | None:
        headers = [(b"origin", b"http://localhost"), (b"host", b"localhost"), (b"cookie", cookie)]
        socket = WebsocketCommunicator(application, f"/live/?view={path}", headers=headers)
        connected, _ = await socket.connect(timeout=WAIT_TIMEOUT_S)
        assert connected
        if can_view:
            await socket.receive_from(timeout=WAIT_TIMEOUT_S)
            await socket.disconnect(timeout=WAIT_TIMEOUT_S)
            return None
        message = await socket.receive_output(timeout=WAIT_TIMEOUT_S)
        return int(message["code"])

    for path, can_view in pages:
        assert async_to_sync(get_close_code)(path, can_view) == (None if can_view else 4403), path
