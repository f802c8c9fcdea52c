"""Compare the backups that the console lists with the files that the store has."""

from __future__ import annotations

import logging
from typing import Final

from brokers.backup_storage.errors import BackupError, StoreFailed, StoreUnavailable
from brokers.backup_storage.keys import Keys, current_key_id
from brokers.backup_storage.manifest import (
    MANIFEST_FILE,
    MAX_MANIFEST_BYTES,
    File,
    read_key_id,
    read_manifest,
)
from brokers.backup_storage.parts import fetch_verified
from brokers.backup_storage.signing import describe_key_mismatch
from brokers.backup_storage.store import Store
from brokers.features.backups.discovery import check_incomplete
from brokers.models import Backup, Cluster, Operation, latest_plausible_time
from brokers.text.translatable import gettext as _

logger = logging.getLogger(__name__)

MAX_VERIFIED_BYTES: Final = 256 << 20
"""Before old backups are deleted, this much of the newest one is verified by checksum, and the rest by size."""


def store_mismatch(store: Store) -> str | None:
    """Return why ``store`` is not the one that holds this console's backups, or None.

    Backup names are unique, so the backups themselves identify a store.
    """
    # A recovery writes its result wherever it can, so that result does not identify the store.
    backups = Backup.objects.filter(completed__isnull=False).exclude(
        operation__kind__in=("recovery", "restore-queue")
    )
    names = set(backups.values_list("name", flat=True))
    try:
        if not names or not names.isdisjoint(store.names()):
            return None
    except StoreUnavailable as error:
        logger.info("the backup will wait for the store: %s", error)
        return None
    return _(
        "%(store)s contains none of the backups that this console lists. If its volume is not mounted, a new "
        "backup will be lost. Mount it first."
    ) % {"store": store.url}


def key_change(store: Store, keys: Keys, *, is_unattended: bool) -> str | None:
    """Return the risk of writing a backup with ``keys`` if the latest one has another key, or None.

    An unattended backup continues with a new key, but never stops encrypting on its own.
    """
    completed = Backup.objects.filter(completed__lte=latest_plausible_time())
    # Recoveries and imported definitions are written with any key, so they do not show which one is intended.
    latest = completed.filter(operation__kind="backup").first() or completed.filter(operation=None).first()
    if latest is None:
        return None
    if latest.encrypted and keys.encrypting is None:
        return _(
            "MQ_BACKUP_KEY is not set, but the latest backup is encrypted. The new backup would expose messages "
            "and password hashes, and a console that has the key could not restore it. Set MQ_BACKUP_KEY to the "
            "console's value."
        )
    try:
        _record_key_id(store, latest)
    except BackupError as error:
        logger.info("the key of backup %s is unknown: %s", latest.name, error)
    if is_unattended or latest.key_id in ("", keys.id):
        return None
    return _(
        "The latest backup was signed with another key. Unless you have set or changed the console's key, it "
        "could not restore the new backup. Check MQ_BACKUP_KEY and MQ_SECRET_KEY."
    )


def key_problem(backup: Backup) -> str | None:
    """Return why the key of this process cannot restore ``backup``, or None."""
    if not backup.has_other_key:
        return None
    try:
        return describe_key_mismatch(_("backup %(name)s") % {"name": backup.name}, backup.key_id, Keys.load())
    except BackupError as error:
        return str(error)


def _record_key_id(store: Store, backup: Backup) -> None:
    """Store the key ID of a backup that release 0.9 has registered without it. Raises BackupError."""
    if not backup.key_id:
        backup.key_id = read_key_id(store, backup.name)
        Backup.objects.filter(pk=backup.pk).update(key_id=backup.key_id)


def check_backup(store: Store, backup: Backup) -> None:
    """Record whether a file of a completed backup is missing or has the wrong size. Raises BackupError."""
    sizes = store.sizes(backup.name)
    parts = [part for queue_parts in backup.queues.values_list("parts", flat=True) for part in queue_parts]
    files = [File(**file) for file in (backup.definitions, *parts) if file]
    paths = [] if sizes.get(MANIFEST_FILE) else [MANIFEST_FILE]
    paths += [file.path for file in files if sizes.get(file.path) != file.size]
    text = _("The file %s is missing from the store or has the wrong size. Create a new backup.")
    damage = text % paths[0] if paths else ""
    if damage and not backup.damage:
        logger.error("backup %s in %s is damaged: %s", backup.name, store.url, damage)
    if damage != backup.damage:
        backup.damage = damage
        Backup.objects.filter(pk=backup.pk).update(damage=damage)
    if 0 < sizes.get(MANIFEST_FILE, 0) <= MAX_MANIFEST_BYTES:
        _record_key_id(store, backup)


def check_aborted_backups(cluster: Cluster) -> list[Backup]:
    """Return the remains of failed or canceled backups. Record those that have a manifest as completed instead."""
    aborted_states = (Operation.State.FAILED, Operation.State.CANCELLED)
    return check_incomplete(cluster.backups.filter(operation__state__in=aborted_states))


def check_backups(cluster: Cluster) -> bool:
    """Check the files of all completed backups of a cluster. Return False if the store cannot be read."""
    check_aborted_backups(cluster)
    try:
        store = Store()
        for backup in cluster.backups.filter(completed__isnull=False):
            check_backup(store, backup)
    except BackupError as error:
        logger.warning("cannot check the backups of %s: %s", cluster, error)
        return False
    return True


def verify_newest(cluster: Cluster) -> bool:
    """Check all backups, and read the scheduled ones, newest first, until one is intact. Return whether one is."""
    if not check_backups(cluster):
        return False
    store = Store()
    completed = cluster.backups.filter(
        completed__lte=latest_plausible_time(), scheduled=True, problem="", damage=""
    )
    # A backup with another key is not damaged: it is usable again with that key.
    for backup in completed.filter(key_id__in=("", current_key_id())).order_by("partial", "-created"):
        try:
            remaining_bytes = MAX_VERIFIED_BYTES
            for file in read_manifest(store, backup.name, Keys.load()).files:
                if remaining_bytes > 0:
                    remaining_bytes -= len(fetch_verified(store, backup.name, file))
        except StoreFailed as error:
            logger.warning("cannot verify backup %s: %s", backup.name, error)
            return False
        except BackupError as error:
            Backup.objects.filter(pk=backup.pk).update(problem=str(error), verified=None)
        else:
            return True
    return False
