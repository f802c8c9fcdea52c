"""ASGI middleware that checks the origin of WebSockets and starts the cluster watchers."""

from __future__ import annotations

import logging
import threading
from collections.abc import Awaitable, Callable
from typing import Any
from urllib.parse import urlsplit

from channels.security.websocket import WebsocketDenier
from django.conf import settings
from django.db import Error, connection
from django.http.request import split_domain_port, validate_host

from brokers.framework.live.watcher import get_watcher
from brokers.models import Cluster

logger = logging.getLogger(__name__)

Application = Callable[[dict[str, Any], Any, Any], Awaitable[Any]]


class SameOriginMiddleware:
    """Denies a handshake unless its Origin is the request's host or in ``CSRF_TRUSTED_ORIGINS``.

    A missing, "null" or malformed Origin is also denied, because browsers always send one.
    """

    def __init__(self, application: Application) -> None:
        self.application = application

    async def __call__(self, scope: dict[str, Any], receive: Any, send: Any) -> Any:
        if self._is_allowed(scope):
            return await self.application(scope, receive, send)
        return await WebsocketDenier()(scope, receive, send)

    @staticmethod
    def _is_allowed(scope: dict[str, Any]) -> bool:
        origins = [value for name, value in scope["headers"] if name == b"origin"]
        hosts = [value for name, value in scope["headers"] if name == b"host"]
        if len(origins) != 1 or len(hosts) != 1:
            return False
        origin = origins[0].decode("latin1").lower()
        host = hosts[0].decode("latin1").lower()
        if origin in (trusted.lower() for trusted in settings.CSRF_TRUSTED_ORIGINS):
            return True
        domain, _ = split_domain_port(host)
        if not domain or not validate_host(domain, settings.ALLOWED_HOSTS):
            return False
        try:
            parts = urlsplit(origin)
        except ValueError:
            return False
        schemes = ("https",) if settings.MQ_HTTPS else ("http", "https")
        return parts.scheme in schemes and parts.netloc == host


class StartWatchersMiddleware:
    """Starts following the live state of all clusters on the first request.

    That request arrives promptly, as the supervisor's health check. Daphne has no startup event, and
    importing the application must not access the database.
    """

    def __init__(self, application: Application) -> None:
        self.application = application
        self._has_started = False

    async def __call__(self, scope: dict[str, Any], receive: Any, send: Any) -> Any:
        if not self._has_started:
            self._has_started = True
            threading.Thread(target=start_watchers, name="start watchers", daemon=True).start()
        return await self.application(scope, receive, send)


def start_watchers() -> None:
    """Start a ``ClusterWatcher`` for each cluster. Clusters added later get one when a page opens."""
    try:
        for cluster in Cluster.objects.all():
            get_watcher(cluster)
    except Error, LookupError:
        logger.exception("Cannot start the cluster watchers; each will start when one of its pages is opened")
    finally:
        connection.close()
