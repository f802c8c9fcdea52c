"""Reads a RabbitMQ queue by consuming messages without acknowledging them, and then requeueing them."""

from __future__ import annotations

import logging
from collections.abc import Callable, Iterable
from dataclasses import dataclass
from typing import Final

from brokers.adapters.amqp.client import AmqpClient, DeliveredMessage
from brokers.adapters.rabbitmq import responses
from brokers.adapters.rabbitmq.dead_letters.identity import MessageIdentifier, UnackedMessage
from brokers.domain.errors import ClusterError, RequestRejected, TemporarilyUnavailable
from brokers.system import clock
from brokers.text.translatable import gettext as _

logger = logging.getLogger(__name__)

MAX_READ_MESSAGES: Final = 50_000
"""The maximum number of messages that are read from the head of one queue."""
EXCLUSIVE_ACCESS_TIMEOUT_S: Final = 3.0
"""The time to wait for another reader of the queue to finish."""
COUNT_ACCESS_TIMEOUT_S: Final = 0.3
"""Timeout for other readers of a queue when only counting redriven messages that were dead-lettered again.

It is short because there may be many queues, and an operation that reports no progress for long is considered
dead.
"""
IDLE_TIMEOUT_S: Final = 0.5
"""The time to wait for a message before checking whether the queue is empty."""
INITIAL_PREFETCH: Final = 100
"""The prefetch count of the first consumer. Each additional consumer quadruples it, up to the maximums below."""
MAX_PREFETCH: Final = 5_000
MAX_PREFETCH_BYTES: Final = 32 << 20
"""The approximate total body size that one consumer prefetches."""
MAX_HOLD_S: Final = 180.0
"""The maximum time for which messages are held unacked, however slowly they arrive."""


@dataclass(frozen=True, slots=True)
class ReadConstraints:
    """The properties of a queue that constrain how it can be read safely."""

    average_size: int = 1
    """The average body size in bytes."""
    max_deliveries: int | None = None
    """The delivery count at which reading stops, because the message is approaching the queue's delivery limit."""
    requeues_in_rounds: bool = False
    """True for quorum queues, which put requeued messages behind those that were requeued earlier.

    The order is then preserved only if all previously requeued messages are read and requeued together.
    """
    has_single_active_consumer: bool = False
    """True if the queue delivers to one consumer only, so that more consumers do not add prefetch."""


