"""Moves the failures that release 1.0.0 has stored in the database into the failed-task queues."""

from __future__ import annotations

import logging
import time
from collections import defaultdict
from collections.abc import Collection, Iterable, Sequence
from typing import Final

from django.db import transaction

from brokers.adapters.amqp.client import AmqpClient
from brokers.adapters.interfaces.browser import MessageSelection
from brokers.adapters.interfaces.cluster import Cluster
from brokers.adapters.interfaces.retained import HistoryNotEnabled
from brokers.domain.errors import ClusterError, NotFound
from brokers.features.celery_tasks.events import Event, read_exception
from brokers.features.celery_tasks.failures import keep_failures
from brokers.features.celery_tasks.matching import SEARCH_BACKOFF_FACTOR, SEARCH_TIMEOUT_S
from brokers.features.celery_tasks.messages import (
    IDENTITY_BYTES,
    TaskMessage,
    find_by_task_id,
    parse_messages,
)
from brokers.features.celery_tasks.outcomes import Outcome, find_outcomes, publish_outcomes
from brokers.features.celery_tasks.statistics import TaskStatistics
from brokers.framework.db.leases import MAX_CLOCK_SKEW
from brokers.models import FailedTask, Operation, TaskSubscription
from brokers.system import clock

logger = logging.getLogger(__name__)

BATCH_SIZE: Final = 200
PASS_INTERVAL_S = 60.0
"""The pause between two passes over the table. A collector of 1.0.0 adds rows during an upgrade."""
_OLD_RETRY_KINDS: Final = ("retry-tasks", f"retry-tasks{Operation.VARIANT_SUFFIX}")


class CarryOver:
    """Moves the open ``FailedTask`` rows of one virtual host. ``cluster`` must not mask."""

    def __init__(self, subscription: TaskSubscription, cluster: Cluster, statistics: TaskStatistics) -> None:
        self._subscription = subscription
        self._vhost = subscription.vhost
        self._cluster = cluster
        self._statistics = statistics
        self._last_pk = 0
        self._resume_at = 0.0

    def move_batch(self, client: AmqpClient, task_queues: Collection[str]) -> None:
        """Move some rows, if any are due. Call this only after all events in the stream have been processed."""
        if clock.monotonic() < self._resume_at:
            return
        open_rows = self._subscription.failures.filter(state=FailedTask.State.FAILED, pk__gt=self._last_pk)
        rows = list(open_rows.order_by("pk")[:BATCH_SIZE])
        if not rows or self._is_old_retry_running():
            self._last_pk = 0
            self._resume_at = clock.monotonic() + PASS_INTERVAL_S
            return
        self._last_pk = rows[-1].pk
        try:
            self._move(client, rows, task_queues)
        except ClusterError as error:  # Old failures must not hold up the new ones.
            logger.warning(
                "Cannot carry over the failures of the %s, will retry: %s", self._subscription, error
            )

    def _is_old_retry_running(self) -> bool:
        """Return whether a worker of 1.0.0 may be retrying the rows, so that their copies would run twice."""
        active = (Operation.State.CONFIRMED, Operation.State.RUNNING)
        return self._subscription.cluster.operations.filter(
            kind__in=_OLD_RETRY_KINDS, state__in=active
        ).exists()

    def _move(self, client: AmqpClient, rows: Sequence[FailedTask], task_queues: Collection[str]) -> None:
        messages, is_complete = self._find_messages(rows, task_queues)
        if not is_complete:  # RabbitMQ has no index. The other rows stay for the next pass.
            rows = [row for row in rows if row.task_id in messages]
            self._resume_at = clock.monotonic() + SEARCH_BACKOFF_FACTOR * SEARCH_TIMEOUT_S
        stored = find_outcomes(self._cluster.browser(), self._vhost, {row.task_id for row in rows}, None)
        by_queue = defaultdict[str, list[Outcome]](list)
        for row in rows:
            outcome = _build_outcome(row, messages.get(row.task_id))
            # During an upgrade, both releases get the same events.
            earlier = {
                (item.queue, item.position) for item in stored.get(row.task_id, ()) if item.needs_operator
            }
            if (outcome.queue, outcome.position) not in earlier:
                by_queue[outcome.queue].append(outcome)
        for queue, outcomes in by_queue.items():
            if queue:
                unkept_count = keep_failures(self._cluster, client, self._vhost, queue, outcomes)
                self._statistics.record_unkept(queue, unkept_count)
            publish_outcomes(client, self._vhost, outcomes)
        with transaction.atomic():
            for row in rows:  # 1.0.0 updates the row of a task that fails again.
                FailedTask.objects.filter(pk=row.pk, failed=row.failed).delete()

    def _find_messages(
        self, rows: Sequence[FailedTask], task_queues: Iterable[str]
    ) -> tuple[dict[str, TaskMessage], bool]:
        """Return the last attempt of each task, and whether the search has finished in time."""
        rows_by_id = {row.task_id: row for row in rows}
        until = (max(row.failed for row in rows) + MAX_CLOCK_SKEW).timestamp()
        selection = MessageSelection(history=True, until=until if until < time.time() else None)
        deadline = clock.monotonic() + SEARCH_TIMEOUT_S
        messages: dict[str, TaskMessage] = {}
        # The queue of a row is only a guess.
        for queue in filter(
            None, dict.fromkeys([*(name for row in rows for name in row.queues), *task_queues])
        ):
            missing = rows_by_id.keys() - messages.keys()
            matches = find_by_task_id(
                self._cluster.browser(),
                (self._vhost, queue),
                selection,
                missing,
                IDENTITY_BYTES,
                deadline=deadline,
                newest_first=True,
            )
            try:
                for message in parse_messages(queue, matches):
                    if message.task_id in missing and _is_attempt_of(rows_by_id[message.task_id], message):
                        messages[message.task_id] = message
                        missing.remove(message.task_id)
                    if not missing:
                        break
            except NotFound, HistoryNotEnabled:
                continue
            except TimeoutError:
                return messages, False
        return messages, True


def _is_attempt_of(row: FailedTask, message: TaskMessage) -> bool:
    has_name = row.name in ("", message.task.name, message.row["headers"].get("shadow"))
    is_earlier = message.published_at <= (row.failed + MAX_CLOCK_SKEW).timestamp()
    return has_name and is_earlier and message.may_have_been_delivered


def _build_outcome(row: FailedTask, message: TaskMessage | None) -> Outcome:
    event = Event(type="task-failed", hostname=row.worker, exception=row.exception, traceback=row.traceback)
    return Outcome(
        task_id=row.task_id,
        run=-row.pk,  # It started before the runs in the event stream.
        state="failed",
        queue="" if message is None else message.queue,
        position=-1 if message is None else message.place.position,
        name=row.name if message is None else message.task.name,
        worker=row.worker,
        ended_at=row.failed.timestamp(),
        exception=read_exception(event),
        traceback=row.traceback,
    )
