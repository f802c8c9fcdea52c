"""``mqconsole services``: run the console's background services in one process."""

from __future__ import annotations

from typing import Any

from django.core.management.base import BaseCommand

from mqconsole import services


class Command(BaseCommand):
    """Run the Celery worker, Celery beat, the metrics collector and the watcher until SIGTERM or SIGINT.
    Several machines can run this command with one database.
    """

    help = __doc__
    requires_system_checks = ()

    def handle(self, *args: Any, **options: Any) -> None:
        services.run(services.ALL)