def read_constraints(row: responses.Queue, limit: int | None) -> ReadConstraints:
    """Return the limits for safely reading a queue, given its management API object and its delivery ``limit``."""
    return ReadConstraints(
        average_size=max(1, (row.message_bytes or 0) // max(1, row.messages or 0)),
        max_deliveries=None if limit is None else limit // 2,
        requeues_in_rounds=row.type == "quorum",
        has_single_active_consumer=bool(row.arguments.get("x-single-active-consumer")),
    )


class QueueReader:
    """Reads the messages of one queue from its head, holding them unacked.

    Raises ``TemporarilyUnavailable`` if the queue has other consumers, which would receive requeued messages
    and distort the result. Two kinds are tolerated: the ``own_consumers`` that the calling operation already
    has (given only when counting messages), and those of a failed node, which ``are_consumers_disconnected``
    detects.
    """

    def __init__(
        self,
        client: AmqpClient,
        queue: str,
        constraints: ReadConstraints,
        removed_count: int = 0,
        own_consumers: int | None = None,
        are_consumers_disconnected: Callable[[], bool] = lambda: False,
    ) -> None:
        self.identifier = MessageIdentifier(removed_count)
        self.delivered_count = self.consumers = 0
        self._client = client
        self._queue = queue
        self._constraints = constraints
        self._allowed_consumers = own_consumers or 0
        self._access_timeout_s = (
            EXCLUSIVE_ACCESS_TIMEOUT_S if own_consumers is None else COUNT_ACCESS_TIMEOUT_S
        )
        self._settled = 0
        self._consumer_tags: list[str] = []
        self._was_redelivered = False
        self._prefetch = MAX_PREFETCH if constraints.has_single_active_consumer else INITIAL_PREFETCH
        self._started_at = clock.monotonic()
        try:
            consumers = client.count(queue)[1]
            if consumers > self._allowed_consumers and are_consumers_disconnected():
                self._allowed_consumers = consumers
            self.ready = self._wait_for_exclusive_access()
        except BaseException:
            client.close()
            raise

    def confirm_empty(self) -> None:
        """Raise ``TemporarilyUnavailable`` if a quorum queue only appeared empty, as during an election."""
        if self.ready or not self._constraints.requeues_in_rounds:
            return
        self._add_consumer()  # unlike a count, registering a consumer needs a leader
        if self._client.next(IDLE_TIMEOUT_S) is not None or self._client.count(self._queue)[0]:
            raise TemporarilyUnavailable(_("the queue reported no messages while it was electing a leader"))

    def next(self) -> UnackedMessage | None:
        """Return the queue's next message, or None at the read limit.

        Also return None after all messages that were ready when reading began.
        """
        delivery = self._next_delivery()
        if delivery is None:
            return None
        message = self.identifier.read(delivery)
        if (
            self._constraints.max_deliveries is not None
            and message.deliveries >= self._constraints.max_deliveries
        ):
            self.close()
            raise RequestRejected(
                _(
                    "a message has been delivered %s times, and RabbitMQ drops it at the delivery limit. "
                    "Raise the queue's delivery-limit with a policy before viewing it again."
                )
                % message.deliveries
            )
        return message

    def _next_delivery(self) -> DeliveredMessage | None:
        if self.delivered_count >= self.ready or self.delivered_count - self._settled >= MAX_READ_MESSAGES:
            return None
        if clock.monotonic() - self._started_at > MAX_HOLD_S:
            raise TemporarilyUnavailable(
                _("RabbitMQ took more than %s s to deliver the queue's messages") % f"{MAX_HOLD_S:.0f}"
            )
        if self._client.is_prefetch_full and not self._client.buffered:
            if self._constraints.has_single_active_consumer and self.consumers:
                return None
            self._add_consumer()
        deadline = clock.monotonic() + 20 * IDLE_TIMEOUT_S
        while (delivery := self._client.next(IDLE_TIMEOUT_S)) is None:
            # The remaining messages may have expired or been purged.
            if not self._client.count(self._queue)[0]:
                return None
            if clock.monotonic() > deadline:
                raise TemporarilyUnavailable(_("the queue has messages, but RabbitMQ is not delivering them"))
        self.delivered_count += 1
        self._was_redelivered = delivery.redelivered
        return delivery

    @property
    def unread(self) -> int:
        """The number of initially ready messages that have not been read and are still in the queue."""
        return min(
            self.ready - self.delivered_count, self._client.count(self._queue)[0] + len(self._client.buffered)
        )

    @property
    def is_valid(self) -> bool:
        """True if this reader still holds its unacked messages, and is not close to the consumer timeout.

        The broker requeues and redelivers them after the consumer timeout or a leader change.
        """
        if clock.monotonic() - self._started_at > MAX_HOLD_S / 3:
            return False
        try:
            self._client.count(self._queue)
        except ClusterError:
            return False
        return True

    def settle(self, messages: Iterable[UnackedMessage]) -> int:
        """Acknowledge messages, and return the number that have arrived in the queue since reading began."""
        tags = [message.delivery.tag for message in messages]
        self._client.ack(tags)
        self._settled += len(tags)
        ready = self._client.count(self._queue)[0]
        return ready + self.delivered_count + len(self._client.buffered) - self.ready

    def count_buffered(self, marker: bytes) -> int:
        """Return the number of buffered, unread messages that have ``marker`` in their header."""
        return sum(marker in delivery.header for delivery in self._client.buffered)

    def close(self) -> None:
        """Close the connection, which requeues all unacknowledged messages."""
        if not self._client.closed:
            try:
                while (
                    self._constraints.requeues_in_rounds
                    and self._was_redelivered
                    and self._next_delivery() is not None
                ):
                    pass
            except ClusterError:
                pass  # The messages are still requeued, but in a different order.
        if self._settled and self._constraints.requeues_in_rounds and not self._client.closed:
            self._flush_acks()
        self._client.close()

    def _flush_acks(self) -> None:
        """Wait until a quorum queue has the acks, which a closing channel would drop.

        A channel buffers them while 32 of its commands are uncommitted. A cancellation waits for those commands.
        """
        try:
            for tag in self._consumer_tags:
                self._client.cancel_consumer(tag)
            self._client.count(self._queue)
        except ClusterError as error:
            logger.warning("the last acknowledgements for queue %r may be lost: %s", self._queue, error)

    def _wait_for_exclusive_access(self) -> int:
        """Wait until the queue has no other consumers, and return its number of ready messages."""
        deadline = clock.monotonic() + self._access_timeout_s
        while True:
            ready, consumers = self._client.count(self._queue)
            if consumers <= self._allowed_consumers + self.consumers:
                return ready
            if clock.monotonic() > deadline:
                raise TemporarilyUnavailable(
                    _(
                        "the queue has consumers: an application, or another view or operation of this "
                        "console. RabbitMQ delivers each message to only one consumer at a time. Stop the "
                        "application, or wait for the other operation to finish."
                    )
                )
            clock.sleep(0.05)

    def _add_consumer(self) -> None:
        prefetch = max(
            1, min(self._prefetch, MAX_PREFETCH_BYTES // self._constraints.average_size, MAX_PREFETCH)
        )
        self._consumer_tags.append(self._client.consume(self._queue, prefetch))
        self.consumers += 1
        self._prefetch *= 4
        if self.consumers == 1:
            self._wait_for_exclusive_access()  # Another consumer may have started at the same time.
