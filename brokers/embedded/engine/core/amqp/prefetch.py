"""The prefetch limit that all consumers of a channel share (``basic.qos`` with global=True).

Queues track consumers, not channels, so each queue may send up to the consumer's own limit. Deliveries beyond
the channel's limit are returned immediately for other consumers to get. The affected consumers then switch to
explicit credit, which the channel grants round-robin.
"""

from __future__ import annotations

from collections.abc import Sequence
from functools import partial
from sys import maxsize
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from brokers.embedded.engine.core.amqp.consumer import Consumer
    from brokers.embedded.engine.core.client import Delivery


class SharedPrefetch:
    """One channel's shared prefetch limit, with RabbitMQ's semantics.

    ``basic.get`` does not count toward it. No-ack consumers also receive nothing while the limit is reached.
    """

    __slots__ = ("_pending_grants", "limit", "unsettled", "waiting")

    def __init__(self) -> None:
        self.limit = 0
        """The maximum total of unacked messages, or 0 for no limit."""
        self.unsettled = 0
        """The current total of unacked messages."""
        self.waiting: dict[Consumer, bool] = {}
        """Consumers without credit that wait for capacity, in round-robin order.

        The value is True for a starved consumer: its last delivery was returned while only other consumers had
        unacked messages.
        """
        self._pending_grants: dict[Consumer, object] = {}
        """Consumers whose last credit grant the queue has not yet acknowledged.

        Deliveries may still be in flight, and those sent before the grant must be returned too, because older
        messages already were.
        """

    def effective_prefetch(self, consumer: Consumer) -> int:
        """Return the lower of the consumer's own limit and the shared limit, or 0 for none."""
        own = 0 if consumer.no_ack else consumer.own_prefetch
        return min(filter(None, (own, self.limit)), default=0)

    def needs_delivery_check(self, consumer: Consumer) -> bool:
        """Return whether deliveries to ``consumer`` must be checked before they are sent."""
        return not consumer.is_active or (
            consumer.uses_shared_prefetch and (self.limit > 0 or consumer.granted_credit is not None)
        )

    def deliver(self, consumer: Consumer, batch: Sequence[Delivery]) -> None:
        """Send as much of ``batch`` as the limit allows, and return the rest to the queue as unsent."""
        count = min(len(batch), self._capacity_for(consumer))
        if count:
            if consumer.granted_credit is not None:
                consumer.granted_credit -= count
            consumer.send(batch[:count])
        if count < len(batch):
            if consumer.granted_credit != 0:
                self._grant(consumer, 0, is_starved=self.unsettled > 0 and not consumer.unsettled)
            consumer.return_unsent([delivery[0] for delivery in batch[count:]])

    def _capacity_for(self, consumer: Consumer) -> int:
        capacity = max(0, self.limit - self.unsettled) if self.limit else maxsize
        if consumer.granted_credit is not None:
            return min(capacity, consumer.granted_credit)
        if consumer.no_ack:
            return maxsize if capacity else 0
        # Waiting consumers go first. Otherwise, a queue with a local leader would always win the freed
        # capacity.
        return 0 if self.waiting or self._pending_grants else capacity

    def refill(self) -> None:
        """Grant free capacity to waiting consumers, aiming at an equal share of the limit for each."""
        limit = self.limit or maxsize
        while self.waiting:
            capacity = (
                limit
                - self.unsettled
                - sum(consumer.granted_credit or 0 for consumer in self._pending_grants)
            )
            others = len(self.waiting) + len(self._pending_grants) - 1
            fair_share = -(-limit // (others + 1))
            consumer = next(
                (
                    candidate
                    for candidate in self.waiting
                    if not fair_share <= candidate.unsettled < candidate.prefetch
                ),
                None,
            )
            if capacity <= 0 or consumer is None:
                return
            is_starved = self.waiting.pop(consumer)
            demand = min(consumer.prefetch, fair_share) - consumer.unsettled
            # Only a grant reserves capacity. Without one, a starved consumer could lose every freed slot to the
            # consumer that acked, whose queue gets its credit first.
            needs_grant = is_starved or (not consumer.no_ack and (demand > capacity or others > 0))
            if not self.limit or demand <= 0 or not needs_grant:
                self._release(consumer)  # the shared limit no longer constrains it
            else:
                self._grant(consumer, min(demand, capacity))

    def _grant(self, consumer: Consumer, count: int, is_starved: bool = False) -> None:
        """Allow the consumer's queue to send at most ``count`` more messages, regardless of acks."""
        consumer.granted_credit = count
        grant_token = self._pending_grants[consumer] = object()
        on_applied = partial(
            consumer.channel.connection.call_isolated,
            self._on_grant_applied,
            consumer,
            grant_token,
            is_starved,
        )
        consumer.queue.limit(consumer, on_applied)

    def _on_grant_applied(self, consumer: Consumer, grant_token: object, is_starved: bool) -> None:
        if self._pending_grants.get(consumer) is not grant_token:
            return
        del self._pending_grants[consumer]
        if consumer.granted_credit:
            self._release(consumer)  # unused credit means that its queue has no more messages
        else:
            self.waiting[consumer] = is_starved
        self.refill()

    def _release(self, consumer: Consumer) -> None:
        """Switch the consumer from explicit credit back to its prefetch limit."""
        consumer.granted_credit = None
        consumer.needs_delivery_check = self.needs_delivery_check(consumer)
        consumer.queue.limit(consumer)

    def remove(self, consumer: Consumer) -> None:
        """Remove a consumer and redistribute its credit."""
        self.waiting.pop(consumer, None)
        self._pending_grants.pop(consumer, None)
        self.refill()
