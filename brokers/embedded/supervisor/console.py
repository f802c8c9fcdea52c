"""Start and stop the console's processes: the web server and the services process."""

from __future__ import annotations

import asyncio
import sys
from collections.abc import Mapping
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Final

from brokers.embedded.supervisor.child import Child, Process, ProcessSpec, execute, python_command
from brokers.embedded.supervisor.fork_server import ForkServer
from brokers.embedded.supervisor.hang_detector import HangDetector
from brokers.embedded.supervisor.home import Port
from brokers.embedded.supervisor.sign_in_hint import describe_sign_in
from brokers.embedded.supervisor.supervisor import StartFailed, Supervisor, last_lines
from brokers.system.environment import env

WEB_STARTUP_TIMEOUT_S: Final = 60.0
STOP_ORDER: Final = ("web", "services")
"""The console's processes in shutdown order. The one that accepts new work stops first."""
SERVICES_GRACE_PERIOD_S: Final = 20.0
"""The time for running tasks to finish. An operation that takes longer resumes after the next start."""
MAX_OOM_SCORE_ADJUSTMENT: Final = 1000
CONTAINER_STOP_TIMEOUT_S: Final = 4.0
"""The console's shutdown timeout in a container. The rest of Docker's 10 s is for the node, which stops last."""


@dataclass(frozen=True, slots=True)
class ConsoleSettings:
    """The Django settings that the supervisor needs. The preloader reports them."""

    database: str
    tasks_queue: str
    backup_warning: str
    """The reason why the console's database is not backed up, if any."""


def web_address() -> Port:
    """Return the console's address from ``MQ_HTTP_HOST`` and ``MQ_HTTP_PORT``. Raises ConfigError."""
    return Port(env.MQ_HTTP_HOST, env.MQ_HTTP_PORT, "the console", "MQ_HTTP_PORT")


def raise_oom_score(pid: int) -> None:
    """Make the kernel kill a process and its future children before a node when memory runs out."""
    try:
        Path(f"/proc/{pid}/oom_score_adj").write_text(str(MAX_OOM_SCORE_ADJUSTMENT), encoding="ascii")
    except OSError as error:
        print(
            f"warning: a node may be killed before the console if memory runs out: {error}", file=sys.stderr
        )


