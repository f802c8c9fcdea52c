"""Due times by message position. Retries, delayed exchanges and scheduled messages all use this one table."""

from __future__ import annotations

from array import array
from bisect import bisect_left, bisect_right
from collections.abc import Iterator, Mapping, Sequence
from heapq import heapify, heappop, heappush
from itertools import compress
from typing import Final

from brokers.embedded.engine.core.queue.intervals import to_runs

NEVER: Final = 1 << 62
BLOCK_ROWS = 256
"""Maximum number of messages in a block. Releasing a message searches one block."""
BLOCK_OVERHEAD_BYTES: Final = 700
BLOCK_SPAN: Final = 1 << 32
"""A block covers positions from one multiple of this to the next, so that each takes four bytes."""
_MIN_HEAP_ITEMS: Final = 64


class Rows:
    """A copy of some rows of a ``Schedule``, in ascending order of position."""

    __slots__ = ("columns", "due_times", "positions")

    def __init__(self, columns: list[array[int]]) -> None:
        self.columns = columns
        """The positions, the due times, and the columns that the owner of the schedule has added."""
        self.positions = columns[0]
        self.due_times = columns[1]

    def extend(self, rows: Rows) -> None:
        for column, values in zip(self.columns, rows.columns, strict=True):
            column.extend(values)


class _Block:
    """The rows of neighboring messages. Their positions are stored as offsets from ``base``."""

    __slots__ = ("base", "columns", "due_times", "earliest", "offsets")

    def __init__(self, base: int, columns: list[array[int]]) -> None:
        self.base = base
        self.columns = columns
        self.offsets = columns[0]
        self.due_times = columns[1]
        self.earliest = (NEVER, 0)
        """The due time and position of the first message to become due. Outdated while the block is changed."""

    def find(self, position: int) -> int:
        """Return the number of rows before ``position``."""
        return bisect_left(self.offsets, position - self.base)

    def has(self, index: int, position: int) -> bool:
        return index < len(self.offsets) and self.base + self.offsets[index] == position

    def copy(self, start: int, stop: int, width: int | None = None) -> _Block:
        return _Block(self.base, [column[start:stop] for column in self.columns[:width]])

    def read(self, start: int, stop: int) -> Rows:
        positions = array("Q", [self.base + offset for offset in self.offsets[start:stop]])
        return Rows([positions, *[column[start:stop] for column in self.columns[1:]]])


