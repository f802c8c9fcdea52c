"""In-memory metadata of a group's Raft log: indexes and terms, without payloads."""

from __future__ import annotations

from bisect import bisect_right
from dataclasses import dataclass, field

Runs = list[tuple[int, int]]


@dataclass(slots=True, eq=False)
class LogIndex:
    """The index range and the run-length encoded terms of a log.

    Entries ``first`` to ``last`` are present. The snapshot covers everything up to ``snapshot_index``, but
    entries below it may still be present because the snapshot refers to them. ``base_term`` is the term at
    ``first - 1``, or None if it is unknown.
    """

    snapshot_index: int = 0
    snapshot_term: int = 0
    first: int = 1
    last: int = 0
    last_term: int = 0
    base_term: int | None = 0
    _starts: list[int] = field(default_factory=list)
    _terms: list[int] = field(default_factory=list)

    def reset(
        self,
        snapshot_index: int,
        snapshot_term: int,
        base_term: int | None,
        runs: Runs,
        first: int,
        last: int,
    ) -> None:
        """Replace the log with a snapshot and the entries ``first`` to ``last``, with the terms in ``runs``."""
        self.snapshot_index = snapshot_index
        self.snapshot_term = snapshot_term
        self.first = first
        self.last = last
        self.base_term = base_term
        self._starts = [start for start, _ in runs]
        self._terms = [term for _, term in runs]
        self._set_last_term()

    def _set_last_term(self) -> None:
        if self._terms:
            self.last_term = self._terms[-1]
        elif self.last == self.snapshot_index:
            self.last_term = self.snapshot_term
        else:
            self.last_term = self.base_term or 0

    def term(self, index: int) -> int | None:
        """Return the term of the entry at ``index``, or None if it is compacted or beyond the end."""
        if index == self.last:
            return self.last_term
        if index > self.last:
            return None
        if index >= self.first:
            return self._terms[bisect_right(self._starts, index) - 1]
        if index == self.snapshot_index:
            return self.snapshot_term
        if index == self.first - 1:
            return self.base_term
        return None

    def append(self, term: int) -> int:
        """Append an entry of ``term`` and return its index."""
        self.last += 1
        if term != self.last_term or not self._starts:
            self._starts.append(self.last)
            self._terms.append(term)
            self.last_term = term
        return self.last

    def truncate(self, index: int) -> None:
        """Remove the entries from ``index`` on. Raise ``ValueError`` if ``index`` is below ``first``."""
        if index < self.first:
            raise ValueError(f"cannot truncate at {index}: the Raft log starts at index {self.first}")
        self.last = min(self.last, index - 1)
        while self._starts and self._starts[-1] > self.last:
            self._starts.pop()
            self._terms.pop()
        self._set_last_term()

    def compact(self, snapshot_index: int, snapshot_term: int, first: int) -> None:
        """Record a snapshot at ``snapshot_index`` and drop the entries below ``first``."""
        self.snapshot_index = snapshot_index
        self.snapshot_term = snapshot_term
        if first <= self.first:
            return
        self.base_term = self.term(first - 1)
        keep = max(bisect_right(self._starts, first) - 1, 0)
        del self._starts[:keep], self._terms[:keep]
        self.first = first
        if self.last < first:
            self._starts.clear()
            self._terms.clear()
        else:
            self._starts[0] = first
        self._set_last_term()

    def runs(self, low: int, high: int) -> Runs:
        """Return ``(first index, term)`` for each term in entries ``low`` to ``high``, or ``[]`` if unknown."""
        runs: Runs = []
        if low > high or self.term(low) is None or high > self.last:
            return runs
        if low < self.first:
            runs.append((low, self.term(low) or 0))
            low += 1
            if low < self.first:
                return []
        if low > high:
            return runs
        run_index = bisect_right(self._starts, low) - 1
        while run_index < len(self._starts) and self._starts[run_index] <= high:
            runs.append((max(self._starts[run_index], low), self._terms[run_index]))
            run_index += 1
        return merge(runs)

    def run_start(self, index: int) -> int:
        """Return the first index that has the same term as ``index``."""
        if index < self.first:
            return index
        return self._starts[bisect_right(self._starts, index) - 1]

    def possible_match(self, index: int, term: int) -> tuple[int, int]:
        """Return the last ``(index, term)`` in this log that exceeds neither ``index`` nor ``term``.

        Every later entry certainly conflicts with a log that has ``term`` at ``index``. The search stops at
        ``first - 1``, and reports term 0 if the term there is unknown. This is etcd's ``findConflictByTerm``.
        """
        index = min(index, self.last)
        while index >= self.first:
            run_index = bisect_right(self._starts, index) - 1
            if self._terms[run_index] <= term:
                return index, self._terms[run_index]
            index = self._starts[run_index] - 1
        return index, self.term(index) or 0


def merge(runs: Runs) -> Runs:
    """Merge adjacent ``(first index, term)`` pairs that have the same term."""
    merged: Runs = []
    for start, term in runs:
        if not merged or merged[-1][1] != term:
            merged.append((start, term))
    return merged


def clip(runs: Runs, low: int) -> Runs:
    """Return the ``(first index, term)`` pairs that describe the log from index ``low`` on."""
    later = [(start, term) for start, term in runs if start > low]
    before = [term for start, term in runs if start <= low]
    return [(low, before[-1]), *later] if before else later
