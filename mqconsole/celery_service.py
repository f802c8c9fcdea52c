"""``python -m mqconsole.celery_service worker|beat``: run a Celery process for the supervisor.

This equals ``celery worker`` and ``celery beat``, without Celery's command line. That imports an interactive shell
and every installed plugin, which would stay in memory.
"""

from __future__ import annotations

import argparse
import socket
from typing import Final

from django.conf import settings

from mqconsole.celery import app

WORKER_CONCURRENCY: Final = 2
"""The number of worker processes: one evaluates the alert rules while the other runs a long operation."""


def main() -> None:
    parser = argparse.ArgumentParser(prog="python -m mqconsole.celery_service")
    parser.add_argument("service", choices=("worker", "beat"))
    if parser.parse_args().service == "beat":
        app.Beat(loglevel="INFO", quiet=True, schedule=str(settings.MQ_HOME / "celerybeat-schedule")).run()
        return
    hostname = f"worker@{socket.gethostname()}"
    worker = app.Worker(hostname=hostname, concurrency=WORKER_CONCURRENCY, loglevel="INFO", quiet=True)
    worker.start()
    raise SystemExit(worker.exitcode)


if __name__ == "__main__":
    main()
