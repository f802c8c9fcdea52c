"""The channel state machine: method ordering, waiting for the broker, and channel errors.

A synchronous method that needs the broker makes the channel *busy*. Later frames on this channel are queued
until the reply arrives, while other channels continue. The methods are implemented in ``handlers``.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Iterator, Sequence
from enum import Enum
from functools import partial
from itertools import chain, islice
from operator import attrgetter, itemgetter
from typing import TYPE_CHECKING, Concatenate, Final

from brokers.embedded.engine.core.amqp import methods as m
from brokers.embedded.engine.core.amqp.assembly import PUBLISH, PublishAssembler
from brokers.embedded.engine.core.amqp.confirms import Confirms
from brokers.embedded.engine.core.amqp.constants import FRAME_METHOD
from brokers.embedded.engine.core.amqp.errors import (
    AmqpError,
    AuthorizationPending,
    consumer_canceled,
    exclusive_use,
    message_rejected,
    unexpected_frame,
)
from brokers.embedded.engine.core.amqp.frames import content_frames, method_frame
from brokers.embedded.engine.core.amqp.handlers import handle
from brokers.embedded.engine.core.amqp.limits import ITEM_OVERHEAD_BYTES
from brokers.embedded.engine.core.amqp.prefetch import SharedPrefetch
from brokers.embedded.engine.core.amqp.routes import PUBLISH_IDS, split_route
from brokers.embedded.engine.core.amqp.transaction import Transaction, TxPublish
from brokers.embedded.engine.core.amqp.unacked import (
    MAX_SETTLED_PER_STEP,
    AckTimeoutMonitor,
    PositionGroups,
    Unacked,
)
from brokers.embedded.engine.core.client import Outcome

if TYPE_CHECKING:
    from brokers.embedded.engine.core.amqp.connection import Connection
    from brokers.embedded.engine.core.amqp.consumer import Consumer
    from brokers.embedded.engine.core.client import Delivery, Queue, Target

_RETURN: Final = m.encode(m.BasicReturn())[:-2]
"""The ``basic.return`` payload up to the exchange and routing key. The reply code is always 312 NO_ROUTE."""
_CLOSE: Final = b"\x00\x14\x00\x28"
_CLOSE_OK: Final = b"\x00\x14\x00\x29"


def isolate_errors[**Params](
    callback: Callable[Concatenate[Channel, Params], None],
) -> Callable[Concatenate[Channel, Params], None]:
    """Decorate a broker callback so that an exception in it closes only this connection."""

    def wrapper(channel: Channel, /, *args: Params.args, **kwargs: Params.kwargs) -> None:
        channel.connection.call_isolated(callback, channel, *args, **kwargs)

    return wrapper


MAX_AUTHORIZATION_WAITS: Final = 100
"""Maximum requests to the HTTP backend for one message. Each CC or BCC key can need one."""
CELERY_CLIENT: Final = "py-amqp"
"""The ``product`` client property of the library that Celery and kombu use."""


class ChannelState(Enum):
    OPEN = "open"
    CLOSING = "closing"
    """The server has sent ``channel.close`` and waits for the client's ``close-ok``."""
    CLOSED = "closed"


