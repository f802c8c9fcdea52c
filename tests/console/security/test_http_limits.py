"""Limits of the real web server on bodies, slow requests, connections and websockets."""

from __future__ import annotations

import os
import select
import shutil
import socket
import sqlite3
import subprocess
import sys
from collections.abc import Iterator
from contextlib import ExitStack, closing, suppress
from dataclasses import dataclass
from http.client import HTTPConnection
from pathlib import Path

import pytest

from mqconsole.http_limits import MAX_WEBSOCKET_MESSAGE_BYTES, _log_access
from mqconsole.paths import SOURCE_ROOT
from tests.timeouts import WAIT_TIMEOUT_S, until

pytestmark = pytest.mark.slow

MIB = 1 << 20
MAX_CONNECTIONS = 8
PROXY = "127.0.0.9"
SERVER = """
import sys
from datetime import timedelta
import daphne.cli, django
django.setup()
from django.contrib.auth.models import Group
from django.test import Client
from django.utils import timezone
from mqconsole import http_limits
from mqconsole.accounts.models import ApiToken, User

for role in ("viewer", "operator", "admin"):
    user, client = User.objects.create_user(role), Client()
    user.groups.add(Group.objects.get(name=role))
    client.force_login(user)
    print(client.session.session_key, flush=True)
for scope in ("read", "operate"):
    print(ApiToken.issue(user, scope, scope, timezone.now() + timedelta(days=1))[1], flush=True)
http_limits.REQUEST_TIMEOUT_S = 4
http_limits.SEND_TIMEOUT_S = 2
daphne.cli.CommandLineInterface().run(["-v", "0", "--fd", sys.argv[1], "mqconsole.asgi:application"])
"""
"""It imports ``http_limits`` only to shorten the timeout. The application has to install the limits."""


@dataclass
class Server:
    """Daphne in a process of its own."""

    port: int
    sessions: dict[str, str]
    tokens: dict[str, str]
    log: Path

    def connect(self, source: str = "127.0.0.1") -> socket.socket:
        return socket.create_connection(("127.0.0.1", self.port), WAIT_TIMEOUT_S, (source, 0))

    def post(
        self,
        size: int,
        *,
        role: str = "",
        scope: str = "",
        path: str = "reauthenticate",
        is_chunked: bool = False,
        prefix: str = "",
    ) -> tuple[int, int]:
        """Return the status, and the number of bytes that could be sent."""
        framing = "Transfer-Encoding: chunked" if is_chunked else f"Content-Length: {size}"
        cookie = f"Cookie: sessionid={self.sessions.get(role, role)}\r\n" if role else ""
        token = f"Authorization: Bearer {self.tokens[scope]}\r\n" if scope else ""
        block = b"x" * (64 << 10)
        sent = 0
        with self.connect() as client:
            client.sendall(
                f"POST {prefix}/api/v1/{path} HTTP/1.1\r\nHost: localhost\r\n"
                f"{cookie}{token}{framing}\r\n\r\n".encode()
            )
            with suppress(ConnectionError):  # the server closes the connection after a rejection
                while sent < size:
                    client.sendall(b"10000\r\n%b\r\n" % block if is_chunked else block)
                    sent += len(block)
                client.sendall(b"0\r\n\r\n" if is_chunked else b"")
            return int(client.recv(4096).split()[1]), sent


