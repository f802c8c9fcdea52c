"""Export messages to JSON Lines files, which expire after a retention period, and export broker definitions."""

from __future__ import annotations

import base64
import fcntl
import json
import math
import os
import shutil
from collections.abc import Generator, Iterable, Iterator
from contextlib import suppress
from datetime import datetime
from pathlib import Path
from typing import Any, ClassVar, Final, Self

from django.conf import settings
from django.utils import timezone

from brokers import models
from brokers.adapters.compat.definitions import for_rabbitmq
from brokers.adapters.interfaces.browser import (
    ALL_CRITERIA,
)
from brokers.adapters.interfaces.cluster import Cluster
from brokers.adapters.interfaces.dead_letters import WHOLE_MESSAGE_BYTES, Message
from brokers.adapters.interfaces.messages import Messages
from brokers.adapters.interfaces.shovels import without_console_objects
from brokers.adapters.masked import Masker
from brokers.adapters.republishing import CONVERSION_NOTICE
from brokers.domain.console_queues import find_failed_task_source
from brokers.domain.content import Definitions
from brokers.domain.counts import Count
from brokers.domain.definition_items import without_link_resources
from brokers.domain.effects import Effect
from brokers.domain.errors import NotFound, RequestRejected, TemporarilyUnavailable
from brokers.features.dead_letters.operations import SelectionParameters, resolve_selection, search_warnings
from brokers.features.retention.operations import RULES, retention_period
from brokers.framework.db.encrypted_fields import mask_secrets
from brokers.framework.operations import identity
from brokers.framework.operations.base import (
    BackgroundOperation,
    Job,
    Plan,
    PreconditionFailed,
    Step,
)
from brokers.framework.operations.results import Cursor, Result
from brokers.framework.operations.selection import (
    MessageOperation,
    count_selection,
    preview_selection,
)
from brokers.framework.permissions.authorization import SELECTED_QUEUES, Access
from brokers.models import Operation
from brokers.signals import action_performed
from brokers.system import clock
from brokers.text import plurals
from brokers.text.bodies.masking import Mask
from brokers.text.formatting import duration, size
from brokers.text.translatable import format_plural, gettext_lazy, ngettext
from brokers.text.translatable import gettext as _

PAGE_SIZE: Final = 200
"""Max messages per request to the broker, which returns fewer if they are large."""
CHECKPOINT_INTERVAL_S: Final = 1.0
"""Interval at which the export file is fsynced and the operation's progress is saved."""
DOWNLOADABLE_STATES: Final = (Operation.State.DONE, Operation.State.PARTIAL)
"""The states of an export whose file can be downloaded."""


class ExportParameters(SelectionParameters):
    criteria = ALL_CRITERIA


class ExportCursor(Cursor):
    at: int | None = 0
    """The position of the next page, or None after the last one."""
    size: int = 0
    """The bytes of the file that are synced."""
    done: int = 0
    bodies: int = 0


class PartialExportResult(Result):
    done: int
    """The number of messages in the file."""
    bytes: int
    """The size of the file."""
    bodies: int
    """The total size of the message bodies."""


class ExportResult(PartialExportResult):
    left: int
    """The messages that left the queue before they could be exported."""
    file: str


