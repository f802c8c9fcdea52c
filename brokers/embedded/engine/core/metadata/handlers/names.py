"""Resolve client-supplied names and check access to the named resources."""

from __future__ import annotations

from collections.abc import Sequence

from brokers.embedded.engine.core.amqp import errors
from brokers.embedded.engine.core.amqp.errors import resource
from brokers.embedded.engine.core.amqp.properties import BasicProperties, parse_expiration
from brokers.embedded.engine.core.metadata.authorization import (
    CONSOLE_USER,
    Authorizer,
    Principal,
    UserAuthorizer,
    user_name,
)
from brokers.embedded.engine.core.metadata.equivalence import check_exclusive_access
from brokers.embedded.engine.core.metadata.handlers.decision import Context
from brokers.embedded.engine.core.metadata.state_machine import Metadata
from brokers.embedded.engine.core.metadata.topology import (
    DEFAULT_EXCHANGE,
    EVENT_EXCHANGE,
    Binding,
    Exchange,
    QueueInfo,
    ResourceKind,
)
from brokers.embedded.engine.core.metadata.vhost import VHost
from brokers.embedded.engine.core.queue.arguments import STREAM
from brokers.embedded.engine.core.routing.budget import WorkBudget
from brokers.embedded.engine.core.routing.router import check_sender_routes
from brokers.embedded.engine.core.routing.tables import routing_type

_NO_LINE_ENDS = str.maketrans("", "", "\r\n")
_EVENT_SUBSCRIBER_TAGS = frozenset({"monitoring", "administrator"})


def strip_newlines(name: str) -> str:
    """Remove CR and LF from a name, as RabbitMQ does. This also prevents log injection."""
    return name.translate(_NO_LINE_ENDS)


def resolve_queue_name(context: Context, name: str) -> str:
    """Return the queue name, where an empty name means the queue last declared on the channel.

    Raise ``AmqpError`` 404 if the channel has not declared a queue.
    """
    if name:
        return strip_newlines(name)
    if not context.last_queue:
        raise errors.no_previous_queue()
    return context.last_queue


def check_not_stream(queue: QueueInfo, method: str) -> None:
    """Raise ``AmqpError`` 540 if the queue is a stream, from which ``method`` cannot remove messages."""
    if queue.type == STREAM:
        description = resource(ResourceKind.QUEUE, queue.name, queue.vhost)
        raise errors.not_implemented(f"{method} not supported by stream queues {description}")


def get_readable_queue(metadata: Metadata, context: Context, name: str) -> QueueInfo:
    """Return the queue if the context's user and connection may read from it.

    Raises:
        AmqpError: 403 without read permission, 404 if the queue does not exist, 405 if it is exclusive to
            another connection.
    """
    metadata.authorizer(context.user, context.vhost).read(ResourceKind.QUEUE, name)
    queue = metadata.state.queue(context.vhost, name)
    check_exclusive_access(queue, context.connection)
    return queue


def authorize_publish(
    metadata: Metadata,
    vhost: str,
    user: Principal,
    exchange: str,
    keys: Sequence[str] = (),
    budget: WorkBudget | None = None,
) -> VHost:
    """Check that ``user`` may publish to ``exchange`` with all routing ``keys``, and return the vhost.

    The result is valid until ``metadata.generation`` changes.

    Raises:
        AmqpError: 403 without write permission or for an internal exchange, 404 if the exchange does not
            exist, 406 if topic permission checks exceed ``budget``.
    """
    authorizer = metadata.authorizer(user, vhost)
    authorizer.check_write(ResourceKind.EXCHANGE, exchange)
    if exchange != DEFAULT_EXCHANGE:
        target = metadata.state.exchange(vhost, exchange)
        if target.internal:
            raise errors.access_refused(
                f"cannot publish to internal {resource(ResourceKind.EXCHANGE, exchange, vhost)}"
            )
        if routes_by_topic(target):
            for key in keys:
                authorizer.check_topic("write", exchange, key, budget)
    return metadata.state.vhost(vhost)


def routes_by_topic(exchange: Exchange | None) -> bool:
    return exchange is not None and routing_type(exchange) == "topic"


def check_binding_source(authorizer: Authorizer, vhost: VHost, binding: Binding) -> None:
    """Raise ``AmqpError`` 403 unless the user may read from the source exchange with the binding's key."""
    authorizer.read(ResourceKind.EXCHANGE, binding.source)
    if routes_by_topic(vhost.exchanges.get(binding.source)):
        authorizer.check_topic("read", binding.source, binding.routing_key)


def check_event_subscriber(metadata: Metadata, context: Context) -> None:
    """Raise ``AmqpError`` 403 unless the user may receive the events of all virtual hosts.

    In RabbitMQ, an operator must enable a plugin before the read permission on one virtual host reveals them.
    """
    user = context.user
    if context.is_event_exchange_enabled or user is None or user == CONSOLE_USER:
        return
    account = metadata.state.users.get(user) if isinstance(user, str) else user
    if account is None or _EVENT_SUBSCRIBER_TAGS.isdisjoint(account.tags):
        raise errors.access_refused(
            f"access to {resource(ResourceKind.EXCHANGE, EVENT_EXCHANGE, context.vhost)} refused for user "
            f"'{user_name(user)}': give the user the monitoring tag, "
            "or set MQ_EVENT_EXCHANGE=yes"
        )


def check_forwarding(authorizer: Authorizer, vhost: VHost, exchange: str, key: str | None = None) -> None:
    """Raise ``AmqpError`` 403 unless the user may have the broker forward messages to ``exchange``.

    ``key`` is the routing key that they get, or None if they keep their own. Forwarded messages are not checked,
    so without this a dead-letter exchange, alternate exchange or exchange binding would bypass topic permissions.
    """
    authorizer.check_write(ResourceKind.EXCHANGE, exchange)
    target = vhost.exchanges.get(exchange)
    # A missing exchange may be declared as a topic exchange later. A stored topic permission shows that intent. A
    # token's scopes do not: without a routing key pattern, they could never name a missing exchange of any type.
    if routes_by_topic(target) or (target is None and isinstance(authorizer, UserAuthorizer)):
        authorizer.check_topic("write", exchange, key)


def check_properties(properties: BasicProperties) -> None:
    """Apply the AMQP listener's property validation to a message that arrives by another path.

    Raise ``AmqpError`` 406 for an invalid expiration, CC or BCC.
    """
    if properties.expiration is not None:
        parse_expiration(properties.expiration)
    check_sender_routes(properties.headers or {})
