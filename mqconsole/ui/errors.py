"""Error pages that tell the user what to do next."""

from __future__ import annotations

from django.http import HttpRequest, HttpResponse, HttpResponseServerError
from django.shortcuts import render
from django.template.loader import get_template

from brokers.system.trace_context import request_id


def csrf_failure(request: HttpRequest, reason: str = "") -> HttpResponse:
    """Render the CSRF failure page. The usual cause is a page that stayed open across a sign-in."""
    return render(request, "errors/403_csrf.html", {"reason": reason}, status=403)


def server_error(request: HttpRequest) -> HttpResponse:
    """Render the 500 page without database queries, because the database may be the cause."""
    text = get_template("500.html").render({"request_id": request_id.get()})
    return HttpResponseServerError(text)
