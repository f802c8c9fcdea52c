"""Peeks at and publishes messages on RabbitMQ clusters, through the management API.

RabbitMQ shows a message only by delivering and requeueing it (see ``browse``). Its queues have no message
offsets, so messages are numbered from the head of the queue. A number may refer to another message next time,
because quorum queues put requeued messages first, in their own order.
"""

from __future__ import annotations

import base64
from collections.abc import Iterator, Mapping
from contextlib import suppress
from typing import ClassVar, Final

from brokers.adapters.amqp.amqp10 import UnconvertibleMessage, describe_unconvertible
from brokers.adapters.interfaces.messages import (
    DEFAULT_PREVIEW_BYTES,
    DelayedSummary,
    Message,
    MessagePage,
    Messages,
    PublishResult,
)
from brokers.adapters.rabbitmq import responses
from brokers.adapters.rabbitmq.browse import check_browsable
from brokers.adapters.rabbitmq.management import (
    HandlerCrashed,
    Management,
    expect_rabbitmq_response,
)
from brokers.adapters.rabbitmq.topology import RabbitMQTopology
from brokers.domain.content import SourceKey
from brokers.domain.counts import Count
from brokers.domain.errors import ClusterUnavailable, NotFound, RequestRejected
from brokers.domain.types import QueueKey
from brokers.text.translatable import gettext as _

MAX_PEEK_DEPTH: Final = 500
"""The maximum number of messages that can be browsed. Reading one requires fetching all messages before it."""
MAX_FULL_BODY_BYTES: Final = 32 << 20
"""The approximate limit on the total size of untruncated bodies in one request. The node buffers them all."""


class RabbitMQMessages(Messages):
    """Peeks at and publishes messages through the management API."""

    peek_requeues: ClassVar[bool] = True

    def __init__(self, management: Management) -> None:
        self._api = management

    @expect_rabbitmq_response()
    def peek(
        self,
        queue: SourceKey,
        *,
        first: int = 0,
        count: int = 20,
        max_bytes: int = DEFAULT_PREVIEW_BYTES,
        ready_only: bool = False,
    ) -> MessagePage:
        """Return ready messages; RabbitMQ cannot show unacked ones.

        Raises ``RequestRejected`` if one could be lost.
        """
        if first >= MAX_PEEK_DEPTH:
            raise RequestRejected(_peek_depth_error())
        rows = self._get_and_requeue(queue, min(first + count, MAX_PEEK_DEPTH), truncate=max_bytes)
        remaining = rows[-1].message_count if rows else 0
        messages = [_parse_message(position, row) for position, row in enumerate(rows)][first:]
        next_position = len(rows) if remaining and len(rows) < MAX_PEEK_DEPTH else None
        return MessagePage(messages, next_position, len(rows) + remaining)

    def body(self, queue: SourceKey, position: int) -> Iterator[bytes]:
        if position >= MAX_PEEK_DEPTH:
            raise RequestRejected(_peek_depth_error())
        rows = self._get_and_requeue(queue, position + 1)
        if len(rows) <= position:
            raise NotFound(
                _("queue %(name)s has no message number %(number)s")
                % {"name": repr(queue[1]), "number": position}
            )
        with expect_rabbitmq_response():
            payload = base64.b64decode(rows[position].payload)
        yield payload

    def _get_and_requeue(self, queue: SourceKey, count: int, **limits: int) -> list[responses.Message]:
        """Fetch messages from the head of the queue, and requeue them immediately."""
        if len(queue) > 2:
            raise RequestRejected(_delayed_unreadable_reason())
        row = self._api.get(responses.BrowsedQueue, "queues", *queue)
        check_browsable(self._api, row, "get")
        size = count * (row.message_bytes or 0) // max(1, row.messages or 0)
        if count > 1 and size > MAX_FULL_BODY_BYTES and not limits:
            raise RequestRejected(
                _(
                    "reading message number %(number)s requires fetching all messages before it, which is "
                    "too much data: %(size)s MiB"
                )
                % {"number": count - 1, "size": size >> 20}
            )
        body = {"count": count, "ackmode": "ack_requeue_true", "encoding": "base64", **limits}
        try:
            return self._api.call(list[responses.Message], "POST", "queues", *queue, "get", body=body)
        except HandlerCrashed as error:
            raise UnconvertibleMessage(describe_unconvertible(queue[1])) from error

    def delayed_summary(self, exchange: QueueKey) -> DelayedSummary:
        # The plugin stores a message on the node that received it, and each node reports only its own.
        counts: dict[str, int | None] = {
            row.name: None for row in self._api.get(list[responses.Named], "nodes")
        }
        for api in self._api.per_url():
            with suppress(ClusterUnavailable):  # The node is reported below.
                node = api.get(responses.RespondingNode, "overview").node
                counts[node] = api.get(responses.DelayedMessages, "exchanges", *exchange).messages_delayed
        reason = _delayed_unreadable_reason()
        if missing := [node for node, count in counts.items() if count is None]:
            reason = _(
                "The delayed messages on these nodes cannot be counted: %s. Start them, and add their management "
                "URLs to the cluster's settings (adopt --node)."
            ) % ", ".join(missing)
        return DelayedSummary(Count.total(map(Count.exact, counts.values())).value, unreadable_reason=reason)

    @expect_rabbitmq_response()
    def publish(
        self,
        vhost: str,
        exchange: str,
        routing_key: str,
        body: bytes,
        properties: Mapping[str, object] | None = None,
    ) -> PublishResult:
        """Publish a message. RabbitMQ reports only that it was routed, so queues are derived from bindings."""
        message_properties = dict(properties or {})
        try:
            headers = _as_table(message_properties.get("headers"))
            routed = RabbitMQTopology(self._api).route(vhost, exchange, routing_key, headers)
            queues = tuple(reached.queue for reached in routed.reached)
        except RequestRejected:
            queues = ()  # The routing of this exchange type cannot be predicted.
        message = {
            "routing_key": routing_key,
            "payload": base64.b64encode(body).decode("ascii"),
            "payload_encoding": "base64",
            "properties": message_properties,
        }
        # In URLs, the default exchange is named amq.default.
        response = self._api.call(
            responses.Published,
            "POST",
            "exchanges",
            vhost,
            exchange or "amq.default",
            "publish",
            body=message,
        )
        return PublishResult((queues or (_("a queue chosen by RabbitMQ"),)) if response.routed else ())


