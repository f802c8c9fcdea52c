"""Serves the console below a path prefix (docs/reference/management-api.md).

The prefix is separated once, before any routing or limit. After that, ``request.path`` and ``reverse()`` give the
path in the browser, and ``request.path_info`` the path in the URLconf. Compare only the latter with a fixed path.
"""

from __future__ import annotations

from collections.abc import Iterable
from typing import Any, Final

from django.conf import settings
from django.http import HttpRequest
from django.http.response import HttpResponseBase
from django.urls import set_script_prefix
from django.utils.deprecation import MiddlewareMixin

from brokers.system.environment.variable import PATH_PREFIX
from monitoring.websockets.middleware import Application

PREFIX_HEADER: Final = b"x-forwarded-prefix"
"""The prefix that a proxy has removed. A false value affects only its sender, because no page may be cached."""
MAX_PREFIX_LENGTH: Final = 200


def split_path(path: str, forwarded_prefixes: Iterable[bytes]) -> tuple[str, str]:
    """Return the prefix in the browser, such as "/mq" or "", and the path in the URLconf for a received ``path``.

    ``forwarded_prefixes`` are the values of ``PREFIX_HEADER``, outermost proxy first.
    """
    removed = _parse_forwarded(forwarded_prefixes)
    candidates = ("" if removed else settings.CONSOLE_BASE_PATH, settings.MQ_MANAGEMENT_PATH_PREFIX)
    kept = max((prefix for prefix in candidates if f"{path}/".startswith(f"{prefix}/")), key=len, default="")
    path = path.removeprefix(kept) or "/"
    if removed:
        # Some proxies send the header and also keep the prefix.
        return removed.removesuffix(kept) + kept, path
    return settings.CONSOLE_BASE_PATH, path


def _parse_forwarded(values: Iterable[bytes]) -> str:
    text = b",".join(values).decode("latin-1")
    if len(text) > MAX_PREFIX_LENGTH:
        return ""
    try:
        return "".join(PATH_PREFIX.parse(part.strip()) for part in text.split(","))
    except ValueError:
        return ""  # Only a plain path is safe in links, redirects and cookies.


def prefer_own_cookies(header: bytes, prefix: str) -> bytes:
    """Order a Cookie header so that another application's cookie for "/" does not hide ours with the same name.

    Browsers send the cookie with the longest path first (RFC 6265, section 5.4), but Django uses the last one.
    """
    return b";".join(reversed(header.split(b";"))) if prefix else header


class PathPrefixMiddleware:
    """Gives requests and WebSockets the same ASGI scope, whether a proxy has kept or removed the prefix."""

    def __init__(self, application: Application) -> None:
        self.application = application

    async def __call__(self, scope: dict[str, Any], receive: Any, send: Any) -> Any:
        forwarded = (value for name, value in scope["headers"] if name == PREFIX_HEADER)
        prefix, path = split_path(scope["path"], forwarded)
        headers = [
            (name, prefer_own_cookies(value, prefix) if name == b"cookie" else value)
            for name, value in scope["headers"]
        ]
        set_script_prefix(prefix)  # Django does this for requests, but Channels does not for WebSockets.
        scope = {**scope, "root_path": prefix, "path": prefix + path, "headers": headers}
        return await self.application(scope, receive, send)


class CookiePathMiddleware(MiddlewareMixin):
    """Limits cookies to the prefix, so that they neither reach other applications nor replace theirs."""

    def process_response(self, request: HttpRequest, response: HttpResponseBase) -> HttpResponseBase:
        for name, cookie in response.cookies.items():
            if not name.startswith("__Host-"):  # Browsers accept these only for "/".
                cookie["path"] = request.META["SCRIPT_NAME"] or "/"
        return response
