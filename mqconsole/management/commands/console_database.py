"""``mqconsole console_database backup|restore|take-over``: recover the console on another machine."""

from __future__ import annotations

from dataclasses import dataclass
from datetime import UTC, datetime
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any, Final

from django.conf import settings
from django.core.management import call_command
from django.core.management.base import BaseCommand, CommandError, CommandParser
from django.db import connection, transaction
from django.utils import timezone

from brokers.backup_storage.keys import Keys
from brokers.backup_storage.manifest import Manifest, read_manifest
from brokers.backup_storage.store import Store
from brokers.domain.errors import ClusterError
from brokers.embedded.supervisor import console_host
from brokers.features.backups import console_database, deletion
from brokers.features.backups.discovery import (
    check_incomplete,
    from_timestamp,
    read_manifests,
    record_manifest,
)
from brokers.features.backups.operations.backup import BackUp
from brokers.framework.db.encrypted_fields import key_id
from brokers.framework.operations import identity, runner
from brokers.management.common import run_and_report
from brokers.management.handlers import Options, run_handler, set_handler
from brokers.management.subcommands import Subcommands
from brokers.models import Backup, Cluster, Operation
from brokers.system.environment import env
from brokers.system.files import write_atomically

MAX_CONSOLE_BACKUPS: Final = 24
"""The number of its own backups that this command retains. It is meant for cron, so it prunes older ones."""


@dataclass(frozen=True, kw_only=True)
class RestoreOptions(Options):
    name: str | None


class Command(BaseCommand):
    """Back up the console's SQLite database, or restore it on another machine. Both need MQ_BACKUP_KEY."""

    help = __doc__
    requires_system_checks = ()

    def add_arguments(self, parser: CommandParser) -> None:
        subcommands = Subcommands(parser)
        backup = subcommands.add("backup", "back up the database and the definitions now, without messages")
        set_handler(backup, Options, self._back_up)
        restore = subcommands.add(
            "restore", "restore the database from MQ_BACKUPS and move the console to this machine"
        )
        restore.add_argument("name", nargs="?", help="name of the backup (default: the newest)")
        set_handler(restore, RestoreOptions, self._restore)
        take_over = subcommands.add(
            "take-over", "move the console to this machine without restoring the database"
        )
        set_handler(take_over, Options, self._take_over)

    def handle(self, *args: Any, **options: Any) -> None:
        try:
            run_handler(options)
        except ClusterError as error:
            raise CommandError(str(error)) from error

    def _take_over(self, options: Options) -> None:
        console_host.request_takeover(settings.MQ_HOME)
        self.stdout.write("The next 'mqconsole run' starts the console on this machine.")

    def _back_up(self, options: Options) -> None:
        if reason := console_database.exclusion_reason():
            raise CommandError(reason)
        has_database = _has_content(_database_path())
        cluster = Cluster.objects.filter(kind=Cluster.Kind.EMBEDDED).first() if has_database else None
        if cluster is None:
            raise CommandError(f"{settings.MQ_HOME} has no console with an embedded cluster. Check MQ_HOME.")
        operation = runner.plan_and_confirm(BackUp(), cluster, {"queues": [], "console_only": True})
        run_and_report(self, operation, False)
        self.stdout.write(f"The console's database is in backup {operation.params['name']} in {Store().url}.")
        console_backups = cluster.backups.filter(
            operation__params__console_only=True,
            completed__isnull=False,
            cluster_uid=Backup.objects.get(operation=operation).cluster_uid,
        )
        for backup in console_backups.order_by("-created")[MAX_CONSOLE_BACKUPS:]:
            try:
                deletion.delete(backup)
            except ClusterError as error:
                self.stderr.write(f"Backup {backup.name} is retained: {error}")

    def _restore(self, options: RestoreOptions) -> None:
        store = Store()
        keys = Keys.load()
        if connection.vendor != "sqlite":
            raise CommandError("Backups contain only SQLite databases. Unset DATABASE_URL to restore one.")
        if keys.encrypting is None:
            raise CommandError("MQ_BACKUP_KEY is not set. Set it to the key that the backups were made with.")
        database = _database_path()
        if _has_content(database):
            raise CommandError(
                f"{database} exists. Stop the console, move {database.name}* to another directory, and try again."
            )
        manifest = read_manifest(store, options.name, keys) if options.name else self._find_newest(store)
        # The database appears last and atomically, so a failed restore can be repeated.
        with TemporaryDirectory(prefix="console-restore-", dir=database.parent) as directory:
            staged = Path(directory) / database.name
            secret_key = console_database.extract(store, keys, manifest, staged)
            _install_secret_key(manifest, secret_key)
            _prepare(staged, manifest)
            console_host.request_takeover(settings.MQ_HOME)
            for suffix in ("-wal", "-shm"):
                Path(f"{database}{suffix}").unlink(missing_ok=True)
            staged.replace(database)
        self.stdout.write(
            f"Restored the console's database from backup {manifest.name} "
            f"({from_timestamp(manifest.ended):%Y-%m-%d %H:%M:%S} UTC). Start the console with 'mqconsole run'."
        )

    def _find_newest(self, store: Store) -> Manifest:
        manifests = []
        for stored in read_manifests(store.names()):
            if stored.manifest is None:
                self.stderr.write(f"Skipping {stored.name}: {stored.error}")
            elif stored.manifest.console is not None:
                manifests.append(stored.manifest)
        if not manifests:
            raise CommandError(
                f"No backup in {store.url} contains the console's database. Check MQ_BACKUPS and MQ_BACKUP_KEY."
            )
        newest = {
            manifest.cluster_id: manifest
            for manifest in sorted(manifests, key=lambda manifest: manifest.ended)
        }
        if len(newest) > 1:
            names = ", ".join(manifest.name for manifest in newest.values())
            raise CommandError(f"{store.url} has backups of several clusters. Name one of them: {names}")
        return newest.popitem()[1]


