"""The control API server: authenticates clients, runs their calls concurrently, and streams changes."""

from __future__ import annotations

import asyncio
import contextlib
import logging
import secrets
import socket
from collections.abc import AsyncIterator, Callable
from functools import lru_cache, partial
from typing import Any, Final, Protocol

from brokers.embedded.engine import machine_keys
from brokers.embedded.engine.control import auth
from brokers.embedded.engine.control.attachment_keys import AttachmentKeys
from brokers.embedded.engine.control.connection_limiter import Admission
from brokers.embedded.engine.control.protocol import (
    ATTACH_METHOD,
    INVITATION_METHODS,
    JOIN_METHOD,
    SITE,
    VERSION,
    WATCH,
    ControlError,
    LineStream,
    auth_failed,
    bad_request,
    check_line_length,
    check_version,
    encode,
    encode_rows,
    too_busy,
)
from brokers.embedded.engine.core.metadata.login_throttle import LoginThrottle
from brokers.embedded.engine.credentials import Keyring, fingerprint
from brokers.embedded.engine.safe_log import unauthenticated_log

MAX_CONNECTIONS: Final = 256
"""Maximum number of authenticated connections. ``ConnectionLimiter`` limits the unauthenticated ones."""
MAX_CONCURRENT_CALLS: Final = 64
"""Maximum concurrent calls per connection. Further requests are not read until a call completes."""
KEEPALIVE_INTERVAL_S: Final = 2.0
SEND_TIMEOUT_S: Final = 60.0
"""A client that reads nothing for this long is disconnected."""
ROWS_PER_SLICE: Final = 250
"""Number of rows serialized before yielding to the event loop."""
MAX_THROTTLE_WAIT_S: Final = 0.5
"""A throttled handshake is rejected after this time, so that its client learns the reason before it times out."""

_CLOSE_TIMEOUT_S: Final = 1.0
"""The max time by which a client that does not read can delay the close of its connection."""

_log = logging.getLogger(__name__)


class ControlApi(Protocol):
    """The interface that a node serves to control clients."""

    async def call(self, method: str, params: dict[str, Any]) -> object:
        """Execute ``method`` and return a JSON-serializable result. Raise ``ControlError`` on failure."""

    def watch(self, params: dict[str, Any]) -> AsyncIterator[dict[str, Any]]:
        """Yield the full state (``"full": true``), and then changes.

        The next item is requested only after the client has read the last one, so an implementation should
        coalesce changes instead of queuing them. The iterator is closed (``aclose``) when the client
        disconnects.
        """


