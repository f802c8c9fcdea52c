"""The console's SQLite database as a part of encrypted backups (docs/guides/backups.md#the-consoles-database).

No operation reads these files back. Only ``mqconsole console_database restore`` does, which needs a shell on the
machine and ``MQ_BACKUP_KEY``.
"""

from __future__ import annotations

import os
import sqlite3
from collections.abc import Collection, Generator
from contextlib import closing
from functools import partial
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Final

from django.apps import apps
from django.conf import settings
from django.db import connection

from brokers.backup_storage.errors import BackupError
from brokers.backup_storage.keys import Keys
from brokers.backup_storage.manifest import ConsoleDatabase, Manifest
from brokers.backup_storage.parts import TARGET_PART_BYTES, get_file, put_file
from brokers.backup_storage.selection import Selection
from brokers.backup_storage.store import Store
from brokers.framework.db.encrypted_fields import key_id
from brokers.models import Cluster
from brokers.system.environment import env
from brokers.text.translatable import gettext as _

_SECRET_KEY_PATH: Final = "console/secret-key.zst"  # noqa: S105  a file name
_SESSIONS_TABLE: Final = "django_session"
_INVALIDATE_PASSWORD_LINKS: Final = "UPDATE main.accounts_user SET session_salt = lower(hex(randomblob(8)))"  # noqa: S105


def exclusion_reason() -> str | None:
    """Return why backups cannot contain the console's database, or None if they can."""
    if connection.vendor != "sqlite":
        return _("The console's database is not SQLite. Back it up with the database's own tools.")
    try:
        keys = Keys.load()
    except BackupError as error:
        return str(error)
    if keys.encrypting is None:
        return _(
            "The console's database (users, alert rules, audit log) is not backed up, because backups are not "
            "encrypted. Set MQ_BACKUP_KEY, and store a copy of it on another machine."
        )
    return None


def is_included(cluster: Cluster, selection: Selection) -> bool:
    """Return whether a backup contains the database. Backups of selected queues or of RabbitMQ never do."""
    return cluster.kind == Cluster.Kind.EMBEDDED and not selection and exclusion_reason() is None


def save[T](store: Store, keys: Keys, backup: str, progress: T) -> Generator[T, None, ConsoleDatabase]:
    """Write the database into ``backup``, yielding ``progress`` after each file. Raises BackupError."""
    if keys.encrypting is None:
        raise BackupError(_("The console's database is saved only in encrypted backups. Set MQ_BACKUP_KEY."))
    skipped = [
        model._meta.db_table for model in apps.get_models() if not getattr(model, "is_backed_up", True)
    ]
    parts = []
    with TemporaryDirectory(prefix="console-backup-", dir=settings.MQ_HOME) as directory:
        copy = Path(directory) / "console.sqlite3"
        try:
            write_copy(Path(connection.settings_dict["NAME"]), copy, skipped)
        except sqlite3.Error as error:
            raise BackupError(_("Cannot copy the console's database: %s") % error) from error
        with copy.open("rb") as file:
            for number, data in enumerate(iter(partial(file.read, TARGET_PART_BYTES), b""), 1):
                parts.append(put_file(store, keys, backup, f"console/{number:06}.sqlite3.zst", data))
                yield progress
    # A key from the environment is managed by the administrator, who may not want it stored anywhere else.
    is_generated = not env.MQ_SECRET_KEY
    key_file = (
        put_file(store, keys, backup, _SECRET_KEY_PATH, settings.SECRET_KEY.encode())
        if is_generated
        else None
    )
    return ConsoleDatabase(tuple(parts), key_id(settings.SECRET_KEY), key_file)


def extract(store: Store, keys: Keys, manifest: Manifest, target: Path) -> str | None:
    """Write the database of a backup to ``target``. Return the secret key if the backup contains it.

    Raises BackupError if the backup has no database, or if a file is damaged.
    """
    saved = manifest.console
    if saved is None:
        raise BackupError(_("Backup %s does not contain the console's database.") % manifest.name)
    read = partial(get_file, store, keys, manifest.name, encrypted=True)
    with target.open("xb") as file:
        for part in saved.parts:
            file.write(read(part))
        file.flush()
        os.fsync(file.fileno())
    return None if saved.secret_key is None else read(saved.secret_key).decode()


def write_copy(source: Path, target: Path, skipped_tables: Collection[str]) -> None:
    """Copy a consistent snapshot of the database, without anything that would let its reader sign in."""
    with closing(sqlite3.connect(target, isolation_level=None)) as database:
        database.execute("PRAGMA main.secure_delete = ON")  # Replaced values would remain in free pages.
        database.execute("PRAGMA main.synchronous = OFF")  # The copy is temporary.
        database.execute("ATTACH ? AS live", (str(source),))
        database.execute("BEGIN")
        schema = database.execute(
            "SELECT type, name, sql FROM live.sqlite_master WHERE sql IS NOT NULL AND name NOT LIKE 'sqlite_%' "
            "ORDER BY type != 'table'"
        ).fetchall()
        for kind, name, statement in schema:
            database.execute(statement)
            if kind == "table" and name not in (*skipped_tables, _SESSIONS_TABLE):
                database.execute(f'INSERT INTO main."{name}" SELECT * FROM live."{name}"')  # noqa: S608  Django's names
        database.execute(_INVALIDATE_PASSWORD_LINKS)
        database.execute("COMMIT")
