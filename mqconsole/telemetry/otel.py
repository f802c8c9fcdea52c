"""Tracing with OpenTelemetry. ``tracing`` imports this module only if an endpoint is configured."""

from __future__ import annotations

from collections.abc import Iterator, Mapping, MutableMapping
from contextlib import contextmanager
from typing import Any, Final

from django.http import HttpRequest
from opentelemetry import propagate, trace
from opentelemetry.context import Context
from opentelemetry.exporter.otlp.proto.http.trace_exporter import OTLPSpanExporter
from opentelemetry.sdk.resources import OTELResourceDetector, Resource
from opentelemetry.sdk.trace import TracerProvider
from opentelemetry.sdk.trace.export import BatchSpanProcessor
from opentelemetry.trace import SpanKind, Status, StatusCode

from brokers.adapters import VERSION
from brokers.framework.operations.worker import TASK_NAME
from brokers.system.trace_context import AttributeValue, Span
from mqconsole.telemetry.logs import process_name

UNTRACED_PATH_PREFIXES: Final = ("/healthz", "/readyz", "/metrics", "/static/")
"""URL paths that are polled too frequently to trace."""


class _Span(Span):
    def __init__(self, span: trace.Span) -> None:
        self._span = span

    def add_event(self, name: str, **attributes: AttributeValue) -> None:
        self._span.add_event(name, _otel_attributes(attributes))

    def set_attributes(self, **attributes: AttributeValue) -> None:
        self._span.set_attributes(_otel_attributes(attributes))

    def set_error(self, reason: str) -> None:
        self._span.set_status(Status(StatusCode.ERROR, reason))

    def rename(self, name: str) -> None:
        self._span.update_name(name)


class OtelTracer:
    """Create spans and export them in the background. Configured by the standard ``OTEL_*`` variables."""

    def __init__(self) -> None:
        default_resource = Resource(
            {"service.name": f"mqconsole-{process_name()}", "service.version": VERSION}
        )
        # OTEL_SERVICE_NAME and OTEL_RESOURCE_ATTRIBUTES take precedence.
        self._provider = TracerProvider(resource=default_resource.merge(OTELResourceDetector().detect()))
        self._provider.add_span_processor(BatchSpanProcessor(OTLPSpanExporter()))
        self._tracer = self._provider.get_tracer("mqconsole", VERSION)

    def close(self) -> None:
        """Flush the pending spans, waiting at most a few seconds."""
        self._provider.shutdown()

    def ids(self) -> dict[str, str]:
        """Return the trace ID and span ID of the current span, if there is one."""
        context = trace.get_current_span().get_span_context()
        if not context.is_valid:
            return {}
        return {"trace": f"{context.trace_id:032x}", "span": f"{context.span_id:016x}"}

    @contextmanager
    def span(
        self,
        name: str,
        attributes: Mapping[str, AttributeValue],
        kind: SpanKind = SpanKind.INTERNAL,
        context: Context | None = None,
    ) -> Iterator[Span]:
        """Open a span (implements ``trace_context.Tracer``)."""
        with self._tracer.start_as_current_span(
            name, context, kind, {key: value for key, value in attributes.items() if value is not None}
        ) as span:
            yield _Span(span)

    @contextmanager
    def request(self, request: HttpRequest) -> Iterator[Span]:
        """Open the span of a request. Paths in ``UNTRACED_PATH_PREFIXES`` get a no-op span."""
        if request.path_info.startswith(UNTRACED_PATH_PREFIXES):
            yield Span()
            return
        parent = propagate.extract({name.lower(): value for name, value in request.headers.items()})
        attributes = {"http.request.method": request.method or "", "url.path": request.path}
        with self.span(f"{request.method}", attributes, SpanKind.SERVER, parent) as span:
            yield span

    @contextmanager
    def task(self, name: str, task_id: str, carrier: Mapping[str, str]) -> Iterator[Span]:
        """Open the span of a Celery task. ``carrier`` holds the parent trace context.

        Tasks without a parent come from beat every few seconds. They are traced only if they run an
        operation.
        """
        if not carrier and name != TASK_NAME:
            yield Span()
            return
        attributes = {"messaging.system": "rabbitmq", "messaging.message.id": task_id, "celery.task": name}
        parent = propagate.extract(carrier)
        with self.span(f"task {name}", attributes, SpanKind.CONSUMER, parent) as span:
            yield span

    def inject(self, headers: MutableMapping[str, Any]) -> None:
        """Add the current trace context to a task's headers."""
        propagate.inject(headers)


def _otel_attributes(attributes: Mapping[str, AttributeValue | None]) -> dict[str, AttributeValue]:
    return {name.replace("__", "."): value for name, value in attributes.items() if value not in (None, "")}
