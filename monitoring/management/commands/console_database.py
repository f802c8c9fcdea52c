"""``mqconsole console_database keep``: the copy of the console's own database that the cluster keeps."""

from __future__ import annotations

from typing import Any

from django.conf import settings
from django.core.management.base import BaseCommand, CommandError, CommandParser

from brokers.operations import worker
from brokers.shared.translatable import gettext as _
from brokers.supervisor import database_copy
from monitoring.models.series import TABLES


class Command(BaseCommand):
    """Manage the copy of the console's SQLite database that the cluster stores for failover."""

    help = __doc__
    requires_system_checks = ()

    def add_arguments(self, parser: CommandParser) -> None:
        parser.add_argument(
            "action",
            choices=["keep", "taken"],
            help="keep: store a new copy now (a worker does this every ten minutes); taken: pause the "
            "operations in progress, after 'mqconsole run' has restored the copy",
        )

    def handle(self, *args: Any, **options: Any) -> None:
        if options["action"] == "taken":
            worker.pause_all(_("The console has moved since: see what is done, then resume or cancel this."))
            return
        if not database_copy.is_needed(settings.MQ_HOME, str(settings.DATABASES["default"]["NAME"])):
            self.stdout.write("the console's database is kept elsewhere")
            return
        try:
            self.stdout.write(f"the cluster keeps {database_copy.keep(settings.MQ_HOME, TABLES):,} bytes")
        except database_copy.ConsoleElsewhere as elsewhere:
            raise CommandError(str(elsewhere)) from elsewhere
