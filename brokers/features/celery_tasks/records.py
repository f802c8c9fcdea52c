"""Reads stored task statistics and failures for a user. They are scoped and masked like message bodies."""

from __future__ import annotations

import time
from collections.abc import Iterator
from dataclasses import dataclass, fields, replace
from datetime import UTC, datetime
from itertools import islice
from typing import Any, Final

from django.db.models import Count, Max, Q, QuerySet

from brokers.adapters.interfaces.browser import (
    MessageSelection,
    check_selection,
)
from brokers.adapters.interfaces.messages import MessageSearch
from brokers.adapters.masked import EXCEPTION_HEADERS
from brokers.domain.types import QueueKey
from brokers.features.celery_tasks.events import TRUNCATION_MARK
from brokers.features.celery_tasks.statistics import TaskStatistics, TaskSummary, load_statistics
from brokers.models import Cluster, FailedTask, TaskSubscription
from brokers.text.bodies.masking import MASK, Mask

MAX_FAILURES: Final = 10_000
"""Failed tasks that are stored for one virtual host. The oldest are deleted first."""
SEARCH_BATCH_SIZE: Final = 200
MAX_GROUPS: Final = 100
_HEADERS_BY_FIELD: Final = {
    "task_id": ("id",),
    "name": ("task",),
    "args": ("argsrepr", "args"),
    "kwargs": ("kwargsrepr", "kwargs"),
    "worker": (),
    **dict.fromkeys(("exception_type", "exception", "traceback"), (*EXCEPTION_HEADERS, "traceback")),
}
"""The texts that come from events, and the headers whose masking rules hide each of them entirely."""


@dataclass(frozen=True, slots=True)
class MaskedFailure:
    """The fields of a ``FailedTask``, as a user may see them."""

    id: int
    queue: str
    other_queues: list[str] | None
    task_id: str
    name: str
    exception_type: str
    state: str
    failed: datetime
    worker: str
    retries: int | None
    args: str
    kwargs: str
    exception: str
    traceback: str


@dataclass(frozen=True, slots=True)
class FailureGroup:
    """The failures with the same queue, task name and exception type."""

    queue: str
    name: str
    exception_type: str
    open: int
    """The number of failures that have not been retried."""
    retried: int
    last_id: int
    newest: datetime


def _mask_fields(mask: Mask, values: dict[str, Any]) -> dict[str, Any]:
    return values | {
        field: MASK
        if any(map(mask.hides_header, headers))
        else mask.apply_to_text(text, is_truncated=text.endswith(TRUNCATION_MARK))
        for field, headers in _HEADERS_BY_FIELD.items()
        if mask and (text := values.get(field))
    }


def summarize_tasks(statistics: TaskStatistics, queue: str, mask: Mask) -> list[TaskSummary]:
    """Return the masked statistics of a queue's tasks, those with the most failures first."""
    return [
        replace(task, **_mask_fields(mask, {"name": task.name, "exception_type": task.exception_type}))
        for task in sorted(statistics.summarize(queue), key=lambda task: (-task.failed, task.name))
    ]


FAILURE_CRITERIA: Final = frozenset({"since", "until", "first", "end", "positions", "search"})


def in_selection(failures: QuerySet[FailedTask], selection: MessageSelection) -> QuerySet[FailedTask]:
    """Filter ``failures`` by their time, and by their IDs as positions. Raises ``RequestRejected``."""
    check_selection(selection, FAILURE_CRITERIA - {"search"})
    since, until = (
        None if at is None else datetime.fromtimestamp(at, UTC) for at in (selection.since, selection.until)
    )
    lookups = {
        "failed__gte": since,
        "failed__lt": until,
        "pk__lt": selection.end,
        "pk__in": selection.positions,
    }
    return failures.filter(
        pk__gte=selection.first, **{name: value for name, value in lookups.items() if value is not None}
    )


