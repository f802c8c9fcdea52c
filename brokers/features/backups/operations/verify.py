"""Verifies a backup by restoring it into a temporary cluster and comparing the contents."""

from __future__ import annotations

import secrets
from collections.abc import Generator, Iterable, Iterator
from contextlib import closing
from itertools import accumulate
from typing import ClassVar, Final

from django.conf import settings
from django.utils import timezone
from pydantic import Field

from brokers import models
from brokers.adapters.embedded.scratch import scratch_cluster
from brokers.adapters.interfaces.cluster import Cluster
from brokers.adapters.interfaces.content import Content
from brokers.backup_storage.errors import BackupError
from brokers.backup_storage.keys import Keys
from brokers.backup_storage.manifest import read_manifest
from brokers.backup_storage.parts import MessageDigest
from brokers.backup_storage.reader import BackupReader, regroup_blocks
from brokers.backup_storage.store import Store
from brokers.domain.content import Definitions, SourceKey
from brokers.domain.definition_items import compare, format_items, is_own_cluster_id, items_of
from brokers.domain.effects import Effect
from brokers.domain.entries import BlockReader, MessageBlock
from brokers.domain.errors import ClusterError
from brokers.features.backups.message_loader import RestoreTarget, restore_messages
from brokers.features.backups.operations.backup import (
    BackupGaps,
    backs_up_history,
    owner_of_backup,
    partial_warnings,
    unavailable_keys,
)
from brokers.framework.operations.base import (
    RETRYABLE_ERRORS,
    WRITES_CLUSTER,
    BackgroundOperation,
    Job,
    Plan,
    PreconditionFailed,
    Step,
)
from brokers.framework.operations.parameters import Name, Parameters
from brokers.framework.operations.results import Cursor
from brokers.framework.permissions.authorization import Access
from brokers.system import clock
from brokers.text import plurals
from brokers.text.formatting import size
from brokers.text.translatable import format_plural, gettext, gettext_lazy

PROGRESS_INTERVAL_S: Final = 0.5


def throttle[T](seconds: float, items: Iterable[T]) -> Iterator[T]:
    """Consume all ``items``, yielding at most one every ``seconds``."""
    last = clock.monotonic()
    for item in items:
        if clock.monotonic() - last >= seconds:
            yield item
            last = clock.monotonic()


class VerifyParameters(Parameters):
    backup: Name = Field(description="Name of the backup.")


class VerifyResult(BackupGaps):
    queues: int
    messages: int
    bytes: int
    definitions: int


class VerifyBackup(BackgroundOperation[VerifyParameters, VerifyResult, Cursor]):
    """Verifies a backup. The run cannot be resumed: if its process dies, another starts over."""

    name: ClassVar[str] = "verify"
    title = gettext_lazy("Verify")
    can_be_partial = True
    access = WRITES_CLUSTER
    parameter_model = VerifyParameters
    result_model = VerifyResult
    cursor_model = Cursor
    target_template = "backup {backup}"
    unit: ClassVar[str] = ""
    cancels_on_interrupt = True

    def extra_access(self, row: models.Cluster, params: VerifyParameters) -> Iterator[Access]:
        yield Access(writes=(owner_of_backup(row, params.backup),))

    def _build_plan(
        self, row: models.Cluster, cluster: Cluster, params: VerifyParameters
    ) -> Plan[VerifyParameters]:
        manifest = BackupReader(Store(), params.backup, Keys.load()).manifest
        if backs_up_history(cluster) and not manifest.messages:
            reason = gettext(
                "This backup contains only definitions, which only RabbitMQ can verify. A restore checks "
                "the files before it changes anything."
            )
            raise PreconditionFailed(reason)
        lines = (
            (
                gettext(
                    "All %(files)s files will be checked. Then %(messages)s (%(size)s) will be restored "
                    "into a temporary single-node cluster on free ports, read back and compared. The "
                    "definitions are not verified, because only RabbitMQ can do that."
                )
                if backs_up_history(cluster)
                else gettext(
                    "All %(files)s files will be checked. Then all definitions and %(messages)s (%(size)s) "
                    "will be restored into a temporary single-node cluster on free ports, read back and "
                    "compared."
                )
            )
            % {
                "files": f"{len(manifest.files):,}",
                "messages": plurals.messages(manifest.messages),
                "size": size(manifest.bytes),
            },
            gettext(
                "The running cluster is not affected. Verification needs enough free disk space for all "
                "messages in the backup."
            ),
        )
        effects = [Effect("read", "backup", name=params.backup)]
        return Plan(lines, tuple(partial_warnings(manifest.read_failures)), params=params, effects=effects)

    def steps(
        self, cluster: Cluster, job: Job[VerifyParameters, Cursor]
    ) -> Generator[Step[Cursor], None, VerifyResult]:
        rows = models.Backup.objects.filter(name=job.params.backup)
        try:
            result = yield from _verify_backup(
                job.params.backup, with_definitions=not backs_up_history(cluster)
            )
        except RETRYABLE_ERRORS:
            raise
        except ClusterError as error:
            rows.update(problem=str(error), verified=None)
            raise
        rows.update(problem="", verified=timezone.now())
        return result

    def verify_result(
        self, cluster: Cluster, params: VerifyParameters, result: VerifyResult
    ) -> Iterator[str]:
        return verification_problems(params.backup)

    def summary(self, result: VerifyResult) -> str:
        text = (
            gettext(
                "Verified %(messages)s from %(queues)s and %(definitions)s. The restored copy "
                "matches the backup."
            )
            if result.definitions
            else gettext("Verified %(messages)s from %(queues)s. The restored copy matches the backup.")
        )
        text %= {
            "messages": plurals.messages(result.messages),
            "queues": plurals.queues(result.queues),
            "definitions": plurals.definitions(result.definitions),
        }
        return text


