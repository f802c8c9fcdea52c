"""Reads the headers that MassTransit, NServiceBus, Spring AMQP and the console add to a failed message.

They publish the message to an error queue themselves, so it has no ``x-death`` header. The headers are
untrusted: any of them may be missing or have another type.
"""

from __future__ import annotations

import re
from collections.abc import Mapping
from functools import partial
from typing import Final, NamedTuple
from urllib.parse import unquote

MAX_QUEUE_NAME_BYTES: Final = 255
MAX_TEXT_CHARS: Final = 16_000
_MASSTRANSIT = "MT-Fault-Message"
_NSERVICEBUS = "NServiceBus.FailedQ"
_SPRING = "x-original-exchange"
TASK_FAILURE_HEADER: Final = "x-task-failure"
"""A table that describes the failure of a Celery task. See docs/design/messages.md#celery-tasks."""
ENCODED_MARKERS: Final = tuple(
    bytes([len(name)]) + name.encode() + tag
    for name, tag in (
        (_MASSTRANSIT, b"S"),
        (_NSERVICEBUS, b"S"),
        (_SPRING, b"S"),
        (TASK_FAILURE_HEADER, b"F"),
    )
)
"""The content header of a failed message contains one of these byte strings."""
ORIGIN_HEADERS: Final = frozenset({"MT-Fault-InputAddress", _NSERVICEBUS, _SPRING, TASK_FAILURE_HEADER})
"""``recorded_failure`` finds a queue, exchange or routing key only in a message with one of these headers."""
SUMMARY_HEADERS: Final = (
    _MASSTRANSIT,
    "MT-Fault-ExceptionType",
    "x-exception-message",
    "x-exception-stacktrace",
    "NServiceBus.ExceptionInfo.ExceptionType",
    "NServiceBus.ExceptionInfo.Message",
    TASK_FAILURE_HEADER,
)
"""The headers that ``Failure.summary`` may quote."""
_FAILURE_HEADERS: Final = ORIGIN_HEADERS.union(SUMMARY_HEADERS)

_JAVA_CLASS: Final = re.compile(r"[\w$]++(?:\.[\w$]++)++(?=:|\r?\n|$)")


class Failure(NamedTuple):
    """A consumer's exception, as its framework recorded it in the message headers. Unknown values are empty."""

    framework: str
    exception_type: str
    message: str
    stack_trace: str
    queue: str
    """The queue from which the consumer received the message."""
    exchange: str
    routing_key: str

    @property
    def summary(self) -> str:
        """The exception's type and the first line of its message."""
        return ": ".join(
            text.splitlines()[0] for text in (self.exception_type.strip(), self.message.strip()) if text
        )


def recorded_failure(headers: Mapping[str, object]) -> Failure | None:
    """Return the failure that a framework recorded in ``headers``, if any."""
    if headers.keys().isdisjoint(_FAILURE_HEADERS):
        return None
    if isinstance(table := headers.get(TASK_FAILURE_HEADER), dict):
        return _read_task_failure(table)
    text = partial(_read_text, headers)
    if text(_MASSTRANSIT) or text("MT-Fault-ExceptionType"):
        # For example rabbitmq://host/vhost/orders?bind=true
        queue = _as_short_string(unquote(text("MT-Fault-InputAddress").partition("?")[0].rpartition("/")[2]))
        exception = text("MT-Fault-ExceptionType"), text(_MASSTRANSIT), text("MT-Fault-StackTrace")
        return Failure("MassTransit", *exception, queue, "", queue)
    kind, message, stack_trace = (
        text(f"NServiceBus.ExceptionInfo.{name}") for name in ("ExceptionType", "Message", "StackTrace")
    )
    if (queue := _as_short_string(text(_NSERVICEBUS))) or kind or message:
        return Failure("NServiceBus", kind, message, stack_trace, queue, "", queue)
    message = text("x-exception-message")
    stack_trace = text("x-exception-stacktrace")
    if isinstance(headers.get(_SPRING), str) and (message or stack_trace):
        exchange = _as_short_string(text(_SPRING))
        key = _as_short_string(text("x-original-routingKey"))
        # Spring wraps the listener's exception, and x-exception-message is the message of the wrapped one.
        sections = stack_trace.split("\nCaused by: ", 2)[:2]
        classes = [match[0] for match in map(_JAVA_CLASS.match, sections) if match]
        # Spring does not record the queue, so it is known only for the default exchange.
        queue = key if headers[_SPRING] == "" else ""
        return Failure(
            "Spring AMQP", classes[-1] if classes else "", message, stack_trace, queue, exchange, key
        )
    return None


def _read_task_failure(table: Mapping[str, object]) -> Failure:
    queue = _as_short_string(_read_text(table, "queue"))
    exception_type = _read_text(table, "exception_type")
    message = _read_text(table, "exception").removeprefix(exception_type).removeprefix(": ")
    if message.startswith("("):
        # Some exceptions print their arguments as a tuple, as in TimeLimitExceeded(2,).
        message = message[1:].removesuffix(",)" if message.endswith(",)") else ")")
    state = _read_text(table, "state")
    if state != "failed" and not exception_type:
        exception_type = f"Task {state}"
    return Failure("Celery", exception_type, message, _read_text(table, "traceback"), queue, "", queue)


def _read_text(table: Mapping[str, object], name: str) -> str:
    value = table.get(name)
    return value[:MAX_TEXT_CHARS].encode("utf-8", "replace").decode() if isinstance(value, str) else ""


def _as_short_string(text: str) -> str:
    """Return ``text`` if it fits an AMQP short string. A redrive uses it as a queue name or routing key."""
    return text if len(text.encode()) <= MAX_QUEUE_NAME_BYTES else ""
