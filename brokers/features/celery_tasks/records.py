"""Reads the statistics and the failed tasks of one queue, in the form that the stable API has."""

from __future__ import annotations

import time
from collections import deque
from collections.abc import Iterable, Iterator
from dataclasses import dataclass, replace
from datetime import UTC, datetime
from itertools import islice, takewhile
from typing import Final, Literal, NamedTuple

from brokers.adapters.interfaces.browser import MessageSelection
from brokers.adapters.interfaces.cluster import Cluster as ClusterAdapter
from brokers.domain.console_queues import FAILED_TASK_QUEUE_PREFIX
from brokers.domain.types import QueueKey
from brokers.features.celery_tasks.failures import TaskFailure
from brokers.features.celery_tasks.messages import IDENTITY_BYTES, PAGE_SIZE, TaskMessage, parse_messages
from brokers.features.celery_tasks.reader import TaskReader, can_read_tasks, mask_outcome, mask_text
from brokers.features.celery_tasks.statistics import TaskStatistics, TaskSummary, load_statistics
from brokers.features.celery_tasks.tasks import Task
from brokers.models import Cluster, TaskSubscription
from brokers.text.bodies.masking import Mask

LIST_PAGE_SIZE: Final = 100

FailureState = Literal["failed", "retried", "succeeded"]


class FailedCopy(NamedTuple):
    """An unmasked message of a failed-task queue."""

    message: TaskMessage
    failure: TaskFailure

    @property
    def failed_at(self) -> float:
        return self.failure.failed_at_ms / 1000 or self.message.published_at

    @property
    def group(self) -> tuple[str, str]:
        return self.message.task.name, self.failure.exception_type


@dataclass(frozen=True, slots=True)
class MaskedFailure:
    """A failed task as a user may see it. ``id`` is its position in the failed-task queue."""

    id: int
    task_id: str
    name: str
    exception_type: str
    state: FailureState
    failed: datetime
    worker: str
    retries: int | None
    args: str
    kwargs: str
    exception: str
    traceback: str


def summarize_tasks(statistics: TaskStatistics, queue: str, mask: Mask) -> list[TaskSummary]:
    """Return the masked statistics of a queue's tasks, those with the most failures first."""
    return [
        replace(
            task,
            name=mask_text(mask, "name", task.name),
            exception_type=mask_text(mask, "exception", task.exception_type),
        )
        for task in sorted(statistics.summarize(queue), key=lambda task: (-task.failed, task.name))
    ]


def scan_failures(
    cluster: ClusterAdapter,
    source: QueueKey,
    selection: MessageSelection | None = None,
    *,
    group: int | None = None,
    newest_first: bool = False,
) -> Iterator[FailedCopy]:
    """Yield the copies in the failed-task queue ``source``. ``cluster`` must not mask. Raises ``ClusterError``.

    ``group`` is the position of a copy whose task name and exception type they must have. A filter by text would
    let users guess masked values.
    """
    groups = None
    if group is not None:
        example = MessageSelection(history=cluster.histories() is None, positions=(group,))
        groups = {copy.group for copy in scan_failures(cluster, source, example)}
    pages = cluster.browser().pages(
        source,
        selection or MessageSelection(),
        count=LIST_PAGE_SIZE if newest_first else PAGE_SIZE,
        max_bytes=IDENTITY_BYTES,
        newest_first=newest_first,
    )
    for message in parse_messages(source[1], (row for page in pages for row in page.messages)):
        if (failure := TaskFailure.read(message.row)) is not None:
            copy = FailedCopy(message, failure)
            if groups is None or copy.group in groups:
                yield copy


@dataclass(frozen=True)
class TaskRecords:
    """The records of one virtual host that the principal of ``cluster`` may read."""

    cluster: Cluster
    vhost: str
    subscription: TaskSubscription | None
    statistics: TaskStatistics

    @classmethod
    def load(cls, cluster: Cluster, vhost: str) -> TaskRecords:
        subscription = cluster.task_subscriptions.filter(vhost=vhost).defer("checkpoint").first()
        return cls(
            cluster, vhost, subscription, load_statistics(subscription) if subscription else TaskStatistics()
        )

    @property
    def is_receiving(self) -> bool:
        return bool(
            self.subscription and not self.subscription.error and self.statistics.is_current(time.time())
        )

    def list_tasks(self, queue: str) -> list[TaskSummary] | None:
        """Return the statistics of a queue's tasks, or None if they are unknown or outside the scope."""
        if not (self.is_receiving and can_read_tasks(self.cluster, self.vhost, queue)):
            return None
        return summarize_tasks(self.statistics, queue, self.cluster.masking.mask_for(self.vhost))

    def list_failures(
        self, queue: str, group: int | None, before: int | None, count: int
    ) -> list[MaskedFailure]:
        """Return up to ``count`` failures before the one at ``before``, newest first. Raises ``ClusterError``."""
        source = self.vhost, FAILED_TASK_QUEUE_PREFIX + queue
        adapter = self.cluster.adapter().unmasked()
        if not (can_read_tasks(self.cluster, self.vhost, queue) and adapter.has_queue(source)):
            return []
        queues = [item for item in adapter.status().queues if item.vhost == self.vhost]
        reader = TaskReader(self.cluster, self.vhost, queues)
        if adapter.histories() is not None:
            # RabbitMQ reads a queue only from its head, and does not keep the copies that were retried.
            oldest_first = scan_failures(adapter, source, group=group)
            earlier = takewhile(lambda copy: copy.message.place.position != before, oldest_first)
            return [_mask_failure(reader, copy, "failed") for copy in reversed(deque(earlier, count))]
        selection = MessageSelection(history=True, end=before, outcomes=("ready", "unacked", "redriven"))
        copies = scan_failures(adapter, source, selection, group=group, newest_first=True)
        return list(islice(_describe_copies(reader, copies), count))


def _describe_copies(reader: TaskReader, copies: Iterator[FailedCopy]) -> Iterator[MaskedFailure]:
    while page := list(islice(copies, LIST_PAGE_SIZE)):
        retried = [copy.message for copy in page if not copy.message.is_in_queue]
        tasks = reader.load({message.task_id for message in retried}, known=retried)
        for copy in page:
            if (state := _read_state(copy.message, tasks.get(copy.message.task_id, ()))) is not None:
                yield _mask_failure(reader, copy, state)


def _read_state(copy: TaskMessage, tasks: Iterable[Task]) -> FailureState | None:
    """Return None if the task has failed again, because only its latest failure is listed."""
    if copy.is_in_queue:
        return "failed"
    for task in tasks:
        if task.includes(copy.place):
            places = [attempt.copy.place for attempt in task.attempts if attempt.copy is not None]
            if places[-1] != copy.place:
                return None
            return "succeeded" if task.state == "succeeded" else "retried"
    return "retried"


def _mask_failure(reader: TaskReader, copy: FailedCopy, state: FailureState) -> MaskedFailure:
    task = reader.mask_message(copy.message).task
    outcome = mask_outcome(reader.mask, copy.failure.to_outcome(task.id))
    return MaskedFailure(
        id=copy.message.place.position,
        task_id=task.id,
        name=task.name,
        exception_type=mask_text(reader.mask, "exception", copy.failure.exception_type),
        state=state,
        failed=datetime.fromtimestamp(min(max(0.0, copy.failed_at), time.time()), UTC),
        worker=outcome.worker,
        retries=task.retries,
        args=task.args or "",
        kwargs=task.kwargs or "",
        exception=outcome.exception,
        traceback=outcome.traceback,
    )