def verification_problems(name: str) -> Iterator[str]:
    """Yield a sentence for each reason why the backup ``name`` does not count as verified and complete."""
    # The run has compared the content with a restored copy. A backup can be intact and still be partial.
    if models.Backup.objects.filter(name=name, verified__isnull=True).exists():
        yield gettext("The backup %s is not marked as verified.") % name
    yield from partial_warnings(read_manifest(Store(), name, Keys.load()).read_failures)


SCRATCH_VHOST: Final = "mqconsole-verify"


def _verify_backup(name: str, *, with_definitions: bool) -> Generator[Step[Cursor], None, VerifyResult]:
    """Restore a backup into a temporary cluster and compare it. Raises ``BackupError`` for any difference."""
    archive = BackupReader(Store(), name, Keys.load())
    manifest = archive.manifest
    # Every message is written once and read once.
    total = 2 * manifest.messages

    def step(done: int, note: str) -> Step[Cursor]:
        return Step(Cursor(), done, total, is_uninterruptible=True, note=note)

    for number, file in enumerate(manifest.files, 1):
        archive.verify_file(file)
        note = gettext("checking file %(number)s of %(count)s")
        yield step(0, note % {"number": f"{number:,}", "count": f"{len(manifest.files):,}"})
    definitions = archive.definitions()
    with scratch_cluster(settings.MQ_HOME / "verify") as scratch:
        for _ in throttle(PROGRESS_INTERVAL_S, scratch.wait_until_ready()):
            yield step(0, gettext("starting a temporary cluster"))
        content = scratch.cluster.content()
        if with_definitions:
            is_own = is_own_cluster_id(manifest.cluster_id)
            _verify_definitions(
                content, definitions if is_own else content.convert_sessions(definitions), name
            )
        # Use plain queues in a separate vhost, so that no message expires, is dropped or is dead-lettered.
        targets = [
            RestoreTarget(queue, (SCRATCH_VHOST, f"{number:06}"), None)
            for number, queue in enumerate(manifest.queues, 1)
        ]
        rows = [{"vhost": SCRATCH_VHOST, "name": target.key[1]} for target in targets]
        content.import_definitions({"vhosts": [{"name": SCRATCH_VHOST}], "queues": rows})
        done = 0
        for target in targets:
            steps = _verify_queue(content, archive, target)
            for count in throttle(PROGRESS_INTERVAL_S, accumulate(steps, initial=done)):
                yield step(count, target.saved.name)
            done += 2 * target.saved.messages
    return VerifyResult(
        queues=len(manifest.queues),
        messages=manifest.messages,
        bytes=manifest.bytes,
        definitions=sum(len(rows) for rows in definitions.values()) if with_definitions else 0,
        unavailable=unavailable_keys(manifest.read_failures),
    )


def _verify_definitions(content: Content, definitions: Definitions, name: str) -> None:
    # No link runs in a verification, so its access does not matter.
    if rejected := content.for_own_definitions().import_definitions(definitions):
        raise BackupError(
            gettext("not all definitions of backup %(name)s could be created: %(errors)s")
            % {"name": name, "errors": "; ".join(map(str, rejected))}
        )
    # Skip users, because the temporary cluster has its own guest user.
    saved = [item for item in items_of(definitions) if item.section != "users"]
    missing, different = compare(saved, content.definitions()[1])
    if mismatches := format_items(missing or different):
        raise BackupError(
            gettext("the restored definitions of backup %(name)s do not match: %(differences)s")
            % {"name": name, "differences": mismatches}
        )


def _verify_queue(content: Content, archive: BackupReader, target: RestoreTarget) -> Generator[int]:
    """Restore one queue and read it back, yielding the counts of messages written or read.

    Raises ``BackupError`` for any difference.
    """
    queue = target.saved
    with closing(restore_messages(content, archive, [target], secrets.token_hex(16))) as batches:
        for batch in batches:
            if batch.refused:
                raise BackupError(
                    format_plural(
                        "%(count)s message of %(queue)s was rejected",
                        "%(count)s messages of %(queue)s were rejected",
                        batch.refused,
                        queue=queue.name,
                    )
                )
            yield batch.written
    digests = []
    for group in regroup_blocks(read_back(content, target.key), [part.messages for part in queue.parts]):
        digest = MessageDigest(group)
        digests.append(digest)
        yield digest.messages
    if len(digests) != len(queue.parts) or not all(
        digest.matches(part, archive.keys) for digest, part in zip(digests, queue.parts, strict=True)
    ):
        raise BackupError(
            gettext("restored queue %(name)r in vhost %(vhost)r does not match the backup")
            % {"name": queue.name, "vhost": queue.vhost}
        )


def read_back(content: Content, target: SourceKey) -> Iterator[MessageBlock]:
    """Yield the unsettled messages of a queue of a temporary cluster."""
    opened = content.open("node1", [target])[0]
    runs = list(opened.runs)
    reader = BlockReader()
    skip = 0
    while runs:
        chunk = content.read("node1", target, opened.identity, runs, skip)
        yield from reader.feed(chunk.data)
        if chunk.done:
            return
        skip = chunk.skip
        runs = [(max(first, chunk.at), end) for first, end in runs if end > chunk.at]
