"""Limits on connections and requests, enforced in the web server (docs/guides/sign-in.md).

Daphne stores a request's whole body before it calls the application, so middleware would run too late. Daphne has
no setting for these limits, and no hook other than its HTTP factory, which ``install`` replaces.
"""

from __future__ import annotations

import asyncio
import logging
import re
import resource
import time
from collections import Counter
from functools import partial
from http import HTTPStatus
from typing import Any, Final

import daphne.server
from daphne.http_protocol import HTTPFactory, WebRequest
from daphne.ws_protocol import WebSocketFactory, WebSocketProtocol
from django.conf import settings
from django.contrib.auth import get_user
from django.db import connections
from django.http import HttpRequest, parse_cookie
from django.http.request import HttpHeaders
from twisted.internet.base import DelayedCall
from twisted.internet.defer import Deferred
from twisted.internet.threads import deferToThread
from twisted.protocols.policies import ProtocolWrapper

from brokers.adapters import VERSION
from brokers.embedded.http_api.console.signature import SIGNATURE_HEADER, is_signed
from brokers.features.backups.definitions_file import MAX_FILE_BYTES as MAX_DEFINITIONS_BYTES
from brokers.framework.permissions.authorization import MANAGE, OPERATE
from brokers.system.network.fair_budget import BudgetExceeded
from mqconsole.accounts.client_ip import client_network, is_trusted_proxy, network_of
from mqconsole.accounts.models import ApiToken
from mqconsole.accounts.sessions import SessionStore
from mqconsole.path_prefix import PREFIX_HEADER, prefer_own_cookies, split_path
from mqconsole.telemetry.logs import escape_field
from mqconsole.web_budgets import BUSY_MESSAGE, MAX_UNCOUNTED_BYTES, Owner, buffers_for

logger = logging.getLogger(__name__)

MAX_ANONYMOUS_BODY_BYTES: Final = 512 << 10
"""The max request body without a session. It exceeds the API's own limit for JSON."""
MAX_USER_BODY_BYTES: Final = 16 << 20
"""The max request body of an operator's session or token: an edited dead letter or a message upload."""
MAX_ADMIN_BODY_BYTES: Final = MAX_DEFINITIONS_BYTES + (1 << 20)
TOKEN_UPLOAD_PATH: Final = re.compile(r"/api/v1/clusters/[^/?]+/queues/[^/?]+/[^/?]+/uploads")
"""The only endpoint that accepts a large body with an API token."""
MAX_READ_AHEAD_BYTES: Final = 256 << 10
"""Data that may still arrive after reading was paused to look up the session."""
MAX_WEBSOCKET_MESSAGE_BYTES: Final = 4096
"""The max incoming WebSocket message. Pages send only one-byte acknowledgments."""
MAX_FRAME_CREDIT: Final = 500
"""The max frames that a WebSocket client may save up. It earns one per message to it, and one per second."""
SEND_TIMEOUT_S: Final = 60
"""The time that a client has to read a full send buffer."""
REQUEST_TIMEOUT_S: Final = 20
"""The time to send a whole request. Twisted's own timeout starts again with every byte."""
UPLOAD_TIMEOUT_S: Final = 600
"""The time that a signed-in user has to send a large request."""
WARNING_INTERVAL_S: Final = 60


def install() -> None:
    """Apply the connection and request limits to a Daphne server that has not started yet."""
    # The usual soft limit is 1,024 files, and one management port alone may open that many connections.
    _, hard_limit = resource.getrlimit(resource.RLIMIT_NOFILE)
    resource.setrlimit(resource.RLIMIT_NOFILE, (hard_limit, hard_limit))
    daphne.server.HTTPFactory = LimitedFactory
    WebSocketFactory.protocol = LimitedWebSocket
    daphne.server.Server.kill_all_applications = _cancel_applications


