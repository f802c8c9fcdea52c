"""Message bodies are decoded for display, and hostile bodies use limited resources."""

from __future__ import annotations

import gzip
import json
import subprocess
import sys
import zlib
from collections.abc import Callable
from io import BytesIO
from typing import Any

import fastavro
import msgpack
import pytest
import zstandard
from google.protobuf import descriptor_pb2

from brokers.embedded.supervisor.child import PROJECT_ROOT
from brokers.text.bodies.bounded_json import MAX_CHARS
from brokers.text.bodies.message_body import Body, DecodedBody, Schema, decode_bodies, validate_schema
from tests.timeouts import WAIT_TIMEOUT_S

ORDER = {"id": 7, "who": "Zoë"}
TEXT = json.dumps(ORDER, ensure_ascii=False).encode()
PACKED: dict[Any, object] = {**ORDER, "raw": b"\xff", 3: None}
AVRO = {
    "type": "record",
    "name": "Order",
    "fields": [{"name": "id", "type": "int"}, {"name": "who", "type": "string"}],
}
AVRO_SCHEMA = Schema("avro", json.dumps(AVRO).encode())
NULL_FIELDS = [{"name": f"field{number}", "type": "null"} for number in range(1000)]
NULL_RECORD = {"type": "record", "name": "Nulls", "fields": NULL_FIELDS}
NULL_ARRAY_SCHEMA = Schema("avro", json.dumps({"type": "array", "items": NULL_RECORD}).encode())


def read_body(data: bytes, content_type: str = "", encoding: str = "", **options: Any) -> DecodedBody:
    (reading,) = decode_bodies([Body(data, content_type, encoding, **options)])
    return reading


def avro_file() -> bytes:
    file = BytesIO()
    fastavro.writer(file, AVRO, [ORDER])
    return file.getvalue()


def avro_record() -> bytes:
    file = BytesIO()
    fastavro.schemaless_writer(file, AVRO, ORDER)
    return file.getvalue()


def as_protobuf(name: str = "shop.Order") -> Schema:
    order = descriptor_pb2.DescriptorProto(name="Order")
    order.field.add(name="id", number=1, type=5, label=1)
    order.field.add(name="who", number=2, type=9, label=1)
    file = descriptor_pb2.FileDescriptorProto(
        name="shop.proto", package="shop", syntax="proto3", message_type=[order]
    )
    return Schema("protobuf", descriptor_pb2.FileDescriptorSet(file=[file]).SerializeToString(), name)


@pytest.mark.parametrize(
    ("encoding", "pack"),
    [
        ("gzip", gzip.compress),
        ("deflate", zlib.compress),
        ("deflate", lambda data: zlib.compress(data, wbits=-15)),
        ("zstd", zstandard.compress),
        ("utf-8", bytes),  # as Celery has it
        ("gzip, zstd", lambda data: zstandard.compress(gzip.compress(data))),
    ],
)
def test_content_encodings_are_decoded(encoding: str, pack: Callable[[bytes], bytes]) -> None:
    reading = read_body(pack(TEXT), "application/json", encoding)
    assert reading.form == "JSON"
    assert json.loads(reading.text or "") == ORDER


@pytest.mark.parametrize(
    ("content_type", "encoding"), [("text/plain; charset=ISO-8859-1", ""), ("text/plain", "latin-1")]
)
def test_character_sets(content_type: str, encoding: str) -> None:
    assert read_body("Zoë".encode("latin-1"), content_type, encoding) == DecodedBody("text", "Zoë")


def test_text_with_unknown_content_encoding_is_readable() -> None:
    assert read_body(TEXT, encoding="plain").form == "JSON"


