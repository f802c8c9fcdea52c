"""Give each request an ID for the logs, the response and the audit log, and open its tracing span."""

from __future__ import annotations

import re
import uuid
from collections.abc import Callable
from typing import Final

from django.http import HttpRequest
from django.http.response import HttpResponseBase

from brokers.system.trace_context import Span, request_id
from mqconsole.telemetry import tracing

HEADER: Final = "X-Request-ID"
_VALID_REQUEST_ID: Final = re.compile(r"[A-Za-z0-9._-]{8,64}")


class RequestMiddleware:
    """Give each request an ID, generated unless a proxy supplied one, and open its tracing span."""

    def __init__(self, get_response: Callable[[HttpRequest], HttpResponseBase]) -> None:
        self.get_response = get_response

    def __call__(self, request: HttpRequest) -> HttpResponseBase:
        current_id = _request_id_for(request)
        reset_token = request_id.set(current_id)
        try:
            with tracing.request_span(request) as span:
                return _annotate_response(request, self.get_response(request), current_id, span)
        finally:
            request_id.reset(reset_token)


def _request_id_for(request: HttpRequest) -> str:
    # A client-supplied ID is harmless: it only lets the client find its own request in the logs.
    supplied = request.headers.get(HEADER, "")
    return supplied if _VALID_REQUEST_ID.fullmatch(supplied) else uuid.uuid4().hex


def _annotate_response(
    request: HttpRequest, response: HttpResponseBase, current_id: str, span: Span
) -> HttpResponseBase:
    response.headers[HEADER] = current_id
    match = request.resolver_match
    route = match.route if match is not None and match.route else ""
    span.set_attributes(http__response__status_code=response.status_code, http__route=route)
    if route:
        # Use the route instead of the path, to keep the number of distinct span names low.
        span.rename(f"{request.method} /{route}")
    if response.status_code >= 500:
        span.set_error(f"status {response.status_code}")
    return response
