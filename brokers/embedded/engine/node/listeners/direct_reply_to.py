"""Direct reply-to: replies go straight to the requesting channel, bypassing all queues.

A channel that consumes from the pseudo-queue ``amq.rabbitmq.reply-to`` gets an address, which replaces
``reply_to`` in its requests. A message published to that address through the default exchange reaches the
channel from any node. Replies are not stored: a reply whose channel is gone is dropped, as in RabbitMQ
(https://www.rabbitmq.com/docs/direct-reply-to). A node counts the replies that it drops, and those that another
node had not confirmed when their connection broke.
"""

from __future__ import annotations

import logging
import secrets
from collections.abc import Callable, Sequence
from hashlib import sha256
from struct import Struct

from brokers.embedded.engine.core.amqp import errors
from brokers.embedded.engine.core.amqp.constants import AMQP_PROTOCOL, DIRECT_REPLY_TO
from brokers.embedded.engine.core.amqp.limits import ITEM_OVERHEAD_BYTES
from brokers.embedded.engine.core.client import (
    ClientChannel,
    ClientConsumer,
    Outcome,
)
from brokers.embedded.engine.safe_log import RateLimit

_log = logging.getLogger(__name__)
_log.addFilter(RateLimit())

ADDRESS_PREFIX = DIRECT_REPLY_TO + "."

REPLY = 0
EXISTS_QUERY = 1
EXISTS_RESULT = 2
"""The frame types between nodes: a reply, a query for whether an address exists, and its result."""

MAX_PENDING_QUERIES = 1024
MAX_HELD_BYTES = 16 << 20
"""Limit of the replies that wait for their destination. Further replies are dropped."""

_REPLY_HEADER = Struct(">BHHI")
_QUERY_HEADER = Struct(">BQH")
_RESULT_FRAME = Struct(">BQ?")


class ReplyQueue:
    """The pseudo-queue of direct reply-to consumers. It stores no messages, so there is nothing to acknowledge."""

    name = DIRECT_REPLY_TO
    group = -1

    def limit(self, consumer: ClientConsumer, on_applied: Callable[[], None] | None = None) -> None:
        """Ignore a prefetch change, because replies are not limited."""

    def settle(self, consumer: ClientConsumer, positions: Sequence[int], outcome: Outcome) -> None:
        """Do nothing, because replies need no acknowledgement."""

    def commit_settlements(self, done: Callable[[bool], None]) -> None:
        done(True)


