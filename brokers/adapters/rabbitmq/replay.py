"""Replays past messages on RabbitMQ: reads them from a stream and publishes copies with confirms.

There is no background thread: each status request advances the replay for a short time. Reported progress is
therefore exact, and messages are duplicated only if the process dies.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from typing import Final, Literal

from brokers.adapters.amqp.client import AmqpClient
from brokers.adapters.interfaces.retained import Replay, ReplayTarget
from brokers.adapters.rabbitmq.stream import Stream, StreamMessage, offset_after
from brokers.adapters.republishing import Alteration, ClientPublisher, describe_stop, properties_of
from brokers.domain.errors import ClusterError, NotFound, RequestRejected
from brokers.domain.stream_gaps import Gap, count_messages
from brokers.domain.types import QueueKey
from brokers.embedded.engine.control.history_filter import HistoryFilter
from brokers.embedded.engine.control.republishing import REPLAYED_FROM
from brokers.embedded.engine.core.amqp.routes import split_route
from brokers.embedded.engine.core.amqp.table import encode_field
from brokers.embedded.engine.core.messages.dead_lettering import rewrite_header
from brokers.embedded.engine.core.queue.deduplication import DEDUPLICATION_HEADERS
from brokers.system import clock
from brokers.text.translatable import gettext as _
from brokers.text.translatable import join_texts

STEP_DURATION_S: Final = 2.0
"""The time for which each status request advances the replay."""
MAX_BATCH_MESSAGES: Final = 500
"""The maximum number of unconfirmed messages."""
MAX_BATCH_BYTES: Final = 4 << 20
"""The total body size of a batch. A larger message is sent alone."""
RETRY_INTERVAL_S: Final = 0.25
"""The time to wait before retrying a full queue."""
CONSOLE_NODE: Final = "console"
"""Reported instead of a node name, because the replay runs in the console."""


@dataclass(frozen=True, slots=True)
class ReplayOptions:
    """The messages to replay, their target, and the maximum rate per second (0 for unlimited)."""

    job: str
    queue: QueueKey
    first: int
    end: int
    message_filter: HistoryFilter
    target: ReplayTarget
    rate: int
    positions: tuple[int, ...] | None = None


class ActiveReplay:
    """A replay in progress, with one connection for reading and one for publishing."""

    def __init__(
        self,
        options: ReplayOptions,
        stream: Stream,
        connect: Callable[[], AmqpClient],
        publisher: ClientPublisher,
    ) -> None:
        self._options = options
        self._stream = stream
        self._publisher = publisher
        self._alterations: list[Alteration] = []
        """The properties that the next message would lose without the user's consent.

        If any, the replay stops there.
        """
        self._next = max(options.first, stream.first)
        """All messages before this position have been published, filtered out or rejected."""
        self._gone = min(options.end, self._next) - options.first
        self._published = self._unroutable = 0
        self._gaps: list[Gap] = []
        self._rejected: list[StreamMessage] = []
        """The messages that a full queue rejected, which are retried."""
        try:
            stream.require_end_offset(options.end)
            self._client = connect()
            self._client.enable_confirms()
        except BaseException:
            stream.close()
            raise
        self._items = stream.read(options.first, options.end)

    def advance(self) -> Replay:
        """Replay messages for ``STEP_DURATION_S`` and wait for all confirms. A ``ClusterError`` ends the replay."""
        started_at = clock.monotonic()
        read_count = 0
        rate = self._options.rate
        try:
            # Raised one call late, so that the caller has recorded the messages that were published before.
            if self._alterations and not self._rejected:
                position = _("Position %s:") % f"{self._next:,}"
                raise RequestRejected(join_texts(" ", (position, describe_stop(self._alterations))))
            self._client.send_heartbeat()
            self._stream.send_heartbeat()
            while self._state == "running" and (elapsed := clock.monotonic() - started_at) < STEP_DURATION_S:
                if rate and read_count > elapsed * rate:
                    clock.sleep(min(RETRY_INTERVAL_S, read_count / rate - elapsed))
                elif self._rejected:
                    self._rejected = self._publish(self._rejected)
                    clock.sleep(RETRY_INTERVAL_S if self._rejected else 0)
                elif self._alterations:
                    break
                else:
                    read_count += self._publish_batch(
                        max(1, min(MAX_BATCH_MESSAGES, rate // 4)) if rate else MAX_BATCH_MESSAGES
                    )
        except ClusterError as error:
            self.close()
            # The caller would interpret NotFound as an unknown replay.
            raise RequestRejected(str(error)) if isinstance(error, NotFound) else error from error
        return self.status()

    @property
    def _cursor(self) -> int:
        return self._rejected[0].position if self._rejected else min(self._next, self._options.end)

    @property
    def _state(self) -> Literal["running", "done", "cancelled"]:
        if self._cursor >= self._options.end:
            return "done"
        return "cancelled" if self._client.closed else "running"

    def status(self) -> Replay:
        return Replay(
            node=CONSOLE_NODE,
            state=self._state,
            cursor=self._cursor,
            end=self._options.end,
            published=self._published,
            unroutable=self._unroutable,
            gone=self._gone,
            waiting=_("a full queue is rejecting messages") if self._rejected else "",
            error="",
            # A replay that resumes at the cursor finds later unreadable ranges again.
            unreadable=count_messages(gap for gap in self._gaps if gap.end <= self._cursor),
        )

    def close(self) -> None:
        """Close both connections."""
        self._client.close()
        self._stream.close()

    def _publish_batch(self, max_messages: int) -> int:
        """Publish the next batch, stopping before a message that would lose properties without the user's consent.

        Return the number of messages and unreadable ranges that were read.
        """
        items = self._read_batch(max_messages)
        end = offset_after(items[-1]) if items else self._options.end
        messages = []
        for item in items:
            if isinstance(item, Gap):
                self._gaps.append(item)
            elif self._options.positions is not None and item.position not in self._options.positions:
                continue
            elif self._options.message_filter.matches(item.route, item.header, item.body):
                if not self._options.target.allows_alteration:
                    self._alterations = self._publisher.alterations(properties_of(item.header))
                if self._alterations:
                    end = item.position
                    break
                messages.append(item)
        self._rejected = self._publish(messages)
        self._next = end
        return len(items)

    def _read_batch(self, max_items: int) -> list[StreamMessage | Gap]:
        """Return the next batch of messages and unreadable offset ranges, or an empty list at the end."""
        items: list[StreamMessage | Gap] = []
        size = 0
        while (
            len(items) < max_items
            and size < MAX_BATCH_BYTES
            and (item := next(self._items, None)) is not None
        ):
            items.append(item)
            if isinstance(item, Gap):
                break  # Finding the gap may have been slow.
            size += len(item.body)
        return items

    def _publish(self, messages: Sequence[StreamMessage]) -> list[StreamMessage]:
        """Publish messages and wait for their confirms. Return those that a full queue rejected."""
        sent = {self._send(message): message for message in messages}
        outcomes = self._client.wait_for_confirms()
        counts = Counter(outcomes.values())
        self._published += counts["confirmed"]
        self._unroutable += counts["unroutable"]
        if counts["unroutable"] and self._options.target.queue is not None:
            raise RequestRejected(_("queue %s no longer exists") % repr(self._options.target.queue))
        return [
            rejected_message for number, rejected_message in sent.items() if outcomes[number] == "refused"
        ]

    def _send(self, message: StreamMessage) -> int:
        vhost, queue = self._options.queue
        target = self._options.target
        origin = {"vhost": vhost, "queue": queue, "position": message.position, "replay": self._options.job}
        field = {REPLAYED_FROM: encode_field(REPLAYED_FROM, origin)}
        header = rewrite_header(
            self._publisher.prepare(message.header, len(message.body)), field, DEDUPLICATION_HEADERS
        )
        exchange, key = (
            ("", target.queue) if target.queue is not None else (target.exchange or "", target.key)
        )
        key = split_route(message.route)[1] if key is None else key
        return self._client.publish(
            exchange, key, header, message.body, encode_field("position", message.position)
        )
