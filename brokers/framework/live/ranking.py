"""Incrementally maintained filters, sort orders and counts over a cluster's queues.

Sorting ten thousand queues separately for hundreds of users would be too slow. Each order and filter is built
once, shared by all users, and updated only for the queues that changed since it was last read.
"""

from __future__ import annotations

import threading
from abc import ABC, abstractmethod
from bisect import bisect_left, insort
from collections import Counter, OrderedDict
from collections.abc import Callable, Hashable, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from itertools import islice
from operator import itemgetter
from typing import TYPE_CHECKING, Any, Final

from brokers.domain.types import Queue, QueueKey

if TYPE_CHECKING:
    from brokers.framework.live.state import State

MAX_CACHE_ENTRIES: Final = 200
"""The size of each LRU cache of sort orders, filter results, counts and result pages."""
SPARSE_FILTER_RATIO: Final = 8
"""If fewer than 1/n of the queues match a filter, sorting the matches is faster than scanning all queues."""

QueuePredicate = Callable[[Queue], bool]
Entry = tuple[Any, tuple[str, str, str], QueueKey]
"""A queue's entry in a sort order: (sort value, name tiebreaker, queue key)."""


@dataclass(frozen=True, slots=True)
class Sort:
    """A sort order for queue lists: by the function ``key``, then by queue name. It is cached under ``name``."""

    name: str
    key: Callable[[Queue], Any]
    descending: bool = False


@dataclass(frozen=True, slots=True)
class QueueFilter:
    """Selects the queues that satisfy all ``predicates``. ``name`` is the cache key."""

    name: Hashable
    predicates: tuple[QueuePredicate, ...] = ()

    def matches(self, queue: Queue) -> bool:
        return all(predicate(queue) for predicate in self.predicates)


class QueueIndex:
    """Sorts, filters and counts the queues of one ``State``, and caches the results. Thread-safe."""

    def __init__(self, state: State) -> None:
        self._state = state
        self._lock = threading.Lock()
        self._orders: OrderedDict[str, _Order] = OrderedDict()
        self._filters: OrderedDict[Hashable, _Members] = OrderedDict()
        self._counts: OrderedDict[str, _Counts] = OrderedDict()
        self._pages: OrderedDict[Hashable, tuple[tuple[int, int], Sequence[QueueKey]]] = OrderedDict()

    def count(self, queue_filter: QueueFilter) -> int:
        with self._lock:
            return len(self._members(queue_filter).queues)

    def get_page(self, sort: Sort, queue_filter: QueueFilter, start: int, limit: int) -> Sequence[Queue]:
        """Return up to ``limit`` matching queues in sort order, from the zero-based offset ``start``."""
        with self._lock:
            members = self._members(queue_filter)
            order = self._order(sort)
            name = sort.name, sort.descending, queue_filter.name, start, limit
            revision = members.revision, order.revision
            cached = self._pages.get(name)
            if cached is None or cached[0] != revision:
                # Most changes alter neither membership nor order, so the cached page is usually still valid.
                cached = revision, _page_keys(order, members.queues, sort.descending, start, limit)
                _cache_put(self._pages, name, cached)
            self._pages.move_to_end(name)
            return [members.queues[key] for key in cached[1]]

    def all(self, queue_filter: QueueFilter) -> Sequence[Queue]:
        """Return all matching queues in no particular order."""
        with self._lock:
            return tuple(self._members(queue_filter).queues.values())

    def count_by(self, name: str, key_func: Callable[[Queue], Hashable]) -> Mapping[Any, int]:
        """Count the queues by the value of ``key_func``. ``name`` is the cache key."""
        with self._lock:
            return dict(self._get_updated(self._counts, name, lambda: _Counts(key_func)).counts)

    def _members(self, queue_filter: QueueFilter) -> _Members:
        return self._get_updated(self._filters, queue_filter.name, lambda: _Members(queue_filter))

    def _order(self, sort: Sort) -> _Order:
        return self._get_updated(self._orders, sort.name, lambda: _Order(sort))

    def _get_updated[K: Hashable, F: _IncrementalView](
        self, cache: OrderedDict[K, F], name: K, factory: Callable[[], F]
    ) -> F:
        view = cache.get(name)
        if view is None:
            view = factory()
            _cache_put(cache, name, view)
        cache.move_to_end(name)
        view.catch_up(self._state)
        return view


def _cache_put[K: Hashable, T](cache: OrderedDict[K, T], name: K, value: T) -> None:
    cache[name] = value
    if len(cache) > MAX_CACHE_ENTRIES:
        cache.popitem(last=False)