def test_formats_with_and_without_a_schema() -> None:
    readings = decode_bodies(
        [
            Body(msgpack.packb(PACKED), "application/msgpack"),
            Body(avro_file()),
            Body(avro_record(), schema=AVRO_SCHEMA),
            Body(b"\x08\x07\x12\x04Zo\xc3\xab", schema=as_protobuf()),
        ]
    )
    assert [reading.form for reading in readings] == ["MessagePack", "Avro", "Avro", "Protobuf"]
    assert [json.loads(reading.text or "") for reading in readings] == [
        {**ORDER, "raw": "0xff", "3": None},
        [ORDER],
        ORDER,
        ORDER,
    ]


@pytest.mark.parametrize(
    ("body", "error"),
    [
        (Body(b"\xff"), "is binary"),
        (Body(b"\x08\x07\x12\x04Zoe!"), "is binary"),
        (Body(b"{}", content_encoding="gzip"), "not valid gzip"),
        (Body(b"\xff", content_encoding="zlib"), "not supported"),
        (Body(b"\xff", "text/plain; charset=utf-8"), "not valid utf-8"),
        (Body(b"\x92\x01", "application/msgpack"), "MessagePack"),
        (Body(b"\x01", schema=AVRO_SCHEMA), "Avro"),
        (Body(avro_record() + b"more", schema=AVRO_SCHEMA), "trailing bytes"),
        (Body(avro_file(), is_complete=False), "too large"),
        (Body(b"\x18\x01", schema=as_protobuf()), "none of the body's fields"),
    ],
)
def test_undecodable_body_reports_reason(body: Body, error: str) -> None:
    (reading,) = decode_bodies([body])
    assert reading.text is None
    assert error in reading.problem


@pytest.mark.parametrize(
    "body",
    [
        Body(gzip.compress(bytes(50_000_000)), content_encoding="gzip"),
        Body(zstandard.compress(bytes(50_000_000)), content_encoding="zstd"),
        Body(b"[" * 900 + b"0," * 30_000 + b"0" + b"]" * 900),
        Body(b"[" * 60_000),
        Body(b'["\\ud800"]'),
        Body(b"\xdd\x00\x00\xff\xff" * 10_000, "application/msgpack"),
        Body(b"\x81" * 400 + b"\x01" * 401, "application/msgpack"),
        Body(b"a" * 60_000, "text/plain; charset=punycode"),
    ],
)
def test_hostile_body_is_truncated_or_rejected(body: Body) -> None:
    (reading,) = decode_bodies([body])
    assert len((reading.text or "").encode()) <= 2 * MAX_CHARS


@pytest.mark.slow
def test_resource_exhaustion_does_not_affect_other_bodies() -> None:
    # An array of 2**20 large records, each of which encodes as zero bytes. fastavro itself refuses far longer ones.
    bomb = Body(b"\x80\x80\x80\x01\x00", schema=NULL_ARRAY_SCHEMA)
    readings = decode_bodies([bomb, Body(avro_record(), schema=AVRO_SCHEMA)])
    assert readings[0].text is None
    assert "time or memory limit was exceeded" in readings[0].problem
    assert json.loads(readings[1].text or "") == ORDER


def test_decoder_that_waits_does_not_affect_other_bodies() -> None:
    script = (
        "import signal\n"
        "from brokers.text.bodies import schema_process\n"
        "schema_process.REQUEST_TIMEOUT_S = 0.05\n"
        "schema_process._DECODERS['avro'] = lambda request: signal.pause()\n"
        "schema_process.main()"
    )
    result = subprocess.run(
        [sys.executable, "-c", script],
        input=json.dumps([{"format": "avro"}] * 2),
        cwd=PROJECT_ROOT,
        capture_output=True,
        text=True,
        timeout=WAIT_TIMEOUT_S,
        check=True,
    )
    assert result.stdout.split() == ["{}", "{}"]


@pytest.mark.slow
def test_invalid_schema_is_rejected() -> None:
    validate_schema(AVRO_SCHEMA)
    validate_schema(as_protobuf())
    for invalid in (Schema("avro", b"{}"), Schema("protobuf", b"\xff"), as_protobuf("shop.Invoice")):
        with pytest.raises(ValueError, match="Cannot decode"):
            validate_schema(invalid)
