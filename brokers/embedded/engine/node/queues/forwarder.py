"""Publishing with confirms from within a node: dead letters, delayed messages, redrives and replays."""

from __future__ import annotations

import logging
import secrets
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass, field
from typing import Final

from brokers.embedded.engine.core.queue.deduplication import FORWARDED_RULE
from brokers.embedded.engine.core.queue.entries import FORWARDED_FLAG
from brokers.embedded.engine.core.queue.forwarding import (
    REPORT_DELAY_MS,
    BlockedTarget,
    Forwarding,
    StoredCopies,
)
from brokers.embedded.engine.core.queue.runners import RunnerTag
from brokers.embedded.engine.core.queue_protocol.expiry_and_limits import NEVER
from brokers.embedded.engine.core.queue_protocol.proxy import QueueProxy
from brokers.embedded.engine.core.queue_protocol.proxy_publishes import VhostBacklog

MAX_IN_FLIGHT_BYTES = 8 << 20
"""Max bytes in flight per forwarder. A virtual host may have ``MAX_WINDOWS_PER_VHOST`` publish windows in total."""
MAX_WINDOWS_PER_VHOST: Final = 3
MESSAGE_OVERHEAD_BYTES: Final = 8 << 10
"""Limits small messages to 1,024 in flight, which is the number that a failover can duplicate."""
TARGET_OVERHEAD_BYTES: Final = 128
MAX_WAITING_BYTES = 8 << 20
"""Limits the positions that wait for one source's blocked targets. Consecutive ones need no memory."""


_log = logging.getLogger(__name__)


@dataclass(slots=True)
class Attempt[Receipt]:
    """A message in flight, and the answers of its target queues."""

    receipt: Receipt
    backlog: VhostBacklog
    size: int
    unanswered: int
    accepted: list[QueueProxy] = field(default_factory=list)
    rejected: list[QueueProxy] = field(default_factory=list)
    deleted: list[QueueProxy] = field(default_factory=list)
    final_rejections: int = 0
    """The number of queues that count as ``accepted`` without having stored the message."""


@dataclass(eq=False, slots=True)
class _TargetSink[Receipt]:
    """Implements ``client.ConfirmSink``: reports which queue has answered."""

    forwarder: Forwarder[Receipt]
    proxy: QueueProxy
    unanswered: int = 0

    def on_acked(self, first: int, last: int) -> None:
        self.forwarder.answer(self, first, last, lambda attempt: attempt.accepted)

    def on_nacked(self, first: int, last: int) -> None:
        # Decided now, because a fence can be lifted before the other queues answer.
        if self.forwarder.is_final(self.proxy):
            for tag in range(first, last + 1):
                self.forwarder.in_flight[tag].final_rejections += 1
            self.on_acked(first, last)
        else:
            self.forwarder.answer(self, first, last, lambda attempt: attempt.rejected)

    def missed(self, first: int, last: int) -> None:
        self.forwarder.answer(self, first, last, lambda attempt: attempt.deleted)

    def on_unavailable(self, first: int, last: int) -> bool:
        # Never a confirm: the source would remove its own copy, which may be durable.
        if not self.forwarder.retries_unavailable(self.proxy):
            return False
        self.missed(first, last)
        return True


