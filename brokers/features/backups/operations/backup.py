"""Backup operations: create a backup, adopt backups from the store, and point-in-time recovery."""

from __future__ import annotations

import secrets
from collections.abc import Generator, Iterable, Iterator, Sequence
from datetime import UTC, datetime
from typing import Any, ClassVar, Final

from django.utils import timezone
from pydantic import Field, computed_field

from brokers import models
from brokers.adapters.interfaces.cluster import Cluster
from brokers.adapters.republishing import CONVERSION_NOTICE
from brokers.backup_storage.archive.coverage import Gap
from brokers.backup_storage.archive.queue_index import ArchivedLog
from brokers.backup_storage.archive.recovery import ArchiveReader, RecoveryPoint
from brokers.backup_storage.archive.store import ArchiveStore
from brokers.backup_storage.errors import BackupError, StoreUnavailable
from brokers.backup_storage.keys import Keys
from brokers.backup_storage.manifest import Manifest, SkippedQueue, read_manifest, unavailable_queue_entry
from brokers.backup_storage.selection import BackupScope, Selection, describe_selection
from brokers.backup_storage.store import Store
from brokers.domain.content import SourceKey
from brokers.domain.counts import Count
from brokers.domain.effects import Effect, side_effect
from brokers.domain.types import Queue, count_messages
from brokers.features.backups import console_database
from brokers.features.backups.archive.extract import extract
from brokers.features.backups.consistent_cut import list_sources
from brokers.features.backups.discovery import (
    check_completed,
    from_timestamp,
    import_backup,
    list_unregistered,
    read_manifests,
)
from brokers.features.backups.integrity import check_backup, key_change, store_mismatch
from brokers.features.backups.writer import BackupWriter, list_skipped_queues
from brokers.framework.operations.base import (
    WRITES_CLUSTER,
    BackgroundOperation,
    Job,
    OperationType,
    Plan,
    PreconditionFailed,
    Report,
    Step,
    refuse_if,
)
from brokers.framework.operations.cluster_checks import format_names, format_queue_names, unsupported_reason
from brokers.framework.operations.conservation import conversion_notice
from brokers.framework.operations.parameters import ClusterParameters, Internal, Names, Parameters, QueueKeys
from brokers.framework.operations.results import Cursor, OmitIfNone, Result
from brokers.framework.permissions.authorization import ALL_CLUSTERS, CLUSTER, Access, Resource
from brokers.system import clock
from brokers.text import plurals
from brokers.text.formatting import duration, format_utc, size
from brokers.text.naming import queue_name
from brokers.text.translatable import format_plural, gettext, gettext_lazy, ngettext
from brokers.text.translatable import gettext as _

MAX_LISTED_QUEUES: Final = 5
"""Maximum number of queues that a plan lists by name."""
MAX_UNAVAILABLE_NAMES: Final = 20


class BackUpParameters(Parameters):
    queues: QueueKeys | None = Field(
        default=None, description="Queues to back up, as pairs of virtual host and name. Default: all queues."
    )
    scheduled: Internal[bool] = Field(
        default=False, description="True if the backup schedule started the backup."
    )
    console_only: Internal[bool] = Field(
        default=False, description="True if the backup is made for the console's database only."
    )
    name: Internal[str] = Field(default="", description="Name of the new backup.")
    first_positions: Internal[list[int]] = Field(
        default=[], description="For each of the queues, the position of the first message to save."
    )


class BackupGaps(Result):
    """The part of a result that tells whether a backup lacks messages."""

    unavailable: list[list[str]] = Field(default_factory=list)
    """The keys of the queues whose messages are missing or incomplete. See ``unavailable_keys``."""

    @computed_field
    def partial(self) -> bool:
        return bool(self.unavailable)


class NewBackupResult(BackupGaps):
    backup: int
    """The primary key of the backup's row."""
    name: str
    queues: int
    messages: int
    bytes: int
    """The size of the message bodies."""


class BackUpResult(NewBackupResult):
    stored: int
    """The bytes in the store."""
    removed_messages: int
    """The messages that were settled and removed before they could be read."""
    converted: int = 0
    """The messages that RabbitMQ converted from another protocol."""
    seconds: float


