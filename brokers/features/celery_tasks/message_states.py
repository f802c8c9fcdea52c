"""Finds the task states of listed messages, because the broker's own outcome of a failed run is an ack."""

from __future__ import annotations

import logging
from collections.abc import Sequence
from typing import Final

from brokers import models
from brokers.adapters.interfaces.messages import Message
from brokers.domain.content import SourceKey
from brokers.domain.errors import ClusterError
from brokers.features.celery_tasks.live_reader import open_reader
from brokers.features.celery_tasks.messages import Place, parse_messages
from brokers.features.celery_tasks.reader import TaskReader
from brokers.features.celery_tasks.tasks import Attempt, Task
from brokers.system import clock

logger = logging.getLogger(__name__)

TIME_BUDGET_S: Final = 1.0
"""The time after which one request looks up no further queue."""


class MessageStates:
    """Serves one request. ``is_history`` is True if the messages were read from histories."""

    def __init__(self, cluster: models.Cluster, *, is_history: bool) -> None:
        self._cluster = cluster
        self._is_history = is_history
        self._readers: dict[str, TaskReader] = {}
        self._spent_s = 0.0

    def find(self, source: SourceKey, rows: Sequence[Message]) -> dict[int, Task | Attempt | None]:
        """Return by position the task of a last attempt, an earlier attempt, or None if the state is unknown.

        Other messages are left out, as are those in ordinary dead-letter and delay queues.
        """
        vhost, queue, *delayed = source
        # On RabbitMQ, only a history has positions that identify a message.
        if delayed or not (self._is_history or self._cluster.adapter().histories() is None):
            return {}
        # Masking can hide that a message is a task.
        places = {message.place for message in parse_messages(queue, rows)}
        masked = {Place(queue, row["position"]) for row in rows if row.get("masked")}
        if not (places or masked):
            return {}
        if vhost not in self._readers:
            self._readers[vhost] = open_reader(self._cluster, vhost)
        reader = self._readers[vhost]
        if queue not in (*reader.task_queues, *reader.failed_task_queues):
            return {}
        tasks = self._read_tasks(reader, places | masked)
        states = {place.position: _select_attempt(task, place) for place, task in tasks.items()}
        return dict.fromkeys(place.position for place in places) | states

    def _read_tasks(self, reader: TaskReader, places: set[Place]) -> dict[Place, Task]:
        if self._spent_s > TIME_BUDGET_S:
            return {}
        started_at = clock.monotonic()
        try:
            return reader.find_at(places)
        except ClusterError as error:
            logger.info("Cannot read the states of the tasks in %s: %s", min(places).queue, error)
            return {}
        finally:
            self._spent_s += clock.monotonic() - started_at


def _select_attempt(task: Task, place: Place) -> Task | Attempt:
    return next((attempt for attempt in task.attempts[:-1] if attempt.includes(place)), task)
