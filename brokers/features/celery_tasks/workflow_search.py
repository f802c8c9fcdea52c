"""Finds the tasks that belong to the same workflow as a given one, with the user's scope and masking."""

from __future__ import annotations

import re
from collections.abc import Collection, Container, Iterable, Iterator, Sequence
from dataclasses import replace
from typing import Final

from brokers.adapters.interfaces.browser import MessageSelection
from brokers.domain.console_queues import find_failed_task_source
from brokers.features.celery_tasks.canvas import list_first_calls, read_canvas, read_text
from brokers.features.celery_tasks.events import clean_name
from brokers.features.celery_tasks.messages import Place, TaskMessage
from brokers.features.celery_tasks.reader import TaskReader, mask_text
from brokers.features.celery_tasks.tasks import Task
from brokers.features.celery_tasks.workflows import BAD_STATES, Branch, Step, Workflow, build_workflow
from brokers.text.bodies.masking import MASK

MAX_MESSAGES: Final = 2000
MAX_BODY_BYTES: Final = 64 << 10
MAX_TOTAL_BYTES: Final = 8 << 20
MAX_GROUP_SEARCHES: Final = 8
MAX_ROUNDS: Final = 6
GROUP_WINDOW_S: Final = 5
"""The longest pause between the members of a client's group with which all of them are found."""
MAX_STEPS_WITH_ARGUMENTS: Final = 100
GROUP_SEARCH_TIMEOUT_S = 2.0
_SEARCHABLE_ID: Final = re.compile(r"\w[\w-]{0,254}")


def find_workflow(reader: TaskReader, place: Place, max_messages: int = MAX_MESSAGES) -> Workflow | None:
    """Return the masked workflow of the task at ``place``, or None if it has none. Raises ``ClusterError``."""
    search = _Search(reader, max_messages)
    search.run(place)
    messages = search.messages
    if not any(map(_is_linked, messages.values())):
        return None
    task_ids = {message.task_id for message in messages.values()}
    is_complete = reader.is_complete and not search.is_truncated
    # All attempts of a task have the same root, so a complete search has found them.
    loaded = reader.load(task_ids, known=messages.values(), is_known_complete=is_complete)
    tasks = [task for calls in loaded.values() for task in _select_calls(calls, place, messages)]
    workflow = build_workflow(tasks, place)
    if any(map(_is_alone, workflow.roots.all)):
        return None  # It only shares its ID, and therefore its root ID, with a task of that workflow.
    _mask_steps(reader, list(workflow.roots.list_steps()))
    return replace(
        workflow,
        is_truncated=workflow.is_truncated or search.is_truncated or not reader.is_complete,
        has_searched_groups=bool(search.group_ids),
        has_hidden_queues=not reader.can_read_vhost,
    )


def _select_calls(calls: Sequence[Task], current: Place, places: Container[Place]) -> list[Task]:
    """Return the ``calls`` with one ID that belong to the workflow, whose messages are at ``places``."""
    own = [task for task in calls if task.includes(current)]
    return own or [task for task in calls if task.place in places or task.open_copy in places]


def _is_alone(branch: Branch) -> bool:
    """Return whether the branch is the current task, without any other step or group."""
    return branch.has_current and list(branch.list_steps()) == list(branch.nodes) == [branch.nodes[0]]


def _is_linked(message: TaskMessage) -> bool:
    canvas = read_canvas(message)
    has_successors = canvas.chain or canvas.call.errbacks or canvas.call.callbacks
    has_parent = message.task.parent_id not in ("", message.task.id)  # A root's retry is its own child.
    return bool(has_parent or canvas.call.slot or canvas.polled_group_id or has_successors)