def _delayed_unreadable_reason() -> str:
    return _("RabbitMQ does not support viewing the messages in a delayed exchange or releasing them early.")


def _peek_depth_error() -> str:
    return _("only the first %s messages of a RabbitMQ queue can be viewed") % MAX_PEEK_DEPTH


def _parse_message(position: int, row: responses.Message) -> Message:
    """Convert a message row of the management API to the adapter's ``Message``."""
    properties = dict(row.properties)
    headers = _as_table(properties.pop("headers", None))
    timestamp = properties.get("timestamp")
    raw = base64.b64decode(row.payload)
    truncated = len(raw) < row.payload_bytes
    text = _decode_text(raw, truncated)
    return {
        "position": position,
        "at": timestamp if isinstance(timestamp, int | float) else None,
        "state": "ready",
        "redelivered": row.redelivered,
        "exchange": row.exchange,
        "routing_key": row.routing_key,
        "properties": properties,
        "headers": headers,
        "payload": row.payload if text is None else text,
        "payload_encoding": "base64" if text is None else "string",
        "payload_bytes": row.payload_bytes,
        "truncated": truncated,
    }


def _as_table(headers: object) -> dict[str, object]:
    """Return a message's headers. RabbitMQ reports an empty table as a list."""
    return dict(headers) if isinstance(headers, Mapping) else {}


def _decode_text(raw: bytes, truncated: bool) -> str | None:
    """Decode a body as UTF-8, or return None. A truncated body may end in a partial character."""
    for end in range(len(raw), len(raw) - (4 if truncated else 1), -1):
        try:
            return raw[: max(0, end)].decode()
        except UnicodeDecodeError:
            continue
    return None
