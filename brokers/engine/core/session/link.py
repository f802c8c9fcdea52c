"""The client side of the session protocol: one node's proxy for one queue.

This proxy (the *link*) retains every batch and settlement until the leader reports it as committed, and resends
them to the next leader. Clients therefore see a leader change only as a pause.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass
from math import inf
from typing import Any, ClassVar

from brokers.engine.core.amqp.properties import EXPIRATION
from brokers.engine.core.client import ClientChannel, ClientConsumer, ConfirmSink, Delivery, Outcome
from brokers.engine.core.messages.sampling import Sampler
from brokers.engine.core.queue import entries
from brokers.engine.core.queue.consumers import WINDOW_BYTES
from brokers.engine.core.queue.empty_check import EmptyCheck
from brokers.engine.core.queue.intervals import to_runs
from brokers.engine.core.queue.settings import QueueSettings
from brokers.engine.core.session import messages as m
from brokers.engine.core.session.stream import OFFSET_ARGUMENT, Start, StreamFilter, parse_offset

MAX_BATCH_BYTES = 512 * 1024
MAX_BATCH_MESSAGES = 4096
"""A batch is closed when it reaches either limit."""
FLAGS_OFFSET = 12
"""The offset of the first octet of property flags in a content header."""
WINDOW_MESSAGES = 1024
"""Maximum number of messages in transit to a consumer that has no prefetch limit."""
MAX_DELAYED_ACKS = 128
"""Maximum number of one consumer's acks that wait for ``QueueLink.release_acks``."""

_ACK = Outcome.ACK
_EXPIRATION_FLAG = EXPIRATION >> 8
"""The flag of the ``expiration`` property in the octet at ``FLAGS_OFFSET``."""


class ConfirmRange:
    """Consecutive messages in a batch that are confirmed to the same publisher (None: no confirm wanted)."""

    __slots__ = ("batch_index", "first", "last", "sink")

    def __init__(self, sink: ConfirmSink | None, tag: int, batch_index: int) -> None:
        self.sink = sink
        self.first = self.last = tag
        self.batch_index = batch_index
        """Index of the first message within its batch."""


class PublishBacklog:
    """The uncommitted publishes from one node to all queues, and the flow control for sending them.

    Batches go to queue leaders only while the disks have room. Once a batch is a log entry, no later entry
    can be written before it, so an entry that does not fit would block the log.
    """

    __slots__ = ("allowance", "blocked", "bytes", "links", "max_batch_bytes")

    def __init__(self) -> None:
        self.bytes = 0
        self.links: dict[QueueLink, None] = {}
        """The queue proxies that have uncommitted batches (an ordered set)."""
        self.allowance = inf
        """Bytes that may be sent now. The last batch may overdraw it, and the next allowance repays that."""
        self.max_batch_bytes = inf
        """Size of the largest batch that the disks have room for."""
        self.blocked = False
        """True during a disk alarm. Only messages that move between queues may then be sent."""

    def try_reserve(self, size: int) -> bool:
        """Reserve ``size`` of the bytes that may be sent to queue leaders now.

        Return False if the batch must wait.
        """
        if self.allowance <= 0 or size > self.max_batch_bytes:
            return False
        self.allowance -= size
        return True

    def allow(self, allowance: float, max_batch_bytes: float) -> None:
        """Set how many bytes may be sent to queue leaders, minus any excess that was sent before."""
        self.allowance = min(self.allowance, 0.0) + allowance
        self.max_batch_bytes = max_batch_bytes


@dataclass(slots=True)
class _PendingRequest:
    message: m.Query | m.Close
    done: Callable[[int | None, int], None]
    end: int = m.ALL_POSITIONS
    """The queue position below which a purge removes messages (see ``messages.Prepare``)."""
    was_sent: bool = False
    """Whether a purge or ``Close`` has been sent to a leader, which may have executed it."""

    @property
    def changes_state(self) -> bool:
        return isinstance(self.message, m.Close) or self.message.purge


class LinkedConsumer:
    """The state of one consumer on its client's node."""

    def __init__(self, consumer: ClientConsumer, *, holder: bool = False) -> None:
        self.consumer = consumer
        self.holder = holder
        self.windowed = not consumer.prefetch
        self.on_attached: Callable[[bool | None], None] | None = None
        """Called once with the leader's response to the attach request."""
        self.order = 0
        """The consumer's place in the order of subscription, assigned by the leader (see ``messages.Attached``)."""
        offset = None if holder else consumer.arguments.get(OFFSET_ARGUMENT)
        self.start = None if offset is None else parse_offset(offset)
        """Where a stream reader starts, or resumes after a leader change. None for an ordinary consumer."""
        self.filter = None if offset is None else StreamFilter.from_arguments(consumer.arguments)
        self.drained = 0
        """Messages written to the consumer's socket for which no credit has been sent to the leader yet."""
        self.drained_bytes = 0


