"""Limits on HTTP connections. uvicorn parses the requests, but has no time limit for a client that sends slowly."""

from __future__ import annotations

import asyncio
import select
from contextlib import suppress
from typing import Final, cast

import h11
import uvicorn
from anyio import CancelScope
from starlette.types import ASGIApp, Receive, Scope, Send
from uvicorn.protocols.http.flow_control import FlowControl
from uvicorn.protocols.http.h11_impl import H11Protocol
from uvicorn.server import ServerState

from brokers.embedded.engine.control.connection_limiter import Admission
from brokers.embedded.http_api.budget import Client
from brokers.embedded.http_api.console.proxy import CONNECTION
from brokers.embedded.http_api.console.upstream import READ_BYTES

FIRST_REQUEST_TIMEOUT_S: Final = 20.0
"""Time to send the headers of a connection's first request."""
IDLE_TIMEOUT_S: Final = 60.0
"""Time to read a response, and to send the headers of the next request. RabbitMQ's idle timeout is the same."""
REQUEST_TIMEOUT_S: Final = 600.0
"""Time to upload the body of an authenticated request and to process it."""
MAX_HEADER_BYTES: Final = 32 << 10


def server_config(app: ASGIApp) -> uvicorn.Config:
    """Return the uvicorn configuration for serving ``app`` over an ``HttpConnection``."""

    async def serve(scope: Scope, receive: Receive, send: Send) -> None:
        connection: HttpConnection = scope["state"][CONNECTION]
        try:
            await app(scope, receive, send)
        finally:
            connection.on_request_finished()

    return uvicorn.Config(
        serve,
        interface="asgi3",
        http="h11",
        ws="none",
        lifespan="off",
        log_config=None,
        access_log=False,
        # uvicorn would take the client's address from X-Forwarded-For. The loopback rule and the login throttle
        # depend on that address.
        proxy_headers=False,
        timeout_keep_alive=int(IDLE_TIMEOUT_S),
        h11_max_incomplete_event_size=MAX_HEADER_BYTES,
    )


class _Tunnel:
    """Reads and writes raw bytes on a connection that has become a WebSocket, with flow control both ways."""

    def __init__(self, transport: asyncio.Transport, flow: FlowControl) -> None:
        self._transport = transport
        self._flow = flow
        self.reader = asyncio.StreamReader(READ_BYTES)
        self.reader.set_transport(transport)

    async def read(self) -> bytes:
        return await self.reader.read(READ_BYTES)

    async def write(self, data: bytes) -> None:
        if not self._transport.is_closing():
            self._transport.write(data)
            await self._flow.drain()


class HttpConnection(H11Protocol, Client):
    """A uvicorn HTTP connection that disconnects slow clients.

    The connection limiter counts it as authenticated only during an authenticated request.
    """

    def __init__(self, config: uvicorn.Config, state: ServerState, admission: Admission) -> None:
        super().__init__(config, state, {CONNECTION: self})
        self._admission = admission
        self._abort_timer: asyncio.TimerHandle | None = None
        self._is_open = True
        self._descriptor = -1
        self._cancel_scope: CancelScope | None = None
        self._tunnel: _Tunnel | None = None

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        super().connection_made(cast(asyncio.Transport, transport))
        self._descriptor = transport.get_extra_info("socket").fileno()
        self.set_deadline(FIRST_REQUEST_TIMEOUT_S)

    def connection_lost(self, exc: Exception | None) -> None:
        self._is_open = False
        if self._cancel_scope is not None:
            self._cancel_scope.cancel()
        if self._abort_timer is not None:
            self._abort_timer.cancel()
        self._admission.release()
        if self._tunnel is not None:
            self._tunnel.reader.feed_eof()
        super().connection_lost(exc)
        # These references form a cycle, which would keep the buffers until the next garbage collection.
        self.app_state.clear()

    def data_received(self, data: bytes) -> None:
        if self._tunnel is not None:
            self._tunnel.reader.feed_data(data)
        else:
            super().data_received(data)

    def send_400_response(self, msg: str) -> None:
        """Reject a malformed request, also if the application is already handling it."""
        if self.cycle is not None:
            self.cycle.disconnected = True  # Discard the application's response.
        with suppress(h11.LocalProtocolError):  # A response has started, or must have no body.
            super().send_400_response(msg)
        self.transport.close()

    def _should_upgrade(self) -> bool:
        """Pass WebSocket handshakes to the application as ordinary requests, so that the console answers them."""
        return False

    def switch_protocols(self, response: h11.InformationalResponse) -> _Tunnel:
        """Send ``response`` and stop parsing HTTP. The connection closes when the application returns."""
        self.cycle.disconnected = True  # Otherwise uvicorn would send an error for the missing HTTP response.
        self._tunnel = _Tunnel(self.transport, self.flow)
        if self.transport.is_closing():
            self._tunnel.reader.feed_eof()
        else:
            self.transport.write(self.conn.send(response) or b"")
            self.flow.resume_reading()
            self._tunnel.reader.feed_data(self.conn.trailing_data[0])
        return self._tunnel

    def shutdown(self) -> None:
        if self._tunnel is None:
            super().shutdown()
        else:
            self.transport.close()

    def on_request_finished(self) -> None:
        if self._tunnel is not None:
            self.transport.close()
        elif self.cycle.response_complete:
            self.cycle.body = bytearray()  # The start of a body that the application did not read.
        elif self.has_left():
            self.cycle.disconnected = True
            self.transport.abort()
        self._admission.closing()
        self.set_deadline(IDLE_TIMEOUT_S)

    def cancel_on_disconnect(self) -> CancelScope:
        self._cancel_scope = CancelScope()
        if not self._is_open:
            self._cancel_scope.cancel()
        return self._cancel_scope

    def has_left(self) -> bool:
        if not self._is_open or self._descriptor < 0:
            return True
        # The event loop misses a close while it does not read, as after a pipelined request or an unread body.
        poller = select.poll()
        poller.register(self._descriptor, select.POLLRDHUP)
        return bool(poller.poll(0))

    def on_response_ready(self) -> None:
        self.set_deadline(IDLE_TIMEOUT_S)

    def on_authenticated(self) -> None:
        self._admission.authenticated()
        self.set_deadline(REQUEST_TIMEOUT_S)

    def set_deadline(self, seconds: float) -> None:
        """Abort the connection after ``seconds``, instead of at the previous deadline."""
        if self._abort_timer is not None:
            self._abort_timer.cancel()
        self._abort_timer = self.loop.call_later(seconds, self.transport.abort) if self._is_open else None
