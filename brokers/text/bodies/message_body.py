"""Decompress, decode and format untrusted message bodies for display.

Time and memory per body are bounded: decompressed output is truncated, and formats whose decoding might not
terminate are handled by ``schema_process``.
"""

from __future__ import annotations

import codecs
import json
import re
import subprocess
import sys
from collections.abc import Sequence
from dataclasses import dataclass, replace
from typing import Final, NamedTuple

import msgpack
import msgspec
from django.conf import settings
from django.utils.translation import gettext as _

from brokers.text.bodies.bounded_json import MAX_CHARS, format_json, json_default
from brokers.text.bodies.json_text import indent_json, is_json
from brokers.text.bodies.schema_process import Request, Response
from brokers.text.content_encoding import ContentEncoding, DecompressionError
from brokers.text.json_input import load_json

SCHEMA_DECODE_TIMEOUT_S: Final = 30.0
"""Time limit for all schema-encoded bodies on a page. It allows for a heavily loaded machine."""
MAX_MSGPACK_ARRAY_LENGTH: Final = 16_384
"""MessagePack preallocates each array from its declared length, at every nesting level."""
AVRO_CONTAINER_MAGIC: Final = b"Obj\x01"
CONTROL_CHARACTERS: Final = re.compile(r"[\x00-\x08\x0e-\x1a\x1c-\x1f]")
"""Control characters that indicate binary data. Short binary bodies are often valid UTF-8 by chance."""


class Schema(NamedTuple):
    """The schema for decoding bodies that are not self-describing."""

    format: str
    """The serialization format: "avro" or "protobuf"."""
    definition: bytes
    """An Avro JSON schema, or the output of ``protoc --descriptor_set_out``."""
    message_type: str = ""
    """The Protobuf message type within the descriptor set."""


@dataclass(frozen=True, slots=True)
class Body:
    """A message body as published, with its content type and content encoding."""

    data: bytes
    content_type: str = ""
    content_encoding: str = ""
    is_complete: bool = True
    """False if ``data`` is truncated."""
    schema: Schema | None = None


class DecodedBody(NamedTuple):
    """A body's detected format and its text for display."""

    form: str
    text: str | None
    problem: str = ""
    """Why the body could not be decoded, if ``text`` is None."""
    is_complete: bool = True
    """False if ``text`` is truncated."""
    raw: str | None = None
    """For JSON, the text as it was sent. ``text`` is indented."""

    @property
    def is_json(self) -> bool:
        """True if ``text`` is in JSON notation, which is also used for the binary formats."""
        return self.text is not None and self.form != "text"


def decode_bodies(bodies: Sequence[Body]) -> list[DecodedBody]:
    """Decode ``bodies`` for display. Return one result per body, in order."""
    results = []
    requests = {}
    for number, original in enumerate(bodies):
        try:
            body, encoding = _decompress(original)
            if body.schema or body.data.startswith(AVRO_CONTAINER_MAGIC):
                requests[number] = _build_request(body)
            result = DecodedBody("", None) if number in requests else _decode_self_describing(body, encoding)
        except ValueError as error:
            result = DecodedBody("binary", None, str(error))
        results.append(result)
    for number, result in zip(requests, _decode_in_subprocess(list(requests.values())), strict=True):
        results[number] = result
    return results


def validate_schema(schema: Schema) -> None:
    """Raise ``ValueError`` if ``schema`` is invalid."""
    (result,) = _decode_in_subprocess([replace(_build_request(Body(b"", schema=schema)), body=None)])
    if result.problem:
        raise ValueError(result.problem)


def _decompress(body: Body) -> tuple[Body, ContentEncoding]:
    encoding = ContentEncoding.parse(body.content_type, body.content_encoding).for_body(body.data)
    try:
        data, is_complete = encoding.decompress(body.data, MAX_CHARS, is_complete=body.is_complete)
    except DecompressionError as error:
        raise ValueError(
            _("The body is not valid %(name)s data: %(error)s.") % {"name": error.compression, "error": error}
        ) from None
    return replace(body, data=data, is_complete=is_complete), encoding


def _decode_self_describing(body: Body, encoding: ContentEncoding) -> DecodedBody:
    """Decode a body that needs no schema: MessagePack, JSON or text."""
    media_type = body.content_type.partition(";")[0].lower()
    if "msgpack" in media_type or "messagepack" in media_type:
        return DecodedBody("MessagePack", _decode_messagepack(body))
    text = _decode_text(body, encoding)
    if body.is_complete and is_json(document := text.removeprefix("\ufeff")):
        indented, is_complete = indent_json(document, MAX_CHARS)
        return DecodedBody("JSON", indented, is_complete=is_complete, raw=text)
    return DecodedBody("text", text, is_complete=body.is_complete)