class BackupCursor(Cursor):
    """Names the backup, whose own rows record the progress."""

    backup: OmitIfNone[int] = None


class BackUp(BackgroundOperation[BackUpParameters, BackUpResult, BackupCursor]):
    """Creates a backup of the definitions and the selected queues. See ``selection.Selection``."""

    name: ClassVar[str] = "backup"
    title = gettext_lazy("Backup")
    can_be_partial = True
    access = WRITES_CLUSTER
    parameter_model = BackUpParameters
    result_model = BackUpResult
    cursor_model = BackupCursor
    unit: ClassVar[str] = "bytes"
    cancels_on_interrupt = True  # A paused backup would block the scheduled ones.

    def target(self, params: BackUpParameters) -> str:
        return describe_selection(params.queues)

    def _build_plan(
        self, row: models.Cluster, cluster: Cluster, params: BackUpParameters
    ) -> Plan[BackUpParameters]:
        selection = params.queues
        backup_scope = BackupScope(selection)
        store = Store()
        keys = Keys.load()
        content = cluster.content()
        queues = cluster.snapshot().queues
        included = list_sources(queues, content, backup_scope)
        excluded = {
            (skipped.vhost, skipped.name) for skipped in list_skipped_queues(queues, content, backup_scope)
        }
        resolved = params.replace(name=f"{row.slug}-{timezone.now():%Y%m%d-%H%M%S}-{secrets.token_hex(2)}")
        if selection and len(included) + len(excluded) < len(selection):
            raise PreconditionFailed(gettext("Some of the selected queues no longer exist."))
        delayed = sum(len(key) > 2 for key in included)
        numbers = {
            "messages": plurals.messages(
                Count.total(source.message_count for source in included.values()).value
            ),
            "queues": plurals.queues(len(included) - delayed),
            "size": size(Count.total(source.byte_count for source in included.values()).value),
            "store": store.url,
        }
        uses_history = backs_up_history(cluster)
        if selection == [] or (uses_history and not included):
            lines = [
                gettext("All definitions will be saved to %(store)s. No messages will be saved.") % numbers
            ]
        elif uses_history:
            lines = [
                gettext(
                    "All definitions and the history of %(queues)s (%(messages)s) will be saved to %(store)s."
                )
                % numbers,
                gettext(
                    "The history includes acknowledged messages, because RabbitMQ does not report which "
                    "messages were acknowledged."
                ),
                gettext(CONVERSION_NOTICE),
            ]
        else:
            lines = [
                gettext(
                    "All definitions and %(messages)s from %(queues)s (%(size)s of message bodies) will be "
                    "saved to %(store)s."
                )
                % numbers,
                gettext(
                    "The backup is a consistent snapshot of every message confirmed before it starts. It "
                    "reads from followers and does not interrupt traffic."
                ),
            ]
        lines.append(
            gettext(
                "A signed manifest will list the SHA-256 checksum of every file. The backup will "
                "be encrypted."
            )
            if keys.encrypting
            else gettext(
                "A signed manifest will list the SHA-256 checksum of every file. The backup will not be "
                "encrypted because MQ_BACKUP_KEY is not set."
            )
        )
        if console_database.is_included(row, selection):
            lines.append(gettext("The backup includes the console's database."))
        if delayed:
            lines.append(
                format_plural(
                    "Messages waiting in %(count)s delayed exchange will be saved with their delivery times.",
                    "Messages waiting in %(count)s delayed exchanges will be saved with their delivery "
                    "times.",
                    delayed,
                )
            )
        unsaved = [queue for queue in queues if queue.key in excluded and not _is_empty_helper(queue)]
        warnings = list(_exclusion_warnings(unsaved, uses_history=uses_history))
        if leaderless := [key for key, source in included.items() if source.leader is None]:
            text = gettext("The backup will be partial unless these queues elect a leader in time: %s.")
            warnings.append(text % _format_queues(leaderless))
        if incomplete := [
            queue
            for queue in queues
            if queue.key in included
            and queue.message_count.known_part > included[queue.key].message_count.known_part
        ]:
            text = gettext(
                "These queues will be saved only partially: %s. Their history lacks messages published "
                "before it was enabled or through the default exchange."
            )
            warnings.append(text % format_queue_names(incomplete, MAX_LISTED_QUEUES))
        changed_key = key_change(store, keys, is_unattended=params.scheduled or params.console_only)
        causes = {"store": store_mismatch(store), "key": changed_key}
        risks = [Effect("drop", "backup", cause=cause, text=text) for cause, text in causes.items() if text]
        effects = [Effect("create", "backup", name=resolved.name), *risks]
        return Plan(tuple(lines), tuple(warnings), params=resolved, effects=effects)

    def steps(
        self, cluster: Cluster, job: Job[BackUpParameters, BackupCursor]
    ) -> Generator[Step[BackupCursor], None, BackUpResult]:
        operation = models.Operation.objects.get(pk=job.pk)
        backup, _ = models.Backup.objects.get_or_create(
            operation=operation,
            defaults={
                "cluster": operation.cluster,
                "name": job.params.name,
                "scheduled": job.params.scheduled,
            },
        )
        if not check_completed(backup):
            yield from self._write(cluster, job, backup)
        return BackUpResult(
            backup=backup.pk,
            name=backup.name,
            queues=backup.queues.count(),
            messages=backup.messages,
            bytes=backup.size,
            stored=backup.stored,
            removed_messages=backup.removed_messages,
            converted=sum(backup.queues.values_list("converted", flat=True)),
            seconds=round((timezone.now() - backup.created).total_seconds(), 1),
            unavailable=unavailable_keys([SkippedQueue(**row) for row in backup.unavailable]),
        )

    def _write(
        self, cluster: Cluster, job: Job[BackUpParameters, BackupCursor], backup: models.Backup
    ) -> Iterator[Step[BackupCursor]]:
        keys = Keys.load()
        if backup.has_other_key or (
            backup.cut is not None and backup.encrypted != (keys.encrypting is not None)
        ):
            raise BackupError(gettext("MQ_BACKUP_KEY was changed during this backup; create a new backup"))
        total = None
        last = 0
        first_positions: dict[Any, int] = dict(
            zip(map(tuple, job.params.queues or ()), job.params.first_positions, strict=False)
        )
        for done, note in BackupWriter(cluster, backup, keys, Store(), first_positions).steps(
            job.params.queues
        ):
            if total is None:
                backup_scope = BackupScope(job.params.queues)
                included = list_sources(cluster.snapshot().queues, cluster.content(), backup_scope)
                total = sum(source.byte_count.known_part for source in included.values())
            # A worker that takes over in the middle of a part would have to read it again.
            yield Step(
                BackupCursor(backup=backup.pk),
                done,
                max(done, total),
                done - last,
                note,
                is_uninterruptible=done == last,
            )
            last = done

    def verify_result(
        self, cluster: Cluster, params: BackUpParameters, result: BackUpResult
    ) -> Iterable[str]:
        return _read_back(result, params.queues)

    def summary(self, result: BackUpResult) -> str:
        text = gettext("Saved %(messages)s from %(queues)s (%(size)s, %(stored)s stored).") % {
            "messages": plurals.messages(result.messages),
            "queues": plurals.queues(result.queues),
            "size": size(result.bytes),
            "stored": size(result.stored),
        }
        if result.removed_messages:
            text += " " + format_plural(
                "%(count)s message was settled and removed before it could be read.",
                "%(count)s messages were settled and removed before they could be read.",
                result.removed_messages,
            )
        if result.converted:
            text += " " + _("Note: %s") % conversion_notice(result.converted)
        return text


