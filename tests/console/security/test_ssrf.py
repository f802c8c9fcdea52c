"""Security tests: SSRF through webhook and cluster URLs.

A URL that a user enters cannot reach internal addresses, and responses from other services are never
displayed.
"""

from __future__ import annotations

import json
import socket
import threading
import time
from collections.abc import Callable, Iterator
from http.server import BaseHTTPRequestHandler, HTTPServer
from typing import Any

import pytest
from django.test import Client
from django.urls import reverse

from brokers.adapters.rabbitmq import connection_test
from brokers.models import Cluster
from brokers.system.network import safe_http
from brokers.system.network.safe_http import AddressRefused, RequestFailed

INTERNAL_ADDRESSES = [
    "127.0.0.1", "127.8.8.8", "0.0.0.0",  # noqa: S104  nothing is bound to it
    "10.1.2.3", "172.16.0.1", "192.168.1.1", "169.254.169.254", "100.64.0.1",
    "192.0.2.1", "198.18.0.1", "224.0.0.1", "240.0.0.1", "255.255.255.255", "::1", "::", "fe80::1", "fc00::1",
    "fd00:ec2::254", "ff02::1", "::ffff:127.0.0.1", "::ffff:169.254.169.254", "::127.0.0.1", "64:ff9b::7f00:1",
    "64:ff9b::a9fe:a9fe", "2002:7f00:1::", "2002:a9fe:a9fe::", "2001:db8::1", "2001:0:7f00:1::80ff:fffe",
    "fec0::1", "168.63.129.16", "::ffff:168.63.129.16",
]  # fmt: skip
PUBLIC_ADDRESSES = ["93.184.216.34", "2606:2800:220:1::1", "8.8.8.8"]


def resolver_for(*addresses: str) -> safe_http.Resolver:
    return lambda host, port: [(0, 0, 0, "", (address, port)) for address in addresses]


@pytest.mark.parametrize("address", INTERNAL_ADDRESSES)
def test_internal_addresses_are_rejected(address: str) -> None:
    with pytest.raises(AddressRefused, match="is not a public IP address"):
        safe_http.check_url("https://hooks.example/x", resolver_for(address))
    with pytest.raises(AddressRefused):
        # one internal address is enough
        safe_http.check_url("https://hooks.example/x", resolver_for(PUBLIC_ADDRESSES[0], address))


@pytest.mark.parametrize("address", PUBLIC_ADDRESSES)
def test_public_addresses_are_allowed(address: str) -> None:
    target = safe_http.check_url("https://hooks.example/x?y=1", resolver_for(address))
    assert target.addresses == (address,)
    assert target.port == 443
    assert target.path == "/x?y=1"


@pytest.mark.parametrize(
    "host",
    [
        "2130706433",
        "0x7f000001",
        "0177.0.0.1",
        "127.1",
        "localhost",
        "[::1]",
        "[::ffff:127.0.0.1]",
        "0",
        "127.0.0.1",
    ],
)
def test_alternative_notations_of_internal_addresses_are_rejected(host: str) -> None:
    """The host is resolved by the system resolver before it is checked."""
    with pytest.raises(AddressRefused):
        safe_http.check_url(f"http://{host}/")


@pytest.mark.parametrize(
    "url",
    [
        "file:///etc/passwd", "gopher://x/", "ftp://x/", "//x/", "x", "", "http://", "http://user:pw@8.8.8.8/",
        "http://8.8.8.8:0/", "http://8.8.8.8:99999/", "http://a b/", "http://a\r\nX: y/", "http://a/\x00",
        "http://[::1", "http://8.8.8.8\\@127.0.0.1/", "http://" + "a" * 3000,
    ],
)  # fmt: skip
def test_invalid_url_is_rejected(url: str) -> None:
    with pytest.raises(AddressRefused):
        safe_http.check_url(url, resolver_for("8.8.8.8"))


