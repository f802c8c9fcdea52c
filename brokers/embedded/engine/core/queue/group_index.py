"""The message group of each message in a queue with ``x-group-header``.

Every replica keeps this index, so that a new leader can find deliverable messages without reading the backlog. It
is derived from the log and the queue's settings, and is neither replicated nor stored in snapshots. After a restart
or a policy change, ``read_next_entry`` rebuilds it in the background. See docs/design/queues.md#message-groups.
"""

from __future__ import annotations

from array import array
from collections.abc import Callable, Sequence
from contextlib import suppress
from struct import Struct
from typing import Final, cast

from brokers.embedded.engine.core.amqp.properties import HEADER, HEADERS
from brokers.embedded.engine.core.amqp.table import decode_table, value_end
from brokers.embedded.engine.core.queue.entries import MESSAGE_PREFIX, EntryMessages
from brokers.embedded.engine.core.queue.intervals import IntervalSet
from brokers.embedded.engine.core.queue.positions import Location

NO_GROUP: Final = 0
"""The key of a message that belongs to no group."""
BLOCK_MESSAGES: Final = 1024
"""The number of keys that are allocated and freed together."""
MAX_SPARSE_MESSAGES: Final = BLOCK_MESSAGES // 16
"""A block with at most this many unsettled messages stores only their keys."""

_FLAGS_OFFSET: Final = HEADER.size - 2
_CONTENT_TYPE = 0x80
_CONTENT_ENCODING = 0x40
_HEADERS = HEADERS >> 8
_STRING_TAGS = b"Sx"
_INTEGER_TAGS = b"bBsuIilL"
_VOID_TAG = ord("V")
_unpack_length = Struct(">I").unpack_from


def _group_name(data: bytes, offset: int, field: bytes) -> bytes | None:
    """Return the group of the message at ``offset`` in a log entry. ``field`` is the encoded header name.

    This runs for every message on every replica, so it parses the validated content header in place.
    """
    offset += MESSAGE_PREFIX + (data[offset] << 8 | data[offset + 1])
    flags = data[offset + _FLAGS_OFFSET]
    if not flags & _HEADERS:
        return None
    offset += HEADER.size
    if flags & _CONTENT_TYPE:
        offset += 1 + data[offset]
    if flags & _CONTENT_ENCODING:
        offset += 1 + data[offset]
    table_end = offset + 4 + _unpack_length(data, offset)[0]
    offset += 4
    while offset < table_end:
        value = offset + 1 + data[offset]
        if data[offset:value] == field:
            if data[value] in _STRING_TAGS:
                return data[value + 5 : value + 5 + _unpack_length(data, value + 1)[0]]
            return _name_of_value(data[value : value_end(data, value)])
        offset = value_end(data, value)
    return None


def _name_of_value(value: bytes) -> bytes | None:
    """Return the group for an encoded header value that is not a string."""
    if value[0] == _VOID_TAG:
        return None
    if value[0] in _INTEGER_TAGS:
        # Clients encode the same number with different widths, or as a string.
        table = (1 + len(value)).to_bytes(4, "big") + b"\0" + value
        return str(decode_table(table, 0, len(table))[0][""]).encode()
    return value[:1] + b":" + value[1:].hex().encode()


class _Block:
    """A part of the index: the message group keys of ``BLOCK_MESSAGES`` consecutive queue positions."""

    __slots__ = ("keys", "settlements_until_compaction")

    def __init__(self) -> None:
        self.keys: array[int] | dict[int, int] | int = array("q", bytes(8 * BLOCK_MESSAGES))
        """The group keys, in one of three forms.

        An array has one key per position. A dict has the keys of only the unsettled messages, by position. An int
        is the key that all messages of the block share.
        """
        self.settlements_until_compaction = 1


