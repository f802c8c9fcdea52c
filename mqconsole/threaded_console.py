"""``python -m mqconsole.threaded_console DAPHNE_ARGUMENTS``: run all of the console's services in one process.

A thread cannot be killed. If a service ends or a task exceeds its time limit, the process therefore exits, and the
supervisor restarts it (docs/decisions/0127).
"""

from __future__ import annotations

import faulthandler
import logging
import os
import socket
import threading
import time
from collections.abc import Callable, Mapping
from contextlib import closing
from importlib import import_module
from typing import Any, Final

import django
from celery import beat, signals
from celery.worker import state as worker_state

from brokers.embedded.supervisor.console import raise_oom_score
from mqconsole.celery import app
from mqconsole.celery_service import WORKER_CONCURRENCY

logger = logging.getLogger("mqconsole.threaded_console")

CHECK_INTERVAL_S: Final = 1.0
STALL_TIMEOUT_S: Final = 120.0
"""The process exits if one thread keeps the interpreter lock for this long, which stops all the others."""
PREFETCH_MULTIPLIER: Final = 32
"""Celery's prefetch multiplier. Deliveries must continue while acks wait for the worker's next timer."""


class Services:
    """Runs each service in a thread, and detects failures. A service returns when its event is set."""

    def __init__(self, services: Mapping[str, Callable[[threading.Event], None]]) -> None:
        self._stop = threading.Event()
        self._threads = [
            threading.Thread(target=run, args=(self._stop,), name=name) for name, run in services.items()
        ]
        self._tasks: dict[int, tuple[str, float]] = {}
        """The name and monotonic deadline of each running task, by thread ID."""

    def start(self) -> None:
        signals.task_prerun.connect(self._on_task_start)
        signals.task_postrun.connect(self._on_task_end)
        for thread in self._threads:
            thread.start()

    def stop(self) -> None:
        self._stop.set()
        for thread in self._threads:
            thread.join()

    def find_failure(self, now: float) -> str | None:
        """Return the reason why the process must restart at the monotonic time ``now``, if there is one."""
        for thread in self._threads:
            if not thread.is_alive() and not self._stop.is_set():
                return f"the {thread.name} has stopped"
        for name, deadline in list(self._tasks.values()):
            if now > deadline:
                return f"the task {name} exceeded its time limit"
        return None

    def exit_on_failure(self) -> None:
        """Wait for a failure, then log the stacks of all threads and end the process."""
        while (failure := self.find_failure(time.monotonic())) is None:
            faulthandler.dump_traceback_later(STALL_TIMEOUT_S, exit=True)
            if self._stop.wait(CHECK_INTERVAL_S):
                return
        logger.critical("Restarting the console, because %s", failure)
        faulthandler.dump_traceback()
        os._exit(1)

    def _on_task_start(self, task: Any, **_: object) -> None:
        deadline = time.monotonic() + (task.time_limit or app.conf.task_time_limit)
        self._tasks[threading.get_ident()] = task.name, deadline

    def _on_task_end(self, **_: object) -> None:
        self._tasks.pop(threading.get_ident(), None)


def _run_beat(stop: threading.Event) -> None:
    # Service.start sleeps between ticks, and would use up the time for stopping.
    with closing(beat.Service(app, scheduler_cls=app.conf.beat_scheduler).scheduler) as scheduler:
        while not stop.wait(scheduler.tick()):
            if scheduler.should_sync():
                scheduler.sync()


def _run_worker(stop: threading.Event) -> None:
    def on_ready(consumer: Any) -> None:
        signals.worker_ready.send(sender=consumer)
        logger.info("%s ready.", consumer.hostname)

    def forward_stop() -> None:
        stop.wait()
        # Celery does the same on SIGTERM. Its type stubs declare only the initial value.
        worker_state.should_stop = os.EX_OK  # type: ignore[assignment]

    threading.Thread(target=forward_stop, name="worker stop", daemon=True).start()
    # Unlike app.Worker, this installs no signal handlers, which belong to Daphne.
    app.WorkController(
        hostname=f"worker@{socket.gethostname()}",
        pool_cls="threads",
        concurrency=WORKER_CONCURRENCY,
        prefetch_multiplier=PREFETCH_MULTIPLIER,
        ready_callback=on_ready,
    ).start()


def main() -> None:
    raise_oom_score()
    django.setup()

    from daphne.cli import CommandLineInterface

    from monitoring.alerts.watcher import service as watcher
    from monitoring.management.commands.collect import collect

    app.set_default()  # Celery's current application is otherwise set for one thread only.
    # Threads that import the same modules at once can see them half initialized.
    app.loader.import_default_modules()
    for name in ("mqconsole.asgi", "mqconsole.urls"):
        import_module(name)
    services = Services(
        {"worker": _run_worker, "beat": _run_beat, "collector": collect, "watcher": watcher.run}
    )
    services.start()
    threading.Thread(target=services.exit_on_failure, name="watchdog", daemon=True).start()
    try:
        CommandLineInterface.entrypoint()
    finally:
        services.stop()


if __name__ == "__main__":
    main()
