"""Raft safety invariants (Raft paper, Figure 3), checked after every simulated event."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass
from zlib import crc32

from brokers.embedded.engine.core.raft.messages import (
    AppendEntriesResponse,
    Message,
    PreVoteResponse,
    RequestVote,
    RequestVoteResponse,
    SnapshotResponse,
)
from brokers.embedded.engine.core.raft.records import KIND_CONFIG, KIND_NOOP, Entry, Record, Snapshot
from brokers.embedded.engine.core.raft.types import Membership, Status
from tests.sim.disk import Disk


class Violation(AssertionError):
    """A safety invariant or guarantee was violated."""


@dataclass
class CommittedEntry:
    """A committed entry and the state hash after it. It was committed in ``term`` or earlier."""

    entry: Entry
    digest: int
    term: int


def initial_digest(group: int) -> int:
    """Return the hash of the initial state of ``group``."""
    return crc32(b"%d" % group)


def chain_digest(digest: int, entry: Entry) -> int:
    """Return the state machine's hash after applying ``entry``."""
    return crc32(b"%d %d %d " % (entry.index, entry.term, entry.kind) + entry.payload, digest)


class Checks:
    """Checks invariants across all nodes, with a global view of their state."""

    def __init__(
        self,
        holds: Callable[[int, Entry], bool],
        memberships: Callable[[int], set[tuple[int, ...]]],
    ) -> None:
        self.holds = holds
        self.memberships = memberships
        self.leaders: dict[tuple[int, int], tuple[int, int]] = {}
        self.committed_entries: dict[int, dict[int, CommittedEntry]] = {}
        self.written_entries: dict[tuple[int, int, int], tuple[int, bytes]] = {}
        self.previous_terms: dict[tuple[int, int, int], int] = {}
        self.confirmed: dict[bytes, tuple[int, int]] = {}
        self.highest_applied: dict[int, int] = {}
        self.votes: dict[tuple[int, int, int], int] = {}

    def check_leader(self, group: int, term: int, node: int, boot: int, disk: Disk) -> None:
        """Check election safety (one leader per term) and leader completeness."""
        other = self.leaders.setdefault((group, term), (node, boot))
        if other != (node, boot):
            raise Violation(f"group {group} term {term}: led by {other} and by {(node, boot)}")
        store = disk.appended[group]
        for index in range(max(store.base + 1, 1), self.highest_applied.get(group, 0) + 1):
            decided = self.committed_entries[group][index]
            if decided.term < term and store.entries.get(index) != decided.entry:
                raise Violation(
                    f"group {group} term {term}: leader {node} has {store.entries.get(index)} at "
                    f"{index}, but {decided.entry} was committed in term {decided.term} or earlier"
                )

    def check_membership(self, node: int, status: Status, disk: Disk) -> None:
        """Check that the active membership is the last one in the log, committed or not."""
        store = disk.appended.get(status.group)
        if store is None or status.installing or status.damaged:
            return
        above = range(store.base + 1, status.last + 1)
        configs = [store.entries[i] for i in above if store.entries[i].kind == KIND_CONFIG]
        if configs:
            latest = Membership.decode(configs[-1].payload)
        elif store.snapshot is not None:
            latest = Membership.decode(store.snapshot.membership)
        else:
            return
        if latest != status.membership:
            raise Violation(
                f"group {status.group}: node {node} uses membership {status.membership}, but its log has "
                f"{latest}"
            )

    def check_log_matching(self, record: Record, disk: Disk) -> None:
        """Check log matching: (index, term) determines an entry and, by induction, all earlier ones."""
        if not isinstance(record, Entry) or record.term == 0:
            return
        key = (record.group, record.index, record.term)
        value = (record.kind, record.payload)
        if self.written_entries.setdefault(key, value) != value:
            raise Violation(f"two different entries at {key}: {self.written_entries[key]} and {value}")
        store = disk.appended[record.group]
        if store.damaged is not None and record.index > store.damaged:
            return  # earlier entries may be left over from the corruption; recovery ignores them
        before = store.entries.get(record.index - 1)
        if before is not None and before.term:
            term = self.previous_terms.setdefault(key, before.term)
            if term != before.term:
                raise Violation(f"entry {key} follows an entry of term {term} and one of term {before.term}")

    def check_applied(self, group: int, entry: Entry, digest: int, node: int, term: int) -> None:
        """Check state machine safety: all nodes apply the same entries and reach the same states."""
        decided = self.committed_entries.setdefault(group, {})
        committed = decided.setdefault(entry.index, CommittedEntry(entry, digest, term))
        if committed.entry != entry or committed.digest != digest:
            raise Violation(
                f"group {group} index {entry.index}: node {node} applies {entry} ({digest:08x}), but "
                f"{committed.entry} ({committed.digest:08x}) was committed"
            )
        if entry.index > self.highest_applied.get(group, 0):
            if entry.index != self.highest_applied.get(group, 0) + 1:
                raise Violation(f"group {group}: index {entry.index} is applied before lower indexes")
            self.highest_applied[group] = entry.index
            self._check_on_majority(group, entry)

    def _check_on_majority(self, group: int, entry: Entry) -> None:
        """Check that a committed entry is durable on a majority, including disks lost since then."""
        for voters in self.memberships(group):
            holders = sum([self.holds(number, entry) for number in voters])
            if 2 * holders > len(voters):
                return
        raise Violation(f"group {group}: {entry} is committed and not on the disks of a majority")

    def check_restored(self, group: int, index: int, digest: int, node: int) -> None:
        """Check that a snapshot's state equals the result of applying the committed entries."""
        decided = self.committed_entries.get(group, {}).get(index)
        expected = initial_digest(group) if not index else None if decided is None else decided.digest
        if expected != digest:
            raise Violation(
                f"group {group}: node {node} restores a state at {index} that never existed: {decided}"
            )

    def check_installed(self, snapshot: Snapshot, membership: Membership) -> None:
        """Check that an installed snapshot carries the committed membership, and that it is active."""
        decided = self.committed_entries[snapshot.group]
        for index in range(snapshot.index, 0, -1):
            if decided[index].entry.kind == KIND_CONFIG:
                expected = Membership.decode(decided[index].entry.payload)
                snapshot_membership = Membership.decode(snapshot.membership)
                if expected not in (snapshot_membership, membership) or snapshot_membership != membership:
                    raise Violation(
                        f"{snapshot} has membership {snapshot_membership}, active is "
                        f"{membership}, committed is {expected}"
                    )
                return

    def check_confirmed(self, group: int, index: int, payload: bytes) -> None:
        """Check that a proposal is confirmed only once, at the index where it was committed."""
        if self.confirmed.setdefault(payload, (group, index)) != (group, index):
            raise Violation(f"{payload!r} is confirmed at {self.confirmed[payload]} and at {(group, index)}")
        decided = self.committed_entries[group][index].entry
        if decided.payload != payload or decided.kind in (KIND_NOOP, KIND_CONFIG):
            raise Violation(f"{payload!r} is confirmed at {index}, where {decided} was committed")

    def check_outgoing(
        self, node: int, boot: int, peer: int, message: Message, disk: Disk, damaged: bool
    ) -> None:
        """Check that votes and acknowledgments are sent only after their state is durable."""
        if isinstance(message, RequestVote):
            self._check_vote(node, node, message.group, message.term, disk)
        elif isinstance(message, RequestVoteResponse) and message.granted:
            self._check_vote(node, peer, message.group, message.term, disk)
        elif isinstance(message, AppendEntriesResponse) and message.success:
            store = disk.durable.get(message.group)
            if store is None:
                if message.match_index:
                    raise Violation(f"node {node} acknowledges {message} and has nothing on disk")
                return
            if store.hard.term == message.term and not store.has_index(message.match_index):
                raise Violation(
                    f"node {node} acknowledges {message.match_index} of group {message.group}, but its "
                    f"durable log ends at {store.last}"
                )
        if damaged and (
            (isinstance(message, RequestVoteResponse | PreVoteResponse) and message.granted)
            or isinstance(message, RequestVote)
        ):
            raise Violation(f"damaged node {node} sends {message}")
        if isinstance(message, SnapshotResponse) and message.boot != boot:
            raise Violation(f"node {node} responds with a different boot ID")

    def check_commit_term(self, group: int, commit: Entry, term: int, node: int) -> None:
        """Check that a leader commits by counting replicas only for entries of its own term."""
        if commit.term != term:
            raise Violation(f"group {group}: node {node} leads term {term} and commits up to {commit}")

    def _check_vote(self, node: int, candidate: int, group: int, term: int, disk: Disk) -> None:
        if self.votes.setdefault((group, node, term), candidate) != candidate:
            earlier = self.votes[group, node, term]
            raise Violation(f"group {group} term {term}: node {node} votes for {earlier} and {candidate}")
        store = disk.durable.get(group)
        hard = store.hard if store is not None else None
        if hard is None or hard.term < term or (hard.term == term and hard.vote != candidate):
            raise Violation(
                f"node {node} votes for {candidate} in term {term} of group {group}, but its durable state "
                f"is {hard}"
            )
