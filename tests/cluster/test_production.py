"""Runs the production setup of docs/guides/production.md: nginx, PostgreSQL, Redis and two web processes.

Requires Debian's nginx, postgresql and redis-server packages. Everything listens on free loopback ports.
"""

from __future__ import annotations

import asyncio
import os
import re
import shutil
import socket
import ssl
import subprocess
import sys
from collections.abc import Iterator
from contextlib import ExitStack
from http.client import HTTPSConnection
from pathlib import Path
from typing import Any, Final
from urllib.parse import urlencode

import pytest
from redis import Redis

from brokers.embedded.supervisor.child import terminate_with_parent
from monitoring.broadcast import REDIS_CHANNEL
from tests.cluster.harness import free_port
from tests.prerequisites import skip_loudly
from tests.timeouts import WAIT_TIMEOUT_S, until

ROOT: Final = Path(__file__).parents[2]
PASSWORD: Final = "a password for tests alone"
REDIS_PASSWORD: Final = "redis-password-for-tests"
POSTGRES: Final = next(iter(sorted(Path("/usr/lib/postgresql").glob("*/bin/postgres"), reverse=True)), None)
MISSING_PACKAGES: Final = [
    name
    for name, found in (
        ("nginx", shutil.which("nginx") or shutil.which("nginx", path="/usr/sbin")),
        ("redis-server", shutil.which("redis-server")),
        ("postgresql", POSTGRES),
        ("openssl", shutil.which("openssl")),
    )
    if not found
]
pytestmark = pytest.mark.slow


@pytest.fixture(scope="module", autouse=True)
def _programs_are_installed() -> None:
    if MISSING_PACKAGES:
        skip_loudly(f"not installed: apt-get install {' '.join(MISSING_PACKAGES)}")


def is_listening(port: int) -> bool:
    with socket.socket() as probe:
        probe.settimeout(1)
        return probe.connect_ex(("127.0.0.1", port)) == 0


class Production:
    """Runs all processes of the production setup."""

    def __init__(self, home: Path, stack: ExitStack) -> None:
        self.home = home
        self._stack = stack
        self.https, self._http, self._redis, self._postgres = (free_port() for _ in range(4))
        self.web = [free_port(), free_port()]
        self.env = {
            **{name: value for name, value in os.environ.items() if not name.startswith("MQ_")},
            "DJANGO_SETTINGS_MODULE": "mqconsole.settings",
            "MQ_HOME": str(home / "mq"),
            "MQ_HTTPS": "yes",
            "MQ_ALLOWED_HOSTS": "localhost",
            "MQ_TRUSTED_PROXIES": "127.0.0.1",
            "MQ_ADMIN_PASSWORD": PASSWORD,
            "MQ_AMQP_PORT": str(free_port()),
            "DATABASE_URL": f"postgres://mqconsole@127.0.0.1:{self._postgres}/mqconsole",
            "REDIS_URL": f"redis://default:{REDIS_PASSWORD}@127.0.0.1:{self._redis}/0",
        }

    def run(self, *command: str | Path, user: str | None = None, port: int | None = None) -> None:
        log = (self.home / f"{Path(command[0]).name}-{port}.log").open("wb")
        process = subprocess.Popen(
            [str(part) for part in command],
            cwd=ROOT if user is None else "/",
            env=self.env,
            stdin=subprocess.DEVNULL,
            stdout=log,
            stderr=subprocess.STDOUT,
            user=user,
            preexec_fn=terminate_with_parent(),
        )
        log.close()

        def end() -> None:
            process.terminate()
            try:
                process.wait(20)
            except subprocess.TimeoutExpired:
                process.kill()
                process.wait()

        self._stack.callback(end)
        if port is not None:
            until(
                lambda: is_listening(port) or process.poll() is not None, f"{command[0]} accepts connections"
            )
            assert process.poll() is None, Path(log.name).read_text()

    def start(self) -> None:
        self._start_database()
        self.run(
            "redis-server", "--port", str(self._redis), "--bind", "127.0.0.1", "--save", "", "--dir", self.home,
            "--requirepass", REDIS_PASSWORD, port=self._redis,
        )  # fmt: skip
        self.manage("migrate", "--no-input", "--verbosity", "0")
        self.manage("ensure_admin")
        for port in self.web:
            self.run(
                sys.executable, "-m", "daphne", "-v", "0", "-b", "127.0.0.1", "-p", str(port),
                "mqconsole.asgi:application", port=port,
            )  # fmt: skip
        self._start_proxy()

    def _start_database(self) -> None:
        assert POSTGRES is not None
        # PostgreSQL refuses to run as root.
        user = "postgres" if os.getuid() == 0 else None
        data = self.home / "postgres"
        data.mkdir()
        if user is not None:
            shutil.chown(data, user)
            for folder in (self.home, *self.home.parents):
                if not folder.stat().st_mode & 0o001:
                    folder.chmod(folder.stat().st_mode | 0o011)
        subprocess.run(
            [str(POSTGRES.parent / "initdb"), "-D", str(data), "-U", "mqconsole", "-A", "trust", "-N"],
            user=user, check=True, capture_output=True, cwd="/",
        )  # fmt: skip
        self.run(
            POSTGRES, "-D", data, "-p", str(self._postgres), "-h", "127.0.0.1", "-k", data, "-F",
            user=user, port=self._postgres,
        )  # fmt: skip

        def create_database() -> bool:
            command = [
                "createdb",
                "-h",
                "127.0.0.1",
                "-p",
                str(self._postgres),
                "-U",
                "mqconsole",
                "mqconsole",
            ]
            result = subprocess.run([str(POSTGRES.parent / command[0]), *command[1:]], capture_output=True)
            return result.returncode == 0 or b"already exists" in result.stderr

        until(create_database, "PostgreSQL accepts queries")

    def _start_proxy(self) -> None:
        certificate = self.home / "fullchain.pem"
        key = self.home / "privkey.pem"
        subprocess.run(
            ["openssl", "req", "-x509", "-newkey", "rsa:2048", "-nodes", "-days", "1", "-subj", "/CN=localhost",
             "-addext", "subjectAltName=DNS:localhost", "-keyout", str(key), "-out", str(certificate)],
            check=True, capture_output=True,
        )  # fmt: skip
        text = (ROOT / "deploy" / "nginx.conf").read_text()
        for old, new in (
            ("127.0.0.1:8000", f"127.0.0.1:{self.web[0]}"),
            ("127.0.0.1:8001", f"127.0.0.1:{self.web[1]}"),
            ("listen 80;", f"listen 127.0.0.1:{self._http};"),
            ("listen 443 ssl", f"listen 127.0.0.1:{self.https} ssl"),
            ("mq.example.org", "localhost"),
            ("/etc/ssl/mqconsole/", f"{self.home}/"),
        ):
            assert old in text
            text = text.replace(old, new)
        conf = self.home / "nginx.conf"
        paths = "".join(
            f"{name}_temp_path {self.home}/{name};"
            for name in ("client_body", "proxy", "fastcgi", "uwsgi", "scgi")
        )
        user = "user root;" if os.getuid() == 0 else ""
        conf.write_text(
            f"daemon off; {user} pid {self.home}/nginx.pid; error_log {self.home}/nginx-error.log;\n"
            f"events {{}}\nhttp {{ access_log off; {paths}\n{text}\n}}\n"
        )
        nginx = shutil.which("nginx") or "/usr/sbin/nginx"
        self.run(nginx, "-c", conf, "-e", self.home / "nginx-error.log", port=self.https)

    def manage(self, *args: str) -> str:
        result = subprocess.run(
            [sys.executable, "manage.py", *args],
            cwd=ROOT,
            env=self.env,
            capture_output=True,
            text=True,
            timeout=WAIT_TIMEOUT_S,
        )
        assert result.returncode == 0, result.stderr
        return result.stdout

    @property
    def ssl_context(self) -> ssl.SSLContext:
        return ssl.create_default_context(cafile=str(self.home / "fullchain.pem"))


