"""A reference model of the log's contents after each ``append``, and a comparison with a real log."""

from __future__ import annotations

import copy
import random
from dataclasses import dataclass, field

from brokers.embedded.engine.core.raft.records import Entry, HardState, Record, Removed, Snapshot
from tests.unit.engine.storage.temporary_log import LogHarness, entry


@dataclass
class GroupModel:
    entries: dict[int, Entry] = field(default_factory=dict)
    hard: HardState | None = None
    snapshot: Snapshot | None = None

    @property
    def last(self) -> int:
        base = self.snapshot.index if self.snapshot else 0
        return max(self.entries, default=base)

    @property
    def term(self) -> int:
        return max([item.term for item in self.entries.values()] + [self.hard.term if self.hard else 1])

    @property
    def gap(self) -> int | None:
        """Return the first missing index above the snapshot, or None.

        Later entries belong to an incoming snapshot.
        """
        base = self.snapshot.index if self.snapshot else 0
        return next((index for index in range(base + 1, self.last) if index not in self.entries), None)


State = dict[int, GroupModel]


def after_restart(state: State) -> State:
    """Return the state after a restart, which discards the entries of an incomplete snapshot."""
    state = copy.deepcopy(state)
    for group in state.values():
        gap = group.gap
        if gap is not None:
            group.entries = {key: item for key, item in group.entries.items() if key < gap}
    return state


def apply(state: State, records: list[Record]) -> State:
    """Return the state after appending ``records``."""
    state = copy.copy(state)
    for record in records:
        if isinstance(record, Removed):
            state.pop(record.group, None)
            continue
        group = state[record.group] = copy.deepcopy(state.get(record.group, GroupModel()))
        if isinstance(record, Entry):
            group.entries = {key: item for key, item in group.entries.items() if key < record.index}
            group.entries[record.index] = record
        elif isinstance(record, HardState):
            group.hard = record
        else:
            group.entries = {key: item for key, item in group.entries.items() if key >= record.keep_from}
            group.snapshot = record
    return state


def random_call(state: State, rng: random.Random) -> list[Record]:
    """Return the records of one random ``append`` call of the kind that Raft makes."""
    records: list[Record] = []
    for _ in range(rng.randint(1, 3)):
        number = rng.randint(1, 4)
        group = state.get(number, GroupModel())
        base = group.snapshot.index if group.snapshot else 0
        roll = rng.random()
        new_records: list[Record] = []
        gap = group.gap
        if gap is not None:
            low = next(index for index in range(gap, group.last + 1) if index in group.entries)
            if roll < 0.3:
                new_records = [HardState(number, group.term + 1, 0), entry(number, gap, group.term + 1, 50)]
            elif roll < 0.6:
                new_records = [
                    Snapshot(number, group.last, group.entries[group.last].term, b"m", b"i" * 30, low)
                ]
            elif roll < 0.8 and gap - 1 > base:  # a local snapshot while another one is being received
                index = rng.randint(base + 1, gap - 1)
                keep = rng.randint(min(group.entries), index + 1)
                new_records = [Snapshot(number, index, group.entries[index].term, b"m", b"s" * 30, keep)]
        elif roll < 0.04 and group.last:
            first = group.last + rng.randint(2, 6)
            new_records = [entry(number, first + step, group.term, 60) for step in range(rng.randint(1, 4))]
        elif roll < 0.6:
            new_records = [
                entry(number, group.last + 1 + step, group.term, rng.choice((0, 10, 100, 900)))
                for step in range(rng.randint(1, 4))
            ]
        elif roll < 0.7 and group.last > base:
            index = rng.randint(base + 1, group.last)
            term = group.term + 1
            new_records = [HardState(number, term, 0), entry(number, index, term, 50)]
        elif roll < 0.8:
            new_records = [HardState(number, group.term + rng.randint(0, 1), rng.randint(1, 3))]
        elif roll < 0.95 and group.entries:
            index = rng.choice(sorted(group.entries))
            if index >= base:
                keep = rng.randint(min(group.entries), index + 1)
                new_records = [Snapshot(number, index, group.entries[index].term, b"m", b"s" * 30, keep)]
        elif roll > 0.98 and number in state:
            new_records = [Removed(number)]
        records += new_records
        state = apply(state, new_records)
    return records


def difference(log: LogHarness, state: State) -> str | None:
    """Describe how a freshly opened ``log`` differs from ``state``, or return None if they match."""
    state = after_restart(state)
    if set(log.images) - {number for number, group in state.items() if group != GroupModel()}:
        return f"groups {sorted(log.images)} instead of {sorted(state)}"
    for number, group in state.items():
        image = log.images.get(number)
        if image is None:
            if group != GroupModel():
                return f"group {number} is missing"
            continue
        if image.damaged is not None:
            return f"group {number} damaged from {image.damaged}"
        if image.snapshot != group.snapshot:
            return f"group {number}: snapshot {image.snapshot} instead of {group.snapshot}"
        if group.hard is not None and image.hard != group.hard:
            return f"group {number}: {image.hard} instead of {group.hard}"
        if image.last != max(group.last, group.snapshot.index if group.snapshot else 0):
            return f"group {number}: last {image.last} instead of {group.last}"
        low = min(group.entries, default=image.last + 1)
        if image.first != low:
            return f"group {number}: first {image.first} instead of {low}"
        if low <= image.last:
            stored = log.read_entries(number, low, image.last)
            if stored != [group.entries[index] for index in range(low, image.last + 1)]:
                return f"group {number}: entries differ"
            terms = [(item.index, item.term) for item in stored]
            runs = [item for at, item in enumerate(terms) if not at or terms[at - 1][1] != item[1]]
            if image.terms != runs:
                return f"group {number}: terms {image.terms} instead of {runs}"
    return None
