"""The queue leader's view of its consumers, and round-robin selection of the next one."""

from __future__ import annotations

from bisect import bisect_left, insort
from collections import OrderedDict
from collections.abc import Callable, Iterable, Iterator
from dataclasses import dataclass, field
from itertools import chain, islice
from typing import Final

from brokers.embedded.engine.core.queue.intervals import IntervalSet

ConsumerKey = tuple[int, int]
"""(node ID, consumer number local to that node)."""

WINDOW_BYTES: Final = 8 << 20
"""Maximum bytes in flight to one consumer, regardless of prefetch. One dispatch round may overshoot it."""


@dataclass(slots=True, eq=False)
class ConsumerState:
    """A consumer as the queue leader sees it.

    ``credit`` is the number of messages it may still be sent (see ``Dispatcher.grant``).
    """

    key: ConsumerKey
    credit: int
    no_ack: bool = False
    exclusive: bool = False
    priority: int = 0
    has_socket_credit: bool = False
    """True if credit is replenished as the socket drains, instead of by acknowledgments."""
    is_stopped: bool = False
    """True if the consumer only holds unacked messages and gets no more, as after basic.get or basic.cancel."""
    is_suspended: bool = False
    """True until its node has reported again. It gets no messages, but keeps its own and its place in line."""
    order: int = 0
    """Sort key that gives the order in which consumers subscribed."""
    identity: bytes = b""
    address: bytes = b""
    """The name of the only recipient whose messages the consumer gets (see ``RecipientIndex``), or empty."""
    includes_scheduled: bool = False
    """True if the consumer also gets the scheduled messages, unchanged, while no message is ready."""
    receiver: tuple[int, bytes] = field(init=False)
    """The consumer's node ID and encoded identity, as recorded for message traces."""
    byte_credit: int = WINDOW_BYTES
    """Bytes that the consumer may still be sent. Replenished as its socket drains."""
    unsettled: IntervalSet = field(default_factory=IntervalSet)
    """Positions of the messages that the client has not acknowledged. Some may have left the queue since."""
    previously_held: IntervalSet = field(default_factory=IntervalSet)
    """Positions of messages that were unacked before the consumer's node reconnected and were not reported since.
    """
    stale_unacked: int = 0
    """The number of messages that the client still holds although the queue has redelivered or removed them.

    They count against the prefetch limit until the client settles them.
    """
    effective_credit: int = 0
    """The consumer's contribution to ``Consumers.total_credit``."""

    def __post_init__(self) -> None:
        self.receiver = (self.key[0], self.identity)


