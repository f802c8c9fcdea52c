"""MQTT and STOMP over WebSocket (RFC 6455). A node imports this module only if it has such a port."""

from __future__ import annotations

import asyncio
from contextlib import suppress
from functools import partial
from http import HTTPStatus
from itertools import islice
from typing import Any, Final, NamedTuple, Self
from urllib.parse import urlsplit

import wsproto
from wsproto import events
from wsproto.frame_protocol import CloseReason
from wsproto.handshake import H11Handshake
from wsproto.utilities import RemoteProtocolError

from brokers.embedded.engine.core.amqp.translation import TranslatedConnection
from brokers.embedded.engine.node.listeners.amqp import AmqpSocket
from brokers.environment import env

MAX_FRAMES_PER_BATCH: Final = 256
"""One read can hold 40,000 frames, which take too long for one iteration of the event loop."""
_LOCAL_HOSTS: Final = ("localhost", "127.0.0.1", "::1")


class Endpoint(NamedTuple):
    """The WebSocket settings of one protocol."""

    path: str
    allowed_origins: tuple[str, ...]
    subprotocols: tuple[str, ...]
    """In order of preference."""
    is_binary: bool

    @classmethod
    def from_environment(cls, front_end: str) -> Self:
        """Return the settings of ``mqtt`` or ``stomp``."""
        if front_end == "mqtt":
            return cls(env.MQ_WEB_MQTT_PATH, env.MQ_WEB_MQTT_ORIGINS, ("mqtt", "mqttv3.1"), True)
        versions = ("v12.stomp", "v11.stomp", "v10.stomp")
        return cls(env.MQ_WEB_STOMP_PATH, env.MQ_WEB_STOMP_ORIGINS, versions, False)


class WebSocketClient(AmqpSocket):
    """Adds the HTTP upgrade and WebSocket's framing to a client's socket.

    The connection exists from the start, so the login's limits on time and input also cover the upgrade.
    """

    connection: TranslatedConnection

    def __init__(self, *args: Any, endpoint: Endpoint, **kwargs: Any) -> None:
        super().__init__(*args, **kwargs)
        self._endpoint = endpoint
        self._handshake: H11Handshake | None = H11Handshake(wsproto.ConnectionType.SERVER)
        self._frames: wsproto.Connection | None = None
        """Set from the upgrade until the close frame is sent."""
        self._control_output: list[bytes | memoryview] = []
        self._close: events.CloseConnection | None = None
        """The client's close frame, or its protocol error. Earlier input is processed first."""

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        super().connection_made(transport)
        self.connection.is_websocket = True

    def data_received(self, data: bytes) -> None:
        self.connection.counts.received += len(data)
        if not self.connection.is_closed and self._close is None:
            self.connection.call_isolated(self._receive, data)
        self._wake()

    def _receive(self, data: bytes) -> None:
        if self._handshake is not None:
            self._upgrade(self._handshake, data)
            self._limit_unauthenticated_input()
        elif self._frames is not None:
            self._frames.receive_data(data)
            if not self._has_undecoded_input:
                self._schedule_decoding()

    def _upgrade(self, handshake: H11Handshake, data: bytes) -> None:
        try:
            handshake.receive_data(data)
            request = next(handshake.events(), None)
            if not isinstance(request, events.Request):
                return
            self._authorize(request)
        except (RemoteProtocolError, ValueError) as error:
            response = error.event_hint if isinstance(error, RemoteProtocolError) else None
            self._control_output.append(handshake.send(response or events.RejectConnection()))
            self.connection.end(f"WebSocket upgrade refused: {error!s:.200}")
        else:
            offered = (name for name in self._endpoint.subprotocols if name in request.subprotocols)
            self._control_output.append(handshake.send(events.AcceptConnection(next(offered, None))))
            self._frames = handshake.connection
        self._handshake = None

    def _authorize(self, request: events.Request) -> None:
        """Check the path and the origin. Raise ``RemoteProtocolError`` with the response."""
        origin = dict(request.extra_headers).get(b"origin", b"").decode("latin-1")
        allowed = self._endpoint.allowed_origins
        if request.target.partition("?")[0].rstrip("/") != self._endpoint.path:
            response = events.RejectConnection(HTTPStatus.NOT_FOUND)
            raise RemoteProtocolError(f"the path {request.target.partition('?')[0]!r} is unknown", response)
        if not origin or origin in allowed:  # Browsers always send the header.
            return
        if allowed:
            response = events.RejectConnection(HTTPStatus.FORBIDDEN)
            raise RemoteProtocolError(f"the origin {origin!r} is not allowed", response)
        # Any web page can connect from the user's browser, and must not inherit its address or certificate.
        # A matching Host header does not prove that a page is local, because of DNS rebinding.
        host = urlsplit(origin).hostname
        if host not in _LOCAL_HOSTS:
            self.connection.loopback = False
        if host != urlsplit(f"//{request.host}").hostname:
            self.connection.certificate_user = ""

    def _schedule_decoding(self) -> None:
        self._has_undecoded_input = True
        self._broker.slice.run(
            partial(self.connection.call_isolated, self._decode), WebSocketClient, self.connection.vhost
        )

    def _decode(self) -> None:
        """Pass payloads on as they arrive. Both protocols are byte streams, so no message is reassembled."""
        self._has_undecoded_input = False
        self._wake()
        if self._frames is None or self.connection.is_closed:
            return
        batch = list(islice(self._frames.events(), MAX_FRAMES_PER_BATCH))
        payloads, ping = [], None
        for event in batch:
            if isinstance(event, events.BytesMessage):
                payloads.append(bytes(event.data))
            elif isinstance(event, events.TextMessage) and not self._endpoint.is_binary:
                payloads.append(event.data.encode())
            elif isinstance(event, events.Ping):
                ping = event  # Only the latest one needs a reply (section 5.5.3).
            elif isinstance(event, events.CloseConnection):
                self._close = event
            elif isinstance(event, events.TextMessage):
                self._close = events.CloseConnection(CloseReason.UNSUPPORTED_DATA, "MQTT needs binary frames")
            if self._close is not None:
                self.connection.suspend_deliveries()
                break
        if ping is not None and self._frames.state is wsproto.ConnectionState.OPEN:
            self._control_output.append(self._frames.send(ping.response()))
        if data := b"".join(payloads):
            self._process(data)
        else:
            self._limit_unauthenticated_input()
        if len(batch) == MAX_FRAMES_PER_BATCH and self._close is None:
            self._schedule_decoding()

    def _take_output(self) -> list[bytes | memoryview]:
        connection, frames, close = self.connection, self._frames, self._close
        if close is not None and not (connection.is_stalled or connection.has_waiting_input):
            connection.end(f"WebSocket closed with code {close.code:d} {close.reason!r}")
        output, self._control_output = self._control_output, []
        packets = connection.take_output()
        if frames is None:
            return output
        if packets and frames.state is wsproto.ConnectionState.OPEN:
            if self._endpoint.is_binary:
                output.append(frames.send(events.BytesMessage(b"".join(packets))))
            else:
                output += (frames.send(_stomp_message(bytes(packet))) for packet in packets)
        if connection.is_closed:
            output.append(frames.send(close or events.CloseConnection(CloseReason.NORMAL_CLOSURE)))
            self._frames = None
        return output


def _stomp_message(frame: bytes) -> events.Message[Any]:
    """Return a text message if possible. Browsers close the connection if text is not valid UTF-8."""
    with suppress(UnicodeDecodeError):
        return events.TextMessage(frame.decode())
    return events.BytesMessage(frame)