class GroupIndex:
    """Maps the unsettled positions below ``end`` to group keys.

    A key is a 64-bit hash of the group's name, valid only in this process. If two names collide, their groups are
    delivered as one, which preserves the guarantees of both.
    """

    def __init__(self, header: str, settled: IntervalSet) -> None:
        self.header = header
        self.end = settled.floor
        name = header.encode("utf-8", "surrogateescape")
        self._field = bytes((len(name),)) + name
        self._settled = settled
        self._blocks: dict[int, _Block] = {}

    def read_names(self, messages: EntryMessages, first: int, end: int) -> list[bytes | None]:
        """Return the groups of messages [first, end) of a log entry, with None for a message without one."""
        if not messages.flags & HEADERS:
            return [None] * (end - first)
        data = messages.payload
        start = messages.start
        field = self._field
        offsets = messages.ends[first - 1 : end - 1] if first else (0, *messages.ends[: end - 1])
        return [_group_name(data, start + offset, field) for offset in offsets]

    def read_keys(self, messages: EntryMessages, first: int, end: int) -> list[int]:
        """Return the group key (name hash) of each of a log entry's messages [first, end), or ``NO_GROUP``."""
        names = self.read_names(messages, first, end)
        return [NO_GROUP if name is None else hash(name) or 1 for name in names]

    def append(self, keys: list[int]) -> None:
        """Extend the index with the group keys of the next messages, which start at position ``self.end``."""
        start = 0
        while start < len(keys):
            number, offset = divmod(self.end, BLOCK_MESSAGES)
            part = array("q", keys[start : start + BLOCK_MESSAGES - offset])
            block = self._blocks.get(number)
            if block is None:
                block = self._blocks[number] = _Block()
            # Only blocks that are completely indexed are compressed.
            cast("array[int]", block.keys)[offset : offset + len(part)] = part
            start += len(part)
            self.end += len(part)
            if offset + len(part) == BLOCK_MESSAGES:
                self._compact_block(number)

    def read_next_entry(
        self, next_position: int, locate: Callable[[int], Location], read: Callable[[int], EntryMessages]
    ) -> int:
        """Index the first log entry that has unsettled messages from ``end`` on. Return the number indexed."""
        last_block = self.end // BLOCK_MESSAGES
        self.end = self._settled.next_gap(self.end, next_position)[0]
        if self.end // BLOCK_MESSAGES > last_block and last_block in self._blocks:
            self._compact_block(last_block)
        if self.end >= next_position:
            return 0
        entry, base, size = locate(self.end)
        keys = self.read_keys(read(entry), self.end - base, size)
        self.append(keys)
        return len(keys)

    def keys(self, first: int, end: int) -> Sequence[int] | int:
        """Return the group keys of the messages at positions [first, end), or one key that all of them share.

        The positions must be indexed and in one block (see ``block_end``), and ``first`` must be unsettled. The
        keys of settled messages are arbitrary.
        """
        number, offset = divmod(first, BLOCK_MESSAGES)
        keys = self._blocks[number].keys
        if isinstance(keys, int):
            return keys
        if isinstance(keys, dict):
            return [keys.get(position, NO_GROUP) for position in range(first, end)]
        return keys[offset : offset + end - first]

    def key(self, position: int) -> int:
        """Return the key of an indexed, unsettled message."""
        keys = self.keys(position, position + 1)
        return keys if isinstance(keys, int) else keys[0]

    def find(self, key: int, first: int, end: int) -> int | None:
        """Return the first position in [first, end) with ``key``, or None. Its message may be settled."""
        for number in range(first // BLOCK_MESSAGES, (end - 1) // BLOCK_MESSAGES + 1):
            base = number * BLOCK_MESSAGES
            low, high = max(first, base), min(end, base + BLOCK_MESSAGES)
            keys = self._blocks[number].keys if number in self._blocks else NO_GROUP
            if isinstance(keys, array):
                with suppress(ValueError):
                    return base + keys.index(key, low - base, high - base)
            elif isinstance(keys, dict):
                for position, other in keys.items():
                    if other == key and low <= position < high:
                        return position
            elif keys == key:
                return low
        return None

    def block_end(self, position: int) -> int:
        """Return the end of the indexed part of the block with ``position``. ``keys`` cannot read past it."""
        return min(self.end, position - position % BLOCK_MESSAGES + BLOCK_MESSAGES)

    def settle(self, first: int, end: int) -> None:
        """Free the memory for positions [first, end), which were just added to ``settled``."""
        for number in range(
            first // BLOCK_MESSAGES, (min(end, self.end + BLOCK_MESSAGES) - 1) // BLOCK_MESSAGES + 1
        ):
            block = self._blocks.get(number)
            if block is not None:
                block.settlements_until_compaction -= end - first
                if block.settlements_until_compaction <= 0:
                    self._compact_block(number)

    def _compact_block(self, number: int) -> None:
        """Drop or compress a block, so that memory use is proportional to the unsettled messages."""
        block = self._blocks[number]
        base = number * BLOCK_MESSAGES
        unsettled = list(self._settled.gaps(base, base + BLOCK_MESSAGES))
        count = sum([end - first for first, end in unsettled])
        if not count:
            del self._blocks[number]
            return
        block.settlements_until_compaction = (
            count - MAX_SPARSE_MESSAGES if count > MAX_SPARSE_MESSAGES else count
        )
        keys = block.keys
        if not isinstance(keys, array) or self.end < base + BLOCK_MESSAGES:
            return
        if keys[0] == keys[-1] and keys == keys[:1] * BLOCK_MESSAGES:
            block.keys = keys[0]
        elif count <= MAX_SPARSE_MESSAGES:
            block.keys = {position: keys[position - base] for run in unsettled for position in range(*run)}
