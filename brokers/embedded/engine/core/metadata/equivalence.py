"""RabbitMQ's equivalence checks for redeclaring an existing queue or exchange.

The error texts are part of the interface, because applications and users search for them.
"""

from __future__ import annotations

from brokers.embedded.engine.core.amqp import errors
from brokers.embedded.engine.core.amqp.errors import resource
from brokers.embedded.engine.core.extensions import RECIPIENT
from brokers.embedded.engine.core.messages.table_values import (
    Arguments,
    string_argument,
    type_name,
    values_equal,
)
from brokers.embedded.engine.core.metadata.policies import ALTERNATE_EXCHANGE
from brokers.embedded.engine.core.metadata.topology import Exchange, QueueInfo, ResourceKind
from brokers.embedded.engine.core.mqtt.topics import RETAINED_QUEUE, is_session_queue
from brokers.embedded.engine.core.queue.arguments import (
    QUEUE_ARGUMENTS,
    QUEUE_TYPE,
    STREAM,
    check_consumer_arguments,
)
from brokers.embedded.engine.core.routing.delayed import DELAYED_TYPE


def check_queue_equivalent(
    queue: QueueInfo, durable: bool, auto_delete: bool, exclusive: str | None, arguments: Arguments
) -> None:
    """Check the redeclaration of a queue. ``exclusive`` is the connection ID for an exclusive declaration.

    Raises:
        AmqpError: 405 if the queue's exclusive owner differs, 406 if another property or argument differs.
    """
    if queue.exclusive != exclusive:
        raise errors.queue_locked(queue.name, queue.vhost)
    checker = _EquivalenceChecker(ResourceKind.QUEUE, queue.name, queue.vhost)
    checker.field("durable", queue.durable, durable)
    checker.field("auto_delete", queue.auto_delete, auto_delete)
    for key in QUEUE_ARGUMENTS:
        if key in arguments or key in queue.arguments:
            checker.argument(key, queue.arguments, arguments)


def check_exchange_equivalent(
    exchange: Exchange, type_: str, durable: bool, auto_delete: bool, internal: bool, arguments: Arguments
) -> None:
    """Check the redeclaration of an exchange. Raise ``AmqpError`` 406 if it is not equivalent.

    Only the arguments that RabbitMQ compares are checked.
    """
    checker = _EquivalenceChecker(ResourceKind.EXCHANGE, exchange.name, exchange.vhost)
    checker.field("type", exchange.type, type_)
    checker.field("durable", exchange.durable, durable)
    checker.field("auto_delete", exchange.auto_delete, auto_delete)
    checker.field("internal", exchange.internal, internal)
    for key in (ALTERNATE_EXCHANGE, DELAYED_TYPE):
        checker.argument(key, exchange.arguments, arguments)


def check_exclusive_access(queue: QueueInfo, connection: str) -> None:
    """Raise ``AmqpError`` 405 if the queue is exclusive to another connection, or only forwards dead letters."""
    if queue.exclusive not in (None, connection) or queue.is_deleted:
        raise errors.queue_locked(queue.name, queue.vhost)


def get_string_argument(
    kind: ResourceKind, name: str, vhost: str, arguments: Arguments, key: str
) -> str | None:
    """Return the argument ``key``, or None if absent. Raise ``AmqpError`` 406 if it is not a string."""
    if key not in arguments:
        return None
    value = string_argument(arguments, key)
    if value is None:
        actual_type = type_name(arguments[key])
        raise errors.precondition_failed(
            f"invalid type '{actual_type}' for arg '{key}' in {resource(kind, name, vhost)}"
        )
    return value


class _EquivalenceChecker:
    """Compares a declaration with an existing queue or exchange."""

    def __init__(self, kind: ResourceKind, name: str, vhost: str) -> None:
        self.kind = kind
        self.name = name
        self.vhost = vhost

    def field(self, field: str, current: bool | str, received: bool | str) -> None:
        if current != received:
            self.fail(field, f"'{_format_value(received)}'", f"'{_format_value(current)}'")

    def argument(self, key: str, current: Arguments, received: Arguments) -> None:
        if key in current and key in received:
            if not values_equal(current[key], received[key]):
                self.fail(key, f"'{_format_value(received[key])}'", f"'{_format_value(current[key])}'")
        elif key in current or key in received:
            if key == QUEUE_TYPE and STREAM not in (current.get(key), received.get(key)):
                return  # an omitted type is equivalent to classic and quorum, which are both replicated
            self.fail(key, _describe(received, key), _describe(current, key))

    def fail(self, key: str, received: str, current: str) -> None:
        raise errors.inequivalent_argument(key, self.kind, self.name, self.vhost, received, current)


def _format_value(value: object) -> str:
    if isinstance(value, bool):
        return "true" if value else "false"
    return "undefined" if value is None else str(value)


def _describe(arguments: Arguments, key: str) -> str:
    if key not in arguments:
        return "none"
    return f"the value '{_format_value(arguments[key])}' of type '{type_name(arguments[key])}'"


def check_consumer(queue: QueueInfo, exclusive: bool, arguments: Arguments) -> None:
    """Validate a basic.consume request.

    Raises:
        AmqpError: 406 for an invalid argument, 403 for an exclusive consumer on a single-active-consumer
            queue.
    """
    check_consumer_arguments(resource(ResourceKind.QUEUE, queue.name, queue.vhost), arguments)
    if queue.name == RETAINED_QUEUE or (is_session_queue(queue.name) and not arguments.get(RECIPIENT)):
        raise errors.precondition_failed(
            f"queue '{queue.name}' holds messages for MQTT clients; bind your own queue to their exchange instead"
        )
    if exclusive and queue.arguments.get("x-single-active-consumer") is True:
        raise errors.exclusive_use(queue.name, queue.vhost)


def check_replicated(
    vhost: str, name: str, durable: bool, auto_delete: bool, exclusive: bool, arguments: Arguments
) -> None:
    """Raise ``AmqpError`` 406 if a quorum queue or stream is auto-delete, exclusive or non-durable."""
    if arguments.get(QUEUE_TYPE) not in ("quorum", STREAM):
        return
    for is_violated, property_ in (
        (auto_delete, "auto-delete"),
        (exclusive, "exclusive-owner"),
        (not durable, "non-durable"),
    ):
        if is_violated:
            raise errors.precondition_failed(
                f"invalid property '{property_}' for {resource(ResourceKind.QUEUE, name, vhost)}"
            )
