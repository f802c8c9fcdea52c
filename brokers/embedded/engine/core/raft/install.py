"""The sender and the receiver of a snapshot transfer, which uses bounded, acknowledged chunks.

A snapshot refers to the log entries ``[keep_from, index]``, which may not fit in memory. The receiver
therefore writes them as they arrive, before the snapshot record, and they take effect only once that record
is durable. Until then its own log is unchanged: the new entries lie beyond its end or, if the logs conflict,
after an entry with term 0 that marks the end (see ``Group._truncate_durably``).
"""

from __future__ import annotations

from collections import deque

from brokers.embedded.engine.core.raft.messages import InstallSnapshot, SnapshotChunk
from brokers.embedded.engine.core.raft.records import LogReader, Snapshot

Cursor = tuple[int, int]
"""``(index of the next entry, offset in the state)``."""


class SnapshotSender:
    """The leader's side of a snapshot transfer. It resends the chunks that the receiver reports missing.

    ``highest_acked_seq`` is the highest ``next_seq`` that the receiver has reported, and ``last_progress_at``
    is when that value last increased.
    """

    def __init__(self, snapshot: Snapshot, transfer: int, now: float) -> None:
        self.snapshot = snapshot
        self.transfer = transfer
        self.last_progress_at = now
        self.highest_acked_seq = 0
        self.offered = False
        self.accepted = False
        self.done = False
        self._resumed = False
        self._is_query_pending = False
        self._seq = 1
        self._cursor: Cursor = (snapshot.keep_from, 0)
        self._in_flight: deque[tuple[int, Cursor, int]] = deque()
        """``(sequence number, start cursor, bytes)`` of each unacknowledged chunk."""

    @property
    def lowest_needed_index(self) -> int:
        """The lowest log index that may still have to be read."""
        return self._in_flight[0][1][0] if self._in_flight else self._cursor[0]

    @property
    def inflight_bytes(self) -> int:
        return sum([size for _, _, size in self._in_flight])

    def acknowledged(self, next_seq: int) -> bool:
        """Mark the chunks below ``next_seq`` as durable. Return whether more may be sent now."""
        # A delayed response from a receiver that had nothing yet may have rewound us to the start. The
        # receiver can then be ahead of us, and ignores the chunks that it already has.
        next_seq = min(next_seq, self._seq)
        oldest = self._in_flight[0][0] if self._in_flight else self._seq
        if next_seq < oldest and not (self._resumed and next_seq == 1):
            return False
        can_send_more = not self.accepted or next_seq > oldest
        while self._in_flight and self._in_flight[0][0] < next_seq:
            self._in_flight.popleft()
        if self._is_query_pending and self._in_flight and next_seq > oldest:
            return False  # This acknowledges a chunk. The response to the query is still to come.
        if self._resumed:
            if next_seq < oldest:
                self._seq = 1
                self._cursor = (self.snapshot.keep_from, 0)
                self.done = False
            elif self._in_flight:
                self._seq, self._cursor, _ = self._in_flight[0]
                self.done = False
            self._in_flight.clear()
        self.accepted = True
        self._resumed = False
        self._is_query_pending = False
        return can_send_more

    def query_progress(self) -> None:
        """Repeat the offer after a timeout, to learn which chunks the receiver has."""
        is_query_pending = self.accepted or self._is_query_pending
        self.rewind()
        self._is_query_pending = is_query_pending

    def rewind(self) -> None:
        """Repeat the offer after a reconnect, and resume from the position that the receiver reports."""
        self._resumed = self.accepted or self._resumed
        self.offered = self.accepted = self._is_query_pending = False

    def next_chunk(
        self, reader: LogReader, group: int, term: int, window: int, size: int
    ) -> SnapshotChunk | None:
        """Return the next chunk, or None if the offer is unanswered, the window is full, or all are sent.

        Raises:
            LookupError: If the snapshot's entries have been compacted away.
        """
        if not self.accepted or self.done or len(self._in_flight) >= window:
            return None
        snapshot = self.snapshot
        index, offset = self._cursor
        before = self._cursor
        seq = self._seq
        if index <= snapshot.index:
            entries = reader.read(group, index, snapshot.index, size)
            self._cursor = (entries[-1].index + 1, 0)
            chunk = SnapshotChunk(group, term, self.transfer, seq, False, entries, b"")
        else:
            piece = snapshot.state[offset : offset + size]
            self._cursor = (index, offset + len(piece))
            self.done = offset + len(piece) >= len(snapshot.state)
            chunk = SnapshotChunk(group, term, self.transfer, seq, self.done, (), piece)
        self._in_flight.append(
            (seq, before, len(chunk.state) + sum([len(entry[4]) for entry in chunk.entries]))
        )
        self._seq += 1
        return chunk


class SnapshotReceiver:
    """The follower's side of a snapshot transfer. It accepts chunks only in order."""

    __slots__ = ("next_index", "next_seq", "offer", "state")

    def __init__(self, offer: InstallSnapshot) -> None:
        self.offer = offer
        self.next_seq = 1
        self.next_index = offer.keep_from
        self.state: list[bytes] = []

    def accept(self, chunk: SnapshotChunk) -> bool:
        """Accept ``chunk`` if it is the next one, and return whether the caller must write its entries."""
        if chunk.seq != self.next_seq:
            return False
        if chunk.entries:
            if chunk.entries[0].index != self.next_index:
                raise ValueError(
                    f"snapshot chunk {chunk.seq} of Raft group {chunk.group} starts at entry "
                    f"{chunk.entries[0].index}, expected {self.next_index}; the transfer is out of order"
                )
            self.next_index = chunk.entries[-1].index + 1
        self.next_seq += 1
        self.state.append(chunk.state)
        return True

    def snapshot(self) -> Snapshot:
        """Return the snapshot. Call this after the last chunk."""
        offer = self.offer
        if self.next_index != offer.snapshot_index + 1:
            raise ValueError(
                f"incomplete transfer: snapshot {offer.snapshot_index} of Raft group {offer.group} came "
                f"with entries up to {self.next_index - 1} only"
            )
        return Snapshot(
            offer.group,
            offer.snapshot_index,
            offer.snapshot_term,
            offer.membership,
            b"".join(self.state),
            offer.keep_from,
        )
