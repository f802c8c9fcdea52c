"""The wire format of Raft messages.

Messages are encoded as ``peer_messages`` describes, except those with large payloads, which are not copied. These
consist of a type byte, big-endian fixed fields, a table of the entries, and the payloads.
"""

from __future__ import annotations

import struct
from collections.abc import Callable, Sequence
from typing import Final

import msgspec
from msgspec.structs import astuple

from brokers.embedded.engine.core.peer_messages import MAX_COPIED_BYTES, encode_message
from brokers.embedded.engine.core.raft.messages import AppendEntries, Message, SnapshotChunk
from brokers.embedded.engine.core.raft.records import Entry

_ENTRY: Final = struct.Struct(">QBI")
_APPEND: Final = struct.Struct(">BQQQQQQI")
_CHUNK: Final = struct.Struct(">BQQQQ?QII")
_APPEND_CODE = 5
_CHUNK_CODE = 9
_decode_batch: Final[Callable[[bytes], list[Message]]] = msgspec.msgpack.Decoder(list[Message]).decode


def encode(message: Message) -> bytes | list[bytes]:
    """Encode ``message`` as an item of a batch or, if its payload is large, as the parts of a frame."""
    if type(message) is AppendEntries:
        entries = message.entries
        size = 0
        for entry in entries:
            size += len(entry.payload)
        if size > MAX_COPIED_BYTES:
            return _with_entries(_APPEND.pack(_APPEND_CODE, *astuple(message)[:-1], len(entries)), entries)
    elif type(message) is SnapshotChunk:
        entries = message.entries
        state = message.state
        first = entries[0].index if entries else 0
        head = _CHUNK.pack(_CHUNK_CODE, *astuple(message)[:-2], first, len(entries), len(state))
        return [*_with_entries(head, entries), state]
    return encode_message(message)


def _with_entries(head: bytes, entries: Sequence[Entry]) -> list[bytes]:
    table = [head]
    pieces = [b""]
    for _, _, term, kind, payload in entries:
        table.append(_ENTRY.pack(term, kind, len(payload)))
        pieces.append(payload)
    pieces[0] = b"".join(table)
    return pieces


def decode(data: bytes, rest: bytes = b"") -> list[Message]:
    """Decode the messages in a frame.

    ``rest`` holds all parts after the first, if they were received separately. This avoids copying a large
    payload.

    Raises:
        ValueError: If the frame is malformed.
    """
    if data and data[0] == _APPEND_CODE:
        return [_decode_append(memoryview(data), rest)]
    if data and data[0] == _CHUNK_CODE:
        return [_decode_chunk(memoryview(data), rest)]
    return _decode_batch(data + rest)


def _unpack_header(name: str, layout: struct.Struct, view: memoryview) -> tuple[int, ...]:
    if len(view) < layout.size:
        raise ValueError(
            f"truncated Raft message: {name} must have at least {layout.size} bytes, got {len(view)}"
        )
    return layout.unpack_from(view)


def _decode_entries(
    name: str, group: int, index: int, count: int, view: memoryview, start: int, rest: bytes
) -> tuple[list[Entry], memoryview]:
    """Return the decoded entries and the remaining bytes."""
    offset = start + count * _ENTRY.size
    if offset > len(view):
        raise ValueError(
            f"truncated Raft message: {name} announces {count} entries, but only {len(view) - start} bytes follow"
        )
    table = view[start:offset]
    if rest:
        _check_end(name, view, offset)
        view = memoryview(rest)
        offset = 0
    entries: list[Entry] = []
    size = len(view)
    for term, kind, length in _ENTRY.iter_unpack(table):
        end = offset + length
        if end > size:
            raise ValueError(
                f"truncated Raft message: {name} announces a payload of {length} bytes where "
                f"{size - offset} are left"
            )
        payload = rest if length == len(rest) else bytes(view[offset:end])
        entries.append(Entry(group, index, term, kind, payload))
        index += 1
        offset = end
    return entries, view[offset:]


def _check_end(name: str, view: memoryview, end: int) -> None:
    if end != len(view):
        raise ValueError(
            f"malformed Raft message: {name} is followed by {len(view) - end} bytes that do not belong to it"
        )


def _decode_append(view: memoryview, rest: bytes) -> Message:
    _, group, term, prev_index, prev_term, commit, boot, count = _unpack_header(
        "AppendEntries", _APPEND, view
    )
    entries, after = _decode_entries("AppendEntries", group, prev_index + 1, count, view, _APPEND.size, rest)
    _check_end("AppendEntries", after, 0)
    return AppendEntries(group, term, prev_index, prev_term, commit, boot, entries)


def _decode_chunk(view: memoryview, rest: bytes) -> Message:
    _, group, term, transfer, seq, done, first, count, length = _unpack_header("SnapshotChunk", _CHUNK, view)
    entries, state = _decode_entries("SnapshotChunk", group, first, count, view, _CHUNK.size, rest)
    _check_end("SnapshotChunk", state, length)
    return SnapshotChunk(group, term, transfer, seq, bool(done), entries, bytes(state))
