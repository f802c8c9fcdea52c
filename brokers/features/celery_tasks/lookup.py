"""Finds the queue and the message of a task. A worker's events name neither."""

from __future__ import annotations

import logging
import re
import time
from collections import deque
from collections.abc import Iterator, Sequence
from contextlib import suppress
from dataclasses import replace
from typing import Final, NamedTuple

from brokers.adapters.interfaces.browser import (
    MessageBrowser,
    MessageSelection,
)
from brokers.adapters.interfaces.cluster import Cluster
from brokers.adapters.interfaces.messages import DEFAULT_PREVIEW_BYTES, CeleryTask, Message, parse_task
from brokers.adapters.interfaces.retained import HistoryNotEnabled
from brokers.domain.errors import NotFound, RequestRejected
from brokers.domain.types import QueueKey
from brokers.framework.db.leases import MAX_CLOCK_SKEW
from brokers.system import clock

logger = logging.getLogger(__name__)

MAX_CANDIDATE_QUEUES: Final = 20
MIN_SEARCH_MESSAGES: Final = 500
MAX_MATCHES: Final = 20
MAX_ROUTES: Final = 10_000
REFRESH_INTERVAL_S: Final = 60.0
SEARCH_BUDGET_S: Final = 0.5
"""The time that one batch of events may spend on searching histories."""


class TaskMessage(NamedTuple):
    queue: str
    message: Message
    task: CeleryTask


def find_message(
    cluster: Cluster, vhost: str, queues: Sequence[str], task_id: str, finished_at: float, deadline: float
) -> TaskMessage | None:
    """Return the last attempt of a task from the histories of ``queues``, unmasked, or None if they lack it.

    Raises ``TimeoutError`` at the monotonic time ``deadline``, and ``ClusterError``.
    """
    browser = cluster.unmasked().browser()
    # The queues take turns, so that a long history without the task cannot use up the time.
    searches = deque(_search_backward(browser, (vhost, queue), task_id, finished_at) for queue in queues)
    while searches:
        if clock.monotonic() > deadline:
            raise TimeoutError
        try:
            if original := next(searches[0]):
                return original
            searches.rotate(-1)
        except (StopIteration, NotFound, HistoryNotEnabled):
            searches.popleft()
    return None


def _search_backward(
    browser: MessageBrowser, queue: QueueKey, task_id: str, finished_at: float
) -> Iterator[TaskMessage | None]:
    """Yield the attempts of a task, newest first, and None between two ranges of the history."""
    at = finished_at + MAX_CLOCK_SKEW.total_seconds()
    history = MessageSelection(history=True, until=at if at < time.time() else None)
    selection = _bound_task(browser, queue, history, task_id)
    end = selection.end or 0
    length = MIN_SEARCH_MESSAGES
    while end > selection.first:
        part = replace(selection, first=max(selection.first, end - length), end=end)
        page = browser.scan(
            queue, part, count=MAX_MATCHES, max_bytes=DEFAULT_PREVIEW_BYTES, newest_first=True
        )
        for message in page.messages:
            if (task := parse_task(message["headers"], message["payload"])) and task.id == task_id:
                yield TaskMessage(queue[1], message, task)
        end = page.resume_at or part.first
        length *= 4
        if end > selection.first:
            yield None


def _bound_task(
    browser: MessageBrowser, queue: QueueKey, history: MessageSelection, task_id: str
) -> MessageSelection:
    """Return a bounded selection that includes the attempts of a task."""
    # Other characters may have been escaped, or are the syntax of a search. The caller compares the result.
    pattern = re.sub(r"[^A-Za-z0-9_.:-](.*[^A-Za-z0-9_.:-])?", "*", task_id)
    if "*" not in pattern:
        with suppress(RequestRejected):  # The nodes are not upgraded yet. Any other cause repeats below.
            return browser.bound(queue, replace(history, ids=(task_id,), id_field="task_id"))
    return browser.bound(queue, replace(history, search=f"id={pattern}"))
