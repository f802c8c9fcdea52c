"""The operation that publishes the messages of an uploaded export to a queue."""

from __future__ import annotations

from collections.abc import Generator, Iterator
from dataclasses import replace
from typing import ClassVar

from pydantic import Field

from brokers import models
from brokers.adapters.interfaces.cluster import Cluster
from brokers.adapters.queue_behavior import behavior_of
from brokers.backup_storage.reader import BackupReader
from brokers.domain.counts import Count
from brokers.domain.effects import Effect
from brokers.domain.types import Queue
from brokers.features.backups.message_loader import (
    RestoreTarget,
    WriteCursor,
    describe_uncounted_duplicates,
    restore_messages,
)
from brokers.features.backups.operations.restore_alterations import alterations_in_part, inspect_backup
from brokers.features.backups.operations.restore_messages import MAX_SCANNED_BYTES, priorities_of
from brokers.features.messages import uploads
from brokers.framework.operations.base import (
    WRITES_QUEUES,
    Job,
    Plan,
    PreconditionFailed,
    QueueOperation,
    Step,
    refuse_if,
    refuse_if_mqtt,
)
from brokers.framework.operations.conservation import (
    Baseline,
    CountComparison,
    Transfer,
    baseline_of,
    compare_destination_depth,
    recount_length_limited_queues,
)
from brokers.framework.operations.destinations import refuse_remaining_risks
from brokers.framework.operations.parameters import Name, QueueParameters
from brokers.framework.operations.results import OmitIfNone, Result
from brokers.framework.operations.risks import allows_alteration, risk_refusal, risks_of_alterations
from brokers.framework.operations.transfers import MessageTransfer
from brokers.text import plurals
from brokers.text.formatting import size
from brokers.text.translatable import format_plural, gettext_lazy
from brokers.text.translatable import gettext as _


class ImportParameters(QueueParameters):
    upload: Name = Field(description="ID of the export file that was uploaded for this queue.")


class ImportCursor(WriteCursor):
    baseline: OmitIfNone[Baseline] = None
    """The counts of the queue before the first write, or None while the upload is checked."""


class PartialImportResult(Result):
    written: int
    refused: int
    may_have_duplicates: bool


class ImportResult(PartialImportResult):
    messages: int
    """The messages in the upload."""
    bytes: int
    baseline: Baseline