class _Search:
    """Collects the unmasked messages of one workflow.

    A task has the ``root_id`` of its parent. But each member of a group that a client sends is a root of its own.
    """

    def __init__(self, reader: TaskReader, max_messages: int) -> None:
        self._reader = reader
        self._max_messages = max_messages
        self.messages: dict[Place, TaskMessage] = {}
        self.group_ids = set[str]()
        self.is_truncated = False
        self._root_ids = set[str]()
        self._body_bytes = 0

    def run(self, place: Place) -> None:
        added = self._add(self._reader.read_messages([place], MAX_BODY_BYTES))
        for _round in range(MAX_ROUNDS):
            if not added or self._is_full():
                break
            members = self._add(self._find_members(added))
            if self._is_full():
                break
            added = members + self._add(self._find_descendants(added + members))
        self.is_truncated |= bool(added)

    def _is_full(self) -> bool:
        return len(self.messages) >= self._max_messages or self._body_bytes >= MAX_TOTAL_BYTES

    def _add(self, messages: Iterable[TaskMessage]) -> list[TaskMessage]:
        added = []
        for message in messages:
            if message.place in self.messages:
                continue
            if self._is_full():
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
        new_ids = root_ids - self._root_ids
        self._root_ids |= root_ids
        if new_ids:
            # The failures come first, so that the limits do not leave them out.
            yield from self._reader.find_copies(new_ids, "root_id", MAX_BODY_BYTES)
            yield from self._reader.find_messages(new_ids, "root_id", MAX_BODY_BYTES)

    def _find_members(self, messages: Collection[TaskMessage]) -> Iterator[TaskMessage]:
        for message in messages:
            if find_failed_task_source(message.queue):
                continue  # A copy has the time of its failure.
            for group_id in _list_client_groups(message):
                if group_id in self.group_ids:
                    continue
                if len(self.group_ids) >= MAX_GROUP_SEARCHES or not _SEARCHABLE_ID.fullmatch(group_id):
                    self.is_truncated = True
                    return
                self.group_ids.add(group_id)
                yield from self._search_group(group_id, message.published_at)

    def _search_group(self, group_id: str, at: float) -> Iterator[TaskMessage]:
        """Yield the members around the Unix time ``at``, widening the range while there are some near its ends."""
        ranges = [(at - 2 * GROUP_WINDOW_S, at + 2 * GROUP_WINDOW_S)]
        start, end = ranges[0]
        for _round in range(MAX_ROUNDS):
            times = []
            for since, until in ranges:
                # The first task of a chain has the group's ID only in its body.
                selection = MessageSelection(history=True, since=max(0, since), until=until, search=group_id)
                for message in self._reader.search_messages(
                    selection, MAX_BODY_BYTES, GROUP_SEARCH_TIMEOUT_S
                ):
                    if group_id in _list_client_groups(message):
                        times.append(message.row["at"] or at)
                        yield message
            ranges = []
            if times and min(times) < start + GROUP_WINDOW_S:
                ranges.append((start - 2 * GROUP_WINDOW_S, start))
                start -= 2 * GROUP_WINDOW_S
            if times and max(times) > end - GROUP_WINDOW_S:
                ranges.append((end, end + 2 * GROUP_WINDOW_S))
                end += 2 * GROUP_WINDOW_S
            if not ranges:
                return
        self.is_truncated = True


def _list_client_groups(message: TaskMessage) -> list[str]:
    return [] if message.task.parent_id else list(read_canvas(message).list_group_ids())


def _mask_steps(reader: TaskReader, steps: Sequence[Step]) -> None:
    masked_bodies: dict[Place, str] = {}
    for step in steps:
        if reader.mask and (source := step.named_in) is not None:
            if source.place not in masked_bodies:
                masked_bodies[source.place] = reader.mask_message(source).row["payload"]
            body = masked_bodies[source.place]
            step.name = step.name if step.name in body else MASK
            step.task_id = step.task_id if step.task_id in body else MASK
        elif reader.mask.hides_header("parent_id") and not step.attempts:
            step.task_id = MASK
        step.name = mask_text(reader.mask, "name", clean_name(step.name))
        step.task_id = mask_text(reader.mask, "task_id", clean_name(step.task_id))
    # Masking a message is slow, and a large workflow lists mainly its failures.
    sent = sorted((step for step in steps if step.attempts), key=lambda step: step.state not in BAD_STATES)
    for step in sent[:MAX_STEPS_WITH_ARGUMENTS]:
        step.arguments = reader.mask_message(step.attempts[-1].message).task.arguments