class Schedule:
    """Maps positions to due times (Unix ms), and finds the message that is due first.

    The rows are packed in arrays, at 12 bytes each. The heap has an item for each block instead of each message,
    so a million due times can be copied and ordered within a failover.

    Args:
        extra_columns: The ``array`` type codes of further integers in each row.
    """

    __slots__ = ("_blocks", "_changed", "_first_positions", "_heap", "_type_codes", "size")

    def __init__(self, extra_columns: str = "") -> None:
        self._type_codes = "IQ" + extra_columns
        self._blocks: list[_Block] = []
        """The non-empty blocks, in ascending order of position."""
        self._first_positions: list[int] = []
        self._changed: set[_Block] = set()
        self._heap: list[tuple[int, int]] = []
        """Contains ``earliest`` of each block that is not in ``_changed``, and outdated items."""
        self.size = 0

    def memory_bytes(self) -> int:
        row_bytes = sum([array(code).itemsize for code in self._type_codes])
        return self.size * row_bytes + len(self._blocks) * BLOCK_OVERHEAD_BYTES

    def _find_block(self, position: int) -> int:
        """Return the index of the last block that starts at or before ``position``, or 0."""
        return max(0, bisect_right(self._first_positions, position) - 1)

    def _insert_block(self, index: int, block: _Block) -> None:
        self._blocks.insert(index, block)
        self._first_positions.insert(index, block.base + block.offsets[0])
        self._changed.add(block)

    def _delete_block(self, index: int) -> None:
        self._changed.discard(self._blocks.pop(index))
        del self._first_positions[index]

    def get_row(self, position: int) -> list[int] | None:
        """Return the position, the due time and the extra columns of a message, or None if it has no row."""
        if not self.size:
            return None
        block = self._blocks[self._find_block(position)]
        index = block.find(position)
        if not block.has(index, position):
            return None
        return [position, *[column[index] for column in block.columns[1:]]]

    def get_due_time(self, position: int) -> int | None:
        row = self.get_row(position)
        return None if row is None else row[1]

    def add(self, position: int, due: int, extra: Sequence[int] = ()) -> None:
        """Add or replace the row of a message."""
        offset = position % BLOCK_SPAN
        row = (offset, due, *extra)
        next_block = bisect_right(self._first_positions, position)
        if next_block and self._blocks[next_block - 1].base == position - offset:
            block = self._blocks[next_block - 1]
            index = block.find(position)
            self._changed.add(block)
            if block.has(index, position):
                for column, value in zip(block.columns, row, strict=True):
                    column[index] = value
                return
            # A split at the end would leave every block half empty.
            if index < BLOCK_ROWS:
                for column, value in zip(block.columns, row, strict=True):
                    column.insert(index, value)
                self.size += 1
                self._split_if_full(next_block - 1)
                return
        columns = [array(code, (value,)) for code, value in zip(self._type_codes, row, strict=True)]
        self._insert_block(next_block, _Block(position - offset, columns))
        self.size += 1
        self._merge_with_next(next_block)

    def _split_if_full(self, index: int) -> None:
        block = self._blocks[index]
        if len(block.offsets) > BLOCK_ROWS:
            self._delete_block(index)
            self._insert_block(index, block.copy(0, BLOCK_ROWS // 2))
            self._insert_block(index + 1, block.copy(BLOCK_ROWS // 2, BLOCK_ROWS + 1))

    def remove(self, first: int, end: int) -> Rows | None:
        """Remove the rows of the positions [first, end). Return them, or None if there are none."""
        removed: Rows | None = None
        start = index = self._find_block(first)
        while index < len(self._blocks) and self._first_positions[index] < end:
            block = self._blocks[index]
            low = block.find(first)
            high = block.find(end)
            if low < high:
                if removed is None:
                    removed = block.read(low, high)
                else:
                    removed.extend(block.read(low, high))
                for column in block.columns:
                    del column[low:high]
                self.size -= high - low
                self._changed.add(block)
            if block.offsets:
                self._first_positions[index] = block.base + block.offsets[0]
                index += 1
            else:
                self._delete_block(index)
        if removed is not None:
            self._merge_with_next(start)
            self._merge_with_next(start - 1)
        return removed

    def _merge_with_next(self, index: int) -> None:
        """Merge two small blocks, so that the memory stays proportional to the number of rows."""
        if 0 <= index < len(self._blocks) - 1:
            block = self._blocks[index]
            following = self._blocks[index + 1]
            if block.base == following.base and len(block.offsets) + len(following.offsets) <= BLOCK_ROWS:
                for column, values in zip(block.columns, following.columns, strict=True):
                    column.extend(values)
                self._changed.add(block)
                self._delete_block(index + 1)

    def find_rows(self, first: int, end: int = NEVER, limit: int = BLOCK_ROWS) -> Rows | None:
        """Return at most ``limit`` of the first rows of the positions [first, end), or None if there are none."""
        index = self._find_block(first)
        for block in self._blocks[index : index + 2]:
            low = block.find(first)
            high = min(block.find(end), low + limit)
            if low < high:
                return block.read(low, high)
        return None

    def iterate(self, first: int = 0, end: int = NEVER) -> Iterator[Rows]:
        """Yield the rows of the positions [first, end) in small parts. The schedule may change between them."""
        while (rows := self.find_rows(first, end)) is not None:
            first = rows.positions[-1] + 1
            yield rows

    def _find_earliest(self) -> tuple[int, int] | None:
        heap = self._heap
        while self._changed:
            block = self._changed.pop()
            due = min(block.due_times)
            block.earliest = (due, block.base + block.offsets[block.due_times.index(due)])
            heappush(heap, block.earliest)
        if len(heap) > 2 * len(self._blocks) + _MIN_HEAP_ITEMS:
            heap[:] = [block.earliest for block in self._blocks]
            heapify(heap)
        while heap and (not self.size or self._blocks[self._find_block(heap[0][1])].earliest != heap[0]):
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
            block = self._blocks[self._find_block(earliest[1])]
            is_due = [due <= now for due in block.due_times]
            positions = [block.base + offset for offset in compress(block.offsets, is_due)]
            for first, end in to_runs(positions):
                self.remove(first, end)
            taken += positions
        return sorted(taken)

    def copy_due_times(self) -> Schedule:
        """Return a copy without the extra columns."""
        copy = Schedule()
        for index, block in enumerate(self._blocks):
            copy._insert_block(index, block.copy(0, BLOCK_ROWS, width=2))
        copy.size = self.size
        return copy

    def dump(self) -> dict[int, list[bytes]]:
        """Serialize the columns of each ``BLOCK_SPAN``. The result does not depend on the blocks' sizes."""
        spans: dict[int, list[_Block]] = {}
        for block in self._blocks:
            spans.setdefault(block.base, []).append(block)
        numbers = range(len(self._type_codes))
        return {
            base: [b"".join([block.columns[number] for block in blocks]) for number in numbers]
            for base, blocks in spans.items()
        }

    @classmethod
    def load(cls, extra_columns: str, spans: Mapping[int, Sequence[bytes]]) -> Schedule:
        """Deserialize the output of ``dump``."""
        schedule = cls(extra_columns)
        for base, columns in spans.items():
            span = _Block(
                base, [array(code, data) for code, data in zip(schedule._type_codes, columns, strict=True)]
            )
            schedule.size += len(span.offsets)
            for start in range(0, len(span.offsets), BLOCK_ROWS):
                schedule._insert_block(len(schedule._blocks), span.copy(start, start + BLOCK_ROWS))
        return schedule
