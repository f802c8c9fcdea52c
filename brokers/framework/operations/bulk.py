"""Base classes and helpers for operations that apply to one or more queues."""

from __future__ import annotations

import hashlib
from abc import abstractmethod
from collections.abc import Callable, Generator, Iterable, Iterator, Sequence
from typing import Any, ClassVar, Final, NamedTuple, Self

from django.utils.functional import Promise
from pydantic import Field

from brokers import models
from brokers.adapters.interfaces.cluster import Cluster
from brokers.adapters.statistics import total
from brokers.domain.errors import ClusterError, NotFound
from brokers.domain.types import Queue, QueueKey, count_scheduled
from brokers.framework.operations.base import (
    RETRYABLE_ERRORS,
    WRITES_QUEUES,
    BackgroundOperation,
    Job,
    OperationType,
    Plan,
    Report,
    Step,
)
from brokers.framework.operations.parameters import Internal, Parameters, QueueKeys
from brokers.framework.operations.readback import FinalProblem
from brokers.framework.operations.results import Cursor, OmitIfEmpty, Result
from brokers.framework.permissions.authorization import Access
from brokers.system import clock
from brokers.text import plurals
from brokers.text.naming import queue_name
from brokers.text.translatable import format_plural
from brokers.text.translatable import gettext as _

MAX_INLINE_QUEUES: Final = 200
"""Max queues that are processed within the request. Larger selections use ``BackgroundBulkOperation``."""
MAX_BULK_QUEUES: Final = 20_000
"""Max queues per operation."""
CHECKPOINT_INTERVAL_S: Final = 1.0
"""Interval at which a worker saves its progress."""
MAX_COUNTED_QUEUES: Final = 20
"""Max queues for which a plan requests exact message counts. For more queues, it uses the statistics."""
MAX_RECHECKS_PER_STEP: Final = 1000
STATISTICS_TIMEOUT_S: Final = 15.0
"""Time to wait for a change to appear in a queue's statistics, if the broker has no more current source."""
BACKGROUND_TYPE_SUFFIX: Final = "-many"


class BulkResult(Result):
    done: int = 0
    count: int | None = 0
    """The number of affected messages, or None if it is unknown."""
    failed: list[tuple[str, str]] = Field(default=[])
    """The name and the error of each queue for which the broker rejected the request."""
    unconfirmed: list[tuple[QueueKey, Any]] = Field(default=[])
    """The key and the ``QueueActionResult.evidence`` of each queue on which the change is not visible yet."""


class BulkCursor(BulkResult, Cursor):
    at: OmitIfEmpty[int] = 0
    """The index of the next queue."""


class QueueActionResult(NamedTuple):
    """The result of applying a bulk operation, such as a purge, to one of its queues."""

    messages: int | None = 0
    evidence: Any = None
    """A JSON value that ``BulkOperation.check`` needs in order to recognize the change."""


Action = Callable[[QueueKey], QueueActionResult]


class QueuesParameters(Parameters):
    queues: QueueKeys = Field(description="Queues, as pairs of virtual host and name.")
    vhost: Internal[str | None] = Field(default=None, description="Virtual host, if there is only one queue.")
    name: Internal[str | None] = Field(default=None, description="Queue name, if there is only one queue.")

    def with_queues(self, keys: Sequence[QueueKey]) -> Self:
        """Return a copy that selects the queues ``keys``.

        A single queue is also stored as ``vhost`` and ``name``, so that the queue's page can list the operation.
        """
        single = {"vhost": keys[0][0], "name": keys[0][1]} if len(keys) == 1 else {}
        return self.replace(queues=[list(key) for key in keys], **single)