class Browser:
    """A minimal HTTPS client that stores cookies."""

    def __init__(self, production: Production) -> None:
        self._production = production
        self.cookies: dict[str, str] = {}
        self.set_cookies: list[str] = []

    def request(
        self, method: str, path: str, form: dict[str, str] | None = None
    ) -> tuple[int, str, dict[str, str]]:
        connection = HTTPSConnection(
            "localhost", self._production.https, timeout=WAIT_TIMEOUT_S, context=self._production.ssl_context
        )
        origin = f"https://localhost:{self._production.https}"
        headers = {"Cookie": self.cookie, "Referer": origin + path, "X-Forwarded-For": "6.6.6.6"}
        if form is not None:
            headers |= {"Content-Type": "application/x-www-form-urlencoded", "Origin": origin}
        connection.request(method, path, urlencode(form or {}), headers)
        response = connection.getresponse()
        body = response.read().decode()
        for name, value in response.getheaders():
            if name.lower() == "set-cookie":
                self.set_cookies.append(value)
                key, _, rest = value.partition("=")
                self.cookies[key] = rest.partition(";")[0]
        connection.close()
        return response.status, body, dict(response.getheaders())

    @property
    def cookie(self) -> str:
        return "; ".join(f"{name}={value}" for name, value in self.cookies.items())

    def sign_in(self) -> None:
        _, page, _ = self.request("GET", "/login/")
        token = re.findall(r'name="csrfmiddlewaretoken" value="(\w+)"', page)[0]
        form = {"csrfmiddlewaretoken": token, "username": "admin", "password": PASSWORD}
        status, _, headers = self.request("POST", "/login/", form)
        assert status == 302
        assert headers.get("Location") == "/"


@pytest.fixture(scope="module")
def production(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Production]:
    with ExitStack() as stack:
        deployment = Production(tmp_path_factory.mktemp("production"), stack)
        deployment.start()
        yield deployment