def owner_of_backup(row: models.Cluster, name: str) -> Resource:
    """Return the resource on which a user of cluster ``row`` needs permission to use the backup ``name``.

    This is the cluster that the backup belongs to. All clusters share one store, so a backup that the console does
    not list may come from any of them.
    """
    slug = models.Backup.objects.filter(name=name).values_list("cluster__slug", flat=True).first()
    if slug is None:
        return ALL_CLUSTERS
    return CLUSTER if slug == row.slug else Resource(cluster=slug)


def _read_back(result: NewBackupResult, selection: Selection) -> Iterator[str]:
    """Read a new backup from the store, and yield an error for each part that is missing.

    Checksums are not compared here, because ``put_file`` has done that.
    """
    store = Store()
    for backup in models.Backup.objects.filter(name=result.name):
        check_backup(store, backup)
    manifest = read_manifest(store, result.name, Keys.load())
    sizes = store.sizes(manifest.name)
    for file in manifest.files:
        if sizes.get(file.path) != file.size:
            yield (
                _("The file %s is missing from the store or has the wrong size. Create a new backup.")
                % file.path
            )
    if manifest.messages != result.messages:
        yield _("The stored manifest lists %(stored)s instead of %(saved)s.") % {
            "stored": plurals.messages(manifest.messages),
            "saved": f"{result.messages:,}",
        }
    yield from partial_warnings(manifest.read_failures)
    # A backup of the whole cluster omits some queues by design, and its plan lists them.
    for row in manifest.left_out if selection else ():
        if not row.unavailable:
            yield _("The messages of %(queue)s were not saved. %(reason)s") % {
                "queue": queue_name(row.vhost, row.name),
                "reason": row.why,
            }


