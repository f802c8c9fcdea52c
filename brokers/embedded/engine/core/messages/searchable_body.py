"""Decode message bodies for searching, within limits, and report why a body is not fully searchable."""

from __future__ import annotations

import re
from enum import StrEnum
from functools import lru_cache
from typing import Final, NamedTuple

from brokers.text.content_encoding import (
    COMPRESSION_MAGIC,
    ContentEncoding,
    DecompressionError,
    detect_compression,
)

MAX_DECODED_BYTES: Final = 8 << 20
MIN_DECODED_BYTES: Final = 256 << 10
"""The search always covers as much of a body as the viewer shows."""
MAX_COMPRESSION_RATIO: Final = 1100
"""The max expansion of a body, which keeps the work proportional to its size. gzip cannot exceed 1032:1."""

_FLAGS_OFFSET: Final = 12
_CONTENT_TYPE = 0x80
_CONTENT_ENCODING = 0x40
_BINARY_FORMATS: Final = re.compile("msgpack|messagepack|avro|protobuf", re.IGNORECASE)
_COMPRESSED_TYPES: Final = re.compile("zip|zlib|zstd|deflate|brotli|snappy|lz4|lzma|compress", re.IGNORECASE)
SCHEMA_FORMATS: Final = re.compile("proto|avro", re.IGNORECASE)
"""Matches the content types whose bodies can pass for text, but have field names only with a schema."""
CONTROL_BYTES: Final = bytes([*range(0x09), *range(0x0E, 0x1B), *range(0x1C, 0x20)])
"""The bytes for which the viewer regards a body as binary."""
COMPRESSION_HEADER: Final = b"\x0bcompressionS"
"""Celery's ``compression`` header in a field table. It is the only sign of Brotli, which has no magic bytes."""


class SearchGap(StrEnum):
    """The reason why a message that did not match may still contain the search terms."""

    TOO_LARGE = "too-large"
    FIELDS_TOO_LARGE = "fields-too-large"
    TOO_MANY_OCCURRENCES = "too-many-occurrences"
    UNDECODABLE = "undecodable"
    BINARY_FORMAT = "binary-format"
    NOT_READ = "not-read"
    MASKED = "masked"
    DAMAGED = "damaged"
    REMOVED = "removed"
    NO_TRACE = "no-trace"


class SearchableBody(NamedTuple):
    data: bytes
    gap: SearchGap | None = None


class _Declaration(NamedTuple):
    encoding: ContentEncoding
    is_binary_format: bool = False
    has_compressed_type: bool = False


_PLAIN: Final = _Declaration(ContentEncoding())


def needs_decoding(header: bytes, body: bytes) -> bool:
    """Return whether the body may be anything other than uncompressed UTF-8."""
    return (
        _declaration_of(header) is not None
        or COMPRESSION_MAGIC.match(body) is not None
        or COMPRESSION_HEADER in header
    )


def decode_body(header: bytes, body: bytes) -> SearchableBody:
    """Return the body decompressed and as UTF-8. A body that cannot be decoded is returned as stored."""
    if not body or not needs_decoding(header, body):
        return SearchableBody(body)
    declaration = _declaration_of(header) or _PLAIN
    encoding = declaration.encoding.for_body(body)
    max_bytes = min(MAX_DECODED_BYTES, max(MIN_DECODED_BYTES, MAX_COMPRESSION_RATIO * len(body)))
    try:
        data, is_complete = encoding.decompress(body, max_bytes)
    except DecompressionError:
        return SearchableBody(body, SearchGap.UNDECODABLE)
    if detect_compression(data):  # an unsupported format, or an undeclared second layer
        return SearchableBody(data, SearchGap.UNDECODABLE)
    if declaration.is_binary_format:
        return SearchableBody(data, SearchGap.BINARY_FORMAT)
    has_unknown_compression = not encoding.compressions and (
        declaration.has_compressed_type or COMPRESSION_HEADER in header
    )
    if not _is_utf8_charset(encoding.charset) or encoding.unknown or has_unknown_compression:
        # Like the viewer, accept an unknown encoding name if the body is valid text.
        is_complete &= len(data) <= MAX_DECODED_BYTES
        try:
            text = data[:MAX_DECODED_BYTES].decode(
                encoding.charset or "utf-8", "strict" if is_complete else "replace"
            )
        except ValueError:
            return SearchableBody(data, SearchGap.UNDECODABLE)
        data = text.encode("utf-8", "replace")
    return SearchableBody(data, None if is_complete else SearchGap.TOO_LARGE)


