"""A channel: keeps the order of its methods, waits for the broker, and closes on errors of its own.

A synchronous method whose answer is the broker's makes the channel *busy*: what follows on this channel
waits until the answer came, while other channels go on. What the methods do is in ``handlers``.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Iterator, Sequence
from enum import Enum
from functools import partial
from itertools import chain
from typing import TYPE_CHECKING, Concatenate, ParamSpec

from brokers.engine.core.amqp import methods as m
from brokers.engine.core.amqp.assembly import PUBLISH, Assembly
from brokers.engine.core.amqp.confirms import Confirms
from brokers.engine.core.amqp.constants import FRAME_METHOD, Reply
from brokers.engine.core.amqp.errors import AmqpError, WorkLimitExceeded, exclusive_use, unexpected_frame
from brokers.engine.core.amqp.frames import content_frames, method_frame
from brokers.engine.core.amqp.handlers import handle
from brokers.engine.core.amqp.limits import ITEM
from brokers.engine.core.amqp.port import Outcome
from brokers.engine.core.amqp.prefetch import SharedPrefetch
from brokers.engine.core.amqp.routes import PUBLISH_IDS
from brokers.engine.core.amqp.transaction import HeldPublish, Transaction
from brokers.engine.core.amqp.unacked import AckWatch, Groups, Unacked

if TYPE_CHECKING:
    from brokers.engine.core.amqp.connection import Connection
    from brokers.engine.core.amqp.consumer import Consumer
    from brokers.engine.core.amqp.port import Delivery, Target

_RETURN = m.encode(m.BasicReturn())[:-2]
"""``basic.return`` without its route, the exchange and the key: always for want of a queue (312)."""
_CLOSE = b"\x00\x14\x00\x28"
_CLOSE_OK = b"\x00\x14\x00\x29"


Taken = ParamSpec("Taken")


def contained(
    take: Callable[Concatenate[Channel, Taken], None],
) -> Callable[Concatenate[Channel, Taken], None]:
    """For what the broker calls at any time; see ``Connection.answer``."""

    def call(channel: Channel, /, *args: Taken.args, **more: Taken.kwargs) -> None:
        channel.connection.answer(take, channel, *args, **more)

    return call


class ChannelState(Enum):
    OPEN = "open"
    CLOSING = "closing"
    """The server has sent ``channel.close`` and waits for the client's ``close-ok``."""
    CLOSED = "closed"