def unavailable_keys(unavailable: Sequence[SkippedQueue]) -> list[list[str]]:
    return [list(key) for key in dict.fromkeys(row.key for row in unavailable)]


def partial_warnings(unavailable: Sequence[SkippedQueue]) -> Iterator[str]:
    """Yield a sentence that names the ``unavailable`` queues of a backup, and the reason for each of them."""
    if keys := list(dict.fromkeys(row.key for row in unavailable)):
        yield gettext("Partial backup: the messages of %(queues)s are missing or incomplete (%(names)s).") % {
            "queues": plurals.queues(len(keys)),
            "names": _format_queues(keys),
        }
    for row in unavailable:
        yield _("%(queue)s: %(text)s") % {"queue": queue_name(row.vhost, row.name), "text": row.why}


def _format_queues(keys: Sequence[SourceKey]) -> str:
    return format_names([queue_name(key[0], key[1]) for key in keys], MAX_UNAVAILABLE_NAMES)


def backs_up_history(cluster: Cluster) -> bool:
    """Return whether backups contain whole queue histories, as they do on RabbitMQ.

    RabbitMQ does not report which messages were settled, and only RabbitMQ can verify its definitions.
    """
    return bool(unsupported_reason(cluster, "archive"))


def _is_empty_helper(queue: Queue) -> bool:
    """Return whether a framework declares the queue again when it needs it, and it is known to be empty."""
    return queue.is_helper and not queue.message_count.may_be_positive


def _exclusion_warnings(excluded: Sequence[Queue], *, uses_history: bool) -> Iterator[str]:
    if not excluded:
        return
    names = ", ".join(row.name for row in excluded[:MAX_LISTED_QUEUES])
    if len(excluded) > MAX_LISTED_QUEUES:
        names += ", ..."
    numbers = {
        "count": f"{len(excluded):,}",
        "messages": plurals.messages(count_messages(excluded).value),
        "names": names,
    }
    if uses_history:
        yield gettext(
            "%(messages)s in %(queues)s will not be saved because history is not enabled (%(names)s). "
            "Enable it under History on the queue's page."
        ) % {**numbers, "queues": plurals.queues(len(excluded))}
        return
    yield (
        ngettext(
            "%(count)s queue with %(messages)s will not be saved because it exists only in the memory of "
            "one node (exclusive, auto-delete or transient): %(names)s.",
            "%(count)s queues with %(messages)s will not be saved because they exist only in the memory of "
            "one node (exclusive, auto-delete or transient): %(names)s.",
            len(excluded),
        )
        % numbers
    )


class AdoptBackupsParameters(ClusterParameters):
    backups: Names = Field(description="Names of the backups in the backup store.")


class AdoptBackupsResult(Result):
    backups: list[str]


