"""Replays past messages on RabbitMQ: reads them from a stream and publishes copies with confirms.

There is no background thread: each status request publishes one batch, and the operation saves its progress
before the next one. A takeover therefore repeats at most that batch (see ``domain.runners``).
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from typing import Final, Literal

from brokers.adapters.amqp.client import AmqpClient, PublishOutcome
from brokers.adapters.interfaces.retained import Replay, ReplayTarget
from brokers.adapters.rabbitmq.stream import Stream, StreamMessage, offset_after
from brokers.adapters.republishing import Alteration, ClientPublisher, describe_stop, properties_of
from brokers.domain.errors import NotFound, RequestRejected
from brokers.domain.runners import current_runner
from brokers.domain.stream_gaps import Gap, count_messages
from brokers.domain.types import QueueKey
from brokers.embedded.engine.control.history_filter import HistoryFilter
from brokers.embedded.engine.control.republishing import REPLAYED_FROM
from brokers.embedded.engine.core.amqp.routes import split_route
from brokers.embedded.engine.core.amqp.table import encode_field
from brokers.embedded.engine.core.messages.dead_lettering import rewrite_header
from brokers.embedded.engine.core.queue.deduplication import DEDUPLICATION_HEADERS
from brokers.embedded.engine.core.queue.intervals import IntervalSet
from brokers.system import clock
from brokers.text.translatable import gettext as _
from brokers.text.translatable import join_texts

STEP_DURATION_S: Final = 2.0
"""The max time for which a status request searches for the next batch, or waits for the rate limit."""
MAX_BATCH_MESSAGES: Final = 500
"""The maximum number of unconfirmed messages."""
MAX_BATCH_BYTES: Final = 4 << 20
"""The total body size of a batch. A larger message is sent alone."""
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
    published: Sequence[tuple[int, int]] = ()
    """The ranges of positions after ``first`` that an earlier attempt has published."""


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
        self._gaps: list[Gap] = []
        self._first_rejected: int | None = None
        """The first message that a full queue rejected. The replay fails there, and the operation retries it."""
        self._confirmed = IntervalSet(0, options.published)
        self._unroutable = IntervalSet()
        self._due = 0.0
        """The monotonic time at which the rate limit allows the next batch."""
        try:
            stream.require_end_offset(options.end)
            self._client = connect()
            self._client.enable_confirms()
        except BaseException:
            stream.close()
            raise
        self._items = stream.read(options.first, options.end)

    def advance(self) -> Replay:
        """Publish the next batch and wait for its confirms. After a ``ClusterError``, close the replay."""
        deadline = clock.monotonic() + STEP_DURATION_S
        rate = self._options.rate
        try:
            self._client.send_heartbeat()
            self._stream.send_heartbeat()
            clock.sleep(max(0.0, self._due - clock.monotonic()))
            started_at = clock.monotonic()
            published_count = 0
            while self._state == "running" and not published_count and clock.monotonic() < deadline:
                # Raised one call late, so that the caller has recorded the messages that were published before.
                if self._alterations:
                    position = _("Position %s:") % f"{self._next:,}"
                    raise RequestRejected(join_texts(" ", (position, describe_stop(self._alterations))))
                published_count = self._publish_batch(
                    max(1, min(MAX_BATCH_MESSAGES, rate // 4)) if rate else MAX_BATCH_MESSAGES
                )
                if self._alterations:
                    break
        except NotFound as error:  # The caller would interpret it as an unknown replay.
            raise RequestRejected(str(error)) from error
        self._due = started_at + published_count / rate if rate else 0.0
        return self.status()

    @property
    def _cursor(self) -> int:
        return min(self._next, self._options.end) if self._first_rejected is None else self._first_rejected

    @property
    def _state(self) -> Literal["running", "done", "failed", "cancelled"]:
        if self._first_rejected is not None:
            return "failed"
        if self._cursor >= self._options.end:
            return "done"
        return "cancelled" if self._client.closed else "running"

    def status(self) -> Replay:
        cursor = self._cursor
        error = _("a full queue rejected the messages from position %s on") % f"{cursor:,}"
        return Replay(
            node=CONSOLE_NODE,
            state=self._state,
            cursor=cursor,
            end=self._options.end,
            published=self._confirmed.count(self._options.first, cursor),
            unroutable=self._unroutable.count(self._options.first, cursor),
            gone=self._gone,
            waiting="",
            error=error if self._state == "failed" else "",
            is_fenced=True,
            published_ahead=tuple(self._confirmed.runs(cursor)),
            # A replay that resumes at the cursor finds later unreadable ranges again.
            unreadable=count_messages(gap for gap in self._gaps if gap.end <= self._cursor),
        )

    def close(self) -> None:
        """Close both connections."""
        self._client.close()
        self._stream.close()

    def _publish_batch(self, max_messages: int) -> int:
        """Publish the next batch, stopping before a message that would lose properties without the user's consent.

        Return the number of messages that were sent.
        """
        items = self._read_batch(max_messages)
        end = offset_after(items[-1]) if items else self._options.end
        messages = []
        for item in items:
            if isinstance(item, Gap):
                self._gaps.append(item)
            elif not self._is_pending(item.position):
                continue
            elif self._options.message_filter.matches(item.route, item.header, item.body):
                if not self._options.target.allows_alteration:
                    self._alterations = self._publisher.alterations(properties_of(item.header))
                if self._alterations:
                    end = item.position
                    break
                messages.append(item)
        self._publish(messages)
        self._next = end
        return len(messages)

    def _is_pending(self, position: int) -> bool:
        positions = self._options.positions
        return (positions is None or position in positions) and position not in self._confirmed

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

    def _publish(self, messages: Sequence[StreamMessage]) -> None:
        """Publish messages and wait for their confirms."""
        runner = current_runner()
        source = self._options.job
        queue = self._options.target.queue
        runner.begin_publish(source, [message.position for message in messages])
        sent = {self._send(message): message.position for message in messages}
        positions: defaultdict[PublishOutcome, list[int]] = defaultdict(list)
        for tag, outcome in self._client.wait_for_confirms().items():
            positions[outcome].append(sent[tag])
        # If one queue of an exchange rejects a message, the others have stored it.
        rejected = positions["unroutable"] + (positions["refused"] if queue is not None else [])
        runner.end_publish(source, positions["confirmed"], rejected)
        if positions["unroutable"] and queue is not None:
            raise RequestRejected(_("queue %s no longer exists") % repr(queue))
        for position in positions["confirmed"]:
            self._confirmed.add(position, position + 1)
        for position in positions["unroutable"]:
            self._unroutable.add(position, position + 1)
        self._first_rejected = min(positions["refused"], default=None)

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
