"""The Celery worker's heartbeat, recorded while its consumer is connected and its loop is running.

It does not show whether the pool executes tasks. Their time limits cover that.
"""

from __future__ import annotations

import logging
import threading
import time
from contextlib import ExitStack
from typing import Any, Final

from celery import bootsteps
from kombu.asynchronous.timer import Entry

from brokers.system.watchdog import Deadline

logger = logging.getLogger(__name__)

HEARTBEAT_INTERVAL_S: Final = 2.0
STALL_TIMEOUT_S: Final = 10.0
"""Heartbeats stop if the main loop has not run for this long."""


class HeartbeatStep(bootsteps.StartStopStep):
    """A Celery bootstep that records the worker's heartbeat while it is connected to the broker.

    The main loop only records a timestamp. A separate thread does the database write, which can block.
    """

    requires = ("celery.worker.consumer.tasks:Tasks",)

    def __init__(self, parent: Any, **options: Any) -> None:
        super().__init__(parent, **options)
        self._stop = threading.Event()
        self._last_tick = 0.0
        self._timer: Entry | None = None
        self._deadline = Deadline("the Celery worker's loop")
        self._while_connected = ExitStack()

    def start(self, parent: Any) -> None:
        """Start the heartbeat once the consumer is connected."""
        self._while_connected.enter_context(self._deadline)
        self._tick()
        self._stop = threading.Event()
        if parent.timer is not None:
            self._timer = parent.timer.call_repeatedly(HEARTBEAT_INTERVAL_S, self._tick)
        threading.Thread(
            target=self._write_heartbeats, args=(self._stop,), name="worker heartbeat", daemon=True
        ).start()

    def stop(self, parent: Any) -> None:
        """Stop the heartbeat when the connection is lost or the worker shuts down."""
        self._while_connected.close()
        self._stop.set()
        if self._timer is not None:
            self._timer.cancel()
            self._timer = None

    def _tick(self) -> None:
        self._last_tick = time.monotonic()
        self._deadline.renew()

    def _write_heartbeats(self, stop: threading.Event) -> None:
        # Imported here: this module is loaded before Django is set up.
        from django.db import Error, connection

        from monitoring import heartbeats

        try:
            while True:
                if time.monotonic() - self._last_tick < STALL_TIMEOUT_S:
                    try:
                        heartbeats.record(heartbeats.WORKER)
                    except Error:
                        logger.warning("Cannot record the worker heartbeat", exc_info=True)
                        connection.close()
                if stop.wait(HEARTBEAT_INTERVAL_S):
                    return
        finally:
            connection.close()
