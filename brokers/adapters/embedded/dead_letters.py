"""Browses, redrives and discards the embedded cluster's dead letters, through its nodes' control API."""

from __future__ import annotations

from collections import Counter
from collections.abc import Mapping
from typing import Any, Final

from django.utils.translation import override

from brokers.adapters.embedded.calls import ControlCalls, queue_params
from brokers.adapters.embedded.texts import translatable
from brokers.adapters.interfaces.dead_letters import (
    WHOLE_MESSAGE_BYTES,
    BatchResult,
    Bucket,
    DeadLetterGroup,
    DeadLetterQueue,
    DeadLetters,
    DeadLetterSummary,
    MessagePage,
    MessageSelector,
    RedriveTarget,
    SelectionSize,
)
from brokers.adapters.types import QueueKey
from brokers.engine.control.rows import parse_row
from brokers.engine.control.text_codes import with_code

CALL_TIMEOUT_S: Final = 10.0
"""The timeout for slow calls, such as grouping a long dead-letter queue or redriving a batch of messages."""


class EmbeddedDeadLetters(ControlCalls, DeadLetters):
    """Reads, redrives and discards dead letters through the control API."""

    def queues(self) -> tuple[DeadLetterQueue, ...]:
        rows = self._call("dead_letter_queues", {}, CALL_TIMEOUT_S)["queues"]
        return tuple(parse_row(DeadLetterQueue, row) for row in rows)

    def groups(self, queue: QueueKey) -> DeadLetterSummary:
        response = self._call("dead_letter_groups", queue_params(queue), CALL_TIMEOUT_S)
        return DeadLetterSummary(
            tuple(parse_row(DeadLetterGroup, row) for row in response["groups"]),
            response["group_count"],
            response["counted"],
            response["messages"],
            response["end"],
            tuple(parse_row(Bucket, row) for row in response["over_time"]),
        )

    def page(
        self, queue: QueueKey, selector: MessageSelector, first: int, count: int, max_bytes: int
    ) -> MessagePage:
        params = {
            **queue_params(queue),
            **selection_params(selector, first),
            "count": count,
            "max_bytes": max_bytes,
            "wire_headers": max_bytes >= WHOLE_MESSAGE_BYTES,
        }
        response = self._call("browse", params, CALL_TIMEOUT_S)
        return parse_message_page(response)

    def count(self, queue: QueueKey, selector: MessageSelector) -> SelectionSize:
        count = size = 0
        gaps: Counter[str] = Counter()
        position: int | None = 0
        while position is not None:
            response = self._call(
                "browse_count",
                {**queue_params(queue), **selection_params(selector, position)},
                CALL_TIMEOUT_S,
            )
            count += response["count"]
            size += response["bytes"]
            gaps.update(response["search_gaps"])
            position = response["next"]
        return SelectionSize(count, size, dict(gaps))

    def end_of_oldest(self, queue: QueueKey, selector: MessageSelector, count: int) -> int:
        position = 0
        while count > 0:
            params = {**queue_params(queue), **selection_params(selector, position), "count": count}
            response = self._call("browse_count", params, CALL_TIMEOUT_S)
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
        params = {
            **queue_params(queue),
            **selection_params(selector, first),
            "run": run,
            "count": count,
            "to_queue": target.queue,
            "exchange": target.exchange,
            "routing_key": target.key,
            "allowed_origins": None if target.allowed_origins is None else sorted(target.allowed_origins),
            "watch": watch,
            "may_be_duplicate": is_possible_duplicate,
            "edit": edit,
        }
        return _parse_batch_result(self._call("redrive", params, CALL_TIMEOUT_S))

    def count_returned(self, queue: QueueKey, run: str, watched: int, since: float) -> tuple[int, int]:
        params = {**queue_params(queue), "run": run, "from": watched, "since": round(since * 1000)}
        response = self._call("count_returned", params, CALL_TIMEOUT_S)
        return response["returned"], response["watched"]

    def discard(
        self, queue: QueueKey, run: str, selector: MessageSelector, first: int, count: int
    ) -> BatchResult:
        params = {**queue_params(queue), **selection_params(selector, first), "run": run, "count": count}
        return _parse_batch_result(self._call("discard", params, CALL_TIMEOUT_S))


def parse_message_page(response: Mapping[str, Any]) -> MessagePage:
    """Convert a node's response to a ``browse`` request into a page of messages."""
    return MessagePage(response["messages"], response["next"], response["end"], response["search_gaps"])


def selection_params(selector: MessageSelector, first: int) -> dict[str, Any]:
    """Return the control API parameters that select messages."""
    params: dict[str, Any] = {
        "from": first,
        "until": selector.until,
        "groups": list(selector.groups),
        "search": selector.search,
    }
    if selector.positions is not None:
        params["positions"] = list(selector.positions)
    return params


def _parse_batch_result(row: Mapping[str, Any]) -> BatchResult:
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
