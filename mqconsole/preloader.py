"""``python -m mqconsole.preloader``: import the console once, then fork its processes for the supervisor."""

from __future__ import annotations

import gc
import os
import sys
from dataclasses import asdict
from importlib import import_module
from typing import Final

from brokers.embedded.supervisor import fork_server
from brokers.embedded.supervisor.console import ConsoleSettings, raise_oom_score

SHARED_MODULES: Final = (
    "autobahn.twisted.websocket",
    "celery.concurrency.thread",
    "celery.worker.consumer",
    "channels.auth",
    "mqconsole.cli",
    "mqconsole.services",
    "mqconsole.urls",
    "twisted.internet.asyncioreactor",
    "twisted.web.http",
)
"""An import after the fork modifies shared pages, which are then copied. So this includes modules that only one
process uses, but not Daphne itself: importing it creates an event loop.
"""


def main() -> None:
    raise_oom_score(os.getpid())
    # Garbage collection would free little, and reusing the freed memory would copy shared pages in each process.
    gc.disable()

    import django
    from django.core.exceptions import ImproperlyConfigured

    try:
        django.setup()
    except ImproperlyConfigured as error:
        sys.exit(f"invalid configuration: {error}")

    from django.apps import apps
    from django.conf import settings
    from django.db import connection, connections
    from django.urls import reverse

    from brokers.features.backups import console_database
    from mqconsole.celery import app
    from mqconsole.telemetry import tracing

    for name in SHARED_MODULES:
        import_module(name)
    app.loader.import_default_modules()
    # Fill the caches that each process would otherwise build for itself.
    app.finalize()
    reverse("home")
    for model in apps.get_models():
        model._meta.get_fields()
    details = ConsoleSettings(
        database=str(settings.DATABASES["default"]["NAME"]),
        tasks_queue=settings.CELERY_TASK_DEFAULT_QUEUE,
        backup_warning=(console_database.exclusion_reason() or "") if connection.vendor == "sqlite" else "",
    )
    connections.close_all()
    tracing.stop()  # Each process needs its own exporter thread and service name.
    fork_server.serve(asdict(details), after_fork=_start_telemetry)


def _start_telemetry() -> None:
    """Set up logging and tracing again, because both record the name of the process."""
    from django.conf import settings
    from django.utils.log import configure_logging

    from mqconsole.telemetry import tracing

    configure_logging(settings.LOGGING_CONFIG, settings.LOGGING)
    tracing.start()


if __name__ == "__main__":
    main()
