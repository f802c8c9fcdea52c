"""Viewing and editing change nothing in a message except what the user changed."""

from __future__ import annotations

import gzip
import json
import struct
import zlib
from html import unescape

import pytest
import zstandard
from django.utils.html import strip_tags
from hypothesis import given
from hypothesis import strategies as st

from brokers.adapters.amqp.client import strip_foreign_user_id
from brokers.embedded.engine.control.republishing import apply_edit
from brokers.embedded.engine.core.amqp.properties import HEADER, HEADERS, USER_ID, decode_properties
from brokers.embedded.engine.core.messages.table_values import arguments_to_json
from brokers.features.topology.views.pages import parse_headers
from brokers.text.bodies.editable_body import EditableBody
from brokers.text.bodies.json_text import highlight_json, indent_json
from brokers.text.bodies.message_body import Body, decode_bodies
from brokers.text.content_encoding import ContentEncoding
from tests.unit.bodies.test_message_body import as_protobuf

DOCUMENT = r'{"a":19.90,"a":12345678901234567.89,"b":[1E400,-0,{ },"\u00eb\/<b>\",:"]}'
JSON_VALUES = st.recursive(
    st.none() | st.booleans() | st.integers() | st.floats() | st.text(),
    lambda inner: st.lists(inner, max_size=3) | st.dictionaries(st.text(), inner, max_size=3),
    max_leaves=10,
)


def test_json_keeps_every_token() -> None:
    (reading,) = decode_bodies([Body(DOCUMENT.encode())])
    assert reading.form == "JSON"
    assert "".join((reading.text or "").split()) == DOCUMENT.replace(" ", "")
    assert reading.raw == DOCUMENT


@pytest.mark.slow
@given(st.lists(JSON_VALUES, max_size=3))
def test_indentation_matches_the_standard_library(value: object) -> None:
    expected = json.dumps(value, indent=2, ensure_ascii=False)
    assert indent_json(json.dumps(value, ensure_ascii=False), 1 << 20) == (expected, True)
    assert unescape(strip_tags(highlight_json(expected))) == expected


def test_highlighting_escapes_markup() -> None:
    assert highlight_json('{"<b>": 1.0}') == (
        '{<span class="json-key">&quot;&lt;b&gt;&quot;</span>: <span class="json-number">1.0</span>}'
    )


def test_messagepack_keeps_duplicate_keys_and_nanoseconds() -> None:
    timestamp = b"\xd7\xff" + struct.pack(">Q", 1 << 34)
    (reading,) = decode_bodies([Body(b"\x83\xa1a\x01\xa1a\x02\xa1t" + timestamp, "application/msgpack")])
    assert reading.text == '{\n  "a": 1,\n  "a": 2,\n  "t": "1970-01-01 00:00:00.000000001+00:00"\n}'


def test_protobuf_reports_unknown_fields() -> None:
    (reading,) = decode_bodies([Body(b"\x08\x07\x18\x01", schema=as_protobuf())])
    assert json.loads(reading.text or "") == {"id": 7, "(fields not in the schema)": "2 bytes"}


def submit(body: EditableBody, old: str = "", new: str = "") -> bytes:
    """Edit the text, and submit it with CRLF line endings as browsers do."""
    return body.encode(body.form_text.replace(old, new).replace("\n", "\r\n"), body.encoding)


@pytest.mark.parametrize(
    "text", ["\nold ë\n", "old\r\në\r\n", "a\rold\r\në\nb", "\ufeffold ë", "  old \t\x0c\x85ë"]
)
@pytest.mark.parametrize(("charset", "codec"), [("", "utf-8"), ("utf-16be", "utf-16-be")])
@pytest.mark.parametrize("compression", ["", "gzip", "deflate", "zstd", "gzip, zstd"])
def test_an_edit_changes_only_the_edited_text(text: str, charset: str, codec: str, compression: str) -> None:
    encoding = ContentEncoding.parse(f"text/plain; charset={charset}", compression)
    body = EditableBody.decode(encoding.compress(text.encode(codec)), encoding)
    assert body is not None
    assert submit(body) is body.data
    assert encoding.decompress(submit(body, "old", "new"), 1000).data == text.replace("old", "new").encode(
        codec
    )


def test_added_lines_leave_other_line_endings_alone() -> None:
    body = EditableBody.decode(b"a\nb\r\nc\r\nd\re", ContentEncoding())
    assert body is not None
    assert submit(body, "c", "c\nx") == b"a\nb\r\nc\r\nx\r\nd\re"


def test_byte_order_and_raw_deflate_are_kept() -> None:
    data = zlib.compress("\ufeffold".encode("utf-16-be"), wbits=-15)
    body = EditableBody.decode(data, ContentEncoding.parse("text/plain; charset=utf-16", "deflate"))
    assert body is not None
    assert zlib.decompress(submit(body, "old", "new"), -15) == "\ufeffnew".encode("utf-16-be")


def test_the_body_follows_an_edited_content_encoding() -> None:
    body = EditableBody.decode(gzip.compress("ë€".encode()), ContentEncoding.parse("", "gzip"))
    assert body is not None
    assert body.encode("ë€", ContentEncoding()) == "ë€".encode()
    assert zstandard.decompress(body.encode("ë€", ContentEncoding.parse("", "zstd"))) == "ë€".encode()
    for name, error in (("br", "cannot encode a body as br"), ("latin-1", "'€' cannot be encoded")):
        with pytest.raises(ValueError, match=error):
            body.encode("ë€", ContentEncoding.parse("", name))


@pytest.mark.parametrize(("data", "encoding"), [(b"a\0b", "utf-8"), (b"\xff", ""), (b"plain", "gzip")])
def test_binary_and_corrupt_bodies_are_not_edited_as_text(data: bytes, encoding: str) -> None:
    assert EditableBody.decode(data, ContentEncoding.parse("", encoding)) is None


def sized(content: bytes) -> bytes:
    return struct.pack(">I", len(content)) + content


def typed_header(number: int, flags: int = HEADERS) -> bytes:
    long = b"l" + struct.pack(">q", number)
    fields = (
        b"\x04long" + long,
        b"\x04byteb\x01",
        b"\x05floatf" + struct.pack(">f", 19.9),
        b"\x03rawS" + sized(b"\xff"),
        b"\x06nestedF" + sized(b"\x04listA" + sized(b"s\x00\x01" + long)),
    )
    return HEADER.pack(60, 0, 4, flags) + sized(b"".join(fields))


@pytest.mark.parametrize("number", [1, 2])
def test_edited_headers_keep_their_wire_types(number: int) -> None:
    headers = arguments_to_json(decode_properties(typed_header(number)).headers or {})
    edit = {"properties": {"headers": dict(sorted(headers.items()))}}
    assert apply_edit(edit, typed_header(1), b"body") == (typed_header(number), b"body")


def test_removing_the_user_id_keeps_wire_types() -> None:
    assert strip_foreign_user_id(
        typed_header(1, HEADERS | USER_ID) + b"\x03app", 4, "console"
    ) == typed_header(1)


def test_a_typed_header_is_not_rounded() -> None:
    assert parse_headers("price: 19.90") == {"price": 19.9}
    with pytest.raises(ValueError, match="would be rounded"):
        parse_headers("sum: 12345678901234567.89")
