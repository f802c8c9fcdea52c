"""Browses and replays already consumed messages on the embedded cluster, through its nodes' control API."""

from __future__ import annotations

import time
from collections import Counter
from collections.abc import Sequence
from typing import Any, TypeVar

from brokers.adapters.control.calls import ControlCalls, queue_params
from brokers.adapters.interfaces.retained import (
    PREVIEW_BYTES,
    History,
    Message,
    OutcomeFilter,
    Replay,
    ReplayTarget,
    Retained,
    Selection,
    SelectionResult,
    TimelineBucket,
)
from brokers.adapters.republishing import INSPECTION_TIMEOUT_S, MessageSummary
from brokers.domain.types import QueueKey
from brokers.embedded.engine.control import api

ReplayCommand = TypeVar("ReplayCommand", bound=api.ReplayRequest[Any])


class EmbeddedRetained(ControlCalls, Retained):
    """Reads and replays a queue's message history through any node, which forwards the call if necessary."""

    def page(
        self,
        queue: QueueKey,
        *,
        first: int | None,
        at: float | None,
        count: int,
        before: int | None = None,
        outcome: OutcomeFilter | None = None,
        max_bytes: int = PREVIEW_BYTES,
    ) -> History:
        command = api.ReadHistory(
            first, _to_milliseconds(at), before, count, max_bytes, **queue_params(queue)
        )
        if outcome:
            command.outcome, command.consumer, command.search = (
                outcome.outcome,
                outcome.consumer,
                outcome.search,
            )
        return History(**self._call(command))

    def message(self, queue: QueueKey, position: int, max_bytes: int) -> Message:
        return self._call(api.ReadMessage(position, max_bytes, **queue_params(queue)))

    def timeline(self, queue: QueueKey) -> Sequence[TimelineBucket]:
        return self._call(api.GetTimeline(**queue_params(queue)))["buckets"]

    def find(
        self, queue: QueueKey, selection: Selection, target: ReplayTarget | None, preview: int
    ) -> SelectionResult:
        since, until = _to_milliseconds(selection.since), _to_milliseconds(selection.until)
        command = api.PlanReplay(selection.first, selection.end, since, until, **queue_params(queue))
        summary, deadline = MessageSummary(), time.monotonic() + INSPECTION_TIMEOUT_S
        count = size = 0
        messages: list[Message] = []
        gaps: Counter[str] = Counter()
        command.inspect = True
        while True:
            command.preview = preview - len(messages)
            plan = self._call(_configure(command, selection, target))
            _add_summary(summary, plan["summary"])
            count += plan["count"]
            size += plan["bytes"]
            messages += plan["messages"]
            gaps.update(plan["search_gaps"])
            if not command.resume_at:  # The first result fixes the range, so later messages are not counted.
                first, end = plan["first"], plan["end"]
                command.first, command.end, command.since, command.until = first, end, None, None
            if plan["counted_to"] >= end:
                return SelectionResult(
                    first, end, plan["oldest"], count, size, messages, dict(gaps), summary=summary
                )
            command.resume_at, command.inspect = plan["counted_to"], time.monotonic() < deadline

    def replay(
        self,
        job: str,
        queue: QueueKey,
        position_range: tuple[int, int],
        selection: Selection,
        target: ReplayTarget,
        rate: int,
    ) -> Replay:
        command = api.StartReplay(job, *position_range, rate, **queue_params(queue))
        return self._call(_configure(command, selection, target))

    def replay_status(self, job: str, node: str) -> Replay:
        return self._call(api.GetReplayStatus(job, node))

    def replay_cancel(self, job: str, node: str) -> Replay:
        return self._call(api.CancelReplay(job, node))


def _add_summary(summary: MessageSummary, part: api.ReplaySummary) -> None:
    """Add a node's statistics about the messages selected for a replay to ``summary``."""
    summary.inspected += part["inspected"]
    summary.counts.update(part["counts"])
    summary.sizes.update(part["sizes"])
    summary.priorities.update(part["priorities"])
    summary.has_deduplication_header |= part["has_deduplication_header"]


def _configure(command: ReplayCommand, selection: Selection, target: ReplayTarget | None) -> ReplayCommand:
    """Copy a replay's message filter and destination into the control ``command``, and return the command."""
    command.match_key, command.match_headers, command.search = (
        selection.key,
        dict(selection.headers),
        selection.search,
    )
    command.cursor = selection.cursor
    if target is not None:
        command.to_vhost, command.to_queue = target.vhost, target.queue
        command.to_exchange, command.to_routing_key = target.exchange, target.key
        command.is_readdressed = target.is_readdressed
    return command


def _to_milliseconds(seconds: float | None) -> int | None:
    return None if seconds is None else max(0, round(seconds * 1000))
