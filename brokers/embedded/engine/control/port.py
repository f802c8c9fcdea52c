"""The cluster port, which peer connections and control clients share (docs/design/protocols.md#control-api).

The server speaks first, so it sends one challenge for all roles. The client's answer names its role, and the
connection is then passed to the protocol of that role, which verifies the answer.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Mapping
from typing import Any, cast

from brokers.embedded.engine import machine_keys
from brokers.embedded.engine.config import cluster_bind_addresses
from brokers.embedded.engine.control import auth
from brokers.embedded.engine.control.connection_limiter import Admission, ConnectionLimiter
from brokers.embedded.engine.control.protocol import ControlError, auth_failed, decode
from brokers.embedded.engine.safe_log import unauthenticated_log

Acceptor = Callable[[Admission, auth.Challenge], asyncio.Protocol]
"""Returns the protocol for a connection that was sent the challenge. The protocol receives the client's answer."""


async def listen(
    host: str,
    port: int,
    acceptors: Mapping[str, Acceptor],
    hello: Callable[[], dict[str, Any]],
    tls: machine_keys.TlsContexts | None,
) -> asyncio.Server:
    """Serve the roles in ``acceptors`` on the machine ``host``, over TLS if ``tls`` is given.

    Raise ``OSError`` if the port is in use.
    """

    def accept(admission: Admission) -> _RoleSelector:
        return _RoleSelector(acceptors, auth.Challenge.create(tuple(acceptors), hello()), admission)

    get_context = None if tls is None else lambda: tls.server
    return await ConnectionLimiter.for_cluster_port().listen(
        accept, cluster_bind_addresses(host), port, get_context
    )


class _RoleSelector(asyncio.Protocol):
    """Reads the first line on the cluster port, and passes the connection to the protocol for the client's role."""

    def __init__(
        self, acceptors: Mapping[str, Acceptor], challenge: auth.Challenge, admission: Admission
    ) -> None:
        self._acceptors = acceptors
        self._admission = admission
        self._challenge = challenge
        self._received = b""
        self._transport: asyncio.Transport
        self._timer: asyncio.TimerHandle

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self._transport = cast(asyncio.Transport, transport)
        self._timer = asyncio.get_running_loop().call_later(auth.HANDSHAKE_TIMEOUT_S, self._on_timeout)
        self._transport.write(self._challenge.encode())

    def connection_lost(self, exc: Exception | None) -> None:
        self._timer.cancel()
        self._admission.release()

    def data_received(self, data: bytes) -> None:
        if self._transport.is_closing():
            return
        self._received += data
        try:
            accept = self._select_acceptor()
        except ControlError as error:
            self._log_close(str(error))
            self._transport.write(auth.ServerHandshake.rejection(error))
            self._transport.close()  # The timer ends a close that the client delays.
            return
        if accept is not None:
            self._timer.cancel()
            protocol = accept(self._admission, self._challenge)
            self._transport.set_protocol(protocol)
            protocol.connection_made(self._transport)
            protocol.data_received(self._received)

    def _select_acceptor(self) -> Acceptor | None:
        """Return the acceptor of the client's role, or None if its line is incomplete. Raises ``ControlError``."""
        line, newline, _ = self._received.partition(b"\n")
        if len(line) > auth.MAX_HANDSHAKE_LINE_BYTES:
            raise auth_failed(f"a handshake line is longer than {auth.MAX_HANDSHAKE_LINE_BYTES} bytes")
        if not newline:
            return None
        role = decode(line).get("role")
        if role not in self._challenge.roles:
            raise auth_failed(f"this port serves {' and '.join(self._acceptors)} clients, not {role!r:.40}")
        return self._acceptors[str(role)]

    def _on_timeout(self) -> None:
        if not self._transport.is_closing():
            self._log_close(f"it did not authenticate within {auth.HANDSHAKE_TIMEOUT_S:g} s")
        self._transport.abort()  # A graceful TLS shutdown would wait for the client.

    def _log_close(self, reason: str) -> None:
        unauthenticated_log.warning(
            "closing the connection from %s to the cluster port: %s", self._admission.source, reason
        )
