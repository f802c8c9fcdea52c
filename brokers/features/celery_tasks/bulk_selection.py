"""Translates the filter of a list of tasks into the selection of messages for an action on all of them.

A search for a name or a worker also matches fields of the body, such as the later steps of a chain. Its matches are
therefore checked, as the user sees them, so that an action never applies to a task that the list leaves out.
"""

from __future__ import annotations

from dataclasses import dataclass, replace
from typing import Final

from django.utils.translation import gettext as _

from brokers.adapters.interfaces.browser import MessageSelection
from brokers.adapters.interfaces.messages import Message
from brokers.domain.console_queues import find_failed_task_source
from brokers.features.celery_tasks.failures import TaskFailure
from brokers.features.celery_tasks.listing import TaskFilter
from brokers.features.celery_tasks.messages import IDENTITY_BYTES, PAGE_SIZE, TaskMessage
from brokers.features.celery_tasks.reader import TaskReader, mask_text
from brokers.system import clock

MAX_POSITIONS: Final = 400
"""The positions that fit in a URL of 8 KiB, which is the limit of common proxies."""
SELECTION_TIMEOUT_S: Final = 20.0


@dataclass(frozen=True)
class BulkSelector:
    """Selects the listed tasks in several queues until ``deadline`` (``clock.monotonic``)."""

    reader: TaskReader
    task_filter: TaskFilter
    deadline: float

    def select(self, queue: str) -> MessageSelection | None:
        """Return the listed messages of a queue, or None if it has none.

        Raises ``ClusterError``, and a translated ``ValueError`` if no selection describes exactly these messages.
        """
        reader = self.reader
        wanted = self.task_filter
        has_copies = find_failed_task_source(queue) is not None
        selection = wanted.select_copies() if has_copies else wanted.select_messages()
        if not (wanted.name or wanted.worker):
            return selection
        # A revocation reads the history in these cases.
        is_history = not has_copies and (bool(selection.ids) or not reader.has_index)
        has_positions = reader.has_index or is_history
        positions = []
        listed_names = set[str | None]()
        other_names = set[str | None]()
        pages = (
            reader.cluster.adapter()
            .browser()
            .pages(
                (reader.vhost, queue),
                replace(selection, history=is_history),
                count=PAGE_SIZE,
                max_bytes=IDENTITY_BYTES,
            )
        )
        for page in pages:
            for row in page.messages:
                name = row["headers"].get("task")
                names = other_names
                if self._is_listed(queue, row):
                    positions.append(row["position"])
                    names = listed_names
                names.add(name if isinstance(name, str) else None)
            if page.resume_at is not None and clock.monotonic() > self.deadline:
                raise _build_refusal()
        if not positions:
            return None
        if has_positions:  # Later messages have not been checked.
            selection = replace(selection, end=max(positions) + 1)
        if not other_names:
            return selection
        if has_positions and len(positions) <= MAX_POSITIONS:
            return MessageSelection(positions=tuple(sorted(positions)))
        only_name = listed_names.pop()
        is_distinct = not listed_names and only_name not in other_names
        # A filter by header would match the unmasked value.
        if isinstance(only_name, str) and is_distinct and reader.has_index and not reader.mask:
            return replace(selection, headers={"task": only_name})
        raise _build_refusal()

    def _is_listed(self, queue: str, row: Message) -> bool:
        message = TaskMessage.parse(queue, row)
        if message is None or not self.task_filter.matches_name(message.task.name):
            return False
        if not self.task_filter.worker:
            return True
        failure = TaskFailure.read(row)
        if failure is None:
            return False
        return self.task_filter.matches_worker(mask_text(self.reader.mask, "worker", failure.worker))


def _build_refusal() -> ValueError:
    return ValueError(
        _(
            "The action cannot be limited to exactly these tasks. Narrow the filter, or select tasks in the list."
        )
    )
