"""Publishes the dead letters of the queues that this node leads to their dead-letter exchanges.

Dead letters are published like the messages of a client. The source queue removes a message only when all target
queues have committed its dead letter, so a failover can duplicate those in flight but cannot lose them. A dead
letter that exceeds the limit on routing work stays in its queue and is retried.
"""

from __future__ import annotations

import logging
from collections.abc import Callable, Sequence
from time import monotonic

from brokers.embedded.engine.core.amqp.errors import WorkLimitExceeded
from brokers.embedded.engine.core.messages.dead_lettering import (
    REASONS,
    DeadLetter,
    build_dead_letter,
    is_cycle,
)
from brokers.embedded.engine.core.metadata.state_machine import Metadata
from brokers.embedded.engine.core.metadata.topology import DELAY_QUEUE, DELETED_NAME, QueueInfo
from brokers.embedded.engine.core.pacing import STEP_S
from brokers.embedded.engine.core.queue.deduplication import exempt
from brokers.embedded.engine.core.queue.journal import DEAD_LETTER_DROPPED_FORMAT, MessageEvent
from brokers.embedded.engine.core.queue.settings import QueueSettings
from brokers.embedded.engine.core.queue_protocol.expiry_and_limits import (
    MAX_UNROUTABLE_DELAY_MS,
    PendingDeadLetter,
)
from brokers.embedded.engine.core.queue_protocol.leader import QueueLeader
from brokers.embedded.engine.core.queue_protocol.proxy import QueueProxy
from brokers.embedded.engine.core.queue_protocol.proxy_publishes import VhostBacklog
from brokers.embedded.engine.core.recent import RecentDict
from brokers.embedded.engine.core.routing.consistent_hash import lazy_headers
from brokers.embedded.engine.core.routing.router import route
from brokers.embedded.engine.node.pacing import OVER_BUDGET_RETRY_MS, OverBudgetBackoff
from brokers.embedded.engine.node.queues.fences import QueueFaultGuard
from brokers.embedded.engine.node.queues.forwarder import Forwarder, RetryingForwarder
from brokers.embedded.engine.node.queues.taps import ExchangeTaps

RETRY_DELAY_MS = 1_000
ROOM_POLL_INTERVAL_MS = 50

_log = logging.getLogger(__name__)


