"""The queue journal: log entries that record the deliveries and outcomes of messages, for message traces.

The leader buffers events and appends at most one journal entry per second. The journal does not affect the
queue's state and is read only to show history. It may therefore be deleted with its log segment, and a leader
crash loses the last second of events.
"""

from __future__ import annotations

from array import array
from bisect import bisect_left
from collections.abc import Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from enum import IntEnum
from struct import Struct, error
from typing import Final, NamedTuple

from brokers.embedded.engine.core.columns import drop_first, interleave
from brokers.embedded.engine.core.queue.entries import JOURNAL, Run, SettleOutcome

_head = Struct(">BQQQQQHI")
_node = Struct(">HH")
_record = Struct(">BHHQII")

UNKNOWN: Final = 0xFFFF
"""As ``receiver``: no consumer, or an unknown one.

As ``age_ms``: an unknown time before the journal's timestamp.
"""
MAX_RECEIVERS: Final = 512
"""Maximum number of consumers in one log entry of delivery history (journal entry)."""
MAX_RECORDS: Final = 4096
"""Maximum number of event records in one log entry of delivery history (journal entry)."""


class MessageEvent(IntEnum):
    """An event in a message's history."""

    DELIVERED = 0
    REDELIVERED = 1
    HELD = 2
    """The consumer reported to a new leader that it held the message."""
    ACKED = 3
    REJECTED = 4
    RETURNED = 5
    """Requeued by the consumer."""
    ABANDONED = 6
    """The consumer or its node disconnected without settling the message."""
    POSTPONED = 7
    """Scheduled for redelivery by a retry policy."""
    EXPIRED = 8
    DROPPED = 9
    """Dropped because the queue exceeded its max length."""
    PURGED = 10
    DELIVERY_LIMIT = 11
    """Requeued more often than the queue's delivery limit allows."""
    DEAD_LETTERED = 12
    """The dead letter was confirmed by its target queues, or was unroutable."""
    REPEATED = 13
    """Dropped as a duplicate."""
    REDRIVEN = 14
    """Redriven by an operator."""
    DISCARDED = 15
    """Discarded by an operator."""
    DEAD_LETTER_DROPPED = 16
    """Accompanies ``DEAD_LETTERED`` if no queue has stored the dead letter."""


DEAD_LETTER_DROPPED_FORMAT: Final = 19


EVENT_BY_OUTCOME: Final[Mapping[SettleOutcome, MessageEvent]] = {
    SettleOutcome.ACK: MessageEvent.ACKED,
    SettleOutcome.REJECT: MessageEvent.REJECTED,
    SettleOutcome.PURGE: MessageEvent.PURGED,
    SettleOutcome.EXPIRE: MessageEvent.EXPIRED,
    SettleOutcome.DROP: MessageEvent.DROPPED,
    SettleOutcome.LIMIT: MessageEvent.DELIVERY_LIMIT,
}

Receiver = tuple[int, bytes]
"""The consumer's node ID and its identity (see ``queue_protocol.recorder.encode_identity``)."""


