"""Lets a shovel or federation link retry rejected publishes without reordering or multiplying them.

A client asks for this with a client property. After a queue has rejected one of a channel's publishes, all later
ones are rejected too, until the client repeats ``confirm.select``. The client then publishes them again, in order,
and each goes only to the queues that have not stored it.

See docs/design/protocols.md#shovels-and-federation.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from sys import getsizeof
from typing import Final

from brokers.embedded.engine.core.client import ClientChannel, Target
from brokers.embedded.engine.core.memory import CachePool
from brokers.embedded.engine.core.queue.entries import RETRY_FLAG
from brokers.embedded.engine.core.queue_protocol.proxy import QueueProxy
from brokers.embedded.engine.core.routing.traffic import PublishFlow
from brokers.embedded.engine.node.queues.targets import REFERENCE_BYTES, BackpressureCheck, ConfirmAggregator

ORDERED_PUBLISHES: Final = "mqconsole.ordered_publishes"
HELD_MESSAGE_OVERHEAD_BYTES: Final = 512
MAX_REJECTION_RECORDS_BYTES: Final = 16 << 20
"""Max size of the records of rejected publishes on all channels. Dropping a record may cause one duplicate."""
MAX_REJECTIONS: Final = 1000
"""Maximum records of rejected publishes per channel. A link never has more unconfirmed publishes."""


@dataclass(slots=True)
class Attempt:
    """The outcome of one publish. Queues are identified by their Raft groups."""

    first_tag: int
    """The tag of the message's first attempt, which is its place in the order of retries."""
    content_hash: int
    unanswered_count: int
    stored: list[int]
    rejected: set[int]
    """The queues that have rejected the message in any attempt. An exchange may choose another each time."""
    reached: dict[int, set[str]]
    """The recipients that already have their copy, for each MQTT session queue that has not stored all copies."""
    is_rejected: bool = False
    is_committed: bool = False
    """True once a queue has committed the message in this attempt."""

    @property
    def size(self) -> int:
        set_bytes = sum(map(getsizeof, (self.rejected, *self.reached.values())))
        return HELD_MESSAGE_OVERHEAD_BYTES + REFERENCE_BYTES * len(self.stored) + set_bytes


class OrderedChannel:
    def __init__(self, pool: CachePool) -> None:
        self.rejected_tag = 0
        self.active: dict[QueueProxy, OrderedPublishes] = {}
        """The queues that have unconfirmed publishes. Back-pressure limits their memory."""
        self.unconfirmed: dict[int, Attempt] = {}
        self._rejections: dict[int, Attempt] = {}
        """The rejected publishes that have not been retried yet, by ``first_tag``."""
        self._pool = pool
        self._size = 0

    def take_rejection(self, content_hash: int) -> Attempt | None:
        """Return the rejected earlier attempt of this publish. If the content differs, the client has given up."""
        if not self._rejections:
            return None
        attempt = self._rejections.pop(min(self._rejections))
        if attempt.content_hash != content_hash:
            self.forget_rejections()
            return None
        self._account_bytes(self._size - attempt.size)
        return attempt

    def on_answer(self, tag: int, group: int, *, is_rejected: bool) -> None:
        attempt = self.unconfirmed[tag]
        attempt.is_rejected |= is_rejected
        if is_rejected:
            attempt.rejected.add(group)
        else:
            attempt.stored.append(group)
            attempt.reached.pop(group, None)
        attempt.unanswered_count -= 1
        if not attempt.unanswered_count:
            del self.unconfirmed[tag]
            if attempt.is_rejected and len(self._rejections) < MAX_REJECTIONS:
                self._rejections[attempt.first_tag] = attempt
                self._account_bytes(self._size + attempt.size)

    def _account_bytes(self, size: int) -> None:
        self._size = size
        self._pool.account(self.forget_rejections, size)

    def forget_rejections(self) -> None:
        self._rejections = {}
        self._size = 0
        self._pool.release(self.forget_rejections)


