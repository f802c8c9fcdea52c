"""Publishes the dead letters of the queues that this node leads to their dead-letter exchanges.

Dead letters are published like the messages of a client. The source queue removes a message only when all target
queues have committed its dead letter, so a failover can duplicate dead letters but cannot lose them. A dead
letter that exceeds the limit on routing work stays in its queue and is retried.
"""

from __future__ import annotations

import logging
from collections.abc import Callable
from time import monotonic

from brokers.embedded.engine.core.amqp.errors import WorkLimitExceeded
from brokers.embedded.engine.core.messages.dead_lettering import (
    REASONS,
    DeadLetter,
    build_dead_letter,
    is_cycle,
)
from brokers.embedded.engine.core.metadata.state_machine import Metadata
from brokers.embedded.engine.core.metadata.topology import DELAY_QUEUE, QueueInfo
from brokers.embedded.engine.core.pacing import STEP_S
from brokers.embedded.engine.core.queue.settings import QueueSettings
from brokers.embedded.engine.core.routing.consistent_hash import lazy_headers
from brokers.embedded.engine.core.routing.router import route
from brokers.embedded.engine.core.session.expiry_and_limits import PendingDeadLetter
from brokers.embedded.engine.core.session.leader import QueueLeader
from brokers.embedded.engine.core.session.link import QueueLink
from brokers.embedded.engine.core.session.link_publishes import VhostBacklog
from brokers.embedded.engine.node.pacing import OVER_BUDGET_RETRY_MS, OverBudgetBackoff
from brokers.embedded.engine.node.queues.fences import QueueFaultGuard
from brokers.embedded.engine.node.queues.forwarder import Forwarder
from brokers.embedded.engine.node.queues.taps import ExchangeTaps

RETRY_DELAY_MS = 1_000
"""Delay before a rejected or unroutable dead letter is retried, if the queue's strategy requires a retry."""
ROOM_POLL_INTERVAL_MS = 50

_log = logging.getLogger(__name__)