class JournalRecord(NamedTuple):
    """A trace event, such as an ack, shared by ``size`` messages: every ``stride``-th from position ``first``.

    ``receiver`` indexes the journal's receiver table, or is ``UNKNOWN``. ``age_ms`` is relative to the
    journal's timestamp.
    """

    event: MessageEvent
    receiver: int
    age_ms: int
    first: int
    size: int
    stride: int

    @property
    def is_time_unknown(self) -> bool:
        """True if the event happened at an unknown time before the journal's timestamp."""
        return self.age_ms == UNKNOWN

    def positions_in(self, first: int, end: int) -> range:
        """Return the positions of the messages that this event applies to, within [first, end)."""
        low = self.first
        stride = self.stride
        skipped = max(0, -(-(first - low) // stride))
        count = min(self.size, max(0, -(-(end - low) // stride)))
        return range(low + skipped * stride, low + count * stride, stride)


@dataclass(frozen=True, slots=True)
class Journal:
    """A log entry that records deliveries and outcomes for message traces, created at ``stamp`` (Unix ms).

    ``previous`` is the log index of the preceding journal entry, or 0. ``missed`` counts the records that did
    not fit. The positions of all records, including missed ones, are within [low, high).
    """

    stamp: int
    previous: int
    low: int
    high: int
    missed: int
    receivers: Sequence[Receiver]
    records: Sequence[JournalRecord]

    def event_time(self, record: JournalRecord) -> int:
        """Return the latest possible time of the event in Unix milliseconds."""
        return self.stamp if record.is_time_unknown else self.stamp - record.age_ms


class JournalApplied(NamedTuple):
    """The result of applying a delivery journal entry about messages in the position range ``run``."""

    run: Run


def encode_journal(journal: Journal) -> bytes:
    parts = [
        _head.pack(
            JOURNAL,
            journal.stamp,
            journal.previous,
            journal.low,
            journal.high,
            journal.missed,
            len(journal.receivers),
            len(journal.records),
        )
    ]
    for node, identity in journal.receivers:
        parts += (_node.pack(node, len(identity)), identity)
    parts += [_record.pack(*record) for record in journal.records]
    return b"".join(parts)


def journal_run(payload: bytes) -> Run:
    """Return the message positions [low, high) that a delivery journal entry covers, from its header."""
    _, _, _, low, high, *_ = _head.unpack_from(payload)
    return low, high


def journal_link(payload: bytes) -> tuple[int, int, int]:
    """Return the log index of the preceding journal entry, and the result of ``journal_run``."""
    _, _, previous, low, high, *_ = _head.unpack_from(payload)
    return previous, low, high


def decode_journal(payload: bytes) -> Journal:
    """Decode a delivery journal entry. Raise ``ValueError`` if it is truncated or contains an unknown event."""
    try:
        kind, stamp, previous, low, high, missed, receivers, records = _head.unpack_from(payload)
        if kind != JOURNAL:
            raise ValueError(
                f"cannot decode a queue's Raft log entry of kind {kind}: it is not a journal entry (kind "
                f"{JOURNAL}, which records consumer activity)"
            )
        offset = _head.size
        table: list[Receiver] = []
        for _ in range(receivers):
            node, size = _node.unpack_from(payload, offset)
            offset += _node.size
            table.append((node, payload[offset : offset + size]))
            offset += size
        end = offset + records * _record.size
        if end != len(payload):
            raise ValueError(
                f"corrupt queue log entry: a journal with {records} records should end at byte {end}, but "
                f"ends at {len(payload)}"
            )
        return Journal(stamp, previous, low, high, missed, table, list(_decode_records(payload[offset:])))
    except error as cause:
        raise ValueError(
            f"cannot decode a queue's Raft log entry: malformed journal of {len(payload)} bytes: {cause}"
        ) from cause


def _decode_records(data: bytes) -> Iterator[JournalRecord]:
    for event, *rest in _record.iter_unpack(data):
        yield JournalRecord(MessageEvent(event), *rest)


MAX_RANGES: Final = 4096
"""The size limit of the delivery journal's index.

Beyond it, the shortest adjacent ranges are merged. Lookups still succeed but read more entries.
"""


class JournalRange(NamedTuple):
    """The delivery journal entries at log indexes ``first`` to ``last``, covering message positions [low, high)."""

    first: int
    last: int
    low: int
    high: int


class JournalIndex:
    """A bounded index from message positions to the journal entries in a queue's log.

    The journal records deliveries for message traces. The index is derived only from the log. Each journal entry
    links to its predecessor, so a range stores only its first and last index.
    """

    __slots__ = ("_firsts", "_highs", "_lasts", "_lows", "last")

    def __init__(self, ints: Iterable[int] = ()) -> None:
        values = array("Q", ints)
        self.last = values[0] if values else 0
        """Log index of the latest delivery journal entry, or 0 if there is none."""
        self._firsts = values[1::4]
        self._lasts = values[2::4]
        self._lows = values[3::4]
        self._highs = values[4::4]

    def __iter__(self) -> Iterator[JournalRange]:
        return map(JournalRange, self._firsts, self._lasts, self._lows, self._highs, strict=True)

    def __bool__(self) -> bool:
        return bool(self._firsts)

    def __len__(self) -> int:
        return len(self._firsts)

    def add(self, index: int, low: int, high: int) -> None:
        """Add the journal entry at log ``index``, which covers positions within [low, high)."""
        self.last = index
        self._firsts.append(index)
        self._lasts.append(index)
        self._lows.append(low)
        self._highs.append(high)
        if len(self._firsts) > MAX_RANGES:
            self._merge_shortest_ranges()

    def _merge_shortest_ranges(self) -> None:
        # Merging the oldest ones would make one range of most of a day, which every lookup would have to read.
        pairs = sorted([(self._lasts[at + 1] - self._firsts[at], at) for at in range(0, len(self) - 1, 2)])
        for at in sorted([at for _, at in pairs[: MAX_RANGES // 4]], reverse=True):
            del self._firsts[at + 1]
            del self._lasts[at]
            self._lows[at] = min(self._lows[at], self._lows.pop(at + 1))
            self._highs[at] = max(self._highs[at], self._highs.pop(at + 1))

    def find_ranges(self, first: int, end: int) -> list[JournalRange]:
        """Return the ranges of journal entries that may cover message positions [first, end), in log order."""
        return [
            JournalRange(self._firsts[at], self._lasts[at], low, high)
            for at, (low, high) in enumerate(zip(self._lows, self._highs, strict=True))
            if low < end and high > first
        ]

    def trim_below(self, index: int) -> None:
        """Forget the delivery journal entries below log ``index``, after the log was compacted."""
        drop_first(bisect_left(self._lasts, index), self._firsts, self._lasts, self._lows, self._highs)

    def to_ints(self) -> array[int]:
        """Serialize the index to integers that the constructor accepts."""
        return array("Q", [self.last]) + interleave(self._firsts, self._lasts, self._lows, self._highs)
