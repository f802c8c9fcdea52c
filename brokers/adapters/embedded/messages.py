"""Peeks at and publishes messages on the embedded cluster, through its nodes' control API."""

from __future__ import annotations

import base64
from collections.abc import Iterator, Mapping
from typing import Final

from brokers.adapters.embedded.calls import ControlCalls, queue_params
from brokers.adapters.embedded.dead_letters import parse_message_page, selection_params
from brokers.adapters.interfaces.content import DELAYED, SourceKey
from brokers.adapters.interfaces.dead_letters import BatchResult, MessageSelector
from brokers.adapters.interfaces.messages import (
    DEFAULT_PREVIEW_BYTES,
    DelayedSummary,
    MessagePage,
    Messages,
    PublishResult,
)
from brokers.adapters.types import QueueKey

CALL_TIMEOUT_S: Final = 20.0
"""The timeout for browsing and publishing. It exceeds the 15 seconds that a node waits for a Raft commit."""


class EmbeddedMessages(ControlCalls, Messages):
    """Peeks at and publishes messages through the control API."""

    def peek(
        self,
        queue: QueueKey,
        *,
        first: int = 0,
        count: int = 20,
        max_bytes: int = DEFAULT_PREVIEW_BYTES,
        ready_only: bool = False,
    ) -> MessagePage:
        params = {
            **queue_params(queue),
            "from": first,
            "count": count,
            "max_bytes": max_bytes,
            "ready_only": ready_only,
        }
        response = self._call("browse", params, timeout=CALL_TIMEOUT_S)
        return parse_message_page(response)

    def body(self, queue: SourceKey, position: int) -> Iterator[bytes]:
        params = {**queue_params(queue), "position": position}
        offset, size = 0, 1
        while offset < size:
            response = self._call("body", {**params, "from": offset}, timeout=CALL_TIMEOUT_S)
            chunk, size = base64.b64decode(response["data"]), response["bytes"]
            yield chunk
            offset += len(chunk)

    def delayed_summary(self, exchange: QueueKey) -> DelayedSummary:
        return DelayedSummary(**self._call("waiting", queue_params(exchange)))

    def peek_delayed(
        self, exchange: QueueKey, selector: MessageSelector, first: int, count: int, max_bytes: int
    ) -> MessagePage:
        params = {
            **queue_params((*exchange, DELAYED)),
            **selection_params(selector, first),
            "count": count,
            "max_bytes": max_bytes,
        }
        response = self._call("browse", params, timeout=CALL_TIMEOUT_S)
        return parse_message_page(response)

    def release_delayed(
        self, exchange: QueueKey, selector: MessageSelector, first: int, count: int, *, discard: bool
    ) -> BatchResult:
        params = {
            **queue_params(exchange),
            **selection_params(selector, first),
            "count": count,
            "discard": discard,
        }
        response = self._call("release_delayed", params, timeout=CALL_TIMEOUT_S)
        return BatchResult(response["next"], response["done"], {"in flight": response["left"]})

    def publish(
        self,
        vhost: str,
        exchange: str,
        routing_key: str,
        body: bytes,
        properties: Mapping[str, object] | None = None,
    ) -> PublishResult:
        params = {
            "vhost": vhost,
            "exchange": exchange,
            "routing_key": routing_key,
            "payload": base64.b64encode(body).decode("ascii"),
            "payload_encoding": "base64",
            "properties": dict(properties or {}),
        }
        return PublishResult(tuple(self._call("publish", params, timeout=CALL_TIMEOUT_S)["queues"]))
