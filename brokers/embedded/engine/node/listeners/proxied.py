"""Accepts AMQP connections through a proxy that reports each client's address (``MQ_PROXY_PROTOCOL``)."""

from __future__ import annotations

import asyncio
import socket
from collections.abc import Callable
from ipaddress import ip_address
from ssl import SSLContext
from typing import Final, cast

from brokers.embedded.engine.control.connection_limiter import (
    TLS_HANDSHAKE_TIMEOUT_S,
    Admission,
    ConnectionLimiter,
    ProtocolFactory,
)
from brokers.embedded.engine.core.proxy_protocol import ProxyHeader, can_begin_header, parse_header
from brokers.embedded.engine.safe_log import unauthenticated_log

HEADER_TIMEOUT_S: Final = TLS_HANDSHAKE_TIMEOUT_S
_PEEK_BYTES: Final = 4096


class ProxiedProtocol(asyncio.Protocol):
    """Reads the PROXY protocol header, then starts TLS or the protocol from ``factory``.

    The header is optional from loopback, because the console connects there directly.
    """

    def __init__(
        self,
        limiter: ConnectionLimiter,
        factory: ProtocolFactory,
        tls: Callable[[], SSLContext] | None,
        admission: Admission,
    ) -> None:
        self._limiter = limiter
        self._factory = factory
        self._tls = tls
        self._admission = admission
        self._loop = asyncio.get_running_loop()
        self._received = b""
        self._proxy_host = ""
        self._socket: socket.socket
        self._timer: asyncio.TimerHandle

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self._proxy_host = transport.get_extra_info("peername")[0]
        # The transport would read beyond the header, and those bytes could not be passed to a TLS transport.
        try:
            self._socket = transport.get_extra_info("socket").dup()
        except OSError as error:
            self._admission.release()
            unauthenticated_log.error("Cannot accept a connection from %s: %s", self._proxy_host, error)
        else:
            self._socket.setblocking(False)
            self._admission.abort = self._close
            self._timer = self._loop.call_later(
                HEADER_TIMEOUT_S, self._refuse, "no header was received in time"
            )
            self._loop.add_reader(self._socket.fileno(), self._on_readable)
        cast(asyncio.Transport, transport).abort()

    def _on_readable(self) -> None:
        try:
            header = self._read_header()
        except BlockingIOError:
            return
        except (OSError, ValueError) as error:
            self._refuse(str(error))
            return
        if header is not None:
            self._accept(header)

    def _read_header(self) -> ProxyHeader | None:
        """Consume the available bytes of the header and no others. Return None if it is still incomplete."""
        available = self._socket.recv(_PEEK_BYTES, socket.MSG_PEEK)
        if not available:
            raise ValueError("the connection was closed before the end of the header")
        is_direct = not self._received and not can_begin_header(available)
        if is_direct and ip_address(self._proxy_host.partition("%")[0]).is_loopback:
            return ProxyHeader(0)
        header = parse_header(self._received + available)
        self._received += self._socket.recv(
            len(available) if header is None else header.size - len(self._received)
        )
        return header

    def _accept(self, header: ProxyHeader) -> None:
        # Count the connection against the client's address, so that one client cannot displace the proxy's others.
        self._stop_reading()
        client_host = self._proxy_host if header.client is None else header.client[0]
        admission = self._limiter.admit(client_host, self._socket.close)
        if admission is None or not admission.is_pending:
            self._socket.close()
            return
        admission.proxy_header = header
        self._limiter.adopt(
            self._socket, admission, self._factory, None if self._tls is None else self._tls()
        )

    def _refuse(self, reason: str) -> None:
        self._limiter.on_refused(self._proxy_host, f"Closing the proxied connection: {reason}")
        self._close()

    def _close(self) -> None:
        self._stop_reading()
        self._socket.close()

    def _stop_reading(self) -> None:
        self._timer.cancel()
        self._loop.remove_reader(self._socket.fileno())
        self._admission.release()
