"""The services process: the Celery worker, beat, the collector and the watcher as threads.

A watchdog thread ends the process if a service has ended or missed a deadline. It also sends
heartbeats to the supervisor or systemd, which replace the process if it exits or hangs as a whole.

See docs/design/deployment.md#console-processes.
"""

from __future__ import annotations

import faulthandler
import logging
import os
import signal
import socket
import sys
import threading
import time
from collections.abc import Callable, Iterator, Mapping
from contextlib import closing, contextmanager
from importlib import import_module
from typing import Any, Final, NoReturn

from celery import beat, signals
from celery.worker import state as worker_state
from django.conf import settings

from brokers.features.backups.archive.runner import follow_archives
from brokers.features.celery_tasks.follower import follow_task_events
from brokers.features.demo import traffic
from brokers.framework.db.polling import repeat
from brokers.system import watchdog
from brokers.system.allocator import start_trimming
from monitoring.alerts.watcher import service as watcher
from monitoring.timeseries.collector import runner as collector
from mqconsole import replacements
from mqconsole.celery import app

logger = logging.getLogger(__name__)

Service = Callable[[threading.Event], None]
"""A function that runs until its event is set."""

WATCHDOG_INTERVAL_S: Final = 2.0
MIN_PAUSE_S: Final = 10.0
"""If this long passes between two checks, the whole process was paused, such as with its virtual machine."""
WORKER_CONCURRENCY: Final = 2
"""The number of the worker's threads: one runs the periodic tasks while the other runs a long operation."""
WORKER_RESTART_DELAY_S: Final = 5.0
PREFETCH_MULTIPLIER: Final = 32
"""Celery's prefetch multiplier. Deliveries must continue while acks wait for the worker's next timer."""
SWITCH_INTERVAL_S: Final = 0.0005
"""A thread waits this long for the GIL after each query while an operation computes. The default is 5 ms."""
STOP_TIMEOUTS_S: Final = {"beat": 1.0}
"""Beat cannot be interrupted while it waits for the broker, and has nothing to finish. Others have no limit."""


class ServiceThreads:
    """Runs each service in a thread, and detects failures."""

    def __init__(self, services: Mapping[str, Service]) -> None:
        self._stop = threading.Event()
        self._threads = [
            threading.Thread(target=service, args=(self._stop,), name=name, daemon=True)
            for name, service in services.items()
        ]

    def start(self) -> None:
        for thread in self._threads:
            thread.start()

    def stop(self) -> None:
        """Stop the services, and wait for their running tasks."""
        self._stop.set()
        for thread in self._threads:
            thread.join(STOP_TIMEOUTS_S.get(thread.name))

    def run_watchdog(self) -> None:
        """Send heartbeats until ``stop`` is called. After a failure, end the process with status 1."""
        now = time.monotonic()
        while not self._stop.wait(WATCHDOG_INTERVAL_S):
            previous = now
            now = time.monotonic()
            if now - previous >= MIN_PAUSE_S:
                watchdog.renew_all()
            if failure := self.find_failure(now):
                _abort(failure)
            _notify("WATCHDOG=1")

    def find_failure(self, now: float) -> str | None:
        """Return the reason why the process must restart at the monotonic time ``now``, if there is one."""
        for thread in self._threads:
            if not thread.is_alive() and not self._stop.is_set():
                return f"the thread '{thread.name}' has ended"
        if deadline := watchdog.find_expired(now):
            return f"{deadline.activity} exceeded its time limit of {deadline.limit_s:g} s"
        return None


def run(services: Mapping[str, Service]) -> None:
    """Run ``services`` until SIGTERM or SIGINT."""
    stop = threading.Event()
    for signal_number in (signal.SIGTERM, signal.SIGINT):
        signal.signal(signal_number, lambda *_: stop.set())
    with run_in_background(services):
        stop.wait()


@contextmanager
def run_in_background(services: Mapping[str, Service]) -> Iterator[None]:
    """Run ``services`` and their watchdog for the duration of the ``with`` block."""
    sys.setswitchinterval(SWITCH_INTERVAL_S)
    app.set_default()  # Celery's current application is otherwise set for one thread only.
    # Threads that import the same modules at once can see them half initialized.
    app.loader.import_default_modules()
    app.finalize()
    import_module(settings.ROOT_URLCONF)  # Notifications contain links, and must not wait for this import.
    start_trimming()
    with replacements.mark_running():
        threads = ServiceThreads({**services, "replacements": replacements.run})
        threads.start()
        threading.Thread(target=threads.run_watchdog, name="watchdog", daemon=True).start()
        _notify("READY=1")
        try:
            yield
        finally:
            _notify("STOPPING=1")
            threads.stop()


def _notify(state: str) -> None:
    try:
        watchdog.notify(state)
    except OSError as error:
        logger.warning("Cannot send %s to the service manager: %s", state, error)


def _abort(failure: str) -> NoReturn:
    logger.critical("Exiting for a restart, because %s. The stacks of all threads follow.", failure)
    faulthandler.dump_traceback()
    os._exit(1)  # A normal exit would wait for the stuck thread.


def _run_collector(stop: threading.Event) -> None:
    # Every deployment runs a collector, so the demo's clients and the archive's status need no other service.
    with traffic.run_demo_applications(), follow_archives(), follow_task_events():
        collector.run(stop)


def _run_beat(stop: threading.Event) -> None:
    def schedule_tasks() -> float:
        # Service.start sleeps between ticks, and would use up the time for stopping.
        service = beat.Service(app, scheduler_cls=app.conf.beat_scheduler)
        with closing(service.scheduler) as scheduler, watchdog.Deadline("Celery beat") as deadline:
            while not stop.wait(scheduler.tick()):
                deadline.renew()
                if scheduler.should_sync():
                    scheduler.sync()
        return 0.0

    repeat(stop, "beat", schedule_tasks)


def _run_worker(stop: threading.Event) -> None:
    def on_ready(consumer: Any) -> None:
        signals.worker_ready.send(sender=consumer)
        logger.info("%s ready.", consumer.hostname)

    def forward_stop() -> None:
        stop.wait()
        # Celery does the same on SIGTERM. Its type stubs declare only the initial value.
        worker_state.should_stop = os.EX_OK  # type: ignore[assignment]

    def consume_tasks() -> float:
        # Unlike app.Worker, this installs no signal handlers, which only the main thread may do.
        worker = app.WorkController(
            hostname=f"worker@{socket.gethostname()}",
            pool_cls="threads",
            concurrency=WORKER_CONCURRENCY,
            prefetch_multiplier=PREFETCH_MULTIPLIER,
            ready_callback=on_ready,
        )
        with watchdog.without_deadline():  # HeartbeatStep sets one while the worker is connected.
            worker.start()
        return WORKER_RESTART_DELAY_S  # Unless it was stopped, Celery has logged an unrecoverable error.

    threading.Thread(target=forward_stop, name="worker stop", daemon=True).start()
    repeat(stop, "worker", consume_tasks)


WATCHER: Final[Mapping[str, Service]] = {
    "checks": watcher.run_checks,
    "deliveries": watcher.run_deliveries,
    "dead man's switch": watcher.run_dead_mans_switch,
}
COLLECTOR: Final[Mapping[str, Service]] = {"collector": _run_collector}
ALL: Final[Mapping[str, Service]] = {"worker": _run_worker, "beat": _run_beat, **COLLECTOR, **WATCHER}
