"""State shared by the Raft groups of one node: identity, peers, timers, and pending output."""

from __future__ import annotations

import heapq
from collections.abc import Callable, Iterator
from enum import IntEnum
from typing import TYPE_CHECKING, NamedTuple

from brokers.embedded.engine.core.raft.messages import AppendEntriesResponse, Message, RequestVoteResponse
from brokers.embedded.engine.core.raft.peers import Peer
from brokers.embedded.engine.core.raft.records import Entry, Record, Snapshot, SnapshotReader
from brokers.embedded.engine.core.raft.types import Random, Ready, Settings

if TYPE_CHECKING:
    from brokers.embedded.engine.core.raft.group import Group
    from brokers.embedded.engine.core.raft.peers import Progress


class Timer(IntEnum):
    """The types of per-group timers."""

    ELECTION = 0
    QUORUM = 1
    TRANSFER = 2


class Timers:
    """A heap of deadlines. A group has at most one timer of each kind; setting it again replaces it."""

    def __init__(self, on_set: Callable[[], None]) -> None:
        self._on_set = on_set
        self._heap: list[tuple[float, int, int, Timer]] = []
        self._current: dict[tuple[int, Timer], tuple[float, int]] = {}
        self._serial = 0

    def set(self, group: int, kind: Timer, when: float) -> None:
        self._serial += 1
        self._current[group, kind] = (when, self._serial)
        heapq.heappush(self._heap, (when, self._serial, group, kind))
        self._on_set()

    def clear(self, group: int, kind: Timer) -> None:
        self._current.pop((group, kind), None)

    def is_set(self, group: int, kind: Timer) -> bool:
        return (group, kind) in self._current

    def pop_due(self, now: float) -> Iterator[tuple[int, Timer]]:
        """Remove and yield ``(group, kind)`` for each expired timer."""
        while self.next_deadline() <= now:
            _, _, group, kind = heapq.heappop(self._heap)
            del self._current[group, kind]
            yield group, kind

    def next_deadline(self) -> float:
        """Return the earliest deadline, or infinity if there is none."""
        heap = self._heap
        while heap:
            when, serial, group, kind = heap[0]
            # Replaced and cleared timers stay in the heap, and are discarded here.
            if self._current.get((group, kind)) == (when, serial):
                return when
            heapq.heappop(heap)
        return float("inf")


class InstallDone(NamedTuple):
    """Local event: a received snapshot and all of its entries are durable."""

    group: int
    snapshot: Snapshot


class RepairDone(NamedTuple):
    """Local event: the repair of a damaged log is durable."""

    group: int


LocalEvent = RequestVoteResponse | InstallDone | RepairDone
"""An event that a group receives once its own records are durable."""


