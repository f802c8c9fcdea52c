"""Reject the requests with which a crafted link could aim a page's own requests at another view.

A page derives URLs from its path, and an operation's dialog sends a POST to its path as soon as it loads.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

from django.core.exceptions import BadRequest
from django.http import HttpRequest
from django.utils.deprecation import MiddlewareMixin

from brokers.framework.ui.operation_dialog import OperationView


class RequestTargetMiddleware(MiddlewareMixin):
    def process_view(self, request: HttpRequest, view: Callable[..., Any], *arguments: Any) -> None:
        """Raise ``BadRequest`` for a path with a dot segment, and for a preview that its view would execute."""
        # The server decodes "..%2F", and a browser would resolve it in a URL that repeats the path.
        if not {".", ".."}.isdisjoint(request.path.split("/")):
            raise BadRequest('The path has a segment "." or "..". Write a dot in such a name as ~2E.')
        is_preview = request.headers.get("HX-Trigger") == "plan"
        if is_preview and not issubclass(getattr(view, "view_class", object), OperationView):
            raise BadRequest("Only the dialog of an operation can preview a plan.")
