"""Control API clients: blocking calls with failover between nodes, and a stream of cluster changes."""

from __future__ import annotations

import asyncio
import os
import random
import socket
import ssl
import time
from collections.abc import AsyncGenerator, Callable, Sequence
from contextlib import aclosing
from itertools import cycle
from pathlib import Path
from ssl import SSLContext, SSLSocket
from typing import Any, Final, NamedTuple, Self

from brokers.embedded.engine import machine_keys, resolver
from brokers.embedded.engine.config import ClusterConfig
from brokers.embedded.engine.control import auth
from brokers.embedded.engine.control.api import COMMANDS, READ_TIMEOUT_S, Command, StatusChange, is_retryable
from brokers.embedded.engine.control.protocol import (
    JOIN_SECRET,
    NO_QUORUM,
    OUTCOME_UNKNOWN,
    UNAVAILABLE,
    WATCH,
    ControlError,
    LineBuffer,
    LineStream,
    attach_data,
    auth_failed,
    build_request,
    check_version,
    decode,
    encode,
    pop_data_length,
    unavailable,
)
from brokers.embedded.engine.control.text_codes import TextCode, coded_text

CONNECT_TIMEOUT_S: Final = 2.0
"""Time limit for connecting and authenticating. A paused node accepts connections but never responds."""
WATCH_TIMEOUT_S: Final = 5.0
"""A watched node counts as lost if it sends nothing for this long. Servers send a keepalive every 2 seconds."""


class Endpoint(NamedTuple):
    """The address of a node's control API."""

    name: str
    host: str
    port: int
    node_id: int = 0
    """The node that must answer, or 0 for any."""

    def check_identity(self, hello: dict[str, Any]) -> None:
        """Raise ``ControlError`` if another node answered, as happens when an IP address is reassigned."""
        if self.node_id and hello.get("id", self.node_id) != self.node_id:
            raise auth_failed(f"node {hello['id']!r:.20} answered at this address")

    def __str__(self) -> str:
        return f"{self.name} ({self.host}:{self.port})"


def endpoints_of(config: ClusterConfig) -> list[Endpoint]:
    """Return the control endpoints of the cluster's nodes, in configuration order."""
    return [Endpoint(node.name, config.address_of(node), node.peer, node.id) for node in config.nodes]


def client_tls(config: ClusterConfig) -> SSLContext | None:
    """Return the client TLS context, or None for a single-machine cluster. May raise ``ConfigError``."""
    if config.is_attached:
        return machine_keys.pinning_client(config.pinned)
    tls = config.tls_contexts()
    return None if tls is None else tls.client


class NodeUnreachable(Exception):
    """A node could not be reached, or failed before it responded. ``sent`` is true if it may have the request."""

    def __init__(self, endpoint: Endpoint, reason: str, *, sent: bool) -> None:
        super().__init__(f"{endpoint}: {reason}")
        self.sent = sent


class NodeTimeout(NodeUnreachable):
    """A node did not accept the connection, or did not respond, in time."""


class CallTimeoutError(ControlError):
    """A call got no response, and at least one of the nodes that were tried timed out."""


class Endpoints:
    """The control API addresses of a cluster, ordered so that the last node that responded is tried first."""

    def __init__(self, endpoints: Sequence[Endpoint]) -> None:
        if not endpoints:
            raise ValueError("a control client needs at least one endpoint")
        self._endpoints = list(endpoints)
        self._first = 0

    def candidates(self, node: str | None) -> list[Endpoint]:
        """Return the endpoints to try in order, or only that of ``node``.

        Raise ``ControlError`` if it is unknown.
        """
        if node is None:
            return self._endpoints[self._first :] + self._endpoints[: self._first]
        matches = [endpoint for endpoint in self._endpoints if endpoint.name == node]
        if not matches:
            names = ", ".join(endpoint.name for endpoint in self._endpoints)
            raise unavailable(f"there is no node {node!r}; the nodes are {names}")
        return matches

    def prefer(self, endpoint: Endpoint) -> None:
        """Try ``endpoint`` first from now on."""
        self._first = self._endpoints.index(endpoint)


def no_response_error(method: str, failures: list[NodeUnreachable]) -> ControlError:
    """Return the error for a call to which no node responded."""
    reasons = "; ".join(str(failure) for failure in failures)
    error_type = (
        CallTimeoutError if any(isinstance(failure, NodeTimeout) for failure in failures) else ControlError
    )
    if failures[-1].sent and not is_retryable(method):
        return error_type(
            OUTCOME_UNKNOWN, coded_text(TextCode.NO_RESPONSE, method=repr(method), reason=reasons)
        )
    return error_type(
        UNAVAILABLE, coded_text(TextCode.NO_NODE_RESPONDED, method=repr(method), reason=reasons)
    )


