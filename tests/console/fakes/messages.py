"""Messages of the fake cluster."""

from __future__ import annotations

import base64
import time
from bisect import bisect_right
from collections import Counter
from collections.abc import Iterator, Mapping, Sequence
from math import inf
from typing import TYPE_CHECKING, Any, Final, Literal, cast

from brokers.adapters.interfaces.browser import MessageSelection
from brokers.adapters.interfaces.messages import (
    DEFAULT_PREVIEW_BYTES,
    DelayedSummary,
    DueTimesPage,
    Message,
    MessagePage,
    Messages,
    PublishResult,
    ScheduleBatch,
    ScheduleSummary,
)
from brokers.domain.content import DELAYED, SourceKey
from brokers.domain.errors import NotFound
from brokers.domain.types import QueueKey
from tests.console.fakes.browser import is_selected, truncate

if TYPE_CHECKING:
    from tests.console.fakes.cluster import FakeCluster

BODY_CHUNK_BYTES: Final = 5


def message(position: int, payload: str | bytes = "hello", **fields: Any) -> Message:
    """Return a message in the form that the adapter returns."""
    raw = payload.encode() if isinstance(payload, str) else payload
    encoding: Literal["string", "base64"]
    try:
        text = raw.decode()
        encoding = "string"
    except UnicodeDecodeError:
        text = base64.b64encode(raw).decode()
        encoding = "base64"
    return {
        "position": position,
        "at": time.time() - 60,
        "state": "ready",
        "redelivered": False,
        "exchange": "",
        "routing_key": "orders",
        "properties": {"delivery_mode": 2},
        "headers": {},
        "payload": text,
        "payload_encoding": encoding,
        "payload_bytes": len(raw),
        "truncated": False,
        **cast(Message, fields),
    }


class FakeMessages(Messages):
    """Serves the messages in ``stored``. Published messages are added there and recorded in ``published``."""

    def __init__(self, cluster: FakeCluster) -> None:
        self.stored: dict[SourceKey, list[Message]] = {}
        """Messages by queue or delayed exchange."""
        self.published: list[tuple[str, str, str, bytes, Mapping[str, object]]] = []
        self._cluster = cluster

    def peek(
        self,
        queue: QueueKey,
        *,
        first: int = 0,
        count: int = 20,
        max_bytes: int = DEFAULT_PREVIEW_BYTES,
        ready_only: bool = False,
    ) -> MessagePage:
        self._cluster.queue(*queue)
        messages = self.stored.get(queue, [])
        rows = [
            row
            for row in messages
            if row["position"] >= first and (not ready_only or row["state"] == "ready")
        ]
        page_rows = [truncate(row, max_bytes) for row in rows[:count]]
        next_position = rows[count]["position"] if len(rows) > count else None
        return MessagePage(
            page_rows, next_position, 1 + max((row["position"] for row in messages), default=-1)
        )

    def body(self, queue: SourceKey, position: int) -> Iterator[bytes]:
        matches = [row for row in self.stored.get(queue, []) if row["position"] == position]
        if not matches:
            raise NotFound(f"there is no message at position {position}")
        payload = matches[0]["payload"]
        encoding = matches[0]["payload_encoding"]
        raw = base64.b64decode(payload) if encoding == "base64" else payload.encode()
        for first in range(0, len(raw), BODY_CHUNK_BYTES):
            yield raw[first : first + BODY_CHUNK_BYTES]

    def delayed_summary(self, exchange: QueueKey) -> DelayedSummary:
        messages = self.stored.get((*exchange, DELAYED), [])
        due = sorted(row["due"] for row in messages)
        end = 1 + max((row["position"] for row in messages), default=-1)
        return DelayedSummary(len(messages), 0, end, min(due, default=None), max(due, default=None))

    def _list_due_keys(self, source: SourceKey) -> list[tuple[int, int]]:
        rows = self.stored.get(source, [])
        return sorted(
            (round(1000 * row["due"]), row["position"]) for row in rows if row["state"] == "scheduled"
        )

    def count_scheduled(self, source: SourceKey, bounds: Sequence[float]) -> ScheduleSummary:
        due = [due_ms / 1000 for due_ms, _ in self._list_due_keys(source)]
        counts = Counter(bisect_right(bounds, at) for at in due)
        by_interval = [counts[index] for index in range(len(bounds) + 1)]
        return ScheduleSummary(len(due), min(due, default=None), max(due, default=None), by_interval, True)

    def list_due_times(
        self, source: SourceKey, after: tuple[int, int], before: float | None, limit: int
    ) -> DueTimesPage:
        end_ms = inf if before is None else 1000 * before
        keys = [key for key in self._list_due_keys(source) if key > after and key[0] < end_ms]
        return DueTimesPage(keys[:limit], has_more=len(keys) > limit, is_complete=True)

    def change_scheduled(
        self, source: SourceKey, selection: MessageSelection, first: int, count: int, *, cancel: bool
    ) -> ScheduleBatch:
        messages = self.stored[source]
        selected = [row for row in messages if first <= row["position"] and is_selected(selection, row)]
        removed = selected[:count]
        messages[:] = [row for row in messages if row not in removed]
        if not cancel:
            self.stored.setdefault((source[0], "released"), []).extend(removed)
        return ScheduleBatch(selected[count]["position"] if len(selected) > count else None, len(removed))

    def publish(
        self,
        vhost: str,
        exchange: str,
        routing_key: str,
        body: bytes,
        properties: Mapping[str, object] | None = None,
    ) -> PublishResult:
        routed = self._cluster.topology().route(vhost, exchange, routing_key)
        self.published.append((vhost, exchange, routing_key, body, properties or {}))
        for reached in routed.reached:
            messages = self.stored.setdefault((vhost, reached.queue), [])
            messages.append(message(len(messages), body, exchange=exchange, routing_key=routing_key))
        return PublishResult(tuple(reached.queue for reached in routed.reached))
