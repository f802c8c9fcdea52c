"""Fixtures for browser tests: a real cluster, web server and browser."""

from __future__ import annotations

import json
import os
import shutil
import signal
import sqlite3
import subprocess
import sys
import time
from collections.abc import Iterator
from contextlib import closing, contextmanager
from http.client import HTTPConnection
from pathlib import Path
from typing import Final

import pytest
from playwright.sync_api import Browser, Page, expect, sync_playwright

from brokers.embedded.supervisor.child import PROJECT_ROOT, terminate_with_parent
from tests.cluster.harness import Cluster, free_port
from tests.prerequisites import skip_loudly
from tests.strict_templates import MARKER
from tests.timeouts import WAIT_TIMEOUT_S

CHROMIUM: Final = next(
    filter(None, map(shutil.which, ("chromium-headless-shell", "chromium", "chromium-browser"))), None
)
"""Debian's Chromium, preferably the headless shell.

In the full browser, closing a tab hangs about once in a few hundred times.
"""
ARGUMENTS: Final = [
    "--no-sandbox",
    "--disable-gpu",
    "--disable-background-networking",
    "--disable-component-update",
    "--disable-sync",
    "--no-first-run",
    "--disable-quic",
]
PASSWORD: Final = "a password for tests alone"
SESSIONS: Final = 100
"""Number of pre-created sessions per user, which bypass the sign-in form."""
START_TIMEOUT_S: Final = WAIT_TIMEOUT_S
"""Time allowed for the web server to start."""
FORK_SERVER_SCRIPT: Final = """
import json, os, sys
import django
from brokers.embedded.supervisor.child import terminate_with_parent
django.setup()
tie = terminate_with_parent()
for line in sys.stdin:
    code, wait = json.loads(line)
    child = os.fork()
    if not child:
        tie()
        os.setsid()
        os.dup2(2, 1)
        exec(code, {})
        break
    print(os.waitpid(child, 0)[1] if wait else child, flush=True)
"""
"""Runs each input line's code in a forked process, to avoid the second that Django setup takes.

Replies with the exit status when asked to wait, and otherwise immediately with the PID.
"""
CREATE_USERS_SCRIPT: Final = f"""
import time
from datetime import timedelta
from django.conf import settings
from django.contrib import auth
from django.contrib.auth.models import Group
from django.contrib.sessions.backends.db import SessionStore
from django.contrib.sessions.models import Session
from django.core.management import call_command
from django.utils import timezone
from mqconsole.accounts import reauthentication
from mqconsole.accounts.models import User

call_command("migrate", interactive=False, verbosity=0)
call_command("ensure_admin")
for role in ("viewer", "operator"):
    User.objects.create_user(role, password={PASSWORD!r}).groups.add(Group.objects.get(name=role))
expires = timezone.now() + timedelta(days=1)
for user in User.objects.all():
    data = SessionStore().encode({{
        auth.SESSION_KEY: str(user.pk),
        auth.BACKEND_SESSION_KEY: settings.AUTHENTICATION_BACKENDS[-1],
        auth.HASH_SESSION_KEY: user.get_session_auth_hash(),
        reauthentication.AUTHENTICATED_AT_KEY: int(time.time()),
    }})
    Session.objects.bulk_create(
        Session(session_key=f"{{user.username}}session{{number}}", session_data=data, expire_date=expires)
        for number in range({SESSIONS})
    )
"""
"""Creates the database, the admin and one user per role, each with unused sessions."""
TIMEOUT_MS: Final = round(1000 * WAIT_TIMEOUT_S)
"""Time allowed for a page to show something, far more than it normally needs."""
expect.set_options(timeout=TIMEOUT_MS)


def require_chromium() -> None:
    """Skip the test if Chromium is not installed."""
    if CHROMIUM is None:
        skip_loudly("Chromium is not installed: apt-get install chromium")


@pytest.fixture(scope="package", autouse=True)
def _chromium_is_installed() -> None:
    require_chromium()