def test_internal_networks_can_be_allowlisted(settings: Any) -> None:
    settings.MQ_OUTGOING_ALLOWED = ["10.0.0.0/8", "127.0.0.1"]
    safe_http.check_url("http://hooks.internal/", resolver_for("10.1.2.3"))
    safe_http.check_url("http://hooks.internal/", resolver_for("::ffff:10.1.2.3"))
    for other in ("127.0.0.2", "169.254.169.254", "192.168.0.1"):
        with pytest.raises(AddressRefused):
            safe_http.check_url("http://hooks.internal/", resolver_for(other))


class Server(HTTPServer):
    """Records the requests it receives."""

    def __init__(self) -> None:
        super().__init__(("127.0.0.1", 0), Handler)
        self.requests: list[tuple[str, str]] = []
        self.respond: Callable[[Handler], None] | None = None
        """If set, handles every request instead of the default handler."""


class Handler(BaseHTTPRequestHandler):
    server: Server

    def do_GET(self) -> None:
        self.do_POST()

    def do_POST(self) -> None:
        if self.server.respond is not None:
            self.server.respond(self)
            return
        self.server.requests.append((self.path, self.headers["Host"]))
        if self.path == "/redirect":
            self.send_response(302)
            self.send_header("Location", "http://169.254.169.254/latest/meta-data/")
            self.end_headers()
            return
        self.send_response(200)
        self.end_headers()
        if self.path == "/drip":
            while True:
                self.wfile.write(b".")
                self.wfile.flush()
                time.sleep(0.05)
        self.wfile.write(b"x" * (1_000_000 if self.path == "/large" else 2))

    def log_message(self, format: str, *args: object) -> None:
        """Suppress the request log."""


@pytest.fixture
def server(settings: Any) -> Iterator[Server]:
    settings.MQ_OUTGOING_ALLOWED = ["127.0.0.1"]
    http_server = Server()
    http_server.handle_error = lambda *args: None  # type: ignore[method-assign]  # clients here hang up on purpose
    thread = threading.Thread(target=http_server.serve_forever, args=(0.01,), daemon=True)
    thread.start()
    yield http_server
    http_server.shutdown()
    http_server.server_close()


def post_to_server(server: Server, path: str, **extra: Any) -> safe_http.Response:
    url = f"http://hooks.example:{server.server_port}{path}"
    return safe_http.request("POST", url, b"{}", resolver=resolver_for("127.0.0.1"), **extra)


def test_response_body_is_returned(server: Server) -> None:
    assert post_to_server(server, "/x?y").body == b"xx"
    assert server.requests == [("/x?y", f"hooks.example:{server.server_port}")]


def test_redirects_are_not_followed(server: Server) -> None:
    with pytest.raises(RequestFailed, match="redirect"):
        post_to_server(server, "/redirect")
    assert len(server.requests) == 1


def test_large_response_is_truncated(server: Server) -> None:
    assert len(post_to_server(server, "/large", max_bytes=1000).body) == 1000


def test_slow_response_times_out(server: Server) -> None:
    with pytest.raises(RequestFailed):
        post_to_server(server, "/drip", timeout=0.5)


def test_hostname_is_resolved_only_once(server: Server) -> None:
    """Prevents DNS rebinding: an allowed address at the check, an internal one at connection time."""
    lookups = []

    def resolver(host: str, port: int) -> Any:
        lookups.append(host)
        return resolver_for("127.0.0.1" if len(lookups) == 1 else "169.254.169.254")(host, port)

    url = f"http://hooks.example:{server.server_port}/"
    assert safe_http.request("POST", url, b"", resolver=resolver).status == 200
    assert lookups == ["hooks.example"]


def test_connection_uses_the_checked_addresses(monkeypatch: pytest.MonkeyPatch) -> None:
    attempts: list[Any] = []

    def connect(address: Any, timeout: float) -> Any:
        attempts.append(address)
        raise OSError("far enough")

    monkeypatch.setattr(socket, "create_connection", connect)
    with pytest.raises(RequestFailed):
        safe_http.request("POST", "http://hooks.example/", b"", resolver=resolver_for("8.8.8.8", "9.9.9.9"))
    assert attempts == [("8.8.8.8", 80), ("9.9.9.9", 80)]


