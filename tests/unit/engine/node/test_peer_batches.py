"""Consecutive peer messages share a frame, without affecting their order, their contents or flow control."""

from __future__ import annotations

import random
from collections import defaultdict
from collections.abc import Callable, Sequence
from contextlib import suppress
from typing import Any

import pytest

from brokers.embedded.engine.core.peer_messages import MAX_COPIED_BYTES, batch_header, encode_message
from brokers.embedded.engine.core.peer_stream import (
    FRAGMENT_BYTES,
    MIN_WINDOW_BYTES,
    Inbox,
    Outbox,
    frame_parts,
)
from brokers.embedded.engine.core.queue_protocol import codec as session
from brokers.embedded.engine.core.queue_protocol import messages as m
from brokers.embedded.engine.core.raft import codec as raft
from brokers.embedded.engine.core.raft.messages import AppendEntries, Claims, SnapshotChunk
from brokers.embedded.engine.core.raft.records import KIND_DATA, Entry
from brokers.embedded.engine.node.cluster.peers import DELIVERY, QUEUE, RAFT

CODECS = {RAFT: raft, QUEUE: session, DELIVERY: session}
SIZES = (1, 100, MAX_COPIED_BYTES, MAX_COPIED_BYTES + 1, FRAGMENT_BYTES - 9, 3 * FRAGMENT_BYTES)


def random_message(rng: random.Random, number: int) -> tuple[int, Any]:
    """Return a channel and a message. Some exceed a fragment although they have no large payload."""
    group = rng.randrange(3)
    payload = rng.randbytes(rng.choices(SIZES, (20, 20, 4, 2, 1, 1))[0])
    entries = [Entry(group, number + 1, 1, KIND_DATA, payload)]
    count = len(payload) // 20
    return rng.choice(
        [
            (RAFT, AppendEntries(group, 1, number, 1, 0, 2**64 - 1, entries)),
            (RAFT, SnapshotChunk(group, 1, 1, number, False, entries, b"")),
            (RAFT, Claims(number, [(1, 2, 2**63)] * count)),
            (QUEUE, m.Publish(group, payload)),
            (QUEUE, m.Held(group, number, [(0, 2**63)] * count)),
            (DELIVERY, m.Deliver(group, number, [(0, False, [len(payload)], memoryview(payload))])),
        ]
    )


@pytest.mark.parametrize("seed", range(10))
def test_messages_of_all_sizes_arrive_in_lane_order(seed: int) -> None:
    rng = random.Random(seed)
    outbox = Outbox()
    inbox = Inbox()
    wire = bytearray()
    sent = defaultdict(list)
    received = defaultdict(list)

    def transfer() -> bool:
        wire.extend(outbox.take())
        data = bytes(wire[: rng.choice((1, 7, 5000, MIN_WINDOW_BYTES))])
        del wire[: len(data)]
        for channel, frame, rest in inbox.frames(data):
            for message in CODECS[channel].decode(frame, rest):
                received[channel, getattr(message, "group", None)].append(message)
        if (total := inbox.take_ack()) is not None:
            outbox.on_ack(total)
        return bool(data)

    for number in range(500):
        channel, message = random_message(rng, number)
        lane = getattr(message, "group", None)
        outbox.put(channel, CODECS[channel].encode(message), lane)
        sent[channel, lane].append(message)
        if rng.random() < seed / 20:
            transfer()
    while transfer():
        pass
    assert received == sent
    assert not outbox.waiting.total()
    assert outbox._sent == inbox._received, "a difference would accumulate until the connection stalls"


def test_batches_of_the_smallest_messages_respect_the_frame_size_and_the_window() -> None:
    outbox = Outbox()
    message = session.encode(m.Disconnected(1))
    for _ in range(MIN_WINDOW_BYTES // len(message) + 100):
        outbox.put(QUEUE, message, 1)
    data = outbox.take()
    assert MIN_WINDOW_BYTES <= len(data) < MIN_WINDOW_BYTES + 20
    assert outbox.is_window_full
    frames = [frame for _, frame, _ in Inbox().frames(data)]
    assert len(frames) <= MIN_WINDOW_BYTES // FRAGMENT_BYTES + 1
    assert max(map(len, frames)) <= FRAGMENT_BYTES
    assert set(session.decode(frames[0])) == {m.Disconnected(1)}


def test_decoded_payload_does_not_keep_its_batch_in_memory() -> None:
    (message,) = session.decode(encode_message([m.Deliver(1, 2, [(0, False, [1], memoryview(b"x"))])]))
    assert isinstance(message, m.Deliver)
    assert type(message.pieces[0][3]) is bytes


@pytest.mark.parametrize("decode", [raft.decode, session.decode])
@pytest.mark.parametrize("invalid", [[99, 1], [2], [2, True, 1, True], [2, 1.0, 1, True], None])
def test_invalid_message_rejects_its_whole_batch(
    decode: Callable[[bytes], Sequence[object]], invalid: object
) -> None:
    valid = encode_message([7, 1, 1])
    assert len(decode(batch_header(2) + valid + valid)) == 2
    with pytest.raises(ValueError, match=r"\$\[1\]"):
        decode(batch_header(3) + valid + encode_message(invalid) + valid)


def test_damaged_frame_raises_only_value_error() -> None:
    """Any other exception would stop the node instead of closing the connection."""
    rng = random.Random(0)
    for number in range(3000):
        channel, message = random_message(rng, number)
        frame = bytearray().join(frame_parts(CODECS[channel].encode(message)))
        frame[rng.randrange(min(len(frame), 70))] = rng.randrange(256)
        with suppress(ValueError):
            CODECS[channel].decode(bytes(frame[: rng.choice((None, rng.randrange(70)))]))