class QueueLink:
    """Connects the clients on one node to the leader of one queue, which may be local or remote.

    Args:
        origin: Identifies this link's batches. It is derived from the node's boot ID.
        send: Sends a message to a node, preserving order.
        mark: Schedules a ``flush`` at the end of the event loop iteration.
        congested: Returns whether a consumer's socket buffer is full.
        identify: Returns a consumer's encoded ``ConsumerIdentity``.
        admit: Called before each delivery. It may close the consumer's channel, or return False to make the
            link hold its deliveries until ``resume_deliveries``.
        schedule_acks: Schedules a call of ``release_acks`` within a few milliseconds (see ``delays_acks``).
    """

    def __init__(
        self,
        group: int,
        name: str,
        origin: int,
        load: PublishBacklog,
        *,
        send: Callable[[int, m.Message], None],
        mark: Callable[[QueueLink], None],
        congested: Callable[[ClientConsumer], bool],
        identify: Callable[[ClientConsumer], bytes] = lambda consumer: b"",
        admit: Callable[[ClientConsumer], bool] = lambda consumer: True,
        schedule_acks: Callable[[QueueLink], None] = lambda link: link.release_acks(),
    ) -> None:
        self.group = group
        self.name = name
        self.leader: int | None = None
        self.term = 0
        self.published = 0
        self.backlog_bytes = 0
        """Bytes that this node has published to the queue and that are not committed yet."""
        self.committed_batches = 0
        self.is_congested = False
        """True if publishers to this queue must be throttled. Set by ``node.listeners.backpressure``."""
        self.crashed = False
        """True if no replica of the queue can serve. Publishes are then nacked."""
        self._deleted = False
        self._loses_messages = True
        """True if publishes fail once the queue is deleted, instead of being confirmed."""
        self.settles_first = False
        """True if acks and rejects are sent to the leader before publishes.

        Set if a deduplication key may be reused once its message is settled.
        """
        self.delays_acks = False
        """True if acks may be collected for a few milliseconds while their consumer has enough credit left.

        The leader then processes one message instead of one for each ack.
        """
        self.samplers: list[Sampler] = []
        """The live tails of the queue. They see each batch once, even if it is resent to a new leader."""
        self._origin = origin
        self._load = load
        self._send = send
        self._schedule_flush = mark
        self._is_consumer_congested = congested
        self._identify = identify
        self._admit = admit
        self._schedule_acks = schedule_acks
        self._needs_exact_credit = False
        self._has_scheduled_acks = False
        self._are_settlements_due = False
        self.held_messages: deque[tuple[int, m.Message]] = deque()
        """Deliveries that the ``admit`` callback has not allowed yet, and messages that must not overtake them.

        To the leader they are still in transit, so its credit bounds them and none of them is settled.
        """
        self._dirty = False
        self._ends: list[int] = []
        self._parts: list[bytes] = []
        self._size = 0
        self._body_bytes = 0
        self._flags = 0
        """The union of the first octets of the batch's property flags, so that the leader need not parse them."""
        self._confirms: list[ConfirmRange] = []
        self._serial = 0
        self._sent_serial = 0
        """The sequence number of the last publish batch sent to the leader."""
        self.has_internal_messages = False
        """True if an unsent batch has messages that another queue retains until they arrive, such as dead
        letters.
        """
        self._unconfirmed_batches: deque[tuple[int, m.Publish, list[ConfirmRange]]] = deque()
        self._accepted_counts: dict[int, int] = {}
        """The number of accepted messages in each partly rejected batch, by its sequence number."""
        self._pending_settlements: dict[tuple[int, Outcome], list[int]] = {}
        self._settle_number = 0
        self._unconfirmed_settlements: deque[m.Settle | m.CommitSettled] = deque()
        self._settlement_waiters: dict[int, Callable[[bool], None]] = {}
        """The callbacks of ``commit_settlements``, by the number of their ``CommitSettled``."""
        self._consumers: dict[int, LinkedConsumer] = {}
        self.holders: dict[ClientChannel, ClientConsumer] = {}
        """One pseudo-consumer per channel, which holds all of the channel's unacked ``basic.get`` messages."""
        self._drained: dict[int, LinkedConsumer] = {}
        """Consumers that are due more credit once their sockets have room."""
        self._gets: dict[int, tuple[m.Get, ClientConsumer, Callable[[Delivery | None, int], None]]] = {}
        self._requests: dict[int, _PendingRequest] = {}
        self._next_request = 0
        self._limit_callbacks: dict[int, Callable[[], None]] = {}
        """Callbacks that wait for the leader to apply a prefetch limit, by request number."""

    def configure(self, settings: QueueSettings) -> None:
        """Apply the queue's settings."""
        self.settles_first = settings.deduplication is not None
        self.delays_acks = settings.is_independent_of_acks and not self._needs_exact_credit

    def _stop_delaying_acks(self) -> None:
        """Send all acks at once from now on.

        A delayed ack hides credit from the leader. It would then expire a message with a TTL of 0, or assign
        it to a consumer with a lower priority, although the acking consumer has room for it.
        """
        self._needs_exact_credit = True
        self.delays_acks = False
        self._expedite_settlements()

    # -- publishing -----------------------------------------------------------------------------------

    def add(self, sink: ConfirmSink | None, tag: int, route: bytes, header: bytes, body: bytes) -> None:
        """Add a message to the current batch. ``sink`` gets a confirm for ``tag`` after the commit."""
        header_size, body_size = len(header), len(body)
        self._parts += (entries.message_prefix(route, header), route, header, body)
        self._size += entries.MESSAGE_PREFIX + len(route) + header_size + body_size
        self._body_bytes += body_size
        if header_size > FLAGS_OFFSET:
            self._flags |= header[FLAGS_OFFSET]
        self._ends.append(self._size)
        confirms = self._confirms
        if sink is not None:
            if confirms and (latest := confirms[-1]).sink is sink and latest.last == tag - 1:
                latest.last = tag
            else:
                confirms.append(ConfirmRange(sink, tag, len(self._ends) - 1))
        elif confirms and confirms[-1].sink is not None:
            confirms.append(ConfirmRange(None, 0, len(self._ends) - 1))
        if self._size >= MAX_BATCH_BYTES or len(self._ends) >= MAX_BATCH_MESSAGES:
            self._close_batch()
        if not self._dirty:
            self._dirty = True
            self._schedule_flush(self)

    def _close_batch(self) -> None:
        if self._flags & _EXPIRATION_FLAG and self.delays_acks:
            self._stop_delaying_acks()
        self._serial += 1
        parts = self._parts
        for sampler in self.samplers:
            for message in zip(parts[1::4], parts[2::4], parts[3::4], strict=True):
                sampler.offer(*message)
        # Keep a large final body separate to avoid copying it.
        rest = parts.pop() if len(parts[-1]) >= MAX_BATCH_BYTES else b""
        batch = entries.encode_batch(
            self._origin, self._serial, self._ends, parts, self._flags << 8, self._body_bytes
        )
        self.published += len(self._ends)
        publish = m.Publish(self.group, batch, rest)
        size = publish.size
        self._load.bytes += size
        self._load.links[self] = None
        self.backlog_bytes += size
        self._unconfirmed_batches.append((self._serial, publish, self._confirms))
        self._ends = []
        self._parts = []
        self._confirms = []
        self._size = self._body_bytes = self._flags = 0
        if self._sent_serial == self._serial - 1 and self.leader is not None:
            self._send_batch(self.leader, self._serial, publish)

    def _send_batch(self, leader: int, serial: int, publish: m.Publish) -> bool:
        """Send the next batch if flow control allows it. Return whether it was sent."""
        if (self._load.blocked and not self.has_internal_messages) or not self._load.try_reserve(
            publish.size
        ):
            return False
        self._sent_serial = serial
        self.has_internal_messages &= serial < self._serial
        self._send(leader, publish)
        return True

    @property
    def waiting_sinks(self) -> Iterator[ConfirmSink]:
        """The publishers that wait for a confirm, with repetitions."""
        return (
            c.sink for _, _, confirms in self._unconfirmed_batches for c in confirms if c.sink is not None
        )

    @property
    def has_unsent_batches(self) -> bool:
        return self.leader is not None and self._sent_serial < self._serial

    def _send_pending_batches(self) -> None:
        if self.leader is None:
            return
        for serial, publish, _ in self._unconfirmed_batches:
            if serial > self._sent_serial and not self._send_batch(self.leader, serial, publish):
                break

    # -- consumers ------------------------------------------------------------------------------------

    def attach(
        self, consumer: ClientConsumer, number: int, on_attached: Callable[[bool | None], None]
    ) -> None:
        """Attach a consumer under ``number``, which is unique on this node.

        Calls ``on_attached(in_use)`` with the leader's response, or with None if the queue is deleted first.
        """
        consumer.queue = self
        consumer.handle = number
        linked = LinkedConsumer(consumer)
        linked.on_attached = on_attached
        self._consumers[number] = linked
        if _priority(consumer) < 0:
            self._stop_delaying_acks()
        if self.leader is not None:
            self._send_attach(self.leader, number, linked, ())

    def _send_attach(self, leader: int, number: int, linked: LinkedConsumer, held: Sequence[int]) -> None:
        """Register a consumer with the leader. ``held`` lists the positions of its unacked messages."""
        consumer = linked.consumer
        if linked.start is not None:
            credit = WINDOW_MESSAGES if linked.windowed else max(0, consumer.prefetch - consumer.unsettled)
            linked.drained = linked.drained_bytes = 0
            self._send(leader, m.AttachReader(self.group, number, credit, linked.windowed, *linked.start))
            return
        credit = WINDOW_MESSAGES if linked.windowed else max(0, consumer.prefetch - len(held))
        if consumer.granted_credit is not None:
            credit = consumer.granted_credit
        linked.drained = linked.drained_bytes = 0
        outstanding = to_runs(sorted(held))
        attach = m.Attach(
            self.group,
            number,
            0 if linked.holder else credit,
            consumer.no_ack,
            consumer.exclusive,
            linked.windowed or consumer.granted_credit is not None,
            linked.on_attached is None,
            linked.holder,
            _priority(consumer),
            linked.order,
            outstanding[: m.MAX_RUNS],
            self._identify(consumer),
        )
        self._send(leader, attach)
        for start in range(m.MAX_RUNS, len(outstanding), m.MAX_RUNS):
            self._send(leader, m.Held(self.group, number, outstanding[start : start + m.MAX_RUNS]))

    def limit(self, consumer: ClientConsumer, on_applied: Callable[[], None] | None = None) -> None:
        number = _consumer_number(consumer)
        linked = self._consumers.get(number)
        if linked is None or linked.holder:
            return
        self._send_buffered()  # Earlier settlements must count under the old limit.
        linked.windowed = not consumer.prefetch
        linked.drained = 0
        prefetch = consumer.prefetch or WINDOW_MESSAGES
        if linked.start is not None and not linked.windowed:
            prefetch = max(0, prefetch - consumer.unsettled)
        granted_credit = consumer.granted_credit
        # With a shared (global) prefetch, a settlement frees credit for the whole channel, so use a window.
        limit = (prefetch, linked.windowed) if granted_credit is None else (granted_credit, True)
        self._send_to_leader(m.Limit(self.group, number, *limit))
        if on_applied is not None:
            self._limit_callbacks[self._next_request] = on_applied
            self._send_to_leader(m.Query(self.group, self._next_request, False))
            self._next_request += 1

    def cancel(self, consumer: ClientConsumer) -> None:
        """Stop deliveries to ``consumer``. It keeps its unacked messages."""
        self._send_buffered()
        number = _consumer_number(consumer)
        linked = self._consumers.get(number)
        if linked is None:
            return
        linked.holder = True
        if not consumer.unsettled or linked.start is not None:
            self._forget_consumer(number)
        self._send_to_leader(m.Detach(self.group, number, False))

    def release(self, consumer: ClientConsumer) -> None:
        """Remove ``consumer`` and requeue its unacked messages."""
        self._send_buffered()
        number = _consumer_number(consumer)
        had_pending_get = self._gets.pop(number, None) is not None
        if self._forget_consumer(number) or had_pending_get:
            self._send_to_leader(m.Detach(self.group, number, True))

    def _forget_consumer(self, number: int) -> bool:
        """Remove a consumer, or the pseudo-consumer of ``basic.get``. Return whether it was known."""
        linked = self._consumers.pop(number, None)
        if linked is None:
            return False
        if self.holders.get(linked.consumer.channel) is linked.consumer:
            del self.holders[linked.consumer.channel]
        return True

    def settle(self, consumer: ClientConsumer, positions: Sequence[int], outcome: Outcome) -> None:
        if OFFSET_ARGUMENT in consumer.arguments:
            self._credit_reader(_consumer_number(consumer), len(positions))
            return
        key = (_consumer_number(consumer), outcome)
        pending = self._pending_settlements.setdefault(key, [])
        pending += positions
        if not (outcome is _ACK and self.delays_acks and _can_acks_wait(consumer, len(pending))):
            self._expedite_settlements()
        elif not self._has_scheduled_acks:
            self._has_scheduled_acks = True
            self._schedule_acks(self)

    def commit_settlements(self, done: Callable[[bool], None]) -> None:
        """See ``client.Queue``."""
        if self.crashed or self._deleted:
            done(self._deleted)
            return
        self._send_buffered()
        self._settle_number += 1
        message = m.CommitSettled(self.group, self._settle_number)
        self._unconfirmed_settlements.append(message)
        self._settlement_waiters[message.number] = done
        self._send_to_leader(message)

    def release_acks(self) -> None:
        """Send the delayed acks with the next ``flush``."""
        self._has_scheduled_acks = False
        self._expedite_settlements()

    def _expedite_settlements(self) -> None:
        if self._pending_settlements:
            self._are_settlements_due = True
            if not self._dirty:
                self._dirty = True
                self._schedule_flush(self)

    def _credit_reader(self, number: int, settled: int) -> None:
        """Return credit for messages that a stream reader has settled. They stay in the queue."""
        linked = self._consumers.get(number)
        if settled and linked is not None and not linked.windowed:
            self._send_to_leader(m.Credit(self.group, number, settled, 0))

    def get(self, holder: ClientConsumer, no_ack: bool, done: Callable[[Delivery | None, int], None]) -> None:
        """Fetch one message for the pseudo-consumer ``holder``, which must have no other ``basic.get`` pending.

        Calls ``done(delivery, remaining message count)``. The delivery is None if the queue is empty.
        """
        number = _consumer_number(holder)
        request = m.Get(self.group, number, no_ack, self._identify(holder))
        self._gets[number] = (request, holder, done)
        self._send_buffered()  # The get must see earlier publishes.
        self._send_to_leader(request)

    def cancel_get(self, holder: ClientConsumer) -> None:
        self._gets.pop(_consumer_number(holder), None)

    def count_or_purge(self, purge: bool, done: Callable[[int | None, int], None]) -> int:
        """Count or purge the ready messages. Return a request number for ``withdraw``.

        Calls ``done(ready or purged, consumers)``, or ``done(None, 0)`` if the queue is deleted first.
        """
        return self._request(m.Query(self.group, self._next_request, purge), done)

    def close(self, if_unused: bool, if_empty: EmptyCheck, done: Callable[[int | None, int], None]) -> int:
        """Close the queue for deletion if the conditions hold. Return a request number for ``withdraw``.

        Calls ``done(ready, consumers)`` (see ``messages.QueryResponse``), or ``done(None, 0)`` if the queue
        is deleted before the request was sent.
        """
        return self._request(m.Close(self.group, self._next_request, if_unused, if_empty), done)

    def withdraw(self, number: int) -> bool:
        """Drop a request, so that no later leader receives it. Return whether it may still take effect."""
        request = self._requests.pop(number, None)
        if request is None:
            return False
        if request.changes_state and self.leader is not None:
            self._send(self.leader, m.Withdraw(self.group, number))
        return request.was_sent

    def _request(self, message: m.Query | m.Close, done: Callable[[int | None, int], None]) -> int:
        request = self._requests[message.request] = _PendingRequest(message, done)
        self._next_request += 1
        self._send_buffered()
        self._send_request(request)
        return message.request

    def _send_request(self, request: _PendingRequest) -> None:
        if request.changes_state:
            self._send_to_leader(m.Prepare(self.group, request.message.request, request.end))
        else:
            self._send_to_leader(request.message)

    def _on_prepared(self, node: int, message: m.Prepared) -> None:
        request = self._requests.get(message.request)
        if request is not None and node == self.leader:
            request.end, request.was_sent = message.end, True
            self._send(node, request.message)

    def _send_to_leader(self, message: m.Message) -> None:
        # Without a leader the message can be dropped: ``_on_hello`` resends all open state to the next one.
        if self.leader is not None:
            self._send(self.leader, message)
        elif not self._dirty:
            self._dirty = True
            self._schedule_flush(self)

    @property
    def in_use(self) -> bool:
        """True if this node has, for the queue, consumers, or unconfirmed publishes, settlements or requests."""
        return bool(
            self._consumers
            or self._unconfirmed_batches
            or self._unconfirmed_settlements
            or self._gets
            or self._requests
        )

    @property
    def settling(self) -> bool:
        return bool(self._pending_settlements or self._unconfirmed_settlements)

    # -- flushing -------------------------------------------------------------------------------------

    def flush(self) -> None:
        """Send buffered messages, and credit for consumers whose sockets have drained.

        Call once per event loop iteration.
        """
        self._send_buffered(with_delayed_acks=False)
        if self._limit_callbacks and self.leader is None:
            self._complete_limit_callbacks()
        if self._sent_serial < self._serial:
            self._send_pending_batches()
        if self._drained:
            self._send_credit()

    def _send_credit(self) -> None:
        for number, linked in list(self._drained.items()):
            if self._consumers.get(number) is not linked:
                del self._drained[number]
            elif not self._is_consumer_congested(linked.consumer):
                del self._drained[number]
                self._send_to_leader(m.Credit(self.group, number, linked.drained, linked.drained_bytes))
                linked.drained = linked.drained_bytes = 0

    def _send_buffered(self, *, with_delayed_acks: bool = True) -> None:
        self._dirty = False
        if self._pending_settlements and self.settles_first:
            self._send_settlements()
        if self._ends:
            self._close_batch()
        if self.crashed or self._deleted:
            # A transaction can publish to a queue that was deleted after the message was routed.
            self._end_unconfirmed()
        if self._pending_settlements and (with_delayed_acks or self._are_settlements_due):
            self._send_settlements()

    def _send_settlements(self) -> None:
        settling, self._pending_settlements = self._pending_settlements, {}
        self._are_settlements_due = False
        for (number, outcome), positions in settling.items():
            settled = _sorted_runs(positions)
            for start in range(0, len(settled), m.MAX_RUNS):
                self._settle_number += 1
                part = settled[start : start + m.MAX_RUNS]
                message = m.Settle(self.group, self._settle_number, number, outcome, part)
                # Requeues need no resending: the next leader requeues every message that is not reported as
                # held.
                if outcome in (Outcome.ACK, Outcome.REJECT):
                    self._unconfirmed_settlements.append(message)
                self._send_to_leader(message)
            linked = self._consumers.get(number)
            if linked is not None and linked.holder and not linked.consumer.unsettled:
                self._forget_consumer(number)

    # -- messages from the leader ---------------------------------------------------------------------

    def receive(self, node: int, message: m.Message) -> None:
        """Handle a message from the current or a former leader on ``node``."""
        if self._follows_deliveries(message) if self.held_messages else not self._is_admitted(message):
            self.held_messages.append((node, message))
        else:
            self._handlers[type(message)](self, node, message)

    def resume_deliveries(self) -> None:
        """Send the deliveries that were held back to their consumers, in order, as far as ``admit`` allows now."""
        while self.held_messages and self._is_admitted(self.held_messages[0][1]):
            node, message = self.held_messages.popleft()
            self._handlers[type(message)](self, node, message)

    def _is_admitted(self, message: m.Message) -> bool:
        if isinstance(message, m.Deliver):
            linked = self._consumers.get(message.consumer)
            return linked is None or linked.holder or self._admit(linked.consumer)
        if isinstance(message, m.GetResponse) and message.consumer in self._gets:
            return self._admit(self._gets[message.consumer][1])
        return True

    def _follows_deliveries(self, message: m.Message) -> bool:
        if isinstance(message, m.QueryResponse):
            return message.request in self._limit_callbacks
        return isinstance(message, m.Deliver | m.GetResponse | m.ReaderAttached)

    def _on_hello(self, node: int, message: m.Hello) -> None:
        if message.term < self.term:
            return
        # Held-back deliveries are not reported as unacked, so the leader sends them again, as if lost in transit.
        self.held_messages.clear()
        self._send_buffered()
        self.leader = node
        self.crashed = False
        self.term = message.term
        self._send(node, m.Resuming(self.group, message.number))
        # Resend settlements first. Their messages are no longer reported as held, and must not be
        # redelivered.
        for settlement in self._unconfirmed_settlements:
            self._send(node, settlement)
        held: dict[ClientConsumer, Sequence[int]] = {}
        for channel in {linked.consumer.channel for linked in self._consumers.values()}:
            held.update(channel.outstanding())
        for number, linked in self._consumers.items():
            self._send_attach(node, number, linked, held.get(linked.consumer, ()))
        self._sent_serial = self._serial - len(self._unconfirmed_batches)
        self._send_pending_batches()
        for get, _, _ in self._gets.values():
            self._send(node, get)
        for request in self._requests.values():
            self._send_request(request)
        self._send(node, m.Resumed(self.group, message.term))
        self._complete_limit_callbacks()

    def leader_lost(self, node: int) -> None:
        """Buffer all traffic for the next leader if ``node``, now unreachable or deposed, was the leader."""
        if self.leader == node:
            self.leader = None
            if not self._dirty:
                self._dirty = True
                self._schedule_flush(self)

    def _on_published(self, node: int, message: m.Published) -> None:
        waiting = self._unconfirmed_batches
        while waiting and waiting[0][0] <= message.serial:
            serial, publish, confirms = waiting.popleft()
            size = publish.size
            self._load.bytes -= size
            self.backlog_bytes -= size
            self.committed_batches += 1
            if not waiting:
                del self._load.links[self]
            accepted = self._accepted_counts.pop(serial, MAX_BATCH_MESSAGES)
            for confirm in confirms:
                sink, first, last = confirm.sink, confirm.first, confirm.last
                if sink is None:
                    continue
                first_rejected = max(first, first + accepted - confirm.batch_index)
                if first < first_rejected:
                    sink.on_acked(first, min(last, first_rejected - 1))
                if first_rejected <= last:
                    (sink.missed if self._deleted else sink.on_nacked)(first_rejected, last)

    def _on_batch_truncated(self, node: int, message: m.BatchTruncated) -> None:
        self._accepted_counts[message.serial] = message.accepted

    def _on_unknown_origin(self, node: int, message: m.UnknownOrigin) -> None:
        if message.origin != self._origin:
            return  # A duplicate: the origin has already been replaced.
        self._start_new_origin()
        self._accepted_counts.clear()
        waiting, self._unconfirmed_batches = self._unconfirmed_batches, deque()
        for _, publish, confirms in waiting:
            self._serial += 1
            batch = entries.renumber_batch(publish.batch, self._origin, self._serial)
            self._unconfirmed_batches.append((self._serial, publish._replace(batch=batch), confirms))
        self._send_pending_batches()

    def _start_new_origin(self) -> None:
        """Switch to a new sender ID: the log may lack our last batches and accepts none after a gap."""
        self._origin += 1
        self._serial = self._sent_serial = 0

    def _on_settled_to(self, node: int, message: m.SettledTo) -> None:
        waiting = self._unconfirmed_settlements
        while waiting and waiting[0].number <= message.number:
            number = waiting.popleft().number
            if number in self._settlement_waiters:
                self._settlement_waiters.pop(number)(True)

    def _on_attached(self, node: int, message: m.Attached) -> None:
        linked = self._consumers.get(message.consumer)
        if linked is None:
            return
        on_attached, linked.on_attached = linked.on_attached, None
        linked.order = message.order
        if on_attached is not None:
            if message.in_use:
                del self._consumers[message.consumer]
            on_attached(message.in_use)
        elif message.in_use and not linked.holder:
            self.cancel(linked.consumer)
            linked.consumer.on_revoked()

    def _on_reader_attached(self, node: int, message: m.ReaderAttached) -> None:
        linked = self._consumers.get(message.consumer)
        if linked is None:
            return
        linked.start = (Start.POSITION, message.position)
        if linked.on_attached is not None:
            on_attached, linked.on_attached = linked.on_attached, None
            on_attached(False)

    def _on_deliver(self, node: int, message: m.Deliver) -> None:
        if node != self.leader:
            return
        linked = self._consumers.get(message.consumer)
        if linked is None or linked.holder:
            self._return_unwanted(message)
            return
        batch = _split_deliveries(message.pieces)
        consumer = linked.consumer
        if linked.start is not None:
            linked.start = (Start.POSITION, batch[-1][0] + 1)
        if linked.windowed:
            linked.drained += len(batch)
        for _, _, _, data in message.pieces:
            linked.drained_bytes += len(data)
        if linked.drained >= WINDOW_MESSAGES // 4 or linked.drained_bytes >= WINDOW_BYTES // 4:
            self._drained[message.consumer] = linked
            if not self._dirty:
                self._dirty = True
                self._schedule_flush(self)
        if linked.filter is not None:
            matching = [delivery for delivery in batch if linked.filter.matches(delivery[3])]
            self._credit_reader(message.consumer, len(batch) - len(matching))
            batch = matching
        if batch:
            # The publisher may be on another node. One message per batch is enough to notice its TTLs.
            header = batch[-1][3]
            if self.delays_acks and len(header) > FLAGS_OFFSET and header[FLAGS_OFFSET] & _EXPIRATION_FLAG:
                self._stop_delaying_acks()
            consumer.deliver(batch)
        if self._has_scheduled_acks:
            delayed = self._pending_settlements.get((message.consumer, _ACK))
            if delayed and not _can_acks_wait(consumer, len(delayed)):
                self._expedite_settlements()

    def _return_unwanted(self, message: m.Deliver | m.GetResponse) -> None:
        # The consumer was canceled or released, or its get timed out, while these were in transit.
        self._settle_number += 1
        unsent_runs = [(first, first + len(ends)) for first, _, ends, _ in message.pieces]
        self._send_to_leader(
            m.Settle(self.group, self._settle_number, message.consumer, Outcome.UNSENT, unsent_runs)
        )

    def _on_get_response(self, node: int, message: m.GetResponse) -> None:
        if node != self.leader:
            return
        if message.consumer not in self._gets:
            if message.pieces:
                self._return_unwanted(message)
            return
        _, _, done = self._gets.pop(message.consumer)
        deliveries = _split_deliveries(message.pieces)
        done(deliveries[0] if deliveries else None, message.ready)

    def hold(self, holder: ClientConsumer) -> None:
        """Track the ``basic.get`` pseudo-consumer ``holder`` until it has no unacked messages."""
        if _consumer_number(holder) not in self._consumers:
            self._consumers[_consumer_number(holder)] = LinkedConsumer(holder, holder=True)
            self.holders[holder.channel] = holder

    def _on_query_response(self, node: int, message: m.QueryResponse) -> None:
        if message.request in self._requests:
            self._requests.pop(message.request).done(message.ready, message.consumers)
        elif message.request in self._limit_callbacks:
            self._limit_callbacks.pop(message.request)()

    def _complete_limit_callbacks(self) -> None:
        """Complete the prefetch changes that a lost leader will not confirm.

        The next leader gets the new limits.
        """
        limits, self._limit_callbacks = self._limit_callbacks, {}
        for on_applied in limits.values():
            on_applied()

    def _reject_unconfirmed(self) -> None:
        """Fail all unconfirmed publishes."""
        if not self._unconfirmed_batches:
            return
        self._accepted_counts = {serial: 0 for serial, _, _ in self._unconfirmed_batches}
        self._on_published(0, m.Published(self.group, self._serial))
        self._start_new_origin()

    def _end_unconfirmed(self) -> None:
        """Fail or confirm all unconfirmed publishes, because the queue is deleted or has crashed."""
        if self._loses_messages:
            self._reject_unconfirmed()
        self._on_published(0, m.Published(self.group, self._serial))

    def on_queue_closed(self, lost: bool = True, crashed: bool = False) -> list[ClientConsumer]:
        """Fail all pending work after the queue was deleted or has crashed. Return the consumers to cancel.

        Unconfirmed publishes are reported as failed if ``lost`` is true, and are confirmed otherwise.
        """
        if crashed and self.leader is not None:
            self._send(self.leader, m.Disconnected(self.group))
        self.leader = None
        self.crashed = crashed
        self._deleted = not crashed
        self._loses_messages = lost
        if self._ends:
            self._close_batch()
        self._end_unconfirmed()
        active = [linked for linked in self._consumers.values() if not linked.holder]
        self._consumers.clear()
        self.held_messages.clear()
        self.holders.clear()
        for linked in active:
            if linked.on_attached is not None:
                linked.on_attached(None)
        canceled = [linked.consumer for linked in active if linked.on_attached is None]
        waiters, self._settlement_waiters = self._settlement_waiters, {}
        for on_settled in waiters.values():
            on_settled(self._deleted)
        gets, self._gets = self._gets, {}
        for _, _, done in gets.values():
            done(None, 0)
        requests, self._requests = self._requests, {}
        for request in requests.values():
            # A ``Close`` that was sent may be what deleted the queue, so it must not be repeated on a successor.
            request.done(0 if isinstance(request.message, m.Close) and request.was_sent else None, 0)
        return canceled

    _handlers: ClassVar[dict[type[Any], Callable[..., None]]] = {
        m.Hello: _on_hello,
        m.Published: _on_published,
        m.BatchTruncated: _on_batch_truncated,
        m.UnknownOrigin: _on_unknown_origin,
        m.SettledTo: _on_settled_to,
        m.Attached: _on_attached,
        m.ReaderAttached: _on_reader_attached,
        m.Deliver: _on_deliver,
        m.GetResponse: _on_get_response,
        m.QueryResponse: _on_query_response,
        m.Prepared: _on_prepared,
    }