@pytest.fixture(scope="module")
def server(tmp_path_factory: pytest.TempPathFactory, migrated: Path) -> Iterator[Server]:
    home = tmp_path_factory.mktemp("home")
    shutil.copy(migrated, home / "console.sqlite3")
    env = os.environ | {
        "MQ_HOME": str(home),
        "DATABASE_URL": "",
        "DJANGO_SETTINGS_MODULE": "mqconsole.settings",
        "MQ_HTTP_CONNECTIONS": str(MAX_CONNECTIONS),
        "MQ_TRUSTED_PROXIES": PROXY,
        "MQ_MANAGEMENT_PATH_PREFIX": "/mq",
    }
    with socket.create_server(("127.0.0.1", 0)) as listener, (home / "web.log").open("w") as log:
        listener.setblocking(False)
        command = [sys.executable, "-c", SERVER, str(listener.fileno())]
        with subprocess.Popen(
            command,
            cwd=SOURCE_ROOT,
            env=env,
            pass_fds=[listener.fileno()],
            stdout=subprocess.PIPE,
            stderr=log,
        ) as process:
            try:
                assert process.stdout is not None
                sessions = {
                    role: process.stdout.readline().decode().strip()
                    for role in ("viewer", "operator", "admin")
                }
                tokens = {scope: process.stdout.readline().decode().strip() for scope in ("read", "operate")}
                assert all(sessions.values()), (home / "web.log").read_text()
                yield Server(listener.getsockname()[1], sessions, tokens, home / "web.log")
            finally:
                process.terminate()


def is_served(client: socket.socket) -> bool:
    try:
        client.sendall(b"GET /healthz HTTP/1.1\r\nHost: localhost\r\n\r\n")
        return client.recv(4096).startswith(b"HTTP/1.1 200")
    except ConnectionError:
        return False


@pytest.mark.parametrize("is_chunked", [False, True])
@pytest.mark.parametrize("role", ["", "forged0session0key", "viewer", "admin"])
def test_a_huge_body_is_rejected_before_it_is_read(server: Server, role: str, is_chunked: bool) -> None:
    status, sent = server.post(150 * MIB, role=role, is_chunked=is_chunked)
    assert status == 413
    assert sent < (100 if role == "admin" else 50) * MIB