class Channel:
    """One channel of a connection; made by ``channel.open``."""

    def __init__(self, connection: Connection, number: int) -> None:
        self.connection = connection
        self.number = number
        self.state = ChannelState.OPEN
        self.ready = True
        """Open, idle, nothing half received: the scanner may hand over whole publishes and acks."""
        self.confirms: Confirms | None = None
        self.tx: Transaction | None = None
        """Set in transaction mode; such a channel is never ``ready``."""
        self.consumers: dict[str, Consumer] = {}
        self.unacked = Unacked()
        self.ack_watch = AckWatch()
        self.delivered = 0
        """The last delivery tag given out."""
        self.acked = 0
        self.unsequenced = 0
        """Messages published while not in confirm mode; see ``published``."""
        self.prefetch = 0
        """The limit of each consumer started from now on (qos global=False), 0 for none."""
        self.shared = SharedPrefetch()
        self.last_queue = ""
        """The queue declared last: what an empty queue name means."""
        self.fetching_from: str | None = None
        """The queue of a ``basic.get`` that has not been answered yet."""
        self.pending_bind: m.QueueBind | None = None
        """A ``queue.bind`` that has not been answered yet."""
        self._assembly: Assembly | None = None
        self._busy: object | None = None
        self._notices: list[m.BasicCancel] = []
        """Said after the answer that is waited for: who deletes a queue hears of that before its consumers do."""
        self._backlog: deque[tuple[int, bytes]] = deque()
        self._backlog_size = 0
        self._draining = False

    def __repr__(self) -> str:
        return f"Channel({self.number}, {self.state.value})"

    @property
    def published(self) -> int:
        """How many messages came by this channel, those of transactions once they are committed."""
        return self.sequenced + self.unsequenced

    @property
    def sequenced(self) -> int:
        """How many of them came in confirm mode."""
        return self.confirms.published if self.confirms is not None else 0

    def queues_in_use(self) -> Iterator[str]:
        """Return the queues that the channel consumes from or holds messages of now, with repetitions."""
        consumers = chain(tuple(self.consumers.values()), (held[0] for held in tuple(self.unacked.values())))
        # A consumer has no queue until its permission has been checked.
        names = (consumer.queue.name for consumer in consumers if hasattr(consumer, "queue"))
        return chain(() if self.fetching_from is None else (self.fetching_from,), names)

    def pending_publishes(self) -> Iterator[tuple[bytes, bytes]]:
        """Return the route and header of each message that is partly received or held by a transaction now."""
        partly_received = (self._assembly,) if self._assembly is not None and self._assembly.header else ()
        messages: tuple[Assembly | HeldPublish, ...] = (
            *partly_received,
            *(self.tx.publishes if self.tx else ()),
        )
        return ((message.route, message.header) for message in messages)

    # Frames in.

    def frame(self, kind: int, payload: bytes) -> None:
        """Take a frame, now or when what it must wait for is answered. Raises ``AmqpError``."""
        if self.state is not ChannelState.OPEN:
            self._frame_while_closing(payload[:4] if kind == FRAME_METHOD else b"")
        elif self._busy is not None or self._backlog:
            self._backlog.append((kind, payload))
            self._waiting(len(payload) + ITEM)
        else:
            self._frame(kind, payload)

    def _frame_while_closing(self, ident: bytes) -> None:
        if ident == _CLOSE:
            self.send(m.ChannelCloseOk())
        elif ident == _CLOSE_OK:
            self.state = ChannelState.CLOSED
            self.connection.forget(self)

    def _frame(self, kind: int, payload: bytes) -> None:
        if self._assembly is not None:
            self._count(self._assembly.add(kind, payload))
            if self._assembly.complete:
                self._publish(self._assembly)
        elif kind != FRAME_METHOD:
            raise unexpected_frame("expected method frame, got non method frame instead")
        elif payload.startswith(PUBLISH):
            self._assembly = Assembly(self.connection, payload)
            self.ready = False
            self._count(self._assembly.size)
        else:
            handle(self, m.decode_method(payload))

    def _publish(self, message: Assembly) -> None:
        self._drop_assembly()
        self._update_ready()
        target = self._target(message.route, message.header, message.special)
        self.connection.counts.publish += 1
        if self.tx is not None:
            held = HeldPublish(
                message.route, message.header, message.body, message.mandatory, message.special
            )
            self._count(self.tx.hold(held))
            return
        tag = 0
        if self.confirms is not None:
            tag = self.confirms.published = self.confirms.published + 1
        else:
            self.unsequenced += 1
        target.publish(self, tag, message.route, message.header, message.body, message.mandatory)

    def _drop_assembly(self) -> None:
        if self._assembly is not None:
            self._count(-self._assembly.size)
            self._assembly = None

    def _count(self, octets: int) -> None:
        self.connection.broker.memory.count(self.connection, octets)

    def _target(self, route: bytes, header: bytes, special: bool) -> Target:
        if special:
            return self.resolve_special(route, header)
        target = self.connection.routes.get(route)
        return self.resolve(route) if target is None else target

    def resolve_special(self, route: bytes, header: bytes) -> Target:
        """Where one message leads that asks for more than its route says. Raises ``AmqpError``."""
        try:
            return self.connection.broker.resolve_special(self, route, header)
        except AmqpError as exc:
            raise exc.during(*PUBLISH_IDS) from None

    def resolve(self, route: bytes) -> Target:
        """Where ``route``, a checked one, leads; asked of the broker. Raises ``AmqpError``."""
        try:
            return self.connection.broker.resolve(self, route)
        except AmqpError as exc:
            raise exc.during(*PUBLISH_IDS) from None

    # Waiting for the broker.

    def wait(self) -> Callable[[], bool]:
        """Become busy. The returned function ends that; it says False when the channel closed meanwhile."""
        token = self._busy = object()
        self.ready = False

        def finish() -> bool:
            if self.state is not ChannelState.OPEN:
                return False
            if self._busy is not token:
                raise RuntimeError(f"{self!r}: the broker answered a call twice")
            self._busy = None
            return True

        return finish

    def resume(self) -> None:
        """Take what has waited, until something has to wait again."""
        if self._notices and self._busy is None and self.state is ChannelState.OPEN:
            notices, self._notices = self._notices, []
            for notice in notices:
                self.send(notice)
        if self._draining:
            return
        self._draining = True
        time = self.connection.broker.slice
        try:
            while self._backlog and self._busy is None and self.state is ChannelState.OPEN:
                if time.over:
                    time.later(partial(self.connection.answer, self.resume), self.connection.user)
                    break
                kind, payload = self._backlog.popleft()
                self._waiting(-len(payload) - ITEM)
                self._frame(kind, payload)
        except AmqpError as exc:
            self.connection.failed(exc, self)
        finally:
            self._draining = False
            self._update_ready()

    def _waiting(self, change: int) -> None:
        self._backlog_size += change
        self.connection.add_waiting(change)

    def _update_ready(self) -> None:
        self.ready = (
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
            self.close()
            self.state = ChannelState.CLOSING
            self.send(m.ChannelClose(exc.code, exc.reply_text(), exc.class_id, exc.method_id))

    def close(self) -> None:
        """Let go of everything; the broker gives back what is unsettled."""
        if self.state is not ChannelState.OPEN:
            return
        self.state = ChannelState.CLOSED
        self.ready = False
        self._busy = None
        self._drop_assembly()
        if self.tx is not None:
            self.rollback(self.tx)
            self.tx = None
        self._backlog.clear()
        self._waiting(-self._backlog_size)
        holders = dict.fromkeys(self.consumers.values())
        holders.update(dict.fromkeys(consumer for consumer, _ in self.unacked.values()))
        self.unacked.clear()
        self._return_unsent()
        self.consumers.clear()
        self.connection.broker.release(self, list(holders))

    # Frames out.

    def send(self, method: m.Method) -> None:
        self.connection.write(method_frame(self.number, method))

    def send_content(self, method: bytes, header: bytes, body: bytes) -> None:
        """``method`` is the payload of the method frame."""
        connection = self.connection
        connection.out += content_frames(self.number, method, header, body, connection.frame_max)
        connection.written()

    # Called by the broker.

    @contained
    def confirmed(self, first: int, last: int) -> None:
        """The messages with the publish sequence numbers ``first`` to ``last`` are safe."""
        if self.confirms is not None and self.state is ChannelState.OPEN:
            self.connection.counts.confirm += last - first + 1
            self.connection.write(self.confirms.confirmed(first, last))
        elif self.tx is not None:
            self.tx.answered(last - first + 1)

    @contained
    def refused(self, first: int, last: int) -> None:
        """The messages ``first`` to ``last`` were not taken."""
        if self.confirms is not None and self.state is ChannelState.OPEN:
            self.connection.write(self.confirms.refused(first, last))
        elif self.tx is not None:
            self.tx.answered(last - first + 1, refused=True)

    missed = refused
    """The only queue that the messages were for was deleted before it had them."""

    # Transactions.

    def select(self) -> None:
        """Be in transaction mode from now on."""
        if self.tx is None:
            self.tx = Transaction()
            self.ready = False

    def rollback(self, tx: Transaction) -> None:
        """Forget what ``tx`` holds."""
        self._count(-tx.rollback())

    def commit(self, tx: Transaction, done: Callable[[bool], None]) -> None:
        """Publish what ``tx`` holds; when all of it is safe, settle; then ``done(whole)``.

        Not whole: a queue refused a message; then nothing is settled, and what others took stays.
        """

        def committed(whole: bool) -> None:
            if self.tx is not tx:
                return  # the channel has closed meanwhile
            if whole:
                for groups, outcome in tx.settlements(self.unacked):
                    self.settle(groups, outcome)
            done(whole)

        tx.begin(committed)
        self._send_held(tx)

    def _send_held(self, tx: Transaction) -> None:
        time = self.connection.broker.slice
        while tx.publishes:
            if time.over:
                time.later(partial(self.connection.answer, self._send_held, tx), self.connection.user)
                return
            publish = tx.take()
            self._count(-publish.size)
            self._publish_held(tx, publish)
        if self.tx is tx:
            tx.sent()

    def _publish_held(self, tx: Transaction, publish: HeldPublish) -> None:
        tx.published += 1
        self.unsequenced += 1
        try:
            target = self._target(publish.route, publish.header, publish.special)
            target.publish(self, tx.published, publish.route, publish.header, publish.body, publish.mandatory)
        except AmqpError as exc:
            if isinstance(exc, WorkLimitExceeded) or exc.code == Reply.ACCESS_REFUSED:
                # The message has destinations, so the commit must not succeed.
                self.fail(exc.during(*PUBLISH_IDS))
                return
            # The exchange was there when this was published and is gone: the message has no way to go.
            if publish.mandatory:
                self.returned(publish.route, publish.header, publish.body)
            tx.answered(1)

    def returned(self, route: bytes, header: bytes, body: bytes) -> None:
        """A mandatory message found no queue: it goes back to its publisher."""
        if self.state is ChannelState.OPEN:
            self.send_content(_RETURN + route, header, body)

    @contained
    def cancelled_by_broker(self, consumer: Consumer) -> None:
        """The queue of ``consumer`` is gone: tell the client, if it wants to know."""
        if self.consumers.get(consumer.tag) is not consumer:
            return
        self.remove_consumer(consumer)
        if self.connection.capable("consumer_cancel_notify"):
            notice = m.BasicCancel(consumer.tag, nowait=True)
            if self._busy is None:
                self.send(notice)
            else:
                self._notices.append(notice)

    @contained
    def revoke_consumer(self, consumer: Consumer) -> None:
        """Cancel a consumer that has lost its queue to an exclusive consumer.

        The channel is closed with 403 if the client does not support ``basic.cancel``: it must not keep believing
        that it has exclusive access.
        """
        if self.connection.capable("consumer_cancel_notify"):
            self.cancelled_by_broker(consumer)
        else:
            self.fail(exclusive_use(consumer.queue.name, self.connection.vhost))

    # Consumers and what they hold.

    def start_consumer(self, consumer: Consumer) -> None:
        """The client knows of the consumer now: deliveries may go out."""
        consumer.live = not self.connection.is_close_pending
        consumer.gated = self.shared.gates(consumer)
        if consumer.early:
            early, consumer.early = consumer.early, []
            consumer.deliver(early)

    def outstanding(self) -> dict[Consumer, list[int]]:
        """The positions that each consumer holds unsettled, in the order of delivery."""
        found = self.unacked.positions()
        for consumer in self.consumers.values():
            if consumer.early:
                found.setdefault(consumer, []).extend(delivery[0] for delivery in consumer.early)
        return found

    def _return_unsent(self) -> None:
        """Give back what no client has seen."""
        for consumer in self.consumers.values():
            if consumer.early:
                consumer.give_back([delivery[0] for delivery in consumer.early])

    def remove_consumer(self, consumer: Consumer) -> None:
        """Forget a consumer."""
        del self.consumers[consumer.tag]
        consumer.live = False
        consumer.gated = True
        self.shared.forget(consumer)

    def share_prefetch(self, limit: int) -> None:
        """From now on all consumers of the channel share ``limit``, 0 for none."""
        self.shared.limit = limit
        for consumer in self.consumers.values():
            consumer.gated = self.shared.gates(consumer)
            prefetch = self.shared.prefetch_of(consumer)
            if prefetch != consumer.prefetch:
                consumer.prefetch = prefetch
                if consumer.promised is None:
                    consumer.queue.limit(consumer)
        self.shared.refill()

    def deliver_gated(self, consumer: Consumer, batch: Sequence[Delivery]) -> None:
        """Deliver to a consumer that may not be there (any more), or not have room."""
        if self.state is not ChannelState.OPEN:
            return  # the broker has given back all that this consumer held, what is on its way included
        if self.consumers.get(consumer.tag) is not consumer:
            consumer.give_back([delivery[0] for delivery in batch])
        elif not consumer.live:
            consumer.early.extend(batch)
        else:
            self.shared.deliver(consumer, batch)

    def settle(self, groups: Groups, outcome: Outcome) -> None:
        """Tell the queues what the client decided."""
        for consumer, positions in groups:
            self.settle_one(consumer, positions, outcome)

    def settle_one(self, consumer: Consumer, positions: list[int], outcome: Outcome) -> None:
        """Tell the queue of ``consumer``, and let those have more who wait for room."""
        count = len(positions)
        consumer.unsettled -= count
        consumer.last_settled = consumer.busy_since = self.connection.now
        if outcome is Outcome.ACK:
            self.connection.counts.ack += count
            self.acked += count
            consumer.acked += count
        if consumer.shares:
            self.shared.unsettled -= count
        consumer.queue.settle(consumer, positions, outcome)
        if self.shared.waiting:
            self.shared.refill()
