"""Due times by message position. Retries, delayed exchanges and scheduled messages all use this one table."""

from __future__ import annotations

from array import array
from bisect import bisect_left, bisect_right
from collections.abc import Iterator, Sequence
from heapq import heapify, heappop, heappush
from itertools import compress
from typing import Final

from brokers.embedded.engine.core.queue.intervals import to_runs

NEVER: Final = 1 << 62
BLOCK_ROWS = 256
"""Maximum number of messages in a block. Releasing a message searches one block."""
BLOCK_OVERHEAD_BYTES: Final = 600
_MIN_HEAP_ITEMS: Final = 64


class Block:
    """The rows of neighboring messages, in ascending order of position."""

    __slots__ = ("columns", "due_times", "earliest", "positions")

    def __init__(self, columns: list[array[int]]) -> None:
        self.columns = columns
        """The positions, the due times, and the columns that the owner of the schedule has added."""
        self.positions = columns[0]
        self.due_times = columns[1]
        self.earliest = (NEVER, 0)
        """The due time and position of the first message to become due. Outdated while the block is changed."""

    def copy(self, start: int = 0, stop: int = BLOCK_ROWS, width: int | None = None) -> Block:
        return Block([column[start:stop] for column in self.columns[:width]])


class Schedule:
    """Maps positions to due times (Unix ms), and finds the message that is due first.

    The rows are packed in arrays, at 16 bytes each. The heap has an item for each block instead of each message,
    so a million due times can be copied and ordered within a failover.

    Args:
        extra_columns: The ``array`` type codes of further integers in each row.
    """

    __slots__ = ("_changed", "_first_positions", "_heap", "_type_codes", "blocks", "size")

    def __init__(self, extra_columns: str = "") -> None:
        self._type_codes = "QQ" + extra_columns
        self.blocks: list[Block] = []
        """The non-empty blocks, in ascending order of position."""
        self._first_positions: list[int] = []
        self._changed: set[Block] = set()
        self._heap: list[tuple[int, int]] = []
        """Contains ``Block.earliest`` of each block that is not in ``_changed``, and outdated items."""
        self.size = 0

    def memory_bytes(self) -> int:
        row_bytes = sum([array(code).itemsize for code in self._type_codes])
        return self.size * row_bytes + len(self.blocks) * BLOCK_OVERHEAD_BYTES

    def _find_block(self, position: int) -> int:
        """Return the index of the block that has ``position`` or would get it. There must be a block."""
        return bisect_right(self._first_positions, position, 1) - 1

    def _insert_block(self, index: int, block: Block) -> None:
        self.blocks.insert(index, block)
        self._first_positions.insert(index, block.positions[0])
        self._changed.add(block)

    def _delete_block(self, index: int) -> None:
        self._changed.discard(self.blocks.pop(index))
        del self._first_positions[index]

    def get_row(self, position: int) -> list[int] | None:
        """Return the position, the due time and the extra columns of a message, or None if it has no row."""
        if not self.size:
            return None
        block = self.blocks[self._find_block(position)]
        offset = bisect_left(block.positions, position)
        if offset == len(block.positions) or block.positions[offset] != position:
            return None
        return [column[offset] for column in block.columns]

    def get_due_time(self, position: int) -> int | None:
        row = self.get_row(position)
        return None if row is None else row[1]

    def add(self, position: int, due: int, extra: Sequence[int] = ()) -> None:
        """Add or replace the row of a message."""
        row = (position, due, *extra)
        index = self._find_block(position) if self.size else -1
        if index < 0 or self._starts_new_block(position):
            columns = [array(code, (value,)) for code, value in zip(self._type_codes, row, strict=True)]
            self._insert_block(index + 1, Block(columns))
            self.size += 1
            return
        block = self.blocks[index]
        self._changed.add(block)
        offset = bisect_left(block.positions, position)
        if offset < len(block.positions) and block.positions[offset] == position:
            for column, value in zip(block.columns, row, strict=True):
                column[offset] = value
            return
        for column, value in zip(block.columns, row, strict=True):
            column.insert(offset, value)
        self._first_positions[index] = block.positions[0]
        self.size += 1
        if len(block.positions) > BLOCK_ROWS:
            self._delete_block(index)
            self._insert_block(index, block.copy(0, BLOCK_ROWS // 2))
            self._insert_block(index + 1, block.copy(BLOCK_ROWS // 2, BLOCK_ROWS + 1))

    def _starts_new_block(self, position: int) -> bool:
        """Return whether ``position`` follows a full last block. Splits would leave all blocks half empty."""
        positions = self.blocks[-1].positions
        return len(positions) == BLOCK_ROWS and position > positions[-1]

    def remove(self, first: int, end: int) -> Block | None:
        """Remove the rows of the positions [first, end). Return them, or None if there are none."""
        if not self.size:
            return None
        removed: Block | None = None
        start = index = self._find_block(first)
        while index < len(self.blocks) and self._first_positions[index] < end:
            block = self.blocks[index]
            low = bisect_left(block.positions, first)
            high = bisect_left(block.positions, end)
            if low < high:
                part = block.copy(low, high)
                removed = part if removed is None else _append_rows(removed, part)
                for column in block.columns:
                    del column[low:high]
                self.size -= high - low
                self._changed.add(block)
            if block.positions:
                self._first_positions[index] = block.positions[0]
                index += 1
            else:
                self._delete_block(index)
        if removed is not None:
            self._merge_with_next(start)
            self._merge_with_next(start - 1)
        return removed

    def _merge_with_next(self, index: int) -> None:
        """Merge two small blocks, so that the memory stays proportional to the number of rows."""
        if 0 <= index < len(self.blocks) - 1:
            block = self.blocks[index]
            following = self.blocks[index + 1]
            if len(block.positions) + len(following.positions) <= BLOCK_ROWS:
                self._changed.add(_append_rows(block, following))
                self._delete_block(index + 1)

    def find_rows(self, first: int, end: int = NEVER) -> Block | None:
        """Return a copy of the first rows of the positions [first, end), at most a block, or None."""
        index = self._find_block(first) if self.size else 0
        for block in self.blocks[index : index + 2]:
            low = bisect_left(block.positions, first)
            high = bisect_left(block.positions, end)
            if low < high:
                return block.copy(low, high)
        return None

    def iterate(self, first: int = 0, end: int = NEVER) -> Iterator[Block]:
        """Yield copies of the rows of the positions [first, end). The schedule may change between the steps."""
        while (rows := self.find_rows(first, end)) is not None:
            first = rows.positions[-1] + 1
            yield rows

    def _find_earliest(self) -> tuple[int, int] | None:
        heap = self._heap
        while self._changed:
            block = self._changed.pop()
            due = min(block.due_times)
            block.earliest = (due, block.positions[block.due_times.index(due)])
            heappush(heap, block.earliest)
        if len(heap) > 2 * len(self.blocks) + _MIN_HEAP_ITEMS:
            heap[:] = [block.earliest for block in self.blocks]
            heapify(heap)
        while heap and (not self.size or self.blocks[self._find_block(heap[0][1])].earliest != heap[0]):
            heappop(heap)
        return heap[0] if heap else None

    def find_next_due(self) -> int:
        """Return the earliest due time, or ``NEVER``."""
        earliest = self._find_earliest()
        return NEVER if earliest is None else earliest[0]

    def pop_due(self, now: int) -> int | None:
        """Remove the message that is due first and return its position, or None if none is due at ``now``."""
        earliest = self._find_earliest()
        if earliest is None or earliest[0] > now:
            return None
        position = earliest[1]
        self.remove(position, position + 1)
        return position

    def take_due(self, now: int, limit: int) -> list[int]:
        """Remove about ``limit`` of the messages that are due at ``now``, and return them in order of position.

        This takes whole blocks, so it is much faster than ``pop_due`` for messages that are due together.
        """
        taken: list[int] = []
        while len(taken) < limit and (earliest := self._find_earliest()) is not None and earliest[0] <= now:
            block = self.blocks[self._find_block(earliest[1])]
            positions = list(compress(block.positions, map(now.__ge__, block.due_times)))
            for first, end in to_runs(positions):
                self.remove(first, end)
            taken += positions
        return sorted(taken)

    def copy_due_times(self) -> Schedule:
        """Return a copy without the extra columns."""
        copy = Schedule()
        for block in self.blocks:
            copy._insert_block(len(copy.blocks), block.copy(width=2))
        copy.size = self.size
        return copy

    def dump(self) -> list[bytes]:
        """Serialize each column. The result does not depend on how the rows are divided into blocks."""
        return [
            b"".join([block.columns[number] for block in self.blocks])
            for number in range(len(self._type_codes))
        ]

    @classmethod
    def load(cls, extra_columns: str, data: Sequence[bytes]) -> Schedule:
        """Deserialize the output of ``dump``."""
        schedule = cls(extra_columns)
        rows = Block([array(code, column) for code, column in zip(schedule._type_codes, data, strict=True)])
        schedule.size = len(rows.positions)
        for start in range(0, schedule.size, BLOCK_ROWS):
            schedule._insert_block(len(schedule.blocks), rows.copy(start, start + BLOCK_ROWS))
        return schedule


def _append_rows(block: Block, rows: Block) -> Block:
    for column, values in zip(block.columns, rows.columns, strict=True):
        column.extend(values)
    return block
