"""The current request ID, operation ID and tracing span of this thread or task.

Logs include both IDs (``mqconsole.telemetry.logs``). Spans are recorded only after ``set_tracer`` is called
(``mqconsole.telemetry.tracing``); until then a span costs one function call.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, contextmanager, nullcontext
from contextvars import ContextVar

AttributeValue = str | int | float | bool

request_id: ContextVar[str] = ContextVar("request_id", default="")
"""The ID of the current request, or of the request that started the task. Empty if there is none."""
operation_id: ContextVar[int | None] = ContextVar("operation_id", default=None)
"""The ID of the running operation."""


class Span:
    """A tracing span. This base class does nothing and is used when tracing is disabled."""

    def add_event(self, name: str, **attributes: AttributeValue) -> None:
        """Record an event at the current time."""

    def set_attributes(self, **attributes: AttributeValue) -> None:
        """Add attributes to the span."""

    def set_error(self, reason: str) -> None:
        """Mark the span as failed."""

    def rename(self, name: str) -> None:
        """Change the span's name, when a more specific one becomes known."""


Tracer = Callable[[str, dict[str, AttributeValue]], AbstractContextManager[Span]]
"""``tracer(name, attributes)`` returns a context manager for a new current span. An exception fails the span."""

_NOOP_SPAN = Span()
_tracer: Tracer | None = None


def set_tracer(tracer: Tracer | None) -> None:
    """Send spans to ``tracer``, or disable tracing if it is None."""
    global _tracer
    _tracer = tracer


def span(name: str, **attributes: AttributeValue) -> AbstractContextManager[Span]:
    """Return a context manager for a span in the current trace. "__" in attribute names becomes "."."""
    if _tracer is None:
        return nullcontext(_NOOP_SPAN)
    return _tracer(name, {key.replace("__", "."): value for key, value in attributes.items()})


@contextmanager
def operation_span(pk: int, kind: str, cluster: str) -> Iterator[Span]:
    """Set the current operation ID and open a span for the operation's run."""
    token = operation_id.set(pk)
    try:
        with span(
            f"run {kind}", operation__id=pk, operation__kind=kind, mqconsole__cluster=cluster
        ) as current_span:
            yield current_span
    finally:
        operation_id.reset(token)