class ConsoleProcesses:
    """Starts and stops the console's processes, with extra environment ``variables``. It needs no local nodes."""

    def __init__(
        self, supervisor: Supervisor, home: Path, web: Port, variables: Mapping[str, str] | None = None
    ) -> None:
        self._supervisor = supervisor
        self._home = home
        self._web = web
        self._variables = {
            "DJANGO_SETTINGS_MODULE": "mqconsole.settings",
            "MQ_HOME": str(home),
            "MQ_HTTP_PORT": str(web.number),
            **(variables or {}),
        }
        argv = python_command("-m", "mqconsole.preloader")
        self._preloader = ForkServer(supervisor, ProcessSpec("preloader", argv, self._variables))
        self._has_preloader = True
        self._settings: ConsoleSettings | None = None
        self._is_admin_new = False
        self._hang_detector: HangDetector | None = None
        self._hang_detection: asyncio.Future[None] | None = None

    async def load(self) -> ConsoleSettings:
        """Import the console and validate its settings, without using the database. Raises StartFailed."""
        if self._settings is None:
            self._settings = ConsoleSettings(**await self._preloader.start())
        return self._settings

    async def start(self) -> None:
        """Migrate the database, create the admin user and start all processes. Raises StartFailed."""
        settings = await self.load()
        await self.run_command("migrate", "--no-input", "--verbosity", "0")
        self._is_admin_new = "created" in await self.run_command("ensure_admin")
        if env.MQ_CONSOLE_MODE == "threads":
            web = await self._start_services(self._web_spec("mqconsole.single_process"))
            await self._wait_for_web(web)
        else:
            web = await self._supervisor.start(self._web_spec("daphne"))
            await self._wait_for_web(web)
            await self._start_services(self._spec("services", "mqconsole", "services"))
        # From now on, the preloader would only retain another copy of each modified page.
        self._has_preloader = False
        await self._preloader.stop()
        if settings.backup_warning:
            self._supervisor.report(settings.backup_warning)

    async def stop(self, timeout_s: float | None = None) -> None:
        """Stop the processes, and kill those that still run after ``timeout_s``. They cannot be started again."""
        if self._hang_detection is not None:
            self._hang_detection.cancel()  # A process that is stopping sends no heartbeats.
        if timeout_s is not None:
            for child in self._supervisor.children:
                if child.spec.name in STOP_ORDER:
                    asyncio.get_running_loop().call_later(timeout_s, child.kill)
        for name in STOP_ORDER:
            await self._supervisor.stop(name)
        if self._hang_detector is not None:
            self._hang_detector.close()  # Only now, because the services announce their stop on its socket.
        await self._preloader.stop()

    async def run_command(self, command: str, *args: str) -> str:
        """Run an ``mqconsole`` command after ``load``, and return the end of its output. Raises StartFailed."""
        return await self._supervisor.run_once(self._spec(command, "mqconsole", command, *args))

    def format_banner(self, proxy_url: str | None = None) -> str:
        """Return the lines that explain how to sign in. They may contain the password."""
        proxied = f" and {proxy_url}" if proxy_url else ""
        return (
            f"  Console    http://{_display_host(self._web.host)}:{self._web.number}/{proxied}\n"
            f"{describe_sign_in(self._home, self._is_admin_new)}"
        )

    def _spec(self, name: str, module: str, *args: str) -> ProcessSpec:
        return ProcessSpec(name, python_command("-m", module, *args), spawn=self._spawn)

    def _web_spec(self, module: str) -> ProcessSpec:
        return self._spec(
            "web",
            module,
            f"--bind={self._web.host}",
            f"--port={self._web.number}",
            "--verbosity=0",
            # After a restart, all open pages reconnect at once, and some wait longer than 5 s.
            "--websocket_connect_timeout=60",
            "mqconsole.asgi:application",
        )

    def _spawn(self, spec: ProcessSpec) -> Process:
        if self._has_preloader:
            return self._preloader.fork(spec)
        process = execute(replace(spec, env={**self._variables, **spec.env}))
        raise_oom_score(process.pid)
        return process

    async def _start_services(self, spec: ProcessSpec) -> Child:
        """Start the process that runs the services, and replace it whenever it hangs."""
        detector = HangDetector()
        self._hang_detector = detector
        child = await self._supervisor.start(
            replace(spec, env=detector.variables, grace_period_s=SERVICES_GRACE_PERIOD_S)
        )
        self._hang_detection = self._supervisor.watch(
            f"watching the heartbeats of {spec.name}", detector.watch(child, self._supervisor.report)
        )
        return child

    async def _wait_for_web(self, web: Child) -> None:
        host = self._web.host
        port = self._web.number
        loop = asyncio.get_running_loop()
        deadline = loop.time() + WEB_STARTUP_TIMEOUT_S
        while not await _responds_to_http(host, port):
            if web.crash_count:
                raise StartFailed(f"the web server exited during startup:{last_lines(web)}")
            if loop.time() > deadline:
                raise StartFailed(
                    f"the web server did not respond within {WEB_STARTUP_TIMEOUT_S:g} s:{last_lines(web)}"
                )
            await asyncio.sleep(0.1)


def _display_host(host: str) -> str:
    return "localhost" if host in ("127.0.0.1", "0.0.0.0", "::1", "::") else host  # noqa: S104  not bound


async def _responds_to_http(host: str, port: int) -> bool:
    """Return whether the server sends any HTTP response, regardless of its status code."""
    try:
        async with asyncio.timeout(10.0):
            reader, writer = await asyncio.open_connection(host, port)
            try:
                writer.write(b"GET /healthz HTTP/1.1\r\nHost: localhost\r\nConnection: close\r\n\r\n")
                return (await reader.readline()).startswith(b"HTTP/1.")
            finally:
                writer.transport.abort()
    except OSError, TimeoutError:
        # The server is not listening yet; the caller retries.
        return False
