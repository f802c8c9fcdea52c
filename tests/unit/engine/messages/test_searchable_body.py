"""Searches examine the decoded body, within limits, and report what they could not examine."""

from __future__ import annotations

import bz2
import gzip
import lzma
import zlib

import pytest
import zstandard

from brokers.embedded.engine.control.dead_letter_causes import body_shape
from brokers.embedded.engine.core.amqp.properties import BasicProperties, encode_header
from brokers.embedded.engine.core.amqp.routes import join_route
from brokers.embedded.engine.core.messages.search import (
    MATCH,
    MAX_JSON_BYTES,
    NO_MATCH,
    MessageSearch,
    SearchResult,
)
from brokers.embedded.engine.core.messages.searchable_body import (
    MAX_DECODED_BYTES,
    SearchGap,
    decode_body,
)
from brokers.embedded.engine.management.reading.prefilter import HyperscanPrefilter
from brokers.text.bodies.editable_body import EditableBody, encoding_of
from brokers.text.bodies.message_body import Body, decode_bodies

TEXT = '{"customer": "Zoë", "order": 4711}'
BODY = TEXT.encode()
ENCODED = {
    "gzip": (None, "gzip", gzip.compress(BODY)),
    "upper case": ("application/json", "X-GZIP", gzip.compress(BODY)),
    "gzip members": (None, "gzip", gzip.compress(BODY[:9]) + gzip.compress(BODY[9:])),
    "deflate": (None, "deflate", zlib.compress(BODY)),
    "raw deflate": (None, "deflate", zlib.compress(BODY, wbits=-15)),
    "zstd frames": (None, "zstd", zstandard.compress(BODY[:9]) + zstandard.compress(BODY[9:])),
    "layers": (None, "gzip, zstd", zstandard.compress(gzip.compress(BODY))),
    "gzip content type": ("application/gzip", None, gzip.compress(BODY)),
    "undeclared gzip": (None, None, gzip.compress(BODY)),
    "undeclared zstd": ("application/json", None, zstandard.compress(BODY)),
    "celery": ("application/json", "utf-8", zlib.compress(BODY)),
    "utf-16": ("application/json; charset=UTF-16", None, TEXT.encode("utf-16")),
    "latin-1": (None, "latin-1", TEXT.encode("latin-1")),
    "compressed latin-1": ("text/plain; charset=latin-1", "gzip", gzip.compress(TEXT.encode("latin-1"))),
}


def header_of(content_type: str | None, encoding: str | None) -> bytes:
    return encode_header(BasicProperties(content_type, encoding, {"tenant": "acme"}), 1)


def examine(search: str, content_type: str | None, encoding: str | None, body: bytes) -> SearchResult:
    return MessageSearch.parse(search).examine(join_route("", "q"), header_of(content_type, encoding), body)


@pytest.mark.parametrize("name", ENCODED)
def test_the_decoded_body_is_searched(name: str) -> None:
    assert examine("4711 customer=Zoë", *ENCODED[name]) == MATCH
    assert examine("4712", *ENCODED[name]) == NO_MATCH


PLAIN_HEADERS = [
    header_of("application/json", "utf-8"),
    header_of("application/json", None),
    header_of("text/plain; charset=UTF-8", None),
    header_of(None, None),
]


def passes_prefilter(header: bytes, body: bytes) -> bool:
    prefilter = HyperscanPrefilter()
    for seen in (*PLAIN_HEADERS, header):
        prefilter.learn(seen)
    return prefilter.find((b"4711",), header + body) != []


@pytest.mark.parametrize("name", ENCODED)
def test_the_prefilter_keeps_encoded_messages(name: str) -> None:
    assert passes_prefilter(header_of(*ENCODED[name][:2]), ENCODED[name][2])


@pytest.mark.parametrize("header", PLAIN_HEADERS)
def test_the_prefilter_skips_plain_messages_without_the_term(header: bytes) -> None:
    assert not passes_prefilter(header, b"4712")
    assert passes_prefilter(header, b"4711")