class Export(
    MessageOperation[ExportParameters, ExportResult],
    BackgroundOperation[ExportParameters, ExportResult, ExportCursor],
):
    """Writes the selected messages to a file without removing them from the queue."""

    name: ClassVar[str] = "export"
    title = gettext_lazy("Export")
    access = Access(reads=(SELECTED_QUEUES,), writes=(SELECTED_QUEUES,), exports=(SELECTED_QUEUES,))
    parameter_model = ExportParameters
    result_model = ExportResult
    cursor_model = ExportCursor
    can_be_partial = True

    def _build_plan(
        self, row: models.Cluster, cluster: Cluster, params: ExportParameters
    ) -> Plan[ExportParameters]:
        queue = cluster.queue(params.vhost, params.name)
        dead_letters = cluster.dead_letters()
        resolved, _origin_queues, filters = resolve_selection(row, cluster, params)
        if params.history:
            # Until all nodes are upgraded, a history can be counted, but its whole messages cannot be read.
            browser = cluster.unmasked().browser()
            try:
                browser.scan(queue.key, resolved.selection, count=1, max_bytes=WHOLE_MESSAGE_BYTES)
            except RequestRejected as error:
                raise PreconditionFailed(str(error)) from error
        unreadable = 0
        required_bytes = queue.byte_count.value
        if required_bytes is None or params.history or resolved.count != queue.messages:
            required_bytes = count_selection(cluster, resolved).body_bytes
        if not dead_letters.can_read_beyond_summary and params.positions is None and not params.history:
            grouping = dead_letters.groups(queue.key)
            unreadable = grouping.messages - grouping.counted
            resolved = resolved.replace(count=min(resolved.count, grouping.counted))
        delete_expired()
        if required_bytes > (free := available_bytes()):
            raise PreconditionFailed(
                _(
                    "These messages take %(size)s, but only %(available)s is available for exports. Export "
                    "fewer messages, or wait until old exports are deleted."
                )
                % {"size": size(required_bytes), "available": size(free)}
            )
        lines: tuple[str, ...] = (
            _("%(messages)s in %(queue)s (%(size)s) will be written to a file, one JSON object per line.")
            % {
                "messages": plurals.messages(resolved.count),
                "queue": params.name,
                "size": size(required_bytes),
            },
            _("The messages stay in the queue. Messages that arrive from now on are not exported."),
            _("Operators can download the file from this operation's page for %s, after which it is deleted.")
            % duration(retention_period("exports").total_seconds()),
        )
        if cluster.client_publisher() is not None:
            lines += (_(CONVERSION_NOTICE),)
        if resolved.masking_rules:
            lines += (
                _("Sensitive values are masked in the file. Masked messages cannot be imported again."),
            )
        warnings = (
            ngettext(
                "%s newer message cannot be read and will not be exported. Do not discard it on the "
                "assumption that it was.",
                "%s newer messages cannot be read and will not be exported. Do not discard them on the "
                "assumption that they were.",
                unreadable,
            )
            % f"{unreadable:,}",
        )
        return Plan(
            lines,
            (warnings if unreadable else ()) + search_warnings(resolved),
            {"until": resolved.until},
            resolved,
            messages=preview_selection(row, cluster, resolved),
            filters=filters,
            effects=[Effect("read", "message", *queue.key, Count.estimated(resolved.count))],
        )

    def steps(
        self, cluster: Cluster, job: Job[ExportParameters, ExportCursor]
    ) -> Generator[Step[ExportCursor], None, ExportResult]:
        params = job.params
        cursor = job.cursor
        queue = (params.vhost, params.name)
        selection = params.selection
        mask = Mask(frozenset(params.masking_rules))
        masker = Masker(lambda _vhost: mask, models.MessageSchema.decode, timeout_s=math.inf)
        browser = cluster.browser()
        messages = masker.wrap(cluster).messages()
        with ResumableFile(export_path(job.pk), cursor.size) as file:
            if not file.is_intact:
                cursor = ExportCursor()
            position = cursor.at
            done = done_at_checkpoint = cursor.done
            body_bytes = cursor.bodies
            last_checkpoint_at = clock.monotonic()
            max_messages = params.oldest or params.count
            while position is not None and done < max_messages:
                if not available_bytes():
                    raise RequestRejected(
                        _("The space for exports is full. Export fewer messages at a time.")
                    )
                count = job.batch_size(min(PAGE_SIZE, max_messages - done))
                page = browser.scan(
                    queue, selection, count=count, max_bytes=WHOLE_MESSAGE_BYTES, resume_at=position
                )
                for message in masker.mask_messages(queue, page.messages):
                    try:
                        file.add(_json_line(message, messages, queue))
                    except NotFound:
                        continue  # removed from the queue since the page was read
                    done += 1
                    body_bytes += message["payload_bytes"]
                position = page.resume_at
                if (
                    position is None
                    or done >= max_messages
                    or job.rate
                    or clock.monotonic() - last_checkpoint_at >= CHECKPOINT_INTERVAL_S
                ):
                    file.sync()
                    cursor = ExportCursor(at=position, size=file.size, done=done, bodies=body_bytes)
                    yield Step(
                        cursor, done, params.count, done - done_at_checkpoint, _("%s written") % f"{done:,}"
                    )
                    done_at_checkpoint = done
                    last_checkpoint_at = clock.monotonic()
        return ExportResult(
            **dict(self.partial_result(cursor)),
            left=max(0, params.count - done),
            file=export_path(job.pk).name,
        )

    def verify_result(
        self, cluster: Cluster, params: ExportParameters, result: ExportResult
    ) -> Iterable[str]:
        path = export_directory() / result.file
        try:
            lines = sum(chunk.count(b"\n") for chunk in read_chunks(path))
            length = path.stat().st_size
        except OSError as error:
            yield _("The export file cannot be read: %s.") % error.strerror
            return
        if lines != result.done or length != result.bytes:
            yield _(
                "The export file is damaged: its size is wrong (%(lines)s lines, %(messages)s). Export again."
            ) % {
                "lines": f"{lines:,}",
                "messages": plurals.messages(result.done),
            }
        if result.left:
            yield _("%(left)s of %(count)s selected messages are not in the export file.") % {
                "left": f"{result.left:,}",
                "count": f"{params.count:,}",
            }

    def partial_result(self, cursor: ExportCursor) -> PartialExportResult:
        return PartialExportResult(done=cursor.done, bytes=cursor.size, bodies=cursor.bodies)

    def summary(self, result: ExportResult) -> str:
        text = format_plural(
            "Exported %(count)s message (%(size)s).",
            "Exported %(count)s messages (%(size)s).",
            result.done,
            size=size(result.bodies),
        )
        if result.left:
            text += (
                " "
                + ngettext(
                    "%s message left the queue before it could be exported.",
                    "%s messages left the queue before they could be exported.",
                    result.left,
                )
                % f"{result.left:,}"
            )
        return text


