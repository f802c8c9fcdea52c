"""The rules for following queues from outside their cluster, as a standby, the archive and backups do.

**History.** Log indexes and message positions are issued again after a rollback or a promotion. A log is therefore
identified by its checksum (``LogHead``), and messages by their ``QueueIdentity``.

**Cuts.** A message that moves between two queues is published to the second before it leaves the first. It is never
in neither copy if each *removal* waits until all queues have reached a poll that started after the removal was
read. A backup and an archiving round poll twice for that. A standby polls continuously, and uses ``Cuts``.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Iterable, Iterator
from typing import Final, Literal, NamedTuple

from msgspec import Struct

from brokers.embedded.engine.core.queue.source_entries import Promotion
from brokers.embedded.engine.core.queue.term_history import TermHistory

MAX_FULL_LOG_ENTRIES: Final = 4096
"""A log up to this length is read from its first entry. A longer one starts with a base snapshot."""
MAX_LOG_FRACTION: Final = 0.25
"""Fraction of the available space (the log's size plus the free space) that the log may use for retention."""
MAX_HOPS: Final = 2
"""Maximum number of successive queues, each deleted before it was read, through which a message is tracked."""


class ReadPosition(Struct, frozen=True, array_like=True):
    """The last entry of ``group`` that a reader has stored. Without a ``checksum``, entries are only retained."""

    group: int
    index: int
    checksum: int | None
    term_history: TermHistory | None = None
    """The last term of the reader's copy. It lets a reader apply entries before it can compare the checksums."""


class LogHead(Struct, frozen=True, array_like=True):
    """The end of a log on its leader, and the ``size`` of its entries in the poll's data.

    ``can_continue`` is false if the entries after the ``ReadPosition`` are gone, or belong to another history.
    """

    group: int
    index: int
    checksum: int
    can_continue: bool = True
    size: int = 0
    promotion: Promotion | None = None

    def compare(self, index: int, checksum: int) -> Literal["current", "behind", "released", "diverged"]:
        """Classify a copy that ends at ``index``. If it is ``released`` or ``diverged``, it must start again."""
        if index < self.index:
            return "behind" if self.can_continue else "released"
        return "current" if (index, checksum) == (self.index, self.checksum) else "diverged"


class QueueIdentity(NamedTuple):
    """A queue and the history of its messages so far. A reader stores it as text, and sends it with each read."""

    uid: str
    group: int
    history: TermHistory

    def encode(self) -> str:
        return f"{self.uid} {self.group} {self.history.to_cursor()}"

    @classmethod
    def decode(cls, text: str) -> QueueIdentity:
        """Parse the result of ``encode``. Raise ``ValueError`` for any other text."""
        uid, group, cursor = text.split(" ")
        return cls(uid, int(group), TermHistory.from_cursor(cursor))


def split_entries(heads: Iterable[LogHead], data: bytes) -> Iterator[tuple[LogHead, bytes]]:
    """Yield each ``LogHead`` with the bytes of its log entries from a poll's ``data``."""
    offset = 0
    for head in heads:
        yield head, data[offset : offset + head.size]
        offset += head.size


class Cuts[Mark]:
    """Finds *cuts*: polls whose entries were copied for all queues. A *mark* is the reader's state at a poll.

    The queues need not reach their ends in the same round, or a steady flow of new queues would prevent every cut.
    """

    def __init__(self) -> None:
        self._previous: tuple[int, Mark] | None = None
        self._lagging: dict[int, tuple[int, Mark] | None] = {}
        """The last poll that each lagging queue has reached, if any."""
        self._candidates: deque[Mark] = deque()
        """The polls that all remaining queues have reached. Each started after the previous one was reached."""
        self._floor = self._changed_in = self._candidate_found_in = 0

    def require_later_poll(self, number: int) -> None:
        """Allow no cut (consistent point) up to poll ``number``: only later polls cover a change of the copy."""
        self._floor = number
        self._candidates.clear()

    def note_changed_queues(self, number: int) -> None:
        """Record that queues may have been deleted during poll ``number``, and have passed their messages on."""
        self._changed_in = number

    def last_reached(self, group: int) -> int:
        """Return the number of the last recorded poll that a queue has reached, or 0."""
        poll = self._lagging.get(group, self._previous)
        return 0 if poll is None else poll[0]

    def advance(self, number: int, mark: Mark, lagging: Iterable[int]) -> Mark | None:
        """Record poll ``number``, which the ``lagging`` queues have not reached. Return a new consistent point."""
        self._lagging = {group: self._lagging.get(group, self._previous) for group in lagging}
        reached = self._previous = number, mark
        for poll in self._lagging.values():
            if poll is None:
                return None
            if poll[0] < reached[0]:
                reached = poll
        if reached[0] > max(self._floor, self._changed_in):
            self.require_later_poll(reached[0])
            return reached[1]
        if reached[0] > max(self._floor, self._candidate_found_in):
            self._candidates.append(reached[1])
            self._candidate_found_in = number
        return self._candidates.popleft() if len(self._candidates) > MAX_HOPS else None