class ControlServer:
    """Serves a ``ControlApi`` to clients that authenticate with a secret in ``keyring``.

    With ``tls``, a client without a certificate may use one of the ``attachment_keys`` instead.

    Args:
        tls: With TLS between machines, the certificates that clients must have.
        lookup_secret: Returns the secret of an invitation. An invited client may call only ``join``, and
            one with a reusable credential only its ``INVITATION_METHODS``.
        on_invited: Receives the IP address of each client that has authenticated with such a secret.
    """

    def __init__(
        self,
        api: ControlApi,
        keyring: Keyring,
        *,
        tls: machine_keys.TlsContexts | None = None,
        attachment_keys: AttachmentKeys | None = None,
        lookup_secret: auth.SecretLookup = lambda hello: None,
        on_invited: Callable[[str], None] = lambda address: None,
        keepalive: float = KEEPALIVE_INTERVAL_S,
        send_timeout: float = SEND_TIMEOUT_S,
    ) -> None:
        self._api = api
        self._keyring = keyring
        self._tls = tls
        self._issued_keys = attachment_keys if tls else None
        self._lookup_secret = lookup_secret
        self._on_invited = on_invited
        self._throttle = LoginThrottle()
        self._keepalive = keepalive
        self._send_timeout = send_timeout
        self._connections: set[asyncio.Task[None]] = set()
        self._credentials: dict[asyncio.Task[None], tuple[bytes, str]] = {}
        """The secret and the certificate of each authenticated connection."""
        self._calls: set[asyncio.Task[None]] = set()
        """Calls in progress, except watches."""

    def accept(self, admission: Admission, challenge: auth.Challenge) -> asyncio.Protocol:
        """Return the protocol for a control client on the cluster port. See ``port.Acceptor``."""
        return asyncio.StreamReaderProtocol(
            asyncio.StreamReader(), partial(self._serve, admission, challenge)
        )

    async def close(self) -> None:
        """Notify the watchers, and close all connections."""
        for connection in self._connections:
            connection.cancel()
        await asyncio.gather(*self._connections, return_exceptions=True)

    def calls_in_progress(self) -> list[asyncio.Task[None]]:
        return list(self._calls)

    def revoked_connections(self) -> list[asyncio.Task[None]]:
        """Return the connections whose secret or certificate is no longer accepted."""
        return [
            connection
            for connection, (secret, certificate) in self._credentials.items()
            if not self._is_accepted(secret, certificate)
        ]

    async def close_revoked_connections(self) -> None:
        connections = self.revoked_connections()
        for connection in connections:
            connection.cancel()
        if connections:
            await asyncio.wait(connections)

    async def _serve(
        self,
        admission: Admission,
        challenge: auth.Challenge,
        reader: asyncio.StreamReader,
        writer: asyncio.StreamWriter,
    ) -> None:
        """Serve one client connection until it closes."""
        task = asyncio.current_task()
        if task is None:
            raise RuntimeError("ControlServer._serve must run in its own task")
        self._connections.add(task)
        stream = LineStream(reader, writer)
        try:
            if writer.is_closing():
                return
            # Otherwise, a client that never reads would hold its slot and its pending responses forever.
            writer.get_extra_info("socket").setsockopt(
                socket.IPPROTO_TCP, socket.TCP_USER_TIMEOUT, int(self._send_timeout * 1000)
            )
            await self._run_connection(task, stream, writer.transport, admission, challenge)
        except ControlError as error:
            unauthenticated_log.warning("closing the control API connection from %s: %s", stream.peer, error)
        except EOFError, OSError:
            # The client has disconnected, and its pending calls are canceled.
            pass
        except asyncio.CancelledError:
            # Only this class cancels a connection, and it then awaits the task.
            pass
        finally:
            self._connections.discard(task)
            self._credentials.pop(task, None)
            await stream.close(_CLOSE_TIMEOUT_S)
            admission.release()

    def _attachment_keys(self) -> list[bytes]:
        return [] if self._issued_keys is None else self._issued_keys.accepted()

    def _is_accepted(self, secret: bytes, certificate: str) -> bool:
        """Return whether the credentials currently belong to a cluster member or an attached console."""
        if secret in self._keyring:
            return self._tls is None or certificate in self._tls.trusted
        return secret in self._attachment_keys()

    async def _authenticate(
        self, stream: LineStream, challenge: auth.Challenge, source: str
    ) -> auth.ServerHandshake:
        """Verify the client's answer, which has already arrived. Send and raise ``ControlError`` to reject it."""
        keyring = Keyring(self._keyring.current, (*self._keyring.others, *self._attachment_keys()))
        handshake = auth.ServerHandshake(keyring, auth.CONTROL, challenge, self._lookup_secret)
        try:
            if len(self._credentials) >= MAX_CONNECTIONS:
                raise too_busy(f"the node has reached its limit of {MAX_CONNECTIONS} control connections")
            line = await stream.read_line()
            if handshake.is_invited(line):
                reply = await self._receive_throttled(handshake, line, source)
            else:
                reply = handshake.receive(line)  # The cluster secret is random, and members must never wait.
        except ControlError as error:
            await stream.write_line(handshake.rejection(error))
            raise
        await stream.write_line(reply)
        return handshake

    async def _receive_throttled(self, handshake: auth.ServerHandshake, line: bytes, source: str) -> bytes:
        """Verify a proof of an invitation or of the join secret, unless ``source`` has failed too often."""
        now = asyncio.get_running_loop().time
        if self._throttle.delay(JOIN_METHOD, source, now()) != 0:
            await asyncio.sleep(MAX_THROTTLE_WAIT_S)
        # No await follows this check, so parallel connections get no additional guesses.
        if self._throttle.delay(JOIN_METHOD, source, now()) != 0:
            raise auth_failed(
                f"too many attempts from {source} had a wrong join secret or invitation; check it, and try "
                "again in a few seconds"
            )
        try:
            return handshake.receive(line)
        except ControlError:
            self._throttle.record(JOIN_METHOD, source, now(), is_correct=False)
            raise

    async def _run_connection(
        self,
        connection: asyncio.Task[None],
        stream: LineStream,
        transport: asyncio.WriteTransport,
        admission: Admission,
        challenge: auth.Challenge,
    ) -> None:
        handshake = await self._authenticate(stream, challenge, admission.source)
        invitation = handshake.client_hello.get("invitation")
        is_attached = handshake.secret in self._attachment_keys()
        if is_attached and self._issued_keys is not None:
            self._issued_keys.abort_when_revoked(handshake.secret, transport)

        def check_trusted() -> None:
            """Raise ``ControlError`` if the client's machine is not, or is no longer, a cluster member."""
            if is_attached and handshake.secret not in self._attachment_keys():
                raise auth_failed("the key has expired, or the join secret has changed")
            if not is_attached and self._tls is not None and stream.certificate not in self._tls.trusted:
                raise auth_failed("the client's machine is not a member of the cluster")

        if invitation is None:
            check_trusted()
            if not self._is_accepted(handshake.secret, stream.certificate):
                raise auth_failed(
                    "the cluster secret was rotated during the handshake, and the client used the old one"
                )
            admission.authenticated()
            self._credentials[connection] = handshake.secret, stream.certificate
        elif invitation == SITE:
            admission.authenticated()  # A flood of connections must not displace the replication.
        if invitation is not None:
            self._on_invited(stream.peer_host)
        slots = asyncio.Semaphore(MAX_CONCURRENT_CALLS)
        calls: set[asyncio.Task[None]] = set()
        try:
            while True:
                await slots.acquire()
                try:
                    message = await stream.read()
                    check_version(message)
                    request_id = _request_id(message)
                except ControlError as error:
                    await stream.write({"v": VERSION, "id": None, "error": error.as_dict()})
                    raise
                if invitation is None:
                    check_trusted()
                elif message.get("method") not in INVITATION_METHODS.get(invitation, (JOIN_METHOD,)):
                    raise auth_failed("an invitation permits only joining the cluster, or replicating it")
                elif (
                    invitation in INVITATION_METHODS
                    and self._lookup_secret(handshake.client_hello) != handshake.secret
                ):
                    # Otherwise, an open connection would keep receiving the credentials that replace stolen ones.
                    raise auth_failed("the secret has changed since this connection was opened")
                elif isinstance(message.get("params"), dict):
                    # Use the authenticated invitation, not one that the request claims.
                    message["params"]["invitation"] = invitation
                task = asyncio.create_task(
                    self._handle_request(stream, request_id, message, check_trusted, is_attached)
                )
                calls.add(task)
                task.add_done_callback(calls.discard)
                if message.get("method") != WATCH:
                    self._calls.add(task)
                    task.add_done_callback(self._calls.discard)
                task.add_done_callback(lambda _: slots.release())
        finally:
            for task in tuple(calls):
                task.cancel()
            await asyncio.gather(*calls, return_exceptions=True)

    async def _handle_request(
        self,
        stream: LineStream,
        request_id: int,
        message: dict[str, Any],
        check_trusted: Callable[[], None],
        is_attached: bool,
    ) -> None:
        try:
            method = message.get("method")
            params = message.get("params", {})
            if not isinstance(method, str) or not isinstance(params, dict):
                raise bad_request(
                    f"a request needs a string 'method' and an object 'params', not {message!r:.200}"
                )
            if is_attached and (method in (JOIN_METHOD, ATTACH_METHOD) or method.startswith("rotation_")):
                # If the console's key has leaked, these calls would let the thief learn or choose the next one.
                raise auth_failed(
                    f"an attached console may not call {method!r:.80}; use a machine with a node"
                )
            if method == WATCH:
                await self._stream_changes(stream, request_id, params, check_trusted)
                line = encode({"v": VERSION, "id": request_id, "end": True})
            else:
                result = await self._api.call(method, params)
                if method == ATTACH_METHOD and self._issued_keys is not None:
                    _log_issued_key(stream.peer_host, fingerprint(self._issued_keys.issue()))
                line = await encode_cooperatively({"v": VERSION, "id": request_id}, "result", result)
        except ControlError as error:
            line = encode({"v": VERSION, "id": request_id, "error": error.as_dict()})
        except OSError:
            # The client has disconnected. The connection's reader notices that too, and ends the connection.
            return
        except Exception as error:
            _log.exception("control API call %r failed with an unexpected exception", message.get("method"))
            control_error = ControlError.from_exception(message.get("method"), error)
            line = encode({"v": VERSION, "id": request_id, "error": control_error.as_dict()})
        with contextlib.suppress(OSError):
            await stream.write_line(line)

    async def _stream_changes(
        self, stream: LineStream, request_id: int, params: dict[str, Any], check_trusted: Callable[[], None]
    ) -> None:
        changes = self._api.watch(params)
        next_change: asyncio.Task[dict[str, Any] | None] | None = None
        try:
            while True:
                next_change = asyncio.ensure_future(_next_change(changes))
                while not (await asyncio.wait([next_change], timeout=self._keepalive))[0]:
                    check_trusted()
                    await stream.write({"v": VERSION, "id": request_id, "alive": True})
                change = next_change.result()
                if change is None:
                    return
                check_trusted()
                await stream.write_line(
                    await encode_cooperatively({"v": VERSION, "id": request_id}, "change", change)
                )
        except asyncio.CancelledError:
            with contextlib.suppress(OSError, TimeoutError):
                async with asyncio.timeout(_CLOSE_TIMEOUT_S):
                    await stream.write({"v": VERSION, "id": request_id, "end": True})
            raise
        finally:
            if next_change is not None:
                next_change.cancel()
                await asyncio.gather(next_change, return_exceptions=True)
            aclose = getattr(changes, "aclose", None)
            if aclose is not None:
                await aclose()


