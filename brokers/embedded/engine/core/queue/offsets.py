"""Maps positions to the stream offsets that clients see and store.

Both are equal until a queue may have lost the end of its history, as in a forced promotion. Positions are then used
again, but offsets *jump* to the Unix time in microseconds. No queue receives a message per microsecond, so that is
beyond every offset of the lost history. A reader that resumes at a lost offset continues after the jump.
"""

from __future__ import annotations

from bisect import bisect_right
from operator import itemgetter
from typing import Final

MAX_JUMPS: Final = 128
"""Maximum number of stored offset jumps. Before the oldest one, a message's offset equals its position."""
MIN_JUMP_OFFSET: Final = 1 << 48
"""The lowest offset after a jump. Ordinary publishing never reaches it."""
MAX_LOST_OFFSETS: Final = 1_000_000
"""An offset more than this far past the end may belong to a lost history, after a jump unknown here."""

Jumps = list[tuple[int, int]]
"""The gaps in a stream's offsets (*jumps*): the position and offset of the first message after each."""


def add_jump(jumps: Jumps, position: int, stamp: int) -> Jumps:
    """Return ``jumps`` plus a new offset gap before the message at ``position``. ``stamp`` is in Unix ms."""
    return [*jumps[1 - MAX_JUMPS :], (position, max(1000 * stamp, to_offset(jumps, position)))]


def to_offset(jumps: Jumps, position: int) -> int:
    count = bisect_right(jumps, position, key=itemgetter(0))
    return position - jumps[count - 1][0] + jumps[count - 1][1] if count else position


def to_position(jumps: Jumps, offset: int, end: int) -> int:
    """Return the position at which a reader resumes with ``offset``. ``end`` is the queue's next position."""
    count = bisect_right(jumps, offset, key=itemgetter(1))
    first, first_offset = jumps[count - 1] if count else (0, 0)
    position = first + offset - first_offset
    stop = jumps[count][0] if count < len(jumps) else end
    if position > stop + MAX_LOST_OFFSETS and offset >= MIN_JUMP_OFFSET:
        return 0  # That history may have diverged anywhere.
    if position > stop and offset >= MIN_JUMP_OFFSET and count in (0, len(jumps)):
        return first  # No jump explains this offset, so the queue was rolled back to an unknown position.
    return min(position, stop)  # RabbitMQ too treats an offset beyond the end as ``next``.
