"""Raft messages.

The last four message types are exchanged per node; all others belong to one group. See figures 2 and 13 of
the Raft paper, and sections 9.6 (pre-vote) and 3.10 (leadership transfer) of Ongaro's thesis. A ``boot``
field identifies one process lifetime of a node.
"""

from __future__ import annotations

from collections.abc import Sequence

from brokers.embedded.engine.core.peer_messages import PeerMessage
from brokers.embedded.engine.core.raft.records import Entry

GroupClaim = tuple[int, int, int]
"""``(group, term, commit index)`` of a group that the sender leads."""


class PreVote(PeerMessage, frozen=True, tag=1):
    """Asks whether the receiver would vote for the sender in ``term``. It changes no persistent state."""

    group: int
    term: int
    last_index: int
    last_term: int


class PreVoteResponse(PeerMessage, frozen=True, tag=2):
    """Grants or denies a pre-vote. ``term`` is the requested term if granted, and otherwise the responder's."""

    group: int
    term: int
    granted: bool


class RequestVote(PeerMessage, frozen=True, tag=3):
    """Requests a vote in ``term``. ``force`` marks a leadership transfer: vote even if the leader is alive."""

    group: int
    term: int
    last_index: int
    last_term: int
    force: bool


class RequestVoteResponse(PeerMessage, frozen=True, tag=4):
    """Grants or denies a vote. ``term`` is the responder's term."""

    group: int
    term: int
    granted: bool


class AppendEntries(PeerMessage, frozen=True, tag=5):
    """Replicates the entries after ``prev_index``.

    ``boot`` is the receiver's process ID, if the leader may repair its damaged log, and otherwise 0.
    """

    group: int
    term: int
    prev_index: int
    prev_term: int
    commit: int
    boot: int
    entries: Sequence[Entry]


class AppendEntriesResponse(PeerMessage, frozen=True, tag=6):
    """The response to ``AppendEntries``. ``commit`` and ``boot`` are the responder's.

    On success, the log is durable and matches the leader's up to ``match_index``. On failure, ``match_index``
    is the rejected ``prev_index``, and ``(hint_index, hint_term)`` is the responder's last entry that could
    match. ``is_damaged`` is true while the responder may have lost entries or terms.
    """

    group: int
    term: int
    success: bool
    match_index: int
    hint_index: int
    hint_term: int
    commit: int
    boot: int
    is_damaged: bool = False


class TimeoutNow(PeerMessage, frozen=True, tag=7):
    """Tells an up-to-date follower to start an election at once, to complete a leadership transfer."""

    group: int
    term: int


class InstallSnapshot(PeerMessage, frozen=True, tag=8):
    """Offers a snapshot. Its entries and state follow in chunks if the receiver accepts.

    ``terms`` lists the ``(first index, term)`` of each term in the entries ``[keep_from - 1, snapshot_index]``. A
    receiver whose log matches anywhere in that range does not need the snapshot.
    """

    group: int
    term: int
    transfer: int
    snapshot_index: int
    snapshot_term: int
    keep_from: int
    terms: tuple[tuple[int, int], ...]
    membership: bytes


class SnapshotChunk(PeerMessage, frozen=True, tag=9):
    """Chunk ``seq`` (from 1) of a snapshot transfer. The entries come first, then the pieces of the state."""

    group: int
    term: int
    transfer: int
    seq: int
    done: bool
    entries: Sequence[Entry]
    state: bytes


class SnapshotResponse(PeerMessage, frozen=True, tag=10):
    """Reports that the chunks below ``next_seq`` are durable. A value of 1 accepts the offer."""

    group: int
    term: int
    transfer: int
    next_seq: int
    boot: int


class CommitNotice(PeerMessage, frozen=True, tag=11):
    """Announces the leader's commit index. It has no response."""

    group: int
    term: int
    commit: int


SHORT_TIMEOUT_FLAG = 1 << 63
"""Reserved in ``Heartbeat.seq``. Releases up to 1.0.0rc1 set it to allow a shorter failure timeout."""


class Heartbeat(PeerMessage, frozen=True, tag=12):
    """Shows that the sender is alive.

    ``digest`` is a hash of the shared groups that the sender leads. ``commits`` lists the commit indexes that
    the receiver has not acknowledged yet.
    """

    boot: int
    seq: int
    digest: int
    commits: Sequence[GroupClaim]


class HeartbeatResponse(PeerMessage, frozen=True, tag=13):
    """Acknowledges heartbeat ``seq`` of the node process with boot ID ``request_boot``."""

    boot: int
    request_boot: int
    seq: int


class ClaimsRequest(PeerMessage, frozen=True, tag=14):
    """Asks a peer which groups it leads, after a reconnect or when its heartbeat's digest differs from ours."""

    boot: int


class Claims(PeerMessage, frozen=True, tag=15):
    """Lists all groups that the sender leads and the receiver is a member of."""

    boot: int
    claims: Sequence[GroupClaim]


GroupMessage = (
    PreVote
    | PreVoteResponse
    | RequestVote
    | RequestVoteResponse
    | AppendEntries
    | AppendEntriesResponse
    | TimeoutNow
    | InstallSnapshot
    | SnapshotChunk
    | SnapshotResponse
    | CommitNotice
)
ORDERED_MESSAGES = (AppendEntries, InstallSnapshot, SnapshotChunk, TimeoutNow, CommitNotice)
"""Message types that must reach a follower in order. All others are small and may overtake them."""
NodeMessage = Heartbeat | HeartbeatResponse | ClaimsRequest | Claims
Message = GroupMessage | NodeMessage