def _decode_text(body: Body, encoding: ContentEncoding) -> str:
    try:
        # A truncated body may end in the middle of a character.
        text = codecs.getincrementaldecoder(encoding.charset or "utf-8")().decode(body.data, body.is_complete)
        if not encoding.charset and CONTROL_CHARACTERS.search(text):
            raise ValueError("not text")
        # Some codecs, such as UTF-7, can produce lone surrogates, which a page cannot contain.
        return text.encode("utf-8", "backslashreplace").decode()
    except ValueError:
        if encoding.charset:
            raise ValueError(_("The body is not valid %.40s text.") % encoding.charset) from None
        if encoding.unknown:
            raise ValueError(_("The content encoding %.40s is not supported.") % encoding.unknown) from None
        raise ValueError(_("The body is binary and its format is unknown.")) from None


def _decode_messagepack(body: Body) -> str:
    _require_complete(body)
    try:
        value = msgpack.unpackb(
            body.data,
            unicode_errors="backslashreplace",
            strict_map_key=False,
            object_pairs_hook=_stringify_keys,
            max_array_len=MAX_MSGPACK_ARRAY_LENGTH,
            max_map_len=MAX_MSGPACK_ARRAY_LENGTH,
        )
        return format_json(value, default=_messagepack_text)
    except (ValueError, OverflowError, RecursionError) as error:
        raise ValueError(
            _("Cannot decode the body as %(format)s: %(error)s.") % {"format": "MessagePack", "error": error}
        ) from None


def _messagepack_text(value: object) -> str:
    if not isinstance(value, msgpack.Timestamp):
        return json_default(value)
    # A datetime has only microseconds.
    fraction = f".{value.nanoseconds:09}".rstrip("0").rstrip(".")
    return f"{msgpack.Timestamp(value.seconds).to_datetime():%Y-%m-%d %H:%M:%S}{fraction}+00:00"


class _DistinctKey(str):
    """A key that equals only itself, so that a dictionary keeps duplicates, and both 1 and "1"."""

    __slots__ = ()
    __hash__ = object.__hash__

    def __eq__(self, other: object) -> bool:
        return self is other


def _stringify_keys(pairs: list[tuple[object, object]]) -> dict[str, object]:
    """Convert a MessagePack map to a dictionary with string keys."""
    if any(isinstance(name, list | dict) for name, _value in pairs):
        # Stringifying nested keys would double the size at each level through escaping.
        raise ValueError("a map key is itself a map or an array")
    return {_DistinctKey(_messagepack_text(name)): value for name, value in pairs}


def _require_complete(body: Body) -> None:
    if not body.is_complete:
        raise ValueError(_("The body is too large to decode."))


def _build_request(body: Body) -> Request:
    """Return the ``schema_process`` request for a body."""
    _require_complete(body)
    schema = None if body.data.startswith(AVRO_CONTAINER_MAGIC) else body.schema
    if schema is None:
        return Request("avro", body=body.data)
    return Request(schema.format, bytes(schema.definition), schema.message_type, body.data)


def _decode_in_subprocess(requests: list[Request]) -> list[DecodedBody]:
    """Decode ``requests`` in ``schema_process``. If it is killed, the rest are reported as failed."""
    if not requests:
        return []
    try:
        output = subprocess.run(
            [sys.executable, "-m", "brokers.text.bodies.schema_process"],
            input=json.dumps(msgspec.to_builtins(requests)).encode(),
            stdout=subprocess.PIPE,
            stderr=subprocess.DEVNULL,
            cwd=settings.BASE_DIR,
            env={},
            timeout=SCHEMA_DECODE_TIMEOUT_S,
            check=False,
        ).stdout
    except subprocess.TimeoutExpired as error:
        output = error.stdout or b""
    responses = [
        msgspec.convert(load_json(line), Response)
        for line in output.splitlines(keepends=True)
        if line.endswith(b"\n")
    ]
    responses += [Response()] * (len(requests) - len(responses))
    return [
        _parse_response(request.format, response)
        for request, response in zip(requests, responses, strict=True)
    ]


def _parse_response(format: str, response: Response) -> DecodedBody:
    name = {"avro": "Avro", "protobuf": "Protobuf"}[format]
    if response.text is not None:
        return DecodedBody(name, response.text)
    problem = _("Cannot decode the body as %(format)s: %(error)s.") % {
        "format": name,
        "error": response.problem or _("the time or memory limit was exceeded"),
    }
    return DecodedBody("binary", None, problem)
