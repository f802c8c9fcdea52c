"""Incrementally maintained rankings match a full sort and filter."""

from __future__ import annotations

import random
from dataclasses import replace

import pytest

from brokers.domain.types import ClusterUpdate, Queue
from brokers.framework.live.ranking import QueueFilter, Sort
from brokers.framework.live.state import CHANGE_LOG_LENGTH, State

READY = Sort("ready", lambda queue: queue.ready)
READY_DESCENDING = Sort("ready", lambda queue: queue.ready, descending=True)
NAME = Sort("name", lambda queue: queue.name)
ALL = QueueFilter(())
BACKLOG = QueueFilter("backlog", (lambda queue: bool(queue.ready), lambda queue: "7" not in queue.name))


def _state(queues: int) -> State:
    state = State()
    state.apply(
        ClusterUpdate(full=True, queues=tuple(Queue("/", f"q{n}", ready=n % 4) for n in range(queues)))
    )
    return state


def _sort_and_filter(state: State, sort: Sort, choice: QueueFilter) -> list[Queue]:
    by_name = sorted(state.queues.values(), key=lambda queue: queue.name)
    return [q for q in sorted(by_name, key=sort.key, reverse=sort.descending) if choice.matches(q)]


def _check(state: State) -> None:
    for sort in (READY, READY_DESCENDING, NAME):
        for choice in (ALL, BACKLOG):
            expected = _sort_and_filter(state, sort, choice)
            assert state.queue_index.count(choice) == len(expected)
            assert state.queue_index.get_page(sort, choice, 0, 1000) == expected
            assert state.queue_index.get_page(sort, choice, 3, 5) == expected[3:8]


@pytest.mark.parametrize("seed", range(5))
def test_ranking_follows_every_type_of_change(seed: int) -> None:
    rng = random.Random(seed)
    state = _state(60)
    _check(state)
    for _ in range(40):
        kind = rng.random()
        keys = list(state.queues)
        if kind < 0.6:
            changed = [state.queues[key] for key in rng.sample(keys, min(5, len(keys)))]
            state.apply(
                ClusterUpdate(queues=tuple(replace(queue, ready=rng.randrange(4)) for queue in changed))
            )
        elif kind < 0.8:
            state.apply(ClusterUpdate(removed_queues=tuple(rng.sample(keys, min(2, len(keys))))))
        elif kind < 0.95:
            state.apply(ClusterUpdate(queues=(Queue("/", f"new{rng.randrange(99)}", ready=1),)))
        else:
            state.apply(
                ClusterUpdate(full=True, queues=tuple(Queue("/", f"q{n}", ready=1) for n in range(50)))
            )
        if rng.random() < 0.7:
            _check(state)
    _check(state)


def test_ranking_is_rebuilt_when_change_log_overflows() -> None:
    state = _state(10)
    _check(state)
    for number in range(CHANGE_LOG_LENGTH + 10):
        state.apply(ClusterUpdate(queues=(Queue("/", f"q{number % 10}", ready=number),)))
    _check(state)


def test_only_changed_queues_are_reevaluated() -> None:
    state = _state(100)
    evaluated: list[str] = []

    def ready(queue: Queue) -> int | None:
        evaluated.append(queue.name)
        return queue.ready

    sort = Sort("watched", ready)
    state.queue_index.get_page(sort, ALL, 0, 10)
    assert len(evaluated) == 100
    evaluated.clear()
    state.apply(ClusterUpdate(queues=(Queue("/", "q5", ready=99),)))
    state.queue_index.get_page(sort, ALL, 0, 10)
    assert evaluated == ["q5"]


def test_concurrently_added_queue_is_skipped() -> None:
    state = _state(60)
    state.queue_index.get_page(NAME, ALL, 0, 10)
    # simulate the watcher thread midway through an update
    state.queues["/", "q7 new"] = Queue("/", "q7 new")
    sevens = QueueFilter("sevens", (lambda queue: queue.name.startswith("q7"),))
    assert [queue.name for queue in state.queue_index.get_page(NAME, sevens, 0, 10)] == ["q7"]
