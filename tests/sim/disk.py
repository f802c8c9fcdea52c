"""A simulated disk that tracks appended records, durable records and the state after a crash."""

from __future__ import annotations

from collections.abc import Sequence

from brokers.embedded.engine.core.raft.log import merge
from brokers.embedded.engine.core.raft.records import (
    KIND_CONFIG,
    Entry,
    GroupImage,
    HardState,
    Record,
    Removed,
    Snapshot,
)


class GroupStore:
    """The replayed records of one Raft group. The log may have a gap during a snapshot transfer."""

    def __init__(self, group: int) -> None:
        self.group = group
        self.hard = HardState(group, 0, 0)
        self.snapshot: Snapshot | None = None
        self.entries: dict[int, Entry] = {}
        self.last = 0
        self.damaged: int | None = None

    def copy(self) -> GroupStore:
        other = GroupStore(self.group)
        other.hard = self.hard
        other.snapshot = self.snapshot
        other.last = self.last
        other.entries = dict(self.entries)
        other.damaged = self.damaged
        return other

    def apply(self, record: Record) -> None:
        if isinstance(record, Entry):
            for index in range(record.index, self.last + 1):
                self.entries.pop(index, None)
            if record.index <= self.base:
                self.snapshot = None  # a damaged member starts over
            self.entries[record.index] = record
            self.last = record.index
        elif isinstance(record, HardState):
            self.hard = record
        elif isinstance(record, Snapshot):
            self._snapshot(record)

    def _snapshot(self, snapshot: Snapshot) -> None:
        entry = self.entries.get(snapshot.index)
        if snapshot.index > self.base and (entry is None or entry.term != snapshot.term):
            self.entries = {i: e for i, e in self.entries.items() if i <= snapshot.index}
            self.last = snapshot.index
        self.snapshot = snapshot
        self.entries = {i: e for i, e in self.entries.items() if i >= snapshot.keep_from}

    @property
    def base(self) -> int:
        """The last index that the snapshot covers."""
        return self.snapshot.index if self.snapshot is not None else 0

    def has_index(self, index: int) -> bool:
        """Return whether the log or the snapshot covers ``index``."""
        return index <= self.base or (index in self.entries and index - 1 >= 0)

    def image(self) -> GroupImage:
        """Return the state that recovery would produce after a restart."""
        last = self.base
        while last + 1 in self.entries:
            last += 1
        present = sorted(index for index in self.entries if index <= last)
        first = present[0] if present else last + 1
        terms = merge([(index, self.entries[index].term) for index in present])
        configs = tuple(index for index in present if self.entries[index].kind == KIND_CONFIG)
        return GroupImage(self.group, self.hard, self.snapshot, first, last, terms, self.damaged, configs)


class Disk:
    """All groups of a node. ``read`` sees ``appended``; only ``durable`` survives a crash."""

    def __init__(self) -> None:
        self.appended: dict[int, GroupStore] = {}
        self.durable: dict[int, GroupStore] = {}
        self.queue: list[tuple[int, list[Record]]] = []

    @staticmethod
    def _apply(stores: dict[int, GroupStore], record: Record) -> None:
        if isinstance(record, Removed):
            stores.pop(record.group, None)
            return
        store = stores.get(record.group)
        if store is None:
            store = stores[record.group] = GroupStore(record.group)
        store.apply(record)

    def append(self, token: int, records: list[Record]) -> None:
        """Queue a batch for the next sync."""
        for record in records:
            self._apply(self.appended, record)
        self.queue.append((token, records))

    def sync(self, count: int) -> int:
        """Make the first ``count`` batches durable and return their highest token."""
        token = 0
        for number, records in self.queue[:count]:
            token = max(token, number)
            for record in records:
                self._apply(self.durable, record)
        del self.queue[:count]
        return token

    def crash(self, surviving: int) -> None:
        """Simulate a crash in which only the first ``surviving`` unsynced records reach the disk."""
        for _, records in self.queue:
            for record in records[:surviving]:
                self._apply(self.durable, record)
            surviving -= len(records)
            if surviving <= 0:
                break
        self.queue.clear()
        self.appended = {group: store.copy() for group, store in self.durable.items()}

    def unsynced(self) -> int:
        """Return the number of records that are not synced yet."""
        return sum(len(records) for _, records in self.queue)

    def read(self, group: int, low: int, high: int, max_bytes: int) -> list[Entry]:
        """See ``LogReader``."""
        store = self.appended.get(group)
        if store is None or low not in store.entries:
            raise LookupError(f"entry {low} of group {group} is not in the log")
        entries: list[Entry] = []
        size = 0
        for index in range(low, high + 1):
            entry = store.entries.get(index)
            if entry is None:
                break
            size += len(entry.payload)
            if entries and size > max_bytes:
                break
            entries.append(entry)
        return entries

    def snapshot(self, group: int) -> Snapshot:
        """See ``SnapshotReader``."""
        store = self.appended.get(group)
        if store is None or store.snapshot is None:
            raise LookupError(f"group {group} has no snapshot")
        return store.snapshot

    def images(self) -> Sequence[GroupImage]:
        """Return the recovered state of every group."""
        return [store.image() for store in self.durable.values()]
