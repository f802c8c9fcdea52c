"""Limits the number of unauthenticated connections. Every port of a node has a ``ConnectionLimiter``.

At the limit, the limiter closes the oldest unauthenticated connection of the source address that has the most.
Rejecting the new connection instead would let idle connections lock out all clients. This way, a flood displaces
only its own connections.
"""

from __future__ import annotations

import asyncio
import resource
import socket
from collections import OrderedDict
from collections.abc import Callable, Sequence
from functools import cached_property, partial
from math import inf
from ssl import SSLContext
from typing import Final, cast

from brokers.embedded.engine.core.metadata.login_throttle import source_key
from brokers.embedded.engine.core.proxy_protocol import ProxyHeader
from brokers.embedded.engine.safe_log import unauthenticated_log

TLS_HANDSHAKE_TIMEOUT_S: Final = 5.0
TLS_HANDSHAKE_BYTES: Final = 512 << 10
"""The memory that an unfinished handshake can take. The TLS library does not report the actual amount."""
MIN_TLS_HANDSHAKES = 64
MAX_CLUSTER_HANDSHAKES: Final = 512
"""Maximum number of unauthenticated connections on the cluster port."""


class Admission:
    """One connection's slot in the connection limits of a ``ConnectionLimiter``.

    The connection's protocol object reports when it has authenticated and when it has closed.
    """

    def __init__(self, limiter: ConnectionLimiter, source: str, abort: Callable[[], object]) -> None:
        self._limiter = limiter
        self.source = source
        self.abort = abort
        self.proxy_header: ProxyHeader | None = None
        self.is_pending = True
        self._is_open = True

    def authenticated(self) -> None:
        if self.is_pending:
            self.is_pending = False
            self._limiter.remove_pending(self)

    def closing(self) -> None:
        """Count a closing connection as unauthenticated, so that a slow close cannot hold a slot."""
        if self._is_open and not self.is_pending:
            self.is_pending = True
            self._limiter.add_pending(self)

    def release(self) -> None:
        if self._is_open:
            self._is_open = False
            self._limiter.open_count -= 1
            self.authenticated()


ProtocolFactory = Callable[[Admission], asyncio.BaseProtocol]