# --- cluster URLs

CANARY = "canary-of-another-server"


def banner(handler: Handler) -> None:
    """Send a non-HTTP greeting, as SSH, SMTP and Redis servers do."""
    handler.wfile.write(f"220 {CANARY} ESMTP\r\n".encode())


def other_json(handler: Handler) -> None:
    """Respond like another service with a similar JSON API."""
    _send_json(handler, 200, {"rabbitmq_version": CANARY, "cluster_name": CANARY, "reason": CANARY})


def json_error(handler: Handler) -> None:
    """Send an error in RabbitMQ's format, as some databases do."""
    _send_json(handler, 401, {"error": CANARY, "reason": CANARY})


def redirect(handler: Handler) -> None:
    handler.send_response(302, CANARY)
    handler.send_header("Location", f"http://169.254.169.254/{CANARY}")
    handler.end_headers()


def endless(handler: Handler) -> None:
    handler.send_response(200)
    handler.end_headers()
    while True:
        handler.wfile.write(CANARY.encode() * 10_000)


def slow_headers(handler: Handler) -> None:
    """Send endless headers, each byte well within the read timeout."""
    handler.wfile.write(b"HTTP/1.1 200 OK\r\nX: ")
    while True:
        handler.wfile.write(b"c")
        handler.wfile.flush()
        time.sleep(0.02)


def _send_json(handler: Handler, status: int, body: object) -> None:
    handler.send_response(status)
    handler.end_headers()
    handler.wfile.write(json.dumps(body).encode())


@pytest.fixture
def form(server: Server) -> dict[str, str]:
    url = f"http://127.0.0.1:{server.server_port}"
    return {"name": "Inside", "kind": "rabbitmq", "urls": url, "user": "me", "password": "its password"}


@pytest.mark.parametrize("respond", [banner, other_json, json_error, redirect, endless, slow_headers])
def test_response_of_a_non_rabbitmq_server_is_not_displayed(
    row: Cluster,
    login_as: Callable[[str], Client],
    server: Server,
    form: dict[str, str],
    respond: Callable[[Handler], None],
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(connection_test, "REQUEST_TIMEOUT_S", 0.3)
    server.respond = respond
    html = login_as("admin").post(_add_cluster_url(), {**form, "test": "1"}).content.decode()
    assert "Cannot connect to Inside" in html
    assert CANARY not in html
    assert not Cluster.objects.exclude(pk=row.pk).exists()


@pytest.mark.parametrize("role", ["viewer", "operator"])
def test_only_admins_can_set_cluster_urls(
    row: Cluster, login_as: Callable[[str], Client], server: Server, form: dict[str, str], role: str
) -> None:
    client = login_as(role)
    for extra in ({}, {"test": "1"}):
        assert client.post(_add_cluster_url(), {**form, **extra}).status_code == 403
        assert client.post("/admin/brokers/cluster/add/", {**form, **extra}).status_code in (302, 403)
    assert client.post(reverse("settings-cluster-test", args=("local", "local"))).status_code == 403
    assert server.requests == []
    assert Cluster.objects.count() == 1


def test_cluster_url_must_pass_the_outgoing_allowlist(
    row: Cluster, login_as: Callable[[str], Client], server: Server, form: dict[str, str], settings: Any
) -> None:
    """The URL is checked when saved and on each use, because the allowlist and DNS records can change."""
    admin = login_as("admin")
    assert admin.post(_add_cluster_url(), form).status_code == 302
    settings.MQ_OUTGOING_ALLOWED = []
    for extra in ({}, {"test": "1"}):
        assert "MQ_OUTGOING_ALLOWED" in admin.post(_add_cluster_url(), {**form, **extra}).content.decode()
    saved = reverse("settings-cluster-test", args=("local", "inside"))
    assert "MQ_OUTGOING_ALLOWED" in admin.post(saved, follow=True).content.decode()
    assert server.requests == []


def _add_cluster_url() -> str:
    return reverse("settings-cluster-add", args=("local",))