class Forwarder[Receipt]:
    """Publishes messages to queues, and reports the outcome of each one exactly once.

    The source of a message identifies it by a *receipt*, such as its position. The source must keep the message
    until ``on_confirmed`` receives that receipt. A failover can then duplicate the message, but cannot lose it.

    Args:
        on_confirmed: Receives the receipts of messages that all their queues have committed.
        on_rejected: Receives those of messages that a queue has rejected. Other queues may have stored them.
        frees_space: True if confirmed messages are removed from a queue. They are then sent during a disk alarm.
    """

    def __init__(
        self,
        on_confirmed: Callable[[list[Receipt]], None],
        on_rejected: Callable[[list[Receipt]], None],
        *,
        frees_space: bool,
    ) -> None:
        self.in_flight: dict[int, Attempt[Receipt]] = {}
        """The messages that are neither confirmed nor rejected, by ascending confirm tag."""
        self.on_rejected_by: Callable[[Sequence[QueueProxy]], None] | None = None
        """Receives the queues that have rejected a message, before ``on_rejected`` receives its receipt."""
        self._on_confirmed = on_confirmed
        self._on_rejected = on_rejected
        self._frees_space = frees_space
        self._sinks: dict[QueueProxy, _TargetSink[Receipt]] = {}
        self._tag = 0
        self.in_flight_bytes = 0

    def has_room(self, backlog: VhostBacklog) -> bool:
        """Return whether the source may read another message for the virtual host of ``backlog``.

        The largest forwarder stops first, so one whose target has stalled leaves room for the others.
        """
        room = MAX_WINDOWS_PER_VHOST * backlog.node.window_bytes - backlog.forwarded_bytes
        return self.in_flight_bytes < min(MAX_IN_FLIGHT_BYTES, room // 2)

    def must_wait(self, proxies: Sequence[QueueProxy]) -> bool:
        """Return whether to postpone forwarding a message, because a target queue exceeds its resource share.

        A message may always move to one durable queue, because it then leaves the same space behind.
        """
        if len(proxies) == 1 and proxies[0].publishes.is_durable and proxies[0].publishes.copier is None:
            return False
        return any(proxy.publishes.restriction for proxy in proxies)

    def forward(
        self,
        receipt: Receipt,
        proxies: Sequence[QueueProxy],
        route: bytes,
        header: bytes,
        body: bytes | memoryview,
        *,
        unique_keys: Sequence[bytes] = (),
        is_copy: bool = False,
        identity: bytes = b"",
        runner: RunnerTag | None = None,
        position: int = 0,
    ) -> None:
        """Publish a message to the queues of ``proxies``. Without any, it is confirmed immediately.

        A queue drops a message whose ``identity`` it has recently stored (``FORWARDED_RULE``).
        For the other keyword arguments, see ``ProxyPublishes.add_unique`` and ``ProxyPublishes.add``.
        """
        if not proxies:
            self._on_confirmed([receipt])
            return
        tag = self._tag = self._tag + 1
        size = len(header) + len(body) + MESSAGE_OVERHEAD_BYTES + TARGET_OVERHEAD_BYTES * (len(proxies) - 1)
        backlog = proxies[0].publishes.backlog
        self.in_flight[tag] = Attempt(receipt, backlog, size, len(proxies))
        self.in_flight_bytes += size
        backlog.forwarded_bytes += size
        for proxy in proxies:
            proxy.publishes.has_internal_messages |= self._frees_space
            proxy.publishes.has_internal_copies |= len(proxies) > 1
            sink = self._sinks.get(proxy) or self._sinks.setdefault(proxy, _TargetSink(self, proxy))
            sink.unanswered += 1
            if runner is not None and proxy.publishes.copier is not None:
                key = b"%d %d" % (runner.runner.operation, position)
                proxy.publishes.add_unique(sink, tag, route, header, body, [key])
            elif keys := unique_keys or self._get_keys(receipt, proxy):
                proxy.publishes.add_unique(sink, tag, route, header, body, keys)
            elif self._needs_stored_overflow(proxy):
                proxy.publishes.add_alone(FORWARDED_FLAG, sink, tag, route, header, body, runner, position)
            else:
                if identity and proxy.publishes.copier is None:
                    proxy.publishes.add_next_key(identity, FORWARDED_RULE)
                proxy.publishes.add(sink, tag, route, header, body, is_copy, runner, position)

    def is_final(self, proxy: QueueProxy) -> bool:
        """Return whether a rejection by the queue of ``proxy`` is final, so that the message is not retried."""
        return False

    def retries_unavailable(self, proxy: QueueProxy) -> bool:
        """Return whether to retry a message later, instead of waiting for the unavailable queue of ``proxy``."""
        return False

    def _needs_stored_overflow(self, proxy: QueueProxy) -> bool:
        """Return whether the queue must store a message that does not fit, until it has dead-lettered it."""
        return False

    def _get_keys(self, receipt: Receipt, proxy: QueueProxy) -> Sequence[bytes]:
        return ()

    def answer(
        self,
        sink: _TargetSink[Receipt],
        first: int,
        last: int,
        select: Callable[[Attempt[Receipt]], list[QueueProxy]],
    ) -> None:
        """Record one queue's answer for the tags ``first`` to ``last`` in the list that ``select`` returns."""
        sink.unanswered -= last - first + 1
        if not sink.unanswered:
            del self._sinks[sink.proxy]
        confirmed: list[Receipt] = []
        rejected: list[Receipt] = []
        for tag in range(first, last + 1):
            attempt = self.in_flight[tag]
            select(attempt).append(sink.proxy)
            attempt.unanswered -= 1
            if not attempt.unanswered:
                del self.in_flight[tag]
                self.in_flight_bytes -= attempt.size
                attempt.backlog.forwarded_bytes -= attempt.size
                if self._finish(attempt):
                    confirmed.append(attempt.receipt)
                    continue
                rejected.append(attempt.receipt)
                if self.on_rejected_by is not None:
                    self.on_rejected_by(attempt.rejected)
        if confirmed:
            self._on_confirmed(confirmed)
        if rejected:
            self._on_rejected(rejected)

    def _finish(self, attempt: Attempt[Receipt]) -> bool:
        """Return whether a message is confirmed. A deleted queue is ignored, unless no other has the message."""
        return bool(attempt.accepted) and not attempt.rejected


class PositionForwarder(Forwarder[int]):
    """Forwards the messages of one queue by position, and records partial results in ``copies``.

    A message that is forwarded again then goes only to the targets that lack it.
    """

    def __init__(
        self,
        copies: StoredCopies | Forwarding,
        on_confirmed: Callable[[list[int]], None],
        on_rejected: Callable[[list[int]], None],
        *,
        frees_space: bool,
    ) -> None:
        super().__init__(on_confirmed, on_rejected, frees_space=frees_space)
        self._copies = copies

    def omit_stored(self, position: int, proxies: Sequence[QueueProxy]) -> list[QueueProxy]:
        """Return the ``proxies`` whose queues have no copy of the message yet."""
        return [proxy for proxy in proxies if not self._copies.has(proxy.group, position)]

    def is_final(self, proxy: QueueProxy) -> bool:
        # An MQTT session queue would produce another dead letter for each retry.
        is_session_queue = proxy.publishes.copier is not None
        return is_session_queue and proxy.settings.dead_letters_rejected_publishes and not proxy.crashed

    def _needs_stored_overflow(self, proxy: QueueProxy) -> bool:
        return proxy.settings.dead_letters_rejected_publishes and proxy.publishes.copier is None

    def _finish(self, attempt: Attempt[int]) -> bool:
        is_confirmed = self._is_complete(attempt)
        if not is_confirmed:
            for proxy in attempt.accepted:
                self._copies.add(proxy.group, attempt.receipt, attempt.receipt + 1)
        return is_confirmed

    def _is_complete(self, attempt: Attempt[int]) -> bool:
        return super()._finish(attempt)


class RetryingForwarder(PositionForwarder):
    """Forwards the messages of one queue leader until each target has stored them once.

    A target that rejects a message gets no others until it accepts one again (see ``BlockedTarget``). The other
    targets are not delayed. The source must pass the positions from ``take_retries`` to ``send`` again.

    Args:
        description: Names the messages in the log.
        clock: Returns the time in milliseconds.
        on_retained: Called after messages were rejected, which changes ``next_retry_at``.
    """

    def __init__(
        self,
        source_group: int,
        description: str,
        forwarding: Forwarding,
        clock: Callable[[], int],
        on_confirmed: Callable[[list[int]], None],
        on_retained: Callable[[], None],
    ) -> None:
        super().__init__(forwarding, on_confirmed, lambda positions: on_retained(), frees_space=True)
        self.retries_when_full = True
        """If false, only a fenced queue is retried, and a full one loses the message."""
        self.on_dropped: Callable[[int], None] = lambda position: None
        """Receives the position of a message that is about to be confirmed although no queue has stored it."""
        self.sending: set[int] = set()
        """The positions of the messages in flight."""
        self._source_group = source_group
        self._description = description
        self._forwarding = forwarding
        self._blocked = forwarding.blocked
        self._clock = clock
        self._retried_group: int | None = None
        """The target queue whose retry ``take_retries`` has yielded but that has not been sent yet."""
        self._key_prefix = secrets.token_bytes(8)

    def send(
        self,
        position: int,
        proxies: Sequence[QueueProxy],
        route: bytes,
        header: bytes,
        body: bytes | memoryview,
        stamp: int,
    ) -> None:
        """Forward a message to ``proxies``, which ``omit_stored`` has returned. It waits for the blocked ones.

        ``stamp`` is a committed time of the message. It distinguishes positions that a rollback has issued again.
        """
        ready = []
        for proxy in proxies:
            if proxy.group in self._blocked and proxy.group != self._retried_group:
                self._blocked[proxy.group].waiting.add(position, position + 1)
            else:
                ready.append(proxy)
        if self._retried_group is not None and any(proxy.group == self._retried_group for proxy in ready):
            self._blocked[self._retried_group].credit -= 1
            self._retried_group = None
        if ready:
            self.sending.add(position)
            identity = f"{self._source_group} {position} {stamp}".encode()
            self.forward(position, ready, route, header, body, identity=identity)
        elif not self._forwarding.is_waiting(position):
            self._report_if_dropped(position)
            self._on_confirmed([position])

    def next_retry_at(self) -> int:
        """Return when ``take_retries`` has a message, or ``NEVER`` if that depends on an answer."""
        return min(
            (target.retry_at for target in self._blocked.values() if self._peek(target) is not None),
            default=NEVER,
        )

    def take_retries(self, can_send: Callable[[], bool]) -> Iterator[int]:
        """Yield the positions to route and send again, while ``can_send()`` is true."""
        for group, target in list(self._blocked.items()):
            while (
                (position := self._peek(target)) is not None
                and self._clock() >= target.retry_at
                and can_send()
            ):
                target.waiting.remove(position, position + 1)
                self._retried_group = group
                yield position
                if (
                    self._retried_group is not None
                ):  # The message is gone, or is no longer routed to this target.
                    self._retried_group = None
                    self._unblock_if_drained(group)
        self._forwarding.is_full = self._forwarding.memory_bytes() > MAX_WAITING_BYTES

    def _peek(self, target: BlockedTarget) -> int | None:
        position = target.find_next(self._clock()) if target.credit > 0 else None
        return None if position in self.sending else position

    def _get_keys(self, receipt: int, proxy: QueueProxy) -> Sequence[bytes]:
        # A full MQTT session queue can store the copies for some recipients and reject the others.
        is_divisible = proxy.publishes.copier is not None and proxy.settings.rejects_publishes
        return [b"%s%d" % (self._key_prefix, receipt)] if is_divisible else ()

    def is_final(self, proxy: QueueProxy) -> bool:
        return super().is_final(proxy) or not (self.retries_when_full or proxy.crashed)

    def retries_unavailable(self, proxy: QueueProxy) -> bool:
        # Waiting would fill the window of all targets. If the buffered copy arrives, its identity drops the retry.
        return not self._needs_stored_overflow(proxy)

    def _is_complete(self, attempt: Attempt[int]) -> bool:
        position = attempt.receipt
        self.sending.remove(position)
        for proxy in attempt.accepted:
            if proxy.group in self._blocked:
                self._blocked[proxy.group].on_accepted()
                self._unblock_if_drained(proxy.group)
        # The retry for a deleted queue routes the message again, and so finds any queue that has replaced it.
        for proxy in attempt.rejected + attempt.deleted:
            self._block(proxy, position)
        is_complete = not self._forwarding.is_waiting(position)
        if is_complete and attempt.final_rejections == len(attempt.accepted):
            self._report_if_dropped(position)
        return is_complete

    def _report_if_dropped(self, position: int) -> None:
        if not self._forwarding.has_any_copy(position):
            self.on_dropped(position)

    def _block(self, proxy: QueueProxy, position: int) -> None:
        target = self._blocked.get(proxy.group) or self._blocked.setdefault(
            proxy.group, BlockedTarget(proxy.name)
        )
        depends_on_message = proxy.settings.max_bytes is not None or proxy.publishes.copier is not None
        target.on_rejected(
            position, self._clock(), may_accept_others=depends_on_message and not proxy.crashed
        )
        if target.delay >= REPORT_DELAY_MS and not target.was_reported:
            target.was_reported = True
            state = "fenced" if proxy.crashed else "unavailable" if proxy.is_unavailable else "full"
            _log.warning(
                "%s wait for queue '%s', which is %s; they are kept and retried until it accepts them",
                self._description,
                proxy.name,
                state,
            )

    def _unblock_if_drained(self, group: int) -> None:
        if not self._blocked[group].waiting and (target := self._blocked.pop(group)).was_reported:
            _log.info("%s no longer wait for queue '%s'", self._description, target.name)
