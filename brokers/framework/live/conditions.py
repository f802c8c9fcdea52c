"""The condition, lag and dead letters of queues, which the overview and the queue list share."""

from __future__ import annotations

import time
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, replace
from typing import Any, Final

from django.db import models

from brokers.adapters.interfaces.dead_letters import DeadLetterQueue
from brokers.domain.counts import UNKNOWN, ZERO, Count
from brokers.domain.types import Queue, QueueKey, count_messages
from brokers.framework.live.page import Page
from brokers.framework.live.placement import is_degraded
from brokers.framework.live.query_cache import query_cache
from brokers.framework.live.state import State
from brokers.models import FailedTask
from brokers.signals import queue_conditions_requested

RANKS: Final = {
    **dict.fromkeys(("no-quorum", "fenced", "breaker-open", "critical"), 0),
    "warning": 1,
    **dict.fromkeys(("pending", "electing", "leader-waiting", "paused", "degraded"), 2),
    **dict.fromkeys(("silenced", "recovering", "info"), 3),
}
"""The statuses of a condition, worst first. Any other status has ``NORMAL_RANK``."""
NORMAL_RANK: Final = 4
ROUTES_MAX_AGE_S: Final = 30.0
TASKS_MAX_AGE_S: Final = 5.0
MAX_AWAITED_QUEUES: Final = 2000
"""A page load waits for the dead letter routes of at most this many queues. Otherwise, a live update adds them."""


@dataclass(frozen=True, slots=True)
class Condition:
    """A status badge, and the primary key of the alert that it stands for."""

    status: str
    label: str = ""
    alert: int | None = None

    @property
    def rank(self) -> int:
        return RANKS.get(self.status, NORMAL_RANK)

    @property
    def needs_attention(self) -> bool:
        return self.rank < RANKS["silenced"]


def find_alert_conditions(page: Page, state: State) -> dict[QueueKey, Condition]:
    responses: list[tuple[Any, Any]] = queue_conditions_requested.send(Page, page=page, state=state)
    return {key: condition for _, conditions in responses for key, condition in conditions.items()}


def condition_of(queue: Queue, alert: Condition | None = None) -> Condition:
    """Return the worse of the queue's own state and its alert."""
    own = Condition(queue.display_state)
    if not own.needs_attention and (is_degraded(queue) or queue.lacks_statistics):
        own = Condition("degraded" if is_degraded(queue) else "unknown")
    return alert if alert and alert.rank < own.rank else own


@dataclass(frozen=True, slots=True)
class DeadLetterCount:
    """A queue's dead letters, and the queue that has most of them. If ``is_shared``, other queues contribute."""

    count: Count
    queue: QueueKey | None = None
    is_shared: bool = False
    url_name: str = "dead-letter-queue"


class DeadLetters:
    """The dead-letter queues, error queues and failed tasks in a state, which limits them to the user's scope."""

    def __init__(
        self,
        rows: Sequence[DeadLetterQueue] | None,
        state: State,
        failed_tasks: Sequence[tuple[str, str, int]] = (),
    ) -> None:
        self.failed_tasks = {
            (vhost, name): count for vhost, name, count in failed_tasks if (vhost, name) in state.queues
        }
        self._is_known = rows is not None
        self.targets: dict[QueueKey, Queue] = {}
        self.routes: dict[QueueKey, list[DeadLetterQueue]] = {}
        """The targets of each source queue."""
        for row in rows or ():
            if (queue := state.queues.get(row.key)) and _stores_failures(queue, row, state.queues):
                self.targets[row.key] = queue
                for name in row.sources:
                    self.routes.setdefault((row.vhost, name), []).append(row)

    @property
    def total(self) -> Count:
        tasks = Count.estimated(sum(self.failed_tasks.values()))
        return count_messages(self.targets.values()) + tasks if self._is_known else UNKNOWN

    def can_lag(self, queue: Queue) -> bool:
        """Return False if no consumer is meant to take the queue's messages, so that they are never overdue."""
        is_parked = queue.is_parking_lot or (queue.key in self.targets and not queue.consumers)
        return queue.expects_consumers and not is_parked

    def count_for(self, queue: Queue) -> DeadLetterCount:
        messages = self._count_messages(queue)
        tasks = self.failed_tasks.get(queue.key, 0)
        total = replace(messages, count=messages.count + Count.exact(tasks))
        return (
            replace(total, queue=queue.key, url_name="failed-tasks")
            if tasks > messages.count.known_part
            else total
        )

    def _count_messages(self, queue: Queue) -> DeadLetterCount:
        if queue.key in self.targets:
            return DeadLetterCount(queue.message_count, queue.key)
        if not (rows := self.routes.get(queue.key)):
            return DeadLetterCount(ZERO if self._is_known and queue.dead_letter_exchange is None else UNKNOWN)
        targets = [self.targets[row.key] for row in rows]
        largest = max(targets, key=lambda target: target.message_count.known_part)
        return DeadLetterCount(
            count_messages(targets), largest.key, any(row.source_count > 1 for row in rows)
        )


def _stores_failures(queue: Queue, row: DeadLetterQueue, queues: Mapping[QueueKey, Queue]) -> bool:
    """Return False for a delay queue and the work queue behind it, whose messages are only being retried."""
    sources = (queues.get((row.vhost, name)) for name in row.sources)
    has_failures = any(source and not source.is_delay_queue for source in sources)
    is_target = has_failures if row.sources else not queue.was_consumed
    return queue.is_parking_lot or (is_target and not queue.is_delay_queue)


def find_dead_letters(page: Page, state: State) -> DeadLetters:
    """Combine the cached dead letter routes with the live message counts."""
    key = (page.cluster.pk, "dead-letter-routes")
    adapter = page.cluster.adapter()

    def fetch() -> Sequence[DeadLetterQueue]:
        return adapter.dead_letters().queues()

    result = query_cache.get_nowait(key, fetch, ROUTES_MAX_AGE_S)
    is_responsive = state.has_quorum and state.running_nodes() == len(state.nodes)
    if result is None and page.is_blocking and is_responsive and len(state.queues) <= MAX_AWAITED_QUEUES:
        result = query_cache.get(key, fetch)
    rows = result.value if result else None
    tasks = page.memoize("failed tasks", lambda: _count_failed_tasks(page), time.time() // TASKS_MAX_AGE_S)
    return state.derive("dead letters", lambda: DeadLetters(rows, state, tasks), (state.version, rows, tasks))


def _count_failed_tasks(page: Page) -> list[tuple[str, str, int]]:
    failures = FailedTask.objects.filter(subscription__cluster=page.cluster, state=FailedTask.State.FAILED)
    return list(failures.order_by().values_list("subscription__vhost", "queue").annotate(models.Count("pk")))
