"""The operation that promotes and verifies a temporary copy of a standby."""

from __future__ import annotations

from collections.abc import Generator, Iterable, Iterator, Mapping
from typing import ClassVar, Final

from brokers import models
from brokers.adapters.control.standby import LOCAL_VHOSTS, SiteStatus
from brokers.adapters.interfaces.cluster import Cluster
from brokers.backup_storage.selection import BackupScope
from brokers.domain.content import MAX_POSITION, SourceKey
from brokers.domain.definition_items import (
    Definitions,
    compare,
    definitions_of,
    for_backup,
    format_items,
    items_of,
)
from brokers.domain.effects import Effect
from brokers.domain.errors import RequestRejected
from brokers.domain.types import DELETED_PREFIX, Queue
from brokers.features.backups.consistent_cut import QueueBackupRanges, take_consistent_cut
from brokers.features.backups.operations.verify import PROGRESS_INTERVAL_S, read_back, throttle
from brokers.features.standby.temporary_site import (
    check_disk_space,
    promote_and_publish,
    temporary_site,
    wait_until_promotable,
)
from brokers.framework.operations.base import (
    WRITES_CLUSTER,
    BackgroundOperation,
    Job,
    Plan,
    PreconditionFailed,
    Step,
)
from brokers.framework.operations.cluster_checks import format_names
from brokers.framework.operations.parameters import Parameters
from brokers.framework.operations.results import Cursor, Result
from brokers.system import clock
from brokers.text import plurals
from brokers.text.formatting import duration, size
from brokers.text.naming import queue_name
from brokers.text.translatable import gettext as _
from brokers.text.translatable import gettext_lazy

REMOVAL_COUNTERS: Final = ("expired", "dead_lettered", "dropped")
"""The keys of ``Queue.counts`` for the messages that a queue without consumers can remove."""

Contents = Mapping[SourceKey, QueueBackupRanges]


class RehearsalResult(Result):
    recovery_point_s: float | None
    promotion_s: float
    lag_limit_wait_s: float
    copy_s: float
    queues: int
    messages: int
    problems: list[str]


class Rehearse(BackgroundOperation[Parameters, RehearsalResult, Cursor]):
    """Promotes a temporary copy of the standby, verifies it, and reports the loss and the time.

    The run cannot be resumed: if its process dies, another starts over.
    """

    name: ClassVar[str] = "standby-rehearse"
    title = gettext_lazy("Rehearse promotion")
    access = WRITES_CLUSTER
    required_capability = "standby"
    parameter_model = Parameters
    result_model = RehearsalResult
    cursor_model = Cursor
    unit: ClassVar[str] = ""

    def _build_plan(self, row: models.Cluster, cluster: Cluster, params: Parameters) -> Plan[Parameters]:
        _promotable_status(cluster)
        lines = (
            _(
                "A temporary single-node cluster on this machine copies the standby (about %s) and is promoted."
            )
            % size(check_disk_space(cluster)),
            _(
                "Its definitions and message counts are compared with the standby's, all messages are read, and "
                "an AMQP client publishes and consumes a message."
            ),
            _(
                "The replication continues, and neither site is changed. The temporary cluster is then removed."
            ),
        )
        return Plan(lines, params=params, effects=[Effect("read", "site")])

    def steps(
        self, cluster: Cluster, job: Job[Parameters, Cursor]
    ) -> Generator[Step[Cursor], None, RehearsalResult]:
        def step(done: int, note: str) -> Step[Cursor]:
            return Step(Cursor(), done, 4, note=note, is_uninterruptible=True)

        check_disk_space(cluster)
        with temporary_site() as scratch:
            copy = scratch.cluster
            for _poll in throttle(PROGRESS_INTERVAL_S, scratch.wait_until_ready()):
                yield step(0, _("starting a temporary cluster"))
            status = _promotable_status(cluster)
            definitions_before = _replicated_definitions(cluster)
            before = _list_unsettled(cluster)
            started_at = clock.monotonic()
            copy.standby().follow(cluster.standby().invite(rehearsal=True).invitation)
            for note in wait_until_promotable(copy):
                yield step(1, note)
            copy_s = clock.monotonic() - started_at
            # The copy is compared before its promotion, which starts the TTLs, limits and delays.
            copied = _list_unsettled(copy)
            problems = [
                *_compare_definitions(
                    definitions_before, _replicated_definitions(copy), _replicated_definitions(cluster)
                ),
                *_compare_counts(before, copied, _list_unsettled(cluster)),
            ]
            for key in throttle(PROGRESS_INTERVAL_S, _read_messages(copy, copied, problems)):
                yield step(2, _("reading %s") % queue_name(*key[:2]))
            yield step(3, _("promoting the copy"))
            target = _probe_target(copy.snapshot().application_queues)
            promotion_s = promote_and_publish(scratch, None if target is None else target.key)
            problems += _compare_promoted(copy, copied, target)
        wait_s = status.promotion_wait_s or 0.0  # The copy has no primary to wait for.
        return RehearsalResult(
            recovery_point_s=status.full_recovery_point_s,
            promotion_s=round(wait_s + promotion_s, 3),
            lag_limit_wait_s=round(wait_s, 3),
            copy_s=round(copy_s, 3),
            queues=len([key for key in copied if len(key) == 2]),
            messages=sum(map(_count, copied.values())),
            problems=problems,
        )

    def verify_result(self, cluster: Cluster, params: Parameters, result: RehearsalResult) -> Iterator[str]:
        yield from result.problems  # The copy no longer exists, so the run has verified it.
        if (role := cluster.standby().status().role) != "standby":
            yield _("This site has the role %s instead of standby.") % role

    def summary(self, result: RehearsalResult) -> str:
        return _(
            "Verified a promoted copy with %(messages)s in %(queues)s. A promotion would lose the "
            "messages confirmed in the last %(loss)s. The copy confirmed its first message %(promotion)s "
            "after its promotion. Copying, which a real promotion does not need, took %(copy)s."
        ) % {
            "messages": plurals.messages(result.messages),
            "queues": plurals.queues(result.queues),
            "loss": duration(result.recovery_point_s),
            "promotion": duration(result.promotion_s),
            "copy": duration(result.copy_s),
        }