class AdoptBackups(OperationType[AdoptBackupsParameters, AdoptBackupsResult]):
    """Registers backups found in the store with the console. Changes neither the cluster nor the store."""

    name: ClassVar[str] = "adopt-backups"
    title = gettext_lazy("Adopt backups")
    access = Access(reads=(ALL_CLUSTERS,), writes=(ALL_CLUSTERS,))  # the store is shared by all clusters
    parameter_model = AdoptBackupsParameters
    result_model = AdoptBackupsResult

    def target(self, params: AdoptBackupsParameters) -> str:
        return adoption_target(params.backups)

    def _build_plan(
        self, row: models.Cluster, cluster: Cluster, params: AdoptBackupsParameters
    ) -> Plan[AdoptBackupsParameters]:
        unlisted = list_unregistered()
        if not unlisted:
            raise PreconditionFailed(_("%(store)s contains no backups to adopt.") % {"store": Store().url})
        names = list(dict.fromkeys(params.backups))
        if missing := [name for name in names if name not in unlisted]:
            raise PreconditionFailed(
                _("Backup %(name)s is not in %(store)s or has already been adopted.")
                % {"name": missing[0], "store": Store().url}
            )
        candidates = list(read_manifests(names))
        refuse_if(next((candidate.error for candidate in candidates if candidate.error), None))
        lines = [
            _adoption_line(candidate.manifest) for candidate in candidates if candidate.manifest is not None
        ]
        lines.append(_("The backup store will not be modified."))
        partial = [
            candidate.name
            for candidate in candidates
            if candidate.manifest is not None and candidate.manifest.partial
        ]
        warnings = (_("These backups are partial: %s.") % format_names(partial),) if partial else ()
        effects = [Effect("read", "backup", name=name) for name in names]
        return Plan(
            tuple(lines), warnings, params=params.replace(cluster=row.slug, backups=names), effects=effects
        )

    def run(self, cluster: Cluster, params: AdoptBackupsParameters, report: Report) -> AdoptBackupsResult:
        row = models.Cluster.objects.get(slug=params.cluster)
        store = Store()
        keys = Keys.load()
        known = set(models.Backup.objects.values_list("name", flat=True))
        names = [name for name in params.backups if name not in known]
        for name in names:
            import_backup(row, read_manifest(store, name, keys))
        return AdoptBackupsResult(backups=names)

    def verify_result(
        self, cluster: Cluster, params: AdoptBackupsParameters, result: AdoptBackupsResult
    ) -> Iterator[str]:
        rows = models.Backup.objects.filter(cluster__slug=params.cluster, completed__isnull=False)
        for name in params.backups:
            if not rows.filter(name=name).exists():
                yield _("The backup %s is not listed for this cluster.") % name

    def summary(self, result: AdoptBackupsResult) -> str:
        count = len(result.backups)
        return format_plural(
            "Adopted %(count)s backup. It can now be restored and verified.",
            "Adopted %(count)s backups. They can now be restored and verified.",
            count,
        )


def adoption_target(names: Sequence[str]) -> str:
    """Return the operation target for adopting the backups ``names``."""
    return names[0] if len(names) == 1 else f"{len(names):,} backups"


def _adoption_line(manifest: Manifest) -> str:
    return _("%(name)s will be adopted: %(cluster)s as of %(timestamp)s, %(messages)s.") % {
        "name": manifest.name,
        "cluster": manifest.cluster_name,
        "timestamp": f"{timezone.localtime(from_timestamp(manifest.cut)):%Y-%m-%d %H:%M:%S}",
        "messages": plurals.messages(manifest.messages),
    }


PROGRESS_INTERVAL_S: Final = 1.0
"""Minimum interval between steps that only report progress."""
MIN_REPORTED_IDLE_S: Final = 60.0
"""The plan mentions an idle period before the requested time if it is at least this long."""


class RecoveryParameters(Parameters):
    archive: str = Field(description="Name of the archive.")
    at: float = Field(description="Point in time to recover, as a Unix timestamp.")
    store: str = Field(default="", description="URL of the archive's store. Default: the backup store.")
    queues: QueueKeys | None = Field(default=None, description="Queues to recover. Default: all queues.")
    name: Internal[str] = Field(default="", description="Name of the new backup.")


class RecoveryResult(NewBackupResult):
    moment: float
    """The point in time that the backup represents, as a Unix timestamp."""