def describe_error(error: BaseException) -> str:
    """Return a readable description of a connection error."""
    if isinstance(error, ControlError):
        return error.text
    # The number of an SSLError is OpenSSL's, not the system's.
    if isinstance(error, OSError) and error.errno and not isinstance(error, ssl.SSLError):
        return os.strerror(error.errno)
    return str(error) or type(error).__name__


_READ_BYTES: Final = 256 * 1024


class ControlClient:
    """A blocking client. Each call opens its own connection, so the client is thread-safe and fork-safe."""

    def __init__(
        self,
        endpoints: Sequence[Endpoint],
        secret: bytes,
        tls: SSLContext | None = None,
        invitation: str = "",
    ) -> None:
        self._nodes = Endpoints(endpoints)
        self._secret = secret
        self._tls = tls
        self._invitation = invitation

    @classmethod
    def from_config(cls, config: ClusterConfig) -> Self:
        """Return a client for the cluster in ``config``. Raise ``ConfigError`` if its secret is unreadable."""
        return cls(endpoints_of(config), config.secret(), client_tls(config))

    @classmethod
    def for_applicant(cls, endpoint: Endpoint, secret: bytes, invitation: str = JOIN_SECRET) -> Self:
        """Return a client for a machine that is not a member, with the secret of an invitation or the join key.

        It skips certificate checks, because the handshake authenticates the server with ``secret``.
        """
        return cls([endpoint], secret, machine_keys.unverified_client(), invitation)

    def send[Result](
        self,
        command: Command[Result],
        *,
        node: str | None = None,
        timeout: float | None = None,
        skip_unavailable: bool = False,
    ) -> Result:
        """Run ``command`` and return its validated result. See ``call`` for the options and errors."""
        params = command.to_params()
        timeout = timeout or command.timeout_s
        return command.parse_result(
            self.call(command.method, params, node=node, timeout=timeout, skip_unavailable=skip_unavailable)
        )

    def call(
        self,
        method: str,
        params: dict[str, Any] | None = None,
        *,
        node: str | None = None,
        timeout: float = READ_TIMEOUT_S,
        skip_unavailable: bool = False,
    ) -> Any:
        """Call ``method`` on ``node``, or on the first node that responds within ``timeout`` seconds.

        The parameters and the result are plain JSON. A read continues at the next node after ``no-quorum``.
        With ``skip_unavailable``, a node that responds with ``unavailable`` counts as one that does not respond.

        Raises:
            ControlError: The node's own error; ``unavailable`` if the call had no effect; or
                ``outcome-unknown`` if a node failed after a non-idempotent call was sent.
        """
        failures: list[NodeUnreachable] = []
        refusal: ControlError | None = None
        for endpoint in self._nodes.candidates(node):
            try:
                result = self._call(endpoint, method, params or {}, timeout)
            except NodeUnreachable as failure:
                failures.append(failure)
                if failure.sent and not is_retryable(method):
                    break
            except ControlError as error:
                if error.code == NO_QUORUM and method in COMMANDS and COMMANDS[method].effect == "read":
                    refusal = refusal or error
                    continue
                if not (skip_unavailable and error.code == UNAVAILABLE):
                    raise
                failures.append(NodeUnreachable(endpoint, error.text, sent=False))
            else:
                self._nodes.prefer(endpoint)
                return result
        raise refusal or no_response_error(method, failures)

    def watch_node(self, node: str, params: dict[str, Any]) -> AsyncGenerator[StatusChange]:
        """Yield the snapshot and the changes of ``node`` until it shuts down, without failover.

        The generator raises ``NodeUnreachable`` if the connection fails.
        """
        return _watch_node(self._nodes.candidates(node)[0], self._secret, self._tls, params)

    def _call(self, endpoint: Endpoint, method: str, params: dict[str, Any], timeout_s: float) -> Any:
        """Call the node at the first of its IP addresses at which it authenticates."""
        try:
            *others, last = resolver.resolve_blocking(endpoint.host)
        except resolver.ResolutionError as error:
            raise NodeUnreachable(endpoint, str(error), sent=False) from error
        for address in others:
            try:
                return self._call_address(endpoint, address, method, params, timeout_s)
            except NodeUnreachable as failure:
                if failure.sent:
                    raise
        return self._call_address(endpoint, last, method, params, timeout_s)

    def _call_address(
        self, endpoint: Endpoint, address: str, method: str, params: dict[str, Any], timeout_s: float
    ) -> Any:
        sent = False
        try:
            with self._connect(address, endpoint.port) as connection:
                lines = _BlockingLines(connection)
                lines.deadline = time.monotonic() + CONNECT_TIMEOUT_S
                handshake = auth.ClientHandshake(self._secret, auth.CONTROL, self._hello(connection))
                lines.authenticate(handshake)
                endpoint.check_identity(handshake.server_hello)
                lines.deadline = time.monotonic() + timeout_s
                line = encode(build_request(method, params))
                sent = True
                lines.write(line)
                message = lines.read_message()
                check_version(message)
        except TimeoutError:
            reason = f"no answer within {timeout_s if sent else CONNECT_TIMEOUT_S:g} s"
            raise NodeTimeout(endpoint, reason, sent=sent) from None
        except (ControlError, EOFError, OSError) as error:
            if self._invitation and isinstance(error, ControlError):
                raise  # Only this node knows the invitation.
            raise NodeUnreachable(endpoint, describe_error(error), sent=sent) from error
        if "error" in message:
            raise ControlError.from_wire(message["error"])
        return message.get("result")

    def _connect(self, address: str, port: int) -> socket.socket:
        connection = socket.create_connection((address, port), CONNECT_TIMEOUT_S)
        if self._tls is None:
            return connection
        try:
            return self._tls.wrap_socket(connection)
        except BaseException:
            connection.close()
            raise

    def _hello(self, connection: socket.socket) -> dict[str, Any]:
        """Build the client's handshake data.

        A machine that joins by invitation reports the server certificate that it saw (``shown``), so that the
        server can detect a man in the middle.
        """
        if not self._invitation:
            return {}
        shown = machine_keys.peer_certificate(connection if isinstance(connection, SSLSocket) else None)
        return {"invitation": self._invitation, "shown": shown}


