"""A reader that resumes at a stored offset skips nothing, although the queue has used positions again."""

from __future__ import annotations

from typing import Any

import pytest

from brokers.embedded.engine.core.amqp.properties import BasicProperties, decode_properties, encode_header
from brokers.embedded.engine.core.queue import entries, offsets, source_entries
from brokers.embedded.engine.core.queue.state import QueueState
from brokers.embedded.engine.core.queue.term_history import TermHistory
from brokers.embedded.engine.core.queue_protocol import messages as m
from brokers.embedded.engine.core.queue_protocol.stream import CURSOR_ARGUMENT, OFFSET_ARGUMENT, parse_offset
from tests.unit.engine.queue_protocol.test_expiry_and_limits import NODE, Queue

NOW_MS = 1_800_000_000_000


class Stream(Queue):
    def __init__(self) -> None:
        super().__init__(queue_type="stream")
        self.now = NOW_MS

    def apply(self, payload: bytes) -> None:
        self.index += 1
        self.log[self.index] = payload
        self.state.apply(self.index, payload)

    def add(self, bodies: bytes) -> None:
        """Publish a message for each byte."""
        self.now += 1000
        self.publish(*(bytes([body]) for body in bodies))

    def roll_back(self, image: bytes) -> None:
        self.state = QueueState.load(image)
        self.serial = self.state.origins[7]
        self.fail_over()

    def promote(self, image: bytes) -> None:
        self.state = QueueState.load(image)
        self.apply(source_entries.encode_promote(2, is_forced=True))
        assert QueueState.load(self.state.dump()).is_jump_due
        self.now += 1000
        self.apply(entries.encode_jump(self.now))
        self.roll_back(self.state.dump())
        assert not self.state.is_jump_due

    def attach(self, offset: object, cursor: str | None = None) -> None:
        self.outbox.clear()
        self.leader.receive(NODE, m.AttachReader(1, 9, 100, False, *parse_offset(offset), cursor))
        self.run_until_idle()

    def received(self) -> dict[str, Any]:
        """Return the headers of each delivered message by its body."""
        pieces = [piece for item in self.outbox if isinstance(item, m.Deliver) for piece in item.pieces]
        return {
            bytes(body).decode(): decode_properties(bytes(header)).headers
            for _, _, ends, data in pieces
            for _, header, body in entries.split_messages(ends, bytes(data))
        }

    def read_all(self) -> dict[str, Any]:
        self.attach("first", "")
        return self.received()

    def resume(self, headers: dict[str, Any], *, has_cursor: bool = False) -> str:
        self.attach(headers[OFFSET_ARGUMENT] + 1, headers[CURSOR_ARGUMENT] if has_cursor else None)
        return "".join(self.received())


@pytest.mark.parametrize("has_cursor", [False, True])
def test_stored_offsets_survive_forced_promotions(has_cursor: bool) -> None:
    stream = Stream()
    seen = dict[str, Any]()
    for kept, lost in ((b"ab", b"XYZ"), (b"", b"VW"), (b"cd", b"U")):
        if kept:
            stream.add(kept)
        image = stream.state.dump()
        stream.add(lost)
        seen = stream.read_all() | seen
        stream.promote(image)
    stream.add(b"efghij")
    assert [seen[body][OFFSET_ARGUMENT] for body in "abXYZ"] == [0, 1, 2, 3, 4]
    expected = {"a": "bcdefghij", "Z": "cdefghij", "W": "cdefghij", "c": "defghij", "U": "efghij"}
    assert {body: stream.resume(seen[body], has_cursor=has_cursor) for body in expected} == expected
    assert stream.resume(stream.read_all()["h"], has_cursor=has_cursor) == "ij"


def test_cursor_resumes_where_a_rollback_has_diverged() -> None:
    stream = Stream()
    stream.add(b"ab")
    image = stream.state.dump()
    stream.add(b"X")
    stream.fail_over()
    stream.add(b"YZ")
    seen = stream.read_all()
    stream.roll_back(image)
    stream.add(b"cdefg")
    assert [stream.resume(seen[body], has_cursor=True) for body in "aXZ"] == ["bcdefg", "cdefg", "cdefg"]


def test_offset_from_a_rolled_back_promotion_skips_nothing() -> None:
    stream = Stream()
    stream.add(b"ab")
    image = stream.state.dump()
    stream.promote(image)
    stream.add(b"X")
    seen = stream.read_all()
    stream.roll_back(image)
    stream.add(b"cd")
    assert stream.resume(seen["X"]) == "abcd"


def test_offset_from_a_promotion_of_the_other_site_skips_nothing() -> None:
    stream = Stream()
    stream.add(b"a")
    stream.promote(stream.state.dump())
    stream.add(b"b")
    replicated = stream.state.dump()
    stream.add(b"c")
    stranded = stream.state.dump()
    stream.promote(replicated)
    stream.add(b"X")
    seen = stream.read_all()
    stream.promote(stranded)
    stream.add(b"d")
    assert stream.resume(seen["X"]) == "abcd"


def test_offset_beyond_the_end_starts_at_the_next_message() -> None:
    stream = Stream()
    stream.add(b"ab")
    stream.attach(100)
    stream.add(b"cd")
    assert "".join(stream.received()) == "cd"


@pytest.mark.parametrize("offset", [1, 300, 1000 * NOW_MS - 1])
def test_restored_stream_is_read_from_its_start(offset: int) -> None:
    stream = Stream()
    header = encode_header(BasicProperties(), 1)
    message = entries.message_prefix(b"", header) + header + b"a"
    batch = entries.encode_batch(entries.RESTORE_ORIGIN_FLAG, 1, [len(message)], [message], 0, 1)
    stream.apply(entries.encode_publish(NOW_MS, batch))
    stream.fail_over()
    stream.add(b"bc")
    assert stream.resume({OFFSET_ARGUMENT: offset - 1}) == "abc"


def test_compaction_hides_no_message_from_readers() -> None:
    stream = Stream()
    stream.add(b"ab")
    for _ in range(20_000):  # A standby's log has many entries without messages.
        stream.apply(entries.encode_watermark(0))
    stream.add(b"c")
    stream.leader.compactor.maybe_start(1000)
    stream.run_until_idle()
    stream.state.keep_from()
    assert "".join(stream.read_all()) == "abc"


def test_offsets_ascend_although_the_clock_does_not() -> None:
    jumps = offsets.add_jump(offsets.add_jump([], 2, NOW_MS), 5, NOW_MS - 1000)
    assert [offsets.to_position(jumps, offsets.to_offset(jumps, at), 9) for at in range(10)] == list(
        range(10)
    )


@pytest.mark.parametrize("cursor", [None, 1, "", "x", "1.2", "-1", "1" * 17, "1." * 15 + "1"])
def test_invalid_cursor_is_rejected(cursor: object) -> None:
    with pytest.raises(ValueError, match="is not a cursor"):
        TermHistory.from_cursor(cursor)
