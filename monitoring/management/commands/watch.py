"""``mqconsole watch``: evaluates the rules and sends notifications whenever Celery does not."""

from __future__ import annotations

from typing import Any

from django.core.management.base import BaseCommand

from brokers.management.common import run_until_signal
from brokers.system.allocator import start_trimming
from monitoring.alerts.watcher import service as watcher_service


class Command(BaseCommand):
    """Evaluate alert rules and send notifications whenever Celery does not. Runs until SIGTERM or SIGINT."""

    help = __doc__
    requires_system_checks = ()

    def handle(self, *args: Any, **options: Any) -> None:
        start_trimming()
        run_until_signal(watcher_service.run)
