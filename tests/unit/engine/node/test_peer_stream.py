"""Peer streams: short frames overtake long ones, and in-flight data is limited by a window."""

from __future__ import annotations

import random

import pytest

from brokers.embedded.engine.core.peer_stream import FRAGMENT_BYTES, MIN_WINDOW_BYTES, Inbox, Loopback, Outbox

BULK_CHANNEL = 1
SMALL_CHANNEL = 2
HEARTBEAT_CHANNEL = 3
MEGABYTE = 1 << 20


class Pipe:
    """One direction of a link, with a buffer that holds sent data until the receiver reads it."""

    def __init__(self) -> None:
        self.outbox = Outbox()
        self.inbox = Inbox()
        self.buffered = bytearray()
        self.arrived: list[tuple[int, bytes]] = []

    def send(self) -> int:
        """Send as much as the window allows and return the number of bytes."""
        data = self.outbox.take()
        self.buffered += data
        return len(data)

    def read(self, max_bytes: int = 1 << 62) -> None:
        data = bytes(self.buffered[:max_bytes])
        del self.buffered[:max_bytes]
        self.arrived += ((channel, frame + rest) for channel, frame, rest in self.inbox.frames(data))
        acknowledged = self.inbox.take_ack()
        if acknowledged is not None:
            self.outbox.on_ack(acknowledged)

    def run(self, max_bytes: int = 1 << 62) -> list[tuple[int, bytes]]:
        """Send and read until no data remains. Return the frames that arrived."""
        while self.send() or self.buffered:
            self.read(max_bytes)
        return self.arrived


def test_long_frame_does_not_overtake_earlier_frames_in_its_lane() -> None:
    pipe = Pipe()
    for number in range(8):
        pipe.outbox.put(BULK_CHANNEL, [b"x" * (FRAGMENT_BYTES // 2)], f"other {number}")
    pipe.outbox.put(BULK_CHANNEL, [b"first"], "mine")
    pipe.outbox.put(BULK_CHANNEL, [b"then" * FRAGMENT_BYTES], "mine")
    lane_frames = [frame for _, frame in pipe.run() if not frame.startswith(b"x")]
    assert [frame[:5] for frame in lane_frames] == [b"first", b"thent"]


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(30))
def test_every_frame_arrives_intact_and_in_lane_order(seed: int) -> None:
    rng = random.Random(seed)
    pipe = Pipe()
    sent: dict[int, list[bytes]] = {lane: [] for lane in range(4)}
    for number in range(200):
        lane = rng.randrange(4)
        size = rng.choice(
            [0, 1, 100, FRAGMENT_BYTES - 8, FRAGMENT_BYTES, FRAGMENT_BYTES + 1, 3 * FRAGMENT_BYTES + 5]
        )
        frame = b"%04d%02d" % (number, lane) + rng.randbytes(size)
        cut = rng.randrange(len(frame))
        pipe.outbox.put(BULK_CHANNEL, [frame[:cut], frame[cut:]], lane)
        sent[lane].append(frame)
        if rng.random() < 0.3:
            pipe.send()
            pipe.read(rng.randrange(1, 3 * FRAGMENT_BYTES))
    arrived = pipe.run(rng.randrange(1000, 3 * FRAGMENT_BYTES))
    assert {channel for channel, _ in arrived} == {BULK_CHANNEL}
    assert {lane: [frame for _, frame in arrived if int(frame[4:6]) == lane] for lane in sent} == sent
    assert not pipe.outbox.waiting.total()


def test_in_flight_data_is_limited_to_the_window_plus_one_piece() -> None:
    pipe = Pipe()
    pipe.outbox.put(BULK_CHANNEL, [bytes(100 * MEGABYTE)], 1)
    for _ in range(100):
        pipe.outbox.put(SMALL_CHANNEL, [bytes(FRAGMENT_BYTES)], 2)
    max_buffered = 0
    while pipe.send() or pipe.buffered:
        max_buffered = max(max_buffered, len(pipe.buffered))
        pipe.read(FRAGMENT_BYTES)
    assert max_buffered < MIN_WINDOW_BYTES + FRAGMENT_BYTES + 100
    assert len(pipe.arrived) == 101


def test_heartbeats_are_sent_even_when_the_window_is_full() -> None:
    pipe = Pipe()
    pipe.outbox.put(BULK_CHANNEL, [bytes(100 * MEGABYTE)], 1)
    pipe.send()
    assert not pipe.send()
    pipe.outbox.put(HEARTBEAT_CHANNEL, [b"alive"])
    assert pipe.send() < 100
    pipe.read()
    assert pipe.arrived == [(HEARTBEAT_CHANNEL, b"alive")]


def test_short_frames_overtake_long_ones_without_starving_them() -> None:
    pipe = Pipe()
    for _ in range(3):
        pipe.outbox.put(BULK_CHANNEL, [bytes(10 * MEGABYTE)], 1)
    pipe.send()
    pipe.outbox.put(SMALL_CHANNEL, [b"news"], 2)
    pipe.read()
    pipe.send()
    pipe.read()
    assert pipe.arrived == [(SMALL_CHANNEL, b"news")]
    pipe.arrived.clear()
    while (BULK_CHANNEL, bytes(10 * MEGABYTE)) not in pipe.arrived:
        for _ in range(MIN_WINDOW_BYTES // 1000):
            pipe.outbox.put(SMALL_CHANNEL, [bytes(1000)], 2)
        pipe.send()
        pipe.read()
    assert sum(len(frame) for channel, frame in pipe.arrived if channel == SMALL_CHANNEL) < 11 * MEGABYTE


def test_dropping_a_lane_discards_its_unstarted_frames() -> None:
    pipe = Pipe()
    for lane in (1, 2, 1, 1):
        pipe.outbox.put(BULK_CHANNEL, [b"%d" % lane * MEGABYTE], lane)
    pipe.send()
    pipe.outbox.drop(BULK_CHANNEL, 1)
    pipe.outbox.put(BULK_CHANNEL, [b"anew"], 1)
    assert [frame[:4] for _, frame in pipe.run()] == [b"1111", b"2222", b"anew"]
    assert not pipe.outbox.waiting.total()


def test_loopback_delivers_a_long_frame_over_several_turns_in_order() -> None:
    loopback = Loopback()
    turns = 0
    loopback.put([b"head", bytes(100 * MEGABYTE)], 1)
    assert loopback.is_lane_blocked(1)
    assert not loopback.is_lane_blocked(2)
    loopback.put([b"next"], 1)
    arrived = []
    while loopback:
        arrived += [(frame, len(rest)) for frame, rest in loopback.pump()]
        turns += 1
    assert arrived == [(b"head", 100 * MEGABYTE), (b"next", 0)]
    assert turns > 50
    assert not loopback.is_lane_blocked(1)


def test_oversized_frame_is_rejected() -> None:
    with pytest.raises(ValueError, match="invalid frame length .*: 4294967295 bytes"):
        list(Inbox().frames(b"\xff" * 5))