class ImportMessages(
    QueueOperation[ImportParameters, ImportResult],
    MessageTransfer[ImportParameters, ImportResult, ImportCursor],
):
    """Publishes the messages of an uploaded export file to a queue."""

    name: ClassVar[str] = "import-messages"
    title = gettext_lazy("Import messages")
    access = WRITES_QUEUES
    parameter_model = ImportParameters
    result_model = ImportResult
    cursor_model = ImportCursor

    def _build_plan(
        self, row: models.Cluster, cluster: Cluster, params: ImportParameters
    ) -> Plan[ImportParameters]:
        missing = _("This upload has expired or belongs to another queue. Upload the file again.")
        if not uploads.has_upload(params.upload):
            raise PreconditionFailed(missing)
        upload, target = _open(params)
        # Permissions were checked only for this queue, so an upload for another queue is rejected.
        if (upload.manifest.cluster_name, target.saved.key) != (row.slug, target.key):
            raise PreconditionFailed(missing)
        queue = cluster.queue(params.vhost, params.name)
        publisher = cluster.client_publisher()
        if queue.mqtt_role == "sessions":
            refuse_if_mqtt(queue)
        if queue.exclusive or (publisher is None and not queue.replicated):
            raise PreconditionFailed(
                _("Messages cannot be imported into an exclusive or in-memory queue. Choose a durable queue.")
            )
        lines = (
            _("%(messages)s (%(size)s) will be appended to %(queue)s, in the order of the file.")
            % {
                "messages": plurals.messages(target.saved.messages),
                "size": size(target.saved.bytes),
                "queue": self.target(params),
            },
            _("Each message gets an x-restored-from header and is treated as new, so its TTL restarts."),
        )
        warnings = []
        if queue.consumers:
            warnings.append(_("The queue has consumers, which will receive the messages immediately."))
        alterations, is_complete = inspect_backup(publisher, upload, [target]) if publisher else ({}, True)
        risks = risks_of_alterations(
            alterations, covers_uninspected=not is_complete and allows_alteration(params)
        )
        effects = [Effect("republish", "message", *queue.key, Count.exact(target.saved.messages)), *risks]
        return Plan(lines, tuple(warnings), {"upload": params.upload}, params, effects=effects)

    def transfers(
        self, row: models.Cluster, cluster: Cluster, params: ImportParameters
    ) -> Iterator[Transfer]:
        upload, target = _open(params)
        saved = target.saved
        queue = cluster.queue(params.vhost, params.name)
        behaviors = cluster.topology().behaviors([queue])
        [queue] = recount_length_limited_queues(cluster, [queue], behaviors)
        # A file behaves like a FIFO queue without limits.
        behavior = behaviors[queue.key]
        source = behavior_of(Queue(*queue.key, type="classic"), {})
        priorities = None
        if (
            behavior.priorities != source.priorities
            and sum(part.raw for part in saved.parts) <= MAX_SCANNED_BYTES
        ):
            priorities = priorities_of(upload, target)
        yield Transfer(queue, behavior, saved.messages, saved.bytes, source, priorities)

    def steps(
        self, cluster: Cluster, job: Job[ImportParameters, ImportCursor]
    ) -> Generator[Step[ImportCursor], None, ImportResult]:
        params = job.params
        content = cluster.content()
        publisher = cluster.client_publisher()
        upload, target = _open(params)
        total = target.saved.messages
        cursor = job.cursor
        cursor.start(job.batch_size(content.max_batch_messages))
        for part in target.saved.parts[cursor.checked :]:
            upload.verify_file(part)
            if publisher is not None:
                alterations = alterations_in_part(publisher, upload, target, part)
                refuse_if(risk_refusal(risks_of_alterations(alterations), params))
            cursor.checked += 1
            yield Step(cursor, 0, total, note=_("checking the upload"))
        row = models.Operation.objects.get(pk=job.pk).cluster
        if cursor.baseline is not None:
            [transfer] = self.transfers(row, cluster, params)
            refuse_remaining_risks(transfer, cursor.written, cursor.baseline, job)
        else:
            refuse_if(risk_refusal(self.side_effects(row, cluster, params), params))
            cursor.baseline = baseline_of(cluster.recount(cluster.queue(params.vhost, params.name)))
            yield Step(cursor, 0, total, note=_("checking the upload"))
        baseline = cursor.baseline
        for batch in restore_messages(content, upload, [target], cursor.run, cursor.at, cursor.batch):
            cursor.add(batch)
            note = _("%s written") % f"{cursor.written:,}"
            yield Step(cursor, cursor.handled, total, batch.written + batch.refused, note)
        return ImportResult(
            **dict(self.partial_result(cursor)), messages=total, bytes=target.saved.bytes, baseline=baseline
        )

    def partial_result(self, cursor: ImportCursor) -> PartialImportResult:
        return PartialImportResult(
            written=cursor.written, refused=cursor.refused, may_have_duplicates=cursor.may_have_duplicates
        )

    def compare_counts(
        self, cluster: Cluster, params: ImportParameters, result: ImportResult
    ) -> Iterator[CountComparison]:
        queue = cluster.recount(cluster.queue(params.vhost, params.name))
        behavior = cluster.topology().behaviors([queue])[queue.key]
        transfer = Transfer(queue, behavior, result.written, result.bytes)
        retained = compare_destination_depth(transfer, result.baseline)
        yield replace(retained, expected=retained.expected + result.messages - result.written)

    def other_problems(
        self, cluster: Cluster, params: ImportParameters, result: ImportResult
    ) -> Iterator[str]:
        return describe_uncounted_duplicates(result.may_have_duplicates)

    def summary(self, result: ImportResult) -> str:
        text = _("Imported %s.") % plurals.messages(result.written)
        if result.refused:
            text += " " + format_plural(
                "%(count)s message was rejected by a full queue.",
                "%(count)s messages were rejected by full queues.",
                result.refused,
            )
        return text


def _open(params: ImportParameters) -> tuple[BackupReader, RestoreTarget]:
    upload = uploads.open_upload(params.upload)
    [saved] = upload.manifest.queues
    return upload, RestoreTarget(saved, (params.vhost, params.name), f"import-{params.upload}")
