"""Accepts the AMQP connections of attached consoles on the cluster port, inside its TLS.

After the handshake, the connection carries plain AMQP. Only the console's own user can log in on it.

See docs/design/deployment.md#attached-consoles.
"""

from __future__ import annotations

import asyncio
import time
from collections.abc import Callable
from typing import TYPE_CHECKING, cast

from brokers.embedded.engine.control import auth
from brokers.embedded.engine.control.protocol import ControlError, auth_failed, unavailable
from brokers.embedded.engine.credentials import Keyring
from brokers.embedded.engine.safe_log import unauthenticated_log

if TYPE_CHECKING:
    from brokers.embedded.engine.control.connection_limiter import Admission
    from brokers.embedded.engine.node.local_node import Credentials, LocalNode


class TunnelHandshake(asyncio.Protocol):
    """Verifies the client's answer to the challenge, then passes the connection to a protocol from ``accept``."""

    def __init__(
        self,
        local: LocalNode,
        credentials: Credentials,
        accept: Callable[[Admission], asyncio.BaseProtocol],
        admission: Admission,
        challenge: auth.Challenge,
    ) -> None:
        self._local = local
        self._credentials = credentials
        self._accept = accept
        self._admission = admission
        self._challenge = challenge
        self._transport: asyncio.Transport

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self._transport = cast(asyncio.Transport, transport)

    def connection_lost(self, exc: Exception | None) -> None:
        self._admission.release()

    def data_received(self, data: bytes) -> None:
        """Handle the client's answer, which the cluster port passes on in one piece."""
        if self._transport.is_closing():
            return
        try:
            reply = self._verify(data)
        except ControlError as error:
            unauthenticated_log.warning("closing the AMQP tunnel from %s: %s", self._admission.source, error)
            self._transport.write(auth.ServerHandshake.rejection(error))
            self._transport.close()
            # A graceful TLS shutdown waits for the client.
            asyncio.get_running_loop().call_later(auth.HANDSHAKE_TIMEOUT_S, self._transport.abort)
            return
        self._transport.write(reply)
        protocol = self._accept(self._admission)
        self._transport.set_protocol(protocol)
        protocol.connection_made(self._transport)

    def _verify(self, data: bytes) -> bytes:
        line, _, rest = data.partition(b"\n")
        if rest:
            raise auth_failed("the client sent data before the handshake was complete")
        keys = self._credentials.attachment_keys
        if not (accepted := keys.accepted()):
            raise auth_failed("this node has no join secret")
        handshake = auth.ServerHandshake(Keyring(accepted[0], accepted[1:]), auth.TUNNEL, self._challenge)
        reply = handshake.receive(line)
        # A tunnel ends with the secrets, but not with its key's period, which would interrupt operations.
        keys.abort_when_revoked(handshake.secret, self._transport, time.time())
        if not self._local.ready.is_set() or self._local.is_stopping:
            raise unavailable(f"{self._local.me.name} is starting or shutting down")
        return reply
