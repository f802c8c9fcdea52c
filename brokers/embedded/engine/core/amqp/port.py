"""The interface between the AMQP protocol layer and the broker.

``Connection``, ``Channel`` and ``Consumer`` implement the protocol. A ``Broker`` (in ``engine.node``) routes,
stores and dispatches messages. The protocol layer calls the broker through these interfaces, and the broker
calls back through those of ``core.client``. Nothing here performs I/O.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import TYPE_CHECKING, Protocol

if TYPE_CHECKING:
    from brokers.embedded.engine.core.accounting import ResourceAccount
    from brokers.embedded.engine.core.amqp.channel import Channel
    from brokers.embedded.engine.core.amqp.connection import Connection
    from brokers.embedded.engine.core.amqp.consumer import Consumer
    from brokers.embedded.engine.core.amqp.errors import AmqpError
    from brokers.embedded.engine.core.amqp.limits import PublishFlowControl
    from brokers.embedded.engine.core.amqp.methods import BasicConsume, BasicGet, Method
    from brokers.embedded.engine.core.client import CompletionCallback, ReplyCallback, Target
    from brokers.embedded.engine.core.metadata.topology import QueueInfo
    from brokers.embedded.engine.core.pacing import TimeSlice


class ClientObserver(Protocol):
    """Receives the start and the end of each channel and consumer, exactly once."""

    def channel_opened(self, channel: Channel) -> None: ...

    def channel_closed(self, channel: Channel, consumer_count: int) -> None: ...

    def consumer_started(self, consumer: Consumer) -> None: ...

    def consumer_stopped(self, consumer: Consumer) -> None: ...


class Router(Protocol):
    """Authorizes and routes publishes."""

    def may_impersonate(self, connection: Connection) -> bool:
        """Return whether the connection's user may name another user as the sender of a message.

        The broker resets ``connection.checked_header`` when the answer may have changed.
        """

    def resolve(self, channel: Channel, route: bytes) -> Target:
        """Return the destination queues of ``route``, an encoded exchange and routing key.

        The result is cached in ``connection.routes`` if possible. The broker clears that cache when the topology
        changes. Raise ``AmqpError`` 404 if the exchange does not exist, or 403 without permission.
        """

    def resolve_special(self, channel: Channel, route: bytes, header: bytes) -> Target:
        """Return the destinations of one message whose header may have CC, BCC, x-death or direct reply-to.

        The target rewrites the header if necessary. Raise ``AmqpError`` like ``resolve``, or 406 for an
        invalid CC or BCC type or a direct reply-to without a reply consumer.
        """

    def resolve_once(
        self,
        channel: Channel,
        route: bytes,
        header: bytes,
        extra_queues: Sequence[QueueInfo],
        unique_keys: Sequence[bytes],
    ) -> Target:
        """Return the destinations of one message, including ``extra_queues``. Raise like ``resolve``.

        A queue that has recently stored a message with one of the ``unique_keys`` drops and confirms this one.
        """

    def pin(self, target: Target, header: bytes) -> tuple[Target, int]:
        """Route a transaction's message now, for publishing at the commit.

        Return a target that later changes of exchanges and bindings do not affect, and the bytes of memory that
        it holds. Raise ``AmqpError`` like ``Target.publish``.
        """


class Topology(Protocol):
    """Declares, binds, purges and deletes exchanges and queues."""

    def call(self, channel: Channel, method: Method, done: ReplyCallback) -> None:
        """Execute a method of the ``exchange`` or ``queue`` class, and pass the reply to ``done``.

        The channel checks only the syntax. The broker checks names, permissions and equivalence.
        """


class Subscriptions(Protocol):
    """Starts and stops consumers."""

    def consume(
        self, channel: Channel, consumer: Consumer, method: BasicConsume, done: ReplyCallback
    ) -> None:
        """Start ``consumer`` (its tag already chosen). The broker sets ``consumer.queue`` before ``done``."""

    def cancel(self, consumer: Consumer) -> None:
        """Stop delivering to ``consumer``. It retains its unacked messages."""

    def get(
        self,
        channel: Channel,
        method: BasicGet,
        create_holder: Callable[[], Consumer],
        done: Callable[..., None],
    ) -> None:
        """Execute basic.get, and call ``done(delivery | None, ready_count, holder)`` or ``done(error)``.

        ``holder`` is a pseudo-consumer that holds all messages that the channel fetched from this queue.
        """


class Broker(Protocol):
    """The services that a node provides to its AMQP connections."""

    flow: PublishFlowControl
    memory: ResourceAccount
    slice: TimeSlice

    @property
    def events(self) -> ClientObserver: ...

    @property
    def router(self) -> Router: ...

    @property
    def topology(self) -> Topology: ...

    @property
    def subscriptions(self) -> Subscriptions: ...

    def server_properties(self) -> dict[str, object]: ...

    def authenticate(
        self, connection: Connection, user: str, password: str, done: CompletionCallback
    ) -> None:
        """Check a password, and call ``done`` with None or with RabbitMQ's 403 ACCESS_REFUSED error.

        If the password is an access token, the broker sets ``connection.token`` and ``connection.user`` from
        it.
        """

    def update_secret(self, connection: Connection, secret: str, done: CompletionCallback) -> None:
        """Replace the connection's access token. Calls ``done`` with error 530 if the new one is refused."""

    def admit_channel(self, connection: Connection) -> AmqpError | None:
        """Return error 530 if the connection's user may not open another channel."""

    def open(self, connection: Connection, vhost: str, done: CompletionCallback) -> None:
        """Open ``vhost``. Call ``done`` with None, or with 530 NOT_ALLOWED if it is missing or access is denied."""

    def authorize_tx_publish(self, channel: Channel, route: bytes, header: bytes) -> None:
        """Raise ``AmqpError`` if the permission for a transaction's message was revoked after its publish."""

    def release(self, channel: Channel, consumers: Sequence[Consumer]) -> None:
        """Remove a closing channel's consumers, including those for ``basic.get``, and requeue their messages."""

    def refused(
        self, connection: Connection, error: AmqpError, channel: Channel | None = None, count: int = 1
    ) -> None:
        """Count and log a refusal, or a close that the client has not requested."""

    def closed(self, connection: Connection) -> None:
        """Clean up after a closed connection, whose channels are already released."""

    def after_cleanup(self, connection: Connection, done: Callable[[], None]) -> None:
        """Call ``done`` once the effects of ``cancel``, ``release`` and ``closed`` are complete.

        The client gets its reply only then, so it can immediately reuse the names of its deleted queues.
        """
