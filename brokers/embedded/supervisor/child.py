"""A supervised child process: restarted with backoff when it exits, and stopped gracefully."""

from __future__ import annotations

import asyncio
import os
import signal
import subprocess
import sys
from collections.abc import Callable, Mapping
from dataclasses import dataclass, field
from pathlib import Path
from typing import IO, Final, Protocol

from brokers.embedded.engine.log_files import SUPERVISOR_PREFIX
from brokers.embedded.engine.secret_files import SECRET_VARIABLES
from brokers.embedded.supervisor.logs import LogFile
from brokers.system.process_options import ProcessOption, set_process_option

PROJECT_ROOT: Final = Path(__file__).resolve().parents[3]
"""The checkout or site-packages. Child processes run here, to import nothing from the user's directory."""

_BROKER_SECRETS: Final = ("MQ_DEFAULT_PASSWORD", "MQ_AUTH_HTTP_", "MQ_ANONYMOUS_", "MQ_STOMP_")
WITHOUT_CONSOLE_SECRETS: Final[Mapping[str, None]] = dict.fromkeys(
    {*SECRET_VARIABLES, "AWS_SECRET_ACCESS_KEY", "AWS_SESSION_TOKEN"}
    - {name for name in SECRET_VARIABLES if name.startswith(_BROKER_SECRETS)}
)
"""The ``ProcessSpec.env`` of the broker's processes."""


class Process(Protocol):
    """A child of this process that leads its own process group: the part of ``subprocess.Popen`` used here."""

    @property
    def pid(self) -> int: ...
    @property
    def stdout(self) -> IO[bytes] | None: ...
    @property
    def returncode(self) -> int | None: ...
    def wait(self) -> int: ...


class Observer(Protocol):
    """Is notified when a process starts and exits. ``report`` writes a problem to the process's log."""

    async def on_start(self, report: Callable[[str], None]) -> None: ...
    async def on_exit(self, code: int, report: Callable[[str], None]) -> None: ...


def execute(spec: ProcessSpec, stdin: int = subprocess.DEVNULL) -> Process:
    """Start the program of ``spec``. Raises OSError."""
    # Use a new session so that Ctrl-C reaches only the supervisor, which stops children in order.
    return subprocess.Popen(
        spec.argv,
        stdin=stdin,
        stdout=subprocess.PIPE,
        stderr=subprocess.STDOUT,
        cwd=spec.cwd,
        env=spec.environment(),
        start_new_session=True,
        preexec_fn=terminate_with_parent(),
    )


@dataclass(frozen=True, slots=True)
class ProcessSpec:
    """The name, command line and stop behavior of a child process.

    ``env`` is merged into the supervisor's environment; a value of None removes a variable.
    ``grace_period_s`` is the time between SIGTERM and SIGKILL. ``spawn`` creates the process or raises OSError.
    """

    name: str
    argv: tuple[str, ...]
    env: Mapping[str, str | None] = field(default_factory=dict)
    cwd: Path = PROJECT_ROOT
    grace_period_s: float = 15.0
    spawn: Callable[[ProcessSpec], Process] = execute
    observer: Observer | None = field(default=None, compare=False)

    def environment(self) -> dict[str, str]:
        """Return the complete environment for the process."""
        merged: dict[str, str | None] = {
            **os.environ,
            "PYTHONUNBUFFERED": "1",
            "MQ_PROGRAM": self.name,
            **self.env,
        }
        return {key: value for key, value in merged.items() if value is not None}


def python_command(*args: str) -> tuple[str, ...]:
    """Return a command line that runs the current Python interpreter with ``args``."""
    return (sys.executable, *args)


def terminate_with_parent(parent: int | None = None) -> Callable[[], None]:
    """Return a ``preexec_fn`` that makes the child receive SIGTERM if ``parent`` (default: this process) dies."""
    parent = parent or os.getpid()

    def before_exec() -> None:
        set_process_option(ProcessOption.PDEATHSIG, signal.SIGTERM)
        if os.getppid() != parent:
            # The parent died before the option took effect.
            os._exit(1)

    return before_exec


INITIAL_BACKOFF_S: Final = 0.25
"""The delay before the first restart. It doubles with each further restart."""
MAX_BACKOFF_S: Final = 15.0
BACKOFF_RESET_S: Final = 30.0
"""The backoff is reset after a process has run for this long."""

_READ_BYTES: Final = 65_536
_RUNNING_POLL_INTERVAL_S: Final = 0.5
_EXITING_POLL_INTERVAL_S: Final = 0.01


