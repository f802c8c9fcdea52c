"""Peeks at and publishes messages on the embedded cluster, through its nodes' control API."""

from __future__ import annotations

import base64
from collections.abc import Iterator, Mapping

from msgspec import UNSET

from brokers.adapters.control.calls import ControlCalls, queue_params
from brokers.adapters.embedded.browser import select
from brokers.adapters.embedded.message_states import with_scheduled_state
from brokers.adapters.interfaces.browser import (
    MessageSelection,
)
from brokers.adapters.interfaces.dead_letters import BatchResult
from brokers.adapters.interfaces.messages import (
    DEFAULT_PREVIEW_BYTES,
    DelayedSummary,
    MessagePage,
    Messages,
    PublishResult,
)
from brokers.domain.content import SourceKey
from brokers.domain.errors import TemporarilyUnavailable
from brokers.domain.types import QueueKey
from brokers.embedded.engine.control import api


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
        page = self._call(api.Browse(count, max_bytes, ready_only, first=first, **queue_params(queue)))
        return MessagePage(list(map(with_scheduled_state, page.messages)), page.next, page.end)

    def body(self, queue: SourceKey, position: int) -> Iterator[bytes]:
        offset = 0
        size = 1
        while offset < size:
            response = self._call(api.ReadBody(position, offset, **queue_params(queue)))
            chunk = base64.b64decode(response.data)
            size = response.bytes
            yield chunk
            offset += len(chunk)

    def delayed_summary(self, exchange: QueueKey) -> DelayedSummary:
        try:
            return self._call(api.CountWaiting(vhost=exchange[0], name=exchange[1]))
        except TemporarilyUnavailable as error:
            # An operator must still be able to view and delete an exchange that is fenced or has no leader.
            return DelayedSummary(None, unreadable_reason=str(error))

    def release_delayed(
        self, exchange: QueueKey, selection: MessageSelection, first: int, count: int, *, discard: bool
    ) -> BatchResult:
        command = api.ReleaseDelayed(vhost=exchange[0], name=exchange[1], count=count, discard=discard)
        response = self._call(select(command, selection, first))
        return BatchResult(response.next, response.done, {"in flight": response.left})

    def publish(
        self,
        vhost: str,
        exchange: str,
        routing_key: str,
        body: bytes,
        properties: Mapping[str, object] | None = None,
    ) -> PublishResult:
        payload = base64.b64encode(body).decode("ascii")
        command = api.Publish(payload, "base64", exchange, routing_key, dict(properties or {}), vhost=vhost)
        queues = self._call(command).queues
        if queues is UNSET:
            raise ValueError("the result of 'publish' has no queues, although the command had no actor")
        return PublishResult(tuple(queues))