class Console:
    """Daphne in a separate process, connected to a test cluster."""

    def __init__(self, cluster: Cluster, server_settings: str = "tests.browser.settings") -> None:
        self.cluster = cluster
        self._server_settings = server_settings
        self.port = free_port()
        self.url = f"http://localhost:{self.port}"
        self._env = {
            **{name: value for name, value in os.environ.items() if not name.startswith("MQ_")},
            "DJANGO_SETTINGS_MODULE": "mqconsole.settings",
            "MQ_HOME": str(cluster.config.home),
            "MQ_AMQP_PORT": str(cluster.config.nodes[0].amqp),
            "MQ_ADMIN_PASSWORD": PASSWORD,
            "MQ_PROOF_SECONDS": "3600",  # sessions are created long before they are used
            "MQ_TRACE_URL": "https://traces.example/trace/{trace_id}",
            "MQ_OUTGOING_ALLOWED": "127.0.0.0/8",  # the test notification receivers listen there
        }
        self._process: subprocess.Popen[bytes] | None = None
        self._shell: subprocess.Popen[str] | None = None
        self._sessions = iter(range(SESSIONS))

    def session(self, name: str) -> str:
        """Return the key of an unused session of the user ``name``."""
        return f"{name}session{next(self._sessions)}"

    @property
    def env(self) -> dict[str, str]:
        """The server's environment, for other processes of the same console."""
        return self._env

    @property
    def log(self) -> Path:
        """The path of the server's log file."""
        return self.cluster.config.home / "logs" / "web.log"

    def manage(self, *args: str, **env: str) -> None:
        """Run ``manage.py`` with the server's environment plus ``env``."""
        subprocess.run(
            [sys.executable, "manage.py", *args],
            cwd=PROJECT_ROOT,
            env={**self._env, **env},
            check=True,
            timeout=START_TIMEOUT_S,
        )

    def run_code(self, code: str) -> None:
        """Run ``code`` in a process with the console's Django settings, and wait for it."""
        assert self._send_to_fork_server(code, wait=True) == 0, (
            f"the script failed (see the output above): {code}"
        )

    @contextmanager
    def run_in_background(self, code: str) -> Iterator[None]:
        """Run ``code`` in the background, and kill it and its children on exit."""
        process = self._send_to_fork_server(code, wait=False)
        try:
            yield
        finally:
            os.killpg(process, signal.SIGKILL)

    def _send_to_fork_server(self, code: str, *, wait: bool) -> int:
        if self._shell is None:
            self._shell = subprocess.Popen(
                [sys.executable, "-c", FORK_SERVER_SCRIPT],
                cwd=PROJECT_ROOT,
                env=self._env,
                stdin=subprocess.PIPE,
                stdout=subprocess.PIPE,
                text=True,
                preexec_fn=terminate_with_parent(),
            )
        assert self._shell.stdin is not None
        assert self._shell.stdout is not None
        print(json.dumps([code, wait]), file=self._shell.stdin, flush=True)
        return int(self._shell.stdout.readline())

    def prepare(self) -> None:
        """Create the database, the admin and one user per role."""
        self.run_code(CREATE_USERS_SCRIPT)

    def reset_alerts(self) -> None:
        """Resolve the alerts of earlier tests, whose evaluator is no longer running."""
        # It imports models, and the screenshot script loads this module without Django.
        from monitoring import heartbeats

        with closing(
            sqlite3.connect(self.cluster.config.home / "console.sqlite3", timeout=START_TIMEOUT_S)
        ) as database:
            with database:
                database.execute(
                    "UPDATE monitoring_alert SET state = 'resolved', resolved = changed WHERE resolved IS NULL"
                )
                # Otherwise the overview reports that the evaluator of an earlier test has stopped.
                database.execute("DELETE FROM monitoring_heartbeat WHERE name = ?", (heartbeats.EVALUATION,))

    def start(self) -> None:
        """Start the server and wait until it is healthy."""
        self.log.parent.mkdir(exist_ok=True)
        with self.log.open("ab") as output:
            self._process = subprocess.Popen(
                [
                    sys.executable,
                    "-m",
                    "daphne",
                    "-v",
                    "0",
                    "--websocket_connect_timeout",
                    "60",
                    "-b",
                    "127.0.0.1",
                    "-p",
                    str(self.port),
                    "mqconsole.asgi:application",
                ],
                cwd=PROJECT_ROOT,
                env={**self._env, "DJANGO_SETTINGS_MODULE": self._server_settings},
                stdin=subprocess.DEVNULL,
                stdout=output,
                stderr=subprocess.STDOUT,
                start_new_session=True,
                preexec_fn=terminate_with_parent(),
            )
        deadline = time.monotonic() + START_TIMEOUT_S
        while not self._is_healthy():
            assert self._process.poll() is None, self.log.read_text()
            if time.monotonic() > deadline:
                raise AssertionError(f"the web server did not start within {START_TIMEOUT_S:g} s")
            time.sleep(0.05)

    @property
    def is_running(self) -> bool:
        """Whether the server process is running."""
        return self._process is not None and self._process.poll() is None

    @property
    def pid(self) -> int:
        """The PID of the server, which must be running."""
        assert self._process is not None
        return self._process.pid

    def close(self) -> None:
        """Kill the server and the fork server."""
        self.kill()
        if self._shell is not None:
            self._shell.kill()
            self._shell.communicate()

    def kill(self) -> None:
        """Kill the server with SIGKILL to simulate a crash."""
        if self._process is not None:
            self._process.kill()
            self._process.wait()
            self._process = None

    def _is_healthy(self) -> bool:
        connection = HTTPConnection("127.0.0.1", self.port, timeout=5)
        try:
            connection.request("GET", "/healthz", headers={"Host": "localhost"})
            return connection.getresponse().status == 200
        except OSError:
            return False
        finally:
            connection.close()


