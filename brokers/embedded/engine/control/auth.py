"""Mutual authentication with the cluster secret, which is never sent.

The handshake is a three-line challenge-response with HMAC-SHA256 (RFC 2104). The server starts::

    S: {"v": 1, "roles": ["peer", "control"], "nonce": hex, "hello": {...}}
    C: {"v": 1, "role": "control", "nonce": hex, "hello": {...}, "proof": hex}
    S: {"v": 1, "proof": hex}    or    {"v": 1, "error": {"code", "text"}}

A proof is ``HMAC(secret, label || 0 || server nonce || client nonce || SHA-256(server hello) ||
SHA-256(client hello))``. The label names the role and the side ("control client"), so a proof cannot be
replayed for another role or side. The hellos, which identify each side, cannot be altered in transit. Nonces
are 32 random bytes. The client chooses one of ``roles``.

The two handshake classes do no I/O, so that the control server, the blocking client and the peer connections can
share them. Traffic after the handshake is neither encrypted nor signed here; between machines it runs over
TLS.
"""

from __future__ import annotations

import asyncio
import hashlib
import hmac
import json
import secrets
from collections.abc import Callable
from dataclasses import dataclass, field
from typing import Any, Final

from brokers.embedded.engine.control.protocol import (
    JOIN_SECRET,
    ControlError,
    LineStream,
    auth_failed,
    check_version,
    decode,
    encode,
    timed_out,
)
from brokers.embedded.engine.credentials import Keyring
from brokers.embedded.engine.safe_log import escape_field

CONTROL: Final = "control"
"""The role of the console, the CLI and tests."""
PEER: Final = "peer"
"""The role of a connection between two nodes."""
TUNNEL: Final = "amqp"
"""The role of an attached console's AMQP connection."""

HANDSHAKE_TIMEOUT_S: Final = 5.0
MAX_HANDSHAKE_LINE_BYTES: Final = 4096
"""Limits the memory that an unauthenticated peer can consume."""
NONCE_BYTES: Final = 32


SecretLookup = Callable[[dict[str, Any]], bytes | None]
"""Maps a client's handshake data to the secret that it must know, or to None for the cluster secret.

May raise ``ControlError``.
"""


@dataclass(frozen=True, slots=True)
class Challenge:
    """The server's authentication challenge. It is valid for one connection, and for any one of ``roles``."""

    roles: tuple[str, ...]
    hello: dict[str, Any] = field(default_factory=dict)
    nonce: bytes = field(default_factory=lambda: secrets.token_bytes(NONCE_BYTES))

    def encode(self) -> bytes:
        return encode({"v": 1, "roles": self.roles, "nonce": self.nonce.hex(), "hello": self.hello})


class ServerHandshake:
    """Authenticates a client: send ``challenge()``, pass the response to ``receive``, and send its result."""

    def __init__(
        self,
        keyring: Keyring,
        role: str,
        challenge: Challenge | None = None,
        lookup_secret: SecretLookup = lambda hello: None,
    ) -> None:
        self._keyring = keyring
        self.secret = b""
        """The secret with which the client authenticated."""
        self._lookup_secret = lookup_secret
        self._role = role
        self._challenge = challenge or Challenge((role,))
        self.client_hello: dict[str, Any] = {}
        """The client's identity. It can be trusted only after ``receive`` has returned."""

    def challenge(self) -> bytes:
        """Return the first line of the handshake."""
        return self._challenge.encode()

    def is_invited(self, line: bytes) -> bool:
        """Return whether the client's answer claims an invitation or the join secret. Raises ``ControlError``."""
        return self._lookup_secret(_parse_hello(decode(line))) is not None

    def receive(self, line: bytes) -> bytes:
        """Verify the client's proof, and return the line with the server's proof.

        Raises:
            ControlError: With code ``auth``, ``version`` or ``bad-request``. Send ``rejection(error)`` and
                close the connection.
        """
        if len(line) > MAX_HANDSHAKE_LINE_BYTES:
            raise auth_failed(f"a handshake line is longer than {MAX_HANDSHAKE_LINE_BYTES} bytes")
        message = decode(line)
        check_version(message)
        _check_role([message.get("role")], self._role)
        nonce, proof, hello = _nonce(message), _parse_proof(message), _parse_hello(message)
        transcript = _transcript(self._challenge.nonce, nonce, self._challenge.hello, hello)
        invitation_secret = self._lookup_secret(hello)
        for secret in [invitation_secret] if invitation_secret else self._keyring:
            if hmac.compare_digest(proof, _mac(secret, f"{self._role} client", transcript)):
                break
        else:
            if hello.get("invitation") == JOIN_SECRET:
                raise auth_failed(
                    "the two machines have different join secrets; give MQ_JOIN_SECRET_FILE the same content "
                    "on all machines"
                )
            raise auth_failed(
                "the invitation's secret is wrong: paste the whole line"
                if invitation_secret
                else "the client does not know this cluster's secret (MQ_HOME/cluster/secret)",
            )
        self.client_hello, self.secret = hello, secret
        return encode({"v": 1, "proof": _mac(secret, f"{self._role} server", transcript).hex()})

    @staticmethod
    def rejection(error: ControlError) -> bytes:
        """Return the line that rejects a client."""
        return encode({"v": 1, "error": error.as_dict()})


