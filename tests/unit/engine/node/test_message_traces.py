"""Building message traces from journals: the order of events and each message's final outcome."""

from __future__ import annotations

import pytest

from brokers.embedded.engine.control.message_outcomes import EVENT_NAMES, OUTCOMES, UNSETTLED_STATES
from brokers.embedded.engine.control.message_outcomes import UNKNOWN as NOT_NOTED
from brokers.embedded.engine.core.queue.journal import UNKNOWN, Journal, JournalRecord, MessageEvent
from brokers.embedded.engine.core.queue_protocol.recorder import ConsumerIdentity, encode_identity
from brokers.embedded.engine.management.message_traces import MessageTraces, TraceStep, trace_end

D = MessageEvent.DELIVERED
R = MessageEvent.REDELIVERED
B = MessageEvent.RETURNED
A = MessageEvent.ACKED


def journal(stamp: int, *events: tuple[MessageEvent, int], identity: bytes = b"") -> Journal:
    notes = [JournalRecord(event, 0, ago, 5, 1, 1) for event, ago in events]
    return Journal(stamp, 0, 5, 6, 0, [(1, identity)], notes)


def trace(*journals: Journal) -> list[MessageEvent]:
    traces = MessageTraces(range(10))
    for item in journals:
        traces.add(item)
    assert [step.at for step in traces.steps_of(5)] == sorted(step.at for step in traces.steps_of(5))
    assert traces.steps_of(4) == []
    return [step.event for step in traces.steps_of(5)]


@pytest.mark.parametrize(
    ("recorded", "expected"),
    [
        ([(A, 0), (D, 0)], [D, A]),
        ([(B, 10), (A, 10), (R, 10), (D, 10)], [D, B, R, A]),
        ([(B, 10), (B, 10), (B, 10), (R, 10), (R, 10), (D, 10)], [D, B, R, B, R, B]),
        ([(A, 300), (R, 500), (D, 900), (B, 700)], [D, B, R, A]),
        (
            [(MessageEvent.POSTPONED, 0), (MessageEvent.REJECTED, 0), (D, 0), (R, 0)],
            [D, MessageEvent.REJECTED, MessageEvent.POSTPONED, R],
        ),
        (
            [(MessageEvent.DEAD_LETTERED, 0), (MessageEvent.DELIVERY_LIMIT, 0), (B, 0), (D, 0)],
            [D, B, MessageEvent.DELIVERY_LIMIT, MessageEvent.DEAD_LETTERED],
        ),
    ],
)
def test_events_with_equal_times_are_ordered_causally(
    recorded: list[tuple[MessageEvent, int]], expected: list[MessageEvent]
) -> None:
    assert trace(journal(10_050, *recorded)) == expected


def test_return_precedes_redelivery_when_delivery_was_in_an_earlier_journal() -> None:
    assert trace(journal(1000, (D, 0)), journal(2050, (R, 0), (B, 0), (A, 0))) == [D, B, R, A]


def test_journals_are_ordered_by_log_position_regardless_of_timestamps() -> None:
    assert trace(journal(9000, (D, 0)), journal(5000, (A, 0))) == [D, A]


def test_missed_events_mark_only_overlapping_traces_as_incomplete() -> None:
    for low, high, complete in ((0, 10, False), (0, 3, True), (7, 9, True)):
        traces = MessageTraces(range(3, 7))
        traces.add(Journal(0, 0, low, high, 2, [], []))
        assert traces.complete is complete


def steps(*events: MessageEvent, identity: bytes = b"") -> list[TraceStep]:
    return [
        TraceStep(event, 100 * n, (1, identity) if event in (D, R) else None)
        for n, event in enumerate(events)
    ]


def test_final_outcome_is_derived_from_the_trace() -> None:
    assert trace_end(steps(D, A)).outcome == "acked"
    dead_lettered = trace_end(steps(D, MessageEvent.REJECTED, MessageEvent.DEAD_LETTERED))
    assert dead_lettered.outcome == "rejected"
    assert dead_lettered.disposition == "dead_lettered"
    assert dead_lettered.at == 200
    assert trace_end(steps(D, B)).outcome == NOT_NOTED
    assert trace_end([]).outcome == NOT_NOTED
    auto_ack_identity = encode_identity(ConsumerIdentity("t", "", "", "", auto_ack=True, get=False))
    assert trace_end(steps(D, B, R, identity=auto_ack_identity)).at == 200
    assert trace_end(steps(D, identity=auto_ack_identity)).outcome == "acked"
    assert set(OUTCOMES) - {*UNSETTLED_STATES, "unknown", "maxlen"} <= set(EVENT_NAMES.values())
    assert JournalRecord(A, UNKNOWN, UNKNOWN, 0, 1, 1).is_time_unknown
