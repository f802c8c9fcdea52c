"""Separating the path prefix, and the rules that depend on it. See also tests/browser/test_path_prefix.py."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import pytest
from asgiref.sync import async_to_sync
from channels.testing import HttpCommunicator
from django.test import Client
from django.urls import reverse

from brokers.framework.live.locale import Locale
from monitoring.notifications.payload import absolute_url
from mqconsole import web_budgets
from mqconsole.asgi import RequestHandler
from mqconsole.path_prefix import PathPrefixMiddleware, split_path
from tests.console.deployment.test_settings import manage
from tests.timeouts import WAIT_TIMEOUT_S


@pytest.mark.parametrize(
    ("configured", "header", "path", "expected"),
    [
        ("", "", "/login/", ("", "/login/")),
        ("/mq", "", "/mq", ("/mq", "/")),
        ("/mq", "", "/login/", ("/mq", "/login/")),
        ("/mq", "", "/mqlogin/", ("/mq", "/mqlogin/")),
        ("/mq", "", "/mq/mq/healthz", ("/mq", "/mq/healthz")),
        ("/mq", "/mq", "/mq/login/", ("/mq", "/login/")),
        ("/mq", "/ops/", "/mq/login/", ("/ops/mq", "/login/")),
        ("", "/a, /b", "/login/", ("/a/b", "/login/")),
        ("", "/admin", "/admin/", ("/admin", "/admin/")),
        ("", "//evil.example", "/", ("/evil.example", "/")),
        *(
            ("", header, "/", ("", "/"))
            for header in ("/\\evil", "https://evil", "/..", '/"', "/a;b", "/a" * 101)
        ),
    ],
)
def test_split_path(
    settings: Any, configured: str, header: str, path: str, expected: tuple[str, str]
) -> None:
    settings.CONSOLE_BASE_PATH = settings.MQ_MANAGEMENT_PATH_PREFIX = configured
    assert split_path(path, [header.encode()]) == expected


@pytest.mark.slow
@pytest.mark.django_db(transaction=True)
@pytest.mark.parametrize(("path", "status"), [("/healthz", 200), ("/metrics", 301), ("/mq/healthz", 301)])
def test_budgets_and_exemptions_see_the_path_without_the_prefix(
    settings: Any, monkeypatch: pytest.MonkeyPatch, path: str, status: int
) -> None:
    settings.CONSOLE_BASE_PATH = "/mq"
    settings.SECURE_SSL_REDIRECT = True
    settings.SECURE_REDIRECT_EXEMPT = ["^healthz$"]
    monkeypatch.setattr(web_budgets, "threads_for", {path: web_budgets.threads_for(path)}.__getitem__)

    async def get() -> Any:
        handler: Any = RequestHandler()
        application = PathPrefixMiddleware(handler)
        client = HttpCommunicator(application, "GET", f"/mq{path}", headers=[(b"host", b"localhost")])
        response = await client.get_response(WAIT_TIMEOUT_S)
        await client.wait(WAIT_TIMEOUT_S)
        return response

    with Locale().active():  # restores the prefix
        assert async_to_sync(get)()["status"] == status


@pytest.mark.parametrize("prefix", ["/", "/mq/", "/forged/"])
def test_links_in_notifications_ignore_the_prefix_of_the_request(settings: Any, prefix: str) -> None:
    settings.MQ_BASE_URL = "https://example.org/mq"
    with Locale(script_prefix=prefix).active():
        assert absolute_url(reverse("runbooks")) == "https://example.org/mq/runbooks/"


@pytest.mark.slow
def test_the_configured_prefix_completes_the_base_url_and_names_secure_cookies(tmp_path: Path) -> None:
    code = "from django.conf import settings; print(settings.MQ_BASE_URL, settings.SESSION_COOKIE_NAME)"
    env = {"MQ_MANAGEMENT_PATH_PREFIX": "mq/", "MQ_BASE_URL": "https://example.org/", "MQ_HTTPS": "yes"}
    assert "https://example.org/mq __Host-mq-sessionid" in manage(tmp_path, "shell", "-c", code, **env).stdout


@pytest.mark.django_db
@pytest.mark.parametrize(
    ("site", "token", "status"),
    [("same-origin", "a", 302), ("same-origin", "b", 403), ("same-site", "a", 403), ("", "a", 403)],
)
def test_csrf_check_behind_a_proxy_that_replaces_the_host(site: str, token: str, status: int) -> None:
    headers = {"Host": "localhost", "Origin": "https://example.org", "Sec-Fetch-Site": site}
    client = Client(enforce_csrf_checks=True, headers=headers)
    client.cookies["csrftoken"] = "a" * 32
    assert client.post("/preferences/", {"csrfmiddlewaretoken": token * 32}).status_code == status