def _json_line(message: Message, messages: Messages, queue: tuple[str, str]) -> Iterator[bytes]:
    """Yield a message as one JSON line. A truncated body is fetched in chunks and written as base64."""
    if (task_queue := find_failed_task_source(queue[1])) is not None:
        # After an import, Celery's ``Task.retry`` would publish to this route.
        message = {**message, "exchange": "", "routing_key": task_queue}
    if not message["truncated"] or message.get("masked"):
        yield json.dumps(message, ensure_ascii=False).encode("utf-8", "backslashreplace") + b"\n"
        return
    rest = {name: value for name, value in message.items() if name != "payload"}
    rest |= {"payload_encoding": "base64", "truncated": False}
    yield json.dumps(rest, ensure_ascii=False).encode("utf-8", "backslashreplace")[:-1] + b', "payload": "'
    remainder = b""
    for chunk in messages.body(queue, message["position"]):
        data = remainder + chunk
        aligned_length = len(data) // 3 * 3
        remainder = data[aligned_length:]
        yield base64.b64encode(data[:aligned_length])
    yield base64.b64encode(remainder) + b'"}\n'


def can_download(cluster: models.Cluster, operation: models.Operation) -> bool:
    """Return whether the principal of ``cluster`` may export the queue, and see everything that the file shows."""
    vhost, name = operation.params.get("vhost", ""), operation.params.get("name", "")
    return cluster.export_scope.includes(vhost, name) and cluster.masking.was_applied_to(operation)


def record_download(operation: models.Operation) -> None:
    """Record in the audit log that the file of the export ``operation`` was downloaded."""
    action_performed.send(
        models.Operation,
        kind="exports.downloaded",
        subject=operation.target,
        cluster=operation.cluster.slug,
        operation=operation.pk,
    )


def export_definitions(cluster: models.Cluster, user: Any, *, hashes: bool) -> Definitions:
    """Export the current definitions and record the export. Raises ``ClusterError``.

    Without ``hashes``, password hashes are empty, which RabbitMQ reads as "no password". New passwords must
    then be set after an import.
    """
    present = without_link_resources(cluster.adapter().content().definitions()[1])
    definitions = dict(for_rabbitmq(without_console_objects(present)))
    if hashes:
        description = _("All definitions, with the password hashes of the broker's users.")
    else:
        description = _("All definitions, without the password hashes of the broker's users.")
        definitions["users"] = [{**row, "password_hash": ""} for row in definitions.get("users", ())]
        # The URIs of shovels and federation upstreams contain passwords and key passphrases.
        for section in definitions.keys() & {"parameters", "global_parameters"}:
            definitions[section] = mask_secrets(definitions[section])
    identity.check_database()
    now = timezone.now()
    models.Operation.objects.create(
        kind=Export.name,
        cluster=cluster,
        target="the definitions",
        params={"hashes": hashes},
        plan={"lines": [description]},
        state=models.Operation.State.DONE,
        progress=100,
        step=description,
        started=now,
        finished=now,
        created_by=user,
    )
    return definitions


