"""Browses, redrives and discards the embedded cluster's dead letters, through its nodes' control API."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

from django.utils.translation import override
from msgspec import UNSET

from brokers.adapters.control.calls import ControlCalls, queue_params
from brokers.adapters.embedded.browser import EmbeddedBrowser, select
from brokers.adapters.embedded.runners import call_fenced, identify
from brokers.adapters.embedded.texts import translatable
from brokers.adapters.interfaces.browser import (
    MessageSelection,
)
from brokers.adapters.interfaces.dead_letters import (
    BatchResult,
    DeadLetterQueue,
    DeadLetters,
    DeadLetterSummary,
    RedriveTarget,
)
from brokers.domain.runners import current_runner
from brokers.domain.types import QueueKey
from brokers.embedded.engine.control import api
from brokers.embedded.engine.control.text_codes import with_code


class EmbeddedDeadLetters(ControlCalls, DeadLetters):
    """Reads, redrives and discards dead letters through the control API."""

    def queues(self) -> tuple[DeadLetterQueue, ...]:
        return tuple(self._call(api.ListDeadLetterQueues()).queues)

    def groups(self, queue: QueueKey) -> DeadLetterSummary:
        return self._call(api.GroupDeadLetters(**queue_params(queue)))

    def remaining(self, queue: QueueKey, run: str, selection: MessageSelection, removed: int | None) -> int:
        return EmbeddedBrowser(self._call).count(queue, selection).messages

    def redrive(
        self,
        queue: QueueKey,
        run: str,
        selection: MessageSelection,
        first: int,
        count: int,
        target: RedriveTarget,
        *,
        watch: int,
        was_interrupted: bool = False,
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
            may_be_duplicate=was_interrupted,
            edit=edit,
            is_readdressed=target.is_readdressed,
            **queue_params(queue),
        )
        runner = current_runner()
        identity = identify(runner, queue)
        planned = target.planned_queues if identity is not None and was_interrupted else ()
        row = call_fenced(
            self._call, select(command, selection, first), runner=identity, planned_queues=planned
        )
        if row.possible_duplicates is not None:
            runner.possible_duplicates += row.possible_duplicates
        elif row.may_be_duplicate:
            runner.possible_duplicates += row.done
        return _batch_result(row)

    def count_returned(self, queue: QueueKey, run: str, watched: int, since: float) -> tuple[int, int]:
        response = self._call(api.CountReturned(run, watched, round(since * 1000), **queue_params(queue)))
        return response.returned, response.watched

    def discard(
        self, queue: QueueKey, run: str, selection: MessageSelection, first: int, count: int
    ) -> BatchResult:
        command = select(api.Discard(run, count, **queue_params(queue)), selection, first)
        return _batch_result(call_fenced(self._call, command, runner=identify(current_runner(), queue)))


def _batch_result(row: api.Batch) -> BatchResult:
    codes = row.kept_codes
    with override("en"):  # Count each reason under one key, regardless of the active language.
        skipped = {
            translatable(with_code(reason, codes.get(reason, {}))): count
            for reason, count in row.kept.items()
        }
    return BatchResult(
        row.next,
        row.done,
        skipped,
        row.originals,
        0 if row.returned is UNSET else row.returned,
        -1 if row.watched is UNSET else row.watched,
        tuple(row.reached),
        row.may_be_duplicate,
    )