@pytest.fixture(scope="package")
def _stack(tmp_path_factory: pytest.TempPathFactory, migrated: Path) -> Iterator[Console]:
    # Rebalancing after one test has restarted a node could undo the next test's leadership transfer.
    with Cluster(tmp_path_factory.mktemp("browser") / "home", env={"MQ_BALANCE_AFTER": "3600"}) as cluster:
        shutil.copy(migrated, cluster.config.home / "console.sqlite3")
        console = Console(cluster)
        try:
            cluster.start()
            console.prepare()
            yield console
        finally:
            console.close()


@pytest.fixture
def console(_stack: Console) -> Iterator[Console]:
    """A console with three running nodes. It is created once and reset before each test."""
    cluster = _stack.cluster
    for name in cluster.names:
        if name not in cluster.running():
            cluster.start_node(name)
    cluster.wait_until_complete()
    _stack.reset_alerts()
    if not _stack.is_running:
        _stack.start()
    earlier_output = len(_stack.log.read_text())
    yield _stack
    output = _stack.log.read_text()
    # pytest shows this output when the test fails.
    print(output[-4000:])
    print(cluster.log_tails(20))
    assert [line for line in output[earlier_output:].splitlines() if line.startswith(MARKER)] == []


@pytest.fixture(scope="package")
def chromium() -> Iterator[Browser]:
    """Debian's Chromium. Package-scoped, because this thread can run no other event loop while it is open."""
    with sync_playwright() as playwright:
        browser = playwright.chromium.launch(executable_path=CHROMIUM, args=ARGUMENTS)
        yield browser
        browser.close()


@pytest.fixture
def page(chromium: Browser) -> Iterator[Page]:
    """A tab in a fresh profile. A script error or Content Security Policy violation fails the test."""
    context = chromium.new_context()
    context.set_default_timeout(TIMEOUT_MS)
    page = context.new_page()
    errors: list[str] = []
    page.on("pageerror", lambda error: errors.append(str(error)))
    page.on("console", lambda message: errors.append(message.text) if _is_serious(message.text) else None)
    # pytest shows this output when the test fails.
    page.on("requestfailed", lambda request: print(f"did not load: {request.url} ({request.failure})"))
    page.on(
        "response",
        lambda response: print(f"{response.status}: {response.url}") if response.status >= 400 else None,
    )
    yield page
    context.close()
    assert errors == []


def _is_serious(text: str) -> bool:
    return "Content Security Policy" in text or "oobErrorNoTarget" in text


def sign_in(page: Page, console: Console, name: str) -> None:
    """Open the console as ``name`` with a pre-created session, because password hashing is slow."""
    page.context.add_cookies([{"name": "sessionid", "value": console.session(name), "url": console.url}])
    page.goto(f"{console.url}/clusters/local/")
