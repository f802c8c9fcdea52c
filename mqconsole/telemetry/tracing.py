"""Trace requests, tasks and operations, and export the spans to ``OTEL_EXPORTER_OTLP_ENDPOINT``.

OpenTelemetry is not imported unless that variable is set. A trace starts with a request or a task from beat,
and continues in the tasks that they send.
"""

from __future__ import annotations

import os
from collections.abc import MutableMapping
from contextlib import AbstractContextManager
from typing import TYPE_CHECKING, Any

from celery.signals import before_task_publish, task_postrun, task_prerun
from django.core.exceptions import ImproperlyConfigured
from django.http import HttpRequest

from brokers.system import trace_context
from brokers.system.trace_context import Span, request_id

if TYPE_CHECKING:
    from mqconsole.telemetry.otel import OtelTracer

_REQUEST_ID_HEADER = "mqconsole_request"
"""The task header with the ID of the originating request."""

_tracer: OtelTracer | None = None


def is_enabled() -> bool:
    """Return whether an endpoint is configured and ``OTEL_SDK_DISABLED`` is not set to true."""
    endpoint = os.environ.get("OTEL_EXPORTER_OTLP_TRACES_ENDPOINT") or os.environ.get(
        "OTEL_EXPORTER_OTLP_ENDPOINT"
    )
    return bool(endpoint) and os.environ.get("OTEL_SDK_DISABLED", "").lower() != "true"


def start() -> None:
    """Start tracing if it is enabled. Raises ``ImproperlyConfigured`` if the ``otel`` extra is missing."""
    global _tracer
    before_task_publish.connect(_on_task_publish, weak=False, dispatch_uid="telemetry")
    task_prerun.connect(_on_task_prerun, weak=False, dispatch_uid="telemetry")
    task_postrun.connect(_on_task_postrun, weak=False, dispatch_uid="telemetry")
    if _tracer is not None or not is_enabled():
        return
    try:
        from mqconsole.telemetry.otel import OtelTracer
    except ModuleNotFoundError as error:
        if not (error.name or "").startswith("opentelemetry"):
            raise
        raise ImproperlyConfigured(
            f"OTEL_EXPORTER_OTLP_ENDPOINT is set, and OpenTelemetry is not installed ({error}). "
            "Install the 'otel' extra (in the source directory: pip install '.[otel]'), or unset the variable."
        ) from error
    _tracer = OtelTracer()
    trace_context.set_tracer(_tracer.span)


def stop() -> None:
    """Flush the pending spans and stop tracing."""
    global _tracer
    if _tracer is not None:
        trace_context.set_tracer(None)
        _tracer.close()
        _tracer = None


def current_ids() -> dict[str, str]:
    """Return the current ``trace`` and ``span`` IDs, for log records."""
    return {} if _tracer is None else _tracer.ids()


def request_span(request: HttpRequest) -> AbstractContextManager[Span]:
    """Return the span for a request. It continues the trace that the client or proxy started."""
    if _tracer is None:
        return trace_context.span("")
    return _tracer.request(request)


def _on_task_publish(headers: MutableMapping[str, Any] | None = None, **kwargs: Any) -> None:
    if headers is None:
        return
    if origin_request_id := request_id.get():
        headers[_REQUEST_ID_HEADER] = origin_request_id
    if _tracer is not None:
        _tracer.inject(headers)


_running_tasks: dict[str, tuple[Any, AbstractContextManager[Span] | None]] = {}
"""The context to restore when each running task ends, by task ID."""


def _on_task_prerun(task_id: str, task: Any, **kwargs: Any) -> None:
    headers = task.request.headers or {}
    origin_request_id = task.request.get(_REQUEST_ID_HEADER) or headers.get(_REQUEST_ID_HEADER) or ""
    span = None
    if _tracer is not None:
        carrier = {
            name: task.request.get(name) or headers.get(name) for name in ("traceparent", "tracestate")
        }
        span = _tracer.task(task.name, task_id, {name: value for name, value in carrier.items() if value})
        span.__enter__()
    _running_tasks[task_id] = request_id.set(str(origin_request_id)), span


def _on_task_postrun(task_id: str, state: str | None = None, **kwargs: Any) -> None:
    reset_token, span = _running_tasks.pop(task_id, (None, None))
    if span is not None:
        span.__exit__(None, None, None)
    if reset_token is not None:
        request_id.reset(reset_token)