class DirectReplies:
    """The reply addresses of this node's channels, and the routing of replies to other nodes.

    ``send(node, parts, address)`` sends a frame to a peer, in order with the other frames for that address,
    and returns False if the peer is unreachable. Replies are held while ``is_current()`` is false, because
    the node may have missed a revocation. The replies for a peer are held while ``is_silent(node)``: it may be
    paused, and its clients may still wait for them. A client of this node never waits for such a peer.
    ``has_backlog(node)`` is true while frames for a peer wait to be sent, and a later frame could overtake them.
    """

    def __init__(
        self,
        me: int,
        send: Callable[[int, Sequence[bytes], str], bool],
        is_current: Callable[[], bool] = lambda: True,
        is_silent: Callable[[int], bool] = lambda node: False,
        is_connected: Callable[[int], bool] = lambda node: True,
        has_backlog: Callable[[int], bool] = lambda node: False,
    ) -> None:
        self._has_backlog = has_backlog
        self._is_current = is_current
        self.is_silent = is_silent
        self._is_connected = is_connected
        self._held: dict[int, list[tuple[str, bytes, bytes, bytes]]] = {}
        self._held_bytes = 0
        self._me = me
        self._send = send
        self._queue = ReplyQueue()
        self._consumers: dict[str, ClientConsumer] = {}
        self._addresses: dict[ClientChannel, str] = {}
        self._pending_queries: dict[int, tuple[int, Callable[[bool], None]]] = {}
        """The queried node and the callback, by query ID."""
        self._last_query_id = 0
        self._unconfirmed: dict[int, int] = {}
        """The number of replies that each peer is not known to have received."""
        self._barriers: dict[int, tuple[int, int]] = {}
        """By peer, the ID of the query whose result confirms the replies before it, and their number."""
        self.dropped_count = 0
        """The replies that have not reached their channel, or may not have."""
        self.reschedule: Callable[[], None] = lambda: None
        """Called when ``needs_tick`` becomes true."""
        self.sending_vhosts: set[str] = set()
        """The virtual hosts that have published replies since the last tick at which no live peer had a backlog."""

    # -- channels -------------------------------------------------------------------------------------

    def consume(self, channel: ClientChannel, consumer: ClientConsumer) -> None:
        """Register the channel's reply consumer.

        Raise ``AmqpError`` 406 if it uses manual acknowledgements or another protocol than AMQP, or if the channel
        already has one.
        """
        if channel.connection.protocol != AMQP_PROTOCOL:
            # Replies have no flow control, so another node could send more than this one can translate.
            raise errors.precondition_failed("direct reply-to needs AMQP; use a temporary queue for replies")
        if not consumer.no_ack:
            raise errors.precondition_failed("reply consumer cannot acknowledge")
        if channel in self._addresses:
            raise errors.precondition_failed("reply consumer already set")
        address = (
            f"{ADDRESS_PREFIX}{self._me}.{secrets.token_urlsafe(18)}.{_vhost_tag(channel.connection.vhost)}"
        )
        consumer.queue = self._queue
        self._addresses[channel] = address
        self._consumers[address] = consumer

    def address(self, channel: ClientChannel) -> str:
        """Return the channel's reply address. Raise ``AmqpError`` 406 if it has no reply consumer."""
        address = self._addresses.get(channel)
        if address is None:
            raise errors.precondition_failed("fast reply consumer does not exist")
        return address

    def forget(self, channel: ClientChannel) -> None:
        """Remove the channel's reply consumer, if it has one."""
        address = self._addresses.pop(channel, None)
        if address is not None:
            del self._consumers[address]

    def is_reply_consumer(self, consumer: ClientConsumer) -> bool:
        return getattr(consumer, "queue", None) is self._queue

    # -- addresses ------------------------------------------------------------------------------------

    def exists(self, address: str, on_result: Callable[[bool], None]) -> None:
        """Call ``on_result`` with whether a channel has this address.

        For an address on a peer the callback can run later. An address on a silent peer counts as existing,
        because replies to it are held.
        """
        node = node_of(address)
        if node is None or node == self._me:
            on_result(address in self._consumers)
            return
        if self.is_silent(node):
            on_result(True)
            return
        if not self._send_query(node, address):
            on_result(False)
            return
        self._pending_queries[self._last_query_id] = node, on_result
        self.reschedule()
        if len(self._pending_queries) > MAX_PENDING_QUERIES:
            del self._pending_queries[next(iter(self._pending_queries))]

    def _send_query(self, node: int, address: str) -> bool:
        self._last_query_id += 1
        raw = address.encode()
        return self._send(
            node, [_QUERY_HEADER.pack(EXISTS_QUERY, self._last_query_id, len(raw)), raw], address
        )

    def deliver(self, address: str, route: bytes, header: bytes, body: bytes) -> None:
        """Deliver a reply to the channel that has ``address``, if there is one."""
        node = node_of(address)
        if node is None:
            return
        if self._can_send_to(node):
            if self._held:
                self._resume_deliveries()
            self._send_reply(node, address, route, header, body)
        elif self._held_bytes < MAX_HELD_BYTES:
            self._held.setdefault(node, []).append((address, route, header, body))
            self.reschedule()
            self._held_bytes += ITEM_OVERHEAD_BYTES + len(route) + len(header) + len(body)
        else:
            self._report_loss(1, node, "too many replies are waiting for it")

    def _report_loss(self, count: int, node: int, reason: str) -> None:
        self.dropped_count += count
        _log.warning(
            "Up to %d direct replies for the clients of node %d were dropped: %s", count, node, reason
        )

    def _can_send_to(self, node: int) -> bool:
        return self._is_current() if node == self._me else not self.is_silent(node)

    def needs_tick(self) -> bool:
        return bool(self._held or self._pending_queries or self._unconfirmed)

    def tick(self) -> None:
        """Send held replies and barriers, and answer the queries to peers that have stopped responding."""
        self._resume_deliveries()
        for node, count in self._unconfirmed.items():
            if node not in self._barriers and not self._has_backlog(node) and self._send_query(node, ""):
                self._barriers[node] = self._last_query_id, count
        for number, (node, _) in list(self._pending_queries.items()):
            is_silent = self.is_silent(node)
            if is_silent or not self._is_connected(node):
                self._finish_query(number, is_silent)

    def _finish_barrier(self, node: int, number: int) -> None:
        barrier = self._barriers.get(node)
        if barrier is None or barrier[0] != number:
            return
        del self._barriers[node]
        self._unconfirmed[node] -= barrier[1]
        if not self._unconfirmed[node]:
            del self._unconfirmed[node]

    def _finish_query(self, number: int, exists: bool) -> None:
        if number in self._pending_queries:
            _, on_result = self._pending_queries.pop(number)
            on_result(exists)

    def _resume_deliveries(self) -> None:
        """Send the held replies that need not wait any longer."""
        for node in list(filter(self._can_send_to, self._held)):
            for address, route, header, body in self._held.pop(node):
                self._held_bytes -= ITEM_OVERHEAD_BYTES + len(route) + len(header) + len(body)
                self._send_reply(node, address, route, header, body)

    def _send_reply(self, node: int, address: str, route: bytes, header: bytes, body: bytes) -> None:
        if node != self._me:
            raw = address.encode()
            head = _REPLY_HEADER.pack(REPLY, len(raw), len(route), len(header))
            if not self._send(node, [head + raw + route + header, body], address):
                self._report_loss(1, node, "it is unreachable")
            elif node in self._unconfirmed:
                self._unconfirmed[node] += 1
            else:
                self._unconfirmed[node] = 1
                self.reschedule()
            return
        consumer = self._consumers.get(address)
        if consumer is not None and consumer.channel.connection.can_deliver:
            consumer.send([(0, False, route, header, body)])  # Prefetch limits do not apply to replies.
        else:  # The client has stopped waiting, which is too common for a warning.
            self.dropped_count += 1

    # -- other nodes ----------------------------------------------------------------------------------

    def peer_down(self, node: int) -> None:
        """Count the replies that a broken connection may have lost. Sending them again could duplicate them."""
        self._barriers.pop(node, None)
        if count := self._unconfirmed.pop(node, 0):
            self._report_loss(count, node, "the connection to it broke")

    def receive(self, node: int, frame: bytes, rest: bytes) -> None:
        """Handle a peer's frame, with a large body in ``rest``. Raise ``ValueError`` if it is malformed."""
        kind = frame[0]
        if kind == REPLY and len(frame) >= _REPLY_HEADER.size:
            _, *sizes = _REPLY_HEADER.unpack_from(frame)
            address, route, header, body = _split_frame(frame, _REPLY_HEADER.size, sizes)
            self.deliver(address.decode(), route, header, body + rest)
        elif kind == EXISTS_QUERY and len(frame) >= _QUERY_HEADER.size:
            _, number, size = _QUERY_HEADER.unpack_from(frame)
            raw, _ = _split_frame(frame, _QUERY_HEADER.size, [size])
            queried = raw.decode()
            self._send(node, [_RESULT_FRAME.pack(EXISTS_RESULT, number, queried in self._consumers)], queried)
        elif kind == EXISTS_RESULT and len(frame) == _RESULT_FRAME.size:
            _, number, exists = _RESULT_FRAME.unpack(frame)
            self._finish_barrier(node, number)
            self._finish_query(number, exists)
        else:
            raise ValueError(
                f"malformed direct reply-to message from another node: kind {kind}, {len(frame)} bytes"
            )


