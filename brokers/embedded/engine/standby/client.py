"""The client with which a node calls the other site."""

from __future__ import annotations

import asyncio
import re
from collections.abc import Sequence
from contextlib import suppress
from functools import partial

from brokers.embedded.engine import machine_keys, resolver
from brokers.embedded.engine.control import api, auth
from brokers.embedded.engine.control.client import describe_error
from brokers.embedded.engine.control.protocol import (
    NO_QUORUM,
    UNAVAILABLE,
    ControlError,
    LineStream,
    auth_failed,
    bad_params,
    build_request,
    unavailable,
)
from brokers.embedded.engine.core.metadata.site import key_id, revocation
from brokers.embedded.engine.hosts import LOOPBACK, MAX_PORT, canonical_host

CONNECT_TIMEOUT_S = 3.0


def parse_address(address: str) -> tuple[str, int]:
    """Split ``host:port``. Raises ControlError ``bad-params``."""
    name, _, port = address.rpartition(":")
    host = canonical_host(name.strip("[]"))
    if host is None or not (port.isascii() and port.isdigit() and 0 < int(port) <= MAX_PORT):
        raise bad_params(f"{address!r:.80} is not the address of a cluster port; use the form host:port")
    return host, int(port)


class _ConnectionLost(ControlError):
    """The other side has closed a connection, which it may have done while the connection was idle."""


class SiteClient:
    """Calls any one node of the other site, with one connection for each concurrent call.

    ``credential`` is one of the ``SITE*`` IDs. Only a cluster on loopback (no ``has_tls``) connects without
    TLS, and only to loopback. As in a join, the handshake proves ``key`` and detects a man in the middle.
    """

    def __init__(self, addresses: Sequence[str], credential: str, key: str, *, has_tls: bool) -> None:
        self.settings = tuple(addresses), credential, key
        self._addresses = list(addresses)
        self._credential = credential
        self._key = key
        self.revoked_in_epoch: int | None = None
        """Set once the other site has proven that it has revoked the key."""
        self._has_tls = has_tls
        self._idle: list[tuple[str, LineStream]] = []
        self._is_closed = False

    def close(self) -> None:
        """Close the idle connections, and the others when their calls end."""
        self._is_closed = True
        self._drop_idle()

    def _drop_idle(self) -> None:
        while self._idle:
            self._idle.pop()[1].abort()

    async def send[Result](self, command: api.Command[Result]) -> Result:
        """Run ``command`` on the other site. Raise its ControlError, or ``unavailable`` if it does not answer."""
        if self._idle and api.is_retryable(command.method):
            with suppress(_ConnectionLost):
                return await self._send(command, *self._idle.pop())
        return await self._send(command, *await self._connect())

    async def _send[Result](self, command: api.Command[Result], address: str, stream: LineStream) -> Result:
        # A large response on a slow network takes long, so the limit is on silence, not on the whole call.
        stream.read_timeout_s = command.timeout_s
        try:
            async with asyncio.timeout(command.timeout_s):
                await stream.write(build_request(command.method, command.to_params()))
            message = await stream.read()
        except (EOFError, OSError) as error:
            stream.abort()
            self._deprioritize_address(address)
            error_type = ControlError if isinstance(error, TimeoutError) else _ConnectionLost
            raise error_type(
                UNAVAILABLE, f"the other site did not answer at {address}: {describe_error(error)}"
            ) from error
        except BaseException:
            stream.abort()
            raise
        self._idle.append((address, stream))
        if self._is_closed:
            self._drop_idle()
        if "error" not in message:
            return command.parse_result(message.get("result"))
        refusal = ControlError.from_wire(message["error"])
        if refusal.code == NO_QUORUM:
            self._deprioritize_address(address)
        raise refusal

    def _deprioritize_address(self, address: str) -> None:
        """Use the other nodes first. The idle connections may be as stale as the one that failed."""
        self._drop_idle()
        self._addresses.sort(key=lambda other: other == address)

    async def _connect(self) -> tuple[str, LineStream]:
        try:
            return await resolver.connect_first(
                self._addresses, self._connect_to, lambda opened: opened[1].abort()
            )
        except (EOFError, OSError, ControlError, resolver.ResolutionError) as error:
            addresses = ", ".join(self._addresses)
            raise unavailable(
                f"cannot connect to the other site at {addresses}: {describe_error(error)}"
            ) from error

    async def _connect_to(self, address: str) -> tuple[str, LineStream]:
        host, port = parse_address(address)
        open_stream = partial(self._open_stream, port, self._has_tls or host != LOOPBACK)
        async with asyncio.timeout(CONNECT_TIMEOUT_S):
            return address, await resolver.connect_first(
                await resolver.resolve(host), open_stream, LineStream.abort
            )

    async def _open_stream(self, port: int, has_tls: bool, ip_address: str) -> LineStream:
        tls = machine_keys.unverified_client() if has_tls else None
        stream = LineStream(*await asyncio.open_connection(ip_address, port, ssl=tls))
        try:
            hello = {"invitation": self._credential, "key_id": key_id(self._key), "shown": stream.certificate}
            await auth.client_handshake(stream, self._key.encode(), auth.CONTROL, hello)
        except BaseException as error:
            stream.abort()
            proof = (
                re.search(r"\w+:(\d{1,18}):\w+", error.text[-200:])
                if isinstance(error, ControlError)
                else None
            )
            if proof and proof[0] == revocation(self._key, int(proof[1])):
                self.revoked_in_epoch = int(proof[1])
                raise auth_failed("this site was detached or replaced") from error
            raise
        return stream
