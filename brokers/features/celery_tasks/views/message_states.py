"""The hook with which the message browser shows the state of a task in place of the broker's outcome."""

from __future__ import annotations

from collections.abc import Sequence
from typing import NamedTuple

from django.urls import reverse

from brokers import models
from brokers.adapters.interfaces.messages import Message
from brokers.domain.content import SourceKey
from brokers.features.celery_tasks.message_states import MessageStates
from brokers.features.celery_tasks.views.labels import UNREAD_LABEL, StateLabel, label_state


class TaskLink(NamedTuple):
    label: StateLabel
    url: str


class TaskLabels:
    """Serves one request. See ``MessageStates``."""

    def __init__(self, cluster: models.Cluster, *, is_history: bool) -> None:
        self._slug = cluster.slug
        self._states = MessageStates(cluster, is_history=is_history)

    def find(self, source: SourceKey, rows: Sequence[Message]) -> dict[int, TaskLink]:
        """Return the state and the page of each task among ``rows``, by position."""
        return {
            position: TaskLink(
                UNREAD_LABEL if item is None else label_state(item),
                reverse("task", args=(self._slug, *source, position)),
            )
            for position, item in self._states.find(source, rows).items()
        }
