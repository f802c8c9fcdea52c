"""The condition, lag and dead letters of queues, which the overview and the queue list share."""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass
from typing import Any, Final

from brokers.adapters.interfaces.dead_letters import DeadLetterQueue
from brokers.domain.console_queues import find_failed_task_source
from brokers.domain.counts import UNKNOWN, ZERO, Count
from brokers.domain.types import Queue, QueueKey, count_messages
from brokers.framework.live.page import Page
from brokers.framework.live.placement import is_degraded
from brokers.framework.live.query_cache import query_cache
from brokers.framework.live.ranking import QueueFilter
from brokers.framework.live.state import State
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
_FAILED_TASK_QUEUES: Final = QueueFilter(
    "failed tasks", (lambda queue: bool(find_failed_task_source(queue.name)),)
)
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


class DeadLetters:
    """The dead-letter queues, error queues and failed tasks in a state, which limits them to the user's scope."""

    def __init__(self, rows: Sequence[DeadLetterQueue] | None, state: State) -> None:
        self._is_known = rows is not None
        self.targets: dict[QueueKey, Queue] = {}
        self.routes: dict[QueueKey, list[DeadLetterQueue]] = {}
        """The targets of each source queue."""
        for row in () if rows is None else _with_failed_task_queues(rows, state):
            if (queue := state.queues.get(row.key)) and _stores_failures(queue, row, state.queues):
                self.targets[row.key] = queue
                for name in row.sources:
                    self.routes.setdefault((row.vhost, name), []).append(row)

    @property
    def total(self) -> Count:
        return count_messages(self.targets.values()) if self._is_known else UNKNOWN

    def can_lag(self, queue: Queue) -> bool:
        """Return False if no consumer is meant to take the queue's messages, so that they are never overdue."""
        is_parked = queue.is_parking_lot or (queue.key in self.targets and not queue.consumers)
        return queue.expects_consumers and not is_parked

    def count_for(self, queue: Queue) -> DeadLetterCount:
        if queue.key in self.targets:
            return DeadLetterCount(queue.message_count, queue.key)
        if not (rows := self.routes.get(queue.key)):
            return DeadLetterCount(ZERO if self._is_known and queue.dead_letter_exchange is None else UNKNOWN)
        targets = [self.targets[row.key] for row in rows]
        largest = max(targets, key=lambda target: target.message_count.known_part)
        return DeadLetterCount(
            count_messages(targets), largest.key, any(row.source_count > 1 for row in rows)
        )


def _with_failed_task_queues(rows: Sequence[DeadLetterQueue], state: State) -> Iterator[DeadLetterQueue]:
    """Add the routes of failed tasks, which the broker does not know because the console copies them."""
    yield from (row for row in rows if find_failed_task_source(row.name) is None)
    for queue in state.queue_index.all(_FAILED_TASK_QUEUES):
        if source := find_failed_task_source(queue.name):
            yield DeadLetterQueue(queue.vhost, queue.name, (source,), source_count=1, holds_dead=True)


def _stores_failures(queue: Queue, row: DeadLetterQueue, queues: Mapping[QueueKey, Queue]) -> bool:
    """Return False for a delay queue and the work queue behind it, whose messages are only being retried."""
    sources = (queues.get((row.vhost, name)) for name in row.sources)
    has_failures = any(source and not source.is_delay_queue for source in sources)
    is_target = has_failures if row.sources else not queue.was_consumed
    is_named = queue.is_parking_lot or find_failed_task_source(queue.name) is not None
    return is_named or (is_target and not queue.is_delay_queue)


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
    return state.derive("dead letters", lambda: DeadLetters(rows, state), (state.version, rows))