def _page_keys(
    order: _Order, members: Mapping[QueueKey, Queue], descending: bool, start: int, limit: int
) -> Sequence[QueueKey]:
    """Return the queue keys on one page of a list, given its sort ``order`` and the matching ``members``."""
    if len(members) * SPARSE_FILTER_RATIO < len(order.entries):
        return [entry[2] for entry in order.sorted(members, descending)[start : start + limit]]
    return list(islice((key for key in order.keys(descending) if key in members), start, start + limit))


class _IncrementalView(ABC):
    """A structure derived from all queues and updated incrementally.

    ``revision`` increases whenever its membership or order changes.
    """

    def __init__(self) -> None:
        self.revision = 0
        self._last_sequence = -1

    def catch_up(self, state: State) -> None:
        """Apply the changes since the last call."""
        sequence, changed = state.changed_since(self._last_sequence)
        queues = state.queues
        if changed is None:
            self.rebuild(queues.copy())
        else:
            for key in changed:
                self.update(key, queues.get(key))
        self._last_sequence = sequence

    @abstractmethod
    def rebuild(self, queues: dict[QueueKey, Queue]) -> None:
        """Rebuild the view from all queues."""

    @abstractmethod
    def update(self, key: QueueKey, queue: Queue | None) -> None:
        """Update the view for one changed queue. ``queue`` is None if it was deleted."""


class _Members(_IncrementalView):
    """The queues that match a filter."""

    def __init__(self, queue_filter: QueueFilter) -> None:
        super().__init__()
        self._filter = queue_filter
        self.queues: dict[QueueKey, Queue] = {}

    def rebuild(self, queues: dict[QueueKey, Queue]) -> None:
        self.revision += 1
        self.queues = {key: queue for key, queue in queues.items() if self._filter.matches(queue)}

    def update(self, key: QueueKey, queue: Queue | None) -> None:
        old = len(self.queues)
        if queue is not None and self._filter.matches(queue):
            self.queues[key] = queue
        else:
            self.queues.pop(key, None)
        if len(self.queues) != old:
            self.revision += 1


class _Counts(_IncrementalView):
    """The number of queues for each value of a key function."""

    def __init__(self, key_func: Callable[[Queue], Hashable]) -> None:
        super().__init__()
        self._key_func = key_func
        self._value_of: dict[QueueKey, Hashable] = {}
        self.counts: Counter[Hashable] = Counter()

    def rebuild(self, queues: dict[QueueKey, Queue]) -> None:
        self._value_of = {key: self._key_func(queue) for key, queue in queues.items()}
        self.counts = Counter(self._value_of.values())

    def update(self, key: QueueKey, queue: Queue | None) -> None:
        if key in self._value_of:
            old = self._value_of.pop(key)
            self.counts[old] -= 1
            if not self.counts[old]:
                del self.counts[old]
        if queue is not None:
            new = self._value_of[key] = self._key_func(queue)
            self.counts[new] += 1


class _Order(_IncrementalView):
    """All queues in ascending order of one sort key."""

    def __init__(self, sort: Sort) -> None:
        super().__init__()
        self._key = sort.key
        self.entries: list[Entry] = []
        self._entry_of: dict[QueueKey, Entry] = {}

    def rebuild(self, queues: dict[QueueKey, Queue]) -> None:
        self.revision += 1
        self._entry_of = {key: self._entry(queue) for key, queue in queues.items()}
        self.entries = sorted(self._entry_of.values())

    def update(self, key: QueueKey, queue: Queue | None) -> None:
        old = self._entry_of.pop(key, None)
        new = None if queue is None else self._entry(queue)
        if new is not None:
            self._entry_of[key] = new
        if old == new:
            return
        self.revision += 1
        if old is not None:
            del self.entries[bisect_left(self.entries, old)]
        if new is not None:
            insort(self.entries, new)

    def keys(self, descending: bool) -> Iterator[QueueKey]:
        """Yield the queue keys in order. Ties stay in ascending name order even when descending."""
        entries = self.entries
        if not descending:
            yield from (entry[2] for entry in entries)
            return
        end = len(entries)
        while end:
            start = bisect_left(entries, (entries[end - 1][0],))
            for index in range(start, end):
                yield entries[index][2]
            end = start

    def sorted(self, keys: Iterable[QueueKey], descending: bool) -> list[Entry]:
        """Return the entries for ``keys`` in sort order, skipping keys that are not indexed."""
        ascending = sorted(self._entry_of[key] for key in keys if key in self._entry_of)
        return sorted(ascending, key=itemgetter(0), reverse=True) if descending else ascending

    def _entry(self, queue: Queue) -> Entry:
        return self._key(queue), (queue.name.casefold(), queue.name, queue.vhost), queue.key
