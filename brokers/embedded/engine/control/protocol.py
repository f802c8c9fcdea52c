"""The wire format of the control API: newline-delimited JSON objects in UTF-8.

After the handshake (see ``auth``), the client sends requests. The server responds in any order, with the
request's ``id``::

    {"v": 1, "id": 7, "method": "queue", "params": {"vhost": "/", "name": "orders"}}
    {"v": 1, "id": 7, "result": {...}}
    {"v": 1, "id": 7, "error": {"code": "not-found", "text": "..."}}

An error may also have the fields ``text_code`` and ``values``; see ``text_codes``.

Binary data follows directly after the line, whose ``bytes`` field gives its length. The receiver sees it as
the ``data`` field of ``params`` or ``result``::

    {"v": 1, "id": 7, "result": {...}, "bytes": 5}
    (five bytes)

The ``watch`` method streams responses until either side closes the connection::

    {"v": 1, "id": 8, "change": {...}}
    {"v": 1, "id": 8, "alive": true}          (keepalive)
    {"v": 1, "id": 8, "end": true}            (graceful shutdown)
"""

from __future__ import annotations

import asyncio
import json
import re
from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from functools import partial
from typing import Any, Final

import msgspec

from brokers.embedded.engine import machine_keys
from brokers.embedded.engine.control.text_codes import code_fields, with_code
from brokers.text.json_input import check_json_depth

Params = dict[str, Any]

VERSION: Final = 1
MAX_LINE_BYTES: Final = 192 * 1024 * 1024
"""Includes the newline. A listing of the largest topology must fit: see ``core.metadata.topology_size``."""
MAX_DATA_BYTES: Final = 256 * 1024 * 1024
"""Limit on the binary data that follows a line."""
WATCH: Final = "watch"
JOIN_METHOD: Final = "join"
DISCOVER_METHOD: Final = "discover"
ATTACH_METHOD: Final = "attach"
APP_METHOD: Final = "manage_app"
"""The only method of a supervisor. See ``app_requests``."""
ATTACH_INTERVAL_S: Final = 2.0
"""The interval at which a console without local nodes attaches again, to refresh members and credentials."""
JOIN_SECRET: Final = "join-secret"  # noqa: S105  A name, not a secret.
"""The invitation ID that a client sends to authenticate with the join secret."""
CONSOLE_TOKEN: Final = "console_token"  # noqa: S105  A name, not a secret.
"""The parameter with a console's fencing token. See ``management.console_host``."""
REQUIRED_FORMAT: Final = "required_format"
"""The parameter with the cluster format that a call needs, so that no node ignores a parameter that it lacks."""
SITE: Final = "site"
SITE_INVITATION: Final = "site-invitation"
SITE_REHEARSAL: Final = "site-rehearsal"
"""The invitation IDs of the other site of a pair, of an invited cluster, and of a cluster that copies a standby."""
_COPY_METHODS: Final = ("site_definitions", "site_open", "site_read")
INVITATION_METHODS: Final = {
    JOIN_SECRET: (JOIN_METHOD, DISCOVER_METHOD, ATTACH_METHOD, APP_METHOD),
    SITE: (
        *_COPY_METHODS,
        "site_exchange",
        "site_mark_history",
        "site_poll",
        "site_term_histories",
        "standby_switchover",
    ),
    SITE_INVITATION: ("site_pair",),
    SITE_REHEARSAL: _COPY_METHODS,
}
"""The methods that each reusable credential permits. Any other invitation permits only ``JOIN_METHOD``."""

_READ_BYTES: Final = 256 * 1024

AUTH: Final = "auth"
VERSION_MISMATCH: Final = "version"
ACCESS_REFUSED: Final = "access-refused"
BAD_REQUEST: Final = "bad-request"
BAD_PARAMS: Final = "bad-params"
UNKNOWN_METHOD: Final = "unknown-method"
NOT_FOUND: Final = "not-found"
CONFLICT: Final = "conflict"
NO_QUORUM: Final = "no-quorum"
TIMEOUT: Final = "timeout"
BUSY: Final = "busy"
UNAVAILABLE: Final = "unavailable"
OUTCOME_UNKNOWN: Final = "outcome-unknown"
CONSOLE_REPLACED: Final = "console-replaced"
SUPERSEDED: Final = "superseded"
INTERNAL: Final = "internal"