MAX_TOTAL_BYTES: Final = 20 << 30
"""Max total size of all export files."""
MIN_FREE_DISK_BYTES: Final = 1 << 30
"""Disk space that exports must leave free."""
READ_CHUNK_BYTES: Final = 1 << 20


def export_path(pk: int) -> Path:
    """Return the path of the file that export operation ``pk`` writes."""
    return export_directory() / f"{pk}.jsonl"


def describe_missing_file(operation: Operation) -> str:
    """Return why this console does not have the file of the finished export ``operation``."""
    if operation.finished is None or operation.finished <= timezone.now() - retention_period("exports"):
        return _("The export file has expired and was deleted.")
    return _(
        "This console does not have the export file. Another console wrote it, or it was deleted with the data "
        "directory. Export the messages again."
    )


def export_directory() -> Path:
    """Return the export directory, creating it if necessary."""
    directory = Path(settings.MQ_HOME) / "exports"
    directory.mkdir(mode=0o700, exist_ok=True)
    return directory


def available_bytes() -> int:
    """Return the disk space that new exports may use."""
    used_bytes = 0
    for file in _files():
        with suppress(FileNotFoundError):  # it was just deleted
            used_bytes += file.stat().st_size
    free = shutil.disk_usage(export_directory()).free
    # Never exceed the remaining free space, because nodes that are low on disk delete queue history.
    return max(0, min(MAX_TOTAL_BYTES - used_bytes, free - MIN_FREE_DISK_BYTES, free - used_bytes))


def _files() -> Iterator[Path]:
    return export_directory().glob("[0-9]*.jsonl")


def read_chunks(path: Path) -> Iterator[bytes]:
    with path.open("rb") as file:
        while chunk := file.read(READ_CHUNK_BYTES):
            yield chunk


def delete_expired(now: datetime | None = None) -> int:
    """Delete expired files and those of failed or canceled exports. Return the number deleted."""
    now = now or timezone.now()
    cutoff = now - retention_period("exports")
    count = 0
    for file in _files():
        row = Operation.objects.filter(pk=int(file.stem)).first()
        if row is not None and (
            row.state in Operation.OPEN_STATES
            or (row.state in DOWNLOADABLE_STATES and row.finished is not None and row.finished > cutoff)
        ):
            continue
        with suppress(FileNotFoundError):
            # A restored database knows neither the later exports nor their retention period.
            if row is not None or file.stat().st_mtime < (now - RULES["exports"].maximum).timestamp():
                file.unlink()
                count += 1
    return count


class ResumableFile:
    """A file that is appended to from offset ``size``. Later bytes from an interrupted attempt are truncated.

    Raises ``TemporarilyUnavailable`` while another process holds the file's lock.
    """

    def __init__(self, path: Path, size: int) -> None:
        self._file = os.fdopen(os.open(path, os.O_RDWR | os.O_CREAT, 0o600), "r+b")
        try:
            fcntl.flock(self._file, fcntl.LOCK_EX | fcntl.LOCK_NB)
        except BlockingIOError:
            self._file.close()
            raise TemporarilyUnavailable(_("another process is still writing this export")) from None
        self.is_intact = self._file.seek(0, os.SEEK_END) >= size
        """False if the file is shorter than ``size``, in which case it is rewritten from the start."""
        self.size = size if self.is_intact else 0
        self._truncate()

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_exception: object) -> None:
        self._file.close()

    def add(self, parts: Iterable[bytes]) -> None:
        """Write all of ``parts``, or none of them if an error occurs."""
        size = 0
        try:
            for part in parts:
                size += self._file.write(part)
        except BaseException:
            self._truncate()
            raise
        self.size += size

    def sync(self) -> None:
        """Flush the file and fsync it."""
        self._file.flush()
        os.fsync(self._file.fileno())

    def _truncate(self) -> None:
        self._file.seek(self.size)
        self._file.truncate()