def _cancel_applications(server: daphne.server.Server) -> Deferred[Any]:
    """Cancel all requests at shutdown. Daphne's method raises KeyError if a connection has no running request."""
    tasks = [task for details in server.connections.values() if (task := details.get("application_instance"))]
    canceled = [task for task in tasks if task.cancel()]
    return Deferred.fromFuture(asyncio.gather(*canceled)).addErrback(lambda _cancellation: None)


def max_body_bytes(session_key: str) -> tuple[int, int | None]:
    """Return the max body size and the user ID for this session cookie. Runs in a thread of its own."""
    request = HttpRequest()
    request.session = SessionStore(session_key)
    try:
        user = get_user(request)
        if user.has_perm(MANAGE):
            return MAX_ADMIN_BODY_BYTES, user.pk
        return MAX_USER_BODY_BYTES if user.has_perm(OPERATE) else MAX_ANONYMOUS_BODY_BYTES, user.pk
    finally:
        connections.close_all()


def max_token_body_bytes(key: str) -> tuple[int, int | None]:
    """Return the max body size and the user ID for an upload with this API token. Runs in a thread of its own."""
    try:
        scopes = (ApiToken.Scope.OPERATE, ApiToken.Scope.ADMIN)
        token = ApiToken.objects.filter(digest=ApiToken.hash_key(key), scope__in=scopes).first()
        if token is not None and token.state == "valid" and token.owner.has_perm(OPERATE):
            return MAX_USER_BODY_BYTES, token.owner_id
        return MAX_ANONYMOUS_BODY_BYTES, None
    finally:
        connections.close_all()


class SendBufferMonitor:
    """Wraps a Twisted producer, to notify the connection when its send buffer becomes full or empty."""

    def __init__(self, producer: Any, connection: LimitedConnection) -> None:
        self._connection = connection
        self._producer = producer

    def pauseProducing(self) -> None:
        self._connection.on_send_buffer_full()
        self._producer.pauseProducing()

    def resumeProducing(self) -> None:
        self._connection.on_send_buffer_empty()
        self._producer.resumeProducing()

    def stopProducing(self) -> None:
        self._producer.stopProducing()


class LimitedConnection(ProtocolWrapper):
    """An HTTP or WebSocket connection that is aborted if a request arrives too slowly."""

    def __init__(self, factory: LimitedFactory, protocol: Any, network: str | None) -> None:
        super().__init__(factory, protocol)
        self.network = network
        self.is_responding = False
        self.is_rejected = False
        self._deadline: DelayedCall | None = None
        self.can_send = asyncio.Event()
        self.can_send.set()
        self._send_deadline: DelayedCall | None = None
        self._reservation: tuple[Owner, int] | None = None

    def registerProducer(self, producer: Any, streaming: bool) -> None:
        super().registerProducer(SendBufferMonitor(producer, self), streaming)

    def on_send_buffer_full(self) -> None:
        if self.can_send.is_set():
            self.can_send.clear()
            self._send_deadline = self.factory.reactor.callLater(SEND_TIMEOUT_S, self._on_send_timeout)
        if isinstance(self.wrappedProtocol, LimitedWebSocket):
            # The hub sends as long as it gets acknowledgments, which a client can send without reading.
            self.pauseProducing()

    def on_send_buffer_empty(self) -> None:
        self._resume_sending()
        if isinstance(self.wrappedProtocol, LimitedWebSocket):
            self.resumeProducing()

    def _resume_sending(self) -> None:
        self.can_send.set()
        if self._send_deadline is not None and self._send_deadline.active():
            self._send_deadline.cancel()

    def _on_send_timeout(self) -> None:
        self.factory.warn("closing a connection that sends requests without reading the responses")
        self.abortConnection()

    def reserve_body(self, owner: Owner, size: int) -> None:
        """Reserve ``size`` bytes of ``owner``'s budget for this request's body. Raises ``BudgetExceeded``."""
        self.release_body_reservation()
        buffers_for(owner).acquire(owner, size)
        self._reservation = owner, size

    def release_body_reservation(self) -> None:
        if self._reservation is not None:
            buffers_for(self._reservation[0]).release(*self._reservation)
            self._reservation = None

    def makeConnection(self, transport: Any) -> None:
        super().makeConnection(transport)
        self.expect_request()

    def dataReceived(self, data: bytes) -> None:
        if not self.is_rejected:
            self.expect_request()
            super().dataReceived(data)

    def connectionLost(self, reason: Any = None) -> None:
        self.set_deadline(None)
        self.release_body_reservation()
        self._resume_sending()
        super().connectionLost(reason)

    def expect_request(self) -> None:
        """Start the request timeout, unless it is running or the server is responding."""
        if self._deadline is None and not self.is_responding:
            self.set_deadline(REQUEST_TIMEOUT_S)

    def set_deadline(self, seconds: float | None) -> None:
        """Abort the connection after ``seconds``. None cancels the deadline."""
        if self._deadline is not None and self._deadline.active():
            self._deadline.cancel()
        call_later = self.factory.reactor.callLater
        self._deadline = None if seconds is None else call_later(seconds, self.abortConnection)


