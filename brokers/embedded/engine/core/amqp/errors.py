"""AMQP errors with RabbitMQ's wording.

Clients and their tests match on reply texts, so the wording is part of the interface. ``AmqpError.text``
consists of the name of the reply code, " - " and an explanation.
"""

from __future__ import annotations

from collections.abc import Callable
from functools import partial
from typing import Literal

from brokers.embedded.engine.core.amqp.constants import BROKER_CODES, CHANNEL_CODES, Reply
from brokers.text.client_data import ClientText, quote, to_client_text

Scope = Literal["channel", "connection"]

_MAX_REPLY_TEXT_BYTES = 255


class AmqpError(Exception):
    """A protocol error that closes a channel or connection.

    ``code`` and ``text`` are the reply code and text. ``scope`` defaults from the code: soft errors close the
    channel and hard errors close the connection (AMQP 0-9-1, section 1.2). ``class_id`` and ``method_id``
    identify the failing method, or are 0.

    Build a text that contains any part of a message with ``quote``. The attribute ``text`` and ``str()`` then have
    a placeholder for that part, and only ``reply_text`` has all of it.
    """

    def __init__(
        self,
        code: int,
        text: str | ClientText,
        scope: Scope | None = None,
        class_id: int = 0,
        method_id: int = 0,
    ) -> None:
        super().__init__(code, str(text))
        self.code = code
        self.text = str(text)
        self.client_text = to_client_text(text)
        self.scope: Scope = scope or ("channel" if code in CHANNEL_CODES else "connection")
        self.class_id = class_id
        self.method_id = method_id
        self.is_caused_by_broker = code in BROKER_CODES
        """True if closing a channel with this error uses no delivery attempt of its unacked messages."""
        self.target = ("", "")
        """The kind and name of the resource that was requested, in case the text does not name it."""
        self.is_probe = False
        """True if the client has only asked whether a queue or exchange exists."""
        self.is_counted = False

    def __str__(self) -> str:
        return f"{self.code} {self.text}"

    def during(self, class_id: int, method_id: int) -> AmqpError:
        """Set the failing method, unless it is already set, and return the error."""
        if not self.class_id:
            self.class_id = class_id
            self.method_id = method_id
        return self

    def about(self, kind: str, name: str) -> AmqpError:
        """Set the ``target``, and return the error."""
        self.target = kind, name
        return self

    def attribute_to_broker(self) -> AmqpError:
        """Record that no action of the client has caused the error, whatever its code, and return the error."""
        self.is_caused_by_broker = True
        return self

    def reply_text(self) -> str:
        """Return the text for the client that has caused the error, including its data."""
        return truncate_reply_text(self.client_text.reveal())


def truncate_reply_text(text: str) -> str:
    """Return ``text`` as valid UTF-8 of at most 255 bytes. A truncated text ends in "..."."""
    text = text.encode("utf-8", "surrogateescape").decode("utf-8", "replace")
    raw = text.encode()
    if len(raw) <= _MAX_REPLY_TEXT_BYTES:
        return text
    return raw[: _MAX_REPLY_TEXT_BYTES - 3].decode("utf-8", "ignore") + "..."


class AuthorizationPending(AmqpError):
    """A permission check needs a decision of the HTTP backend. A caller that cannot wait treats it as a refusal.

    ``wait(retry)`` asks the backend, and calls ``retry`` in a later event loop iteration to repeat the operation.
    """

    def __init__(self, wait: Callable[[Callable[[], None]], None]) -> None:
        code = Reply.ACCESS_REFUSED
        super().__init__(code.value, f"{code.name} - the operation needs too many checks by the HTTP backend")
        self.wait = wait


class WorkLimitExceeded(AmqpError):
    """Routing a message, or matching a pattern, needs more than ``limit`` steps."""

    def __init__(self, limit: int) -> None:
        code = Reply.PRECONDITION_FAILED
        super().__init__(
            code.value,
            f"{code.name} - routing the message exceeds the work limit of {limit} steps; "
            "use fewer CC and BCC keys, shorter routing keys, or fewer wildcard and header bindings",
        )


