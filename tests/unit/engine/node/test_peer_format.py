"""Guard for rolling upgrades: any change to the peer wire format requires a new format version."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from hashlib import sha256
from typing import Any, get_type_hints

from brokers.embedded.engine.cluster_format import NEWEST_FORMAT
from brokers.embedded.engine.core.peer_stream import FRAGMENT_BYTES, Outbox
from brokers.embedded.engine.core.queue.entries import Run, encode_batch
from brokers.embedded.engine.core.queue_protocol import codec as session
from brokers.embedded.engine.core.queue_protocol import messages as m
from brokers.embedded.engine.core.raft import codec as raft
from brokers.embedded.engine.core.raft.messages import GroupClaim
from brokers.embedded.engine.core.raft.messages import Message as RaftMessage
from brokers.embedded.engine.core.raft.records import Entry
from brokers.embedded.engine.node.cluster import peers

EXPECTED_FORMAT_AND_DIGEST = (16, "2b8f6217032ab369")
"""``NEWEST_FORMAT`` and the digest of ``encode_samples()`` in that format."""

SAMPLES: dict[object, object] = {
    bool: True,
    bytes: encode_batch(1, 2, [1], [b"x"], 3, 4),
    list[Run]: [(1, 2), (5, 9)],
    list[m.Piece]: [(1, True, [1, 3], b"abc")],
    Sequence[Entry]: [Entry(1, 4, 2, 3, b"payload")],
    Sequence[GroupClaim]: [(1, 2, 3)],
    tuple[tuple[int, int], ...]: ((1, 2), (3, 4)),
}


def samples(kinds: Any) -> Iterator[Any]:
    """Yield one message of each type. Integer fields have distinct values, so reordering them is detected."""
    for kind in kinds.__args__:
        hints = get_type_hints(kind).values()
        yield kind(*(SAMPLES.get(hint, number) for number, hint in enumerate(hints)))


def encode_samples() -> bytes:
    """Return a peer stream with one message of each type and one frame that is split into pieces."""
    outbox = Outbox()
    for raft_message in samples(RaftMessage):
        outbox.put(peers.RAFT, raft.encode(raft_message), 1)
    for message in samples(m.Message):
        outbox.put(peers.QUEUE, session.encode(message), 1)
    outbox.put(peers.DELIVERY, (b"head", bytes(3 * FRAGMENT_BYTES)), 1)
    return outbox.take()


def test_wire_format_changes_only_with_the_format_version() -> None:
    digest = sha256(encode_samples()).hexdigest()[:16]
    assert (NEWEST_FORMAT, digest) == EXPECTED_FORMAT_AND_DIGEST, (
        "the peer wire format changed: increment NEWEST_FORMAT, send the new messages only once the cluster "
        f"has that format, and set the digest in EXPECTED_FORMAT_AND_DIGEST to {digest!r}"
    )
