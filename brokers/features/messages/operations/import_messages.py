"""The operation that publishes the messages of an uploaded export to a queue."""

from __future__ import annotations

import secrets
from collections.abc import Generator, Iterator, Mapping
from dataclasses import astuple, replace
from typing import Any, ClassVar

from pydantic import Field

from brokers import models
from brokers.adapters.interfaces.cluster import Cluster
from brokers.adapters.queue_behavior import behavior_of
from brokers.backup_storage.reader import BackupReader
from brokers.domain.counts import Count
from brokers.domain.effects import Effect
from brokers.domain.types import Queue
from brokers.features.backups.message_loader import RestoreCursor, RestoreTarget, restore_messages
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
    CountComparison,
    Transfer,
    baseline_of,
    compare_destination_depth,
    recount_length_limited_queues,
)
from brokers.framework.operations.destinations import refuse_remaining_risks
from brokers.framework.operations.parameters import Name, QueueParameters
from brokers.framework.operations.risks import allows_alteration, risk_refusal, risks_of_alterations
from brokers.framework.operations.transfers import MessageTransfer
from brokers.text import plurals
from brokers.text.formatting import size
from brokers.text.translatable import format_plural, gettext_lazy
from brokers.text.translatable import gettext as _


class ImportParameters(QueueParameters):
    upload: Name = Field(description="ID of the export file that was uploaded for this queue.")


class ImportMessages(QueueOperation[ImportParameters], MessageTransfer[ImportParameters]):
    """Publishes the messages of an uploaded export file to a queue."""

    name: ClassVar[str] = "import-messages"
    title = gettext_lazy("Import messages")
    access = WRITES_QUEUES
    parameter_model = ImportParameters

    def _build_plan(
        self, row: models.Cluster, cluster: Cluster, params: ImportParameters
    ) -> Plan[ImportParameters]:
        missing = _("This upload has expired or belongs to another queue. Upload the file again.")
        refuse_if("" if uploads.has_upload(params.upload) else missing)
        upload, target = _open(params)
        # Permissions were checked only for this queue, so an upload for another queue is rejected.
        if (upload.manifest.cluster_name, target.saved.key) != (row.slug, target.key):
            raise PreconditionFailed(missing)
        queue, publisher = cluster.queue(params.vhost, params.name), cluster.client_publisher()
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
        saved, queue = target.saved, cluster.queue(params.vhost, params.name)
        behaviors = cluster.topology().behaviors([queue])
        [queue] = recount_length_limited_queues(cluster, [queue], behaviors)
        # A file behaves like a FIFO queue without limits.
        behavior, source = behaviors[queue.key], behavior_of(Queue(*queue.key, type="classic"), {})
        priorities = None
        if (
            behavior.priorities != source.priorities
            and sum(part.raw for part in saved.parts) <= MAX_SCANNED_BYTES
        ):
            priorities = priorities_of(upload, target)
        yield Transfer(queue, behavior, saved.messages, saved.bytes, source, priorities)

    def steps(self, cluster: Cluster, job: Job[ImportParameters]) -> Generator[Step, None, dict[str, Any]]:
        params, content, publisher = job.params, cluster.content(), cluster.client_publisher()
        upload, target = _open(params)
        total = target.saved.messages
        # "run" and "batch" must be the same in every attempt, because the cluster deduplicates writes by them.
        cursor: dict[str, Any] = {
            "run": secrets.token_hex(16), "batch": job.batch_size(content.max_batch_messages),
            "checked": 0, "at": astuple(RestoreCursor()), "written": 0, "refused": 0, **job.cursor,
        }  # fmt: skip
        if job.was_interrupted and "baseline" in cursor and not content.is_write_idempotent:
            cursor["may_have_duplicates"] = True
        for part in target.saved.parts[cursor["checked"] :]:
            upload.verify_file(part)
            if publisher is not None:
                alterations = alterations_in_part(publisher, upload, target, part)
                refuse_if(risk_refusal(risks_of_alterations(alterations), params))
            cursor["checked"] += 1
            yield Step(dict(cursor), 0, total, note=_("checking the upload"))
        row = models.Operation.objects.get(pk=job.pk).cluster
        if "baseline" in cursor:
            [transfer] = self.transfers(row, cluster, params)
            refuse_remaining_risks(transfer, cursor["written"], cursor["baseline"], job)
        else:
            refuse_if(risk_refusal(self.side_effects(row, cluster, params), params))
            cursor["baseline"] = baseline_of(cluster.recount(cluster.queue(params.vhost, params.name)))
            yield Step(dict(cursor), 0, total, note=_("checking the upload"))
        start = RestoreCursor(*cursor["at"])
        for batch in restore_messages(content, upload, [target], cursor["run"], start, cursor["batch"]):
            cursor["at"] = astuple(batch.after)
            cursor["written"] += batch.written
            cursor["refused"] += batch.refused
            done, note = cursor["written"] + cursor["refused"], _("%s written") % f"{cursor['written']:,}"
            yield Step(dict(cursor), done, total, batch.written + batch.refused, note)
        counts = {"messages": total, "bytes": target.saved.bytes, "baseline": cursor["baseline"]}
        return {**self.partial_result(cursor), **counts}

    def partial_result(self, cursor: Mapping[str, Any]) -> dict[str, Any]:
        return {
            "written": cursor.get("written", 0),
            "refused": cursor.get("refused", 0),
            "may_have_duplicates": cursor.get("may_have_duplicates", False),
        }

    def compare_counts(
        self, cluster: Cluster, params: ImportParameters, result: Mapping[str, Any]
    ) -> Iterator[CountComparison]:
        queue = cluster.recount(cluster.queue(params.vhost, params.name))
        behavior = cluster.topology().behaviors([queue])[queue.key]
        transfer = Transfer(queue, behavior, result["written"], result["bytes"])
        retained = compare_destination_depth(transfer, result["baseline"])
        yield replace(retained, expected=retained.expected + result["messages"] - result["written"])

    def other_problems(
        self, cluster: Cluster, params: ImportParameters, result: Mapping[str, Any]
    ) -> Iterator[str]:
        if result["may_have_duplicates"]:
            yield _(
                "The import was interrupted, so some messages may have been published twice. Duplicates have the "
                "same x-restored-from header."
            )

    def summary(self, result: Mapping[str, Any]) -> str:
        text = _("Imported %s.") % plurals.messages(result["written"])
        if result["refused"]:
            text += " " + format_plural(
                "%(count)s message was rejected by a full queue.",
                "%(count)s messages were rejected by full queues.",
                result["refused"],
            )
        return text


def _open(params: ImportParameters) -> tuple[BackupReader, RestoreTarget]:
    upload = uploads.open_upload(params.upload)
    [saved] = upload.manifest.queues
    return upload, RestoreTarget(saved, (params.vhost, params.name), f"import-{params.upload}")
