"""``mqconsole watch``: the part of the services that the watcher's unit of 1.0.0 runs."""

from __future__ import annotations

from typing import Any

from django.core.management.base import BaseCommand

from mqconsole import services


class Command(BaseCommand):
    """Evaluate alert rules and send notifications until SIGTERM or SIGINT.
    'mqconsole services' includes this command.
    """

    help = __doc__
    requires_system_checks = ()

    def handle(self, *args: Any, **options: Any) -> None:
        services.run(services.WATCHER)