def error(code: Reply, explanation: str | ClientText, scope: Scope | None = None) -> AmqpError:
    """Build an error. For example, ``error(Reply.NOT_FOUND, "no such")`` has the text ``NOT_FOUND - no such``."""
    return AmqpError(
        code.value, quote("{name} - {explanation}", name=code.name, explanation=explanation), scope
    )


connection_forced = partial(error, Reply.CONNECTION_FORCED)
access_refused = partial(error, Reply.ACCESS_REFUSED)
not_found = partial(error, Reply.NOT_FOUND)
resource_locked = partial(error, Reply.RESOURCE_LOCKED)
precondition_failed = partial(error, Reply.PRECONDITION_FAILED)
frame_error = partial(error, Reply.FRAME_ERROR)
syntax_error = partial(error, Reply.SYNTAX_ERROR)
command_invalid = partial(error, Reply.COMMAND_INVALID)
channel_error = partial(error, Reply.CHANNEL_ERROR)
unexpected_frame = partial(error, Reply.UNEXPECTED_FRAME)
resource_error = partial(error, Reply.RESOURCE_ERROR)
not_allowed = partial(error, Reply.NOT_ALLOWED)
not_implemented = partial(error, Reply.NOT_IMPLEMENTED)
internal_error = partial(error, Reply.INTERNAL_ERROR)


def resource(kind: str, name: str, vhost: str) -> str:
    """Describe a queue or exchange as RabbitMQ does: ``queue 'q' in vhost '/'``."""
    return f"{kind} '{name}' in vhost '{vhost}'"


# RabbitMQ's texts for specific errors.


def login_refused(mechanism: str) -> AmqpError:
    """Build the error for a wrong user or password. It deliberately gives no details."""
    return access_refused(
        f"Login was refused using authentication mechanism {mechanism}. For details see the broker logfile.",
        "connection",
    )


def vhost_not_found(vhost: str) -> AmqpError:
    return not_allowed(f"vhost {vhost} not found")


def no_queue(name: str, vhost: str) -> AmqpError:
    return not_found(f"no {resource('queue', name, vhost)}")


def no_exchange(name: str, vhost: str) -> AmqpError:
    return not_found(f"no {resource('exchange', name, vhost)}")


def no_previous_queue() -> AmqpError:
    """Build the error for an empty queue name on a channel that has not declared a queue."""
    return not_found("no previously declared queue")


def queue_locked(name: str, vhost: str) -> AmqpError:
    """Build the 405 error for a queue that is exclusive to another connection."""
    return resource_locked(
        f"cannot obtain exclusive access to locked {resource('queue', name, vhost)}. It could be originally "
        "declared on another connection or the exclusive property value does not match that of the "
        "original declaration."
    )


def exclusive_use(name: str, vhost: str) -> AmqpError:
    """Build the 403 error for a conflict with an exclusive consumer."""
    return access_refused(f"{resource('queue', name, vhost)} in exclusive use")


def inequivalent_argument(
    argument: str, kind: str, name: str, vhost: str, received: str, current: str
) -> AmqpError:
    """Build the error for an inequivalent redeclaration.

    ``received`` and ``current`` must be formatted as RabbitMQ prints them, including any quotes, for example
    "'true'", "none" or "the value '5' of type 'long'".
    """
    return precondition_failed(
        f"inequivalent arg '{argument}' for {resource(kind, name, vhost)}: "
        f"received {received} but current is {current}"
    )


def in_use(kind: str, name: str, vhost: str) -> AmqpError:
    return precondition_failed(f"{resource(kind, name, vhost)} in use")


def unknown_exchange_type(exchange_type: str) -> AmqpError:
    """Build a channel error, as in RabbitMQ 4. Up to 3.13, this was connection error 503."""
    return precondition_failed(f"unknown exchange type '{exchange_type}'")


def message_rejected() -> AmqpError:
    return precondition_failed("a queue has rejected a message, or is unavailable")


def consumer_canceled(queue: str) -> AmqpError:
    return not_found("the consumer was canceled: its queue is deleted or unavailable").about("queue", queue)


def unknown_delivery_tag(tag: int) -> AmqpError:
    return precondition_failed(f"unknown delivery tag {tag}")
