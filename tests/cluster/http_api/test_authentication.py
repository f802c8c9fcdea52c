"""Authentication and tags in the management HTTP API."""

from __future__ import annotations

import httpx
import pytest

from brokers.embedded.engine.control.protocol import ACCESS_REFUSED, ControlError
from tests.cluster.harness import Cluster


def test_request_without_credentials_is_challenged(api: httpx.Client) -> None:
    response = api.get("whoami", auth=None)
    assert response.status_code == 401
    assert response.headers["www-authenticate"].startswith("Basic")


def test_only_correct_password_and_management_tag_are_accepted(api: httpx.Client, cluster: Cluster) -> None:
    cluster.control.call("set_user", {"name": "app", "password": "secret"})
    assert api.get("whoami/").json()["tags"] == ["administrator"]
    assert api.get("whoami", auth=("guest", "wrong")).status_code == 401
    assert api.get("whoami", auth=("app", "secret")).json()["reason"] == "Not management user"


def test_console_user_cannot_use_the_api(api: httpx.Client, cluster: Cluster) -> None:
    assert api.get("whoami", auth=("amq.console", cluster.config.console_password())).status_code == 401


def test_guest_is_accepted_only_from_loopback(cluster: Cluster) -> None:
    login = {"user": "guest", "password": "guest", "host": "192.0.2.1", "port": 1}
    with pytest.raises(ControlError) as raised:
        cluster.control.call("authenticate", login)
    assert raised.value.code == ACCESS_REFUSED