class DeadLettering:
    """Publishes the dead letters of all queues that this node leads. ``mark(leader)`` schedules a leader to run."""

    def __init__(
        self,
        metadata: Metadata,
        proxy: Callable[[QueueInfo], QueueProxy],
        mark: Callable[[QueueLeader], None],
        guard: Callable[[int], QueueFaultGuard],
        taps: ExchangeTaps,
        clock: Callable[[], int],
    ) -> None:
        self._clock = clock
        self._metadata = metadata
        self._taps = taps
        self._proxy = proxy
        self._mark = mark
        self._guard = guard
        self._publishers: dict[int, DeadLetterPublisher] = {}
        self._reported_cycles = RecentDict[tuple[int, str], None]()
        self._backoff = OverBudgetBackoff()

    def send(self, leader: QueueLeader, backlog: VhostBacklog) -> None:
        """Publish the leader's pending dead letters for up to ``STEP_S``."""
        info = self._metadata.state.by_group.get(leader.group)
        if info is None:
            return
        publisher = self._publishers.get(leader.group)
        if publisher is None or publisher.leader is not leader:
            publisher = DeadLetterPublisher(info, leader, self._mark, self._guard, self._clock)
            self._publishers[leader.group] = publisher
            leader.limits.get_topology_generation = lambda: self._metadata.generation
        limits = leader.limits
        forwarder = publisher.forwarder
        deadline = monotonic() + STEP_S
        forwarder.retries_when_full = limits.settings.keeps_unroutable

        def can_send() -> bool:
            if not forwarder.has_room(backlog):
                limits.wait_for_forwarder(ROOM_POLL_INTERVAL_MS)
            return limits.can_send_dead_letters and monotonic() < deadline

        for position in forwarder.take_retries(can_send):
            if (retry := limits.read_dead_letter(position)) is not None:
                self._publish(publisher, info, limits.settings, retry, is_retry=True)
        can_send()
        for message in limits.take_dead_letters():
            self._publish(publisher, info, limits.settings, message, is_retry=False)
            can_send()
            if monotonic() >= deadline:
                break
        limits.retry_forwarding(forwarder.next_retry_at())

    def forget(self, group: int) -> None:
        """Drop the state of a deleted queue."""
        self._publishers.pop(group, None)

    def _publish(
        self,
        publisher: DeadLetterPublisher,
        info: QueueInfo,
        settings: QueueSettings,
        message: PendingDeadLetter,
        *,
        is_retry: bool,
    ) -> None:
        dead_letter = build_dead_letter(
            message.route,
            message.header,
            queue=str(info.arguments[DELETED_NAME]) if info.is_deleted else info.name,
            reason=REASONS[message.outcome],
            seconds=message.stamp // 1000,
            exchange=settings.dead_letter_exchange or "",
            key=settings.dead_letter_key,
        )
        origin = None if message.position is None else (info.group, message.position)
        try:
            queues = self._find_queues(info.vhost, settings.dead_letter_exchange or "", dead_letter, origin)
        except WorkLimitExceeded as error:
            self._retain_for_retry(publisher, message, error)
            return
        # The internal queue of a delayed exchange has the exchange's name, which a real queue may share.
        targets = [
            queue
            for queue in queues
            if queue.type == DELAY_QUEUE or not is_cycle(queue.name, dead_letter.deaths)
        ]
        position = message.position
        proxies = [self._proxy(queue) for queue in targets]
        if position is not None:
            proxies = publisher.forwarder.omit_stored(position, proxies)
        if publisher.forwarder.must_wait(proxies):
            # A publish that the queue has rejected is not stored, and its publisher has received a nack.
            publisher.leader.limits.wait_for_forwarder(RETRY_DELAY_MS, position)
            return
        is_observed = info.vhost in self._taps.by_vhost and not is_retry
        if is_observed and (vhost := self._metadata.state.vhosts.get(info.vhost)):
            self._taps.observe(
                vhost, dead_letter.route, dead_letter.header, message.body, dead_letter.keys[1:]
            )
        if len(targets) < len(queues):
            self._report_cycle(info, dead_letter)
        # An unroutable dead letter is owed to no queue, so it does not outlive its own.
        keeps_unroutable = settings.keeps_unroutable and not publisher.leader.state.closed
        if not targets and (position is None or queues or not keeps_unroutable):
            publisher.leader.limits.count_discards("no_route", 1)
        header = exempt(dead_letter.header)
        if position is None:
            publisher.unstored.forward(None, proxies, dead_letter.route, header, message.body)
        elif queues or not keeps_unroutable:
            publisher.forwarder.send(
                position, proxies, dead_letter.route, header, message.body, message.stamp
            )
        else:
            publisher.report_once("no queue is bound to its dead-letter exchange with the routing key")
            delay = min(max(RETRY_DELAY_MS, (self._clock() - message.stamp) // 2), MAX_UNROUTABLE_DELAY_MS)
            publisher.leader.limits.defer_dead_letter(position, delay, is_unroutable=True)

    def _retain_for_retry(
        self,
        publisher: DeadLetterPublisher,
        message: PendingDeadLetter,
        error: WorkLimitExceeded,
    ) -> None:
        """Keep a dead letter that exceeded the routing work limit, and retry it later.

        The queue's dead-letter strategy does not matter, because the message may be routable.
        """
        publisher.report_once(error.text)
        if message.position is None:
            return  # The queue rejected this publish, and its publisher has received a nack.
        limits = publisher.leader.limits
        limits.defer_dead_letter(message.position, OVER_BUDGET_RETRY_MS)
        limits.pause_dead_letters(self._backoff.reserve)
        self._mark(publisher.leader)

    def _find_queues(
        self, vhost: str, exchange: str, dead_letter: DeadLetter, origin: tuple[int, int] | None
    ) -> tuple[QueueInfo, ...]:
        virtual_host = self._metadata.state.vhosts.get(vhost)
        if virtual_host is None or (exchange and exchange not in virtual_host.exchanges):
            return ()
        return route(
            virtual_host,
            exchange,
            dead_letter.keys[0],
            lazy_headers(dead_letter.header),
            dead_letter.keys[1:],
            origin=origin,
        )

    def _report_cycle(self, info: QueueInfo, dead_letter: DeadLetter) -> None:
        cycle = (info.group, dead_letter.deaths[0][1])
        if cycle not in self._reported_cycles:
            self._reported_cycles[cycle] = None
            path = " from ".join(f"'{queue}' ({reason})" for queue, reason in dead_letter.deaths[:10])
            _log.warning(
                "dropping dead letters in vhost %s because of a dead-letter cycle: %s", info.vhost, path
            )


class DeadLetterPublisher:
    """Settles or retries the messages of one queue leader, according to the outcome of their dead letters."""

    def __init__(
        self,
        info: QueueInfo,
        leader: QueueLeader,
        mark: Callable[[QueueLeader], None],
        guard: Callable[[int], QueueFaultGuard],
        clock: Callable[[], int],
    ) -> None:
        self.leader = leader
        self._queue = f"queue '{info.name}' in vhost '{info.vhost}'"
        self.forwarder = RetryingForwarder(
            info.group,
            f"the dead letters of {self._queue}",
            leader.limits.forwarding,
            clock,
            self._on_answered,
            self._on_answered,
        )
        self.forwarder.on_dropped = self._record_dropped
        self.unstored = Forwarder[None](lambda _: None, lambda _: None, frees_space=True)
        """Forwards the dead letters of rejected publishes. The queue does not store them, so there is no retry."""
        self._reported_reasons = RecentDict[str, None]()
        self._mark = mark
        self._guard = guard

    def report_once(self, reason: str) -> None:
        if reason not in self._reported_reasons:
            self._reported_reasons[reason] = None
            _log.warning(
                "cannot route a dead letter of %s; stored messages stay in the queue: %s", self._queue, reason
            )

    def _record_dropped(self, position: int) -> None:
        if self.leader.publishes.cluster_format() >= DEAD_LETTER_DROPPED_FORMAT:
            self.leader.recorder.record_run(MessageEvent.DEAD_LETTER_DROPPED, None, position, position + 1)

    def _on_answered(self, confirmed: Sequence[int] = ()) -> None:
        """Settle the messages whose dead letters are committed or have no target, and continue with others."""
        with self._guard(self.leader.group):
            self.leader.limits.on_dead_lettered(confirmed)
            if self.leader.limits.forwarding.blocked:
                self.leader.limits.retry_forwarding(self.forwarder.next_retry_at())
        self._mark(self.leader)
