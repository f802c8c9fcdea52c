"""A standby's queue follows the log of its source."""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from typing import Any

import pytest
from hypothesis import given
from hypothesis import strategies as st

from brokers.embedded.engine.core.amqp.properties import BasicProperties, encode_header
from brokers.embedded.engine.core.queue import entries, source_entries
from brokers.embedded.engine.core.queue.deduplication import IN_QUEUE, OWN_WINDOW
from brokers.embedded.engine.core.queue.entries import DeduplicationKey, SettleOutcome
from brokers.embedded.engine.core.queue.gate_record import GateRecord, encode_gate
from brokers.embedded.engine.core.queue.source_entries import COPYING, Cursor, Replicated
from brokers.embedded.engine.core.queue.state import QueueState
from brokers.embedded.engine.core.queue.term_history import MAX_TERM_STARTS
from brokers.embedded.engine.core.raft.records import KIND_DATA, KIND_NOOP, Entry
from brokers.embedded.engine.core.standby.replication import replicate

GROUP = 7
START = Cursor(GROUP, 0, 0, 0)


class Queue:
    """A queue's state and log, applied as a replica does."""

    def __init__(self, origin: int = 1) -> None:
        self.state = QueueState()
        self.log: list[Entry] = []
        self.origin = origin
        self.term = 0
        self.elect()

    def _append(self, kind: int, payload: bytes) -> Entry:
        self.log.append(entry := Entry(GROUP, len(self.log) + 1, self.term, kind, payload))
        self.state.checksum = entries.extend_checksum(self.state.checksum, entry)
        return entry

    def elect(self) -> None:
        self.term += 1
        self.state.apply_term_start(self._append(KIND_NOOP, b"").index)

    def apply(self, payloads: Iterable[bytes]) -> None:
        for payload in payloads:
            self.state.apply(self._append(KIND_DATA, payload).index, payload)

    def publish(self, count: int = 1, key: int | None = None) -> None:
        header = encode_header(BasicProperties(), 1)
        message = entries.message_prefix(b"", header) + header + b"x"
        ends = [len(message) * number for number in range(1, count + 1)]
        serial = self.state.origins.get(self.origin, 0) + 1
        batch = entries.encode_batch(self.origin, serial, ends, [message * count], 0, count)
        keys = [] if key is None else [DeduplicationKey(0, key.to_bytes(16), IN_QUEUE, 0, 0)]
        self.apply([entries.encode_publish(len(self.log), batch, keys=keys)])

    def ack(self, first: int, end: int) -> None:
        self.apply([entries.encode_settle(SettleOutcome.ACK, [(first, end)])])

    def pending(self, source: Queue) -> list[bytes]:
        cursor = self.state.source or START
        return list(replicate(cursor, source.log[cursor.index :]))

    def follow(self, source: Queue) -> None:
        self.apply(self.pending(source))

    def release(self, index: int) -> None:
        assert self.state.source is not None
        self.apply([Replicated(self.state.source, release_through=index).encode()])

    def promote(self, *, is_forced: bool = True) -> None:
        self.apply([source_entries.encode_promote(2, is_forced=is_forced)])

    @property
    def unsettled(self) -> list[int]:
        return [p for run in self.state.settled.gaps(0, self.state.next_position) for p in range(*run)]


def take_step(queue: Queue, step: str, number: int) -> None:
    run = [(position := number % (queue.state.next_position + 1), position + 1)]
    match step:
        case "publish":
            queue.publish(1 + number % 3)
        case "keyed":
            queue.publish(key=number % 3)
        case "ack":
            queue.ack(*run[0])
        case "requeue":
            queue.apply([entries.encode_return(run, 2, number)])
        case "retry":
            queue.apply([entries.encode_retry(number, run)])
        case "dead":
            queue.apply([entries.encode_dead(SettleOutcome.REJECT, number, run)])
        case "pause":
            queue.apply([encode_gate(GateRecord(paused_at=number))])
        case "elect":
            queue.elect()


STEPS = ("publish", "keyed", "ack", "requeue", "retry", "dead", "pause", "elect", "follow", "crash")


@given(st.lists(st.tuples(st.sampled_from(STEPS), st.integers(0, 20)), max_size=60))
def test_standby_reaches_the_state_of_its_source_across_crashes(steps: Sequence[tuple[str, int]]) -> None:
    source = Queue()
    standby = Queue()
    for step, number in steps:
        take_step(source, step, number)
        if step == "follow":
            standby.follow(source)
        elif (
            step == "crash"
        ):  # Only some of the entries are committed, and the next leader starts from a snapshot.
            standby.apply(standby.pending(source)[:number])
            standby.state = QueueState.load(standby.state.dump())
            standby.elect()
    standby.follow(source)
    standby.release(len(source.log))
    assert standby.state.source == Cursor(GROUP, len(source.log), source.term, source.state.checksum)
    assert standby.state.digest() == source.state.digest()
    attributes = ("messages", "origins", "term_starts", "settled_total")
    assert [getattr(standby.state, name) for name in attributes] == [
        getattr(source.state, name) for name in attributes
    ]
    assert standby.state.keys.to_ints() == source.state.keys.to_ints()