class OrderedPublishes:
    """One channel's publishes to one queue. A leader rejects only the end of a batch, so one is sent at a time."""

    def __init__(self, proxy: QueueProxy, sink: ConfirmAggregator, channel: OrderedChannel) -> None:
        self._proxy = proxy
        self._sink = sink
        self._channel = channel
        self._held: deque[tuple[bool, tuple[int, bytes, bytes, bytes]]] = deque()
        """The unsent messages, each with whether this queue has rejected it before."""
        self._batch = proxy.publishes.ends
        """Identifies the batch of the unconfirmed messages: each batch has a new list."""
        self._unconfirmed = 0
        self._is_sending = False

    def add(self, tag: int, route: bytes, header: bytes, body: bytes, *, is_retry: bool) -> None:
        self._held.append((is_retry, (tag, route, header, body)))
        self._proxy.publishes.count_held(len(header) + len(body) + HELD_MESSAGE_OVERHEAD_BYTES)
        self._send()

    def _pop_held_message(self) -> tuple[int, bytes, bytes, bytes]:
        _, _, header, body = message = self._held.popleft()[1]
        self._proxy.publishes.count_held(-len(header) - len(body) - HELD_MESSAGE_OVERHEAD_BYTES)
        return message

    def _send(self) -> None:
        if self._is_sending:  # An MQTT session queue can answer at once. Recursion would overflow the stack.
            return
        publishes = self._proxy.publishes
        self._is_sending = True
        while self._held:
            is_retry = self._held[0][0]
            if self._unconfirmed and (is_retry or publishes.ends is not self._batch):
                break
            self._batch = publishes.ends
            self._unconfirmed += 1
            message = self._pop_held_message()
            if publishes.copier is None and is_retry:
                publishes.add_alone(RETRY_FLAG, self, *message)
            elif publishes.copier is None:
                publishes.add(self, *message)
            else:
                reached = self._channel.unconfirmed[message[0]].reached.setdefault(self._proxy.group, set())
                publishes.copier.add(self, *message, reached=reached, is_retry=is_retry)
        self._is_sending = False
        if not self._unconfirmed:
            self._channel.active.pop(self._proxy, None)

    def on_acked(self, first: int, last: int) -> None:
        for tag in range(first, last + 1):
            self._channel.unconfirmed[tag].is_committed = True
        self._report_outcomes(self._sink.on_acked, first, last, includes_held=False)

    def on_nacked(self, first: int, last: int) -> None:
        self._channel.rejected_tag = max(self._channel.rejected_tag, last)
        self._report_outcomes(self._sink.on_nacked, first, last, includes_held=True, is_rejected=True)

    def missed(self, first: int, last: int) -> None:
        self._report_outcomes(self._sink.missed, first, last, includes_held=True)

    def on_unavailable(self, first: int, last: int) -> bool:
        """Leave the outcome to a message's other queues, or else wait: a link must not drain into a buffer."""
        attempts = [self._channel.unconfirmed[tag] for tag in range(first, last + 1)]
        if not all(item.is_committed or item.is_rejected or item.unanswered_count > 1 for item in attempts):
            return False
        self._report_outcomes(self._sink.missed, first, last, includes_held=False)
        return True

    def _report_outcomes(
        self,
        reply: Callable[[int, int], None],
        first: int,
        last: int,
        *,
        includes_held: bool,
        is_rejected: bool = False,
    ) -> None:
        self._unconfirmed -= last - first + 1
        while True:
            for tag in range(first, last + 1):
                self._channel.on_answer(tag, self._proxy.group, is_rejected=is_rejected)
            reply(first, last)
            if not (includes_held and self._held):
                break
            first = last = self._pop_held_message()[0]
        self._send()


OrderedChannels = dict[ClientChannel, OrderedChannel]


@dataclass(slots=True)
class OrderedTarget:
    """Publishes through ``OrderedPublishes``, or to ``unordered`` for a channel without confirms."""

    unordered: Target
    proxies: Sequence[QueueProxy]
    channels: OrderedChannels
    aggregator_for: Callable[[ClientChannel], ConfirmAggregator]
    admit: BackpressureCheck
    flow: PublishFlow
    pool: CachePool

    @property
    def queue_count(self) -> int:
        return len(self.proxies)

    def publish(
        self, channel: ClientChannel, tag: int, route: bytes, header: bytes, body: bytes, mandatory: bool
    ) -> None:
        if not tag:
            self.unordered.publish(channel, tag, route, header, body, mandatory)
            return
        self.flow.published += 1
        self.flow.exchange.routed += 1
        self.flow.exchange.extra_copies += len(self.proxies) - 1
        state = self.channels.get(channel) or self.channels.setdefault(channel, OrderedChannel(self.pool))
        if state.rejected_tag > channel.resumed_after:
            channel.on_nacked(tag, tag)
            return
        # The client cannot select queues: it can only repeat a message that they already have.
        content_hash = hash((route, header, body))
        earlier = state.take_rejection(content_hash)
        stored, rejected = (set(earlier.stored), earlier.rejected) if earlier else (set(), set())
        proxies = [proxy for proxy in self.proxies if proxy.group not in stored]
        # A refusal closes the connection, so no queue may have received the message before.
        if not all(self.admit(channel, proxy) for proxy in proxies if proxy.is_congested):
            return
        if not proxies:
            channel.on_acked(tag, tag)
            return
        sink = self.aggregator_for(channel)
        active = state.active
        sink.expect(tag, len(proxies))
        first_tag, reached = (earlier.first_tag, earlier.reached) if earlier else (tag, {})
        state.unconfirmed[tag] = Attempt(
            first_tag, content_hash, len(proxies), list(stored), rejected, reached
        )
        for proxy in proxies:
            if proxy not in active:
                active[proxy] = OrderedPublishes(proxy, sink, state)
            active[proxy].add(tag, route, header, body, is_retry=proxy.group in rejected)
