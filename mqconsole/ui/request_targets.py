"""Reject the requests with which a crafted link could aim a page's own requests at another view.

A page derives URLs from its path, and an operation's dialog sends a POST to its path as soon as it loads.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

from django.http import HttpRequest, HttpResponse
from django.utils.deprecation import MiddlewareMixin

from brokers.framework.ui.operation_dialog import OperationView


class RequestTargetMiddleware(MiddlewareMixin):
    def process_view(
        self, request: HttpRequest, view: Callable[..., Any], *arguments: Any
    ) -> HttpResponse | None:
        """Return status 400 for a page's path with a dot segment, and for a preview that its view would execute."""
        # The server decodes "..%2F", and a browser would resolve it in a URL that repeats the path.
        has_dot_segment = not {".", ".."}.isdisjoint(request.path.split("/"))
        if has_dot_segment and not request.path_info.startswith("/api/v1/"):
            return _reject('The path has a segment "." or "..". Write a dot in such a name as ~2E.')
        is_preview = request.headers.get("HX-Trigger") == "plan"
        if is_preview and not issubclass(getattr(view, "view_class", object), OperationView):
            return _reject("Only the dialog of an operation can preview a plan.")
        return None


def _reject(reason: str) -> HttpResponse:
    # Django would log a traceback for a BadRequest exception, which any client could then cause.
    return HttpResponse(reason, "text/plain; charset=utf-8", status=400)
