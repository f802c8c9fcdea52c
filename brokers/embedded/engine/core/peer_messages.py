"""The base class and the encoding of Raft and queue protocol messages.

A message is a MessagePack array of its type's tag and its fields. A *batch* is an array of messages, and is sent as
one frame, so the receiver decodes the messages of all groups with one call.

See docs/design/performance.md#many-busy-queues.
"""

from __future__ import annotations

from struct import Struct
from typing import ClassVar, Final

import msgspec

from brokers.embedded.engine.cluster_format import FIRST_FORMAT

_BATCH_MARKER: Final = 0xDC
"""The first byte of a batch: MessagePack's "array 16". A message with a large payload starts with another byte."""
MAX_COPIED_BYTES: Final = 16 << 10
"""A message with more payload than this is not batched, and its payload is not copied for encoding."""

_BATCH_HEADER: Final = Struct(">BH")


class PeerMessage(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """A message between nodes. Each subclass has a ``tag`` that is unique on its channel."""

    SINCE_FORMAT: ClassVar[int] = FIRST_FORMAT


encode_message: Final = msgspec.msgpack.Encoder().encode


def batch_header(count: int) -> bytes:
    """Return the bytes that precede ``count`` results of ``encode_message``."""
    return _BATCH_HEADER.pack(_BATCH_MARKER, count)
