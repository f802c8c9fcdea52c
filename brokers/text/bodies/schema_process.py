"""Decode Avro and Protobuf in a separate process that can be killed.

A few bytes can expand to unbounded values, and schemas can be malicious. This process therefore has CPU,
time and memory limits and no access to the console's secrets in its environment. It reads a JSON list of requests
and writes one JSON line for each.
"""

from __future__ import annotations

import json
import os
import resource
import signal
import sys
from dataclasses import asdict, dataclass
from io import BytesIO
from itertools import islice
from typing import Final

import msgspec

from brokers.text.bodies.bounded_json import MAX_CHARS, format_json
from brokers.text.json_input import load_json

REQUEST_CPU_LIMIT_S: Final = 1
REQUEST_TIMEOUT_S: Final = 10.0
"""The elapsed time for one body. A stalled process uses no CPU time, but delays the other bodies."""
TOTAL_CPU_LIMIT_S: Final = 5.0
"""The CPU time for decoding all bodies together. Later requests get no response."""
MEMORY_LIMIT_BYTES: Final = 512 << 20


@dataclass(frozen=True, slots=True)
class Request:
    """A body to decode. JSON has the bytes in base64."""

    format: str
    """Either "avro" or "protobuf"."""
    schema: bytes | None = None
    """None if the body is an Avro container file, which embeds its schema."""
    message_type: str = ""
    body: bytes | None = None
    """None to validate only the schema."""


@dataclass(frozen=True, slots=True)
class Response:
    """The body as formatted JSON, or an error message. It has neither if a limit was exceeded."""

    text: str | None = None
    problem: str | None = None


def main() -> None:
    """Process the requests from stdin in order."""
    resource.setrlimit(resource.RLIMIT_CPU, (REQUEST_CPU_LIMIT_S, REQUEST_CPU_LIMIT_S))
    resource.setrlimit(resource.RLIMIT_AS, (MEMORY_LIMIT_BYTES, MEMORY_LIMIT_BYTES))
    resource.setrlimit(resource.RLIMIT_CORE, (0, 0))
    for request in msgspec.convert(json.load(sys.stdin), list[Request]):
        used = os.times()
        if used.children_user + used.children_system > TOTAL_CPU_LIMIT_S:
            break
        print(_handle_in_fork(request), flush=True)


def _handle_in_fork(request: Request) -> str:
    """Handle a request in a forked child, so that killing it does not affect other requests."""
    reader, writer = os.pipe()
    child = os.fork()
    if child == 0:
        signal.setitimer(signal.ITIMER_REAL, REQUEST_TIMEOUT_S)  # SIGALRM terminates the process.
        with open(writer, "w") as out:
            json.dump(asdict(_handle(request)), out)
        os._exit(0)
    os.close(writer)
    with open(reader) as pipe:
        response = pipe.read()
    return response if os.waitpid(child, 0)[1] == 0 else "{}"


def _handle(request: Request) -> Response:
    try:
        return Response(text=format_json(_DECODERS[request.format](request)))
    except MemoryError:
        return Response()
    except Exception as error:  # a malicious body can make the decoders raise any exception
        return Response(problem=f"{type(error).__name__}: {error}"[:200])


def _decode_avro(request: Request) -> object:
    import fastavro

    body = BytesIO(request.body or b"")
    if request.schema is None:
        # Empty records take no space, so a small file can contain any number of them.
        return list(islice(fastavro.reader(body), MAX_CHARS))
    schema = fastavro.parse_schema(load_json(request.schema))
    if request.body is None:
        return None
    value = fastavro.schemaless_reader(body, schema, None)
    if trailing_bytes := len(body.read()):
        raise ValueError(f"{trailing_bytes} trailing bytes: the body was written with a different schema")
    return value


def _decode_protobuf(request: Request) -> object:
    from google.protobuf import descriptor_pb2, descriptor_pool, json_format, message_factory

    pool = descriptor_pool.DescriptorPool()
    for file in descriptor_pb2.FileDescriptorSet.FromString(request.schema).file:
        pool.Add(file)
    message_class = message_factory.GetMessageClass(pool.FindMessageTypeByName(request.message_type))
    if request.body is None:
        return None
    body = request.body
    message = message_class.FromString(body)
    decoded = json_format.MessageToDict(message, preserving_proto_field_name=True, descriptor_pool=pool)
    if body and not decoded:
        raise ValueError("none of the body's fields are in the schema")
    size = message.ByteSize()
    message.DiscardUnknownFields()
    if (unknown_bytes := size - message.ByteSize()) and isinstance(decoded, dict):
        decoded["(fields not in the schema)"] = f"{unknown_bytes} bytes"
    return decoded


_DECODERS: Final = {"avro": _decode_avro, "protobuf": _decode_protobuf}


if __name__ == "__main__":
    main()
