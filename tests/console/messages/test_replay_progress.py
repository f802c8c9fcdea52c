"""With format 18, a replay whose start had an unknown outcome is stopped before another one continues it."""

from __future__ import annotations

from dataclasses import replace
from typing import Any

import pytest

from brokers.adapters.interfaces.retained import Replay
from brokers.domain.errors import ClusterUnavailable, NotFound, OutcomeUnknown
from brokers.features.messages.operations.replay import ReplayCursor, ReplayOperation
from brokers.framework.operations.base import Job
from tests.console.fakes.cluster import FakeCluster, node

PARAMS = {"vhost": "/", "name": "orders", "first": 0, "end": 10, "to_queue": "copies", "replay": "one"}
RUNNING = Replay("node2", "running", 4, 10, 4, 0, 0, "", "")


class FakeRetained:
    """Tracks the replay that runs on each node."""

    def __init__(self) -> None:
        self.jobs: dict[str, Replay] = {}
        self.start_positions: list[int] = []
        self.is_responding = True

    def replay(self, job: str, queue: Any, found: tuple[int, int], *_: Any) -> Replay:
        self.start_positions.append(found[0])
        self.jobs["node2"] = replace(RUNNING, cursor=found[0], published=0)
        if not self.is_responding:
            raise OutcomeUnknown("node1 was lost before it answered")
        return self.jobs["node2"]

    def replay_status(self, job: str, node: str, saved: int = 0) -> Replay:
        if node == "node1":
            raise ClusterUnavailable("node1 does not answer")
        if node not in self.jobs:
            raise NotFound(f"{node} runs no replay {job}")
        return self.jobs[node]

    def replay_cancel(self, job: str, node: str) -> Replay:
        self.jobs[node] = replace(self.replay_status(job, node), state="cancelled")
        return self.jobs[node]


@pytest.fixture
def retained(fake: FakeCluster, monkeypatch: pytest.MonkeyPatch) -> FakeRetained:
    fake_retained = FakeRetained()
    monkeypatch.setattr(fake, "retained", lambda: fake_retained, raising=False)
    for number in (1, 2, 3):
        fake.put(node(number))
    return fake_retained


def test_start_with_an_unknown_outcome_is_not_repeated(fake: FakeCluster, retained: FakeRetained) -> None:
    retained.is_responding = False
    with pytest.raises(OutcomeUnknown):
        next(ReplayOperation().steps(fake, Job(1, ReplayOperation().load(PARAMS), ReplayCursor())))
    retained.jobs["node2"] = RUNNING
    retained.is_responding = True
    steps = ReplayOperation().steps(
        fake, Job(1, ReplayOperation().load(PARAMS), ReplayCursor(), was_interrupted=True)
    )
    step = next(steps)
    assert step.done == 4
    assert step.cursor.published == 4
    assert retained.jobs["node2"].state == "cancelled"
    assert next(steps).cursor.node == "node2"
    retained.jobs["node2"] = replace(RUNNING, state="done", cursor=10, published=6)
    next(steps)
    with pytest.raises(StopIteration) as end:
        next(steps)
    assert end.value.value.published == 10
    assert retained.start_positions == [0, 4]


def test_start_that_never_took_effect_is_repeated(fake: FakeCluster, retained: FakeRetained) -> None:
    steps = ReplayOperation().steps(
        fake, Job(1, ReplayOperation().load(PARAMS), ReplayCursor(), was_interrupted=True)
    )
    next(steps)
    assert next(steps).cursor.node == "node2"
    assert retained.start_positions == [0]


def test_fenced_replay_restarts_from_its_checkpoint(fake: FakeCluster, retained: FakeRetained) -> None:
    retained.jobs["node2"] = replace(RUNNING, is_fenced=True)
    cursor = ReplayCursor(at=2, published=2, node="node2", is_fenced=True)
    job = Job(1, ReplayOperation().load(PARAMS), cursor, was_interrupted=True)
    assert next(ReplayOperation().steps(fake, job)).cursor.published == 2
    assert retained.start_positions == [2]