class ClientHandshake:
    """Authenticates to a server: send the ``answer`` to its challenge, and pass its reply to ``finish``."""

    def __init__(self, secret: bytes, role: str, hello: dict[str, Any] | None = None) -> None:
        self.secret = secret
        self._role = role
        self._nonce = secrets.token_bytes(NONCE_BYTES)
        self._hello = hello or {}
        self._expected = b""
        self.server_hello: dict[str, Any] = {}
        """The server's identity. It can be trusted only after ``finish`` has returned."""

    def answer(self, line: bytes) -> bytes:
        """Return the client's response to the server's challenge.

        Raise ``ControlError`` if the challenge is invalid or is for other roles.
        """
        message = decode(line)
        if "error" in message:
            raise _decode_rejection(message["error"])
        check_version(message)
        _check_role(message.get("roles"), self._role)
        nonce, self.server_hello = _nonce(message), _parse_hello(message)
        transcript = _transcript(nonce, self._nonce, self.server_hello, self._hello)
        self._expected = _mac(self.secret, f"{self._role} server", transcript)
        return encode(
            {
                "v": 1,
                "role": self._role,
                "nonce": self._nonce.hex(),
                "hello": self._hello,
                "proof": _mac(self.secret, f"{self._role} client", transcript).hex(),
            }
        )

    def finish(self, line: bytes) -> None:
        """Verify the server's HMAC. Raise ``ControlError`` if it is invalid or the server rejected this client."""
        message = decode(line)
        if "error" in message:
            raise _decode_rejection(message["error"])
        check_version(message)
        if not self._expected or not hmac.compare_digest(_parse_proof(message), self._expected):
            raise auth_failed(
                "the server does not know this cluster's secret; check that the port belongs to this cluster"
            )


async def client_handshake(
    stream: LineStream,
    secret: bytes,
    role: str,
    hello: dict[str, Any] | None = None,
    timeout_s: float = HANDSHAKE_TIMEOUT_S,
) -> dict[str, Any]:
    """Authenticate mutually with the server, and return its hello.

    Raises:
        ControlError: If either proof fails, or the handshake times out.
        EOFError, OSError: If the server disconnects.
    """
    handshake = ClientHandshake(secret, role, hello)
    previous_limit, stream.buffer.max_line = stream.buffer.max_line, MAX_HANDSHAKE_LINE_BYTES
    try:
        async with asyncio.timeout(timeout_s):
            await stream.write_line(handshake.answer(await stream.read_line()))
            handshake.finish(await stream.read_line())
    except TimeoutError:
        raise timed_out(f"{stream.peer} did not authenticate within {timeout_s:g} s") from None
    stream.buffer.max_line = previous_limit
    return handshake.server_hello


def _decode_rejection(data: object) -> ControlError:
    """Decode the error of a server that has not authenticated. Its text goes to logs and terminals."""
    error = ControlError.from_wire(data)
    return ControlError(error.code, escape_field(error.text))


def _mac(secret: bytes, label: str, transcript: bytes) -> bytes:
    return hmac.digest(secret, label.encode() + b"\0" + transcript, "sha256")


def _transcript(
    server: bytes, client: bytes, server_hello: dict[str, Any], client_hello: dict[str, Any]
) -> bytes:
    return server + client + _digest(server_hello) + _digest(client_hello)


def _digest(hello: dict[str, Any]) -> bytes:
    try:
        canonical = json.dumps(hello, sort_keys=True, separators=(",", ":")).encode()
    except RecursionError:
        raise auth_failed(
            "authentication failed: the JSON in the handshake's 'hello' field is nested too deeply"
        ) from None
    return hashlib.sha256(canonical).digest()


def _check_role(expected: object, role: str) -> None:
    if not isinstance(expected, list) or role not in expected:
        raise auth_failed(
            f"this is a {role} connection, but the other side expects {expected!r:.40}; check the port"
        )


def _nonce(message: dict[str, Any]) -> bytes:
    return _parse_hex(message, "nonce", NONCE_BYTES)


def _parse_proof(message: dict[str, Any]) -> bytes:
    return _parse_hex(message, "proof", hashlib.sha256().digest_size)


def _parse_hex(message: dict[str, Any], key: str, size: int) -> bytes:
    text = message.get(key)
    try:
        value = bytes.fromhex(text) if isinstance(text, str) else b""
    except ValueError:
        value = b""
    if len(value) != size:
        raise auth_failed(f"the handshake's {key!r} must be {size} bytes in hexadecimal, not {text!r:.80}")
    return value


def _parse_hello(message: dict[str, Any]) -> dict[str, Any]:
    hello = message.get("hello", {})
    if not isinstance(hello, dict):
        raise auth_failed(f"the handshake's 'hello' must be an object, not {hello!r:.80}")
    return hello