class Recovery(BackgroundOperation[RecoveryParameters, RecoveryResult, BackupCursor]):
    """Point-in-time recovery: builds a backup from the state of an archive at a given time."""

    name: ClassVar[str] = "recovery"
    title = gettext_lazy("Point-in-time recovery")
    can_be_partial = True
    access = WRITES_CLUSTER
    parameter_model = RecoveryParameters
    result_model = RecoveryResult
    cursor_model = BackupCursor
    public = False
    unit: ClassVar[str] = ""
    cancels_on_interrupt = True

    def target(self, params: RecoveryParameters) -> str:
        moment = datetime.fromtimestamp(params.at, UTC)
        return f"{params.archive} at {moment:%Y-%m-%d %H:%M:%S} UTC"

    def _build_plan(
        self, row: models.Cluster, cluster: Cluster, params: RecoveryParameters
    ) -> Plan[RecoveryParameters]:
        archived, point = recovery_point(params)
        queues = select_archived_logs(point, params.queues)
        name = recovered_backup_name(row, point)
        resolved = params.replace(name=name)
        is_idle = not any(gap.overlaps(point.moment, params.at) for gap in archived.head.gaps)
        lines = _recovery_lines(point, queues, name, params.at - point.moment if is_idle else 0.0)
        warnings = recovery_warnings(row, archived, point, is_whole_cluster=params.queues is None)
        effects = [Effect("create", "backup", name=name), *gap_risks(point, params.queues)]
        return Plan(tuple(lines), tuple(warnings), params=resolved, effects=effects)

    def steps(
        self, cluster: Cluster, job: Job[RecoveryParameters, BackupCursor]
    ) -> Generator[Step[BackupCursor], None, RecoveryResult]:
        operation = models.Operation.objects.get(pk=job.pk)
        keys = Keys.load()
        encrypted = keys.encrypting is not None
        backup, _ = models.Backup.objects.get_or_create(
            operation=operation,
            defaults={"cluster": operation.cluster, "name": job.params.name, "encrypted": encrypted},
        )
        if not check_completed(backup):
            yield from self._write(job, backup, keys)
        assert backup.cut is not None  # noqa: S101  every completed backup has one
        return RecoveryResult(
            backup=backup.pk,
            name=backup.name,
            moment=backup.cut.timestamp(),
            queues=backup.queues.count(),
            messages=backup.messages,
            bytes=backup.size,
            unavailable=unavailable_keys([SkippedQueue(**row) for row in backup.unavailable]),
        )

    def _write(
        self, job: Job[RecoveryParameters, BackupCursor], backup: models.Backup, keys: Keys
    ) -> Iterator[Step[BackupCursor]]:
        try:
            if backup.encrypted != (keys.encrypting is not None):
                raise BackupError(
                    gettext("MQ_BACKUP_KEY was set or unset during this recovery; start a new recovery")
                )
            archived, point = recovery_point(job.params)
            archived_logs = select_archived_logs(point, job.params.queues)
            if job.params.queues is None:
                reason = gettext("The archive had no base snapshot of the queue at that time.")
                backup.skipped_queues = [unavailable_queue_entry(key, 0, reason) for key in point.missing]
            last_report_at = 0.0
            for at in extract(archived, point, archived_logs, backup, keys):
                # A queue's state is computed in memory, so another worker cannot resume partway through it.
                if not at.is_mid_queue or clock.monotonic() - last_report_at >= PROGRESS_INTERVAL_S:
                    last_report_at = clock.monotonic()
                    yield Step(
                        BackupCursor(backup=backup.pk),
                        at.queues,
                        len(archived_logs),
                        0,
                        at.note,
                        is_uninterruptible=at.is_mid_queue,
                    )
        except StoreUnavailable:
            raise
        except BackupError:
            Store().delete(backup.name)
            backup.delete()
            raise

    def verify_result(
        self, cluster: Cluster, params: RecoveryParameters, result: RecoveryResult
    ) -> Iterable[str]:
        return _read_back(result, params.queues)

    def summary(self, result: RecoveryResult) -> str:
        return gettext("Recovered %(messages)s from %(queues)s as of %(timestamp)s into backup %(name)s.") % {
            "messages": plurals.messages(result.messages),
            "queues": plurals.queues(result.queues),
            "timestamp": format_utc(result.moment),
            "name": result.name,
        }


