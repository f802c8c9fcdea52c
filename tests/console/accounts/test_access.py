"""Access to each page by role, and protection against forged requests."""

from __future__ import annotations

import json
from collections.abc import Callable

import pytest
from django.test import Client
from django.urls import reverse

from brokers.models import Cluster, Operation
from mqconsole.accounts.models import User
from tests.console.dialogs import confirm
from tests.console.fakes.cluster import FakeCluster

PAGES = {
    "overview": (),
    "queues": (),
    "queue": ("/", "hello"),
    "nodes": (),
    "operations": (),
}
OPERATION_PAGES = {"failover": ("/", "hello")}


def page_url(name: str, args: tuple[str, ...]) -> str:
    return reverse(name, args=("local", *args))


@pytest.mark.slow
@pytest.mark.parametrize("name", PAGES)
@pytest.mark.parametrize(("role", "status"), [("", 403), ("viewer", 200), ("operator", 200), ("admin", 200)])
def test_pages_require_a_role(
    row: Cluster, login_as: Callable[[str], Client], name: str, role: str, status: int
) -> None:
    assert login_as(role).get(page_url(name, PAGES[name])).status_code == status


@pytest.mark.parametrize("name", OPERATION_PAGES)
@pytest.mark.parametrize(("role", "status"), [("", 403), ("viewer", 403), ("operator", 200), ("admin", 200)])
def test_operations_require_the_operator_role(
    row: Cluster,
    fake: FakeCluster,
    login_as: Callable[[str], Client],
    name: str,
    role: str,
    status: int,
) -> None:
    client = login_as(role)
    assert client.get(page_url(name, OPERATION_PAGES[name])).status_code == status
    assert fake.transfers == []
    response = confirm(
        client, page_url(name, OPERATION_PAGES[name]), {"target": "node2"}, headers={"HX-Request": "true"}
    )
    assert response.status_code == (204 if status == 200 else status)
    assert len(fake.transfers) == (status == 200)


@pytest.mark.parametrize("name", PAGES)
@pytest.mark.parametrize("method", ["post", "put", "patch", "delete"])
def test_pages_reject_write_methods(operator: Client, name: str, method: str) -> None:
    assert getattr(operator, method)(page_url(name, PAGES[name])).status_code == 405


def test_forms_require_a_csrf_token(
    row: Cluster, fake: FakeCluster, create_user: Callable[[str], User]
) -> None:
    client = Client(enforce_csrf_checks=True)
    client.force_login(create_user("operator"))
    form = {"target": "node2"}
    assert client.post(page_url("failover", ("/", "hello")), form).status_code == 403
    assert client.post(reverse("logout")).status_code == 403
    assert client.post(reverse("login"), {"username": "a", "password": "b"}).status_code == 403
    assert fake.transfers == []
    assert not Operation.objects.exists()


def test_get_request_does_not_sign_out(viewer: Client) -> None:
    assert viewer.get(reverse("logout")).status_code == 405
    assert viewer.get(page_url("overview", ())).status_code == 200


def test_sign_in_and_sign_out(row: Cluster, create_user: Callable[[str], User]) -> None:
    user = create_user("viewer")
    client = Client()
    client.get(reverse("login"))
    failed = client.post(reverse("login"), {"username": user.username, "password": "not it"})
    assert b"username or password is incorrect" in failed.content
    succeeded = client.post(
        reverse("login"),
        {"username": user.username, "password": "a long password", "next": "/clusters/local/nodes/"},
    )
    assert succeeded.headers["Location"] == "/clusters/local/nodes/"
    assert client.get("/").headers["Location"] == "/clusters/local/"
    assert client.post(reverse("logout")).status_code == 302
    assert client.get("/").headers["Location"].startswith("/login/")


def test_expired_session_shows_an_inline_sign_in_form(
    row: Cluster, create_user: Callable[[str], User]
) -> None:
    user = create_user("operator")
    client = Client(headers={"HX-Request": "true"})
    rejected = client.post(page_url("queue-declare", ()), {"name": "typed"})
    assert rejected.status_code == 401
    assert rejected.headers["HX-Retarget"] == "#sign-in"
    form = {"username": user.username, "password": "not it"}
    assert b"username or password is incorrect" in client.post(reverse("login"), form).content
    assert "HX-Trigger" not in client.get(reverse("login")).headers
    response = client.post(reverse("login"), {**form, "password": "a long password"})
    assert "token" in json.loads(response.headers["HX-Trigger"])["signed-in"]
    assert client.get(page_url("queues", ())).status_code == 200
    assert "HX-Trigger" in client.get(reverse("login")).headers


