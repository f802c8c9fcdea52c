"""Finds the queue and the message of a task. A worker's events name neither."""

from __future__ import annotations

import logging
import math
import re
import time
from collections import defaultdict, deque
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
from brokers.adapters.listing import all_rows
from brokers.domain.errors import ClusterError, NotFound, RequestRejected
from brokers.domain.types import CELERY_CONSUMER_TAG, CELERY_CONTROL_SUFFIX, QueueKey
from brokers.features.celery_tasks.events import TaskRun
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


class QueueFinder:
    """Assigns task runs to the queues of one virtual host, without sending anything to the workers."""

    def __init__(self, cluster: Cluster, vhost: str) -> None:
        self._cluster = cluster
        self._vhost = vhost
        self._queues: list[str] = []
        """All queues that can hold tasks, the most likely first."""
        self._consumed_queues: set[str] = set()
        self._queues_by_worker: dict[str, list[str]] = {}
        self._routes: dict[tuple[str, str], str] = {}
        """The queue whose history had a task, by worker and task name."""
        self._searched: set[tuple[str, str]] = set()
        self._refreshed_at = self._deadline = -math.inf

    def start_batch(self, runs: Sequence[TaskRun]) -> None:
        """Prepare for the assignment of ``runs``."""
        is_outdated = clock.monotonic() - self._refreshed_at > REFRESH_INTERVAL_S
        if is_outdated or len(self._searched) > MAX_ROUTES:
            self._searched.clear()
        if len(self._routes) > MAX_ROUTES:
            self._routes.clear()
        # A worker can restart with other queues, and the queue of a failure decides who may read it.
        if any(
            is_outdated or run.outcome == "failed" or run.worker not in self._queues_by_worker for run in runs
        ):
            try:
                self._refresh({run.worker for run in runs}, is_outdated)
            except ClusterError as error:
                logger.warning("Cannot list the Celery workers of %r, will retry: %s", self._vhost, error)
        self._deadline = clock.monotonic() + SEARCH_BUDGET_S

    @property
    def has_time(self) -> bool:
        return clock.monotonic() < self._deadline

    def _refresh(self, workers: set[str], is_outdated: bool) -> None:
        clients = self._cluster.clients()
        consumers = all_rows(lambda query: clients.consumers(replace(query, vhost=self._vhost)))
        likely = {consumer.queue for consumer in consumers if CELERY_CONSUMER_TAG.fullmatch(consumer.tag)}
        if is_outdated or likely != self._consumed_queues:
            names = (
                queue.name
                for queue in self._cluster.status().queues
                if queue.vhost == self._vhost and queue.expects_consumers and not queue.is_helper
            )
            self._queues = sorted(names, key=lambda name: (name not in likely, name != "celery", name))
            self._consumed_queues = likely
            self._refreshed_at = clock.monotonic()
        by_connection = defaultdict[str, set[str]](set)
        by_worker = defaultdict[str, set[str]](set)
        for consumer in consumers:
            by_connection[consumer.connection].add(consumer.queue)
        # A worker consumes its control queue, which has its name, on the same connection as its tasks.
        for consumer in consumers:
            if consumer.connection and consumer.queue.endswith(CELERY_CONTROL_SUFFIX):
                by_worker[consumer.queue.removesuffix(CELERY_CONTROL_SUFFIX)] |= by_connection[
                    consumer.connection
                ]
        self._queues_by_worker = {worker: self._queues_by_worker.get(worker, []) for worker in workers} | {
            worker: [name for name in self._queues if name in consumed]
            for worker, consumed in by_worker.items()
        }

    def list_candidates(self, run: TaskRun) -> list[str]:
        """Return the queues that ``run`` can have come from, starting with the usual one for its name."""
        if run.queue and run.queue in self._queues:
            return [run.queue]
        queues = (self._queues_by_worker.get(run.worker) or self._queues)[:MAX_CANDIDATE_QUEUES]
        route = run.worker, run.name
        is_new = self._routes.get(route) not in queues and route not in self._searched
        if len(queues) > 1 and is_new and self.has_time:
            self._searched.add(route)
            if original := self.search(run, queues):
                self._routes[route] = original.queue
        return sorted(queues, key=lambda name: name != self._routes.get(route))

    def search(self, run: TaskRun, queues: Sequence[str]) -> TaskMessage | None:
        """Return the message of ``run``, if it can be found in the time that this batch has left."""
        if not self.has_time:
            return None
        # A search that has started gets time for all queues.
        deadline = self._deadline + 10 * SEARCH_BUDGET_S
        try:
            return find_message(self._cluster, self._vhost, queues, run.id, time.time(), deadline)
        except (TimeoutError, ClusterError) as error:
            self._searched.discard((run.worker, run.name))  # The next batch tries again.
            logger.debug("The queue of a task in %r remains uncertain: %r", self._vhost, error)
            return None