def recovered_backup_name(row: models.Cluster, point: RecoveryPoint) -> str:
    """Return a new name for the backup that is extracted from ``point``."""
    return f"{row.slug}-at-{datetime.fromtimestamp(point.moment, UTC):%Y%m%d-%H%M%S}-{secrets.token_hex(2)}"


def _recovery_lines(
    point: RecoveryPoint, queues: Sequence[ArchivedLog], name: str, idle_s: float
) -> Iterator[str]:
    yield format_plural(
        "The state of %(count)s queue and all definitions at %(timestamp)s, the latest archived point up to "
        "the requested time, will be saved as backup %(name)s in %(store)s.",
        "The state of %(count)s queues and all definitions at %(timestamp)s, the latest archived point up to "
        "the requested time, will be saved as backup %(name)s in %(store)s.",
        len(queues),
        timestamp=format_utc(point.moment),
        name=name,
        store=Store().url,
    )
    stored = sum(base.stored for archived_log in queues if (base := archived_log.base) is not None)
    yield gettext(
        "The base snapshots (%(size)s stored) and all later changes will be read, verified and applied. "
        "The number of unsettled messages is known only afterward."
    ) % {"size": size(stored)}
    yield gettext("No cluster will be modified. You can restore or verify the backup from its page.")
    if idle_s >= MIN_REPORTED_IDLE_S:
        yield gettext("The archiver's rounds in the %(time)s after that point found no changes.") % {
            "time": duration(idle_s)
        }


def select_archived_logs(point: RecoveryPoint, selection: Selection) -> list[ArchivedLog]:
    """Return the selected queues. Raises BackupError if one is missing, and names the gap if that is the cause."""
    if selection is None:
        return point.queues
    known = {archived_log.key: archived_log for archived_log in point.queues}
    wanted = [tuple(key) for key in selection]
    if missing := next((key for key in wanted if key not in known), None):
        if gaps := point.gaps_of([missing]):
            raise BackupError(_describe_gap(gaps[0]))
        raise BackupError(
            _("The archive does not contain %(queue)s at %(timestamp)s. Choose another point in time.")
            % {"queue": queue_name(*missing[:2]), "timestamp": format_utc(point.moment)}
        )
    return [archived_log for key, archived_log in known.items() if key in wanted]


def gap_risks(point: RecoveryPoint, queues: Selection) -> list[Effect]:
    """Return a risk for each gap in the archive that affects ``queues`` at the requested time."""
    return [side_effect("drop", "archive-gap", _describe_gap(gap)) for gap in point.gaps_of(queues)]


def _describe_gap(gap: Gap) -> str:
    return _(
        "The archive does not cover the requested time. It has a gap from %(start)s to %(end)s (%(queues)s: "
        "%(reason)s). The result would be older or incomplete. Choose a time outside the gap."
    ) % {
        "start": format_utc(gap.start),
        "end": _("now") if gap.rounded_end is None else format_utc(gap.rounded_end),
        "queues": gap_scope(gap),
        "reason": gap.label,
    }


def gap_scope(gap: Gap) -> str:
    return queue_name(*gap.queue[:2]) if gap.queue else _("all queues")


def recovery_warnings(
    row: models.Cluster, archived: ArchiveReader, point: RecoveryPoint, *, is_whole_cluster: bool
) -> Iterator[str]:
    if point.missing and is_whole_cluster:
        yield format_plural(
            "%(count)s queue (%(first)s) will be skipped because its first base snapshot was incomplete at "
            "that time.",
            "%(count)s queues, including %(first)s, will be skipped because their first base snapshots "
            "were incomplete at that time.",
            len(point.missing),
            first=point.missing[0][1],
        )
    if archived.cluster_name != row.name:
        yield gettext("This archive belongs to another cluster (%(name)s).") % {"name": archived.cluster_name}


def recovery_point(params: RecoveryParameters) -> tuple[ArchiveReader, RecoveryPoint]:
    archived = ArchiveReader(ArchiveStore(params.store or None), params.archive, Keys.load())
    return archived, archived.point_at(params.at)
