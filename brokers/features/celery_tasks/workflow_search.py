"""Finds the tasks that belong to the same workflow as a given one, with the user's scope and masking."""

from __future__ import annotations

import re
from collections.abc import Collection, Iterable, Iterator
from dataclasses import replace
from typing import Final

from brokers.adapters.interfaces.browser import MAX_ID_CHARS, MessageSelection
from brokers.features.celery_tasks.canvas import list_first_calls, read_canvas, read_text
from brokers.features.celery_tasks.events import clean_name
from brokers.features.celery_tasks.messages import Place, TaskMessage, list_task_queues
from brokers.features.celery_tasks.reader import TaskReader, mask_text
from brokers.features.celery_tasks.workflows import Step, Workflow, build_workflow
from brokers.text.bodies.masking import MASK

MAX_MESSAGES: Final = 2000
MAX_BODY_BYTES: Final = 64 << 10
MAX_TOTAL_BYTES: Final = 8 << 20
MAX_GROUP_SEARCHES: Final = 8
MAX_ROUNDS: Final = 6
GROUP_WINDOW_S: Final = 10
"""The members of a client's group are searched this long before and after a known member."""
GROUP_SEARCH_TIMEOUT_S: Final = 0.5
_SEARCHABLE_ID: Final = re.compile(r"\w[\w-]{0,254}")


def find_workflow(reader: TaskReader, place: Place) -> Workflow | None:
    """Return the masked workflow of the task at ``place``, or None if it has none. Raises ``ClusterError``."""
    search = _Search(reader)
    search.run(place)
    messages = search.messages
    if not any(map(_is_linked, messages.values())):
        return None
    loaded = reader.load({message.task_id for message in messages.values()}, known=messages.values())
    # Another call with the ID of a step can belong to another workflow.
    tasks = [
        task
        for calls in loaded.values()
        for task in calls
        if task.place in messages or task.includes(place) or task.open_copy in messages
    ]
    workflow = build_workflow(tasks, place)
    _mask_steps(reader, workflow.roots.list_steps())
    return replace(
        workflow,
        is_truncated=workflow.is_truncated or search.is_truncated or not reader.is_complete,
        has_searched_groups=bool(search.group_ids),
        has_hidden_queues=reader.task_queues != list_task_queues(reader.queues, reader.checkpoint.positions),
    )


def _is_linked(message: TaskMessage) -> bool:
    canvas = read_canvas(message)
    has_successors = canvas.chain or canvas.errbacks or canvas.call.callbacks
    return bool(message.task.parent_id or canvas.call.slot or canvas.polled_group_id or has_successors)


class _Search:
    """Collects the unmasked messages of one workflow.

    A task has the ``root_id`` of its parent. But each member of a group that a client sends is a root of its own.
    """

    def __init__(self, reader: TaskReader) -> None:
        self._reader = reader
        self.messages: dict[Place, TaskMessage] = {}
        self.group_ids = set[str]()
        self.is_truncated = False
        self._root_ids = set[str]()
        self._body_bytes = 0

    def run(self, place: Place) -> None:
        added = self._add(self._reader.read_messages([place], MAX_BODY_BYTES))
        for _round in range(MAX_ROUNDS):
            if self.is_truncated or not added:
                return
            members = self._add(self._find_members(added))
            added = members + self._add(self._find_descendants(added + members))
        self.is_truncated |= bool(added)

    def _add(self, messages: Iterable[TaskMessage]) -> list[TaskMessage]:
        added = []
        for message in messages:
            if message.place in self.messages:
                continue
            is_full = len(self.messages) >= MAX_MESSAGES or self._body_bytes >= MAX_TOTAL_BYTES
            if is_full:
                self.is_truncated = True
                break
            self._body_bytes += len(message.row["payload"])
            self.messages[message.place] = message
            added.append(message)
        return added

    def _find_descendants(self, messages: Iterable[TaskMessage]) -> Iterator[TaskMessage]:
        root_ids = set[str]()
        for message in messages:
            root_ids.add(read_text(message.row["headers"], "root_id") or message.task_id)
            # The errback of a failed chord can have the body, which was never sent, as its root.
            root_ids.update(call.task_id for call in list_first_calls(read_canvas(message).call.chord_body))
        new_ids = [value for value in root_ids - self._root_ids if 0 < len(value) <= MAX_ID_CHARS]
        self._root_ids |= root_ids
        if new_ids:
            # The failures come first, so that the limits do not leave them out.
            yield from self._reader.find_copies(new_ids, "root_id", MAX_BODY_BYTES)
            yield from self._reader.find_messages(new_ids, "root_id", MAX_BODY_BYTES)

    def _find_members(self, messages: Collection[TaskMessage]) -> Iterator[TaskMessage]:
        for message in messages:
            for group_id in _list_client_groups(message):
                if group_id in self.group_ids:
                    continue
                if len(self.group_ids) >= MAX_GROUP_SEARCHES or not _SEARCHABLE_ID.fullmatch(group_id):
                    self.is_truncated = True
                    return
                self.group_ids.add(group_id)
                yield from self._search_group(group_id, message.row["at"] or 0)

    def _search_group(self, group_id: str, at: float) -> Iterator[TaskMessage]:
        # The first task of a chain has the group's ID only in its body.
        selection = MessageSelection(
            history=True, since=max(0, at - GROUP_WINDOW_S), until=at + GROUP_WINDOW_S, search=group_id
        )
        for message in self._reader.search_messages(selection, MAX_BODY_BYTES, GROUP_SEARCH_TIMEOUT_S):
            if group_id in _list_client_groups(message):
                yield message


def _list_client_groups(message: TaskMessage) -> list[str]:
    return [] if message.task.parent_id else list(read_canvas(message).list_group_ids())


def _mask_steps(reader: TaskReader, steps: Iterable[Step]) -> None:
    masked_bodies: dict[Place, str] = {}
    for step in steps:
        if reader.mask and (source := step.named_in) is not None:
            if source.place not in masked_bodies:
                masked_bodies[source.place] = reader.mask_message(source).row["payload"]
            step.name = step.name if step.name in masked_bodies[source.place] else MASK
        step.name = mask_text(reader.mask, "name", clean_name(step.name))
        task_id = step.attempts[0].message.task.id if step.attempts else ""
        step.task_id = mask_text(reader.mask, "task_id", task_id)
