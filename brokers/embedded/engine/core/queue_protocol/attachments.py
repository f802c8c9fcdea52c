"""The consumers of a queue leader: admission, credit, departure, and resumption after a reconnect."""

from __future__ import annotations

from collections.abc import Iterable

from brokers.embedded.engine.core.queue.consumers import ConsumerState
from brokers.embedded.engine.core.queue.delivery import Dispatcher
from brokers.embedded.engine.core.queue.intervals import IntervalSet
from brokers.embedded.engine.core.queue.journal import MessageEvent
from brokers.embedded.engine.core.queue_protocol import messages as m
from brokers.embedded.engine.core.queue_protocol.consumer_nodes import ConsumerNodes
from brokers.embedded.engine.core.queue_protocol.outbox import Outbox, PendingRequests
from brokers.embedded.engine.core.queue_protocol.recorder import Recorder
from brokers.embedded.engine.core.queue_protocol.settlements import ReturnReason, Settlements
from brokers.embedded.engine.core.queue_protocol.stream import StreamReaders


class Attachments:
    """Tracks which consumers are attached, and which nodes have yet to report theirs."""

    def __init__(
        self,
        group: int,
        term: int,
        dispatcher: Dispatcher,
        readers: StreamReaders,
        recorder: Recorder,
        outbox: Outbox,
        requests: PendingRequests,
        settlements: Settlements,
        nodes: Iterable[int],
    ) -> None:
        self._group = group
        self._term = term
        self._dispatcher = dispatcher
        self._readers = readers
        self._recorder = recorder
        self._outbox = outbox
        self._requests = requests
        self._settlements = settlements
        self.last_consumer_left = False
        """True after the last consumer has left. An auto-delete queue is then deleted."""
        self._join_count = 0
        self.awaited_nodes = set(nodes)
        """Nodes that have not finished reporting their consumers, which may hold messages from an earlier leader.
        """
        self.attach_replies: list[tuple[int, m.Message]] = []
        """Replies to new consumers.

        They wait until all nodes have reported their consumers and leadership is confirmed.
        """
        self._unreported_nodes: set[int] = set()
        """Silent nodes that may have consumers of an earlier leader. The queue does not expire meanwhile."""
        self.consumer_nodes = ConsumerNodes(dispatcher, requests)
        self._suspended: dict[int, set[int]] = {}
        """The nodes that have to report again, each with the consumers that it has not attached again yet."""
        self._nodes_with_readers: set[int] = set()
        """The suspended nodes that had stream readers."""

    @property
    def consumer_count(self) -> int:
        """The number of consumers and stream readers, excluding those that only hold unacked messages."""
        return len(self._readers) + len(self._dispatcher.consumers)

    def count_possible_consumers(self) -> int:
        """Count the consumers, and the silent nodes that may have further ones."""
        return self.consumer_count + len(self._nodes_with_readers) + len(self._unreported_nodes)

    @property
    def is_reserved(self) -> bool:
        """True if no message may be delivered, because the only eligible consumer may be on a silent node."""
        consumers = self._dispatcher.consumers
        if not consumers.is_single_active:
            return False
        active = consumers.active
        return bool(self.consumer_nodes.unreported) or (active is not None and active.is_suspended)

    def on_attach(self, node: int, message: m.Attach) -> None:
        key = (node, message.consumer)
        self._suspended.get(node, set()).discard(message.consumer)
        previous = self._dispatcher.attached.get(key)
        was_active = previous is not None and not previous.is_stopped
        self._dispatcher.stop(key)  # An exclusive consumer must not conflict with itself.
        order = message.order
        is_resuming = message.resumed and not message.holder
        # A consumer that was away while others were served goes to the end of the line, so that it does not
        # displace a single active consumer.
        was_passed = self._dispatcher.consumers.has_served if previous is None else previous.order > order
        is_returning = is_resuming and was_passed
        is_revoked = is_resuming and not self._revalidate(message.exclusive, order)
        in_use = not message.resumed and self._has_exclusive_conflict(message.exclusive)
        if not order or is_returning:
            order = self._next_order()
        if not in_use:
            consumer = ConsumerState(
                (node, message.consumer),
                message.credit,
                no_ack=message.no_ack,
                exclusive=message.exclusive,
                priority=message.priority,
                has_socket_credit=message.windowed,
                is_stopped=message.holder or is_revoked,
                is_suspended=node in self._suspended,
                order=order,
                identity=message.identity,
                address=message.address,
                includes_scheduled=message.includes_scheduled,
            )
            self._recorder.record(
                MessageEvent.HELD, consumer.receiver, self._dispatcher.attach(consumer, message.outstanding)
            )
            if not consumer.is_stopped:
                self.last_consumer_left = False
            elif was_active:  # It was canceled during the handshake, which discarded its ``Detach``.
                self._check_last_consumer()
        if not message.resumed:
            self.attach_replies.append((node, m.Attached(self._group, message.consumer, in_use, order)))
        elif is_revoked or is_returning:
            self._outbox.messages.append((node, m.Attached(self._group, message.consumer, is_revoked, order)))

    def _next_order(self) -> int:
        self._join_count += 1
        return self._term << 32 | self._join_count  # Sorts after consumers of earlier terms.

    def _revalidate(self, exclusive: bool, order: int) -> bool:
        """Return whether a reconnecting consumer may stay despite exclusivity, and revoke conflicting consumers.

        Of two conflicting consumers, the one that was admitted later stays, because the earlier one was considered
        gone by then. A consumer counts as admitted only once it has been notified.
        """
        if not self._has_exclusive_conflict(exclusive):
            return True
        conflicting = {
            other.key: other for other in self._dispatcher.consumers if exclusive or other.exclusive
        }
        unadmitted = {
            (node, reply.consumer) for node, reply in self.attach_replies if isinstance(reply, m.Attached)
        }
        if any(other.order > order for key, other in conflicting.items() if key not in unadmitted):
            return False
        self.attach_replies = [
            (node, reply)
            for node, reply in self.attach_replies
            if (node, getattr(reply, "consumer", 0)) not in conflicting
        ]
        for other in conflicting.values():
            self.revoke(other)
        return True

    def revoke(self, consumer: ConsumerState) -> None:
        """Stop delivering to a consumer, and notify its node."""
        node, number = consumer.key
        self._dispatcher.stop(consumer.key)
        if not consumer.unsettled:
            self._dispatcher.detach(consumer.key)
        self._outbox.messages.append((node, m.Attached(self._group, number, True, consumer.order)))

    def _has_exclusive_conflict(self, exclusive: bool) -> bool:
        consumers = self._dispatcher.consumers
        return consumers.exclusive_count > 0 or (exclusive and len(consumers) > 0)

    def on_held(self, node: int, message: m.Held) -> None:
        consumer = self._dispatcher.attached.get((node, message.consumer))
        if consumer is not None:
            self._recorder.record(
                MessageEvent.HELD, consumer.receiver, self._dispatcher.claim(consumer, message.runs)
            )

    def on_attach_reader(self, node: int, message: m.AttachReader) -> None:
        position = self._readers.attach((node, message.consumer), message)
        self.last_consumer_left = False
        self.attach_replies.append((node, m.ReaderAttached(self._group, message.consumer, position)))

    def on_credit(self, node: int, message: m.Credit) -> None:
        if (node, message.consumer) in self._readers:
            self._readers.credit((node, message.consumer), message.amount, message.size)
            return
        consumer = self._dispatcher.attached.get((node, message.consumer))
        if consumer is not None:
            self._dispatcher.grant(consumer, message.amount, message.size)

    def on_limit(self, node: int, message: m.Limit) -> None:
        if (node, message.consumer) in self._readers:
            self._readers.limit((node, message.consumer), message.prefetch)
            return
        consumer = self._dispatcher.attached.get((node, message.consumer))
        if consumer is None or consumer.is_stopped:
            return
        held = 0 if message.windowed else len(consumer.unsettled) + consumer.stale_unacked
        consumer.has_socket_credit = message.windowed
        self._dispatcher.grant(consumer, message.prefetch - held - consumer.credit)

    def on_detach(self, node: int, message: m.Detach) -> None:
        key = (node, message.consumer)
        if self._readers.remove(key):
            self._check_last_consumer()
            return
        consumer = self._dispatcher.attached.get(key)
        consumers = self._dispatcher.consumers
        if self._suspended and consumers.is_single_active and consumer is consumers.active:
            # The successor must be a consumer that can get messages now.
            for silent in [other for other in consumers if other.is_suspended]:
                consumers.remove(silent)
                silent.order = self._next_order()
                consumers.add(silent)
        if message.release:
            self._requests.cancel_gets(node, message.consumer)
            if consumer is not None and message.attempted:
                failed = [held for run in message.attempted for held in consumer.unsettled.remove(*run)]
                self._settlements.abandon(consumer, ReturnReason.FAILED, IntervalSet(0, failed))
            self._remove_consumer(key, ReturnReason.LOST if message.is_evicted or message.attempted else None)
            return
        if consumer is not None and consumer.no_ack:
            self._remove_consumer(key)
        elif consumer is not None:
            self._dispatcher.stop(key)
            if not consumer.unsettled:
                self._dispatcher.detach(key)
            self._check_last_consumer()

    def release_lost_get(self, key: tuple[int, int]) -> None:
        """Requeue the message of a ``basic.get`` that the client's node has repeated after a reconnect."""
        if key[1] in self._suspended.get(key[0], ()):
            self._suspended[key[0]].remove(key[1])
            self._remove_consumer(key, ReturnReason.UNSENT)  # The first response was lost in transit.

    def _remove_consumer(self, key: tuple[int, int], reason: ReturnReason | None = None) -> None:
        """Remove a consumer and requeue its unacked messages.

        A proxy settles no-ack deliveries as it writes them to the socket. The unsettled messages of a no-ack
        consumer were therefore never sent, unless its node was lost.
        """
        consumer = self._dispatcher.remove_consumer(key)
        if consumer is None:
            return
        if reason is None:
            reason = ReturnReason.UNSENT if consumer.no_ack else ReturnReason.FAILED
        self._settlements.abandon(consumer, reason, consumer.unsettled, consumer.previously_held)
        if not consumer.is_stopped:
            self._check_last_consumer()

    def _check_last_consumer(self) -> None:
        if not (self.consumer_count or self._nodes_with_readers):
            self.last_consumer_left = True

    def send_attach_replies(self) -> None:
        """Answer the new consumers. Refuse them if they could displace a consumer on a silent node."""
        has_conflict = self.consumer_nodes.may_have_exclusive_conflict
        replies, self.attach_replies = self.attach_replies, []
        for node, reply in replies:
            if has_conflict and isinstance(reply, m.Attached):
                self._dispatcher.remove_consumer((node, reply.consumer))
                self._outbox.messages.append(
                    (node, m.Attached(self._group, reply.consumer, True, reply.order))
                )
            else:
                self._outbox.messages.append((node, reply))

    def drop_attach_replies(self, node: int) -> None:
        """Drop the replies to new consumers that were pending before ``node`` reconnected."""
        self.attach_replies = [reply for reply in self.attach_replies if reply[0] != node]

    def _consumers_on(self, node: int) -> list[ConsumerState]:
        return [consumer for key, consumer in self._dispatcher.attached.items() if key[0] == node]

    def suspend_node(self, node: int) -> None:
        """Deliver nothing to ``node`` until it has reported again. Its consumers keep their unacked messages."""
        if self._readers.remove_node(node):
            self._nodes_with_readers.add(node)
        suspended = self._suspended[node] = set()
        for consumer in self._consumers_on(node):
            suspended.add(consumer.key[1])
            consumer.is_suspended = True
            self._dispatcher.consumers.update_credit(consumer)

    def release_recipients(self, node: int) -> None:
        """Let the recipients on an unreachable node resume elsewhere. No other client can get their messages."""
        if (recipients := self._dispatcher.recipients) is not None:
            for consumer in self._consumers_on(node):
                if consumer.address and not recipients.is_shared(consumer.address):
                    self._remove_consumer(consumer.key, ReturnReason.LOST)

    def proceed_without(self, nodes: Iterable[int]) -> None:
        """Serve the queue without the reports of silent ``nodes``. Call this before the first delivery."""
        for node in nodes:
            self.awaited_nodes.discard(node)
            self._unreported_nodes.add(node)
            self.consumer_nodes.add_unreported(node)

    def on_resumed(self, node: int, message: m.Resumed) -> None:
        # The node has reported all of its consumers. Any consumer or message that it did not report is gone.
        if message.term != self._term:
            return
        for consumer in self._consumers_on(node):
            reason = ReturnReason.UNSENT if consumer.no_ack else ReturnReason.LOST
            if consumer.key[1] in self._suspended.get(node, ()):
                self._remove_consumer(consumer.key, reason)
                continue
            if consumer.previously_held:
                self._settlements.abandon(consumer, reason, consumer.previously_held)
                consumer.previously_held = IntervalSet()
            consumer.is_suspended = False
            self._dispatcher.grant(consumer, 0)
        self._end_suspension(node)

    def remove_node(self, node: int) -> None:
        """Remove the consumers of a node whose clients are gone, and requeue their unacked messages."""
        self.suspend_node(node)
        for consumer in self._consumers_on(node):
            self._remove_consumer(consumer.key, ReturnReason.LOST)
        self._end_suspension(node)

    def _end_suspension(self, node: int) -> None:
        self._suspended.pop(node, None)
        self.awaited_nodes.discard(node)
        self._unreported_nodes.discard(node)
        self.consumer_nodes.unreported.discard(node)
        if node in self._nodes_with_readers:
            self._nodes_with_readers.remove(node)
            self._check_last_consumer()