class ConnectionLimiter:
    """Enforces the connection limits of one listening port.

    ``max_pending`` and ``max_per_source`` limit unauthenticated connections. ``max_open`` limits all connections.
    Authenticated connections are never closed to make room. TLS handshakes in progress may take ``tls_bytes``.
    """

    def __init__(
        self, name: str, max_pending: int, max_per_source: int, max_open: float = inf, tls_bytes: int = 0
    ) -> None:
        self._name = name
        self._max_pending = max_pending
        self._max_per_source = max_per_source
        self._max_open = max_open
        self.on_refused: Callable[[str, str], None] = partial(unauthenticated_log.warning, "%s refused: %s")
        """Receives the address of a refused client, and the reason."""
        self.open_count = 0
        self.pending_count = 0
        self._pending: dict[str, OrderedDict[Admission, None]] = {}
        """The unauthenticated connections by source address, oldest first."""
        self._sources_by_count: dict[int, OrderedDict[str, None]] = {}
        """Source addresses by their number of unauthenticated connections, to find the largest without a scan."""
        self._tls_handshakes: set[asyncio.Task[None]] = set()
        self._max_tls_handshakes = max(MIN_TLS_HANDSHAKES, tls_bytes // TLS_HANDSHAKE_BYTES)

    @cached_property
    def _tls_limiter(self) -> ConnectionLimiter:
        limiter = ConnectionLimiter(f"{self._name} TLS", self._max_tls_handshakes, self._max_tls_handshakes)
        limiter.on_refused = self.on_refused
        return limiter

    @classmethod
    def for_cluster_port(cls) -> ConnectionLimiter:
        """Return the connection limiter for the cluster port, sized to leave file descriptors for the log."""
        descriptors, _ = resource.getrlimit(resource.RLIMIT_NOFILE)
        limit = MAX_CLUSTER_HANDSHAKES if descriptors < 0 else min(MAX_CLUSTER_HANDSHAKES, descriptors // 10)
        return cls("cluster", limit, limit // 2)

    async def listen(
        self,
        factory: ProtocolFactory,
        hosts: str | Sequence[str],
        port: int,
        tls: Callable[[], SSLContext] | None = None,
    ) -> asyncio.Server:
        """Start a server. ``tls`` is called for each connection, so certificates can change while it runs."""
        loop = asyncio.get_running_loop()
        return await loop.create_server(lambda: _AdmissionProtocol(self, factory, tls), hosts, port)

    def admit(self, host: str, abort: Callable[[], object]) -> Admission | None:
        """Count a new connection, and ``abort`` another if there is no room. Return None to refuse it."""
        if self.open_count - self.pending_count >= self._max_open:
            self.on_refused(
                host, f"the node has reached its limit of {self._max_open} {self._name} connections"
            )
            return None
        return self._add(Admission(self, source_key(host), abort))

    def _add(self, admission: Admission) -> Admission:
        self.add_pending(admission)
        self.open_count += 1
        if len(self._pending[admission.source]) > self._max_per_source:
            self._close_oldest_of(admission.source)
        elif self.pending_count > self._max_pending or self.open_count > self._max_open:
            self._close_oldest_of(next(iter(self._sources_by_count[max(self._sources_by_count)])))
        return admission

    def add_pending(self, admission: Admission) -> None:
        from_source = self._pending.setdefault(admission.source, OrderedDict())
        from_source[admission] = None
        self.pending_count += 1
        self._update_source_count(admission.source, len(from_source) - 1, len(from_source))

    def remove_pending(self, admission: Admission) -> None:
        from_source = self._pending[admission.source]
        del from_source[admission]
        self.pending_count -= 1
        self._update_source_count(admission.source, len(from_source) + 1, len(from_source))
        if not from_source:
            del self._pending[admission.source]

    def _update_source_count(self, source: str, before: int, after: int) -> None:
        if before:
            del self._sources_by_count[before][source]
            if not self._sources_by_count[before]:
                del self._sources_by_count[before]
        if after:
            self._sources_by_count.setdefault(after, OrderedDict())[source] = None

    def _close_oldest_of(self, source: str) -> None:
        self.on_refused(source, f"Too many unauthenticated {self._name} connections: closing the oldest")
        oldest = next(iter(self._pending[source]))
        oldest.release()
        oldest.abort()

    def adopt(
        self,
        raw_socket: socket.socket,
        admission: Admission,
        factory: ProtocolFactory,
        context: SSLContext | None,
    ) -> None:
        """Pass ``raw_socket`` to a protocol from ``factory``, after a TLS handshake if there is a ``context``."""

        async def handshake() -> None:
            try:
                transport, _ = await loop.connect_accepted_socket(
                    lambda: factory(admission),
                    raw_socket,
                    ssl=context,
                    ssl_handshake_timeout=None if context is None else TLS_HANDSHAKE_TIMEOUT_S,
                )
            except (OSError, RuntimeError) as error:  # uvloop raises the latter for a closed socket.
                admission.release()
                raw_socket.close()
                self.on_refused(admission.source, f"TLS handshake on the {self._name} port failed: {error!r}")
            else:
                admission.abort = transport.abort

        def interrupt() -> None:
            # The handshake then fails like that of a client that has left, and cleans up the same way.
            try:
                raw_socket.shutdown(socket.SHUT_RDWR)
            except OSError as error:
                unauthenticated_log.debug(
                    "Cannot shut down the unauthenticated connection from %s: it is already closed (%r)",
                    admission.source,
                    error,
                )

        loop = asyncio.get_running_loop()
        admission.abort = interrupt
        task = loop.create_task(handshake())
        self._tls_handshakes.add(task)
        task.add_done_callback(self._tls_handshakes.discard)
        if context is not None:
            slot = self._tls_limiter._add(Admission(self._tls_limiter, admission.source, interrupt))
            task.add_done_callback(lambda _: slot.release())


class _AdmissionProtocol(asyncio.Protocol):
    """Applies the connection limits to a new connection, then starts TLS or the real protocol.

    With asyncio's own ``ssl`` option, connections in the TLS handshake could not be counted.
    """

    def __init__(
        self, limiter: ConnectionLimiter, factory: ProtocolFactory, tls: Callable[[], SSLContext] | None
    ) -> None:
        self._limiter = limiter
        self._factory = factory
        self._tls = tls

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        transport = cast(asyncio.Transport, transport)
        peer = transport.get_extra_info("peername")  # None if the client has reset the connection already.
        admission = self._limiter.admit(peer[0], transport.abort) if peer else None
        if admission is None:
            transport.abort()
        elif self._tls is None:
            protocol = self._factory(admission)
            transport.set_protocol(protocol)
            protocol.connection_made(transport)
        else:
            # With loop.start_tls(), this transport could read the ClientHello before the upgrade begins.
            try:
                raw_socket = transport.get_extra_info("socket").dup()
            except OSError as error:
                admission.release()
                unauthenticated_log.error("Cannot accept a connection from %s: %s", admission.source, error)
            else:
                self._limiter.adopt(raw_socket, admission, self._factory, self._tls())
            transport.abort()
