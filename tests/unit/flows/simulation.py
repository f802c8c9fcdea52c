"""A broker that is simulated in steps of the flow model, so that a week takes seconds."""

from __future__ import annotations

import math
import random
from collections import Counter, deque
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field, replace
from typing import Any, Final

from brokers.adapters.interfaces.clients import Route, RouteReport
from brokers.domain.types import Queue, QueueCounter
from brokers.text.ages import round_age
from monitoring.alerts.rules.defaults import BUILTIN_RULES
from monitoring.flows.observations import Observation
from monitoring.flows.problems import STEP_S, Problem, ProblemKey
from monitoring.flows.tracker import FlowTracker

ORIGIN: Final = 1_800_000_000
"""A Unix time. The tests count seconds from it."""
_RULES: Final = {builtin.rule.metric: builtin.rule for builtin in BUILTIN_RULES.values()}


@dataclass(frozen=True)
class Load:
    """The clients of a queue during one step. Rates are per second."""

    publish: float = 5.0
    capacity: float = 100.0
    consumers: int = 2
    reject: float = 0.0
    """The probability that a consumer rejects a message into the queue ``dead``."""
    schedule: int = 0
    """The messages per step that are published with a later due time."""
    release: int = 0
    """The scheduled messages per step that become due."""


@dataclass
class SimulatedQueue:
    name: str
    load: Callable[[int], Load]
    fields: dict[str, Any] = field(default_factory=dict)
    counts: Counter[QueueCounter] = field(default_factory=Counter)
    waiting: deque[list[int]] = field(default_factory=deque)
    """The time and the number of each step's remaining messages."""
    depth: int = 0
    scheduled: int = 0
    report: Queue | None = None

    def __post_init__(self) -> None:
        self._random = random.Random(self.name.encode(errors="surrogateescape"))

    def _draw(self, mean: float) -> int:
        """Return a count with about the variance of a Poisson process."""
        if mean > 30:
            return max(0, round(self._random.gauss(mean, math.sqrt(mean))))
        count = 0
        elapsed = self._random.expovariate(1.0)
        while elapsed < mean:
            count += 1
            elapsed += self._random.expovariate(1.0)
        return count

    def advance(self, at: int, arrived: int | None = None) -> Queue:
        load = self.load(at)
        arrived = self._draw(load.publish * STEP_S) if arrived is None else arrived
        self.counts.update(published=arrived + load.schedule)
        self.scheduled += load.schedule - load.release
        arrived += load.release
        if arrived:
            self.waiting.append([at, arrived])
        taken = min(self.depth + arrived, round(load.capacity * STEP_S) if load.consumers else 0)
        if (
            self.report
            and not (arrived or self.depth or load.schedule)
            and load.consumers == self.report.consumers
        ):
            return self.report
        self.depth += arrived - taken
        remaining = taken
        while remaining:
            part = min(remaining, self.waiting[0][1])
            remaining -= part
            self.waiting[0][1] -= part
            if not self.waiting[0][1]:
                self.waiting.popleft()
        rejected = min(taken, self._draw(load.reject * taken)) if load.reject < 1 else taken
        self.counts.update(delivered=taken, acked=taken - rejected, dead_lettered=rejected)
        self.report = Queue(
            vhost="/",
            name=self.name,
            leader="node1",
            term=1,
            messages=self.depth + self.scheduled,
            scheduled=self.scheduled or None,
            ready=self.depth,
            consumers=load.consumers,
            counts=dict(self.counts),
            oldest_age=round_age(at - self.waiting[0][0] + STEP_S / 2) if self.waiting else None,
            dead_letter_reason="rejected" if self.counts["dead_lettered"] else None,
            **{"group": 7, **self.fields},
        )
        return self.report


class Broker:
    """Feeds a tracker, and applies the durations of the built-in rules to its problems."""

    def __init__(self, *queues: SimulatedQueue) -> None:
        self.queues = {queue.name: queue for queue in queues}
        self.tracker = FlowTracker()
        self.at = 0
        self.fired: list[tuple[int, Problem]] = []
        """The time at which each alert has fired, and its problem then."""
        self.problems: list[Problem] = []
        self._pending_since: dict[ProblemKey, int] = {}
        self._firing_until: dict[ProblemKey, int] = {}

    def step(self, routes: Sequence[Route] | None = None, **events: Any) -> None:
        """Advance by one step. With ``routes``, only they bring messages."""
        self.at += STEP_S
        arrivals = Counter[str]()
        for route in routes or ():
            arrivals.update(dict.fromkeys(route.queues, route.count))
        reports = [
            queue.advance(self.at, None if routes is None else arrivals[name])
            for name, queue in self.queues.items()
        ]
        bindings = tuple(replace(item, at=ORIGIN + self.at - 1) for item in events.pop("bindings", ()))
        observation = Observation(
            at=ORIGIN + self.at,
            queues={report.key: report for report in reports},
            traffic=None if routes is None else RouteReport(tuple(routes), bindings),
            **events,
        )
        self.problems = self.tracker.observe(observation)
        self._pending_since = {item.key: self._pending_since.get(item.key, self.at) for item in self.problems}
        for problem in self.problems:
            rule = _RULES[problem.metric]
            is_firing = self._firing_until.get(problem.key, -1) >= self.at
            if is_firing or self.at - self._pending_since[problem.key] >= rule.duration:
                self._firing_until[problem.key] = self.at + rule.keep_firing
                if not is_firing:
                    self.fired.append((self.at, problem))

    def run(self, seconds: float, routes: Sequence[Route] | None = None, **events: Any) -> None:
        for _ in range(round(seconds / STEP_S)):
            self.step(routes, **events)

    @property
    def reasons(self) -> list[tuple[str, str]]:
        """The subject and the reason of each alert that has fired."""
        return [(problem.subject, problem.reason) for _, problem in self.fired]


def phases(first: Load, *changes: tuple[int, Load]) -> Callable[[int], Load]:
    return lambda at: next((load for start, load in reversed(changes) if at > start), first)


def steady(name: str, **fields: Any) -> SimulatedQueue:
    return SimulatedQueue(name, phases(Load()), fields)
