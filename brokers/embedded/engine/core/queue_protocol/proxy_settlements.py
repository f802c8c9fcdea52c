"""The part of a queue proxy that sends acks, rejections and requeues to the queue's leader."""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Sequence
from typing import TYPE_CHECKING, Final

from brokers.embedded.engine.core.client import ClientConsumer, Outcome
from brokers.embedded.engine.core.queue import entries
from brokers.embedded.engine.core.queue.intervals import to_runs
from brokers.embedded.engine.core.queue.settings import QueueSettings
from brokers.embedded.engine.core.queue_protocol import messages as m
from brokers.embedded.engine.core.queue_protocol.proxy_consumers import consumer_number
from brokers.embedded.engine.core.queue_protocol.stream import OFFSET_ARGUMENT

if TYPE_CHECKING:
    from brokers.embedded.engine.core.queue_protocol.proxy import QueueProxy

MAX_DELAYED_ACKS = 128
"""Maximum number of one consumer's acks that wait for ``ProxySettlements.release_acks``."""

_ACK: Final = Outcome.ACK
_NACK: Final = Outcome.NACK


class ProxySettlements:
    """Collects the settlements of a node's consumers of one queue, and retains them until they are committed."""

    def __init__(self, proxy: QueueProxy, schedule_acks: Callable[[QueueProxy], None]) -> None:
        self._proxy = proxy
        self._schedule_acks = schedule_acks
        self.precedes_publishes = False
        """True if acks and rejects are sent to the leader before publishes.

        Set if a deduplication key may be reused once its message is settled.
        """
        self.delays_acks = False
        """True if acks may be collected for a few milliseconds while their consumer has enough credit left.

        The leader then processes one message instead of one for each ack.
        """
        self._needs_exact_credit = False
        self.has_scheduled_acks = False
        self.pending: dict[tuple[int, Outcome], list[int]] = {}
        """The positions that have not been sent yet, by consumer number and outcome."""
        self.is_due = False
        """True if ``pending`` must be sent with the next flush."""
        self._report_number = 0
        self.unconfirmed: deque[m.Settle | m.CommitSettled] = deque()
        self._waiters: dict[int, Callable[[bool], None]] = {}
        """The callbacks of ``commit``, by the number of their ``CommitSettled``."""

    def configure(self, settings: QueueSettings) -> None:
        """Apply the queue's settings."""
        self.precedes_publishes = settings.deduplication is not None
        self.delays_acks = settings.is_independent_of_acks and not self._needs_exact_credit

    def stop_delaying_acks(self) -> None:
        """Send all acks at once from now on.

        A delayed ack hides credit from the leader. It would then expire a message with a TTL of 0, or assign
        it to a consumer with a lower priority, although the acking consumer has room for it.
        """
        self._needs_exact_credit = True
        self.delays_acks = False
        self._flush_soon()

    def settle(self, consumer: ClientConsumer, positions: Sequence[int], outcome: Outcome) -> None:
        number = consumer_number(consumer)
        self._proxy.consumers.record_settlement(number, positions, outcome)
        if OFFSET_ARGUMENT in consumer.arguments:
            self._proxy.consumers.credit_reader(number, len(positions))
            return
        if outcome is _NACK and not self._proxy.settings.has_unlimited_nacks:
            outcome = Outcome.REQUEUE
        key = (number, outcome)
        pending = self.pending.setdefault(key, [])
        pending += positions
        if not (outcome is _ACK and self.delays_acks and _can_acks_wait(consumer, len(pending))):
            self._flush_soon()
        elif not self.has_scheduled_acks:
            self.has_scheduled_acks = True
            self._schedule_acks(self._proxy)

    def commit(self, done: Callable[[bool], None]) -> None:
        """Call ``done`` once all earlier settlements are committed. See ``client.Queue.commit_settlements``."""
        if self._proxy.crashed or self._proxy.is_deleted:
            done(self._proxy.is_deleted)
            return
        self._proxy.send_buffered()
        self._report_number += 1
        message = m.CommitSettled(self._proxy.group, self._report_number)
        self.unconfirmed.append(message)
        self._waiters[message.number] = done
        if self._proxy.is_unavailable:
            self._proxy.schedule_flush()
        self._proxy.send_to_leader(message)

    def release_acks(self) -> None:
        """Send the delayed acks with the next ``flush``."""
        self.has_scheduled_acks = False
        self._flush_soon()

    def _flush_soon(self) -> None:
        if self.pending:
            self.is_due = True
            if not self._proxy.is_flush_scheduled:  # This saves a call for each ack.
                self._proxy.schedule_flush()

    def reconsider_delayed_acks(self, consumer: ClientConsumer, number: int) -> None:
        """Send a consumer's delayed acks if a delivery has used up too much of its credit."""
        delayed = self.pending.get((number, _ACK))
        if delayed and not _can_acks_wait(consumer, len(delayed)):
            self._flush_soon()

    def send_pending(self) -> None:
        settling, self.pending = self.pending, {}
        self.is_due = False
        consumers = self._proxy.consumers
        for (number, outcome), positions in settling.items():
            settled = _sorted_runs(positions)
            for start in range(0, len(settled), m.MAX_RUNS):
                self._report_number += 1
                part = settled[start : start + m.MAX_RUNS]
                message = m.Settle(self._proxy.group, self._report_number, number, outcome, part)
                # Requeues need no resending: the next leader requeues every message that is not reported as
                # held.
                if outcome in (Outcome.ACK, Outcome.REJECT):
                    self.unconfirmed.append(message)
                self._proxy.send_to_leader(message)
            proxied = consumers.by_number.get(number)
            if proxied is not None and proxied.holder and not proxied.consumer.unsettled:
                consumers.forget(number)

    def requeue_undelivered(self, message: m.Deliver | m.GetResponse) -> None:
        """Requeue deliveries that were in transit when their consumer left or their get timed out."""
        self._report_number += 1
        unsent_runs = [(first, first + len(ends)) for first, _, ends, _ in message.pieces]
        self._proxy.send_to_leader(
            m.Settle(self._proxy.group, self._report_number, message.consumer, Outcome.UNSENT, unsent_runs)
        )

    def resend(self, leader: int) -> None:
        """Send all uncommitted settlements to a new leader."""
        for settlement in self.unconfirmed:
            self._proxy.send(leader, settlement)

    def on_settled_to(self, node: int, message: m.SettledTo) -> None:
        waiting = self.unconfirmed
        while waiting and waiting[0].number <= message.number:
            number = waiting.popleft().number
            if number in self._waiters:
                self._waiters.pop(number)(True)

    def complete_commits(self, *, is_successful: bool) -> None:
        """Complete the pending ``commit`` calls without the leader."""
        waiters, self._waiters = self._waiters, {}
        for on_settled in waiters.values():
            on_settled(is_successful)


def _can_acks_wait(consumer: ClientConsumer, count: int) -> bool:
    """Return whether ``count`` acks can be delayed for batching without affecting deliveries to ``consumer``."""
    # With arguments such as a priority, the exact credit decides which consumer gets a message.
    if consumer.granted_credit is not None or consumer.is_get_holder or consumer.arguments:
        return False
    return count < MAX_DELAYED_ACKS and (
        not consumer.prefetch or 2 * (consumer.unsettled + count) <= consumer.prefetch
    )


def _sorted_runs(positions: list[int]) -> list[entries.Run]:
    """Return the ranges of ``positions``, which is sorted in place."""
    positions.sort()
    if positions and positions[-1] - positions[0] + 1 == len(positions) == len(set(positions)):
        return [(positions[0], positions[-1] + 1)]
    return to_runs(positions)