class NodeContext:
    """The services and state that a node provides to its groups. Times are in seconds.

    Attributes:
        peer_timeout: A peer that is silent for this long is considered failed.
        grace_until: No peer times out before this time, because this node was paused and has unread input.
        election_duration: Moving average of recent election durations.
        token: The number of the write batch being collected. Each ``Ready`` with records has one.
        durable_token: All batches up to this one are on disk. A message that depends on a later batch is held
            until that batch is durable.
        reschedule: Tells the driver that the time of the next tick may have changed.
        deferring_groups: The groups with uncommitted entries that a spare follower has not been sent.
    """

    def __init__(
        self,
        me: int,
        boot: int,
        reader: SnapshotReader,
        rng: Random,
        settings: Settings,
        reschedule: Callable[[], None],
    ) -> None:
        self.me = me
        self.boot = boot
        self.reader = reader
        self.rng = rng
        self.settings = settings
        self.now = 0.0
        self.reschedule = reschedule
        self.deferring_groups: dict[int, None] = {}
        self.grace_until = 0.0
        self.election_duration = 0.0
        self.peer_timeout = settings.failure_timeout
        self.peers: dict[int, Peer] = {}
        self.timers = Timers(reschedule)
        self.token = 1
        self.durable_token = 0
        self.ready = Ready()
        """The records, messages and commits collected since the last ``take_ready``."""
        self.dirty_groups: dict[int, None] = {}
        self.maybe_non_voting: set[int] = set()
        """Includes every group in which this node is a learner or is damaged, so that no report scans them all."""
        self.awaiting_response: dict[tuple[int, int], Progress] = {}
        self.transfer_count = 0
        self._held_messages: dict[int, list[tuple[int, Message]]] = {}
        self._local_events: dict[int, list[LocalEvent]] = {}
        self._written: dict[int, dict[int, tuple[int, int]]] = {}

    def peer(self, node: int) -> Peer:
        """Return the state of ``node``, creating it on first use."""
        peer = self.peers.get(node)
        if peer is None:
            peer = self.peers[node] = Peer(node, self.now)
        return peer

    def revive(self, peer: Peer) -> None:
        """Mark ``peer`` as alive after a silence."""
        peer.is_alive = True
        self.reschedule()

    def prefer(self, peer: Peer) -> None:
        """Give ``peer`` the highest rank. The follower that becomes a spare one competes for the next entry."""
        peer.rank = 1 + max([other.rank for other in self.peers.values()])
        self.start_race()

    def start_race(self) -> None:
        for peer in self.peers.values():
            peer.is_racing = True

    def random_between(self, low: float, high: float) -> float:
        return self.rng.uniform(low, high)

    def mark_dirty(self, group: Group) -> None:
        """Have the next ``take_ready`` replicate and apply the entries of ``group``."""
        self.dirty_groups[group.id] = None

    def record(self, group: Group, record: Record) -> None:
        """Add ``record`` to the current write batch."""
        self.ready.records.append(record)
        group.write_token = self.token

    def record_leader_entry(self, group: Group, entry: Entry) -> None:
        """Add a leader's own entry to the write batch. It counts toward the quorum once it is durable."""
        self.ready.records.append(entry)
        token = group.write_token = self.token
        written = self._written.get(token)
        if written is None:
            written = self._written[token] = {}
        written[entry[0]] = (entry[2], entry[1])

    def send(self, node: int, message: Message) -> None:
        """Send ``message`` without waiting for the disk."""
        self.ready.messages.append((node, message))

    def send_durable(self, group: Group, node: int, message: Message) -> None:
        """Send ``message`` once all records that ``group`` has written so far are durable."""
        if group.write_token <= self.durable_token:
            self.ready.messages.append((node, message))
        else:
            self._held_messages.setdefault(group.write_token, []).append((node, message))

    def acknowledge(self, group: Group, node: int, message: AppendEntriesResponse) -> None:
        """Send a successful response like ``send_durable``, merging consecutive ones of the same group and term."""
        if group.write_token <= self.durable_token:
            self.ready.messages.append((node, message))
            return
        held = self._held_messages.setdefault(group.write_token, [])
        if held:
            last_node, last = held[-1]
            if (
                last_node == node
                and type(last) is AppendEntriesResponse
                and last.group == message.group
                and last.term == message.term
                and last.success
            ):
                if message.match_index >= last.match_index:
                    held[-1] = (node, message)
                return
        held.append((node, message))

    def notify_when_durable(self, group: Group, message: LocalEvent) -> None:
        """Queue a local event, which ``persisted`` returns once the latest record of ``group`` is durable."""
        self._local_events.setdefault(group.write_token, []).append(message)

    def forget(self, group: int) -> None:
        """Drop the held messages and events of a removed group, so that they cannot affect it if it is added
        again.
        """
        for held in self._held_messages.values():
            held[:] = [item for item in held if getattr(item[1], "group", None) != group]
        for events in self._local_events.values():
            events[:] = [message for message in events if message.group != group]

    def persisted(self, token: int) -> tuple[dict[int, tuple[int, int]], list[LocalEvent]]:
        """Mark the write batches up to ``token`` as durable, and release the messages held for them.

        Return the leader entries that became durable, as ``{group: (term, index)}``, and the due local
        events.

        Raises:
            ValueError: If ``token`` has not been issued yet.
        """
        if token >= self.token:
            raise ValueError(
                f"a disk write was reported as complete, but its token {token} has not been issued yet "
                f"(the next one is {self.token})"
            )
        written: dict[int, tuple[int, int]] = {}
        events: list[LocalEvent] = []
        while self.durable_token < token:
            self.durable_token += 1
            written.update(self._written.pop(self.durable_token, ()))
            self.ready.messages.extend(self._held_messages.pop(self.durable_token, ()))
            events.extend(self._local_events.pop(self.durable_token, ()))
        return written, events
