"""Finds the messages of a backup that lose a property when they are restored into RabbitMQ."""

from __future__ import annotations

from collections import Counter
from collections.abc import Sequence

from brokers.adapters.republishing import INSPECTION_TIMEOUT_S, Alteration, ClientPublisher, properties_of
from brokers.backup_storage.manifest import File
from brokers.backup_storage.parts import clip_blocks
from brokers.backup_storage.reader import BackupReader
from brokers.domain.entries import iter_content_headers
from brokers.features.backups.message_loader import RestoreTarget
from brokers.system import clock


def alterations_in_part(
    publisher: ClientPublisher, archive: BackupReader, target: RestoreTarget, part: File
) -> Counter[Alteration]:
    """Count the messages of one backup file that republishing would alter, by type of alteration."""
    counts: Counter[Alteration] = Counter()
    for header, messages in Counter(
        iter_content_headers(clip_blocks(archive.read_part(part), *target.position_range))
    ).items():
        counts.update(dict.fromkeys(publisher.alterations(properties_of(header)), messages))
    # The conversion from AMQP 1.0 happens in the backup, whose manifest counts it.
    del counts["amqp10"]
    return counts


def inspect_backup(
    publisher: ClientPublisher, archive: BackupReader, targets: Sequence[RestoreTarget]
) -> tuple[Counter[Alteration], bool]:
    """Count the messages that a restore would alter, and return also whether all messages were inspected.

    The inspection stops after ``INSPECTION_TIMEOUT_S``.
    """
    counts: Counter[Alteration] = Counter()
    deadline = clock.monotonic() + INSPECTION_TIMEOUT_S
    for target in targets:
        for part in target.saved.parts:
            if clock.monotonic() > deadline:
                return counts, False
            counts += alterations_in_part(publisher, archive, target, part)
    return counts, True
