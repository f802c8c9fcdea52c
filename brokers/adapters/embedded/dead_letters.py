"""Browses, redrives and discards the embedded cluster's dead letters, through its nodes' control API."""

from __future__ import annotations

from collections import Counter
from collections.abc import Mapping
from typing import Any, TypeVar

from django.utils.translation import override

from brokers.adapters.control.calls import ControlCalls, queue_params
from brokers.adapters.embedded.texts import translatable
from brokers.adapters.interfaces.dead_letters import (
    WHOLE_MESSAGE_BYTES,
    BatchResult,
    DeadLetterQueue,
    DeadLetters,
    DeadLetterSummary,
    MessagePage,
    MessageSelector,
    RedriveTarget,
    SelectionSize,
)
from brokers.domain.content import SourceKey
from brokers.domain.types import QueueKey
from brokers.embedded.engine.control import api
from brokers.embedded.engine.control.text_codes import with_code

SelectionCommand = TypeVar("SelectionCommand", bound=api.Selection[Any])


class EmbeddedDeadLetters(ControlCalls, DeadLetters):
    """Reads, redrives and discards dead letters through the control API."""

    def queues(self) -> tuple[DeadLetterQueue, ...]:
        return tuple(self._call(api.ListDeadLetterQueues())["queues"])

    def cursor(self, queue: SourceKey) -> str:
        return self._call(api.GetCursor(**queue_params(queue)))

    def groups(self, queue: QueueKey) -> DeadLetterSummary:
        return self._call(api.GroupDeadLetters(**queue_params(queue)))

    def page(
        self, queue: QueueKey, selector: MessageSelector, first: int, count: int, max_bytes: int
    ) -> MessagePage:
        command = api.Browse(
            count, max_bytes, wire_headers=max_bytes >= WHOLE_MESSAGE_BYTES, **queue_params(queue)
        )
        return message_page(self._call(select(command, selector, first)))

    def count(self, queue: QueueKey, selector: MessageSelector) -> SelectionSize:
        count = size = 0
        gaps: Counter[str] = Counter()
        position: int | None = 0
        while position is not None:
            response = self._call(select(api.BrowseCount(**queue_params(queue)), selector, position))
            count += response["count"]
            size += response["bytes"]
            gaps.update(response["search_gaps"])
            position = response["next"]
        return SelectionSize(count, size, dict(gaps))

    def end_of_oldest(self, queue: QueueKey, selector: MessageSelector, count: int) -> int:
        position = 0
        while count > 0:
            response = self._call(select(api.BrowseCount(count, **queue_params(queue)), selector, position))
            if response["next"] is None:
                return selector.until
            count -= response["count"]
            position = response["next"]
        return position

    def redrive(
        self,
        queue: QueueKey,
        run: str,
        selector: MessageSelector,
        first: int,
        count: int,
        target: RedriveTarget,
        *,
        watch: int,
        is_possible_duplicate: bool = False,
        edit: Mapping[str, Any] | None = None,
    ) -> BatchResult:
        command = api.Redrive(
            run,
            count,
            watch,
            exchange=target.exchange,
            routing_key=target.key,
            to_queue=target.queue,
            allowed_origins=target.allowed_origins,
            may_be_duplicate=is_possible_duplicate,
            edit=edit,
            is_readdressed=target.is_readdressed,
            **queue_params(queue),
        )
        return _batch_result(self._call(select(command, selector, first)))

    def count_returned(self, queue: QueueKey, run: str, watched: int, since: float) -> tuple[int, int]:
        response = self._call(api.CountReturned(run, watched, round(since * 1000), **queue_params(queue)))
        return response["returned"], response["watched"]

    def discard(
        self, queue: QueueKey, run: str, selector: MessageSelector, first: int, count: int
    ) -> BatchResult:
        return _batch_result(
            self._call(select(api.Discard(run, count, **queue_params(queue)), selector, first))
        )


def message_page(page: api.Browsed) -> MessagePage:
    return MessagePage(page["messages"], page["next"], page["end"], page["search_gaps"])


def select(command: SelectionCommand, selector: MessageSelector, first: int) -> SelectionCommand:
    """Copy the message filter ``selector`` and the start offset ``first`` into a control command, and return it."""
    command.first, command.until, command.positions = first, selector.until, selector.positions
    command.groups, command.search, command.cursor = selector.groups, selector.search, selector.cursor
    return command


def _batch_result(row: api.Batch) -> BatchResult:
    codes = row["kept_codes"]
    with override("en"):  # Count each reason under one key, regardless of the active language.
        skipped = {
            translatable(with_code(reason, codes.get(reason, {}))): count
            for reason, count in row["kept"].items()
        }
    return BatchResult(
        row["next"],
        row["done"],
        skipped,
        row["originals"],
        row.get("returned", 0),
        row.get("watched", -1),
        tuple(row["reached"]),
        row["may_be_duplicate"],
    )
