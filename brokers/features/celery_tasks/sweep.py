"""Finds the tasks that their queue has dropped, about which no worker sends an event."""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from typing import Final

from msgspec import Struct

from brokers.adapters.interfaces.browser import MessageBrowser, MessageSelection
from brokers.domain.errors import NotFound
from brokers.domain.types import Queue
from brokers.features.celery_tasks.messages import IDENTITY_BYTES, PAGE_SIZE, TaskMessage, parse_messages
from brokers.features.celery_tasks.outcomes import Outcome, RunState
from brokers.framework.db.leases import MAX_CLOCK_SKEW

LAST_RUN: Final = 1 << 62
"""Sorts after every run, so that a worker's report takes precedence."""
_STATES: Final[Mapping[str, RunState]] = {"rejected": "failed", "delivery_limit": "failed", "maxlen": "lost"}


class Sweep(Struct, kw_only=True):
    """The progress in one queue's history. Times are Unix times."""

    since: float
    """The messages that were dropped before this time have been found."""
    loss_count: int = 0
    """The queue's counter when the last pass started. Only a change of it starts another one."""
    started_at: float | None = None
    """The start of the pass in progress, which continues at ``resume_at``."""
    resume_at: int | None = None

    def observe(self, queue: Queue, now: float, *, has_gap: bool) -> None:
        """Start a pass if ``queue`` may have dropped messages. A failed node takes its counters with it."""
        count = sum(count for reason, count in queue.losses.items() if reason in _STATES)
        if self.started_at is None and (count != self.loss_count or has_gap):
            self.loss_count = count
            self.started_at = now

    def read_page(self, browser: MessageBrowser, vhost: str, queue: str) -> list[TaskMessage]:
        """Return the next dropped tasks. Some may have been returned before. Raises ``ClusterError``."""
        if self.started_at is None:
            return []
        selection = MessageSelection(
            history=True,
            outcomes=tuple(_STATES),
            dispositions=("dropped",),
            settled_since=self.since - MAX_CLOCK_SKEW.total_seconds(),
        )
        try:
            page = browser.scan(
                (vhost, queue), selection, count=PAGE_SIZE, max_bytes=IDENTITY_BYTES, resume_at=self.resume_at
            )
        except NotFound:  # The queue has just been deleted.
            return []
        self.resume_at = page.resume_at
        if page.resume_at is None:
            self.since = self.started_at
            self.started_at = None
        return list(parse_messages(queue, page.messages))


def describe_drops(messages: Iterable[TaskMessage]) -> list[Outcome]:
    return [
        Outcome(
            task_id=message.task_id,
            run=LAST_RUN,
            state=_STATES[message.broker_state],
            reason="by_broker",
            queue=message.queue,
            position=message.place.position,
            name=message.task.name,
            ended_at=message.row.get("settled_at"),
            exception=f"Dropped: {message.broker_state}",
        )
        for message in messages
        if message.broker_state in _STATES and message.has_valid_id
    ]