def test_signing_in_through_the_proxy(production: Production) -> None:
    browser = Browser(production)
    browser.sign_in()
    assert all(cookie.startswith("__Host-") and "Secure" in cookie for cookie in browser.set_cookies)
    session = next(cookie for cookie in browser.set_cookies if cookie.startswith("__Host-sessionid"))
    assert "HttpOnly" in session
    assert "SameSite=Lax" in session
    status, _, headers = browser.request("GET", "/clusters/local/")
    assert status == 200
    assert "max-age=31536000" in headers["Strict-Transport-Security"]
    assert "script-src 'self'" in headers["Content-Security-Policy"]
    events = production.manage("audit", "export", "--kind", "users.signed-in")
    # the address from the proxy, not the one that the client forged (6.6.6.6)
    assert '"address": "127.0.0.1"' in events
    production.manage("audit", "verify")


def test_only_signed_in_users_upload_through_the_proxy(production: Production) -> None:
    browser = Browser(production)
    browser.sign_in()
    path = "/clusters/local/backups/definitions/file/"
    form = {"padding": "x" * (1 << 20)}
    # the request reached Django, which rejects it for the missing CSRF token
    assert browser.request("POST", path, form)[0] == 403
    for target in (path, "/login/"):
        connection = HTTPSConnection(
            "localhost", production.https, timeout=WAIT_TIMEOUT_S, context=production.ssl_context
        )
        connection.request("POST", target, headers={"Content-Length": str(1 << 20)})
        assert connection.getresponse().status == 413
        connection.close()


def test_http_redirects_to_https(production: Production) -> None:
    with socket.create_connection(("127.0.0.1", production._http), 10) as plain:
        plain.sendall(b"GET /x HTTP/1.1\r\nHost: localhost\r\nConnection: close\r\n\r\n")
        response = plain.recv(4096)
    assert b" 308 " in response
    assert b"Location: https://localhost/x" in response


def test_live_page_receives_changes_from_another_process(production: Production) -> None:
    """The WebSocket goes through the proxy. A third process writes the change, and Redis broadcasts it."""
    import websockets

    browser = Browser(production)
    browser.sign_in()
    url = f"wss://localhost:{production.https}/live/?view=/clusters/local/operations/"
    headers = {"Cookie": browser.cookie}

    async def connect(origin: str) -> Any:
        return await websockets.connect(
            url,
            ssl=production.ssl_context,
            origin=websockets.Origin(origin),
            additional_headers=headers,
            max_size=None,
        )

    async def scenario() -> None:
        sockets = [await connect(f"https://localhost:{production.https}") for _ in range(4)]
        for websocket in sockets:
            await asyncio.wait_for(websocket.recv(), WAIT_TIMEOUT_S)
        code = (
            "from brokers.models import *; Operation.objects.create(cluster=Cluster.objects.get(), "
            "kind='failover', target='seen from afar', state='failed')"
        )
        await asyncio.to_thread(production.manage, "shell", "-v0", "-c", code)
        for websocket in sockets:
            text = ""
            while "seen from afar" not in text:
                await websocket.send(".")
                text = str(await asyncio.wait_for(websocket.recv(), WAIT_TIMEOUT_S))
            await websocket.close()
        for foreign in ("https://evil.example", f"http://localhost:{production.https}"):
            with pytest.raises(websockets.InvalidStatus):
                await connect(foreign)

    asyncio.run(scenario())


def test_session_is_valid_in_both_web_processes(production: Production) -> None:
    browser = Browser(production)
    browser.sign_in()
    for _ in range(6):
        assert browser.request("GET", "/clusters/local/operations/")[0] == 200


def test_one_time_codes_and_rate_limits_are_atomic_and_shared(production: Production) -> None:
    code = """
from concurrent.futures import ThreadPoolExecutor
from django.core.cache import cache
from mqconsole.accounts import throttle
throttle.MINUTE_S = 10**9
cache.add("code", "expired", -1)
with ThreadPoolExecutor(8) as pool:
    print(sum(pool.map(lambda _: cache.add("code", "y", None), range(40))))
    print(sum(pool.map(lambda _: not throttle.is_rate_exceeded("test", 25), range(40))))
"""
    assert production.manage("shell", "-v0", "-c", code).split() == ["1", "25"]
    assert production.manage("shell", "-v0", "-c", code).split() == ["0", "0"]


def test_console_works_while_redis_rejects_it(production: Production) -> None:
    def wait_for_status(status: str) -> None:
        until(lambda: f'"redis": "{status}"' in Browser(production).request("GET", "/readyz")[1], status)

    wait_for_status("ok")
    server = Redis.from_url(production.env["REDIS_URL"])
    with server:
        server.config_set("requirepass", "another")
        try:
            for client_type in ("normal", "pubsub"):
                server.client_kill_filter(_type=client_type)
            wait_for_status("unavailable")
            test_live_page_receives_changes_from_another_process(production)
        finally:
            server.config_set("requirepass", REDIS_PASSWORD)
        wait_for_status("ok")
        with server.pubsub(ignore_subscribe_messages=True) as subscription:
            subscription.subscribe(REDIS_CHANNEL)
            Browser(production).sign_in()
            until(subscription.get_message, "changes are announced again")
