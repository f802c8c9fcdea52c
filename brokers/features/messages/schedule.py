"""Lists and counts the messages that wait for a due time, in a queue or in a delayed exchange."""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass, replace
from typing import Final, NamedTuple

from brokers.adapters.interfaces.browser import (
    ALL_CRITERIA,
    COUNT_PAGE_SIZE,
    DUE_CRITERIA,
    SETTLED_CRITERIA,
    MessageSelection,
    ScanPage,
    check_selection,
    criteria_of,
)
from brokers.adapters.interfaces.cluster import Cluster
from brokers.adapters.interfaces.messages import MAX_LISTED_DUE_TIMES, Message
from brokers.domain.content import DELAYED, SourceKey
from brokers.domain.errors import RequestRejected
from brokers.system import clock
from brokers.text.translatable import gettext as _

DueKey = tuple[int, int]
"""The due time in Unix milliseconds and the position, by which messages are listed."""

HOUR_S: Final = 3600
DAY_S: Final = 24 * HOUR_S
MONTH_S: Final = 30 * DAY_S
MAX_SORTED_MATCHES: Final = 5000
SORT_TIMEOUT_S: Final = 10.0
SCHEDULE_CRITERIA: Final = ALL_CRITERIA - SETTLED_CRITERIA - {"history"}
INCOMPLETE_SCHEDULE: Final = "The due times of some messages have not been read yet, so they are missing."
_BOUND_CRITERIA: Final = DUE_CRITERIA | {"outcomes", "first", "end", "cursor", "snapshot"}
"""The criteria that need no stored message."""


class Interval(NamedTuple):
    """The number of messages that are due in a half-open range of Unix times. None stands for no limit."""

    since: float | None
    before: float | None
    messages: int


class Bookmark(NamedTuple):
    """The message after which a list continues."""

    due_ms: int
    position: int
    can_sort: bool
    """True until sorting all matches has failed. That attempt is too slow to repeat for each page."""


class _Matches(NamedTuple):
    keys: list[DueKey]
    search_gaps: Mapping[str, int]
    searched: int = 0
    last_searched: DueKey | None = None
    """None if the search has reached the end of the schedule."""
    is_complete: bool = True


@dataclass(frozen=True, slots=True)
class DuePage:
    """The matches in one part of the schedule. ``scan`` may be empty although more matches follow."""

    scan: ScanPage
    resume_at: Bookmark | None
    """The argument that continues the list, or None at its end."""
    is_complete: bool
    """False while the leader has not read the due times of all messages."""


def is_delayed_exchange(source: SourceKey) -> bool:
    return source[2:] == (DELAYED,)


def select_scheduled(source: SourceKey, selection: MessageSelection) -> MessageSelection:
    """Limit ``selection`` to the messages that wait for their due times. Raises ``RequestRejected``."""
    check_selection(selection, SCHEDULE_CRITERIA)
    if selection.outcomes and "scheduled" not in selection.outcomes:
        raise RequestRejected(_("This applies only to scheduled messages. Remove the filter by state."))
    # A delayed exchange has no other messages, and its nodes do not know that state.
    return replace(selection, outcomes=() if is_delayed_exchange(source) else ("scheduled",))


def list_default_bounds(now: float) -> list[float]:
    """Return the ends of the next hour, day and month."""
    return [int(now) + period_s for period_s in (HOUR_S, DAY_S, MONTH_S)]


def list_intervals(bounds: Sequence[float], counts: Sequence[int]) -> list[Interval]:
    """Pair the counts of a ``ScheduleSummary`` with the ``bounds`` for which it was requested."""
    return list(map(Interval._make, zip([None, *bounds], [*bounds, None], counts, strict=True)))


