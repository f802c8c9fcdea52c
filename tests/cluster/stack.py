"""The full stack under ``manage.py run``. Tests kill its processes by PID and operate it over HTTP, like a user."""

from __future__ import annotations

import json
import os
import re
import signal
import socket
import sqlite3
import subprocess
import sys
import time
import urllib.parse
import urllib.request
from collections.abc import Iterator, Sequence
from contextlib import closing, contextmanager
from http.client import HTTPException
from http.cookiejar import CookieJar
from pathlib import Path
from typing import Any, Final

from brokers.embedded.engine.processes import running_nodes
from brokers.embedded.supervisor.child import PROJECT_ROOT, terminate_with_parent
from tests.cluster.harness import Cluster, free_base_port, free_port, remove_home
from tests.cluster.services import pause_process_group
from tests.timeouts import WAIT_TIMEOUT_S

START_TIMEOUT_S: Final = WAIT_TIMEOUT_S
"""The startup timeout: six Python processes must start on a machine that is busy with other tests."""
RELOGIN_INTERVAL_S: Final = 120.0
"""Log in again after this long, because destructive operations require re-authentication after five minutes."""
ADMIN: Final = ("admin", "a password for tests alone")
RUN_COMMAND: Final = (sys.executable, "manage.py", "run")


def is_listening(port: int) -> bool:
    with socket.socket() as probe:
        return probe.connect_ex(("127.0.0.1", port)) == 0


def _is_open(operation: dict[str, Any]) -> bool:
    from brokers.models import Operation  # The soak test imports this module without Django's settings.

    return operation["state"] in Operation.OPEN_STATES


class RunProcess:
    """A ``manage.py run`` process."""

    def __init__(
        self,
        home: Path,
        amqp: int,
        http: int,
        command: Sequence[str] = RUN_COMMAND,
        cwd: Path = PROJECT_ROOT,
        /,
        **env: str,
    ) -> None:
        self.output_path = home.with_suffix(".out")
        variables = {"MQ_HOME": home, "MQ_AMQP_PORT": amqp, "MQ_HTTP_PORT": http, **env}
        inherited = {key: value for key, value in os.environ.items() if not key.startswith("MQ_")}
        with self.output_path.open("wb") as output:
            self.process = subprocess.Popen(
                command,
                cwd=cwd,
                env={**inherited, **{key: str(value) for key, value in variables.items()}},
                stdout=output,
                stderr=subprocess.STDOUT,
                preexec_fn=terminate_with_parent(),
            )

    def wait_until_up(self) -> str:
        """Wait until the process has printed its usage banner, and return its output."""
        deadline = time.monotonic() + START_TIMEOUT_S
        while "  Stop " not in (text := self.output_path.read_text()):
            assert self.process.poll() is None, f"the process exited with {self.process.returncode}:\n{text}"
            if time.monotonic() > deadline:
                raise AssertionError(f"not up within {START_TIMEOUT_S:g} s:\n{text}")
            time.sleep(0.1)
        return text

    def interrupt(self) -> tuple[int, str]:
        """Send SIGINT. Return the exit code and the complete output."""
        self.process.send_signal(signal.SIGINT)
        return self.process.wait(WAIT_TIMEOUT_S), self.output_path.read_text()


class SupervisedCluster(Cluster):
    """A harness view of the stack's nodes, which the supervisor starts and stops."""

    def running(self) -> list[str]:
        return list(running_nodes(self.config.home))

    def pid(self, name: str) -> int:
        return running_nodes(self.config.home)[name]


class FormRejected(Exception):
    """A form was rejected. The message contains the errors shown on the page."""


class WebSession:
    """A logged-in user who loads pages and submits forms."""

    def __init__(self, url: str, name: str, password: str) -> None:
        self._url = url
        self._cookies = CookieJar()
        self._opener = urllib.request.build_opener(urllib.request.HTTPCookieProcessor(self._cookies))
        self.get("/login/")
        self.post("/login/", username=name, password=password)

    @property
    def cookie_header(self) -> str:
        """The session's cookies as the value of a ``Cookie`` header."""
        return "; ".join(f"{cookie.name}={cookie.value}" for cookie in self._cookies)

    def set_language(self, language: str) -> None:
        """Request all further pages in ``language``."""
        self._opener.addheaders = [("Accept-Language", language)]

    def get(self, path: str, **query: Any) -> str:
        """Return a page's HTML. Retry while the web server is unavailable."""
        url = f"{self._url}{path}?{urllib.parse.urlencode(query)}"
        deadline = time.monotonic() + WAIT_TIMEOUT_S
        while True:
            try:
                with self._opener.open(url, timeout=WAIT_TIMEOUT_S) as page:
                    return str(page.read().decode())
            except urllib.error.HTTPError:
                raise
            except OSError, HTTPException:
                assert time.monotonic() < deadline, f"{path} was not served"
                time.sleep(0.1)

    def post(self, path: str, **fields: Any) -> str:
        """Submit a form and return the final URL. Retry while the connection is refused.

        Raise ``FormRejected``, or ``OSError`` or ``HTTPException`` if the server dies during the request.
        """
        token = next(cookie.value for cookie in self._cookies if cookie.name.endswith("csrftoken"))
        data = urllib.parse.urlencode({**fields, "csrfmiddlewaretoken": token}, doseq=True).encode()
        deadline = time.monotonic() + WAIT_TIMEOUT_S
        while True:
            try:
                with self._opener.open(f"{self._url}{path}", data, timeout=WAIT_TIMEOUT_S) as page:
                    return str(page.url)
            except urllib.error.HTTPError as error:
                page_text = error.read().decode()
                errors = re.findall(r'role="alert"[^>]*>(.*?)</', page_text, re.DOTALL) or [page_text[-2000:]]
                raise FormRejected(f"{path}: {error.code}: {' '.join(errors)}") from error
            except urllib.error.URLError as error:
                if not isinstance(error.reason, ConnectionRefusedError) or time.monotonic() > deadline:
                    raise
                time.sleep(0.1)


