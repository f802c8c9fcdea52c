"""Detect a console database from before the migrations were reset (docs/design/storage.md#formats)."""

from __future__ import annotations

from typing import Final

from django.db.backends.base.base import BaseDatabaseWrapper
from django.db.migrations.recorder import MigrationRecorder

PRE_RELEASE_MIGRATION: Final = ("people", "0001_initial")
"""The app label and the name of a migration that only such a database has applied."""


def diagnose_migration_history(connection: BaseDatabaseWrapper) -> str | None:
    """Return an error message if the database predates the migration reset. ``migrate`` would fail halfway."""
    if PRE_RELEASE_MIGRATION not in MigrationRecorder(connection).applied_migrations():
        return None
    return (
        f"The console's database {connection.settings_dict['NAME']} is from a development version and cannot be "
        "migrated. It was not changed. Start with an empty one: move the SQLite database to another directory, or "
        "set DATABASE_URL to an empty PostgreSQL database. The cluster's queues and definitions are not affected."
    )