class LimitedRequest(WebRequest):
    """An HTTP request with a body size limit. Only operators may send large bodies, within a shared budget."""

    def __init__(self, *args: Any, **kwargs: Any) -> None:
        # Django parses forms. Twisted would parse them too, in the event loop and without limits.
        super().__init__(*args, **kwargs, parsePOSTFormSubmission=False)
        self._connection: LimitedConnection = self.transport
        self._connection.expect_request()
        self._declared_bytes = 0
        self._received_bytes = 0
        self._reserved_bytes = 0
        self._max_bytes: int | None = None
        self._owner: Owner | None = None
        self._is_looking_up = False
        self._postponed: tuple[bytes, bytes, bytes] | None = None

    def gotLength(self, length: int | None) -> None:
        super().gotLength(length)
        # This header is for proxies, but Daphne accepts it from any client and prefixes all URLs with it.
        self.requestHeaders.removeHeader(b"Daphne-Root-Path")
        if self._is_from_management_port():
            # All clients of that port share its address, and it limits the connections of each of them.
            self._connection.factory.unregisterProtocol(self._connection)
        self._declared_bytes = length or 0
        self._check_size()

    def handleContentChunk(self, data: bytes) -> None:
        self._received_bytes += len(data)
        self._check_size()
        if not self._connection.is_rejected:
            super().handleContentChunk(data)

    def requestReceived(self, command: bytes, path: bytes, version: bytes) -> None:
        if self._connection.is_rejected:
            return
        if self._is_looking_up:
            self._postponed = command, path, version
            return
        self._connection.is_responding = True
        self._connection.set_deadline(None)
        super().requestReceived(command, path, version)

    def finish(self) -> None:
        # Before the call, which may start on a pipelined request.
        self._connection.is_responding = False
        self._connection.release_body_reservation()
        super().finish()

    async def wait_until_writable(self) -> None:
        await self._connection.can_send.wait()

    def _client_network(self) -> str:
        request = HttpRequest()
        request.META["REMOTE_ADDR"] = getattr(self._connection.getPeer(), "host", "")
        for name in ("x-forwarded-for", SIGNATURE_HEADER):
            value = b",".join(self.requestHeaders.getRawHeaders(name.encode(), []))
            request.META[HttpHeaders.to_wsgi_name(name)] = value.decode("latin-1")
        return client_network(request)

    def _is_from_management_port(self) -> bool:
        forwarded_for, signature = (
            (self.getHeader(name.encode()) or b"").decode("latin-1")
            for name in ("x-forwarded-for", SIGNATURE_HEADER)
        )
        return is_signed(settings.MQ_HOME, forwarded_for, signature)

    def _split_path(self) -> tuple[str, str]:
        # Twisted sets ``method`` and ``path`` only after the whole body has arrived.
        path = self.channel._path.partition(b"?")[0].decode("latin-1")
        return split_path(path, self.requestHeaders.getRawHeaders(PREFIX_HEADER, []))

    def _check_size(self) -> None:
        size = max(self._declared_bytes, self._received_bytes)
        if size <= MAX_UNCOUNTED_BYTES or self._connection.is_rejected:
            return
        if self.channel._command in (b"GET", b"HEAD"):
            self._reject(MAX_UNCOUNTED_BYTES)
        elif size <= (self._max_bytes or MAX_ANONYMOUS_BODY_BYTES):
            self._reserve(size)
        elif self._max_bytes is not None:
            self._reject(self._max_bytes)
        elif not self._is_looking_up:
            self._look_up_limit()
        elif self._received_bytes > MAX_ANONYMOUS_BODY_BYTES + MAX_READ_AHEAD_BYTES:
            self._reject(MAX_ANONYMOUS_BODY_BYTES)

    def _reserve(self, size: int) -> None:
        if size > self._reserved_bytes:
            self._owner = self._owner or self._client_network()
            self._reserved_bytes = size
            try:
                self._connection.reserve_body(self._owner, size)
            except BudgetExceeded:
                self._respond_and_close(HTTPStatus.TOO_MANY_REQUESTS, BUSY_MESSAGE)

    def _look_up_limit(self) -> None:
        prefix, path = self._split_path()
        is_upload = self.channel._command == b"POST" and TOKEN_UPLOAD_PATH.fullmatch(path)
        cookies = prefer_own_cookies(b";".join(self.requestHeaders.getRawHeaders(b"cookie", [])), prefix)
        session_key = parse_cookie(cookies.decode("latin-1")).get(settings.SESSION_COOKIE_NAME, "")
        scheme, _, key = (self.getHeader(b"authorization") or b"").decode("latin-1").partition(" ")
        if scheme.lower() == "bearer" and key.startswith(ApiToken.PREFIX) and is_upload:
            look_up = partial(max_token_body_bytes, key.strip())
        elif session_key.isascii() and session_key.isalnum():
            look_up = partial(max_body_bytes, session_key)
        else:
            self._reject(MAX_ANONYMOUS_BODY_BYTES)
            return
        self._is_looking_up = True
        self._connection.pauseProducing()
        lookup = deferToThread(look_up)
        lookup.addErrback(self._on_lookup_failed).addCallback(self._on_limit_known)

    @staticmethod
    def _on_lookup_failed(failure: Any) -> tuple[int, None]:
        logger.error("cannot look up the session of a large request", exc_info=failure.value)
        return MAX_ANONYMOUS_BODY_BYTES, None

    def _on_limit_known(self, limit: tuple[int, int | None]) -> None:
        self._max_bytes, self._owner = limit
        self._is_looking_up = False
        if self.channel is None:  # the client has disconnected
            return
        self._check_size()
        if self._connection.is_rejected:
            return
        self._connection.set_deadline(UPLOAD_TIMEOUT_S)
        self._connection.resumeProducing()
        if self._postponed is not None:
            self.requestReceived(*self._postponed)

    def _reject(self, max_bytes: int) -> None:
        advice = (
            "Only operators can send more."
            if max_bytes == MAX_ANONYMOUS_BODY_BYTES
            else "Send a smaller file."
        )
        body = f"The request body is larger than {max_bytes:,} bytes. {advice}\n"
        self._respond_and_close(HTTPStatus.REQUEST_ENTITY_TOO_LARGE, body)

    def _respond_and_close(self, status: HTTPStatus, body: str) -> None:
        self._connection.is_rejected = True
        self._connection.write(
            f"HTTP/1.1 {status.value} {status.phrase}\r\nContent-Type: text/plain\r\n"
            f"Content-Length: {len(body)}\r\nConnection: close\r\n\r\n{body}".encode()
        )
        self.channel.loseConnection()