def in_group(failures: QuerySet[FailedTask], group: int | None) -> QuerySet[FailedTask]:
    """Return the ``failures`` with the task name and exception type of the one with the ID ``group``, or all.

    A filter by text would let users guess masked values.
    """
    if group is None:
        return failures
    example = failures.filter(pk=group).values("name", "exception_type").first()
    return failures.filter(**example) if example else failures.none()


@dataclass(frozen=True)
class TaskRecords:
    """The records of one virtual host that the principal of ``cluster`` may read."""

    cluster: Cluster
    vhost: str
    subscription: TaskSubscription | None
    statistics: TaskStatistics

    @classmethod
    def load(cls, cluster: Cluster, vhost: str) -> TaskRecords:
        subscription = cluster.task_subscriptions.filter(vhost=vhost).first()
        return cls(
            cluster, vhost, subscription, load_statistics(subscription) if subscription else TaskStatistics()
        )

    @property
    def is_receiving(self) -> bool:
        return bool(
            self.subscription and not self.subscription.error and self.statistics.is_current(time.time())
        )

    def _can_read(self, key: QueueKey) -> bool:
        return self.cluster.scope.includes(*key) and self.cluster.read_scope.includes(*key)

    def _select(self, queue: str | None) -> QuerySet[FailedTask]:
        if self.subscription is None:
            return FailedTask.objects.none()
        failures = self.subscription.failures.all()
        names = failures.order_by().values_list("queue", flat=True).distinct() if queue is None else [queue]
        failures = failures.filter(queue__in=[name for name in names if self._can_read((self.vhost, name))])
        if self.cluster.read_scope.includes_vhost(self.vhost):
            return failures
        return failures.filter(other_queues__isnull=True)  # The others may be from a queue outside the scope.

    def list_tasks(self, queue: str) -> list[TaskSummary] | None:
        """Return the statistics of a queue's tasks, or None if they are unknown or outside the scope."""
        if not (self.is_receiving and self._can_read((self.vhost, queue))):
            return None
        return summarize_tasks(self.statistics, queue, self.cluster.masking.mask_for(self.vhost))

    def list_groups(self, queue: str | None = None) -> Iterator[FailureGroup]:
        """Yield the failures by queue, task name and exception type, the largest groups first."""
        is_open = Q(state=FailedTask.State.FAILED)
        mask = self.cluster.masking.mask_for(self.vhost)
        groups = (
            self._select(queue)
            .values("queue", "name", "exception_type")
            .annotate(
                open=Count("pk", filter=is_open),
                retried=Count("pk", filter=~is_open),
                last_id=Max("pk"),
                newest=Max("failed"),
            )
        )
        return (
            FailureGroup(**_mask_fields(mask, dict(group)))
            for group in groups.order_by("-open", "name")[:MAX_GROUPS]
        )

    def list_failures(
        self,
        queue: str,
        group: int | None,
        before: int | None,
        count: int,
        selection: MessageSelection | None = None,
    ) -> list[MaskedFailure]:
        """Return up to ``count`` failures with IDs below ``before``, newest first. Search the masked texts."""
        selection = selection or MessageSelection()
        check_selection(selection, FAILURE_CRITERIA)
        failures = in_group(self._select(queue), group)
        mask = self.cluster.masking.mask_for(self.vhost)
        failures = in_selection(failures, replace(selection, search=""))
        if before is not None:
            failures = failures.filter(pk__lt=before)
        search = MessageSearch.parse(selection.search)
        columns = failures.values(*(field.name for field in fields(MaskedFailure)))
        stored = columns.iterator(SEARCH_BATCH_SIZE) if search else columns[:count]
        rows = (_mask_fields(mask, dict(values)) for values in stored)
        return list(islice((MaskedFailure(**row) for row in rows if _matches(search, row)), count))


def _matches(search: MessageSearch, failure: dict[str, Any]) -> bool:
    return search.examine_values({name: failure[name] for name in _HEADERS_BY_FIELD}, {}, b"").is_match
