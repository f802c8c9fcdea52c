"""Compression and character sets of message bodies, as declared by their properties or shown by magic bytes.

The viewer, the editor and the search all use this module, so that they agree on the text of a body. Broker nodes
import it too: it must not import Django. Bodies are untrusted, so decompression is always bounded.
"""

from __future__ import annotations

import codecs
import re
import zlib
from dataclasses import dataclass, replace
from typing import Final, NamedTuple

import zstandard

COMPRESSIONS: Final = frozenset({"gzip", "x-gzip", "deflate", "zstd"})
MAX_LAYERS: Final = 3
MAX_MEMBERS: Final = 256
"""The max number of concatenated gzip members or zstd frames. Each one copies the remaining input."""
MAX_ZSTD_WINDOW_BYTES: Final = 8 << 20
_MAGIC_BYTES: Final = {
    "gzip": rb"\x1f\x8b\x08",
    "zstd": rb"\x28\xb5\x2f\xfd",
    "deflate": rb"x[\x01\x5e\x9c\xda]",
    "bzip2": rb"BZh[1-9]1AY&SY",
    "xz": rb"\xfd7zXZ\x00",
    "lz4": rb"\x04\x22\x4d\x18",
    "snappy": rb"\xff\x06\x00\x00sNaPpY",
    "snappy-java": rb"\x82SNAPPY\x00",
    "zip": rb"PK\x03\x04",
}
COMPRESSION_MAGIC: Final = re.compile(b"|".join(_MAGIC_BYTES.values()))
"""Matches the start of compressed data, including formats that are not in ``COMPRESSIONS``."""
_ZLIB_SAMPLE_BYTES: Final = 256
_NO_ENCODING: Final = frozenset({"", "identity", "binary", "7bit", "8bit"})
_QUADRATIC_CODECS: Final = frozenset({"idna", "punycode"})
_CHARSET_PARAMETER: Final = re.compile(r';\s*charset\s*=\s*"?([^\s;"]+)', re.IGNORECASE)


class DecompressionError(ValueError):
    """The body is not valid data of the declared ``compression``."""

    def __init__(self, compression: str, reason: object) -> None:
        super().__init__(str(reason))
        self.compression = compression


class Decompressed(NamedTuple):
    data: bytes
    is_complete: bool
    """False if a limit was reached, so that ``data`` is only the beginning."""


@dataclass(frozen=True, slots=True)
class ContentEncoding:
    """The declared encoding of a body."""

    compressions: tuple[str, ...] = ()
    """The compression formats, in the order in which the publisher applied them (RFC 9110, section 8.4)."""
    charset: str = ""
    """The name of a Python text codec, or empty if no known character set is declared."""
    unknown: str = ""
    """A declared name that is neither a supported compression nor a character set."""

    @classmethod
    def parse(cls, content_type: str, content_encoding: str) -> ContentEncoding:
        """Parse both message properties. Many clients, such as Celery, put the charset in ``content_encoding``."""
        names = [name.strip().lower() for name in content_encoding.split(",")]
        compressions = tuple(name for name in names if name in COMPRESSIONS)
        others = [name for name in names if name not in COMPRESSIONS and name not in _NO_ENCODING]
        codec_names = {
            name: _text_codec(name) for name in (*_CHARSET_PARAMETER.findall(content_type), *others)
        }
        charset = next(filter(None, codec_names.values()), "")
        return cls(
            compressions, charset, next((name for name, codec in codec_names.items() if not codec), "")
        )

    def for_body(self, data: bytes) -> ContentEncoding:
        """Add the compression that ``data`` starts with, unless a compression is declared.

        Publishers also announce compression in ``content_type``, in a header (Celery), or not at all.
        """
        name = None if self.compressions else detect_compression(data)
        return replace(self, compressions=(name,)) if name and name in COMPRESSIONS else self

    def decompress(self, data: bytes, max_bytes: int, *, is_complete: bool = True) -> Decompressed:
        """Undo all compression, keeping at most ``max_bytes`` of each layer. Raises ``DecompressionError``.

        Pass ``is_complete=False`` if ``data`` is only the beginning of the body.
        """
        if len(self.compressions) > MAX_LAYERS:
            raise DecompressionError(self.compressions[0], f"more than {MAX_LAYERS} layers of compression")
        for name in reversed(self.compressions):
            try:
                data, is_complete = _decompress(name, data, max_bytes, is_complete)
            except (zlib.error, zstandard.ZstdError) as error:
                raise DecompressionError(name, error) from None
        return Decompressed(data, is_complete)

    def compress(self, data: bytes, *, raw_deflate: bool = False) -> bytes:
        """Apply all compression. ``raw_deflate`` omits the zlib header of ``deflate``, as some clients do."""
        for name in self.compressions:
            if name == "zstd":
                data = zstandard.compress(data)
            else:
                data = zlib.compress(data, wbits=_window_bits(name, raw_deflate))
        return data


