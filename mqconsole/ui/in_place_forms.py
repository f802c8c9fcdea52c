"""Support for page forms that htmx submits, so that their input stays in the browser after an error."""

from __future__ import annotations

from collections.abc import Callable

from django.http import HttpRequest, HttpResponse, HttpResponseRedirect
from django.http.response import HttpResponseBase


class InPlaceFormMiddleware:
    """Make the browser navigate when a form with ``{% submit_in_place %}`` is answered with a redirect."""

    def __init__(self, get_response: Callable[[HttpRequest], HttpResponseBase]) -> None:
        self.get_response = get_response

    def __call__(self, request: HttpRequest) -> HttpResponseBase:
        response = self.get_response(request)
        if request.headers.get("HX-Target") != "main" or not isinstance(response, HttpResponseRedirect):
            return response
        navigation = HttpResponse(status=204, headers={"HX-Redirect": response.url})
        navigation.cookies = response.cookies
        return navigation