class ReplyTarget:
    """The publish target (``client.Target``) for messages sent to a direct reply-to address."""

    __slots__ = ("_address", "_replies")

    def __init__(self, replies: DirectReplies, address: str) -> None:
        self._replies = replies
        self._address = address

    def publish(
        self, channel: ClientChannel, tag: int, route: bytes, header: bytes, body: bytes, mandatory: bool
    ) -> None:
        """Deliver a reply to its consumer, and confirm it at once.

        As in RabbitMQ 4.2, the reply counts as routed even if its consumer is gone, so it is never returned.
        """
        self._replies.sending_vhosts.add(channel.connection.vhost)
        self._replies.deliver(self._address, route, header, body)
        if tag:
            channel.on_acked(tag, tag)


def is_reachable_from(address: str, vhost: str) -> bool:
    """Return whether publishers in ``vhost`` may use ``address``.

    An address without a vhost tag is allowed, because no consumer has such an address.
    """
    tags = address.removeprefix(ADDRESS_PREFIX).split(".")[2:]
    return not tags or tags == [_vhost_tag(vhost)]


def _vhost_tag(vhost: str) -> str:
    return sha256(vhost.encode("utf-8", "surrogateescape")).hexdigest()[:12]


def node_of(address: str) -> int | None:
    """Return the node that issued the address, or None if the address is malformed."""
    number, dot, _ = address.removeprefix(ADDRESS_PREFIX).partition(".")
    return int(number) if dot and address.isascii() and number.isdigit() and len(number) < 6 else None


def _split_frame(frame: bytes, pos: int, sizes: Sequence[int]) -> list[bytes]:
    """Return consecutive pieces of ``sizes`` starting at ``pos``, followed by the remainder."""
    pieces = []
    for size in sizes:
        pieces.append(frame[pos : pos + size])
        pos += size
    if pos > len(frame):
        raise ValueError(
            f"a direct reply-to message of {len(frame)} bytes from another node is truncated; expected at "
            f"least {pos}"
        )
    return [*pieces, frame[pos:]]