class ControlError(Exception):
    """A failed call, with a machine-readable ``code`` (a constant of this module) and a readable ``text``."""

    def __init__(self, code: str, text: str) -> None:
        super().__init__(f"{text} [{code}]")
        self.code = code
        self.text = text

    def as_dict(self) -> dict[str, Any]:
        """Return the error in its wire format."""
        return {"code": self.code, "text": self.text, **code_fields(self.text)}

    @classmethod
    def from_exception(cls, method: object, error: Exception) -> ControlError:
        """Return the ``internal`` error for an unexpected exception in ``method``."""
        detail = f"{type(error).__name__}: {error}"
        return cls(INTERNAL, f"{method!r:.80} failed in the node, see its log: {detail}")

    @classmethod
    def from_wire(cls, data: object) -> ControlError:
        """Decode an error from another process. A malformed one becomes an ``internal`` error."""
        if isinstance(data, dict):
            code = data.get("code")
            text = data.get("text")
            if isinstance(code, str) and isinstance(text, str):
                return cls(code, with_code(text, data))
        return cls(INTERNAL, f"the node sent a malformed error: {data!r:.200}")


auth_failed = partial(ControlError, AUTH)
access_refused = partial(ControlError, ACCESS_REFUSED)
bad_request = partial(ControlError, BAD_REQUEST)
bad_params = partial(ControlError, BAD_PARAMS)
not_found = partial(ControlError, NOT_FOUND)
conflict = partial(ControlError, CONFLICT)
no_quorum = partial(ControlError, NO_QUORUM)
timed_out = partial(ControlError, TIMEOUT)
too_busy = partial(ControlError, BUSY)
unavailable = partial(ControlError, UNAVAILABLE)
superseded = partial(ControlError, SUPERSEDED)
outcome_unknown = partial(ControlError, OUTCOME_UNKNOWN)


@contextmanager
def as_bad_params(prefix: str = "") -> Iterator[None]:
    """Convert a ``ValueError`` in the block to ControlError ``bad-params``, starting with ``prefix``."""
    try:
        yield
    except ValueError as error:
        raise bad_params(f"{prefix}{error}") from error


def validate[T](data: object, kind: type[T], name: str = "") -> T:
    """Convert JSON data, which may have a ``name``, to the type ``kind``. Raises ControlError ``bad-params``.

    Unknown fields are ignored, so that the other side may run another release.
    """
    try:
        return msgspec.convert(data, kind, builtin_types=(bytes,))
    except (msgspec.ValidationError, UnicodeEncodeError) as error:
        # Show only the invalid field, because another one may hold a password.
        if (field := re.search(r" - at `\$\.(\w+)[^`]*`$", str(error))) and isinstance(data, Mapping):
            name = field[1]
            data = data.get(field[1])
        subject = f"invalid value {data!r:.200} for {name!r}" if name else "invalid parameters"
        raise bad_params(f"{subject}: {error!s:.200}") from None


def to_builtins(value: object) -> Any:
    """Convert commands and rows to the dicts and lists that ``encode`` accepts."""
    return msgspec.to_builtins(value, builtin_types=(bytes,), enc_hook=_to_str)


def _to_str(value: object) -> str:
    if not isinstance(value, str):  # Subclasses, such as ``CodedText``, arrive here.
        raise TypeError(f"a control message cannot contain {type(value).__name__} objects")
    return str.__str__(value)


def _to_wire(value: object) -> object:
    """Convert a row that a long list has left unconverted, so that it is converted in its slice of the list."""
    if (to_wire := getattr(value, "to_wire", None)) is None:
        raise TypeError(f"a control message cannot contain {type(value).__name__} objects")
    return to_wire()


_ENCODER: Final = json.JSONEncoder(separators=(",", ":"), allow_nan=False, default=_to_wire)


def dump_status(value: object) -> bytes:
    """Encode status rows, or a message that has them, as JSON. They contain no binary data and no NaN.

    Nodes encode thousands of rows after a failover, and msgspec is ten times as fast as the standard library.
    """
    try:
        return msgspec.json.encode(value, enc_hook=_to_str)
    except UnicodeEncodeError:  # msgspec rejects the surrogates in names that are not UTF-8.
        return _ENCODER.encode(to_builtins(value)).encode()