def _promotable_status(cluster: Cluster) -> SiteStatus:
    status = cluster.standby().status()
    if status.role != "standby":
        raise PreconditionFailed(_("A rehearsal runs on the standby. This site is: %s.") % status.role)
    if not status.promotable:
        raise PreconditionFailed(_("The standby is not promotable: %s.") % status.progress.promotion_blocker)
    return status


def _replicated_definitions(cluster: Cluster) -> Definitions:
    """Return the replicated definitions, which exclude the virtual hosts that exist on only one site."""
    return definitions_of(
        item
        for item in items_of(for_backup(cluster.content().definitions()[1]))
        if item.row.get("name" if item.section == "vhosts" else "vhost") not in LOCAL_VHOSTS
    )


def _list_unsettled(cluster: Cluster) -> Contents:
    """Return the positions of the unsettled messages in each queue and delayed exchange."""
    queues = [queue for queue in cluster.snapshot().queues if not queue.name.startswith(DELETED_PREFIX)]
    cut = take_consistent_cut(cluster, queues, cluster.content(), BackupScope(None))
    if names := [queue_name(*source.key[:2]) for source in cut.unavailable]:
        raise RequestRejected(_("These queues have no leader: %s.") % format_names(names))
    return {queue.source.key: queue for queue in cut.queues if queue.source.key[0] not in LOCAL_VHOSTS}


def _count(queue: QueueBackupRanges, end: int = MAX_POSITION) -> int:
    """Return the number of the queue's messages before position ``end``."""
    return sum(min(stop, end) - first for first, stop in queue.runs if first < end)


def _compare_definitions(before: Definitions, copied: Definitions, after: Definitions) -> Iterator[str]:
    """Compare the copy with the definitions that the standby had both ``before`` and ``after`` it was made."""
    deleted, changed = compare(items_of(before), after)
    missing, different = compare(set(items_of(before)) - {*deleted, *changed}, copied)
    extra = set(items_of(copied)) - {*items_of(before), *items_of(after)}
    if names := format_items({*missing, *different, *extra}):
        yield _("These definitions of the copy differ from the standby's: %s.") % names


def _compare_counts(before: Contents, copied: Contents, after: Contents) -> Iterator[str]:
    """Compare the copy with the standby's messages ``before`` and ``after`` it was made.

    The copy must have the messages that the standby had all the time, and at most those that it had at any time.
    For an idle queue, the two numbers are equal.
    """
    for key, old in before.items():
        if (new := after.get(key)) is not None and new.uid == old.uid:
            count = _count(copied[key]) if key in copied else 0
            if not _count(new, old.end) <= count <= _count(old) + new.end - old.end:
                yield _describe_mismatch(key, count, _count(new))


def _read_messages(copy: Cluster, copied: Contents, problems: list[str]) -> Iterator[SourceKey]:
    """Read every message, yielding its queue after each block. Add the incomplete queues to ``problems``."""
    for key, queue in copied.items():
        count = 0
        for block in read_back(copy.content(), key):
            count += len(block.ends)
            yield key
        if count != _count(queue):
            problems.append(_describe_mismatch(key, count, _count(queue)))


def _probe_target(queues: Iterable[Queue]) -> Queue | None:
    """Return the longest queue that has no length limit, because it takes the longest to become active."""
    unlimited = [queue for queue in queues if queue.max_length is None and queue.max_bytes is None]
    unlimited = [queue for queue in unlimited if not queue.mqtt_role]  # Only MQTT can publish to these.
    return max(unlimited, key=lambda queue: queue.message_count.known_part, default=None)


def _compare_promoted(copy: Cluster, copied: Contents, target: Queue | None) -> Iterator[str]:
    """Check that each queue of the promoted copy has a leader, and has lost no message without counting it.

    Streams and delayed exchanges have no counters for the messages that they discard or release.
    """
    promoted = _list_unsettled(copy)
    for queue in copy.snapshot().queues:
        if queue.type == "stream" or queue.key not in copied or queue.key not in promoted:
            continue
        expected = _count(copied[queue.key])
        if target is not None and queue.key == target.key:
            expected += 1
        if (count := _count(promoted[queue.key])) < expected:
            counts = copy.recount(queue).counts
            if count + sum(counts.get(name, 0) for name in REMOVAL_COUNTERS) < expected:
                yield _describe_mismatch(queue.key, count, expected)


def _describe_mismatch(key: SourceKey, count: int, expected: int) -> str:
    return _("The copy of %(queue)s has %(messages)s instead of %(expected)s.") % {
        "queue": queue_name(*key[:2]),
        "messages": plurals.messages(count),
        "expected": f"{expected:,}",
    }
