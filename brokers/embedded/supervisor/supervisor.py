"""Supervise a set of child processes. The first stop signal is graceful; the second kills them."""

from __future__ import annotations

import asyncio
import signal
import traceback
from collections.abc import Awaitable, Callable, Coroutine
from pathlib import Path
from typing import Any

from brokers.embedded.engine.log_files import SUPERVISOR_PREFIX
from brokers.embedded.supervisor.child import Child, ProcessSpec, describe_exit
from brokers.embedded.supervisor.logs import LogFile
from brokers.system.allocator import disable_huge_pages
from brokers.system.environment import env


class StartFailed(Exception):
    """A process failed to start. The message names it and includes the end of its log."""


class SupervisionFailed(StartFailed):
    """A background task of the supervisor failed. Commands report it like a failed start."""


class StopRequested(Exception):
    """A stop signal interrupted the work in progress."""


class Supervisor:
    """Keeps processes running and writes their output to files in ``logs``.

    ``report`` receives messages for the operator, which are also written to supervisor.log.
    """

    def __init__(self, logs: Path, report: Callable[[str], None]) -> None:
        self.children: list[Child] = []
        self.stop_requested = asyncio.Event()
        self.force_requested = asyncio.Event()
        self._log_dir = logs
        self._report = report
        self._echoes_logs = env.MQ_LOG_CONSOLE
        self._log = LogFile(logs / "supervisor.log", "supervisor")
        self._failure: str | None = None
        disable_huge_pages()  # The children inherit this, so it also covers their imports.

    def report(self, text: str) -> None:
        """Show a message to the operator and write it to the log."""
        self._log.write_line(text)
        self.report_unlogged(text)

    def report_unlogged(self, text: str) -> None:
        """Show a message to the operator without logging it, because it may contain a secret."""
        try:
            self._report(text)
        except OSError as error:  # A full disk or a closed pipe must not end the supervision.
            self._log.write_line(f"cannot write to standard output: {error}")

    def handle_signals(self) -> None:
        """Install handlers: the first SIGINT, SIGTERM or SIGHUP requests a stop, the second forces it."""
        loop = asyncio.get_running_loop()
        for signal_number in (signal.SIGINT, signal.SIGTERM, signal.SIGHUP):
            loop.add_signal_handler(signal_number, self._on_signal, signal_number)
        # If the parent process ignored SIGCHLD, the kernel would discard the children's exit codes.
        signal.signal(signal.SIGCHLD, signal.SIG_DFL)

    def watch(self, activity: str, work: Awaitable[None]) -> asyncio.Future[None]:
        """Run ``work`` in the background. If it fails, report that, request a stop, and make ``close`` raise.

        Every long-lived task that is not awaited must be watched, or the machine would appear healthy without it.
        """

        def stop_on_failure(task: asyncio.Future[None]) -> None:
            if not task.cancelled() and (error := task.exception()) is not None:
                self._failure = self._failure or f"{activity} failed: {error!r}"
                self.stop_requested.set()
                details = "".join(traceback.format_exception(error)).rstrip()
                self.report(f"error: {activity} failed; stopping all processes\n{details}")

        task = asyncio.ensure_future(work)
        task.add_done_callback(stop_on_failure)
        return task

    async def start(self, spec: ProcessSpec) -> Child:
        """Start a process and keep it running. Raises StartFailed if it cannot be spawned."""
        child = self._create_child(spec)
        try:
            self.watch(f"supervising {spec.name}", child.start())
        except OSError as error:
            raise StartFailed(f"{spec.name} could not be started: {error}") from error
        self.children.append(child)
        self._log.write_line(f"{spec.name} started (pid {child.pid})")
        return child

    async def run_once(self, spec: ProcessSpec) -> str:
        """Run a process to completion and return the last lines of its output.

        Raises StartFailed, including those lines, if the exit code is not 0.
        """
        child = self._create_child(spec)
        try:
            code = await child.run_once()
        except OSError as error:
            raise StartFailed(f"{spec.name} could not be started: {error}") from error
        finally:
            child.log.close()
        if code != 0:
            raise StartFailed(f"{spec.name} {describe_exit(code)}.{last_lines(child)}")
        return "\n".join(line for line in child.log.tail if not line.startswith(SUPERVISOR_PREFIX))

    async def until_stopped(self, work: Coroutine[Any, Any, Any]) -> Any:
        """Return the result of ``work``. Raises StopRequested if a stop signal arrives first."""
        task = asyncio.ensure_future(work)
        stop_waiter = asyncio.ensure_future(self.stop_requested.wait())
        try:
            await asyncio.wait([task, stop_waiter], return_when=asyncio.FIRST_COMPLETED)
            if not task.done():
                raise StopRequested
            return task.result()
        finally:
            for future in (task, stop_waiter):
                future.cancel()
            await asyncio.gather(task, stop_waiter, return_exceptions=True)

    async def stop(self, *names: str) -> None:
        """Stop the named children (default: all) concurrently, and wait for them to exit."""
        selected = [child for child in self.children if not names or child.spec.name in names]
        self.children = [child for child in self.children if child not in selected]
        await asyncio.gather(*(child.stop(self.force_requested) for child in selected))
        for child in selected:
            self._log.write_line(f"{child.spec.name} stopped")
            child.log.close()

    def close(self) -> None:
        """Close the supervisor's log. All children must have stopped. Raises SupervisionFailed."""
        self._log.close()
        if self._failure is not None:
            raise SupervisionFailed(f"stopped because {self._failure} (more in {self._log.path})")

    def _create_child(self, spec: ProcessSpec) -> Child:
        log = LogFile(self._log_dir / f"{spec.name}.log", spec.name, echoes=self._echoes_logs)
        return Child(spec, log, self.report)

    def _on_signal(self, signal_number: int) -> None:
        if not self.stop_requested.is_set():
            self.report(f"{signal.Signals(signal_number).name}: stopping (repeat to force)")
            self.stop_requested.set()
        elif not self.force_requested.is_set():
            self.report(f"{signal.Signals(signal_number).name} again: killing the remaining processes")
            self.force_requested.set()


async def run_together(*work: Coroutine[Any, Any, object]) -> None:
    """Run all of ``work``. The first failure cancels the rest and is raised as it is, unlike in a TaskGroup."""
    tasks = [asyncio.create_task(coroutine) for coroutine in work]
    try:
        await asyncio.gather(*tasks)
    finally:
        for task in tasks:
            task.cancel()
        await asyncio.wait(tasks)


def last_lines(child: Child, count: int = 15) -> str:
    """Return the last lines of a child's log, formatted for an error message."""
    lines = [line for line in child.log.tail if not line.startswith(SUPERVISOR_PREFIX)][-count:]
    excerpt = "".join(f"\n    {line}" for line in lines) if lines else "\n    (no output)"
    return f"{excerpt}\n  (more in {child.log.path})"
