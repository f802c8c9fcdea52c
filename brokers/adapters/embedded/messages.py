"""Peeks at and publishes messages on the embedded cluster, through its nodes' control API."""

from __future__ import annotations

import base64
from collections.abc import Iterator, Mapping, Sequence

from msgspec import UNSET

from brokers.adapters.control.calls import ControlCalls, queue_params
from brokers.adapters.embedded.browser import select
from brokers.adapters.embedded.message_states import with_scheduled_state
from brokers.adapters.interfaces.browser import (
    MessageSelection,
)
from brokers.adapters.interfaces.messages import (
    DEFAULT_PREVIEW_BYTES,
    DelayedSummary,
    MessagePage,
    Messages,
    PublishResult,
    ScheduleBatch,
    ScheduleSummary,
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

    def count_scheduled(self, source: SourceKey, bounds: Sequence[float]) -> ScheduleSummary:
        bounds_ms = [round(1000 * bound) for bound in bounds]
        return self._call(api.CountScheduled(bounds_ms, **queue_params(source)))

    def list_due_times(
        self, source: SourceKey, after: tuple[int, int], before: float | None, limit: int
    ) -> api.DueTimesPage:
        before_ms = None if before is None else round(1000 * before)
        return self._call(api.ListDueTimes(after, before_ms, limit, **queue_params(source)))

    def change_scheduled(
        self, source: SourceKey, selection: MessageSelection, first: int, count: int, *, cancel: bool
    ) -> ScheduleBatch:
        params = queue_params(source)
        if params["kind"] == "delayed":
            release = api.ReleaseDelayed(vhost=source[0], name=source[1], count=count, discard=cancel)
            released = self._call(select(release, selection, first))
            return ScheduleBatch(released.next, released.done, in_flight=released.left)
        change = api.ChangeScheduled(action="cancel" if cancel else "run", count=count, **params)
        changed = self._call(select(change, selection, first))
        revoked = changed.released if cancel else 0
        return ScheduleBatch(changed.next, changed.released + changed.discarded, revoked)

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