def parse_json(data: bytes) -> Any:
    """Decode JSON with the results and the errors of ``json.loads``, but usually in half of its time.

    The depth is not limited. ``decode`` checks it where a message enters the cluster.
    """
    try:
        return msgspec.json.decode(data)
    except ValueError:  # The text may have surrogates.
        return json.loads(data)  # noqa: TID251


def build_request(method: str, params: object) -> dict[str, Any]:
    """Return a request for a connection that has no other request in flight, so that the ID is constant."""
    return {"v": VERSION, "id": 1, "method": method, "params": params}


def encode(message: dict[str, Any]) -> bytes:
    """Encode ``message`` as a line, followed by its binary ``data``.

    Raises:
        ControlError: If the message exceeds a size limit or cannot be serialized as JSON.
    """
    message, data = split_data(message)
    try:
        line = _ENCODER.encode(message).encode() + b"\n"
    except (TypeError, ValueError) as error:
        raise ControlError(INTERNAL, f"a control message cannot be written as JSON: {error}") from error
    check_line_length(line)
    if len(data) > MAX_DATA_BYTES:
        raise ControlError(
            INTERNAL,
            f"the binary data attached to a control message has {len(data)} bytes; the limit is "
            f"{MAX_DATA_BYTES} bytes",
        )
    return line + data if data else line


def encode_rows(rows: list[Any]) -> bytes:
    """Encode ``rows`` as a JSON array without its brackets. Raise ``ControlError`` if that fails."""
    try:
        if rows and hasattr(rows[0], "to_wire"):
            return dump_status([row.to_wire() for row in rows])[1:-1]
        return _ENCODER.encode(rows).encode()[1:-1]
    except (TypeError, ValueError) as error:
        raise ControlError(INTERNAL, f"a control message cannot be written as JSON: {error}") from error


def check_line_length(line: bytes) -> bytes:
    """Return ``line``, or raise ``ControlError`` if it exceeds ``MAX_LINE_BYTES``."""
    if len(line) > MAX_LINE_BYTES:
        raise ControlError(
            INTERNAL, f"a control message of {len(line)} bytes is over the limit of {MAX_LINE_BYTES} bytes"
        )
    return line


def split_data(message: dict[str, Any]) -> tuple[dict[str, Any], bytes]:
    """Return ``message`` with the length of its binary data in place of that data, and the data."""
    for part in ("params", "result"):
        content = message.get(part)
        if isinstance(content, dict) and isinstance(data := content.get("data"), bytes):
            rest = {key: value for key, value in content.items() if key != "data"}
            return {**message, part: rest, "bytes": len(data)}, data
    return message, b""


def pop_data_length(message: dict[str, Any]) -> int | None:
    """Remove and return the length of the binary data that follows ``message``, or None if there is none.

    Raises:
        ControlError: With code ``bad-request`` if the length is invalid.
    """
    count = message.pop("bytes", None)
    if count is None:
        return None
    if not isinstance(count, int) or isinstance(count, bool) or not 0 <= count <= MAX_DATA_BYTES:
        raise bad_request(
            f"'bytes' (the size of a control message's binary data) must be from 0 to {MAX_DATA_BYTES}, "
            f"not {count!r:.80}"
        )
    return count


def attach_data(message: dict[str, Any], data: bytes) -> None:
    """Store the binary ``data`` that followed ``message`` in its ``params`` or ``result``."""
    content = message.get("params" if "method" in message else "result")
    if not isinstance(content, dict):
        raise bad_request(
            "binary data is only allowed after a control message with 'params' or 'result', not after "
            f"{message!r:.200}"
        )
    content["data"] = data


def decode(line: bytes) -> dict[str, Any]:
    """Decode a line. Raise ``ControlError`` (``bad-request``) unless it is a JSON object."""
    try:
        message = parse_json(line)
        check_json_depth(line)
    except (ValueError, RecursionError) as error:
        raise bad_request(f"a control protocol message is not valid JSON ({error}): {line[:80]!r}") from error
    if not isinstance(message, dict):
        raise bad_request(f"a control protocol message must be a JSON object, not {line[:80]!r}")
    return message