class Child:
    """A supervised child process, which is started from a ``ProcessSpec`` and restarted when it exits.

    ``report`` receives one line for each event that the operator should see.
    """

    def __init__(self, spec: ProcessSpec, log: LogFile, report: Callable[[str], None]) -> None:
        self.spec = spec
        self.log = log
        self.crash_count = 0
        """The number of unexpected exits."""
        self._report = report
        self._process: Process | None = None
        self._stopping = asyncio.Event()
        self._supervise_task: asyncio.Task[None] | None = None

    @property
    def pid(self) -> int | None:
        """The process ID, or None if the process is not running."""
        process = self._process
        return process.pid if process is not None and process.returncode is None else None

    def start(self) -> asyncio.Task[None]:
        """Start the process, and return the task that restarts it until ``stop``. Raises OSError."""
        self._supervise_task = asyncio.create_task(self._supervise(self._spawn()))
        return self._supervise_task

    async def run_once(self) -> int:
        """Run the process to completion. Return its exit code, or the negated signal number."""
        return await self._capture_until_exit(self._spawn())

    async def stop(self, force: asyncio.Event) -> None:
        """Send SIGTERM, then SIGKILL after the grace period or once ``force`` is set. Wait for exit.

        Any remaining members of the process group are killed too.
        """
        self._stopping.set()
        if self._supervise_task is None:
            return
        if self.pid is not None:
            os.kill(self.pid, signal.SIGTERM)  # Popen.terminate could reap it before its group is killed.
        forced = asyncio.create_task(force.wait())
        done, _ = await asyncio.wait(
            [self._supervise_task, forced],
            timeout=self.spec.grace_period_s,
            return_when=asyncio.FIRST_COMPLETED,
        )
        forced.cancel()
        if self._supervise_task not in done:
            if forced not in done:
                self._report(
                    f"{self.spec.name} did not stop within {self.spec.grace_period_s:g} s; killing it"
                )
            self.kill()
        await asyncio.wait([self._supervise_task])  # The caller of ``start`` handles its failure.

    def kill(self) -> None:
        """Send SIGKILL to the whole process group immediately."""
        self._stopping.set()
        if self._process is not None:
            self._kill_group(self._process)

    def log_event(self, text: str) -> None:
        """Write a line of the supervisor to the process's own log."""
        self.log.write_line(f"{SUPERVISOR_PREFIX}{text}")

    async def _supervise(self, process: Process) -> None:
        loop = asyncio.get_running_loop()
        backoff = INITIAL_BACKOFF_S
        while True:
            started = loop.time()
            code = await self._capture_until_exit(process)
            if self._stopping.is_set():
                return
            self.crash_count += 1
            uptime = loop.time() - started
            exit_description = f"{describe_exit(code)} after {uptime:.1f} s"
            if uptime >= BACKOFF_RESET_S:
                backoff = INITIAL_BACKOFF_S
            while True:
                self._report(f"{self.spec.name} {exit_description}; restarting in {backoff:g} s")
                try:
                    async with asyncio.timeout(backoff):
                        await self._stopping.wait()
                    return
                except TimeoutError:
                    backoff = min(2 * backoff, MAX_BACKOFF_S)
                try:
                    process = self._spawn()
                    if self._stopping.is_set():
                        os.kill(process.pid, signal.SIGTERM)
                    break
                except OSError as error:
                    # Running out of memory or processes may be temporary, so retry indefinitely.
                    exit_description = f"could not be started ({error})"
            self._report(f"{self.spec.name} restarted (pid {process.pid})")

    def _spawn(self) -> Process:
        self._process = self.spec.spawn(self.spec)
        self.log_event(f"started as pid {self._process.pid}")
        return self._process

    async def _capture_until_exit(self, process: Process) -> int:
        pump = asyncio.create_task(self._pump(process))
        observer = self.spec.observer
        try:
            if observer is not None:
                await observer.on_start(self.log_event)
            await _wait_for_exit(process, pump)
            # Grandchildren may hold the pipe open, so kill them to end the output. This must precede wait():
            # until the process is reaped, its PID cannot be reused by another group.
            self._kill_group(process)
            code = process.wait()
            await pump
        finally:
            pump.cancel()
            # After a failure or a cancellation, the process must not run on without supervision.
            self._kill_group(process)
            process.wait()
        self.log_event(describe_exit(code))
        if observer is not None:
            await observer.on_exit(code, self.log_event)
        return code

    async def _pump(self, process: Process) -> None:
        reader = asyncio.StreamReader()
        transport, _ = await asyncio.get_running_loop().connect_read_pipe(
            lambda: asyncio.StreamReaderProtocol(reader), process.stdout
        )
        try:
            while data := await reader.read(_READ_BYTES):
                self.log.feed(data)
        finally:
            transport.close()
        self.log.flush_partial_line()

    def _kill_group(self, process: Process) -> None:
        if process.returncode is None:
            os.killpg(process.pid, signal.SIGKILL)


async def _wait_for_exit(process: Process, pump: asyncio.Task[None]) -> None:
    """Wait for the process to exit without reaping it. Raises the error of ``pump``, which reads its output.

    The end of the output announces an exit at once, unless a grandchild holds the pipe open. A pidfd would need no
    polling, but many Python builds, older kernels and some seccomp profiles do not provide it.
    """
    while os.waitid(os.P_PID, process.pid, os.WEXITED | os.WNOHANG | os.WNOWAIT) is None:  # noqa: ASYNC222  WNOHANG
        if pump.done():
            pump.result()
            await asyncio.sleep(_EXITING_POLL_INTERVAL_S)
        else:
            # All children share one wakeup.
            phase_s = asyncio.get_running_loop().time() % _RUNNING_POLL_INTERVAL_S
            await asyncio.wait([pump], timeout=_RUNNING_POLL_INTERVAL_S - phase_s)


def describe_exit(code: int) -> str:
    """Describe an exit code, for example "exited with 1" or "was killed by SIGKILL"."""
    if code >= 0:
        return f"exited with {code}"
    try:
        return f"was killed by {signal.Signals(-code).name}"
    except ValueError:
        return f"was killed by signal {-code}"