class ScheduleReader:
    """Lists a bounded result of ``select_scheduled`` by due time. Its methods raise ``ClusterError``.

    The messages come from the browser, so masking and searches apply as usual.
    """

    def __init__(self, cluster: Cluster, source: SourceKey, selection: MessageSelection) -> None:
        self._messages = cluster.messages()
        self._browser = cluster.browser()
        self._source = source
        self._selection = selection
        self._has_filter = not criteria_of(selection) <= _BOUND_CRITERIA

    def pages(self, count: int, max_bytes: int) -> Iterator[DuePage]:
        """Repeat ``read_page`` until the end of the schedule."""
        yield (page := self.read_page(count, max_bytes))
        while page.resume_at is not None:
            yield (page := self.read_page(count, max_bytes, page.resume_at))

    def read_page(self, count: int, max_bytes: int, resume_at: Bookmark | None = None) -> DuePage:
        """Search for a short time, and return up to ``count`` matches with ``max_bytes`` of each body."""
        start = resume_at or Bookmark(round(1000 * (self._selection.due_since or 0)), -1, self._has_filter)
        after = (start.due_ms, start.position)
        matches = self._sort_matches(after) if start.can_sort else None
        can_sort = matches is not None
        if matches is None:
            matches = self._walk_schedule(after, count)
        keys = matches.keys[:count]
        last = keys[-1] if len(matches.keys) > count else matches.last_searched
        unfiltered = MessageSelection(
            first=self._selection.first, end=self._selection.end, cursor=self._selection.cursor
        )
        page = self._read(unfiltered, keys, max_bytes)
        rows = {row["position"]: row for row in page.messages if row["state"] == "scheduled"}
        gaps = Counter(page.search_gaps)
        if not (can_sort and resume_at):  # Each sort searches everything, so it finds the same gaps.
            gaps.update(matches.search_gaps)
        messages = [rows[position] for _due, position in keys if position in rows]
        return DuePage(
            scan=ScanPage(messages, None, matches.searched, 0, gaps),
            resume_at=None if last is None else Bookmark(*last, can_sort),
            is_complete=matches.is_complete,
        )

    def _sort_matches(self, after: DueKey) -> _Matches | None:
        """Search the whole selection in the order of storage, which is much faster than by due time.

        Return None if that finds too many matches, or takes too long.
        """
        deadline = clock.monotonic() + SORT_TIMEOUT_S
        keys: list[DueKey] = []
        gaps = Counter[str]()
        for page in self._browser.pages(self._source, self._selection, count=COUNT_PAGE_SIZE, max_bytes=0):
            keys += [(round(1000 * row["due"]), row["position"]) for row in page.messages if "due" in row]
            gaps.update(page.search_gaps)
            if len(keys) > MAX_SORTED_MATCHES or (
                page.resume_at is not None and clock.monotonic() > deadline
            ):
                return None
        return _Matches(sorted(key for key in keys if key > after), search_gaps=gaps)

    def _walk_schedule(self, after: DueKey, count: int) -> _Matches:
        limit = MAX_LISTED_DUE_TIMES if self._has_filter else count
        listed = self._messages.list_due_times(self._source, after, self._selection.due_before, limit)
        keys = listed.items
        gaps: Mapping[str, int] = {}
        if self._has_filter:
            page = self._search(keys)
            positions = {row["position"] for row in page.messages}
            keys = [key for key in keys if key[1] in positions]
            gaps = page.search_gaps
        return _Matches(
            keys=keys,
            search_gaps=gaps,
            searched=len(listed.items),
            last_searched=listed.items[-1] if listed.has_more else None,
            is_complete=listed.is_complete,
        )

    def _search(self, keys: Sequence[DueKey]) -> ScanPage:
        """Return the matches among ``keys`` without their bodies."""
        if self._selection.positions is not None:
            chosen = set(self._selection.positions)
            keys = [key for key in keys if key[1] in chosen]
        return self._read(self._selection, keys, 0)

    def _read(self, selection: MessageSelection, keys: Sequence[DueKey], max_bytes: int) -> ScanPage:
        rows: list[Message] = []
        gaps = Counter[str]()
        if keys:
            selection = replace(selection, positions=tuple(sorted(position for _due, position in keys)))
            for page in self._browser.pages(
                self._source, selection, count=COUNT_PAGE_SIZE, max_bytes=max_bytes
            ):
                rows += page.messages
                gaps.update(page.search_gaps)
        return ScanPage(rows, None, len(keys), 0, gaps)
