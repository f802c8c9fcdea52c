"""Sign-in of broker users where no node runs. tests/cluster/http_api/test_console.py has real nodes."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import pytest
from django.test import Client, RequestFactory
from django.utils import timezone

from brokers.adapters.embedded import logins
from mqconsole.accounts import broker_users, client_ip, revalidation


@pytest.mark.django_db
@pytest.mark.parametrize("is_enabled", [True, False])
def test_form_explains_that_no_node_is_available(
    client: Client, settings: Any, tmp_path: Path, is_enabled: bool
) -> None:
    settings.MQ_BROKER_SIGN_IN = is_enabled
    settings.MQ_HOME = tmp_path
    page = client.post("/login/", {"username": "guest", "password": "guest"}).content.decode()
    assert "Sign-in failed." in page
    assert ("No node of the broker is available" in page) == is_enabled


@pytest.mark.parametrize(
    ("is_attached", "address"), [(False, "127.0.0.1"), (True, client_ip.UNKNOWN_ADDRESS)]
)
def test_loopback_of_a_console_without_nodes_is_not_the_brokers(
    monkeypatch: pytest.MonkeyPatch, is_attached: bool, address: str
) -> None:
    monkeypatch.setattr(client_ip, "is_attached", lambda home: is_attached)
    assert client_ip.login_address(RequestFactory().post("/login/")) == address


@pytest.mark.django_db
@pytest.mark.parametrize("ttl_s", [0, 3600])
def test_a_sign_in_through_the_http_backend_lasts_until_it_expires(
    settings: Any, monkeypatch: pytest.MonkeyPatch, ttl_s: int
) -> None:
    settings.MQ_BROKER_SIGN_IN = True
    monkeypatch.setattr(broker_users, "HTTP_BACKEND_SIGN_IN_TTL_S", ttl_s)
    monkeypatch.setattr(logins, "authenticate", lambda *_: logins.BrokerLogin(("monitoring",), "f", "http"))
    monkeypatch.setattr(logins, "look_up", lambda home, name, backend: logins.BrokerLogin((), "f", backend))
    user = broker_users.authenticate(RequestFactory().post("/login/"), "ada", "password")
    assert user is not None
    assert revalidation.revalidate(user, not_before=timezone.now()) == user.groups.exists() == bool(ttl_s)
