"""The latest known state of one cluster. Pages at load and live updates are rendered from the same one."""

from __future__ import annotations

import threading
import time
from collections import OrderedDict, deque
from collections.abc import Callable, Iterable, Mapping
from copy import deepcopy
from dataclasses import dataclass, replace
from functools import reduce
from operator import attrgetter
from typing import Final, NamedTuple, TypeVar, cast

from brokers.adapters.base import CONSOLE_VHOST, Change, Node, Queue, QueueKey
from brokers.live.history import RecentSamples, Sample
from brokers.live.ranking import Ranking
from brokers.shared.reach import Reach

T = TypeVar("T")

PATIENCE: Final = 2.0
"""Seconds without an answer before a cluster counts as unreachable: a change of node takes less."""


REACHES: Final = 32
"""Parts of a state that are kept, each for who reaches only some queues; beyond, those not asked for longest go."""
LOGGED: Final = 256
"""Changes that are remembered for those who follow from change to change."""


@dataclass(frozen=True, slots=True)
class Delta:
    """What is new since the last look, for deciding which views to render again."""

    everything: bool = False
    nodes: frozenset[str] = frozenset()
    queues: frozenset[QueueKey] = frozenset()
    tick: bool = False
    """A sample was taken: charts moved on."""
    feed: bool = False
    """Operations or events were written to the database."""
    internal_queues: frozenset[QueueKey] = frozenset()

    def __or__(self, other: Delta) -> Delta:
        return Delta(
            self.everything or other.everything,
            self.nodes | other.nodes,
            self.queues | other.queues,
            self.tick or other.tick,
            self.feed or other.feed,
            self.internal_queues | other.internal_queues,
        )

    def __bool__(self) -> bool:
        return (
            self.everything
            or self.tick
            or self.feed
            or bool(self.nodes or self.queues or self.internal_queues)
        )


def merge(deltas: Iterable[Delta]) -> Delta:
    """All of ``deltas`` in one."""
    return reduce(Delta.__or__, deltas, Delta())


class Totals(NamedTuple):
    """Sums over all queues. The rate of confirms is None where no queue tells it."""

    queues: int = 0
    messages: int = 0
    ready: int = 0
    unacked: int = 0
    consumers: int = 0
    publish_rate: float = 0.0
    deliver_rate: float = 0.0
    ack_rate: float = 0.0
    confirm_rate: float | None = 0.0


