"""Decides when a link publishes, retries and acknowledges each message.

A refused message is retried from memory. It is never requeued, which would use up the source's delivery limit.

See docs/design/protocols.md#shovels-and-federation.
"""

from __future__ import annotations

from collections import deque
from math import inf
from typing import Final

from brokers.embedded.engine.core.amqp.errors import unknown_delivery_tag
from brokers.embedded.engine.core.links.frames import Message

DELAY_FIELD: Final = b"\7x-delay"
MAX_WINDOW: Final = 1000
"""The maximum number of unconfirmed publishes."""
CONFIRMS_PER_WINDOW_STEP: Final = 16
"""Confirms per increase of the window. It grows slowly, because a publish can overtake a rejected one."""
SERIAL_AFTER_NACK_S: Final = 30.0
"""The window stays at 1 for this long after a nack."""
RETRY_DELAYS_S: Final = (0.01, 1.0)
"""The first and the longest delay before a refused message is published again."""
FAILURE_RETRY_DELAYS_S: Final = (0.1, 60.0)
"""The delays after a connection has failed during a publish, which is how brokers refuse an invalid message."""
FANOUT_RETRY_DELAYS_S: Final = (1.0, 2.0**16)
"""The delays if each attempt may leave a duplicate in some of an exchange's queues.

Instead of the longest one, the link waits for a restart. That limits the duplicates to 16, within 18 hours.
"""


