"""The log entries with which a standby's queue follows its *source*, the same queue on the primary.

The two logs have different indexes, but the queues have the same positions. A publish entry of the source is
appended unchanged. The other entries are wrapped in a ``REPLICATED`` entry, because applying them there also
advances the cursor, and defers settlements. Each site compacts its own log, and journals refer to indexes, so those
entries are omitted.

A source whose log is incomplete is copied instead: its unsettled messages as publish entries, ``GAP`` entries for
the positions between them, and a ``BASE`` entry with the rest of its state.
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from dataclasses import dataclass, field
from struct import Struct
from typing import Final, NamedTuple

from brokers.embedded.engine.core.queue import entries
from brokers.embedded.engine.core.queue.entries import Run
from brokers.embedded.engine.core.queue.intervals import IntervalSet
from brokers.embedded.engine.core.raft.records import KIND_DATA, Entry

TERM_START: Final = b""
"""The payload that stands for a leader's first entry within a ``REPLICATED`` entry."""
MAX_DEFERRED_BATCHES: Final = 8
"""Maximum number of batches of deferred settlements. Further ones are merged into the last batch."""

_CURSOR: Final = Struct(">BQQQI")
_BOUNDS: Final = Struct(">QQ")
_LENGTH: Final = Struct(">I")
_GAP: Final = Struct(">BQ")
_PROMOTE: Final = Struct(">BQ??")


class Cursor(NamedTuple):
    """The last entry of the source's Raft ``group`` that a queue has applied, and the log's checksum there."""

    group: int
    index: int  # type: ignore[assignment]  # Raft's term; it shadows the unused tuple.index
    term: int
    checksum: int

    def after(self, entry: Entry) -> Cursor:
        return Cursor(self.group, entry.index, entry.term, entries.extend_checksum(self.checksum, entry))

    def after_publish(self, payload: bytes) -> Cursor:
        return self.after(Entry(self.group, self.index + 1, self.term, KIND_DATA, payload))


COPYING: Final = Cursor(0, 0, 0, 0)
"""The ``Cursor`` value of a standby's queue while its base snapshot is being copied. Its group is unused."""


class Promotion(NamedTuple):
    """The log index and checksum at which a queue was promoted in ``epoch``, and its ``QueueState.digest`` there.

    A queue of the other site with the same digest can follow the log from there, without a base snapshot.
    A former primary's queue has an empty digest, because both sites have changed their copies independently.
    """

    index: int  # type: ignore[assignment]  # Raft's term; it shadows the unused tuple.index
    checksum: int
    digest: str
    epoch: int


@dataclass(slots=True)
class DeferredSettlements:
    """Messages that the source has settled in its entries up to ``index``. ``body_bytes`` is -1 if unknown."""

    index: int
    body_bytes: int = 0
    positions: IntervalSet = field(default_factory=IntervalSet)


class Replicated(NamedTuple):
    """A ``REPLICATED`` entry: the ``payloads`` of the source's entries up to ``cursor``.

    Their settlements wait until an entry's ``release_through`` reaches the source's index ``defer_until``.
    """

    cursor: Cursor
    payloads: Sequence[bytes] = ()
    defer_until: int = 0
    release_through: int = 0

    def encode(self) -> bytes:
        head = _CURSOR.pack(entries.REPLICATED, *self.cursor) + _BOUNDS.pack(
            self.defer_until, self.release_through
        )
        return b"".join((head, *(_LENGTH.pack(len(payload)) + payload for payload in self.payloads)))

    @classmethod
    def decode(cls, entry: bytes) -> Replicated:
        payloads = []
        offset = _CURSOR.size + _BOUNDS.size
        while offset < len(entry):
            start = offset + _LENGTH.size
            offset = start + _LENGTH.unpack_from(entry, offset)[0]
            payloads.append(entry[start:offset])
        return cls(decode_cursor(entry), payloads, *_BOUNDS.unpack_from(entry, _CURSOR.size))


def defer(batches: list[DeferredSettlements], index: int, runs: Iterable[Run], body_bytes: int) -> None:
    """Add to ``batches`` a settlement that is deferred until the primary's log ``index`` is released."""
    if not batches or (batches[-1].index != index and len(batches) < MAX_DEFERRED_BATCHES):
        batches.append(DeferredSettlements(index))
    batch = batches[-1]
    batch.index = max(batch.index, index)
    batch.body_bytes = -1 if min(batch.body_bytes, body_bytes) < 0 else batch.body_bytes + body_bytes
    for run in runs:
        batch.positions.add(*run)


def encode_gap(end: int) -> bytes:
    """Encode an entry that skips the positions up to ``end``, whose messages the source has settled."""
    return _GAP.pack(entries.GAP, end)


def decode_gap(entry: bytes) -> int:
    end: int = _GAP.unpack(entry)[1]
    return end


def encode_base(cursor: Cursor, state: bytes) -> bytes:
    """Encode an entry that completes a base snapshot with the source's ``QueueState.dump`` at ``cursor``."""
    return _CURSOR.pack(entries.BASE, *cursor) + state


def decode_base(entry: bytes) -> tuple[Cursor, bytes]:
    return decode_cursor(entry), entry[_CURSOR.size :]


def decode_cursor(entry: bytes) -> Cursor:
    return Cursor(*_CURSOR.unpack_from(entry)[1:])


def encode_promote(epoch: int, *, is_forced: bool, is_rolled_back: bool = False) -> bytes:
    """Encode an entry that detaches a queue from its source. Deferred settlements are dropped.

    A queue that ``is_rolled_back`` has no dead letter exchange any more, so its dying messages become ready again.
    """
    return _PROMOTE.pack(entries.PROMOTE, epoch, is_forced, is_rolled_back)


def decode_promote(entry: bytes) -> tuple[int, bool, bool]:
    """Return the arguments of ``encode_promote``."""
    return _PROMOTE.unpack(entry)[1:]
