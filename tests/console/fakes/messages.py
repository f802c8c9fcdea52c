"""Messages of the fake cluster."""

from __future__ import annotations

import base64
import time
from collections.abc import Iterator, Mapping
from typing import TYPE_CHECKING, Any, Final, Literal, cast

from brokers.adapters.interfaces.browser import MessageSelection
from brokers.adapters.interfaces.dead_letters import BatchResult
from brokers.adapters.interfaces.messages import (
    DEFAULT_PREVIEW_BYTES,
    DelayedSummary,
    Message,
    MessagePage,
    Messages,
    PublishResult,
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

    def release_delayed(
        self, exchange: QueueKey, selection: MessageSelection, first: int, count: int, *, discard: bool
    ) -> BatchResult:
        messages = self.stored[*exchange, DELAYED]
        selected = [row for row in messages if first <= row["position"] and is_selected(selection, row)]
        removed = selected[:count]
        messages[:] = [row for row in messages if row not in removed]
        if not discard:
            self.stored.setdefault((exchange[0], "released"), []).extend(removed)
        return BatchResult(selected[count]["position"] if len(selected) > count else None, len(removed))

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
