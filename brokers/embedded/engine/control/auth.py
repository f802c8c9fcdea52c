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
from typing import Annotated, Any, Final

from msgspec import Meta, Struct, ValidationError, convert, structs

from brokers.embedded.engine.control.protocol import (
    JOIN_SECRET,
    VERSION,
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


_Hex = Annotated[str, Meta(pattern=r"^[0-9a-f]{64}\Z")]


class Challenge(Struct, frozen=True):
    """The server's authentication challenge. It is valid for one connection, and for any one of ``roles``."""

    roles: tuple[str, ...]
    hello: dict[str, Any]
    nonce: _Hex

    @classmethod
    def create(cls, roles: tuple[str, ...], hello: dict[str, Any]) -> Challenge:
        return cls(roles, hello, secrets.token_hex(NONCE_BYTES))

    def encode(self) -> bytes:
        return _encode_line(self)


class Answer(Struct):
    role: str
    nonce: _Hex
    proof: _Hex
    hello: dict[str, Any] = {}


class ServerProof(Struct):
    proof: _Hex


class PeerHello(Struct):
    """The hello of a node. It is unauthenticated in a ``Challenge``."""

    id: int
    name: str
    host: str
    boot: int
    cluster: str
    format: int
    newest: int
    """The newest format that the node supports."""
    time: tuple[int, bool]
    """The node's steady clock, and whether it is in use."""
    logs: dict[str, tuple[int, int, int]]
    """The boot ID and the synced log position that each peer has last reported, by node ID."""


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
        self._challenge = challenge or Challenge.create((role,), {})
        self.client_hello: dict[str, Any] = {}
        """The client's identity. It can be trusted only after ``receive`` has returned."""

    def challenge(self) -> bytes:
        """Return the first line of the handshake."""
        return self._challenge.encode()

    def is_invited(self, line: bytes) -> bool:
        """Return whether the client's answer claims an invitation or the join secret. Raises ``ControlError``."""
        return self._lookup_secret(_parse_line(decode(line), Answer).hello) is not None

    def receive(self, line: bytes) -> bytes:
        """Verify the client's proof, and return the line with the server's proof.

        Raises:
            ControlError: With code ``auth``, ``version`` or ``bad-request``. Send ``rejection(error)`` and
                close the connection.
        """
        if len(line) > MAX_HANDSHAKE_LINE_BYTES:
            raise auth_failed(f"a handshake line is longer than {MAX_HANDSHAKE_LINE_BYTES} bytes")
        answer = _parse_line(decode(line), Answer)
        _check_role((answer.role,), self._role)
        hello = answer.hello
        transcript = _transcript(self._challenge, answer.nonce, hello)
        invitation_secret = self._lookup_secret(hello)
        for secret in [invitation_secret] if invitation_secret else self._keyring:
            if hmac.compare_digest(answer.proof, _mac(secret, f"{self._role} client", transcript)):
                break
        else:
            if hello.get("invitation") == JOIN_SECRET:
                raise auth_failed(
                    "the two machines have different join secrets; give MQ_JOIN_SECRET_FILE, or else the "
                    "Erlang cookie, the same content on all machines"
                )
            raise auth_failed(
                "the invitation's secret is wrong: paste the whole line"
                if invitation_secret
                else "the client does not know this cluster's secret (MQ_HOME/cluster/secret)",
            )
        self.client_hello = hello
        self.secret = secret
        return _encode_line(ServerProof(_mac(secret, f"{self._role} server", transcript)))

    @staticmethod
    def rejection(error: ControlError) -> bytes:
        """Return the line that rejects a client."""
        return encode({"v": VERSION, "error": error.as_dict()})


class ClientHandshake:
    """Authenticates to a server: send the ``answer`` to its challenge, and pass its reply to ``finish``."""

    def __init__(self, secret: bytes, role: str, hello: dict[str, Any] | None = None) -> None:
        self.secret = secret
        self._role = role
        self._nonce = secrets.token_hex(NONCE_BYTES)
        self._hello = hello or {}
        self._expected = ""
        self.server_hello: dict[str, Any] = {}
        """The server's identity. It can be trusted only after ``finish`` has returned."""

    def answer(self, line: bytes) -> bytes:
        """Return the client's response to the server's challenge.

        Raise ``ControlError`` if the challenge is invalid or is for other roles.
        """
        challenge = _parse_server_line(line, Challenge)
        _check_role(challenge.roles, self._role)
        self.server_hello = challenge.hello
        transcript = _transcript(challenge, self._nonce, self._hello)
        self._expected = _mac(self.secret, f"{self._role} server", transcript)
        proof = _mac(self.secret, f"{self._role} client", transcript)
        return _encode_line(Answer(self._role, self._nonce, proof, self._hello))

    def finish(self, line: bytes) -> None:
        """Verify the server's HMAC. Raise ``ControlError`` if it is invalid or the server rejected this client."""
        if not hmac.compare_digest(_parse_server_line(line, ServerProof).proof, self._expected):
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


def _encode_line(line: Struct) -> bytes:
    return encode({"v": VERSION, **structs.asdict(line)})


def _parse_line[Line: Struct](message: dict[str, Any], kind: type[Line]) -> Line:
    check_version(message)
    return parse_handshake(message, kind)


def _parse_server_line[Line: Struct](line: bytes, kind: type[Line]) -> Line:
    message = decode(line)
    if "error" in message:
        error = ControlError.from_wire(message["error"])
        # The server has not authenticated, and its text goes to logs and terminals.
        raise ControlError(error.code, escape_field(error.text))
    return _parse_line(message, kind)


def parse_handshake[Line: Struct](data: object, kind: type[Line]) -> Line:
    """Validate a line or a hello, ignoring unknown fields. Raises ControlError ``auth``."""
    try:
        return convert(data, kind)
    except (ValidationError, UnicodeEncodeError) as error:
        raise auth_failed(f"the handshake is malformed: {error!s:.200}") from None


def _mac(secret: bytes, label: str, transcript: bytes) -> str:
    return hmac.digest(secret, label.encode() + b"\0" + transcript, "sha256").hex()


def _transcript(challenge: Challenge, nonce: str, hello: dict[str, Any]) -> bytes:
    return bytes.fromhex(challenge.nonce + nonce) + _digest(challenge.hello) + _digest(hello)


def _digest(hello: dict[str, Any]) -> bytes:
    try:
        canonical = json.dumps(hello, sort_keys=True, separators=(",", ":")).encode()
    except RecursionError:
        raise auth_failed(
            "authentication failed: the JSON in the handshake's 'hello' field is nested too deeply"
        ) from None
    return hashlib.sha256(canonical).digest()


def _check_role(expected: tuple[str, ...], role: str) -> None:
    if role not in expected:
        raise auth_failed(
            f"this is a {role} connection, but the other side expects {expected!r:.40}; check the port"
        )
