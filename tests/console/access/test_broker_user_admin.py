"""Broker users in the Django admin: listing, search, filters and actions."""

from __future__ import annotations

import re
from collections.abc import Callable

import pytest
from django.test import Client

from brokers.adapters.interfaces.administration import User
from brokers.models import Cluster, Operation
from mqconsole.audit.models import Event
from tests.console.fakes.clients import connection
from tests.console.fakes.cluster import FakeCluster

LIST_URL = "/admin/brokers/brokeruser/"


@pytest.fixture
def admin(row: Cluster, fake: FakeCluster, login_as: Callable[[str], Client]) -> Client:
    """Return a client signed in as an admin, for a cluster with three broker users."""
    users = fake.administration().all_users
    users["shop"] = User("shop", ("monitoring",), True, 2)
    users["ci"] = User("ci", (), False)
    fake.administration().passwords["shop"] = "old"
    fake.clients().all_connections += [
        connection(n, user=u) for n, u in ((1, "shop"), (2, "guest"), (3, "shop"))
    ]
    return login_as("admin")


def listed_usernames(html: str) -> list[str]:
    return re.findall(r'<th scope="row"><a[^>]*>([^<]*)</a>', html)


def post_action(client: Client, action: str, *users: str, **extra: str) -> str:
    form = {"action": action, "selected": [f"local/{user}" for user in users], **extra}
    return client.post(LIST_URL, form, follow=True).content.decode()


def confirm_action(client: Client, action: str, *users: str) -> str:
    """Request the plan for an action, then confirm it."""
    preview = post_action(client, action, *users)
    plan_tokens = re.findall(r'name="fingerprint" value="([^"]*)"', preview)
    form = {"action": action, "selected": [f"local/{user}" for user in users], "fingerprint": plan_tokens}
    return client.post(LIST_URL, {**form, "confirmed": "1", "reason": "leaked"}, follow=True).content.decode()


@pytest.mark.parametrize(
    ("query", "expected"),
    [
        ("", ["ci", "guest", "shop"]),
        ("?q=SHO", ["shop"]),
        ("?q=administrator", ["guest"]),
        ("?tag=monitoring", ["shop"]),
        ("?password=none", ["ci"]),
        ("?connected=yes", ["shop"]),
        ("?cluster=local&connected=no&password=set", ["guest"]),
        ("?cluster=elsewhere", []),
    ],
)
def test_users_are_searched_and_filtered(admin: Client, query: str, expected: list[str]) -> None:
    assert listed_usernames(admin.get(LIST_URL + query).content.decode()) == expected


def test_unavailable_cluster_is_reported(admin: Client, fake: FakeCluster) -> None:
    fake.unavailable_reason = "gone"
    response = admin.get(LIST_URL)
    assert response.status_code == 200
    assert "is unreachable" in response.content.decode()


def test_action_requires_a_confirmed_plan(admin: Client, fake: FakeCluster) -> None:
    preview = post_action(admin, "disable", "shop")
    assert "2 connections will be closed" in preview
    assert "Nothing was changed" in post_action(admin, "disable")
    assert "Nothing was changed" in post_action(admin, "explode", "shop")
    assert "Enter a reason. It is recorded" in post_action(admin, "disable", "shop", confirmed="1")
    assert "has changed" in post_action(
        admin, "disable", "shop", confirmed="1", reason="x", fingerprint="local/shop 0"
    )
    assert fake.administration().all_users["shop"].has_password
    assert not Operation.objects.exists()


def test_disable_clears_the_password(admin: Client, fake: FakeCluster) -> None:
    # A user without a password is skipped; the others are still disabled.
    confirm_action(admin, "disable", "shop", "ci")
    assert "shop" not in fake.administration().passwords
    operation = Operation.objects.get()
    assert operation.kind == "disable-broker-user"
    assert operation.target == "shop"
    assert operation.reason == "leaked"
    assert Event.objects.filter(operation=operation.pk, kind="operation.done").exists()


def test_force_logout_closes_the_connections_of_that_user(admin: Client, fake: FakeCluster) -> None:
    assert "Closed 2 connections of user shop" in confirm_action(admin, "sign_out", "shop")
    assert [closed for closed, _reason in fake.clients().closed] == ["c1", "c3"]


def test_new_password_is_shown_once_and_never_stored(admin: Client, fake: FakeCluster) -> None:
    html = confirm_action(admin, "reset_password", "shop", "guest")
    administration = fake.administration()
    for user in ("shop", "guest"):
        password = administration.passwords[user]
        assert len(password) >= 20
        assert password in html
        assert password not in str(list(Operation.objects.values())) + str(list(Event.objects.values()))
        assert password not in admin.get(LIST_URL).content.decode()
    assert administration.all_users["shop"].tags == ("monitoring",)


@pytest.mark.parametrize("role", ["", "viewer", "operator"])
def test_other_roles_are_denied(
    row: Cluster, fake: FakeCluster, login_as: Callable[[str], Client], role: str
) -> None:
    client = login_as(role)
    assert client.get(LIST_URL, follow=True).status_code == 403
    assert (
        client.post(LIST_URL, {"action": "disable", "selected": "local/guest"}, follow=True).status_code
        == 403
    )


NEW_USER = {
    "user": "app",
    "password": " a secret ",
    "vhost": "/",
    "configure": "",
    "write": ".*",
    "read": "^app",
}


def test_added_user_is_limited_to_one_virtual_host(admin: Client, row: Cluster, fake: FakeCluster) -> None:
    assert admin.post(f"{LIST_URL}add/", {**NEW_USER, "cluster": row.pk}).headers["Location"] == LIST_URL
    assert fake.administration().passwords["app"] == " a secret "
    (permission,) = fake.administration().permissions(user="app")
    assert permission.vhost == "/"
    assert permission.configure == ""
    assert permission.read == "^app"
    assert set(Operation.objects.values_list("kind", flat=True)) == {"set-broker-user", "set-permission"}
    assert "a secret" not in str([*Operation.objects.values(), *Event.objects.values()])


@pytest.mark.parametrize("mistake", [{"vhost": "typo"}, {"read": "("}, {"user": "shop"}])
def test_invalid_new_user_changes_nothing(admin: Client, row: Cluster, mistake: dict[str, str]) -> None:
    html = admin.post(f"{LIST_URL}add/", {**NEW_USER, "cluster": row.pk, **mistake}).content.decode()
    assert "errornote" in html
    assert "a secret" not in html
    assert not Operation.objects.exists()