class Stack:
    """The nodes, the web server and the services under one supervisor, on free ports."""

    def __init__(self, home: Path, command: Sequence[str] = RUN_COMMAND, **env: str) -> None:
        self.home = home
        base = free_base_port(3)
        http = free_port()
        self.url = f"http://localhost:{http}"
        self.run = RunProcess(home, base, http, command, MQ_ADMIN_PASSWORD=ADMIN[1], **env)
        self.run.wait_until_up()
        self.cluster = SupervisedCluster(home, int(env.get("MQ_NODES", "3")), base=base)
        self._session: WebSession | None = None
        self._logged_in_at = 0.0

    @property
    def session(self) -> WebSession:
        """An admin session that is recent enough not to require re-authentication."""
        if self._session is None or time.monotonic() - self._logged_in_at > RELOGIN_INTERVAL_S:
            self._session = WebSession(self.url, *ADMIN)
            self._logged_in_at = time.monotonic()
        return self._session

    @property
    def ports(self) -> list[int]:
        """The AMQP ports of the nodes."""
        return [node.amqp for node in self.cluster.config.nodes]

    def pid(self, service: str) -> int:
        """Return the current PID of a node, or of web or services."""
        text = (self.home / "logs" / f"{service}.log").read_text()
        return int(re.findall(r"--- started as pid (\d+)", text)[-1])

    def kill(self, service: str) -> None:
        """Send SIGKILL and wait until the supervisor has restarted the service."""
        pid = self.pid(service)
        os.kill(pid, signal.SIGKILL)
        self.wait_for_restart(service, pid)

    def wait_for_restart(self, service: str, pid: int) -> None:
        """Wait until the supervisor has replaced the service's process ``pid``."""
        self.cluster.wait_for(lambda: self.pid(service) != pid, f"{service} is restarted")

    @contextmanager
    def paused(self, service: str) -> Iterator[None]:
        """Pause a service and its children for the duration of the block."""
        group = self.pid(service)
        pause_process_group(group, self.home)
        try:
            yield
        finally:
            os.killpg(group, signal.SIGCONT)

    # Operations

    def start_operation(self, path: str, **fields: Any) -> int:
        """Load and confirm an operation's plan, and return its ID. Retry while the cluster is unavailable."""
        deadline = time.monotonic() + WAIT_TIMEOUT_S
        path = f"/clusters/local/{path}"
        while True:
            try:
                plan = re.search(r'name="fingerprint" value="(\w+)"', self.session.get(path, **fields))
                url = self.session.post(path, fingerprint=plan[1] if plan else "", reason="a test", **fields)
                break
            except FormRejected, urllib.error.HTTPError:
                if time.monotonic() > deadline:
                    raise
                time.sleep(0.5)
        match = re.search(r"/operations/(\d+)/", url)
        assert match is not None, url
        return int(match[1])

    def set_rate_limit(self, operation: int, rate: int | None) -> None:
        """Set the operation's rate limit in units per second."""
        path = f"/clusters/local/operations/{operation}/control/"
        self.session.post(path, command="limit", rate=rate or "")

    def rows(self, query: str, *values: Any) -> list[dict[str, Any]]:
        """Run a read-only query on the console's database."""
        url = f"file:{self.home / 'console.sqlite3'}?mode=ro"
        with closing(sqlite3.connect(url, uri=True, timeout=WAIT_TIMEOUT_S)) as database:
            database.row_factory = sqlite3.Row
            return [dict(row) for row in database.execute(query, values)]

    def operation(self, operation_id: int) -> dict[str, Any]:
        """Return an operation's database row."""
        (row,) = self.rows("select * from brokers_operation where id = ?", operation_id)
        return {**row, **{name: json.loads(row[name]) for name in ("params", "plan", "result", "cursor")}}

    def wait_for_progress(self, operation_id: int, fraction: float) -> None:
        """Wait until an operation has completed ``fraction`` of its work or has finished."""

        def reached() -> bool:
            row = self.operation(operation_id)
            return not _is_open(row) or row["progress"] >= 100 * fraction

        self.cluster.wait_for(reached, f"operation {operation_id} is at {fraction:.0%}", WAIT_TIMEOUT_S)

    def wait_until_finished(self, operation_id: int) -> dict[str, Any]:
        """Wait until an operation has finished and return its row."""

        def finished_row() -> dict[str, Any] | None:
            row = self.operation(operation_id)
            return None if _is_open(row) else row

        return self.cluster.wait_for(
            finished_row, f"operation {operation_id} has finished", 2 * WAIT_TIMEOUT_S
        )

    # Shutdown

    def processes(self) -> dict[int, str]:
        """Return the command lines, by PID, of all processes that have this home in their environment."""
        mark = f"MQ_HOME={self.home}".encode()
        commands = {}
        for folder in Path("/proc").glob("[0-9]*"):
            try:
                if mark in (folder / "environ").read_bytes().split(b"\0"):
                    commands[int(folder.name)] = (folder / "cmdline").read_text().replace("\0", " ")
            except FileNotFoundError, ProcessLookupError, PermissionError:
                # The process has exited or belongs to another user.
                continue
        return commands

    def close(self) -> None:
        """Shut down gracefully. If any process survives, kill it and raise AssertionError."""
        try:
            self.run.interrupt()
        finally:
            self.run.process.kill()
            survivors = self.processes()
            for pid in survivors:
                os.kill(pid, signal.SIGKILL)
        assert not survivors, f"these outlived their supervisor: {survivors}"
        remove_home(self.home)
