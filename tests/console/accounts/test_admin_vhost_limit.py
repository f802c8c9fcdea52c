"""Limiting a console user to virtual hosts in the Django admin."""

from __future__ import annotations

from collections.abc import Callable

import pytest
from django.contrib.auth.models import Group
from django.test import Client

from brokers.models import Cluster, RoleLimit
from mqconsole.accounts.models import User
from mqconsole.audit.models import Event
from tests.console.fakes.cluster import FakeCluster, queue


@pytest.fixture
def admin(row: Cluster, login_as: Callable[[str], Client]) -> Client:
    return login_as("admin")


def save_user(admin: Client, name: str, role: str, path: str = "add") -> int:
    form = {
        "username": name,
        "usable_password": "false",
        "vhosts": "shop",
        "groups": Group.objects.get(name=role).pk,
    }
    return admin.post(f"/admin/accounts/user/{path}/", form).status_code


def test_limited_users_share_a_role_and_see_only_their_virtual_host(admin: Client, fake: FakeCluster) -> None:
    fake.put(queue("orders", "shop"), queue("salaries", "hr"))
    assert save_user(admin, "ann", "operator") == 302
    bob = User.objects.create_user("bob")
    assert save_user(admin, "bob", "operator", f"{bob.pk}/change") == 302
    ann = User.objects.get(username="ann")
    assert ann.groups.get() == bob.groups.get() == RoleLimit.objects.get().role
    assert Event.objects.filter(kind__startswith="roles.limit").exists()
    admin.force_login(ann)
    html = admin.get("/clusters/local/queues/").content.decode()
    assert "orders" in html
    assert "salaries" not in html


@pytest.mark.parametrize("role", ["admin", "viewer"])
def test_limit_that_would_have_no_effect_is_rejected(admin: Client, role: str) -> None:
    Group.objects.create(name="viewer (shop)")
    assert save_user(admin, "ann", role) == 200
    assert not User.objects.filter(username="ann").exists()
    assert not RoleLimit.objects.exists()
