"""Journal encoding, the journal index, and the independence of queue state from journals."""

from __future__ import annotations

import json

import pytest
from hypothesis import given
from hypothesis import strategies as st

from brokers.embedded.engine.core.queue import entries
from brokers.embedded.engine.core.queue.entries import SettleOutcome
from brokers.embedded.engine.core.queue.journal import (
    MAX_RANGES,
    UNKNOWN,
    Journal,
    JournalApplied,
    JournalIndex,
    JournalRange,
    JournalRecord,
    MessageEvent,
    decode_journal,
    encode_journal,
    journal_run,
)
from brokers.embedded.engine.core.queue.state import QueueState

U16, U32, U64 = (st.integers(0, (1 << bits) - 1) for bits in (16, 32, 64))
NOTES = st.builds(JournalRecord, st.sampled_from(MessageEvent), U16, U16, U64, U32, U32)
JOURNALS = st.builds(
    Journal, U64, U64, U64, U64, U64, st.lists(st.tuples(U16, st.binary(max_size=500))), st.lists(NOTES)
)
SAMPLE_JOURNAL = Journal(
    1000, 0, 3, 9, 0, [(2, b"who")], [JournalRecord(MessageEvent.DELIVERED, 0, 40, 3, 6, 1)]
)


@pytest.mark.slow
@given(JOURNALS)
def test_journal_round_trip(journal: Journal) -> None:
    payload = encode_journal(journal)
    assert payload[0] == entries.JOURNAL
    assert decode_journal(payload) == journal
    assert journal_run(payload) == (journal.low, journal.high)


def test_truncated_or_invalid_journal_is_rejected() -> None:
    payload = encode_journal(SAMPLE_JOURNAL)
    for size in (1, 20, len(payload) - 1):
        with pytest.raises(ValueError, match="journal"):
            decode_journal(payload[:size])
    with pytest.raises(ValueError, match="is not a journal entry"):
        decode_journal(entries.encode_settle(SettleOutcome.ACK, [(0, 1)] * 9))
    with pytest.raises(ValueError, match="99"):
        decode_journal(payload[:-21] + bytes([99]) + payload[-20:])


@given(st.integers(0, 60), st.integers(0, 60), st.integers(0, 60), st.integers(1, 20), st.integers(1, 7))
def test_note_yields_only_its_positions_within_range(
    low: int, first: int, size: int, count: int, stride: int
) -> None:
    note = JournalRecord(MessageEvent.ACKED, UNKNOWN, 0, low, count, stride)
    positions = [low + n * stride for n in range(count)]
    assert list(note.positions_in(first, first + size)) == [p for p in positions if first <= p < first + size]


def test_journal_index_finds_merges_and_prunes_ranges() -> None:
    index = JournalIndex()
    for n in range(10):
        index.add(10 + 3 * n, n, n + 2)
    assert index.find_ranges(4, 5) == [JournalRange(19, 19, 3, 5), JournalRange(22, 22, 4, 6)]
    index.trim_below(20)
    assert index.find_ranges(0, 5) == [JournalRange(22, 22, 4, 6)]
    assert list(JournalIndex(index.to_ints())) == list(index)
    assert JournalIndex(index.to_ints()).last == index.last == 37
    assert len(JournalIndex([])) == 0
    assert JournalIndex([]).last == 0

    for n in range(10, 2 * MAX_RANGES):
        index.add(10 + 3 * n, n, n + 2)
    assert len(index) <= MAX_RANGES
    assert index.last == 10 + 3 * (2 * MAX_RANGES - 1)
    for position in (10, 500, 2 * MAX_RANGES - 1):
        assert any(s.first <= 10 + 3 * position <= s.last for s in index.find_ranges(position, position + 1))


def test_journal_does_not_change_queue_state() -> None:
    batch = entries.encode_batch(1, 1, [7], [b"\0\0", b"\0\0\0\0", b"", b"x"])
    with_journal = QueueState()
    without = QueueState()
    for state in (with_journal, without):
        state.apply(1, entries.encode_publish(5, batch))
    assert with_journal.apply(2, encode_journal(SAMPLE_JOURNAL)) == JournalApplied((3, 9))
    for state in (with_journal, without):
        state.apply(3, entries.encode_watermark(4))
    assert list(with_journal.journals) == [JournalRange(2, 2, 3, 9)]
    copy = QueueState.load(with_journal.dump())
    assert list(copy.journals) == list(with_journal.journals)
    assert copy.dump() == with_journal.dump()
    # A journal must not prevent log truncation.
    for state in (with_journal, without):
        state.apply(4, entries.encode_settle(SettleOutcome.ACK, [(0, 1)]))
    assert with_journal.keep_from() == without.keep_from() == 5
    assert len(with_journal.journals) == 0
    with_journal.journals = without.journals
    with_journal.log = without.log
    assert with_journal.dump() == without.dump()


@pytest.mark.parametrize("version", [3, 5])
def test_snapshot_of_another_version_is_rejected(version: int) -> None:
    unknown = json.dumps({"version": version}).encode()
    with pytest.raises(ValueError, match=f"version {version}; this release supports version 4"):
        QueueState.load(len(unknown).to_bytes(4, "big") + unknown)
