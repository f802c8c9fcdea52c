"""``mqconsole config``. The CLI runs ``config check`` without this module, so that it creates no data directory."""

from __future__ import annotations

from argparse import ArgumentParser
from typing import Any

from django.conf import settings
from django.core.management.base import BaseCommand

from brokers.embedded.supervisor.config_check import check_configuration
from brokers.management.subcommands import Subcommands


class Command(BaseCommand):
    """Inspect the broker's settings from rabbitmq.conf and the environment."""

    help = __doc__
    requires_system_checks = ()

    def add_arguments(self, parser: ArgumentParser) -> None:
        Subcommands(parser).add(
            "check",
            "print the effective settings and their sources",
            "Exits with status 1 if the broker cannot start with them.",
        )

    def handle(self, *args: Any, **options: Any) -> None:
        if not check_configuration(settings.MQ_HOME, self.stdout.write):
            raise SystemExit(1)