@pytest.mark.parametrize("is_chunked", [False, True])
@pytest.mark.parametrize(
    ("role", "size", "is_accepted"),
    [
        ("", MIB // 2, True),
        ("", MIB // 2 + 65_536, False),
        ("forged0session0key", MIB // 2 + 65_536, False),
        ("viewer", MIB, False),
        ("operator", 8 * MIB, True),
        ("operator", 17 * MIB, False),
        ("admin", 64 * MIB, True),
    ],
)
def test_the_limit_depends_on_the_session(
    server: Server, role: str, size: int, is_accepted: bool, is_chunked: bool
) -> None:
    assert server.post(size, role=role, is_chunked=is_chunked)[0] == (401 if is_accepted else 413)


@pytest.mark.parametrize("is_chunked", [False, True])
@pytest.mark.parametrize(
    ("scope", "path", "status"),
    [
        ("operate", "clusters/unknown/queues/~2F/orders/uploads", 404),
        ("read", "clusters/unknown/queues/~2F/orders/uploads", 413),
        ("operate", "clusters/unknown/operations", 413),
        ("operate", "clusters/unknown/queues/~2F?/orders/uploads", 413),
    ],
)
def test_a_token_raises_the_limit_only_for_message_uploads(
    server: Server, scope: str, path: str, status: int, is_chunked: bool
) -> None:
    assert server.post(MIB, scope=scope, path=path, is_chunked=is_chunked)[0] == status
    assert server.post(MIB, scope=scope, path=path, is_chunked=is_chunked, prefix="/mq")[0] == status


@pytest.mark.parametrize(
    "start", [b"GET /", b"GET / HTTP/1.1\r\nX-Slow: ", b"POST / HTTP/1.1\r\nContent-Length: 99999\r\n\r\n"]
)
def test_slow_request_is_aborted(server: Server, start: bytes) -> None:
    def drip(client: socket.socket) -> None:
        client.settimeout(0.2)
        client.sendall(start)
        for _ in range(int(WAIT_TIMEOUT_S / 0.2)):
            client.sendall(b"a")
            with suppress(TimeoutError):
                client.recv(4096)

    with server.connect() as client:
        assert is_served(client)
        with pytest.raises(ConnectionError):
            drip(client)


def test_server_header_names_the_product(server: Server) -> None:
    with server.connect() as client:
        client.sendall(b"GET /healthz HTTP/1.1\r\nHost: localhost\r\n\r\n")
        assert b"\r\nserver: mqconsole/" in client.recv(4096).lower()


def test_large_headers_are_rejected(server: Server) -> None:
    with server.connect() as client:
        client.sendall(b"GET / HTTP/1.1\r\n" + b"X-Large: %b\r\n" % (b"a" * 1000) * 20 + b"\r\n")
        assert client.recv(4096).startswith(b"HTTP/1.1 400")


def test_connections_are_limited_except_from_a_proxy(server: Server) -> None:
    for source, expected in (("127.0.0.2", MAX_CONNECTIONS), (PROXY, 2 * MAX_CONNECTIONS)):
        with ExitStack() as stack:
            clients = (stack.enter_context(server.connect(source)) for _ in range(2 * MAX_CONNECTIONS))
            assert sum(is_served(client) for client in clients) == expected
            assert is_served(stack.enter_context(server.connect("127.0.0.3")))
    assert server.log.read_text().count("rejecting connections from 127.0.0.2") == 1


@pytest.mark.parametrize(("path", "status"), [("/live/", b"101"), ("/unknown/", b"403")])
def test_anonymous_websockets_are_closed_and_release_their_slot(
    server: Server, path: str, status: bytes
) -> None:
    for _ in range(MAX_CONNECTIONS + 1):
        with server.connect("127.0.0.4") as client:
            client.sendall(
                f"GET {path} HTTP/1.1\r\nHost: localhost\r\nOrigin: http://localhost\r\nUpgrade: websocket\r\n"
                f"Connection: Upgrade\r\nSec-WebSocket-Version: 13\r\n"
                f"Sec-WebSocket-Key: {'A' * 22}==\r\n\r\n".encode()
            )
            assert client.recv(4096).split()[1] == status
    assert "No route found" not in server.log.read_text()


def open_live_page(client: socket.socket, server: Server, page: str) -> None:
    client.sendall(
        f"GET /live/?view=/clusters/local/{page} HTTP/1.1\r\nHost: localhost\r\nOrigin: http://localhost\r\n"
        f"Cookie: sessionid={server.sessions['admin']}\r\nUpgrade: websocket\r\nConnection: Upgrade\r\n"
        f"Sec-WebSocket-Version: 13\r\nSec-WebSocket-Key: {'A' * 22}==\r\n\r\n".encode()
    )
    head = b""
    while not head.endswith(b"\r\n\r\n"):
        head += client.recv(1) or pytest.fail(f"the handshake ended after {head!r}")
    assert head.split()[1] == b"101"


def test_page_updates_may_exceed_the_limit_for_client_messages(server: Server) -> None:
    with server.connect() as client, client.makefile("rb") as stream:
        open_live_page(client, server, "audit/")
        size = 0
        while size <= MAX_WEBSOCKET_MESSAGE_BYTES:
            _opcode, size = stream.read(2)
            if size >= 126:  # RFC 6455, section 5.2: an extended length follows
                size = int.from_bytes(stream.read(2 if size == 126 else 8))
            stream.read(size)
            client.sendall(b"\x81\x81\0\0\0\0.")  # the page's acknowledgement


def test_a_large_websocket_frame_closes_the_connection(server: Server) -> None:
    with server.connect() as client:
        open_live_page(client, server, "settings/")
        client.settimeout(15)  # shorter than the ping timeout, which would close the connection too
        with suppress(ConnectionError):
            client.sendall(b"\x82\xfe\x20\x00" + bytes(4 + 0x2000))
            while client.recv(65_536):
                pass


def test_a_client_cannot_set_the_root_path(server: Server) -> None:
    with server.connect() as client:
        client.sendall(
            b"GET /account/ HTTP/1.1\r\nHost: localhost\r\nDaphne-Root-Path: //evil.example\r\n\r\n"
        )
        assert b"\r\nLocation: /mq/login/" in client.recv(4096)


def test_pipelined_requests_do_not_queue_responses_for_a_client_that_reads_none(server: Server) -> None:
    request = b"GET /static/admin/js/vendor/xregexp/xregexp.js HTTP/1.1\r\nHost: localhost\r\n\r\n"
    with socket.socket() as client:
        client.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, 4096)
        client.connect(("127.0.0.1", server.port))
        client.sendall(request * 200)
        poller = select.poll()
        poller.register(client, select.POLLHUP)
        assert poller.poll(WAIT_TIMEOUT_S * 1000), "the server kept the connection"
    assert "without reading the responses" in server.log.read_text()


def test_large_responses_keep_a_connection_whose_client_reads_them(server: Server) -> None:
    with closing(HTTPConnection("127.0.0.1", server.port, timeout=WAIT_TIMEOUT_S)) as client:
        for _ in range(5):
            client.request("GET", "/static/admin/js/vendor/xregexp/xregexp.js")
            assert len(client.getresponse().read()) > 256 << 10


def test_unfinished_bodies_use_only_the_share_of_their_user(server: Server) -> None:
    head = f"POST / HTTP/1.1\r\nCookie: sessionid={server.sessions['admin']}\r\nContent-Length: {60 * MIB}\r\n\r\n"
    with server.connect() as first, server.connect() as second:
        for client in (first, second):
            client.sendall(head.encode())
        [rejected], _, _ = select.select([first, second], [], [], WAIT_TIMEOUT_S)
        assert rejected.recv(4096).startswith(b"HTTP/1.1 429")
        assert server.post(MIB, role="operator")[0] == 401
    until(lambda: server.post(40 * MIB, role="admin")[0] == 401, "the share is free again")


def test_a_get_request_cannot_have_a_large_body(server: Server) -> None:
    with server.connect() as client:
        client.sendall(b"GET / HTTP/1.1\r\nContent-Length: 100000\r\n\r\n")
        assert client.recv(4096).startswith(b"HTTP/1.1 413")


def test_a_body_that_arrives_after_a_revocation_does_not_run(server: Server) -> None:
    [path] = server.log.parent.rglob("*.sqlite3")
    with server.connect() as client, closing(sqlite3.connect(path, isolation_level=None)) as database:
        client.sendall(
            "POST /api/v1/clusters/unknown/queues/~2F/orders/uploads HTTP/1.1\r\nHost: localhost\r\n"
            f"Authorization: Bearer {server.tokens['operate']}\r\nContent-Length: {15 * MIB + 1}\r\n\r\n".encode()
        )
        client.sendall(bytes(15 * MIB))  # More than the sockets buffer, so the token has been accepted.
        database.execute("UPDATE accounts_user SET is_active = 0")
        try:
            client.sendall(b"x")
            assert client.recv(4096).startswith(b"HTTP/1.1 401")
        finally:
            database.execute("UPDATE accounts_user SET is_active = 1")


@pytest.mark.parametrize("opcode", [b"\x81", b"\x89", b"\x8a"], ids=["text", "ping", "pong"])
def test_a_flood_of_frames_closes_the_websocket(server: Server, opcode: bytes) -> None:
    with server.connect() as client:
        open_live_page(client, server, "audit/")
        client.settimeout(15)  # shorter than the ping timeout
        with suppress(ConnectionError):
            client.sendall((opcode + b"\x80\0\0\0\0") * 2000)
            while client.recv(65_536):
                pass
    assert "builtins." not in server.log.read_text(), "Twisted logged an exception"


def test_the_access_log_omits_the_query() -> None:
    entries: list[object] = []
    _log_access(lambda *entry: entries.append(entry), "http", "complete", {"path": "/auth/user?password=a"})
    assert entries == [("http", "complete", {"path": "/auth/user"})]
