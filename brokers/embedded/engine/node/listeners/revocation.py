"""Revokes the access of connected clients after a user, permission, virtual host or token has changed.

Permissions are checked when a client acquires a resource, and not for each message. So every change is followed
by a *review* that repeats those checks for everything that the affected connections still hold. A review can take
several event loop iterations, during which ``admit_delivery`` checks each batch of deliveries.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from functools import cache, partial
from typing import Any

from brokers.embedded.engine.core.amqp.assembly import accept_header
from brokers.embedded.engine.core.amqp.constants import DIRECT_REPLY_TO, Reply
from brokers.embedded.engine.core.amqp.errors import AmqpError
from brokers.embedded.engine.core.amqp.properties import decode_properties
from brokers.embedded.engine.core.amqp.routes import split_route
from brokers.embedded.engine.core.client import (
    ClientConnection,
    ClientConsumer,
)
from brokers.embedded.engine.core.metadata.authorization import CONSOLE_USER, Authorizer
from brokers.embedded.engine.core.metadata.handlers.names import (
    authorize_publish,
    check_binding_source,
    strip_newlines,
)
from brokers.embedded.engine.core.metadata.state_machine import Metadata
from brokers.embedded.engine.core.metadata.topology import Binding, ResourceKind
from brokers.embedded.engine.core.mqtt.topics import is_session_queue
from brokers.embedded.engine.core.pacing import TimeSlice
from brokers.embedded.engine.core.routing.budget import WorkBudget
from brokers.embedded.engine.core.routing.router import sender_routes

Steps = Iterator[None]
"""A permission check of a connection in progress. It yields after each step, so it can be interrupted."""


def _has_remote_permissions(connection: ClientConnection) -> bool:
    """Return whether the HTTP backend authorizes the client. That backend reports no changes to review."""
    return connection.account is not None and connection.account.remote is not None


class Revocation:
    """Rechecks the permissions of a node's open connections after access has changed.

    ``connection_ids`` has the ID under which each connection owns exclusive queues.
    """

    def __init__(self, metadata: Metadata, time_slice: TimeSlice, connection_ids: Mapping[Any, str]) -> None:
        self._metadata = metadata
        self._slice = time_slice
        self._connection_ids = connection_ids
        self._reviews: dict[ClientConnection, bool] = {}
        """Connections under review, and whether another change has arrived since the review began."""

    def review(self, connection: ClientConnection) -> None:
        """Close the connection, or those of its channels that hold something that is no longer permitted.

        Closing returns unacknowledged messages to their queues and rolls back transactions.
        """
        connection.routes.clear()
        connection.checked_header = b""
        if reason := self.reason_to_close(connection):
            connection.close_soon(reason)
        elif connection in self._reviews:
            # Not restarted: a client that keeps updating its token would postpone the end of its review.
            self._reviews[connection] = True
        elif connection.is_running and not _has_remote_permissions(connection):
            self._reviews[connection] = False
            self._slice.run(
                partial(
                    connection.call_isolated,
                    self._continue_permission_check,
                    connection,
                    self._permission_check_steps(connection),
                ),
                vhost=connection.vhost,
            )

    def admit_delivery(self, consumer: ClientConsumer) -> bool:
        """Check a consumer's read permission before a delivery, while a permission change is processed.

        Close the channel if the permission was revoked. Return False if the delivery has to wait.
        """
        connection = consumer.channel.connection
        if consumer.is_get_holder:
            connection.close_if_pending()  # ``close_soon`` suspends consumers, but not the answer to a get.
        if connection not in self._reviews:
            return True
        name = consumer.queue.name
        vhost = self._metadata.state.vhosts.get(connection.vhost)
        queue = None if vhost is None else vhost.queues.get(name)
        if queue is not None and (queue.exclusive is not None or is_session_queue(name)):
            return False  # The queue can have too many bindings to check here, and only its owner waits.
        try:
            self._metadata.authorizer(connection.principal, connection.vhost).read(ResourceKind.QUEUE, name)
        except AmqpError as error:
            consumer.channel.fail(error.attribute_to_broker())
        return True

    def forget(self, connection: ClientConnection) -> None:
        self._reviews.pop(connection, None)

    def reason_to_close(self, connection: ClientConnection) -> str | None:
        """Return why the connection's login or virtual host is no longer valid, or None."""
        state = self._metadata.state
        name = connection.user
        vhost = connection.vhost
        user = state.users.get(name)
        if connection.account is not None:
            if connection.account.internal not in (None, user):
                return f"user '{name}' was changed or deleted"
        elif connection.token is not None:
            if user is not None:
                return f"the token's user name '{name}' now belongs to an internal user"
        elif name != CONSOLE_USER:
            if user is None:
                return f"user '{name}' was deleted"
            if user.password_hash != connection.password_hash:
                return f"password of user '{name}' was changed"
        if not vhost:
            return None
        if vhost not in state.vhosts:
            return f"vhost '{vhost}' is deleted"
        if _has_remote_permissions(connection):
            return None
        try:
            self._metadata.check_open(connection.principal, vhost)
        except AmqpError:
            return f"access to vhost '{vhost}' was revoked for user '{name}'"
        return None

    def _continue_permission_check(self, connection: ClientConnection, steps: Steps) -> None:
        if connection not in self._reviews:
            return
        for _ in steps:
            if self._slice.is_over:
                self._slice.defer(
                    partial(connection.call_isolated, self._continue_permission_check, connection, steps),
                    self,
                    connection.vhost,
                )
                return
        if self._reviews.pop(connection, False):
            self.review(connection)

    def _permission_check_steps(self, connection: ClientConnection) -> Steps:
        allowed = self._metadata.authorizer(connection.principal, connection.vhost)
        try:
            yield from self._check_exclusive_bindings(connection, allowed)
        except AmqpError as error:
            connection.close_soon(
                f"the user is no longer permitted to have a binding of its exclusive queue or session: {error.text}"
            )
            return
        check_read = cache(partial(allowed.read, ResourceKind.QUEUE))
        for channel in list(connection.channels.values()):
            try:
                for queue in channel.queues_in_use():
                    if queue != DIRECT_REPLY_TO:  # As in RabbitMQ, this needs no permission.
                        check_read(strip_newlines(queue))
                    yield
                for route, header in channel.pending_publishes():
                    self.check_publish(connection, route, header)
                    yield
            except AmqpError as error:
                channel.fail(error.attribute_to_broker())
            yield

    def _check_exclusive_bindings(self, connection: ClientConnection, allowed: Authorizer) -> Steps:
        """Recheck the permissions for bindings of the client's exclusive queues, and for its MQTT subscriptions.

        Other bindings are shared, and stay.
        """
        state = self._metadata.state
        vhost = state.vhosts.get(connection.vhost)
        if vhost is None:
            return
        owner = self._connection_ids.get(connection, "")
        # A bind that was authorized before the change can commit after this review. These are listed first, so
        # that one that commits during the review is not missed either.
        for bind in [c.pending_bind for c in connection.channels.values() if c.pending_bind is not None]:
            target = vhost.queues.get(strip_newlines(bind.queue))
            if target is not None and target.exclusive == owner:
                source = strip_newlines(bind.exchange)
                pending = Binding(vhost.name, source, ResourceKind.QUEUE, target.name, bind.routing_key)
                check_binding_source(allowed, vhost, pending)
            yield
        client_id = allowed.client_id and vhost.mqtt.resolve_client_id(connection.user, allowed.client_id)
        for subscription in tuple(vhost.mqtt.subscriptions.get(client_id or "", ())):
            check_binding_source(allowed, vhost, subscription.to_binding(vhost.name))
            yield
        for queue in state.queues_of_connection(owner):
            for binding in tuple(vhost.bindings_to((ResourceKind.QUEUE, queue.name))):
                check_binding_source(allowed, vhost, binding)
                yield
            yield

    def check_publish(self, connection: ClientConnection, route: bytes, header: bytes) -> None:
        """Raise ``AmqpError`` if the user is no longer permitted to publish a message that was accepted."""
        if _has_remote_permissions(connection):
            return
        exchange, key = split_route(route)
        is_special = accept_header(connection, header)
        others = sender_routes(decode_properties(header).headers or {}) if is_special else ()
        keys = (key, *others)
        try:
            authorize_publish(
                self._metadata, connection.vhost, connection.principal, exchange, keys, WorkBudget()
            )
        except AmqpError as error:
            # A missing exchange matters only when the message is routed.
            if error.code != Reply.NOT_FOUND:
                raise
