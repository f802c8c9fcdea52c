"""Fences the runners of operations at the queue that stores their messages (docs/design/operations.md#runners).

A *runner* publishes on an operator's behalf, such as the node of a replay. It first *registers* its term with the
queue. The queue then rejects the batches of earlier terms, as a Raft follower rejects a deposed leader, and
reports which messages of the operation it has stored. A message is identified by its position in its source.
"""

from __future__ import annotations

from dataclasses import dataclass, field
from struct import Struct
from typing import Final, NamedTuple

from brokers.embedded.engine.core.queue.entries import (
    KEY_INDEX_MASK,
    RUNNER,
    RUNNER_KEY_FLAG,
    DeduplicationKey,
    Run,
)
from brokers.embedded.engine.core.queue.forwarding import RUN_BYTES
from brokers.embedded.engine.core.queue.intervals import IntervalSet

MAX_OPERATIONS: Final = 256
"""The operations that a queue remembers. The one that published least recently is evicted."""
MAX_UNSAVED_MESSAGES: Final = 16_384
"""The messages that a runner may publish beyond its operation's last checkpoint."""
MAX_RUNS: Final = 4 * MAX_UNSAVED_MESSAGES
"""Limits the position ranges of all operations to about 5 MiB. Consecutive positions form one range."""
RECORD_BYTES: Final = 400

_RUNNER_ID: Final = Struct(">QQ")


class RunnerId(NamedTuple):
    """A runner of ``operation``, which is a hash. Terms are Unix times in nanoseconds that only increase."""

    operation: int
    term: int

    def encode_entry(self) -> bytes:
        return bytes((RUNNER,)) + _RUNNER_ID.pack(*self)


def decode_runner_entry(payload: bytes) -> RunnerId:
    return RunnerId(*_RUNNER_ID.unpack_from(payload, 1))


class RunnerTag(NamedTuple):
    """Marks a runner's batch. The operation has saved its progress below the position ``saved``."""

    runner: RunnerId
    saved: int


@dataclass(slots=True)
class SourceRange:
    """The ``size`` messages of a batch from ``batch_index`` on, whose source positions start at ``first``."""

    batch_index: int
    first: int
    size: int


def encode_range(tag: RunnerTag, source: SourceRange) -> DeduplicationKey:
    """Store a range among a batch's keys, so that it is committed, copied and repaired with the messages."""
    index = source.batch_index | RUNNER_KEY_FLAG
    return DeduplicationKey(index, _RUNNER_ID.pack(*tag.runner), tag.saved, source.first, source.size)


def is_range(key: DeduplicationKey) -> bool:
    return key.batch_index & RUNNER_KEY_FLAG == RUNNER_KEY_FLAG


def decode_range(key: DeduplicationKey) -> tuple[RunnerTag, SourceRange]:
    index, runner, saved, first, size = key
    tag = RunnerTag(RunnerId(*_RUNNER_ID.unpack(runner)), saved)
    return tag, SourceRange(index & KEY_INDEX_MASK, first, size)


@dataclass(slots=True)
class OperationRecord:
    """An operation's newest term, and the source positions from ``floor`` on that the queue has stored."""

    term: int
    evicted_term: int
    """The table's ``evicted_term`` when this record was created."""
    floor: int = 0
    stored: IntervalSet = field(default_factory=IntervalSet)

    def forget_below(self, position: int) -> None:
        if position > self.floor:
            self.stored.remove(0, position)
            self.floor = position


class StoredRunners(NamedTuple):
    """A ``RunnerTable`` in a snapshot. ``records`` has each operation with its record's fields."""

    evicted_term: int
    records: list[tuple[int, int, int, int, list[Run]]]


class RunnerTable:
    """The replicated records of the operations that have published to a queue, least recently active first."""

    def __init__(self) -> None:
        self.records: dict[int, OperationRecord] = {}
        self.evicted_term = 0
        """The highest term of an evicted record. An operation that started later has never been evicted."""

    def get_term(self, operation: int) -> int:
        """Return the newest registered term, or 0."""
        record = self.records.get(operation)
        return 0 if record is None else record.term

    def register(self, runner: RunnerId) -> None:
        record = self.records.pop(runner.operation, None) or OperationRecord(runner.term, self.evicted_term)
        record.term = max(record.term, runner.term)
        if len(self.records) >= MAX_OPERATIONS:
            evicted = self.records.pop(next(iter(self.records)))
            self.evicted_term = max(self.evicted_term, evicted.term)
        self.records[runner.operation] = record

    def record_batch(self, keys: list[DeduplicationKey], accepted: int) -> None:
        """Record the first ``accepted`` messages of a runner's batch, which has the ranges ``keys``."""
        tag = decode_range(keys[0])[0]
        record = self.records.pop(tag.runner.operation, None)
        if record is None:
            return
        self.records[tag.runner.operation] = record
        record.forget_below(tag.saved)
        for key in keys:
            source = decode_range(key)[1]
            record.stored.add(source.first, source.first + min(source.size, accepted - source.batch_index))
        excess = self._count_runs() - MAX_RUNS
        for oldest in self.records.values():
            if excess <= 0:
                break
            excess -= oldest.stored.count_runs()
            oldest.forget_below(oldest.stored.ceiling)

    def _count_runs(self) -> int:
        return sum([record.stored.count_runs() for record in self.records.values()])

    def memory_bytes(self) -> int:
        return RECORD_BYTES * len(self.records) + RUN_BYTES * self._count_runs() if self.records else 0

    def dump(self) -> StoredRunners:
        records = [
            (operation, record.term, record.evicted_term, record.floor, list(record.stored.runs()))
            for operation, record in self.records.items()
        ]
        return StoredRunners(self.evicted_term, records)

    @classmethod
    def load(cls, stored: StoredRunners) -> RunnerTable:
        table = cls()
        table.evicted_term = stored.evicted_term
        for operation, term, evicted_term, floor, runs in stored.records:
            table.records[operation] = OperationRecord(term, evicted_term, floor, IntervalSet(0, runs))
        return table