class DeadLettering:
    """Publishes the dead letters of all queues that this node leads. ``mark(leader)`` schedules a leader to run."""

    def __init__(
        self,
        metadata: Metadata,
        link: Callable[[QueueInfo], QueueLink],
        mark: Callable[[QueueLeader], None],
        guard: Callable[[int], QueueFaultGuard],
        taps: ExchangeTaps,
    ) -> None:
        self._metadata = metadata
        self._taps = taps
        self._link = link
        self._mark = mark
        self._guard = guard
        self._publishers: dict[int, DeadLetterPublisher] = {}
        self._reported_cycles: set[tuple[int, str]] = set()
        self._backoff = OverBudgetBackoff()

    def send(self, leader: QueueLeader, backlog: VhostBacklog) -> None:
        """Publish the leader's pending dead letters for up to ``STEP_S``."""
        info = self._metadata.state.by_group.get(leader.group)
        if info is None:
            return
        publisher = self._publishers.get(leader.group)
        if publisher is None or publisher.leader is not leader:
            publisher = self._publishers[leader.group] = DeadLetterPublisher(leader, self._mark, self._guard)
        deadline = monotonic() + STEP_S
        publisher.wait_for_room(backlog)
        for message in leader.limits.take_dead_letters():
            self._publish(publisher, info, leader.limits.settings, message)
            publisher.wait_for_room(backlog)
            if monotonic() >= deadline:
                break

    def forget(self, group: int) -> None:
        """Drop the state of a deleted queue."""
        self._publishers.pop(group, None)

    def _publish(
        self,
        publisher: DeadLetterPublisher,
        info: QueueInfo,
        settings: QueueSettings,
        message: PendingDeadLetter,
    ) -> None:
        dead_letter = build_dead_letter(
            message.route,
            message.header,
            queue=info.name,
            reason=REASONS[message.outcome],
            seconds=message.stamp // 1000,
            exchange=settings.dead_letter_exchange or "",
            key=settings.dead_letter_key,
        )
        try:
            queues = self._find_queues(info.vhost, settings.dead_letter_exchange or "", dead_letter)
        except WorkLimitExceeded as error:
            self._retain(publisher, info, message, error)
            return
        # The internal queue of a delayed exchange has the exchange's name, which a real queue may share.
        targets = [
            queue
            for queue in queues
            if queue.type == DELAY_QUEUE or not is_cycle(queue.name, dead_letter.deaths)
        ]
        links = [self._link(queue) for queue in targets]
        if publisher.forwarder.must_wait(links):
            # A publish that the queue has rejected is not stored, and its publisher has received a nack.
            publisher.leader.limits.wait_for_forwarder(RETRY_DELAY_MS, message.position)
            return
        if info.vhost in self._taps.by_vhost and (vhost := self._metadata.state.vhosts.get(info.vhost)):
            self._taps.observe(
                vhost, dead_letter.route, dead_letter.header, message.body, dead_letter.keys[1:]
            )
        if len(targets) < len(queues):
            self._report_cycle(info, dead_letter)
        publisher.retries_rejected = settings.keeps_unroutable
        if not queues:
            publisher.on_rejected([message.position])
            return
        publisher.links.update(links)
        publisher.forwarder.forward(
            message.position, links, dead_letter.route, dead_letter.header, message.body
        )

    def _retain(
        self,
        publisher: DeadLetterPublisher,
        info: QueueInfo,
        message: PendingDeadLetter,
        error: WorkLimitExceeded,
    ) -> None:
        """Keep a dead letter that exceeded the routing work limit, and retry it later.

        The queue's dead-letter strategy does not matter, because the message may be routable.
        """
        if not publisher.has_reported_work_limit:
            publisher.has_reported_work_limit = True
            _log.warning(
                "cannot route a dead letter of queue '%s' in vhost '%s'; stored messages stay in the queue: %s",
                *(info.name, info.vhost, error.text),
            )
        if message.position is None:
            return  # The queue rejected this publish, and its publisher has received a nack.
        limits = publisher.leader.limits
        limits.defer_dead_letters([message.position], OVER_BUDGET_RETRY_MS)
        limits.pause_dead_letters(self._backoff.reserve)
        self._mark(publisher.leader)

    def _find_queues(self, vhost: str, exchange: str, dead_letter: DeadLetter) -> tuple[QueueInfo, ...]:
        virtual_host = self._metadata.state.vhosts.get(vhost)
        if virtual_host is None or (exchange and exchange not in virtual_host.exchanges):
            return ()
        return route(
            virtual_host,
            exchange,
            dead_letter.keys[0],
            lazy_headers(dead_letter.header),
            dead_letter.keys[1:],
        )

    def _report_cycle(self, info: QueueInfo, dead_letter: DeadLetter) -> None:
        cycle = (info.group, dead_letter.deaths[0][1])
        if cycle not in self._reported_cycles:
            self._reported_cycles.add(cycle)
            path = " from ".join(f"'{queue}' ({reason})" for queue, reason in dead_letter.deaths[:10])
            _log.warning(
                "dropping dead letters in vhost %s because of a dead-letter cycle: %s", info.vhost, path
            )


class DeadLetterPublisher:
    """Settles or retries the messages of one queue leader, according to the outcome of their dead letters.

    A position of None stands for a publish that the queue rejected, and therefore does not store.
    """

    def __init__(
        self,
        leader: QueueLeader,
        mark: Callable[[QueueLeader], None],
        guard: Callable[[int], QueueFaultGuard],
    ) -> None:
        self.leader = leader
        self.retries_rejected = False
        """Whether dead letters that a target queue rejects are retried instead of dropped."""
        self.links: set[QueueLink] = set()
        """The links that dead letters were sent to.

        A crashed queue may recover, so its rejections are always retried.
        """
        self.has_reported_work_limit = False
        self.forwarder = Forwarder(self.on_confirmed, self.on_rejected, frees_space=True)
        self._mark = mark
        self._guard = guard

    def wait_for_room(self, backlog: VhostBacklog) -> None:
        if not self.forwarder.has_room(backlog):
            self.leader.limits.wait_for_forwarder(ROOM_POLL_INTERVAL_MS)

    def on_confirmed(self, positions: list[int | None]) -> None:
        """Settle the messages whose dead letters are committed or have no target."""
        with self._guard(self.leader.group):
            self.leader.limits.on_dead_lettered(_stored_positions(positions))
        self._mark(self.leader)

    def on_rejected(self, positions: list[int | None]) -> None:
        """Retry or drop the dead letters that are unroutable, or that a target queue rejected."""
        if not self.retries_rejected and not any(link.crashed for link in self.links):
            self.on_confirmed(positions)
            return
        with self._guard(self.leader.group):
            self.leader.limits.defer_dead_letters(_stored_positions(positions), RETRY_DELAY_MS)
        self._mark(self.leader)


def _stored_positions(positions: list[int | None]) -> list[int]:
    return [position for position in positions if position is not None]