def _can_acks_wait(consumer: ClientConsumer, count: int) -> bool:
    """Return whether the leader can keep delivering to ``consumer`` as usual without its last ``count`` acks."""
    # With arguments such as a priority, the exact credit decides which consumer gets a message.
    if consumer.granted_credit is not None or consumer.is_get_holder or consumer.arguments:
        return False
    return count < MAX_DELAYED_ACKS and (
        not consumer.prefetch or 2 * (consumer.unsettled + count) <= consumer.prefetch
    )


def _priority(consumer: ClientConsumer) -> int:
    """Return ``x-priority``, clamped to the signed 16-bit range of the wire format."""
    priority = consumer.arguments.get("x-priority", 0)
    return max(-32768, min(32767, priority)) if isinstance(priority, int) else 0


def _consumer_number(consumer: ClientConsumer) -> int:
    number = consumer.handle
    assert isinstance(number, int)  # noqa: S101  # set by attach and get
    return number


def _split_deliveries(pieces: Sequence[m.Piece]) -> list[Delivery]:
    batch: list[Delivery] = []
    for first, redelivered, ends, data in pieces:
        for position, (route, header, body) in enumerate(entries.split_messages(ends, data), first):
            batch.append((position, redelivered, route, header, body))
    return batch


def _sorted_runs(positions: list[int]) -> list[entries.Run]:
    """Return the ranges of ``positions``, which is sorted in place."""
    positions.sort()
    if positions and positions[-1] - positions[0] + 1 == len(positions) == len(set(positions)):
        return [(positions[0], positions[-1] + 1)]
    return to_runs(positions)