def _database_path() -> Path:
    return Path(connection.settings_dict["NAME"])


def _has_content(path: Path) -> bool:
    """Return whether the database exists. Connecting to a missing one leaves a file without tables."""
    if not path.exists():
        return False
    try:
        return bool(connection.introspection.table_names())
    finally:
        connection.close()


def _install_secret_key(manifest: Manifest, saved_key: str | None) -> None:
    """Make sure that this console can decrypt the secrets in the restored database."""
    assert manifest.console is not None  # noqa: S101  extract() has checked it
    if manifest.console.key_id in map(key_id, (settings.SECRET_KEY, *settings.SECRET_KEY_FALLBACKS)):
        return
    if saved_key is None:
        raise CommandError(
            f"Backup {manifest.name} needs the MQ_SECRET_KEY of the console that made it. Set it and try again."
        )
    if env.MQ_SECRET_KEY:
        raise CommandError(
            f"Backup {manifest.name} contains its own secret key. Unset MQ_SECRET_KEY and try again."
        )
    path: Path = settings.MQ_HOME / "secret-key"
    # A database that was moved away to make room for this restore still needs the previous key.
    path.replace(path.with_name(f"secret-key.replaced-{datetime.now(UTC):%Y%m%d-%H%M%S}"))
    write_atomically(path, f"{saved_key}\n".encode("ascii"))
    settings.SECRET_KEY = saved_key


def _prepare(staged: Path, manifest: Manifest) -> None:
    """Migrate the restored database, and stop the operations that were in progress when it was saved."""
    live_name = connection.settings_dict["NAME"]
    connection.close()
    connection.settings_dict["NAME"] = str(staged)
    try:
        call_command("migrate", interactive=False, verbosity=0, skip_checks=True)
        with transaction.atomic():
            _mark_completed(manifest)
            check_incomplete(Backup.objects.all())
            identity.check_database(restored_from=manifest.name)
    finally:
        connection.close()
        connection.settings_dict["NAME"] = live_name


def _mark_completed(manifest: Manifest) -> None:
    """Complete the source backup and its operation, which were in progress when the database was saved."""
    backup = Backup.objects.select_related("operation").get(name=manifest.name)
    record_manifest(backup, manifest)
    if (operation := backup.operation) is not None:
        operation.state = Operation.State.DONE
        operation.progress = 100
        operation.finished = timezone.now()
        operation.step = operation.lease = ""
        operation.save()