@pytest.mark.parametrize(
    ("content_type", "encoding", "body", "gap"),
    [
        (None, "gzip", b"\xff", SearchGap.UNDECODABLE),
        (None, "gzip", gzip.compress(BODY)[:-12], SearchGap.UNDECODABLE),
        (None, "zstd", zstandard.compress(BODY)[:-3], SearchGap.UNDECODABLE),
        (None, None, gzip.compress(BODY)[:-12], SearchGap.UNDECODABLE),
        (None, None, bz2.compress(BODY), SearchGap.UNDECODABLE),
        (None, None, lzma.compress(BODY), SearchGap.UNDECODABLE),
        (None, "gzip", gzip.compress(gzip.compress(BODY)), SearchGap.UNDECODABLE),
        ("application/x-brotli", None, b"\x8b\xff", SearchGap.UNDECODABLE),
        (None, "br", b"\x8b\xff", SearchGap.UNDECODABLE),
        (None, "gzip,gzip,gzip,gzip", gzip.compress(BODY), SearchGap.UNDECODABLE),
        (None, "gzip", gzip.compress(bytes(MAX_DECODED_BYTES) + BODY), SearchGap.TOO_LARGE),
        (None, "zstd", zstandard.compress(bytes(MAX_DECODED_BYTES) + BODY), SearchGap.TOO_LARGE),
        (None, "gzip", gzip.compress(b"") * 1000 + gzip.compress(BODY), SearchGap.TOO_LARGE),
        (None, None, BODY + b" " * MAX_JSON_BYTES, SearchGap.FIELDS_TOO_LARGE),
        ("application/msgpack", None, b"\x81\xa5order\xcd\x12\x67", SearchGap.BINARY_FORMAT),
    ],
    ids=lambda value: "body" if isinstance(value, bytes) else None,
)
def test_an_incomplete_search_is_reported(
    content_type: str | None, encoding: str | None, body: bytes, gap: SearchGap
) -> None:
    assert examine("order=4711", content_type, encoding, body) == SearchResult(False, gap)
    assert examine("tenant=acme", content_type, encoding, body) == MATCH


@pytest.mark.slow
def test_a_nested_bomb_costs_work_in_proportion_to_its_size() -> None:
    bomb = gzip.compress(gzip.compress(bytes(50 << 20)))
    assert len(decode_body(header_of(None, "gzip, gzip"), bomb).data) < 1 << 20


@pytest.mark.parametrize("search", ["price=19.90", "price=19.9", "sum=12345678901234567.89", "id=1", "id=2"])
def test_fields_match_as_written(search: str) -> None:
    body = b'\xef\xbb\xbf{"price": 19.90, "sum": 12345678901234567.89, "id": 1, "id": 2}'
    assert examine(search, None, None, body) == MATCH


@pytest.mark.parametrize("name", ["gzip content type", "undeclared gzip", "undeclared zstd", "celery"])
def test_the_viewer_and_the_editor_detect_compression_too(name: str) -> None:
    content_type, content_encoding, body = ENCODED[name]
    assert decode_bodies([Body(body, content_type or "", content_encoding or "")])[0].raw == TEXT
    assert body_shape(body) == body_shape(BODY)
    declared = encoding_of({"content_type": content_type, "content_encoding": content_encoding})
    editable = EditableBody.decode(body, declared)
    assert editable is not None
    assert editable.encode(TEXT, declared) == body
    edited = editable.encode(TEXT.replace("4711", "4712"), declared)
    assert edited[:2] == body[:2]
    assert examine("order=4712", content_type, content_encoding, edited) == MATCH


def test_text_that_starts_like_zlib_data_is_text() -> None:
    assert examine("needle", None, None, b"x^2 + needle") == MATCH
    assert examine("other", None, None, b"x^2 + needle") == NO_MATCH


def test_an_unsupported_celery_compression_is_reported() -> None:
    header = encode_header(BasicProperties(None, "utf-8", {"compression": "application/x-brotli"}), 2)
    assert decode_body(header, b"\x8b\xff").gap == SearchGap.UNDECODABLE
    assert passes_prefilter(header, b"\x8b\xff")