@lru_cache(maxsize=MAX_CONNECTIONS)  # Consoles and health checks ask for the same key every few seconds.
def _log_issued_key(address: str, key_id: str) -> None:
    _log.info(
        "issued the administration key %.8s to %s, which has the join secret or cookie", key_id, address
    )


async def encode_cooperatively(message: dict[str, Any], key: str, content: object) -> bytes:
    """Encode ``{**message, key: content}``, yielding to the event loop if it contains long lists.

    Serializing thousands of rows at once would stall the node long enough for it to lose its leaderships.
    """
    placeholder = f"rows-{secrets.token_hex(16)}"
    long_lists: list[list[Any]] = []
    outline = _extract_long_lists(content, 2, placeholder, long_lists)  # An export has its lists at depth 2.
    frame = encode({**message, key: outline})
    if not long_lists:
        return frame
    line, _, data = frame.partition(b"\n")
    first, *following = line.split(f'"{placeholder}"'.encode())
    parts = [first]
    for rows, text in zip(long_lists, following, strict=True):
        for start in range(0, len(rows), ROWS_PER_SLICE):
            parts += b"," if start else b"[", encode_rows(rows[start : start + ROWS_PER_SLICE])
            await asyncio.sleep(0)
        parts += b"]", text
    return check_line_length(b"".join([*parts, b"\n"])) + data


def _extract_long_lists(value: object, depth: int, placeholder: str, long_lists: list[list[Any]]) -> object:
    """Return ``value`` with ``placeholder`` instead of each long list, and append copies to ``long_lists``."""
    # As a recursive closure, this function would be a reference cycle that retains the rows of every response.
    if isinstance(value, list) and len(value) > ROWS_PER_SLICE:
        long_lists.append(list(value))
        return placeholder
    if isinstance(value, dict) and depth:
        return {
            name: _extract_long_lists(item, depth - 1, placeholder, long_lists)
            for name, item in value.items()
        }
    return value


async def _next_change(changes: AsyncIterator[dict[str, Any]]) -> dict[str, Any] | None:
    return await anext(changes, None)


def _request_id(message: dict[str, Any]) -> int:
    request_id = message.get("id")
    if not isinstance(request_id, int) or isinstance(request_id, bool) or request_id < 0:
        raise bad_request(f"a request needs a non-negative integer 'id', not {request_id!r:.80}")
    return request_id