class Consumers:
    """Selects among consumers with credit: highest priority first, round-robin within a priority."""

    def __init__(self) -> None:
        self.is_single_active = False
        """Single active consumer mode: only the earliest consumer receives messages."""
        self.preempts_by_priority = False
        """True if a higher-priority consumer takes over once the active one has no unacked messages."""
        self._last_served: ConsumerState | None = None
        self._resumed: dict[ConsumerState, None] = {}
        """Consumers that hold messages from an earlier leader."""
        self._first: ConsumerState | None = None
        self.exclusive_count = 0
        """The number of exclusive consumers."""
        self._members: OrderedDict[ConsumerState, None] = OrderedDict()
        self.including_scheduled: dict[ConsumerState, None] = {}
        """The consumers with ``includes_scheduled``."""
        self._is_sorted = True
        self._eligible: dict[int, OrderedDict[ConsumerState, None]] = {}
        """Consumers with credit, by priority, in round-robin order."""
        self._priorities: list[int] = []
        """The keys of ``_eligible`` in ascending order."""
        self._total_credit = 0
        self.can_send_to: Callable[[int], bool] = lambda node: True
        """Return whether more deliveries may be sent to a node now."""
        self._throttled: dict[ConsumerState, None] = {}
        """Consumers on nodes under back pressure. They receive nothing until ``resume`` is called."""

    def __bool__(self) -> bool:
        return bool(self._members)

    def __len__(self) -> int:
        return len(self._members)

    def __iter__(self) -> Iterator[ConsumerState]:
        return iter(self._members)

    @property
    def has_served(self) -> bool:
        """True if this leader has delivered a message to any consumer."""
        return self._last_served is not None

    def record_resumed(self, consumer: ConsumerState) -> None:
        """Record that a consumer holds messages from an earlier leader, and may have been the active one."""
        if self.is_single_active and consumer in self._members:
            self._resumed[consumer] = None

    def add(self, consumer: ConsumerState) -> None:
        if self._members and consumer.order < next(reversed(self._members)).order:
            self._is_sorted = False
        self._members[consumer] = None
        if consumer.includes_scheduled:
            self.including_scheduled[consumer] = None
        self._first = None
        if consumer.exclusive:
            self.exclusive_count += 1
        self.update_credit(consumer)

    def remove(self, consumer: ConsumerState) -> None:
        """Stop selecting a consumer."""
        if consumer in self._members:
            del self._members[consumer]
            self._resumed.pop(consumer, None)
            self.including_scheduled.pop(consumer, None)
            self._first = None
            if consumer.exclusive:
                self.exclusive_count -= 1
            self._set_effective_credit(consumer, 0)

    def update_credit(self, consumer: ConsumerState) -> None:
        """Update the consumer's eligibility after its message or byte credit has changed."""
        if consumer in self._members:
            can_receive = consumer.credit > 0 and consumer.byte_credit > 0 and not consumer.is_suspended
            credit = consumer.credit if can_receive else 0
            if credit != consumer.effective_credit:
                self._set_effective_credit(consumer, credit)

    def _set_effective_credit(self, consumer: ConsumerState, effective_credit: int) -> None:
        if effective_credit and not consumer.effective_credit:
            if consumer.priority not in self._eligible:
                self._eligible[consumer.priority] = OrderedDict()
                insort(self._priorities, consumer.priority)
            self._eligible[consumer.priority][consumer] = None
        elif consumer.effective_credit and not effective_credit:
            del self._eligible[consumer.priority][consumer]
            if not self._eligible[consumer.priority]:
                del self._eligible[consumer.priority]
                del self._priorities[bisect_left(self._priorities, consumer.priority)]
        self._total_credit += effective_credit - consumer.effective_credit
        consumer.effective_credit = effective_credit

    @property
    def active(self) -> ConsumerState | None:
        """The single active consumer.

        A consumer that is to be replaced stays active, and receives nothing, until it has settled its messages.
        """
        first = self.first
        for consumer in (self._last_served, *self._resumed):
            if (
                consumer is not None
                and consumer is not first
                and consumer.unsettled
                and consumer in self._members
            ):
                return consumer
        return first

    @property
    def first(self) -> ConsumerState | None:
        """The earliest consumer, restricted to the highest priority if ``preempts_by_priority`` is set."""
        if not self._is_sorted:
            self._members = OrderedDict.fromkeys(sorted(self._members, key=lambda consumer: consumer.order))
            self._is_sorted = True
        if self._first is None and self._members:
            members = iter(self._members)
            self._first = (
                max(members, key=lambda consumer: consumer.priority)
                if self.preempts_by_priority
                else next(members)
            )
        return self._first

    @property
    def total_credit(self) -> int:
        """The number of messages that the consumers can accept now."""
        if self.is_single_active:
            candidate = self.next()
            return candidate[0].effective_credit if candidate is not None else 0
        return self._total_credit

    def credit_for(self, count: int, size: int) -> int:
        """Return how many of ``count`` messages, ``size`` bytes in total, the consumers are certain to accept."""
        if self.is_single_active:
            candidate = self.next()
            eligible: Iterable[ConsumerState] = () if candidate is None else candidate[:1]
        else:
            eligible = chain.from_iterable(self._eligible.values())
        credit = 0
        for consumer in islice(eligible, count):
            if consumer.byte_credit >= size and self.can_send_to(consumer.key[0]):
                credit += consumer.effective_credit
                if credit >= count:
                    return count
        return credit

    def has_credit_at(self, min_priority: int) -> bool:
        """Return whether the next message would go to a consumer with at least ``min_priority``."""
        if self.is_single_active:
            candidate = self.next()
            return candidate is not None and candidate[0].priority >= min_priority
        return bool(self._priorities) and self._priorities[-1] >= min_priority

    def next(self) -> tuple[ConsumerState, int] | None:
        """Return the next consumer and the number of eligible consumers with its priority, or None."""
        if self.is_single_active:
            first = self.first
            is_eligible = (
                first is not None
                and first.effective_credit
                and first is self.active
                and self.can_send_to(first.key[0])
            )
            return (first, 1) if first is not None and is_eligible else None
        while self._priorities:
            eligible = self._eligible[self._priorities[-1]]
            consumer = next(iter(eligible))
            if self.can_send_to(consumer.key[0]):
                return consumer, len(eligible)
            self._throttle(consumer)
        return None

    def next_for_scheduled(self) -> ConsumerState | None:
        """Return a consumer that can take a scheduled message now, or None."""
        for consumer in self.including_scheduled:
            is_active = not self.is_single_active or consumer is self.first is self.active
            if consumer.effective_credit and is_active:
                if self.can_send_to(consumer.key[0]):
                    return consumer
                self._throttle(consumer)
        return None

    def _throttle(self, consumer: ConsumerState) -> None:
        self._throttled[consumer] = None
        self._set_effective_credit(consumer, 0)

    def resume(self) -> None:
        """Make throttled consumers eligible again after back pressure has eased."""
        throttled, self._throttled = self._throttled, {}
        for consumer in throttled:
            self.update_credit(consumer)

    def record_served(self, consumer: ConsumerState) -> None:
        """Move a consumer to the end of the rotation. Its credit must already be deducted."""
        self._last_served = consumer
        self.update_credit(consumer)
        if consumer.effective_credit:
            self._eligible[consumer.priority].move_to_end(consumer)
