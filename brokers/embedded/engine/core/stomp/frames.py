"""The syntax of STOMP frames (https://stomp.github.io/stomp-specification-1.2.html#STOMP_Frames)."""

from __future__ import annotations

import re
from dataclasses import dataclass
from typing import Final

from brokers.embedded.engine.core.amqp.constants import Reply
from brokers.embedded.engine.core.amqp.errors import AmqpError, frame_error
from brokers.text.client_data import ClientData, ClientText, quote, to_client_text

Headers = dict[str, str]

MAX_HEAD_BYTES: Final = 64 << 10
"""The limit of the command and the headers. An AMQP consumer must receive the headers in one frame."""
MAX_HEADERS: Final = 1000
HEARTBEAT: Final = b"\n"

_PADDING: Final = re.compile(rb"[\0\r\n]+")
_END_OF_HEAD: Final = re.compile(rb"\n\r?\n")
_INTEGER: Final = re.compile(r" *[+-]?[0-9]{1,18} *")
_ESCAPE_SEQUENCE: Final = re.compile(r"\\.?", re.DOTALL)
_UNESCAPED: Final = {"\\\\": "\\", "\\c": ":", "\\n": "\n", "\\r": "\r"}


class StompError(AmqpError):
    """An invalid request. ``message`` is the header of the ERROR frame, and ``detail`` is its body.

    Clients match on both, so they have RabbitMQ's wording where it has the same error.
    """

    def __init__(self, message: str, detail: str | ClientText, *, is_fatal: bool = False) -> None:
        super().__init__(
            Reply.COMMAND_INVALID.value, quote("{message}: {detail}", message=message, detail=detail)
        )
        self.text = " ".join(self.text.split())  # A detail has line breaks.
        self.message = message
        self.detail = to_client_text(detail)
        self.is_fatal = is_fatal


@dataclass(slots=True)
class Frame:
    command: str
    headers: Headers
    body: bytes = b""


class Parser:
    """Assembles one frame at a time. Each byte is scanned once, however the input is split."""

    def __init__(self, max_body_bytes: int) -> None:
        self.max_body_bytes = max_body_bytes
        self.reset()

    def reset(self) -> None:
        """Forget the current frame."""
        self.complete: Frame | None = None
        """The frame whose terminating NUL is the next byte of the input."""
        self.size = 0
        """The bytes of the current frame that have been consumed."""
        self._frame: Frame | None = None
        self._content_length: int | None = None
        self._partial = bytearray()

    def feed(self, buf: bytes, start: int) -> int:
        """Consume input from ``start`` on, and return its size. Raise ``AmqpError`` 501 if it is invalid.

        The NUL at the end of a frame is not consumed. Skip it and call ``reset`` after handling ``complete``.
        """
        if not self.size and (padding := _PADDING.match(buf, start)):
            return padding.end() - start
        end = start if self._frame is not None else self._read_head(buf, start)
        if self._frame is not None:
            end = self._read_body(self._frame, buf, end)
        self.size += end - start
        return end - start

    def _read_head(self, buf: bytes, start: int) -> int:
        held = len(self._partial)
        data: bytes | bytearray = buf
        head_start = search_start = start
        if held:
            self._partial += buf[start : start + MAX_HEAD_BYTES]
            # The empty line can begin in the previous read.
            data = self._partial
            head_start = 0
            search_start = max(0, held - 2)
        match = _END_OF_HEAD.search(data, search_start, head_start + MAX_HEAD_BYTES)
        if match is None:
            if len(data) - head_start >= MAX_HEAD_BYTES:
                raise frame_error(f"the command and headers of a frame exceed {MAX_HEAD_BYTES} bytes")
            if not held:
                self._partial += buf[start:]
            return len(buf)
        self._frame = _parse_head(data[head_start : match.start()].decode("utf-8", "surrogateescape"))
        self._partial = bytearray()
        if (length := self._frame.headers.get("content-length")) is not None:
            self._content_length = parse_integer(length)
            if self._content_length is None or self._content_length < 0:
                value = ClientData(repr(length[:40]))
                raise frame_error(quote("content-length {length} is not a number of bytes", length=value))
        return start + match.end() - head_start - held

    def _read_body(self, frame: Frame, buf: bytes, start: int) -> int:
        held = len(self._partial)
        if self._content_length is not None:
            end = start + self._content_length - held
        elif (end := buf.find(0, start)) < 0:
            end = len(buf)
        if held + end - start > self.max_body_bytes:
            raise frame_error(f"the body of a frame exceeds the limit of {self.max_body_bytes} bytes")
        if end >= len(buf):
            self._partial += buf[start:]
            return len(buf)
        if buf[end]:
            raise frame_error(f"no NUL byte follows the {self._content_length} bytes of content-length")
        frame.body = b"".join((self._partial, buf[start:end])) if held else buf[start:end]
        self.complete = frame
        self._partial = bytearray()
        return end


def _parse_head(text: str) -> Frame:
    command, *lines = text.removesuffix("\r").replace("\r\n", "\n").split("\n", MAX_HEADERS + 1)
    if len(lines) > MAX_HEADERS:
        raise frame_error(f"a frame has more than {MAX_HEADERS} headers")
    headers: Headers = {}
    for line in lines:
        name, colon, value = line.partition(":")
        if not colon:
            # After a NUL byte in a body without content-length, the rest of the body is taken for a command.
            data = ClientData(repr(command[:40]))
            raise frame_error(quote("a header of a {command} frame has no colon", command=data))
        if "\\" in line and command != "CONNECT":  # CONNECT precedes the version that enables escapes.
            name = _ESCAPE_SEQUENCE.sub(_unescape, name)
            value = _ESCAPE_SEQUENCE.sub(_unescape, value)
        headers.setdefault(name, value)
    return Frame(command, headers)


def _unescape(match: re.Match[str]) -> str:
    if match[0] not in _UNESCAPED:
        data = ClientData(repr(match[0]))
        raise frame_error(quote("a header has the undefined escape sequence {sequence}", sequence=data))
    return _UNESCAPED[match[0]]


def _escape(text: str) -> str:
    # NUL has no escape sequence, and many clients would take it for the end of the frame.
    text = text.replace("\\", "\\\\").replace("\0", "")
    return text.replace(":", "\\c").replace("\n", "\\n").replace("\r", "\\r")


def encode_frame(command: str, headers: Headers, body: bytes | memoryview = b"") -> bytes:
    """Encode a frame, and add ``content-length`` if it has a body. As in RabbitMQ, a newline follows it."""
    lines = [f"{_escape(name)}:{_escape(value)}\n" for name, value in headers.items()]
    if body:
        lines.append(f"content-length:{len(body)}\n")
    return b"".join((f"{command}\n{''.join(lines)}\n".encode("utf-8", "surrogateescape"), body, b"\0\n"))


def parse_integer(text: str) -> int | None:
    """Return the value of a decimal number that fits in 64 bits, or None for any other text."""
    return int(text) if _INTEGER.fullmatch(text) else None


def get_integer(headers: Headers, name: str, default: int = 0) -> int:
    """Return a numeric header. Raise ``StompError`` if it is not an integer."""
    if name not in headers:
        return default
    if (value := parse_integer(headers[name])) is None:
        data = ClientData(headers[name], name)
        detail = quote("'{name}' must be an integer, not '{value}'.\n", name=name, value=data)
        raise StompError("Invalid header", detail)
    return value


def get_boolean(headers: Headers, name: str, default: bool = False) -> bool:
    """Return a boolean header, or ``default`` if it has no such value."""
    value = headers.get(name, "").lower()
    return value == "true" if value in ("true", "false") else default