class LimitedWebSocket(WebSocketProtocol):
    """A WebSocket that limits the size and rate of incoming messages only.

    Autobahn has one size limit for both directions, and outgoing page updates are larger.
    """

    _frame_credit: float = MAX_FRAME_CREDIT
    _last_frame_at = 0.0

    def onFrameBegin(self) -> None:
        """Disconnect a client that floods. Frames are counted because pings and fragments are not messages."""
        now = time.monotonic()
        self._frame_credit = min(MAX_FRAME_CREDIT, self._frame_credit + now - self._last_frame_at) - 1
        self._last_frame_at = now
        super().onFrameBegin()
        if self._frame_credit < 0:
            self.dropConnection(abort=True)

    def sendMessage(self, *args: Any, **kwargs: Any) -> None:
        self._frame_credit += 1
        self.maxMessagePayloadSize = 0
        try:
            super().sendMessage(*args, **kwargs)
        finally:
            self.maxMessagePayloadSize = MAX_WEBSOCKET_MESSAGE_BYTES


class LimitedFactory(HTTPFactory):
    """Accept at most ``MQ_HTTP_CONNECTIONS`` connections from one network. A trusted proxy has no limit."""

    def __init__(self, server: Any) -> None:
        super().__init__(server)
        self._open: Counter[str] = Counter()
        self._next_warning: dict[str, float] = {}
        # Daphne reads these after it has created this factory.
        server.server_name = f"mqconsole/{VERSION}"
        server.websocket_max_message_size = server.websocket_max_frame_size = MAX_WEBSOCKET_MESSAGE_BYTES
        server.handle_reply = partial(_send_with_back_pressure, server.handle_reply)
        if server.action_logger is not None:
            server.action_logger = partial(_log_access, server.action_logger)

    def acceptableProtocols(self) -> list[bytes]:
        """Exclude HTTP/2, where one connection carries many requests at once."""
        return [b"http/1.1"]

    def buildProtocol(self, addr: Any) -> LimitedConnection | None:
        host = getattr(addr, "host", "")
        network = None if is_trusted_proxy(host) else network_of(host)
        if network is not None and self._open[network] >= settings.MQ_HTTP_CONNECTIONS:
            self.warn(
                "rejecting connections from %s, which has %d open; raise MQ_HTTP_CONNECTIONS, or add the address "
                "to MQ_TRUSTED_PROXIES if it is a reverse proxy",
                network,
                self._open[network],
            )
            return None
        protocol = super().buildProtocol(addr)
        protocol.requestFactory = LimitedRequest
        return LimitedConnection(self, protocol, network)

    def registerProtocol(self, connection: LimitedConnection) -> None:
        """Count a new connection (called by ``ProtocolWrapper``)."""
        if connection.network is not None:
            self._open[connection.network] += 1

    def unregisterProtocol(self, connection: LimitedConnection) -> None:
        """Stop counting a connection (also called by ``ProtocolWrapper``)."""
        if connection.network is not None:
            self._open[connection.network] -= 1
            if not self._open[connection.network]:
                del self._open[connection.network]
            connection.network = None

    def warn(self, template: str, *args: object) -> None:
        """Log a warning, at most once per ``WARNING_INTERVAL_S`` for each ``template``."""
        if (now := self.reactor.seconds()) >= self._next_warning.get(template, 0.0):
            self._next_warning[template] = now + WARNING_INTERVAL_S
            logger.warning(template, *args)


async def _send_with_back_pressure(send: Any, protocol: Any, message: dict[str, Any]) -> None:
    """Delay the next part of a response until the client reads. Daphne would buffer a whole download."""
    if isinstance(protocol, LimitedRequest):
        await protocol.wait_until_writable()
    await send(protocol, message)


def _log_access(write: Any, protocol: str, action: str, details: dict[str, Any]) -> None:
    """Escape an entry of Daphne's access log, which does not use the ``logging`` module."""
    escaped = {
        name: escape_field(value) if isinstance(value, str) else value for name, value in details.items()
    }
    # A query can contain a password: the default URLs of the broker's HTTP backend have the console's port.
    write(protocol, action, {**escaped, "path": escaped["path"].partition("?")[0]})
