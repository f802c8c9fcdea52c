"""``mqconsole watch``: evaluates the rules and sends notifications whenever Celery does not."""

from __future__ import annotations

from typing import Any

from django.core.management.base import BaseCommand

from brokers.management.common import run_until_signal
from monitoring.alerts.watcher import service as watcher_service


class Command(BaseCommand):
    """Evaluate alert rules and send notifications whenever Celery does not. Runs until SIGTERM or SIGINT."""

    help = __doc__
    requires_system_checks = ()

    def handle(self, *args: Any, **options: Any) -> None:
        run_until_signal(watcher_service.run)