_clients: dict[Path, tuple[object, ControlClient]] = {}


def connection_settings(config: ClusterConfig) -> object:
    """Return the node addresses and credentials, to detect changes by comparison. Raises ``ConfigError``."""
    return config.nodes, config.secret(), config.trusted_certificates()


def cached_client(config: ClusterConfig) -> ControlClient:
    """Return this process's client for the current members and credentials. Raises ``ConfigError``.

    The client remembers which node responded last, so a paused node delays one call instead of every call.
    """
    settings = connection_settings(config)
    cached = _clients.get(config.home)
    if cached is None or cached[0] != settings:
        cached = _clients[config.home] = settings, ControlClient.from_config(config)
    return cached[1]


class _BlockingLines:
    """Reads and writes lines on a blocking socket until ``deadline`` (monotonic seconds)."""

    def __init__(self, connection: socket.socket) -> None:
        self.deadline = 0.0
        self._connection = connection
        self._buffer = LineBuffer()

    def authenticate(self, handshake: auth.ClientHandshake) -> None:
        previous_limit, self._buffer.max_line = self._buffer.max_line, auth.MAX_HANDSHAKE_LINE_BYTES
        self.write(handshake.answer(self.read()))
        handshake.finish(self.read())
        self._buffer.max_line = previous_limit

    def read(self) -> bytes:
        while (line := self._buffer.next_line()) is None:
            self._read_more()
        return line

    def read_message(self) -> dict[str, Any]:
        """Read the next message, including its binary data."""
        message = decode(self.read())
        count = pop_data_length(message)
        if count is not None:
            while (data := self._buffer.take(count)) is None:
                self._read_more()
            attach_data(message, data)
        return message

    def _read_more(self) -> None:
        self._connection.settimeout(self._time_left())
        data = self._connection.recv(_READ_BYTES)
        if not data:
            raise EOFError("the node closed the connection")
        self._buffer.feed(data)

    def write(self, line: bytes) -> None:
        self._connection.settimeout(self._time_left())
        self._connection.sendall(line)

    def _time_left(self) -> float:
        remaining = self.deadline - time.monotonic()
        if remaining <= 0:
            raise TimeoutError
        return remaining


_MIN_BACKOFF_S: Final = 0.05
_MAX_BACKOFF_S: Final = 2.0


class Disconnected(NamedTuple):
    """No node can be watched at the moment."""

    reason: str


