"""Prepares ``MQ_HOME`` when a process of the console starts."""

from __future__ import annotations

from pathlib import Path

from django.conf import settings
from django.core.exceptions import ImproperlyConfigured

from brokers.embedded.supervisor import private_files
from brokers.system.environment import env


def prepare() -> None:
    """Create the private data directory, and set ``SECRET_KEY`` to the generated key unless one is configured.

    Call this before the process writes a file, because it sets the umask. Processes may call it concurrently.
    Raises ``ImproperlyConfigured``.
    """
    home = settings.MQ_HOME
    try:
        private_files.make_home_private(home)
        if not env.MQ_SECRET_KEY:
            settings.SECRET_KEY = private_files.read_or_create_secret(home / "secret-key")
    except OSError as error:
        raise ImproperlyConfigured(
            f"Cannot use the data directory {home}: {error.strerror}. Set MQ_HOME to a writable directory."
        ) from error
    _restrict_sqlite_files()


def _restrict_sqlite_files() -> None:
    """Close the database to other users. ``DATABASE_URL`` may place it outside ``MQ_HOME``."""
    database = settings.DATABASES["default"]
    if database["ENGINE"] != "django.db.backends.sqlite3":
        return
    for suffix in ("", "-wal", "-shm"):
        if (file := Path(f"{database['NAME']}{suffix}")).is_file():
            private_files.restrict(file)
