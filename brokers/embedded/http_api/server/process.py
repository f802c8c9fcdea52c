"""Opens and closes the listeners of this machine's nodes as the cluster's membership changes."""

from __future__ import annotations

import asyncio
import logging
from contextlib import suppress
from dataclasses import dataclass
from email.utils import formatdate
from functools import partial
from pathlib import Path
from typing import Final

import uvicorn
from uvicorn.server import ServerState

from brokers.embedded.engine import PRODUCT_NAME, __version__
from brokers.embedded.engine.config import ClusterConfig, ConfigError
from brokers.embedded.engine.control import overview_rows
from brokers.embedded.engine.control.client import ControlClient, cached_client, describe_error
from brokers.embedded.engine.control.connection_limiter import ConnectionLimiter
from brokers.embedded.engine.control.protocol import unavailable
from brokers.embedded.engine.node.listeners.tls import TlsCertificates
from brokers.embedded.http_api.asgi import ManagementApp
from brokers.embedded.http_api.budget import ProcessBudget
from brokers.embedded.http_api.console.proxy import ConsoleProxy
from brokers.embedded.http_api.gateway import Gateway
from brokers.embedded.http_api.node_names import NodeNames
from brokers.embedded.http_api.prometheus.app import MetricsApp
from brokers.embedded.http_api.server.connection import HttpConnection, server_config
from brokers.embedded.http_api.server.settings import IPV6_LOOPBACK, Listener, Service, Settings

POLL_INTERVAL_S: Final = 1.0
"""Interval between checks of the membership and the TLS files, and between attempts to bind a port."""
SHUTDOWN_TIMEOUT_S: Final = 2.0
"""Time for the requests in progress to finish."""
MAX_CONNECTIONS: Final = 2048
TLS_HANDSHAKES_BYTES: Final = 128 << 20
MAX_UNAUTHENTICATED: Final = 1024
"""Maximum number of connections that are idle or have not authenticated. One address may have half of them."""
SERVER_HEADER: Final = (b"server", f"{PRODUCT_NAME}/{__version__}".encode())

_log = logging.getLogger(__name__)


@dataclass(frozen=True, slots=True)
class _NodeApps:
    gateway: Gateway
    management: uvicorn.Config
    metrics: uvicorn.Config


class HttpServer:
    """Serves the nodes of the machine in ``config``. Raises ``ConfigError`` if the TLS files cannot be used."""

    def __init__(self, config: ClusterConfig, settings: Settings, console: ConsoleProxy) -> None:
        self._config = config
        self._settings = settings
        self._console = console
        self._tls = None if settings.tls is None else TlsCertificates(settings.tls)
        self._limiter = ConnectionLimiter(
            "HTTP", MAX_UNAUTHENTICATED, MAX_UNAUTHENTICATED // 2, MAX_CONNECTIONS, TLS_HANDSHAKES_BYTES
        )
        self._budget = ProcessBudget(settings.max_body_bytes)
        self._state = ServerState()
        self._apps: dict[str, _NodeApps] = {}
        self._servers: dict[Listener, asyncio.Server] = {}
        self._problems: set[str] = set()
        """The problems of the last poll. Each is logged once, although it is retried."""

    async def run(self, stopping: asyncio.Event) -> None:
        """Serve until ``stopping`` is set. Raises ``ConfigError`` if a required port is unavailable at startup."""
        try:
            await self._update_listeners(is_startup=True)
            while not stopping.is_set():
                self._state.default_headers = [(b"date", formatdate(usegmt=True).encode()), SERVER_HEADER]
                with suppress(TimeoutError):
                    async with asyncio.timeout(POLL_INTERVAL_S):
                        await stopping.wait()
                await self._poll()
        finally:
            await self._close()

    async def _poll(self) -> None:
        try:
            config = await asyncio.to_thread(ClusterConfig.load, self._config.home)
            if config != self._config or self._problems:
                self._config = config
                await self._update_listeners(is_startup=False)
        except ConfigError as error:
            self._report({f"keeping the current listeners, because {error}": logging.ERROR})
        if self._tls is not None:
            await self._tls.reload()

    async def _update_listeners(self, *, is_startup: bool) -> None:
        listeners = self._settings.listeners(self._config)
        for listener in self._servers.keys() - listeners:
            self._servers.pop(listener).close()
            _log.info("closed %s on %s, port %d", listener.purpose, listener.host, listener.port)
        names = {node.name for node in self._config.local_nodes}
        for name in self._apps.keys() - names:
            self._apps.pop(name).gateway.close()
        for name in names - self._apps.keys():
            self._apps[name] = self._create_apps(name)
        for apps in self._apps.values():
            apps.gateway.names = NodeNames.from_config(self._config)
        problems: dict[str, int] = {}
        for listener in listeners:
            if listener in self._servers:
                continue
            try:
                await self._listen(listener)
            except OSError as error:
                problem = (
                    f"cannot open {listener.purpose} on {listener.host}, port {listener.port}: "
                    f"{describe_error(error)}; free the port or change {listener.service.value}"
                )
                if is_startup and listener.is_required:
                    raise ConfigError(problem) from error
                is_minor = listener.host == IPV6_LOOPBACK and not listener.is_required
                problems[problem] = logging.DEBUG if is_minor else logging.WARNING
        self._report(problems)
        for name, apps in self._apps.items():
            apps.gateway.listeners = [self._describe(item) for item in self._servers if item.node == name]

    def _describe(self, listener: Listener) -> overview_rows.Listener:
        address = listener.service.protocol, listener.host, listener.port
        if self._tls is None or listener.service is not Service.HTTPS:
            return overview_rows.Listener(*address)
        return overview_rows.Listener(*address, True, str(self._tls.settings.cert), self._tls.valid_until)

    def _create_apps(self, node: str) -> _NodeApps:
        gateway = Gateway(partial(_connect, self._config.home), node)
        settings = self._settings
        management = ManagementApp(
            gateway, settings.path_prefix, settings.max_body_bytes, self._console, self._budget
        )
        metrics = MetricsApp(gateway, self._budget, is_per_object=settings.has_per_object_metrics)
        return _NodeApps(gateway, server_config(management), server_config(metrics))

    async def _listen(self, listener: Listener) -> None:
        apps = self._apps[listener.node]
        config = apps.metrics if listener.service is Service.PROMETHEUS else apps.management
        tls = self._tls.context if self._tls is not None and listener.service is Service.HTTPS else None
        factory = partial(HttpConnection, config, self._state)
        self._servers[listener] = await self._limiter.listen(factory, listener.host, listener.port, tls)
        _log.info("opened %s on %s, port %d", listener.purpose, listener.host, listener.port)

    def _report(self, levels_by_problem: dict[str, int]) -> None:
        for problem, level in levels_by_problem.items():
            if problem not in self._problems:
                _log.log(level, "%s", problem)
        self._problems = set(levels_by_problem)

    async def _close(self) -> None:
        for server in self._servers.values():
            server.close()
        for connection in list(self._state.connections):
            connection.shutdown()
        if self._state.tasks:
            await asyncio.wait(self._state.tasks, timeout=SHUTDOWN_TIMEOUT_S)
        for apps in self._apps.values():
            apps.gateway.close()


def _connect(home: Path) -> ControlClient:
    """Return a control API client. Credentials are read for each call, so that a rotation fails no request."""
    try:
        return cached_client(ClusterConfig.load(home))
    except ConfigError as error:
        _log.error("cannot call the node: %s", error)
        # The client may not have authenticated, so the response omits the paths and the details.
        raise unavailable("the cluster configuration cannot be read; see the log of http-api") from error
