"""``mqconsole manage ping_database``: lets ``mqconsole console run`` wait for its database server."""

from __future__ import annotations

from argparse import ArgumentParser
from dataclasses import dataclass
from typing import Any, Final

from django.core.management.base import BaseCommand
from django.db import OperationalError, connection

from brokers.embedded.supervisor.attached_console import DATABASE_READY, RETRY_INTERVAL_S
from brokers.management.handlers import Options, run_handler, set_handler
from brokers.system import clock

CONNECT_TIMEOUT_S: Final = 5


@dataclass(frozen=True, kw_only=True)
class PingOptions(Options):
    wait: bool


class Command(BaseCommand):
    """Print one line: that the database accepts connections, or the reason why it does not."""

    help = __doc__
    requires_system_checks = ()

    def add_arguments(self, parser: ArgumentParser) -> None:
        parser.add_argument(
            "--wait", action="store_true", help="retry until it does, and print each new reason"
        )
        set_handler(parser, PingOptions, self._run)

    def handle(self, *args: Any, **options: Any) -> None:
        run_handler(options)

    def _run(self, options: PingOptions) -> None:
        last_status = ""
        while True:
            if (status := _ping()) != last_status:
                self.stdout.write(last_status := status)
                self.stdout.flush()
            if status == DATABASE_READY or not options.wait:
                return
            clock.sleep(RETRY_INTERVAL_S)


def _ping() -> str:
    try:
        if connection.vendor == "postgresql":
            connection.settings_dict["OPTIONS"].setdefault("connect_timeout", CONNECT_TIMEOUT_S)
            connection.ensure_connection()
    except OperationalError as error:
        return f"waiting for the database: {' '.join(str(error).split())}"
    return DATABASE_READY
