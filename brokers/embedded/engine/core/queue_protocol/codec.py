"""Binary encoding of the messages between a queue's leader and the nodes that serve its clients.

See ``peer_messages``. Large publishes and deliveries have a big-endian layout that avoids copying them. Peers are
authenticated and use the same format version, so an undecodable message is a bug: ``decode`` raises
``ValueError`` and the peer connection is closed.
"""

from __future__ import annotations

from collections.abc import Callable
from struct import Struct, error, pack, unpack_from
from typing import Final

import msgspec

from brokers.embedded.engine.core.peer_messages import MAX_COPIED_BYTES, encode_message
from brokers.embedded.engine.core.queue.entries import slice_or_view
from brokers.embedded.engine.core.queue_protocol import messages as m

_GROUP_HEADER: Final = Struct(">BQ")
_PIECES_HEADER: Final = Struct(">BQQQI")
_PIECE_HEADER: Final = Struct(">Q?II")
_PUBLISH_CODE, _DELIVER_CODE, _GET_RESPONSE_CODE = range(3)
_decode_batch: Final[Callable[[bytes], list[m.Message]]] = msgspec.msgpack.Decoder(list[m.Message]).decode


def encode(message: m.Message) -> bytes | list[bytes | memoryview]:
    """Encode ``message`` as an item of a batch or, if its payload is large, as the parts of a frame."""
    if type(message) is m.Publish and (message.rest or len(message.batch) > MAX_COPIED_BYTES):
        return [_GROUP_HEADER.pack(_PUBLISH_CODE, message.group), message.batch, message.rest]
    if type(message) is m.Deliver and _are_large(message.pieces):
        return _encode_pieces(_DELIVER_CODE, message.group, message.consumer, 0, message.pieces)
    if type(message) is m.GetResponse and _are_large(message.pieces):
        return _encode_pieces(
            _GET_RESPONSE_CODE, message.group, message.consumer, message.ready, message.pieces
        )
    return encode_message(message)


def _are_large(pieces: list[m.Piece]) -> bool:
    size = 0
    for _, _, _, data in pieces:
        size += len(data)
    return size > MAX_COPIED_BYTES


def _encode_pieces(
    code: int, group: int, consumer: int, ready: int, pieces: list[m.Piece]
) -> list[bytes | memoryview]:
    parts: list[bytes | memoryview] = [_PIECES_HEADER.pack(code, group, consumer, ready, len(pieces))]
    for first, redelivered, ends, data in pieces:
        parts.append(_PIECE_HEADER.pack(first, redelivered, len(ends), len(data)))
        parts.append(pack(f">{len(ends)}I", *ends))
        parts.append(data)
    return parts


def decode(data: bytes, rest: bytes = b"") -> list[m.Message]:
    """Decode the messages in a frame.

    ``rest`` holds all parts after the first, if they were received separately.

    Raises:
        ValueError: If the message is malformed.
    """
    try:
        code = data[0]
        if code == _PUBLISH_CODE:
            return [m.Publish(_GROUP_HEADER.unpack_from(data)[1], rest or data[_GROUP_HEADER.size :])]
        if code == _DELIVER_CODE:
            group, consumer, _, pieces = _decode_pieces(data, rest)
            return [m.Deliver(group, consumer, pieces)]
        if code == _GET_RESPONSE_CODE:
            return [m.GetResponse(*_decode_pieces(data, rest))]
        return _decode_batch(data + rest)
    except (error, IndexError, msgspec.DecodeError) as cause:
        raise ValueError(
            f"malformed queue protocol message of {len(data)} bytes between a node and a queue's leader: {cause}"
        ) from cause


def _decode_pieces(data: bytes, rest: bytes) -> tuple[int, int, int, list[m.Piece]]:
    _, group, consumer, ready, count = _PIECES_HEADER.unpack_from(data)
    offset = _PIECES_HEADER.size
    if rest:
        data = rest
        offset = 0
    pieces: list[m.Piece] = []
    for _ in range(count):
        first, redelivered, number, size = _PIECE_HEADER.unpack_from(data, offset)
        offset += _PIECE_HEADER.size
        ends = list(unpack_from(f">{number}I", data, offset))
        offset += 4 * number
        pieces.append((first, redelivered, ends, slice_or_view(data, offset, offset + size, number)))
        offset += size
    if offset != len(data):
        raise ValueError(
            f"malformed delivery from a queue's leader: its messages end at byte {offset} of {len(data)}"
        )
    return group, consumer, ready, pieces
