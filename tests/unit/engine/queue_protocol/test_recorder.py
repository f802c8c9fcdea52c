"""The journal recorder: events are coalesced, bounded, written once per second and survive failover."""

from __future__ import annotations

from brokers.embedded.engine.core.queue import entries
from brokers.embedded.engine.core.queue.entries import SettleOutcome
from brokers.embedded.engine.core.queue.journal import (
    MAX_RECORDS,
    UNKNOWN,
    Journal,
    JournalRecord,
    MessageEvent,
    decode_journal,
)
from brokers.embedded.engine.core.queue.state import QueueState
from brokers.embedded.engine.core.queue_protocol.recorder import (
    FULL_JOURNAL_INTERVAL_MS,
    JOURNAL_INTERVAL_MS,
    PIGGYBACK_INTERVAL_MS,
    Coalescer,
    ConsumerIdentity,
    Recorder,
    UnjournaledEvents,
    decode_identity,
    encode_identity,
)

CONSUMER_1 = (1, b"one")
CONSUMER_2 = (2, b"two")


def state_with_messages(count: int) -> QueueState:
    state = QueueState()
    parts = [b"\0\0", b"\0\0\0\0", b"", b"x"] * count
    ends = [7 * (n + 1) for n in range(count)]
    state.apply(1, entries.encode_publish(0, entries.encode_batch(1, 1, ends, parts)))
    return state


def take_journal(recorder: Recorder, now: int) -> Journal:
    payload = recorder.take(now)
    assert payload is not None
    return decode_journal(payload)


def test_contiguous_ranges_are_coalesced_into_one_note() -> None:
    coalescer = Coalescer()
    for position in range(0, 5000, 10):
        coalescer.add((MessageEvent.DELIVERED, CONSUMER_1), position, position + 10, 1000)
        coalescer.add((MessageEvent.ACKED, CONSUMER_1), position, position + 10, 1050)
    journal = coalescer.journal(1100, 7)
    assert journal == Journal(
        stamp=1100,
        previous=7,
        low=0,
        high=5000,
        missed=0,
        receivers=(CONSUMER_1,),
        records=[
            JournalRecord(MessageEvent.DELIVERED, 0, 100, 0, 5000, 1),
            JournalRecord(MessageEvent.ACKED, 0, 50, 0, 5000, 1),
        ],
    )


def test_round_robin_deliveries_are_coalesced_with_a_stride() -> None:
    coalescer = Coalescer()
    for position in range(300):
        coalescer.add(
            (MessageEvent.DELIVERED, (CONSUMER_1, CONSUMER_2, (3, b""))[position % 3]),
            position,
            position + 1,
            1000,
        )
    assert [tuple(record[3:]) for record in coalescer.journal(1000, 0).records] == [
        (n, 100, 3) for n in range(3)
    ]