def test_settlements_wait_for_their_release() -> None:
    source = Queue()
    standby = Queue()
    source.publish(3)
    source.ack(0, 1)
    standby.follow(source)
    first_round = len(source.log)
    source.ack(1, 2)
    standby.follow(source)
    assert standby.unsettled == [0, 1, 2]
    standby.release(first_round)
    assert standby.unsettled == [1, 2]


def test_deferred_settlements_stay_bounded_and_are_never_released_early() -> None:
    source = Queue()
    standby = Queue()
    source.publish(100)
    for position in range(100):
        source.ack(position, position + 1)
        standby.follow(source)
    assert len(standby.state.deferred) == source_entries.MAX_DEFERRED_BATCHES
    standby.release(len(source.log) - 1)
    assert 99 in standby.unsettled
    standby.release(len(source.log))
    assert not standby.unsettled


@pytest.mark.parametrize(("is_forced", "redelivered_below"), [(True, 5), (False, 2)])
def test_promotion_marks_the_messages_that_may_have_been_delivered(
    is_forced: bool, redelivered_below: int
) -> None:
    source = Queue()
    standby = Queue()
    source.publish(5)
    source.apply([entries.encode_watermark(2)])
    source.ack(0, 1)
    standby.follow(source)
    standby.promote(is_forced=is_forced)
    assert standby.state.source is None
    assert standby.state.deferred == []
    assert standby.unsettled == [0, 1, 2, 3, 4]
    assert standby.state.redelivered_below == redelivered_below


@pytest.mark.parametrize(
    "change",
    [{"index": 3}, {"payload": bytes([entries.LOST])}, {"payload": Replicated(START).encode()}],
    ids=["gap", "tombstone", "replicated"],
)
def test_entries_that_a_standby_cannot_apply_are_rejected(change: dict[str, Any]) -> None:
    entry = Entry(GROUP, 1, 1, KIND_DATA, entries.encode_watermark(1))._replace(**change)
    with pytest.raises(ValueError, match="cannot be applied"):
        list(replicate(START, [entry]))


def test_base_snapshot_stores_only_the_unsettled_messages() -> None:
    source = Queue()
    standby = Queue(origin=2)
    source.publish(10)
    source.ack(0, 3)
    source.ack(4, 9)
    source.apply([entries.encode_return([(3, 4)])])
    standby.apply([Replicated(COPYING).encode(), source_entries.encode_gap(3)])
    standby.publish()
    held_entry = len(standby.log)
    standby.apply([source_entries.encode_gap(9)])
    standby.publish()
    cursor = Cursor(GROUP, len(source.log), 0, source.state.checksum)
    standby.apply([source_entries.encode_base(cursor, source.state.dump())])
    assert standby.state.digest() == source.state.digest()
    assert standby.state.keep_from() == standby.state.locate(3).entry == held_entry

    source.publish()
    standby.follow(source)
    assert standby.unsettled == [3, 9, 10]
    assert standby.state.source == Cursor(GROUP, len(source.log), source.term, source.state.checksum)


def test_term_histories_diverge_at_a_forced_promotion() -> None:
    source = Queue()
    standby = Queue(origin=2)
    source.publish(4)
    standby.follow(source)
    source.publish(2)
    standby.promote()
    assert source.state.term_history.shared_end(standby.state.term_history) == 4
    standby.publish(10)
    source.elect()
    source.publish()
    assert source.state.term_history.shared_end(standby.state.term_history) == 4
    assert standby.state.term_history.shared_end(source.state.term_history) == 4


def test_term_histories_share_nothing_once_the_common_term_is_forgotten() -> None:
    source = Queue()
    standby = Queue(origin=2)
    source.publish(4)
    standby.follow(source)
    standby.promote()
    for _ in range(MAX_TERM_STARTS):
        standby.publish()
        standby.elect()
    assert len(standby.state.term_starts) == MAX_TERM_STARTS
    assert source.state.term_history.shared_end(standby.state.term_history) == 0


def test_former_primary_that_is_promoted_again_cannot_be_followed_by_its_digest() -> None:
    former = Queue()
    other = Queue()
    former.publish(2)
    other.follow(former)
    other.promote()
    assert other.state.promotion is not None
    assert other.state.promotion.digest == former.state.digest()

    take_step(former, "dead", 0)
    take_step(other, "dead", 1)
    former.promote()
    assert former.state.promotion is not None
    assert former.state.promotion.digest != other.state.digest()


def test_standby_follows_the_expiry_of_deduplication_keys() -> None:
    source = Queue()
    standby = Queue()
    for queue in (source, standby):
        queue.state.keys.check_duplicate(DeduplicationKey(0, bytes(16), OWN_WINDOW, 10, 1), 0, 0)
    source.apply([entries.encode_expire_keys(OWN_WINDOW, 1)])
    standby.follow(source)
    assert not standby.state.keys