def test_sign_in_has_no_open_redirect(row: Cluster, create_user: Callable[[str], User]) -> None:
    user = create_user("viewer")
    form = {"username": user.username, "password": "a long password", "next": "https://evil.example/"}
    assert Client().post(reverse("login"), form).headers["Location"] == "/"


def test_disabled_user_loses_access_immediately(row: Cluster, create_user: Callable[[str], User]) -> None:
    user = create_user("viewer")
    client = Client()
    client.force_login(user)
    User.objects.filter(pk=user.pk).update(is_active=False)
    assert client.get(page_url("overview", ())).status_code == 302


@pytest.mark.parametrize(("role", "status"), [("", 403), ("viewer", 403), ("operator", 403), ("admin", 200)])
def test_django_admin_requires_the_admin_role(
    login_as: Callable[[str], Client], role: str, status: int
) -> None:
    client = login_as(role)
    for path in ("/admin/", "/admin/accounts/user/", "/admin/brokers/cluster/", "/admin/brokers/operation/"):
        assert client.get(path, follow=True).status_code == status, path


def test_admin_can_search_and_disable_users(
    login_as: Callable[[str], Client], create_user: Callable[[str], User]
) -> None:
    client = login_as("admin")
    viewer = create_user("viewer")
    assert b"the-viewer" in client.get("/admin/accounts/user/?q=the-view").content
    client.post("/admin/accounts/user/", {"action": "disable", "_selected_action": [viewer.pk]})
    viewer.refresh_from_db()
    assert not viewer.is_active


def test_admin_cannot_become_or_modify_a_superuser(
    login_as: Callable[[str], Client], create_user: Callable[[str], User]
) -> None:
    client = login_as("admin")
    admin_user = User.objects.get(username="the-admin")
    superuser = User.objects.create_superuser("boss", password="a long password")
    client.post(
        f"/admin/accounts/user/{admin_user.pk}/change/",
        {
            "username": admin_user.username,
            "is_active": "on",
            "is_superuser": "on",
            "groups": [g.pk for g in admin_user.groups.all()],
        },
    )
    admin_user.refresh_from_db()
    assert not admin_user.is_superuser
    assert client.post(f"/admin/accounts/user/{superuser.pk}/change/", {"username": "x"}).status_code == 403
    assert client.post(f"/admin/accounts/user/{superuser.pk}/password/", {}).status_code == 403
    client.post(
        "/admin/accounts/user/", {"action": "disable", "_selected_action": [superuser.pk, admin_user.pk]}
    )
    superuser.refresh_from_db()
    admin_user.refresh_from_db()
    assert superuser.is_active
    assert admin_user.is_active


def test_operation_records_are_read_only_even_for_superusers(row: Cluster) -> None:
    client = Client()
    client.force_login(User.objects.create_superuser("boss", password="a long password"))
    operation = Operation.objects.create(kind="failover", cluster=row, target="hello")
    assert client.get("/admin/brokers/operation/add/").status_code == 403
    assert client.post(f"/admin/brokers/operation/{operation.pk}/change/", {}).status_code == 403
    assert client.post(f"/admin/brokers/operation/{operation.pk}/delete/", {"post": "yes"}).status_code == 403
    assert Operation.objects.filter(pk=operation.pk).exists()


def test_pages_send_security_headers(viewer: Client) -> None:
    for path in ("/login/", page_url("overview", ()), "/healthz"):
        headers = viewer.get(path).headers
        policy = headers["Content-Security-Policy"]
        assert "script-src 'self';" in policy
        assert "unsafe" not in policy
        assert "frame-ancestors 'none'" in policy
        assert headers["X-Frame-Options"] == "DENY"
        assert headers["X-Content-Type-Options"] == "nosniff"
        assert headers["Referrer-Policy"] == "same-origin"
        assert "no-store" in headers["Cache-Control"]


@pytest.mark.django_db
def test_second_factor_secrets_are_not_in_the_django_admin(client: Client) -> None:
    client.force_login(User.objects.create_superuser("boss", password="a long password"))
    for path in ("/admin/mfa/authenticator/", "/admin/account/emailaddress/"):
        assert client.get(path).status_code == 404, path
    assert b"uthenticator" not in client.get("/admin/").content