class Channel:
    """One channel of a connection, created by ``channel.open``."""

    def __init__(self, connection: Connection, number: int) -> None:
        self.connection = connection
        self.number = number
        self.state = ChannelState.OPEN
        self.is_ready = True
        """True if publishes and acks may take the fast path: the channel is open, idle and has no
        partial message.
        """
        self.confirms: Confirms | None = None
        self.resumed_after = 0
        self.tx: Transaction | None = None
        """Set in transaction mode, which disables the frame scanner's fast path for publishes and acks."""
        self.consumers: dict[str, Consumer] = {}
        self.unacked = Unacked()
        self._is_settling = False
        self.ack_timeout = AckTimeoutMonitor()
        self.delivered = 0
        """The last delivery tag issued."""
        self.acked = 0
        self.unsequenced = 0
        """Messages published while not in confirm mode; see ``published``."""
        self.prefetch = 0
        """The prefetch count for new consumers (``basic.qos`` with global=False). 0 means unlimited."""
        self.shared_prefetch = SharedPrefetch()
        self.last_queue = ""
        """The most recently declared queue, which an empty queue name refers to."""
        self.fetching_from: str | None = None
        """The queue of a ``basic.get`` that has not been answered yet."""
        self.pending_bind: m.QueueBind | None = None
        """A ``queue.bind`` that has not been answered yet."""
        self._assembly: PublishAssembler | None = None
        self._busy: object | None = None
        self._pending_cancels: list[m.BasicCancel] = []
        """Broker-initiated cancels, deferred until the pending reply is sent, so that ``queue.delete-ok``
        precedes them.
        """
        self._backlog: deque[tuple[int, bytes]] = deque()
        self._backlog_size = 0
        self._is_draining = False

    def __repr__(self) -> str:
        return f"Channel({self.number}, {self.state.value})"

    @property
    def published(self) -> int:
        """The number of messages published on this channel. Transactional messages count once committed."""
        return self.sequenced + self.unsequenced

    @property
    def sequenced(self) -> int:
        """The number of messages published in confirm mode."""
        return self.confirms.published if self.confirms is not None else 0

    @property
    def shared_prefetch_limit(self) -> int:
        return self.shared_prefetch.limit

    @property
    def has_held_input(self) -> bool:
        """True if frames, a complete message or a part of a settlement wait for the broker."""
        is_assembled = self._assembly is not None and self._assembly.is_complete
        return bool(self._backlog) or is_assembled or (self._is_settling and self._busy is not None)

    def queues_in_use(self) -> Iterator[str]:
        """Return the queues that the channel consumes from or holds messages of now, with repetitions."""
        consumers = chain(tuple(self.consumers.values()), map(itemgetter(0), tuple(self.unacked.values())))
        # A consumer has no queue until its permission has been checked.
        names = map(attrgetter("queue.name"), filter(lambda consumer: hasattr(consumer, "queue"), consumers))
        return chain(() if self.fetching_from is None else (self.fetching_from,), names)

    def sample_queues(self, limit: int) -> list[str]:
        """Return the queue of the oldest unacked message, and those of up to ``limit`` consumers."""
        consumers = [item[0] for item in islice(self.unacked.values(), 1)]
        consumers.extend(islice(self.consumers.values(), limit))
        return [consumer.queue.name for consumer in consumers if hasattr(consumer, "queue")]

    def pending_publishes(self) -> Iterator[tuple[bytes, bytes]]:
        """Return (encoded exchange and routing key, header) of each partly received or uncommitted message."""
        partly_received = (self._assembly,) if self._assembly is not None and self._assembly.header else ()
        messages: tuple[PublishAssembler | TxPublish, ...] = (
            *partly_received,
            *(self.tx.publishes if self.tx else ()),
        )
        return map(attrgetter("route", "header"), messages)

    # Incoming frames.

    def handle_frame(self, kind: int, payload: bytes) -> None:
        """Process a frame, or queue it while the channel is busy. Raise ``AmqpError`` if it is invalid."""
        if self.state is not ChannelState.OPEN:
            self._frame_while_closing(payload[:4] if kind == FRAME_METHOD else b"")
        elif self._busy is not None or self._backlog:
            self._backlog.append((kind, payload))
            self._account_backlog(len(payload) + ITEM_OVERHEAD_BYTES)
        else:
            self._process_frame(kind, payload)

    def _frame_while_closing(self, method_prefix: bytes) -> None:
        if method_prefix == _CLOSE:
            self.send(m.ChannelCloseOk())
        elif method_prefix == _CLOSE_OK:
            self.state = ChannelState.CLOSED
            self.connection.remove_channel(self)

    def _process_frame(self, kind: int, payload: bytes) -> None:
        if self._assembly is not None:
            self._account_memory(self._assembly.add(kind, payload))
            if self._assembly.is_complete:
                self._publish(self._assembly)
        elif kind != FRAME_METHOD:
            raise unexpected_frame("expected method frame, got non method frame instead")
        elif payload.startswith(PUBLISH):
            self._assembly = PublishAssembler(self.connection, payload)
            self.is_ready = False
            self._account_memory(self._assembly.size)
        else:
            handle(self, m.decode_method(payload))

    def _publish(self, message: PublishAssembler, wait_count: int = 0) -> None:
        try:
            target = self._resolve_target(message.route, message.header, message.is_special)
        except AuthorizationPending as pending:
            if wait_count >= MAX_AUTHORIZATION_WAITS:
                raise
            pending.wait(partial(self._retry_publish, self.begin_wait(), wait_count + 1))
            return
        self._drop_assembly()
        self._update_ready()
        self.connection.counts.publish += 1
        self.connection.body_sizes.add(len(message.body))
        if self.tx is not None:
            pinned = self.connection.broker.router.pin(target, message.header)
            held = TxPublish(
                message.route, message.header, message.body, message.mandatory, message.is_special, *pinned
            )
            self._account_memory(self.tx.hold(held))
            return
        tag = 0
        if self.confirms is not None:
            tag = self.confirms.published = self.confirms.published + 1
        else:
            self.unsequenced += 1
        target.publish(self, tag, message.route, message.header, message.body, message.mandatory)

    @isolate_errors
    def _retry_publish(self, finish: Callable[[], bool], wait_count: int) -> None:
        self.connection.close_if_pending()
        if finish() and self._assembly is not None:
            try:
                self._publish(self._assembly, wait_count)
            except AmqpError as exc:
                self.connection.handle_error(exc.during(*PUBLISH_IDS), self)
        self.resume()

    def _drop_assembly(self) -> None:
        if self._assembly is not None:
            self._account_memory(-self._assembly.size)
            self._assembly = None

    def _account_memory(self, delta_bytes: int) -> None:
        self.connection.memory += delta_bytes

    def _resolve_target(self, route: bytes, header: bytes, is_special: bool) -> Target:
        if is_special:
            return self.resolve_special(route, header)
        target = self.connection.routes.get(route)
        return self.resolve(route) if target is None else target

    def resolve_special(self, route: bytes, header: bytes) -> Target:
        """Resolve the destination queues of a message with CC, BCC, x-death or direct reply-to.

        May raise ``AmqpError``.
        """
        try:
            return self.connection.broker.router.resolve_special(self, route, header)
        except AmqpError as exc:
            raise exc.during(*PUBLISH_IDS) from None

    def resolve(self, route: bytes) -> Target:
        """Ask the broker for the destination queues of ``route``, a validated exchange and routing key.

        May raise ``AmqpError``.
        """
        try:
            return self.connection.broker.router.resolve(self, route)
        except AmqpError as exc:
            raise exc.during(*PUBLISH_IDS) from None

    # Waiting for the broker.

    def begin_wait(self) -> Callable[[], bool]:
        """Queue the channel's incoming frames until the broker has answered the current method.

        Return a function that ends the wait and returns False if the channel closed.
        """
        token = self._busy = object()
        self.is_ready = False

        def finish() -> bool:
            if self.state is not ChannelState.OPEN:
                return False
            if self._busy is not token:
                raise RuntimeError(
                    f"{self!r}: internal error: the broker completed the same AMQP method twice"
                )
            self._busy = None
            return True

        return finish

    def resume(self) -> None:
        """Process queued frames until one waits for the broker or this event loop iteration's time is used up."""
        if self._pending_cancels and self._busy is None and self.state is ChannelState.OPEN:
            cancels, self._pending_cancels = self._pending_cancels, []
            for cancel in cancels:
                self.send(cancel)
        if self._is_draining:
            return
        self._is_draining = True
        time_slice = self.connection.broker.slice
        try:
            while self._backlog and self._busy is None and self.state is ChannelState.OPEN:
                if time_slice.is_over:
                    self.connection.defer(self.resume)
                    break
                kind, payload = self._backlog.popleft()
                self._account_backlog(-len(payload) - ITEM_OVERHEAD_BYTES)
                self._process_frame(kind, payload)
        except AmqpError as exc:
            self.connection.handle_error(exc, self)
        finally:
            self._is_draining = False
            self._update_ready()
        if self.connection.may_hold_input and not self.has_held_input:
            self.connection.on_channel_drained()

    def _account_backlog(self, delta_bytes: int) -> None:
        self._backlog_size += delta_bytes
        self.connection.account_backlog(delta_bytes)

    def _update_ready(self) -> None:
        self.is_ready = (
            self.state is ChannelState.OPEN
            and self._busy is None
            and not self._backlog
            and self._assembly is None
            and self.tx is None
        )

    # Closing.

    def fail(self, exc: AmqpError) -> None:
        """Close this channel with an error and wait for the client's ``close-ok``."""
        if self.state is ChannelState.OPEN:
            if self._assembly is not None:
                exc.about("exchange", split_route(self._assembly.route)[0])
            self.connection.broker.refused(self.connection, exc, self)
            self.close(is_caused_by_broker=exc.is_caused_by_broker)
            self.state = ChannelState.CLOSING
            self.send(m.ChannelClose(exc.code, exc.reply_text(), exc.class_id, exc.method_id))

    def close(self, *, is_caused_by_broker: bool = False) -> None:
        """Release the channel's resources. The broker requeues its unacked messages.

        A message uses a delivery attempt only if it was written to the socket, and the client has caused the close.
        """
        if self.state is not ChannelState.OPEN:
            return
        self.state = ChannelState.CLOSED
        self.is_ready = False
        self._busy = None
        self._drop_assembly()
        if self.tx is not None:
            self.rollback(self.tx)
            self.tx = None
        self._backlog.clear()
        self._account_backlog(-self._backlog_size)
        holders = dict.fromkeys(self.consumers.values())
        holders.update(dict.fromkeys(consumer for consumer, _ in self.unacked.values()))
        connection = self.connection
        if not (is_caused_by_broker or connection.is_closed_by_broker):
            offsets = connection.unsent_offsets
            written = connection.written_offset
            oldest = islice(self.unacked, MAX_SETTLED_PER_STEP)
            sent = [tag for tag in oldest if not offsets or offsets.get((self, tag), -1) < written]
            for consumer, positions in self.unacked.take_by_tags(sent):
                consumer.attempted = positions
        self.unacked.clear()
        for consumer in self.consumers.values():
            consumer.return_buffered()
        events = self.connection.broker.events
        started = [consumer for consumer in self.consumers.values() if consumer.has_started]
        for consumer in started:
            events.consumer_stopped(consumer)
        events.channel_closed(self, len(started))
        for tag in list(self.consumers):
            self.forget_consumer(tag)
        self.connection.broker.release(self, list(holders))

    # Outgoing frames.

    def send(self, method: m.Method) -> None:
        self.connection.write(method_frame(self.number, method))

    def send_content(self, method: bytes, header: bytes, body: bytes | memoryview) -> None:
        """Send a content-bearing method. ``method`` is the payload of the method frame."""
        connection = self.connection
        connection.out += content_frames(self.number, method, header, body, connection.frame_max)
        connection.on_output()

    # Called by the broker.

    @isolate_errors
    def on_acked(self, first: int, last: int) -> None:
        """Confirm the messages with publish sequence numbers ``first`` to ``last``."""
        if self.confirms is not None and self.state is ChannelState.OPEN:
            self.connection.counts.confirm += last - first + 1
            self.connection.write(self.confirms.encode_acks(first, last))
        elif self.tx is not None:
            self.tx.on_confirmed(last - first + 1)

    @isolate_errors
    def on_nacked(self, first: int, last: int) -> None:
        """Nack the messages with publish sequence numbers ``first`` to ``last``."""
        self.connection.broker.refused(self.connection, message_rejected(), self, last - first + 1)
        if self.confirms is not None and self.state is ChannelState.OPEN:
            self.connection.write(self.confirms.encode_nacks(first, last))
        elif self.tx is not None:
            self.tx.on_confirmed(last - first + 1, is_rejected=True)

    def missed(self, first: int, last: int) -> None:
        """Nack messages whose only destination queue was deleted before it stored them."""
        self.on_nacked(first, last)

    def on_unavailable(self, first: int, last: int) -> bool:
        """Confirm buffered messages. A transient queue does not promise that they outlive a node."""
        self.on_acked(first, last)
        return True

    # Transactions.

    def select_tx(self) -> None:
        """Put the channel in transaction mode."""
        if self.tx is None:
            self.tx = Transaction()
            self.is_ready = False

    def rollback(self, tx: Transaction) -> None:
        """Discard the publishes and acknowledgments buffered in ``tx``."""
        self._account_memory(-tx.rollback())

    def commit(self, tx: Transaction, done: Callable[[bool], None]) -> None:
        """Publish the buffered messages, then apply the acknowledgments, and call ``done`` when all are committed.

        If a queue rejects a message, ``done`` gets False and no acknowledgment is applied. Messages that
        other queues accepted are not rolled back. It also gets False if an acknowledgment's queue has crashed.
        """

        def settled(queues: dict[Queue, None]) -> None:
            tx.await_confirms(len(queues), partial(self.connection.call_isolated, done))
            for queue in queues:
                queue.commit_settlements(lambda is_committed: tx.on_confirmed(1, not is_committed))
            tx.on_all_sent()

        def published(is_success: bool) -> None:
            if self.tx is not tx:
                return  # the channel was closed in the meantime
            if is_success:
                self._settle_in_steps(_split_settlements(tx.take_settlements()), {}, settled)
            else:
                done(False)

        tx.await_confirms(len(tx.publishes), published)
        self._send_tx_publishes(tx)

    def recover(self, tx: Transaction) -> None:
        """Requeue the unacked deliveries that ``tx`` has not settled. Later input waits for it."""
        finish = self.begin_wait()

        def settled(queues: dict[Queue, None]) -> None:
            finish()
            self.resume()

        steps = _split_settlements([(Outcome.NACK, tx.list_unsettled(self.unacked))])
        self._settle_in_steps(steps, {}, settled)

    def _settle_in_steps(
        self,
        steps: Iterator[tuple[Outcome, list[int]]],
        queues: dict[Queue, None],
        done: Callable[[dict[Queue, None]], None],
    ) -> None:
        """Settle deliveries by their tags, and call ``done`` with their queues unless the channel closes first."""
        if self.state is not ChannelState.OPEN:
            return
        count = 0
        for outcome, tags in steps:
            groups = self.unacked.take_by_tags(tags)
            self.settle(groups, outcome)
            queues.update((consumer.queue, None) for consumer, _ in groups)
            count += len(tags)
            if count >= MAX_SETTLED_PER_STEP:
                self.connection.defer(partial(self._settle_in_steps, steps, queues, done))
                return
        done(queues)

    def _send_tx_publishes(self, tx: Transaction) -> None:
        time_slice = self.connection.broker.slice
        while tx.publishes:
            if time_slice.is_over:
                self.connection.defer(partial(self._send_tx_publishes, tx))
                return
            publish = tx.take()
            self._account_memory(-publish.size)
            self._publish_tx_message(tx, publish)
        if self.tx is tx:
            tx.on_all_sent()

    def _publish_tx_message(self, tx: Transaction, publish: TxPublish) -> None:
        tx.published += 1
        self.unsequenced += 1
        try:
            # A route stays cached only until permissions change, but it does not cover CC and BCC keys.
            if publish.is_special or publish.route not in self.connection.routes:
                self.connection.broker.authorize_tx_publish(self, publish.route, publish.header)
        except AmqpError as exc:
            self.fail(exc.during(*PUBLISH_IDS))
            return
        publish.target.publish(
            self, tx.published, publish.route, publish.header, publish.body, publish.mandatory
        )

    def returned(self, route: bytes, header: bytes, body: bytes) -> None:
        """Return an unroutable mandatory message to its publisher."""
        if self.state is ChannelState.OPEN:
            self.send_content(_RETURN + route, header, body)

    @isolate_errors
    def cancelled_by_broker(self, consumer: Consumer) -> None:
        """Cancel a consumer whose queue was deleted, and notify the client if it supports that."""
        if self.consumers.get(consumer.tag) is not consumer:
            return
        self.connection.broker.refused(self.connection, consumer_canceled(consumer.queue.name), self)
        self.remove_consumer(consumer)
        if self.connection.has_capability("consumer_cancel_notify"):
            cancel = m.BasicCancel(consumer.tag, nowait=True)
            if self._busy is None:
                self.send(cancel)
            else:
                self._pending_cancels.append(cancel)

    @isolate_errors
    def revoke_consumer(self, consumer: Consumer) -> None:
        """Cancel a consumer that has lost its queue to an exclusive consumer.

        The channel is closed with 403 if the client does not support ``basic.cancel``: it must not keep believing
        that it has exclusive access.
        """
        if self.connection.has_capability("consumer_cancel_notify"):
            consumer.return_buffered()
            self.cancelled_by_broker(consumer)
        else:
            self.fail(exclusive_use(consumer.queue.name, self.connection.vhost).attribute_to_broker())

    # Consumers and their unacked messages.

    def start_consumer(self, consumer: Consumer) -> None:
        """Enable deliveries, after ``basic.consume-ok`` has been sent."""
        if self.consumers.get(consumer.tag) is consumer:
            consumer.has_started = True
            self.connection.broker.events.consumer_started(consumer)
        consumer.is_active = self.connection.can_deliver
        consumer.needs_delivery_check = self.shared_prefetch.needs_delivery_check(consumer)
        if consumer.buffered:
            buffered, consumer.buffered = consumer.buffered, []
            consumer.deliver(buffered)

    def outstanding(self) -> dict[Consumer, list[int]]:
        """Return the queue positions of each consumer's unacked messages, in delivery order."""
        positions = self.unacked.positions()
        for consumer in self.consumers.values():
            if consumer.buffered:
                positions.setdefault(consumer, []).extend(delivery[0] for delivery in consumer.buffered)
        return positions

    def add_consumer(self, consumer: Consumer) -> None:
        self.consumers[consumer.tag] = consumer
        self.connection.state_bytes += consumer.size
        self.connection.owner.usage.consumer_count += 1

    def forget_consumer(self, tag: str) -> None:
        self.connection.state_bytes -= self.consumers.pop(tag).size
        self.connection.owner.usage.consumer_count -= 1

    def remove_consumer(self, consumer: Consumer) -> None:
        self.forget_consumer(consumer.tag)
        if consumer.has_started:
            self.connection.broker.events.consumer_stopped(consumer)
        consumer.is_active = False
        consumer.needs_delivery_check = True
        self.shared_prefetch.remove(consumer)

    def set_prefetch(self, limit: int) -> None:
        """Set the prefetch count of new consumers, and for py-amqp also of running ones. 0 means unlimited.

        A Celery worker raises the count for each ETA task that it holds, and stalls if that has no effect. It
        uses the global prefetch for this only before RabbitMQ 4.0 (docs/design/protocols.md#rabbitmqs-identity).
        """
        self.prefetch = limit
        if self.connection.client_properties.get("product") == CELERY_CLIENT:
            for consumer in self.consumers.values():
                if consumer.uses_shared_prefetch:  # A stream reader must keep its limit.
                    consumer.own_prefetch = limit
            self._apply_prefetch()

    def set_global_prefetch(self, limit: int) -> None:
        """Set the prefetch count that all consumers on the channel share. 0 means unlimited."""
        self.shared_prefetch.limit = limit
        self._apply_prefetch()

    def _apply_prefetch(self) -> None:
        for consumer in self.consumers.values():
            consumer.needs_delivery_check = self.shared_prefetch.needs_delivery_check(consumer)
            prefetch = self.shared_prefetch.effective_prefetch(consumer)
            if prefetch != consumer.prefetch:
                consumer.prefetch = prefetch
                if consumer.granted_credit is None:
                    consumer.queue.limit(consumer)
        self.shared_prefetch.refill()

    def deliver_checked(self, consumer: Consumer, batch: Sequence[Delivery]) -> None:
        """Send, buffer or requeue deliveries for a consumer that is inactive or under a global prefetch."""
        if self.state is not ChannelState.OPEN:
            # the broker has already requeued this consumer's messages, including those in flight
            return
        if self.consumers.get(consumer.tag) is not consumer:
            consumer.return_unsent([delivery[0] for delivery in batch])
        elif not self.connection.can_deliver:
            # These are only returned to the queue. Their content is charged to no owner, so it must not stay.
            consumer.buffered.extend((delivery[0], delivery[1], b"", b"", b"") for delivery in batch)
        elif not consumer.is_active:
            consumer.buffered.extend(batch)
        else:
            self.shared_prefetch.deliver(consumer, batch)

    def settle(self, groups: PositionGroups, outcome: Outcome) -> None:
        """Forward the client's ack, nack or reject to the queues."""
        for consumer, positions in groups:
            self.settle_one(consumer, positions, outcome)

    def settle_tag(self, tag: int, multiple: bool, outcome: Outcome) -> None:
        """Settle the delivery ``tag``, or all up to it. If there are very many, later input waits for it."""
        self.settle(self.unacked.take(tag, multiple), outcome)
        self._is_settling = tag in self.unacked
        if self._is_settling:
            self.connection.has_paced_settlements = True
            self.connection.defer(partial(self._continue_settling, self.begin_wait(), tag, outcome))

    def _continue_settling(self, finish: Callable[[], bool], tag: int, outcome: Outcome) -> None:
        if finish():
            self.settle_tag(tag, True, outcome)
        self.resume()

    def settle_one(self, consumer: Consumer, positions: list[int], outcome: Outcome) -> None:
        """Settle one consumer's messages, and pass the freed shared prefetch to waiting consumers."""
        count = len(positions)
        consumer.unsettled -= count
        consumer.last_settled = consumer.busy_since = self.connection.now
        if outcome is Outcome.ACK:
            self.connection.counts.ack += count
            self.acked += count
            consumer.acked += count
        if consumer.uses_shared_prefetch:
            self.shared_prefetch.unsettled -= count
        consumer.queue.settle(consumer, positions, outcome)
        if self.shared_prefetch.waiting:
            self.shared_prefetch.refill()


def _split_settlements(settlements: list[tuple[Outcome, list[int]]]) -> Iterator[tuple[Outcome, list[int]]]:
    for outcome, tags in settlements:
        for start in range(0, len(tags), MAX_SETTLED_PER_STEP):
            yield outcome, tags[start : start + MAX_SETTLED_PER_STEP]
