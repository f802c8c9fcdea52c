"""``mqconsole collect``: the part of the services that the collector's unit of 1.0.0 runs."""

from __future__ import annotations

from typing import Any

from django.core.management.base import BaseCommand

from mqconsole import services


class Command(BaseCommand):
    """Collect metrics and evaluate alert rules until SIGTERM or SIGINT, without a Celery worker or beat.
    'mqconsole services' includes this command.
    """

    help = __doc__
    requires_system_checks = ()

    def handle(self, *args: Any, **options: Any) -> None:
        # In 1.0.0, the worker evaluated the rules, so an installation may have no unit for the watcher.
        services.run({**services.COLLECTOR, **services.WATCHER})