def check_version(message: dict[str, Any]) -> None:
    """Raise ``ControlError`` (``version``) if ``message`` has another protocol version."""
    version = message.get("v")
    if version != VERSION:
        raise ControlError(
            VERSION_MISMATCH,
            f"this side speaks version {VERSION} of the control protocol, the other one version {version!r}; "
            f"run the same release on both",
        )


class LineBuffer:
    """Splits a byte stream into lines of at most ``max_line`` bytes. Raise the limit after authentication."""

    def __init__(self, max_line: int = MAX_LINE_BYTES) -> None:
        self.max_line = max_line
        self._data = bytearray()
        self._searched = 0

    def feed(self, data: bytes) -> None:
        self._data += data

    def take(self, count: int) -> bytes | None:
        """Return the next ``count`` bytes, or None if they have not all arrived."""
        if len(self._data) < count:
            return None
        with memoryview(self._data) as view:
            chunk = bytes(view[:count])
        del self._data[:count]
        self._searched = 0
        return chunk

    def next_line(self) -> bytes | None:
        """Return the next line without its newline, or None if it is incomplete.

        Raises:
            ControlError: With code ``bad-request`` if the line exceeds the limit.
        """
        end = self._data.find(b"\n", self._searched)
        if (end if end >= 0 else len(self._data)) >= self.max_line:
            raise bad_request(f"a control protocol message exceeds the limit of {self.max_line} bytes")
        if end < 0:
            self._searched = len(self._data)
            return None
        line = bytes(self._data[:end])
        del self._data[: end + 1]
        self._searched = 0
        return line


class LineStream:
    """Reads and writes control messages on a pair of asyncio streams."""

    def __init__(
        self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter, max_line: int = MAX_LINE_BYTES
    ) -> None:
        self.buffer = LineBuffer(max_line)
        self.read_timeout_s: float | None = None
        """A read raises ``TimeoutError`` if no bytes arrive for this long."""
        self._reader = reader
        self._writer = writer

    async def read_line(self) -> bytes:
        """Read the next line.

        Raise ``EOFError`` at the end of the stream, or ``ControlError`` if it is too long.
        """
        while (line := self.buffer.next_line()) is None:
            await self._read_more()
        return line

    async def read(self) -> dict[str, Any]:
        """Read the next message with its binary data. Raise the errors of ``read_line`` and ``decode``."""
        message = decode(await self.read_line())
        count = pop_data_length(message)
        if count is not None:
            while (data := self.buffer.take(count)) is None:
                await self._read_more()
            attach_data(message, data)
        return message

    async def _read_more(self) -> None:
        async with asyncio.timeout(self.read_timeout_s):
            data = await self._reader.read(_READ_BYTES)
        if not data:
            raise EOFError("the other side closed the connection")
        self.buffer.feed(data)

    async def write_line(self, line: bytes) -> None:
        """Send ``line``, which must include its newline, and wait for the write buffer to drain.

        Raises:
            OSError: If the connection is closed.
        """
        # uvloop would raise RuntimeError for a write to a closing transport.
        if self._writer.is_closing():
            raise ConnectionResetError(f"the connection of {self.peer} is closed")
        self._writer.write(line)
        await self._writer.drain()

    async def write(self, message: dict[str, Any]) -> None:
        """Send ``message``.

        Raise ``ControlError`` if encoding fails, or ``OSError`` if the connection is closed.
        """
        await self.write_line(encode(message))

    @property
    def peer(self) -> str:
        """The remote address, for log messages."""
        name = self._writer.get_extra_info("peername")
        return f"{name[0]}:{name[1]}" if isinstance(name, tuple) else "an unnamed peer"

    @property
    def peer_host(self) -> str:
        """The remote IP address."""
        return self.peer.rpartition(":")[0]

    @property
    def certificate(self) -> str:
        """The peer's TLS certificate. See ``machine_keys.peer_certificate``."""
        return machine_keys.peer_certificate(self._writer.get_extra_info("ssl_object"))

    def abort(self) -> None:
        """Drop the connection at once, without waiting for unsent bytes."""
        self._writer.transport.abort()

    async def close(self, grace: float = 1.0) -> None:
        """Close the connection, discarding any data that is still unsent after ``grace`` seconds."""
        self._writer.close()
        try:
            async with asyncio.timeout(grace):
                await self._writer.wait_closed()
        except TimeoutError:
            self.abort()
        except OSError:
            # The peer reset the connection during the close, which also closes it.
            return