def decode_text(header: bytes, body: bytes, max_bytes: int) -> bytes | None:
    """Return the body as UTF-8 if the viewer certainly shows this text, and all of it, from ``max_bytes``."""
    if len(body) > max_bytes:
        return None
    data, gap = decode_body(header, body)
    if (
        gap
        or len(data) > max_bytes
        or not is_utf8(data)
        or len(data.translate(None, CONTROL_BYTES)) < len(data)
    ):
        return None
    declaration = _raw_declaration(header)
    is_schema_format = SCHEMA_FORMATS.search(declaration.decode("latin-1")) is not None
    return None if is_schema_format or (_declares_ascii(declaration) and not data.isascii()) else data


def is_text_declaration(declaration: bytes) -> bool:
    """Return whether the viewer shows any UTF-8 as text under a result of ``plain_declaration``."""
    return not (_declares_ascii(declaration) or SCHEMA_FORMATS.search(declaration.decode("latin-1")))


def is_utf8(data: bytes) -> bool:
    try:
        return data.isascii() or bool(data.decode())
    except UnicodeDecodeError:
        return False


def plain_declaration(header: bytes) -> bytes:
    """Return the encoded flags, content type and content encoding, or b"" unless they declare plain UTF-8."""
    raw = _raw_declaration(header)
    return raw if raw[0] & (_CONTENT_TYPE | _CONTENT_ENCODING) and _parse(raw) is None else b""


def _declaration_of(header: bytes) -> _Declaration | None:
    return _parse(_raw_declaration(header))


def _raw_declaration(header: bytes) -> bytes:
    end = _FLAGS_OFFSET + 2
    for flag in (_CONTENT_TYPE, _CONTENT_ENCODING):
        if header[_FLAGS_OFFSET] & flag:
            end += 1 + header[end]
    return header[_FLAGS_OFFSET:end]


def _split_declaration(raw: bytes) -> list[str]:
    """Return the content type and the content encoding, which follow the property flags."""
    offset = 2
    values = {_CONTENT_TYPE: "", _CONTENT_ENCODING: ""}
    for flag in values:
        if raw[0] & flag:
            start = offset + 1
            offset = offset + 1 + raw[offset]
            values[flag] = raw[start:offset].decode("ascii", "replace")
    return list(values.values())


@lru_cache(maxsize=1024)
def _declares_ascii(raw: bytes) -> bool:
    return ContentEncoding.parse(*_split_declaration(raw)).charset == "ascii"


@lru_cache(maxsize=1024)
def _parse(raw: bytes) -> _Declaration | None:
    """Parse the property flags and the content properties that follow them. Return None for plain bodies."""
    content_type, content_encoding = _split_declaration(raw)
    encoding = ContentEncoding.parse(content_type, content_encoding)
    is_binary_format = _BINARY_FORMATS.search(content_type) is not None
    has_compressed_type = _COMPRESSED_TYPES.search(content_type) is not None
    is_encoded = encoding.compressions or encoding.unknown or not _is_utf8_charset(encoding.charset)
    if is_encoded or is_binary_format or has_compressed_type:
        return _Declaration(encoding, is_binary_format, has_compressed_type)
    return None


def _is_utf8_charset(charset: str) -> bool:
    return charset in ("", "utf-8", "ascii")
