"""Records on the timeline that a services process has replaced one that failed.

Each process holds a lock on its own marker file, and removes the file when it stops cleanly. An unlocked marker
therefore belongs to a failed process, whether the supervisor, systemd or a container runtime has replaced it.
"""

from __future__ import annotations

import fcntl
import logging
import os
import socket
import threading
import uuid
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Final

from django.conf import settings

from brokers.framework.db.polling import repeat
from monitoring.timeseries.collector import events

logger = logging.getLogger(__name__)

MARKER_PREFIX: Final = "services-running."
CHECK_INTERVAL_S: Final = 3600.0


@contextmanager
def mark_running() -> Iterator[None]:
    """Hold a marker for the duration of the block. An exception leaves it behind, as a crash does."""
    marker = Path(settings.MQ_HOME) / f"{MARKER_PREFIX}{uuid.uuid4().hex}"
    # Another process must not find the marker before it is locked.
    unlocked = marker.with_name(f".{marker.name}")
    try:
        descriptor = os.open(unlocked, os.O_RDWR | os.O_CREAT, 0o600)
        fcntl.flock(descriptor, fcntl.LOCK_EX)
        unlocked.rename(marker)
    except OSError as error:
        logger.warning("The timeline will not show a failure of this process: %s", error)
        yield
        return
    try:
        yield
        marker.unlink(missing_ok=True)
    finally:
        os.close(descriptor)


def record_replacements() -> None:
    """Add an event to each cluster if there are markers of failed processes. Raises ``django.db.Error``."""
    for marker in Path(settings.MQ_HOME).glob(f"{MARKER_PREFIX}*"):
        try:
            with marker.open("r+b") as file:
                fcntl.flock(file, fcntl.LOCK_EX | fcntl.LOCK_NB)
                if marker.exists():
                    events.record_services_restart(socket.gethostname())
                    marker.unlink()
        except BlockingIOError, FileNotFoundError:
            continue  # Its process is running, or has just stopped.


def run(stop: threading.Event) -> None:
    """Record the replacements as soon as the database is available, and until ``stop`` is set."""

    def check() -> float:
        record_replacements()
        return CHECK_INTERVAL_S

    repeat(stop, "replacements", check)