class ForwardingWindow:
    """The messages between their delivery and their acknowledgement. ``now`` is in monotonic seconds."""

    def __init__(self, *, uses_confirms: bool = True) -> None:
        self._uses_confirms = uses_confirms
        self.unacked: deque[Message] = deque()
        """The deliveries of the current source connection, in order."""
        self.unacked_bytes = 0
        self.forwarded = 0
        self.refusal = ""
        """Why the destination has refused the oldest message. Empty once it has accepted a retry."""
        self.has_failed_publish = False
        """True if the connection has failed during a publish, and the destination has answered none since."""
        self.problem = ""
        """Why a delivery cannot be published at all. It and all later ones stay in ``unacked``."""
        self.retry_at = -inf
        self.is_ordered = False
        """True if the destination keeps the order and stores no retry twice (see ``node.queues.ordered``)."""
        self.in_flight: dict[int, Message] = {}
        """The unconfirmed publishes by sequence number."""
        self._waiting: deque[Message] = deque()
        self._refused: list[Message] = []
        self._sequence = self._confirm_streak = self._held_count = 0
        self._retry_delay_s = 0.0
        self._serial_until = -inf
        self._awaits_source = False
        """True if the next publish waits for the source to commit earlier acks, which limits duplicates."""

    @property
    def is_idle(self) -> bool:
        return not (self._waiting or self.in_flight or (self.problem and self.unacked))

    def on_delivery(self, message: Message) -> None:
        """Queue a message for publishing. If it ``is_done`` already, it is only acknowledged."""
        self.unacked.append(message)
        self.unacked_bytes += len(message.header) + len(message.body)
        if message.problem and not self.problem:
            self.problem = (
                f"cannot forward a message for {message.describe_target()}: {message.problem}; "
                "pause the link, remove the message from the source, and resume the link"
            )
        if self.problem:
            self._held_count += 1
        elif not message.is_done:
            self._waiting.append(message)

    def take_publishes(self, now: float, max_unacked: float = inf) -> list[Message]:
        """Return the messages to publish now, in order. ``max_unacked`` limits the published deliveries."""
        if self._refused or now < self.retry_at:
            return []
        if now < self._serial_until and not self.is_ordered:
            self._confirm_streak = 0
        window = 1 + self._confirm_streak // CONFIRMS_PER_WINDOW_STEP if self._uses_confirms else MAX_WINDOW
        count = min(window, MAX_WINDOW) - len(self.in_flight)
        allowance = max_unacked - len(self.unacked) + len(self._waiting) + self._held_count
        self._awaits_source = allowance <= 0
        count = int(min(count, len(self._waiting), allowance))
        messages = [self._waiting.popleft() for _ in range(count)]
        if self._uses_confirms:
            self.in_flight.update(enumerate(messages, self._sequence + 1))
            self._sequence += len(messages)
        else:
            self.forwarded += len(messages)
            for message in messages:
                message.is_done = True
                message.is_mandatory = False
        return messages

    def on_return(self, returned: Message) -> None:
        """Mark every publish that may be the ``returned`` message. ``basic.return`` has no sequence number."""
        candidates = self.in_flight.values()
        matches = [sent for sent in candidates if sent.body == returned.body and sent.route == returned.route]
        for message in matches or candidates:
            message.is_returned = True

    def on_confirm(self, sequence: int, now: float, *, is_multiple: bool, is_ack: bool) -> None:
        """Handle the destination's ack or nack. Raise ``AmqpError`` if it is for a future publish."""
        if sequence > self._sequence:
            raise unknown_delivery_tag(sequence)
        last = sequence or self._sequence
        self.has_failed_publish = False
        for number in [n for n in self.in_flight if n <= last] if is_multiple else [sequence]:
            if (message := self.in_flight.pop(number, None)) is None:
                continue
            if is_ack and not message.is_returned:
                message.is_done = True
                self.forwarded += 1
                self._confirm_streak += 1
                if self._retry_delay_s and not self._refused:
                    self.refusal = ""
                    self._retry_delay_s = 0.0
            else:
                if not self._refused:
                    self._back_off(message, now, is_nack=not is_ack)
                self._refused.append(message)
        if self._refused and not self.in_flight:
            self._queue_retries()

    def _back_off(self, message: Message, now: float, *, is_nack: bool) -> None:
        has_exchange = message.route[0] > 0 and not message.direct_queue
        target = message.describe_target()
        # RabbitMQ also returns a message that a delayed exchange has stored.
        may_duplicate = has_exchange and not self.is_ordered and (is_nack or DELAY_FIELD in message.header)
        self._delay_retry(now, *(FANOUT_RETRY_DELAYS_S if may_duplicate else RETRY_DELAYS_S))
        if is_nack:
            self._serial_until = self.retry_at + SERIAL_AFTER_NACK_S
            self.refusal = f"the destination rejected a message for {target}: a queue is full or unavailable"
        else:
            remedy = "add a binding" if has_exchange else "declare the queue"
            self.refusal = f"a message for {target} is unroutable at the destination; {remedy}"
        if self._retry_delay_s == FANOUT_RETRY_DELAYS_S[1]:
            self.retry_at = inf
            self.refusal += "; retries have stopped, because each can add a duplicate; restart the link"
        elif may_duplicate:
            self.refusal += "; each retry waits twice as long, because it can add a duplicate"

    def _delay_retry(self, now: float, first_s: float, max_s: float) -> None:
        self._retry_delay_s = min(max_s, max(first_s, 2 * self._retry_delay_s))
        self.retry_at = now + self._retry_delay_s

    def _queue_retries(self) -> None:
        for message in sorted(self._refused, key=lambda refused: -refused.tag):
            message.is_returned = False
            self._waiting.appendleft(message)
        self._refused = []
        self._confirm_streak = 0
        if not self.unacked:
            self.on_source_lost()

    def on_publish_failed(self, now: float) -> None:
        """Back off, because the destination may have closed the connection on a message that is ``in_flight``."""
        self.refusal = ""
        self.has_failed_publish = True
        self._delay_retry(now, *FAILURE_RETRY_DELAYS_S)

    def on_destination_lost(self) -> None:
        """Prepare to publish the unconfirmed messages again on a new connection."""
        self._refused += self.in_flight.values()
        self.in_flight.clear()
        self._sequence = 0
        self._queue_retries()

    def on_source_lost(self) -> None:
        """Forget the deliveries, which the source requeues. Keep one to test whether the destination accepts it.

        The link must not consume again until it ``is_idle``. A source that keeps closing the connection of a
        waiting link, for example with a consumer timeout, would otherwise reach its delivery limit.
        """
        self.unacked.clear()
        self.unacked_bytes = self._held_count = 0
        needs_probe = self._waiting and not (self.in_flight or self._awaits_source)
        self._waiting = deque([self._waiting[0]] if needs_probe else [])
        self._awaits_source = False

    def discard_all(self) -> None:
        """Forget all messages, because both connections are closed to free memory. The source requeues them."""
        self._waiting.clear()
        self._refused.clear()
        self.in_flight.clear()
        self.has_failed_publish = False
        self.on_source_lost()

    def take_done(self, max_count: float = inf) -> list[Message]:
        """Remove and return the oldest deliveries that are done. One ack with ``multiple`` covers them."""
        unacked = self.unacked
        messages: list[Message] = []
        while unacked and unacked[0].is_done and len(messages) < max_count:
            messages.append(message := unacked.popleft())
            self.unacked_bytes -= len(message.header) + len(message.body)
        return messages