def test_note_spans_at_most_100_ms() -> None:
    coalescer = Coalescer()
    for time_ms in (1000, 1099, 1100, 1350):
        coalescer.add((MessageEvent.DELIVERED, CONSUMER_1), time_ms, time_ms + 1, time_ms)
        coalescer.add((MessageEvent.DELIVERED, CONSUMER_2), time_ms // 100, time_ms // 100 + 1, time_ms)
    timings = [(record.receiver, record.age_ms) for record in coalescer.journal(1400, 0).records]
    assert len([m for m in timings if m[0] == 1]) == 4  # a repeated position does not extend a range
    assert len([m for m in timings if m[0] == 0]) == 4


def test_events_over_the_note_limit_are_counted_as_missed() -> None:
    coalescer = Coalescer()
    for n in range(MAX_RECORDS + 50):
        coalescer.add((MessageEvent.ACKED, CONSUMER_1), 1000 * n * n, 1000 * n * n + 2, 1000)
    journal = coalescer.journal(1000, 0)
    assert len(journal.records) == MAX_RECORDS
    assert journal.missed == 100
    assert journal.high == 1000 * (MAX_RECORDS + 49) ** 2 + 2


def test_journal_is_written_once_per_second_and_never_empty() -> None:
    recorder = Recorder(QueueState(), UnjournaledEvents())
    assert recorder.take(0) is None
    assert recorder.due is None
    recorder.record_run(MessageEvent.DELIVERED, CONSUMER_1, 0, 3)
    assert recorder.take(5000) is None
    recorder.record_run(MessageEvent.DELIVERED, CONSUMER_1, 3, 4)
    assert recorder.take(5050) is None
    assert recorder.due == 5000 + JOURNAL_INTERVAL_MS
    journal = take_journal(recorder, 5000 + JOURNAL_INTERVAL_MS)
    assert journal.records == [JournalRecord(MessageEvent.DELIVERED, 0, JOURNAL_INTERVAL_MS, 0, 4, 1)]
    recorder.record_run(MessageEvent.ACKED, CONSUMER_1, 0, 4)
    assert recorder.take(9000) is None  # the previous journal is still in flight
    assert [len(pending_journal.records) for pending_journal in recorder.pending(9000)] == [1, 1]
    assert recorder.due is None
    recorder.applied()
    assert take_journal(recorder, 9000 + JOURNAL_INTERVAL_MS).records[0].event is MessageEvent.ACKED
    recorder.applied()
    assert recorder.take(20_000) is None
    assert recorder.pending(20_000) == []


def test_journal_is_piggybacked_on_other_entries_before_it_is_due() -> None:
    recorder = Recorder(QueueState(), UnjournaledEvents())
    recorder.record_run(MessageEvent.DELIVERED, CONSUMER_1, 0, 1)
    assert recorder.take(5000) is None
    assert recorder.take(5001, piggyback=True) is not None
    recorder.applied()
    recorder.record_run(MessageEvent.DELIVERED, CONSUMER_1, 1, 2)
    assert recorder.take(5000 + PIGGYBACK_INTERVAL_MS, piggyback=True) is None
    assert recorder.take(5001 + PIGGYBACK_INTERVAL_MS, piggyback=True) is not None
    recorder.applied()
    assert recorder.take(5002 + 9 * JOURNAL_INTERVAL_MS, piggyback=True) is None, (
        "no journal is expected without new events"
    )


def test_full_journal_is_written_early_but_rate_limited() -> None:
    recorder = Recorder(QueueState(), UnjournaledEvents())
    fill = [(1000 * n * n, 1000 * n * n + 1) for n in range(MAX_RECORDS)]
    recorder.record(MessageEvent.ACKED, CONSUMER_1, fill)
    assert len(take_journal(recorder, 5000).records) == MAX_RECORDS
    recorder.applied()
    recorder.record(MessageEvent.ACKED, CONSUMER_1, fill)
    assert recorder.take(5010) is None
    assert recorder.due == 5000 + FULL_JOURNAL_INTERVAL_MS
    assert len(take_journal(recorder, 5000 + FULL_JOURNAL_INTERVAL_MS).records) == MAX_RECORDS


def test_journal_is_written_when_the_clock_goes_backward() -> None:
    recorder = Recorder(QueueState(), UnjournaledEvents())
    recorder.record_run(MessageEvent.ACKED, CONSUMER_1, 0, 1)
    assert recorder.take(1_000_000) is None
    assert take_journal(recorder, 10).records[0].age_ms == 0


def test_new_leader_records_events_that_the_old_leader_did_not_write() -> None:
    state = state_with_messages(10)
    unjournaled = UnjournaledEvents()
    for index, payload in enumerate(
        (
            entries.encode_settle(SettleOutcome.ACK, [(0, 2), (4, 5)]),
            entries.encode_dead(SettleOutcome.EXPIRE, 5, [(5, 6)]),
            entries.encode_settle(SettleOutcome.EXPIRE, [(5, 6)]),
            entries.encode_return([(6, 7)], 0, 5),
        ),
        2,
    ):
        unjournaled.applied(state.apply(index, payload), state)
    recorder = Recorder(state, unjournaled)
    assert unjournaled.coalescer.is_empty
    assert recorder.take(3000) is None
    journal = take_journal(recorder, 3000 + JOURNAL_INTERVAL_MS)
    assert [(record.event, record.first, record.size) for record in journal.records] == [
        (MessageEvent.ACKED, 0, 2),
        (MessageEvent.ACKED, 4, 1),
        (MessageEvent.EXPIRED, 5, 1),
        (MessageEvent.DEAD_LETTERED, 5, 1),
        (MessageEvent.DELIVERY_LIMIT, 6, 1),
    ]
    assert all(record.is_time_unknown and record.receiver == UNKNOWN for record in journal.records)
    unjournaled.applied(state.apply(6, entries.encode_settle(SettleOutcome.DROP, [(7, 8)])), state)
    assert not unjournaled.coalescer.is_empty
    unjournaled.on_journal_applied()
    assert unjournaled.coalescer.is_empty


def test_nothing_is_recorded_when_journaling_is_disabled() -> None:
    recorder = Recorder(QueueState(), None)
    recorder.record_run(MessageEvent.ACKED, CONSUMER_1, 0, 1)
    recorder.record(MessageEvent.ACKED, CONSUMER_1, [(0, 1)])
    assert recorder.pending(10_000) == []


def test_consumer_identity_round_trips_and_is_truncated() -> None:
    receiver = ConsumerIdentity("tag", "name", "127.0.0.1:1", "guest", auto_ack=True, get=False)
    assert decode_identity(encode_identity(receiver)) == receiver
    truncated = decode_identity(encode_identity(receiver._replace(connection="é" * 500)))
    assert truncated is not None
    assert truncated.connection == "é" * 60
    assert decode_identity(b"") is None
