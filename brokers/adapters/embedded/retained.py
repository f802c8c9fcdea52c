"""Browses and replays already consumed messages on the embedded cluster, through its nodes' control API."""

from __future__ import annotations

import time
from collections import Counter
from collections.abc import Mapping, Sequence
from dataclasses import asdict
from typing import Any, Final

from brokers.adapters.embedded.calls import ControlCalls, queue_params
from brokers.adapters.interfaces.retained import (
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
from brokers.adapters.types import QueueKey
from brokers.engine.control.rows import parse_row

CALL_TIMEOUT_S: Final = 15.0
"""The timeout for history and replay calls. Nodes split long counts into calls of less than two seconds."""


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
    ) -> History:
        params = {**queue_params(queue), "first": first, "at": _to_milliseconds(at), "count": count}
        if outcome:
            params |= asdict(outcome)
            if before is not None:
                params["before"] = before
        response = self._call("history", params, timeout=CALL_TIMEOUT_S)
        return History(
            **{name: response[name] for name in ("oldest", "end", "first", "next", "messages", "complete")},
            search_gaps=response["search_gaps"],
        )

    def message(self, queue: QueueKey, position: int, max_bytes: int) -> Message:
        params = {**queue_params(queue), "position": position, "max_bytes": max_bytes}
        message: Message = self._call("message", params, timeout=CALL_TIMEOUT_S)
        return message

    def timeline(self, queue: QueueKey) -> Sequence[TimelineBucket]:
        return [
            parse_row(TimelineBucket, row)
            for row in self._call("timeline", queue_params(queue), timeout=CALL_TIMEOUT_S)["buckets"]
        ]

    def find(
        self, queue: QueueKey, selection: Selection, target: ReplayTarget | None, preview: int
    ) -> SelectionResult:
        params = {
            **queue_params(queue),
            "first": selection.first,
            "end": selection.end,
            "since": _to_milliseconds(selection.since),
            "until": _to_milliseconds(selection.until),
            **_filter_params(selection),
            **_target_params(target),
        }
        summary, deadline = MessageSummary(), time.monotonic() + INSPECTION_TIMEOUT_S
        response = self._call(
            "replay_plan", {**params, "preview": preview, "inspect": True}, timeout=CALL_TIMEOUT_S
        )
        _add_summary(summary, response)
        first, count, size, messages = (
            response["first"],
            response["count"],
            response["bytes"],
            response["messages"],
        )
        gaps = Counter(response["search_gaps"])
        # The first response fixes the range, so messages published later are not counted.
        params |= {"first": first, "end": response["end"], "since": None, "until": None}
        while response["counted_to"] < params["end"]:
            remaining_params = {**params, "from": response["counted_to"], "preview": preview - len(messages)}
            response = self._call(
                "replay_plan",
                {**remaining_params, "inspect": time.monotonic() < deadline},
                timeout=CALL_TIMEOUT_S,
            )
            _add_summary(summary, response)
            count += response["count"]
            size += response["bytes"]
            messages += response["messages"]
            gaps.update(response["search_gaps"])
        return SelectionResult(
            first, params["end"], response["oldest"], count, size, messages, dict(gaps), summary=summary
        )

    def replay(
        self,
        job: str,
        queue: QueueKey,
        position_range: tuple[int, int],
        selection: Selection,
        target: ReplayTarget,
        rate: int,
    ) -> Replay:
        params = {
            **queue_params(queue),
            "id": job,
            "first": position_range[0],
            "end": position_range[1],
            **_filter_params(selection),
            **_target_params(target),
            "rate": rate,
        }
        return parse_row(Replay, self._call("replay_start", params, timeout=CALL_TIMEOUT_S))

    def replay_status(self, job: str, node: str) -> Replay:
        return parse_row(Replay, self._call("replay_status", {"id": job, "node": node}))

    def replay_cancel(self, job: str, node: str) -> Replay:
        return parse_row(
            Replay, self._call("replay_cancel", {"id": job, "node": node}, timeout=CALL_TIMEOUT_S)
        )


def _add_summary(summary: MessageSummary, response: Mapping[str, Any]) -> None:
    """Add a node's statistics about the messages selected for a replay to ``summary``."""
    part = response["summary"]
    summary.inspected += part["inspected"]
    summary.counts.update(part["counts"])
    summary.sizes.update(part["sizes"])
    summary.priorities.update(part["priorities"])
    summary.has_deduplication_header |= part["has_deduplication_header"]


def _filter_params(selection: Selection) -> dict[str, Any]:
    return {"match_key": selection.key, "match_headers": dict(selection.headers), "search": selection.search}


def _target_params(target: ReplayTarget | None) -> dict[str, Any]:
    if target is None:
        return {}
    return {
        "to_vhost": target.vhost,
        "to_queue": target.queue,
        "to_exchange": target.exchange,
        "to_routing_key": target.key,
    }


def _to_milliseconds(seconds: float | None) -> int | None:
    return None if seconds is None else max(0, round(seconds * 1000))
