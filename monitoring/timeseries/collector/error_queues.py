"""Counts the arrivals in error queues as failures of the queues that they came from."""

from __future__ import annotations

import math
from collections import defaultdict
from collections.abc import Callable, Iterable, Mapping
from dataclasses import dataclass
from typing import Final

from brokers.domain.types import Queue, QueueKey, error_queue_stem
from monitoring.timeseries.live import Failures
from monitoring.timeseries.subject import Subject, queue_of_subject

DECAY_S: Final = 180.0
"""The time constant of the counts. They need no history, so every queue can have them."""
MIN_FAILURES: Final = 2.2
"""The decayed count of three failures within two minutes."""
MAX_QUIET_S: Final = 150.0
"""The failures have ended if none has arrived for this long."""
MAX_GUESSES: Final = 20
"""Each guess visits all queues of a virtual host. Further error queues are reported under their own names."""
UPDATE_INTERVAL_S: Final = 5


@dataclass(slots=True)
class _Traffic:
    """A queue's exponentially decaying message counts."""

    subject: Subject
    queue: Queue
    at: float
    arrived: float = 0.0
    delivered: float = 0.0
    dead_lettered: float = 0.0

    def advance(self, at: float) -> _Traffic:
        factor = math.exp(min(0.0, self.at - at) / DECAY_S)
        self.at = at
        self.arrived *= factor
        self.delivered *= factor
        self.dead_lettered *= factor
        return self

    def add(self, queue: Queue) -> int:
        """Count the changes since the last report, and return the number of arrivals."""
        before, self.queue = self.queue, queue
        if before.messages is None or queue.messages is None:
            return 0
        is_same_leader = not before.counts or (before.leader, before.term) == (queue.leader, queue.term)
        published, delivered, dead_lettered = (
            max(0, queue.counts.get(name, 0) - before.counts.get(name, 0)) if is_same_leader else 0
            for name in ("published", "delivered", "dead_lettered")
        )
        # RabbitMQ does not count a dead letter as a publish, and reports counters and lengths at different times.
        is_counted = queue.group is not None and is_same_leader
        arrived = published if is_counted else max(0, queue.messages - before.messages)
        self.arrived += arrived
        self.delivered += delivered
        self.dead_lettered += 0 if queue.is_delay_queue else dead_lettered
        return arrived


class ErrorQueues:
    """Follows the reports of all queues. ``failures`` has the result, by the queue whose messages fail."""

    def __init__(self) -> None:
        self.failures: dict[Subject, Failures] = {}
        self._vhosts: dict[str, dict[str, _Traffic]] = {}
        self._last_arrivals: dict[QueueKey, tuple[float, Mapping[str, float]]] = {}
        """The time of the last arrival in each error queue, and its ``failure_origins`` then."""
        self._updated_at: float | None = None

    def apply(
        self, at: float, changed: Mapping[Subject, Queue], deleted: Iterable[Subject]
    ) -> dict[Subject, Queue]:
        """Return the ``changed`` queues, and those whose ``failures`` may have changed."""
        for subject in (subject for subject in deleted if subject.kind == "queue"):
            vhost, name = queue_of_subject(subject.name)
            self._last_arrivals.pop((vhost, name), None)
            self.failures.pop(subject, None)
            if self._vhosts.get(vhost, {}).pop(name, None) and not self._vhosts[vhost]:
                del self._vhosts[vhost]
        for subject, queue in changed.items():
            queues = self._vhosts.setdefault(queue.vhost, {})
            if queue.name not in queues:
                # A framework can declare its error queue at the first failure.
                is_new = self._updated_at is not None and queue.led
                queues[queue.name] = _Traffic(subject, Queue(*queue.key) if is_new else queue, at)
            if queues[queue.name].advance(at).add(queue) and (origins := queue.failure_origins):
                self._last_arrivals[queue.key] = at, origins
        if self._updated_at is not None and 0 <= at - self._updated_at < UPDATE_INTERVAL_S:
            return dict(changed)
        self._updated_at = at
        earlier = self.failures
        self._last_arrivals = {
            key: last for key, last in self._last_arrivals.items() if at - last[0] < MAX_QUIET_S
        }
        self.failures = self._count_failures(at)
        keys = (queue_of_subject(subject.name) for subject in {*earlier, *self.failures})
        return {(item := self._vhosts[vhost][name]).subject: item.queue for vhost, name in keys} | dict(
            changed
        )

    def _count_failures(self, at: float) -> dict[Subject, Failures]:
        shares: dict[Subject, dict[str, float]] = defaultdict(lambda: defaultdict(float))
        guess_count = 0
        for (vhost, name), (_, origins) in self._last_arrivals.items():
            queues = self._vhosts[vhost]
            target = queues[name].advance(at)
            for origin, weight in origins.items() if target.arrived >= MIN_FAILURES else ():
                source = queues.get(origin) or queues.get(error_queue_stem(name) or "")
                sources = [source] if source else []
                if not sources and weight and (guess_count := guess_count + 1) <= MAX_GUESSES:
                    source, sources = _guess(target, queues)
                sources = [item.advance(at) for item in sources]
                # The dead letters that the broker has counted have their own alert.
                count = weight * target.arrived - sum(item.dead_lettered for item in sources)
                if count >= MIN_FAILURES:
                    # If the source is unknown, a busy queue must not hide the failures of a quiet one.
                    total = min((item.delivered for item in sources if item.delivered > count / 2), default=0)
                    # A queue that delivers far fewer messages cannot be the source, unless they expire there.
                    is_plausible = source and (total or source.queue.dead_letter_exchange is not None)
                    subject = (source if source and is_plausible else target).subject
                    shares[subject][name] += count / max(count, total)
        return {
            subject: Failures(round(min(1.0, sum(by_name.values())), 2), tuple(sorted(by_name)))
            for subject, by_name in shares.items()
        }


def _guess(target: _Traffic, queues: Mapping[str, _Traffic]) -> tuple[_Traffic | None, list[_Traffic]]:
    """Return the evident source of the messages that have no recorded origin, if any, and all possible ones."""
    stem = error_queue_stem(target.queue.name)
    framework = target.queue.evidence.framework
    candidates = [
        item
        for item in queues.values()
        if (item.delivered or item.dead_lettered) and item is not target and not item.queue.is_helper
    ]
    hints: tuple[Callable[[Queue], object], ...] = (
        lambda queue: queue.dead_letter_key == target.queue.name,
        lambda queue: framework and queue.evidence.framework == framework,
        lambda queue: stem and queue.name.startswith(stem),
    )
    for hint in hints:
        if len(matches := [item for item in candidates if hint(item.queue)]) == 1:
            return matches[0], matches
        candidates = matches or candidates
    return None, candidates