def detect_compression(data: bytes) -> str | None:
    """Return the name of the compression format that ``data`` starts with, which may be unsupported."""
    if not COMPRESSION_MAGIC.match(data):
        return None
    name = next(name for name, magic in _MAGIC_BYTES.items() if re.match(magic, data))
    return name if name != "deflate" or _is_zlib_data(data) else None


def _is_zlib_data(data: bytes) -> bool:
    # The two-byte header also starts text ("x^2") and Protobuf messages, so the data after it must be valid too.
    stream = zlib.decompressobj()
    try:
        stream.decompress(data[:_ZLIB_SAMPLE_BYTES])
    except zlib.error:
        return False
    return stream.eof or len(data) > _ZLIB_SAMPLE_BYTES


def has_zlib_header(data: bytes) -> bool:
    """Return whether ``deflate`` data starts with the two-byte header of RFC 1950."""
    return len(data) > 1 and data[0] & 15 == 8 and int.from_bytes(data[:2], "big") % 31 == 0


def _window_bits(name: str, raw_deflate: bool) -> int:
    if name != "deflate":
        return 16 + zlib.MAX_WBITS
    return -zlib.MAX_WBITS if raw_deflate else zlib.MAX_WBITS


def _decompress(name: str, data: bytes, max_bytes: int, is_complete: bool) -> Decompressed:
    # Input that produces no output costs time too.
    if len(data) > 2 * max_bytes:
        data = data[: 2 * max_bytes]
        is_complete = False
    zstd = zstandard.ZstdDecompressor(max_window_size=MAX_ZSTD_WINDOW_BYTES) if name == "zstd" else None
    if zstd is not None:
        # Only the stream reader can limit its output, and only decompressobj() detects a truncated frame.
        with zstd.stream_reader(data, read_across_frames=True) as reader:
            output = reader.read(max_bytes + 1)
        if len(output) > max_bytes:
            return Decompressed(output[:max_bytes], False)
    output = b""
    for _member in range(MAX_MEMBERS):
        if not data:
            return Decompressed(output, is_complete)
        if zstd is not None:
            frame = zstd.decompressobj()
            output += frame.decompress(data)
            has_ended = frame.eof
            data = frame.unused_data
        else:
            member = zlib.decompressobj(_window_bits(name, not has_zlib_header(data)))
            output += member.decompress(data, max_bytes + 1 - len(output))
            # gzip allows zero padding
            has_ended = member.eof
            data = member.unused_data.lstrip(b"\0")
        if len(output) > max_bytes or not (has_ended or is_complete):
            return Decompressed(output[:max_bytes], False)
        if not has_ended:
            raise DecompressionError(name, "the compressed data ends unexpectedly")
    return Decompressed(output, is_complete and not data)


def _text_codec(name: str) -> str:
    try:
        b"\0".decode(name, "ignore")  # rejects codecs that do not produce text, such as zlib
        codec = codecs.lookup(name).name
    except LookupError, ValueError:
        return ""
    return "" if codec in _QUADRATIC_CODECS else codec
