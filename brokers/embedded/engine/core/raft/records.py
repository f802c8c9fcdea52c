"""The records that Raft asks storage to persist, and the group state that storage returns after a restart.

This is the interface between ``core.raft`` and ``storage``. All types are plain tuples, so that neither
package depends on the other's internals.
"""

from __future__ import annotations

from typing import Final, NamedTuple, Protocol

METADATA_GROUP: Final = 0
"""The Raft group that replicates the metadata. Every other group replicates a queue."""

KIND_NOOP: Final = 0
"""The empty entry with which a leader starts its term."""
KIND_CONFIG: Final = 1
"""A membership change. The payload is an encoded ``Membership``."""
KIND_DATA: Final = 2
"""A state machine command, opaque to Raft and to storage."""


class Entry(NamedTuple):
    """An entry of a group's Raft log, as stored on disk.

    Writing an entry at an existing index replaces that entry and all later ones.
    """

    group: int
    index: int  # type: ignore[assignment]  # Raft's term; it shadows the unused tuple.index
    term: int
    kind: int
    payload: bytes


class HardState(NamedTuple):
    """The persistent state of a member (Raft paper, figure 2): currentTerm and votedFor (0: none)."""

    group: int
    term: int
    vote: int
    required_index: int = 0
    """The log index that the member must reach before it campaigns; see ``Group.required_index``."""


class Snapshot(NamedTuple):
    """A group's applied state at ``index``. Entries up to that index may have been dropped.

    ``membership`` is the encoded membership at ``index``, and ``state`` is opaque to Raft. Message bodies
    stay in the log, so the state still refers to the entries ``[keep_from, index]``. They are part of the
    snapshot.
    """

    group: int
    index: int  # type: ignore[assignment]  # Raft's term; it shadows the unused tuple.index
    term: int
    membership: bytes
    state: bytes
    keep_from: int


class Removed(NamedTuple):
    """Marks a group as removed from this node. All of its records may be dropped."""

    group: int


Record = Entry | HardState | Snapshot | Removed


class GroupImage(NamedTuple):
    """A group as recovered from disk.

    Attributes:
        first: The lowest index present.
        last: The highest index present, or ``first - 1`` if the log is empty.
        terms: ``(first index, term)`` of each term in the log, in ascending order.
        damaged: The first index whose record was lost even though it had been synced, or None. Such a member
            must not vote or lead until its peers have repaired it.
        configs: The indexes of the ``KIND_CONFIG`` entries in ascending order, or None if the log must be
            scanned for them.
    """

    group: int
    hard: HardState
    snapshot: Snapshot | None
    first: int
    last: int
    terms: list[tuple[int, int]]
    damaged: int | None
    configs: tuple[int, ...] | None = None


class UnreadableRecord(Exception):
    """An entry or snapshot is in the log, but its payload is damaged. It may be readable again after a repair."""


class LogReader(Protocol):
    """Read access to the entries of all groups on a node, including entries that are not synced yet."""

    def read(self, group: int, low: int, high: int, max_bytes: int) -> list[Entry]:
        """Return the entries of ``group`` from ``low`` to ``high``, inclusive.

        Stop before the payloads would exceed ``max_bytes``, but return at least one entry.

        Raises:
            LookupError: If ``low`` is not in the log.
            UnreadableRecord: If entry ``low`` is damaged.
        """


class SnapshotReader(LogReader, Protocol):
    """A log reader that also provides the snapshots from which lagging members are rebuilt."""

    def snapshot(self, group: int) -> Snapshot:
        """Return the latest snapshot of ``group`` whose entries are still in the log.

        Raises:
            LookupError: If there is none.
            UnreadableRecord: If it is damaged.
        """