class Sums:
    """Keeps totals as queues come, change and go: to add ten thousand up at each change would take all day.

    In whole millionths, which add up to the same in whatever order they come and go.
    """

    _UNIT: Final = 1_000_000
    _of = staticmethod(attrgetter(*Totals._fields[1:]))

    def __init__(self, queues: Iterable[Queue] = ()) -> None:
        self._sums = [0] * len(Totals._fields)
        self._confirming = 0
        """Queues that tell their rate of confirms."""
        for queue in queues:
            self.add(queue)

    def add(self, queue: Queue, sign: int = 1) -> None:
        """``queue`` is there, or, with a ``sign`` of -1, no longer."""
        sums = self._sums
        sums[0] += sign * self._UNIT
        self._confirming += sign * (queue.confirm_rate is not None)
        for place, value in enumerate(self._of(queue), 1):
            if value:
                sums[place] += sign * round(value * self._UNIT)

    def totals(self, rates: Mapping[str, float]) -> Totals:
        """The sums now, but for ``rates`` that are known better."""
        counts, summed = self._sums[:5], self._sums[5:]
        found = Totals(*(count // self._UNIT for count in counts), *(rate / self._UNIT for rate in summed))
        if not self._confirming and found.queues:
            found = found._replace(confirm_rate=None)
        return found._replace(**rates)  # type: ignore[arg-type]  # only rates are given


class State:
    """Nodes and queues of one cluster as last heard, and the recent past of their numbers.

    Written by the watcher's thread alone. Readers in other threads get whole records (which never change,
    they are replaced) and tuples made at once; two reads may fall on both sides of a change.
    """

    def __init__(self, clock: Callable[[], float] = time.monotonic) -> None:
        self.nodes: dict[str, Node] = {}
        self.queues: dict[QueueKey, Queue] = {}
        self.internal_queues: dict[QueueKey, Queue] = {}
        """The console's own queues. Pages and totals omit them; health checks include them."""
        self.cluster_name = ""
        self.answered_by: str | None = None
        self.version = 0
        """Rises with each change; what is derived from the state is kept by it."""
        self.sampled = 0.0
        """When the last sample was taken, on the histories' time line: where charts end. They are the largest
        parts of a page; if they ended at this very moment, each rendering of them would be a new one."""
        self.sampled_at = time.time()
        """The same moment in seconds since the epoch."""
        self.totals = Totals()
        """Sums over all queues, but for ``rates``."""
        self.rates: Mapping[str, float] = {}
        """As in ``Change``."""
        self.totals_history = RecentSamples()
        self.histories: dict[QueueKey, RecentSamples] = {}
        self.curves: dict[QueueKey, tuple[int, ...]] = {}
        """What ``depths`` made of histories; another dictionary after each sample."""
        self.known = threading.Event()
        """Set once there is something to show: a first full state, or the reason why there is none."""
        self._clock = clock
        self._epoch = clock()
        self._sums = Sums()
        self._lost: str | None = "it has not been asked yet"
        self._lost_since = time.time()
        self._lost_at = clock()
        self._unsampled: set[QueueKey] = set()
        self._derived: dict[object, tuple[int, object]] = {}
        self._log: deque[tuple[int, frozenset[QueueKey]]] = deque(maxlen=LOGGED)
        self._logged = 0
        self.ranking = Ranking(self)
        """The queues narrowed and sorted."""
        self._lock = threading.Lock()
        self._parts: OrderedDict[Reach, State] = OrderedDict()

    # --- written by the watcher

    def apply(self, change: Change) -> Delta:
        """Take ``change`` in; what of the pages it touches."""
        with self._lock:
            delta = self._take(change)
            # Only now: what a reader derives while the change is half in must not pass for the new version's.
            self.version += 1
            for reach, part in self._parts.items():
                part.apply(_within(reach, change))
        return delta

    def _take(self, change: Change) -> Delta:
        if change.lost is not None:
            if self._lost is None:
                self._lost_since, self._lost_at = time.time(), self._clock()
            self._lost = change.lost
            self.known.set()
            return Delta(everything=True)
        regained, self._lost = self._lost is not None, None
        self.answered_by = change.answered_by or self.answered_by
        self.cluster_name = change.cluster_name or self.cluster_name
        self.rates = change.rates
        internal = self._take_internal(change)
        change = replace(
            change,
            queues=change.application_queues,
            removed_queues=[key for key in change.removed_queues if key not in internal],
        )
        if change.full:
            return self._replace(change)
        for node in change.nodes:
            self.nodes[node.name] = node
        for queue in change.queues:
            self._put(queue.key, queue)
        for key in change.removed_queues:
            self._put(key, None)
            self.histories.pop(key, None)
            self.curves.pop(key, None)
        self.totals = self._sums.totals(self.rates)
        for name in change.removed_nodes:
            self.nodes.pop(name, None)
        touched = frozenset(queue.key for queue in change.queues) | frozenset(change.removed_queues)
        self._unsampled |= touched
        if touched:
            self._logged += 1
            self._log.append((self._logged, touched))
        nodes = frozenset(node.name for node in change.nodes) | frozenset(change.removed_nodes)
        return Delta(everything=regained, nodes=nodes, queues=touched, internal_queues=internal)

    def _take_internal(self, change: Change) -> frozenset[QueueKey]:
        """Apply ``change`` to ``internal_queues``. Return the keys of those that changed or were removed."""
        changed = {queue.key: queue for queue in change.queues if queue.is_internal}
        removed = {key for key in change.removed_queues if key[0] == CONSOLE_VHOST}
        known = changed if change.full else self.internal_queues | changed
        self.internal_queues = {key: queue for key, queue in known.items() if key not in removed}
        return frozenset((*changed, *removed))

    def _put(self, key: QueueKey, queue: Queue | None) -> None:
        before = self.queues.get(key)
        if before is not None:
            self._sums.add(before, -1)
        if queue is None:
            self.queues.pop(key, None)
        else:
            self._sums.add(queue)
            self.queues[key] = queue

    def _replace(self, change: Change) -> Delta:
        # New dictionaries, put in place at once: a reader never sees a half-filled one.
        self.nodes = {node.name: node for node in sorted(change.nodes, key=lambda node: node.id)}
        self.queues = {queue.key: queue for queue in change.queues}
        self.histories = {key: old for key, old in self.histories.items() if key in self.queues}
        self.curves = {}
        self._sums = Sums(self.queues.values())
        self.totals = self._sums.totals(self.rates)
        self._unsampled = set(self.queues)
        # A gap in the numbers: whoever follows begins anew.
        self._log.clear()
        self._logged += 2
        self.known.set()
        return Delta(everything=True)

    def sample(self) -> Delta:
        """Add a point to the history of everything that changed since the last time."""
        with self._lock:
            for part in self._parts.values():
                part.sample()
            return self._sample()

    def _sample(self) -> Delta:
        at = self.sampled = self._clock() - self._epoch
        self.sampled_at = time.time()
        for key in self._unsampled:
            queue = self.queues.get(key)
            if queue is None or queue.messages is None:
                continue
            history = self.histories.get(key)
            if history is None:
                history = self.histories[key] = RecentSamples()
            ready = queue.messages if queue.ready is None else queue.ready
            history.add(Sample(at, ready, queue.unacked or 0, queue.publish_rate, queue.deliver_rate))
        self._unsampled.clear()
        totals = self.totals
        self.totals_history.add(
            Sample(at, totals.ready, totals.unacked, totals.publish_rate, totals.deliver_rate)
        )
        # Only now: what a reader makes of a history while it is written goes with the old ones.
        self.curves = {}
        return Delta(tick=True)

    # --- read by everyone

    def within(self, reach: Reach) -> State:
        """What of it lies within ``reach``: a state of its own, sums and all, that changes with this one."""
        if reach.whole:
            return self
        with self._lock:
            part = self._parts.get(reach)
            if part is None:
                part = self._parts[reach] = self._part(reach)
                if len(self._parts) > REACHES:
                    self._parts.popitem(last=False)
            self._parts.move_to_end(reach)
            return part

    def _part(self, reach: Reach) -> State:
        part = State(self._clock)
        everything = Change(full=True, nodes=tuple(self.nodes.values()), queues=tuple(self.queues.values()))
        part.apply(_within(reach, everything))
        part.histories = {key: deepcopy(old) for key, old in self.histories.items() if key in part.queues}
        for name in ("cluster_name", "answered_by", "sampled", "sampled_at", "_epoch"):
            setattr(part, name, getattr(self, name))
        part._lost, part._lost_since, part._lost_at = self._lost, self._lost_since, self._lost_at
        return part

    def changed_since(self, reached: int) -> tuple[int, set[QueueKey] | None]:
        """A number to ask with the next time, and the queues that changed since ``reached``; None: maybe all.

        Ask before reading ``queues``: one that changes in between is told the next time again.
        """
        logged, log = self._logged, tuple(self._log)
        if reached == logged:
            return logged, set()
        if not log or log[0][0] > reached + 1 or log[-1][0] < logged:
            return logged, None
        return logged, {key for number, keys in log if number > reached for key in keys}

    @property
    def lost(self) -> str | None:
        """Why the cluster does not answer, None while it does (or only just stopped)."""
        if self._lost is None:
            return None
        just_now = self._clock() - self._lost_at < PATIENCE
        return None if just_now and self.nodes else self._lost

    @property
    def lost_since(self) -> float:
        """Since when, in seconds since the epoch; means something while ``lost``."""
        return self._lost_since

    def derive(self, name: object, make: Callable[[], T]) -> T:
        """``make()``, once per version of the state: shared by all views that ask for ``name``."""
        version = self.version
        kept = self._derived.get(name)
        if kept is not None and kept[0] == version:
            return cast(T, kept[1])
        value = make()
        self._derived[name] = (version, value)
        return value

    def depths(self, key: QueueKey) -> tuple[int, ...]:
        """The small curve of a queue, reckoned once between two samples for all who show it."""
        curves = self.curves
        if key not in curves:
            curves[key] = self.histories.get(key, RecentSamples()).depths(self.sampled)
        return curves[key]

    @property
    def vhosts(self) -> Mapping[str, int]:
        """The virtual hosts that have queues, and how many each."""
        return self.ranking.count_by("vhost", attrgetter("vhost"))

    @property
    def first_address(self) -> str:
        """Where a client connects: the first node that runs, else the first, else nothing."""
        nodes = sorted(self.nodes.copy().values(), key=lambda node: not node.running)
        return nodes[0].amqp if nodes else ""

    def running_nodes(self) -> int:
        """How many nodes serve clients."""
        return sum(node.running for node in tuple(self.nodes.values()))

    @property
    def has_quorum(self) -> bool:
        """Whether the cluster answers and more than half of its nodes run."""
        nodes = len(self.nodes)
        return self.lost is None and nodes > 0 and 2 * self.running_nodes() > nodes


def _within(reach: Reach, change: Change) -> Change:
    """What of ``change`` somebody with this ``reach`` may know."""
    return replace(
        change,
        queues=tuple(queue for queue in change.queues if reach.has(*queue.key)),
        removed_queues=tuple(key for key in change.removed_queues if reach.has(*key)),
        rates={},
    )