class BulkOperation[Queues: QueuesParameters](OperationType[Queues, BulkResult]):
    """An operation that does the same to each of its ``queues``.

    Each queue is read back immediately after its change, before clients can undo it. ``verify_result`` repeats only
    the checks that have not passed, so its cost does not depend on the number of queues.
    """

    access = WRITES_QUEUES
    result_model = BulkResult
    verify_timeout_s = STATISTICS_TIMEOUT_S
    progress_message: ClassVar[str | Promise]
    """Progress text, with %s for the queue name."""

    def target(self, params: Queues) -> str:
        return describe_queues([Queue(*key) for key in queue_keys(params)])

    def queues(self, params: Queues) -> Sequence[QueueKey]:
        return queue_keys(params)

    def executor_for(self, params: Queues) -> OperationType[Queues, BulkResult]:
        return self if len(params.queues) <= MAX_INLINE_QUEUES else BackgroundBulkOperation(self)

    @abstractmethod
    def prepare_action(self, cluster: Cluster, params: Queues) -> Action:
        """Return the function that changes one queue. It raises ``ClusterError``."""

    @abstractmethod
    def check(self, cluster: Cluster, params: Queues, key: QueueKey, evidence: Any) -> str | None:
        """Read one queue back, and return a sentence if the change is not visible. Raises ``ClusterError``."""

    def problem(self, cluster: Cluster, params: Queues, key: QueueKey, evidence: Any) -> str | None:
        """Call ``check`` for one queue. Return a cluster error as text, so that other queues are still checked."""
        try:
            return self.check(cluster, params, key, evidence)
        except ClusterError as error:
            return _("%(queue)s could not be verified: %(error)s") % {
                "queue": queue_name(*key),
                "error": error,
            }

    def apply(
        self, cluster: Cluster, params: Queues, action: Action, key: QueueKey, progress: BulkResult
    ) -> None:
        """Change one queue, read it back and update ``progress``. Raises ``ClusterError``."""
        effect = action(key)
        progress.done += 1
        progress.count = total((progress.count, effect.messages))
        if self.problem(cluster, params, key, effect.evidence):
            progress.unconfirmed.append((key, effect.evidence))

    def run(self, cluster: Cluster, params: Queues, report: Report) -> BulkResult:
        keys = queue_keys(params)
        action = self.prepare_action(cluster, params)
        progress = BulkResult()
        with cluster.batch():
            for number, key in enumerate(keys):
                report(100 * number // len(keys), str(self.progress_message) % queue_name(*key))
                try:
                    self.apply(cluster, params, action, key, progress)
                except ClusterError as error:
                    if len(keys) == 1:
                        raise
                    progress.failed.append((queue_name(*key), str(error)))
        return progress

    def verify_result(self, cluster: Cluster, params: Queues, result: BulkResult) -> Iterable[str]:
        for name, reason in result.failed:
            yield FinalProblem(f"{name}: {reason.rstrip('.')}.")
        with cluster.batch():
            problems = [self.problem(cluster, params, *entry) for entry in result.unconfirmed]
        yield from filter(None, problems)

    def has_partial_success(self, params: Queues, result: BulkResult, problems: Sequence[str]) -> bool:
        return len(problems) < len(params.queues)


class BackgroundBulkOperation[Queues: QueuesParameters](BackgroundOperation[Queues, BulkResult, BulkCursor]):
    """Runs the bulk operation ``inner`` in a worker, so that it reports progress and can be canceled.

    The parameters and the result are those of ``inner``.
    """

    public = False
    result_model = BulkResult
    cursor_model = BulkCursor
    unit: ClassVar[str] = "queues"
    verify_timeout_s = STATISTICS_TIMEOUT_S

    def __init__(self, inner: BulkOperation[Queues]) -> None:
        self.inner = inner
        self.parameter_model = inner.parameter_model
        self.name = inner.name + BACKGROUND_TYPE_SUFFIX  # type: ignore[misc]  # set per instance, from ``inner``
        self.title = inner.title  # type: ignore[misc]  # set per instance
        self.access = inner.access  # type: ignore[misc]  # set per instance

    def target(self, params: Queues) -> str:
        return self.inner.target(params)

    def queues(self, params: Queues) -> Sequence[QueueKey]:
        return self.inner.queues(params)

    def extra_access(self, row: models.Cluster, params: Queues) -> Iterator[Access]:
        return self.inner.extra_access(row, params)

    def with_requester(self, params: Queues, username: str, reason: str) -> Queues:
        return self.inner.with_requester(params, username, reason)

    def _build_plan(self, row: models.Cluster, cluster: Cluster, params: Queues) -> Plan[Queues]:
        return self.inner.plan(row, cluster, params)

    def steps(
        self, cluster: Cluster, job: Job[Queues, BulkCursor]
    ) -> Generator[Step[BulkCursor], None, BulkResult]:
        keys = queue_keys(job.params)
        action = self.inner.prepare_action(cluster, job.params)
        progress = job.cursor
        position = progress.at
        was_interrupted = job.was_interrupted
        while position < len(keys):
            start = position
            stop = min(len(keys), position + job.batch_size(len(keys)))
            with cluster.batch():
                self._recheck(cluster, job.params, progress)
                started_at = clock.monotonic()
                while position < stop and clock.monotonic() - started_at < CHECKPOINT_INTERVAL_S:
                    try:
                        self.inner.apply(cluster, job.params, action, keys[position], progress)
                        was_interrupted = False
                    except RETRYABLE_ERRORS:
                        if position == start:
                            raise
                        break  # Save progress first. The next step raises the error again.
                    except ClusterError as error:
                        # An interrupted attempt may have deleted several queues without recording it.
                        if was_interrupted and isinstance(error, NotFound):
                            progress.done += 1
                        else:
                            progress.failed.append((queue_name(*keys[position]), str(error)))
                    position += 1
            progress.at = position
            yield Step(
                progress,
                position,
                len(keys),
                position - start,
                str(self.inner.progress_message) % queue_name(*keys[position - 1]),
            )
        return BulkResult(
            done=progress.done, count=progress.count, failed=progress.failed, unconfirmed=progress.unconfirmed
        )

    def _recheck(self, cluster: Cluster, params: Queues, progress: BulkResult) -> None:
        """Check the unconfirmed queues again, and remove those whose change is visible now."""
        recent = progress.unconfirmed[-MAX_RECHECKS_PER_STEP:]
        progress.unconfirmed[-MAX_RECHECKS_PER_STEP:] = [
            entry for entry in recent if self.inner.problem(cluster, params, *entry)
        ]

    def verify_result(self, cluster: Cluster, params: Queues, result: BulkResult) -> Iterable[str]:
        return self.inner.verify_result(cluster, params, result)

    def has_partial_success(self, params: Queues, result: BulkResult, problems: Sequence[str]) -> bool:
        return self.inner.has_partial_success(params, result, problems)

    def summary(self, result: BulkResult) -> str:
        return self.inner.summary(result)


def queue_keys(params: QueuesParameters) -> list[QueueKey]:
    return [(vhost, name) for vhost, name in params.queues]


def lookup_queues(cluster: Cluster, keys: Sequence[QueueKey]) -> tuple[list[Queue], list[QueueKey]]:
    """Return the existing queues and the missing keys. Raises ``NotFound`` if the only queue is missing."""
    if len(keys) == 1:
        return [cluster.queue(*keys[0])], []
    queues_by_key = {queue.key: queue for queue in cluster.snapshot().application_queues}
    return [queues_by_key[key] for key in keys if key in queues_by_key], [
        key for key in keys if key not in queues_by_key
    ]


def with_current_counts(cluster: Cluster, queues: Sequence[Queue]) -> list[Queue]:
    """Replace the message counts of a few queues, which may be seconds old, with the current ones."""
    if len(queues) > MAX_COUNTED_QUEUES:
        return list(queues)
    with cluster.batch():
        return [cluster.recount(queue) if queue.led and queue.type != "stream" else queue for queue in queues]


def plan_basis(queues: Iterable[Queue]) -> dict[str, Any]:
    """Return the ``Plan.basis`` that identifies these queues, so that redeclaring one invalidates the plan.

    Message counts are excluded because they change constantly.
    """
    identities = [[queue.vhost, queue.name, queue.group] for queue in queues]
    if len(identities) <= MAX_INLINE_QUEUES:
        return {"queues": identities}
    return {"count": len(identities), "queues": hashlib.sha256(repr(identities).encode()).hexdigest()}


def missing_queue_warnings(missing: Sequence[QueueKey]) -> tuple[str, ...]:
    if not missing:
        return ()
    names = ", ".join(queue_name(*key) for key in missing[:5])
    return (_("Skipped because they no longer exist: %s.") % names,)


def describe_queues(queues: Sequence[Queue]) -> str:
    """Return the name of a single queue, or the count of several."""
    if len(queues) == 1:
        return queue_name(*queues[0].key)
    return plurals.queues(len(queues))


def describe_scheduled_losses(queues: Iterable[Queue]) -> Iterator[str]:
    """Yield a line about the scheduled messages in a deletion. Such a queue looks empty in RabbitMQ's tools."""
    if scheduled := count_scheduled(queues):
        yield format_plural(
            "This includes %(count)s scheduled message, which will never be delivered.",
            "This includes %(count)s scheduled messages, which will never be delivered.",
            scheduled,
        )


def unknown_count_warnings(queues: Iterable[Queue]) -> Iterator[str]:
    """Yield a warning about the queues whose message count is unknown."""
    if uncounted_queues := [queue for queue in queues if not queue.message_count.is_known]:
        yield _(
            "The message count of %s is unknown: the node is down or reports no statistics."
        ) % describe_queues(uncounted_queues)
