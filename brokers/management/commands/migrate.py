"""``mqconsole migrate`` with a lock, because consoles on several machines may start at the same time."""

from __future__ import annotations

from typing import Any, Final

from django.core.management import CommandError
from django.core.management.commands import migrate
from django.db import connections

from brokers.framework.db.migration_history import diagnose_migration_history

ADVISORY_LOCK_KEY: Final = 5672
"""An arbitrary key that no other application uses in the same database."""


class Command(migrate.Command):
    def handle(self, *args: Any, **options: Any) -> None:
        connection = connections[options["database"]]
        if connection.vendor == "postgresql":
            with connection.cursor() as cursor:
                # PostgreSQL releases the lock when the connection closes.
                cursor.execute("SELECT pg_advisory_lock(%s)", [ADVISORY_LOCK_KEY])
        if problem := diagnose_migration_history(connection):
            raise CommandError(problem)
        super().handle(*args, **options)
