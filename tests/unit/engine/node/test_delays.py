"""The release of delayed messages, and aggregation of confirms from several queues."""

from __future__ import annotations

import asyncio
from types import SimpleNamespace
from typing import Any, cast
from unittest.mock import MagicMock

import pytest

from brokers.embedded.engine.core.pacing import STEP_S
from brokers.embedded.engine.core.queue.entries import SettleOutcome
from brokers.embedded.engine.core.queue.intervals import IntervalSet
from brokers.embedded.engine.node.pacing import OverBudgetBackoff
from brokers.embedded.engine.node.queues.delays import DelayReleaser, Delays
from brokers.embedded.engine.node.queues.fences import Fences
from brokers.embedded.engine.node.queues.targets import ConfirmAggregator


class Publisher:
    def __init__(self) -> None:
        self.confirmed_tags: list[int] = []
        self.rejected_tags: list[int] = []

    def on_acked(self, first: int, last: int) -> None:
        self.confirmed_tags += range(first, last + 1)

    def on_nacked(self, first: int, last: int) -> None:
        self.rejected_tags += range(first, last + 1)


def test_message_is_confirmed_when_all_queues_have_confirmed_it() -> None:
    publisher = Publisher()
    aggregator = ConfirmAggregator(publisher)
    for tag, queues in ((1, 1), (2, 2), (3, 1), (4, 2)):
        aggregator.expect(tag, queues)
    aggregator.on_acked(1, 4)
    assert publisher.confirmed_tags == [1, 3]
    aggregator.on_acked(4, 4)
    aggregator.on_acked(2, 2)
    assert publisher.confirmed_tags == [1, 3, 4, 2]


def test_queue_deleted_during_a_publish_is_treated_as_unbound() -> None:
    publisher = Publisher()
    aggregator = ConfirmAggregator(publisher)
    for tag in (1, 2, 3, 4):
        aggregator.expect(tag, 3)
    aggregator.missed(1, 4)
    aggregator.on_acked(1, 2)
    aggregator.missed(3, 3)
    aggregator.on_nacked(4, 4)
    assert publisher.confirmed_tags == []
    assert publisher.rejected_tags == []
    aggregator.on_acked(1, 1)
    aggregator.missed(2, 3)
    aggregator.on_acked(4, 4)
    assert publisher.confirmed_tags == [1, 2]
    assert publisher.rejected_tags == [3, 4]


def test_message_rejected_by_one_queue_is_nacked_once() -> None:
    publisher = Publisher()
    aggregator = ConfirmAggregator(publisher)
    for tag in (1, 2, 3):
        aggregator.expect(tag, 2)
    aggregator.on_nacked(1, 2)
    assert publisher.rejected_tags == []
    aggregator.on_acked(1, 3)
    assert publisher.rejected_tags == [1, 2]
    aggregator.on_acked(3, 3)
    assert publisher.confirmed_tags == [3]


def test_busy_delayed_exchanges_share_the_time_slice_round_robin(monkeypatch: pytest.MonkeyPatch) -> None:
    clock = [0.0]
    served = []

    def turn(self: DelayReleaser, time: object, until: float) -> bool:
        served.append(self._replica.group)
        clock[0] = max(clock[0], until) + STEP_S / 10
        return True

    monkeypatch.setattr(DelayReleaser, "turn", turn)
    state = SimpleNamespace(settled=SimpleNamespace(floor=0))
    replicas = {
        group: SimpleNamespace(group=group, name="", vhost="/", leader=MagicMock(), state=state, clock=int)
        for group in range(1, 51)
    }
    queues: Any = SimpleNamespace(replicas=replicas, fences=Fences(1, lambda group, error: None))
    metadata: Any = SimpleNamespace(state=SimpleNamespace(by_group=replicas))
    loop = SimpleNamespace(time=lambda: clock[0], call_later=lambda *when: None)
    delays = Delays(metadata, queues, cast(asyncio.AbstractEventLoop, loop))
    for group in replicas:
        delays.add(group)
    delays.tick()
    assert served == [1]
    for _ in range(49):
        delays.tick()
    assert served == list(replicas)


def test_discard_skips_messages_that_are_being_released() -> None:
    leader: Any = SimpleNamespace(
        dispatcher=SimpleNamespace(settling=IntervalSet(), settle=lambda _, given: given),
        limits=SimpleNamespace(pending_removals=[], forwarding=MagicMock()),
    )
    replica: Any = SimpleNamespace(leader=leader, state=SimpleNamespace(settled=IntervalSet()), clock=int)
    releaser = DelayReleaser(
        replica,
        leader,
        MagicMock(),
        cast(Any, None),
        cast(Any, SimpleNamespace(leaders=SimpleNamespace(schedule=lambda _: None))),
        OverBudgetBackoff(),
    )
    releaser._forwarder.sending.add(2)
    assert releaser.discard([1, 2, 3]) == [1, 3]
    assert leader.limits.pending_removals == [(SettleOutcome.PURGE, [(1, 2), (3, 4)])]