async def watch(
    endpoints: Sequence[Endpoint],
    secret: bytes,
    tls: SSLContext | None = None,
    is_outdated: Callable[[], bool] = lambda: False,
    *,
    is_periodic: bool = False,
) -> AsyncGenerator[StatusChange | Disconnected]:
    """Yield a full snapshot, and then changes indefinitely.

    If the watched node is lost, continue with a full snapshot from the next node that responds. If none does,
    yield ``Disconnected`` once, and retry with a backoff of up to 2 s. The generator ends when a
    connection fails and ``is_outdated()`` reports that the other arguments have changed. Use ``aclosing`` if
    you stop early.

    Raises:
        ControlError: If a node rejects the watch request.
        ValueError: If ``endpoints`` is empty.
    """
    backoff = _MIN_BACKOFF_S
    params = {"periodic": True} if is_periodic else {}
    is_reported = False
    failures: list[NodeUnreachable] = []
    for endpoint in cycle(Endpoints(endpoints).candidates(None)):
        try:
            async with aclosing(_watch_node(endpoint, secret, tls, params)) as changes:
                async for change in changes:
                    backoff = _MIN_BACKOFF_S
                    is_reported = False
                    failures = []
                    yield change
            raise NodeUnreachable(endpoint, "the node shut down", sent=True)
        except NodeUnreachable as failure:
            if is_outdated():
                return
            failures.append(failure)
        if len(failures) < len(endpoints):  # The loss of one node does not make the cluster unreachable.
            await asyncio.sleep(_MIN_BACKOFF_S)
            continue
        if not is_reported:
            is_reported = True
            yield Disconnected("; ".join(str(failure) for failure in failures))
        await asyncio.sleep(backoff * random.uniform(0.5, 1.0))  # noqa: S311  jitter, not a secret
        backoff = min(2 * backoff, _MAX_BACKOFF_S)
        failures = []


async def _open_connection(endpoint: Endpoint, secret: bytes, tls: SSLContext | None) -> LineStream:
    """Connect to a node and authenticate. Raises ``NodeUnreachable``."""
    try:
        addresses = await resolver.resolve(endpoint.host)
    except resolver.ResolutionError as error:
        raise NodeUnreachable(endpoint, str(error), sent=False) from error
    return await resolver.connect_first(
        addresses, lambda address: _open_connection_at(address, endpoint, secret, tls), LineStream.abort
    )


async def _open_connection_at(
    address: str, endpoint: Endpoint, secret: bytes, tls: SSLContext | None
) -> LineStream:
    try:
        async with asyncio.timeout(CONNECT_TIMEOUT_S):
            reader, writer = await asyncio.open_connection(address, endpoint.port, ssl=tls)
    except TimeoutError:
        raise NodeUnreachable(endpoint, f"no connection within {CONNECT_TIMEOUT_S:g} s", sent=False) from None
    except OSError as error:
        raise NodeUnreachable(endpoint, describe_error(error), sent=False) from error
    stream = LineStream(reader, writer)
    try:
        hello = await auth.client_handshake(stream, secret, auth.CONTROL, timeout_s=CONNECT_TIMEOUT_S)
        endpoint.check_identity(hello)
    except (ControlError, EOFError, OSError) as error:
        await stream.close()
        raise NodeUnreachable(endpoint, describe_error(error), sent=False) from error
    except asyncio.CancelledError:
        writer.transport.abort()
        raise
    return stream


async def send_once[Result](
    endpoint: Endpoint, secret: bytes, tls: SSLContext | None, command: Command[Result]
) -> Result:
    """Run ``command`` on one node from an event loop. Raise its ``ControlError``, or ``NodeUnreachable``."""
    stream = await _open_connection(endpoint, secret, tls)
    try:
        async with asyncio.timeout(command.timeout_s):
            await stream.write(build_request(command.method, command.to_params()))
            message = await stream.read()
    except (EOFError, OSError) as error:
        raise NodeUnreachable(endpoint, describe_error(error), sent=True) from error
    finally:
        await stream.close()
    if "error" in message:
        raise ControlError.from_wire(message["error"])
    return command.parse_result(message.get("result"))


async def _watch_node(
    endpoint: Endpoint, secret: bytes, tls: SSLContext | None, params: dict[str, Any]
) -> AsyncGenerator[StatusChange]:
    """Yield one node's changes until it shuts down. Raise ``NodeUnreachable`` if the connection fails."""
    stream = await _open_connection(endpoint, secret, tls)
    try:
        await stream.write(build_request(WATCH, params))
        while True:
            async with asyncio.timeout(WATCH_TIMEOUT_S):
                message = await stream.read()
            if "error" in message:
                raise ControlError.from_wire(message["error"])
            if message.get("end"):
                return
            if "change" in message:
                yield StatusChange.from_wire(message["change"])
    except TimeoutError:
        raise NodeUnreachable(
            endpoint,
            f"the node sent no update for {WATCH_TIMEOUT_S:g} s, so the connection is considered lost",
            sent=True,
        ) from None
    except (EOFError, OSError) as error:
        raise NodeUnreachable(endpoint, describe_error(error), sent=True) from error
    finally:
        await stream.close()
