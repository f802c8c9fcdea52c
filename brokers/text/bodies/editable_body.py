"""Converts a message body to the text of a form field and back, changing only what the user edited."""

from __future__ import annotations

import base64
import re
from collections.abc import Mapping
from dataclasses import dataclass, replace
from itertools import takewhile
from typing import Final

from django.utils.translation import gettext as _

from brokers.text.bodies.message_body import CONTROL_CHARACTERS
from brokers.text.content_encoding import ContentEncoding, DecompressionError, has_zlib_header

MAX_TEXT_BYTES: Final = 256 * 1024
"""The largest decoded body that is edited in the form."""
_BOM: Final = "\ufeff"
_LINE_ENDING: Final = re.compile(r"\r\n|\r|\n")


def encoding_of(properties: Mapping[str, object]) -> ContentEncoding:
    """Return the encoding that the properties of a message declare."""
    return ContentEncoding.parse(
        str(properties.get("content_type") or ""), str(properties.get("content_encoding") or "")
    )


def normalize_newlines(text: str) -> str:
    """Return ``text`` with LF line endings. Browsers submit every line ending of a textarea as CRLF."""
    return _LINE_ENDING.sub("\n", text)


def encode_text(text: str, charset: str) -> bytes:
    """Encode ``text`` in ``charset`` (UTF-8 if empty). Raises ``ValueError`` with a message for the user."""
    try:
        return text.encode(charset or "utf-8")
    except UnicodeEncodeError as error:
        raise ValueError(
            _(
                "The character %(character)r cannot be encoded as %(charset)s. Remove it or change the charset."
            )
            % {"character": error.object[error.start], "charset": charset or "utf-8"}
        ) from None


def check_compression(data: bytes, encoding: ContentEncoding) -> None:
    """Raise ``ValueError`` if ``data`` is not compressed as ``encoding`` declares."""
    try:
        encoding.decompress(data, MAX_TEXT_BYTES)
    except DecompressionError as error:
        raise ValueError(
            _("The body is not valid %(name)s data (%(error)s). Compress it, or remove content_encoding.")
            % {"name": error.compression, "error": error}
        ) from None


def decode_base64(text: str) -> bytes:
    """Decode base64 that a user typed, ignoring white space. Raises ``ValueError``."""
    try:
        return base64.b64decode("".join(text.split()), validate=True)
    except ValueError as error:
        raise ValueError(_("The body is not valid base64: %s.") % error) from None


@dataclass(frozen=True, slots=True)
class EditableBody:
    """A stored message body, and its decoded text for the edit form."""

    data: bytes
    encoding: ContentEncoding
    text: str
    """The body, decompressed and decoded, with the original byte order mark and line endings."""
    codec: str
    """The codec that encodes ``text`` to exactly the decompressed bytes, including their byte order."""
    is_declared: bool = True
    """False if the compression was detected from the body. An edited body is then compressed the same way."""

    @classmethod
    def decode(cls, data: bytes, declared: ContentEncoding) -> EditableBody | None:
        """Decode a body for editing. Return None if it is binary, corrupt, too large or not reversible as text."""
        encoding = declared.for_body(data)
        try:
            plain, is_complete = encoding.decompress(data, MAX_TEXT_BYTES)
            codec = _explicit_codec(encoding.charset or "utf-8", plain)
            text = plain.decode(codec)
            text.encode()  # a page cannot contain lone surrogates
            is_reversible = text.encode(codec) == plain
        except ValueError:
            return None
        # HTML parsers replace NUL, whichever character set is declared.
        is_binary = "\0" in text or (not encoding.charset and CONTROL_CHARACTERS.search(text) is not None)
        if is_binary or not (is_complete and is_reversible):
            return None
        return cls(data, encoding, text, codec, is_declared=encoding == declared)

    @property
    def form_text(self) -> str:
        return normalize_newlines(self.text.removeprefix(_BOM))

    def encode(self, submitted: str, encoding: ContentEncoding) -> bytes:
        """Return the body for the ``submitted`` text in ``encoding``, which the user may have edited too.

        If neither has changed, the result is the stored body, byte for byte. Raises ``ValueError``.
        """
        submitted = normalize_newlines(submitted)
        if not (self.is_declared or encoding.compressions):
            encoding = replace(encoding, compressions=self.encoding.compressions)
        if submitted == self.form_text and encoding == self.encoding:
            return self.data
        if encoding.unknown not in ("", self.encoding.unknown):
            raise ValueError(
                _("The console cannot encode a body as %.40s. Use gzip, deflate or zstd, or upload a file.")
                % encoding.unknown
            )
        text = _restore_line_endings(submitted, self.text.removeprefix(_BOM))
        if encoding.charset == self.encoding.charset:
            bom = _BOM if self.text.startswith(_BOM) else ""
            plain = encode_text(bom + text, self.codec)
        else:
            plain = encode_text(text, encoding.charset)
        is_raw_deflate = self.encoding.compressions[-1:] == ("deflate",) and not has_zlib_header(self.data)
        return encoding.compress(plain, raw_deflate=is_raw_deflate)


def _explicit_codec(charset: str, data: bytes) -> str:
    """Return a codec that neither adds nor removes a byte order mark."""
    if charset in ("utf-16", "utf-32"):
        return f"{charset}-be" if data.startswith(_BOM.encode(f"{charset}-be")) else f"{charset}-le"
    return "utf-8" if charset == "utf-8-sig" else charset


def _count_equal(old_lines: list[str], lines: list[str]) -> int:
    """Return the length of the common prefix."""
    return sum(takewhile(bool, map(str.__eq__, old_lines, lines, strict=False)))


def _restore_line_endings(edited: str, original: str) -> str:
    """Give the lines of ``edited`` the endings that they have in ``original``, which may be mixed.

    If lines were added or removed, the lines between the first and the last change get the most common ending.
    """
    endings = _LINE_ENDING.findall(original)
    old_lines = _LINE_ENDING.split(original)
    lines = edited.split("\n")
    if len(lines) != len(old_lines):
        shared = min(len(lines), len(old_lines)) - 1
        head = min(shared, _count_equal(old_lines, lines))
        tail = min(shared - head, _count_equal(old_lines[-2::-1], lines[-2::-1]))
        usual = max(("\n", "\r\n", "\r"), key=endings.count)
        endings = [
            *endings[:head],
            *[usual] * (len(lines) - 1 - head - tail),
            *endings[len(endings) - tail :],
        ]
    return "".join(line + ending for line, ending in zip(lines, [*endings, ""], strict=True))
