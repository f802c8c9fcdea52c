"""A consistent cut across queues must not miss messages that move between them."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Any, cast

import pytest

from brokers.adapters.interfaces.cluster import Cluster
from brokers.adapters.interfaces.content import Content
from brokers.backup_storage.selection import BackupScope
from brokers.domain.content import DELAYED, DelayedExchange, OpenedQueue, SourceKey
from brokers.domain.errors import ClusterUnavailable, RequestRejected
from brokers.domain.types import ClusterUpdate, Queue, Replica
from brokers.features.backups import consistent_cut as module
from brokers.features.backups.consistent_cut import ConsistentCut, take_consistent_cut

REPLICAS = (Replica("n1", "leader", 0), Replica("n2", "follower", 0), Replica("n3", "down"))


class TwoQueueBroker:
    """A fake broker with queues a and b.

    Before every call, a client moves one message from b to a. The cut opens queue a first.
    """

    def __init__(self) -> None:
        self.unsettled: dict[str, set[int]] = {"b": set(range(20)), "a": set()}
        self.next = {"b": 20, "a": 0}
        self.calls: list[tuple[str, str]] = []
        self.elections = 0
        self.exchanges: list[DelayedExchange] = []

    def snapshot(self) -> ClusterUpdate:
        rows = [Queue("/", name, leader="n1", replicas=REPLICAS) for name in ("a", "b")]
        return ClusterUpdate(full=True, queues=[*rows, Queue("/", "other", leader="n1", replicas=REPLICAS)])

    readable_queues = Content.readable_queues

    def delayed_exchanges(self) -> list[DelayedExchange]:
        return self.exchanges

    def move(self) -> None:
        self.unsettled["b"].discard(min(self.unsettled["b"]))
        self.unsettled["a"].add(self.next["a"])
        self.next["a"] += 1

    def open(self, node: str, queues: Sequence[SourceKey]) -> list[OpenedQueue]:
        opened = []
        for _, name, *_ in queues:
            self.move()
            self.calls.append(("open", node))
            runs = [(position, position + 1) for position in sorted(self.unsettled[name])]
            opened.append(OpenedQueue("1", runs, self.next[name]))
        return opened

    def end_positions(self, node: str, queues: Mapping[SourceKey, str]) -> dict[SourceKey, tuple[str, int]]:
        if self.elections:
            self.elections -= 1
            raise RequestRejected("not the leader any more")
        end_positions = {}
        for key in queues:
            self.move()
            self.calls.append(("end", node))
            end_positions[key] = (queues[key], self.next[key[1]])
        return end_positions


def take_cut(broker: TwoQueueBroker) -> ConsistentCut:
    scope = BackupScope([["/", "a"], ["/", "b"], ["/", "later", DELAYED]])
    return take_consistent_cut(cast(Cluster, broker), broker.snapshot().queues, cast(Content, broker), scope)


def saved_positions(broker: TwoQueueBroker) -> dict[str, set[int]]:
    queues = take_cut(broker).queues
    return {item.source.key[1]: {p for first, end in item.runs for p in range(first, end)} for item in queues}


def test_message_in_transit_is_saved_at_least_once() -> None:
    broker = TwoQueueBroker()
    saved = saved_positions(broker)
    # Messages that left b before it was opened are in a: the n-th message of a is the n-th of b.
    assert saved["a"] | saved["b"] == set(range(20))
    assert [call for call, _ in broker.calls] == ["open", "open", "end", "end"]


def test_a_lagging_follower_is_not_read(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setitem(globals(), "REPLICAS", (REPLICAS[0], Replica("n2", "follower", 900, lag_seconds=30)))
    assert [item.nodes[0] for item in take_cut(TwoQueueBroker()).queues] == ["n1", "n1"]


def test_followers_are_read_and_leaders_report_end_position() -> None:
    broker = TwoQueueBroker()
    saved_positions(broker)
    assert broker.calls == [("open", "n2"), ("open", "n2"), ("end", "n1"), ("end", "n1")]


@pytest.mark.usefixtures("virtual_clock")
def test_cut_retries_during_leader_election() -> None:
    broker = TwoQueueBroker()
    broker.elections = 3
    assert set(saved_positions(broker)) == {"a", "b"}
    broker.elections = 1000
    assert [source.key[1] for source in take_cut(broker).unavailable] == ["a", "b"]


@pytest.mark.usefixtures("virtual_clock")
def test_one_refused_queue_does_not_fail_its_batch() -> None:
    class LosesMajority(TwoQueueBroker):
        def end_positions(
            self, node: str, queues: Mapping[SourceKey, str]
        ) -> dict[SourceKey, tuple[str, int]]:
            if ("/", "a") in queues:
                raise RequestRejected("n1 does not lead queue 'a' any more")
            return super().end_positions(node, queues)

    result = take_cut(LosesMajority())
    assert [queue.source.key for queue in result.queues] == [("/", "b")]
    assert [source.key for source in result.unavailable] == [("/", "a")]


@pytest.mark.usefixtures("virtual_clock")
def test_another_replica_is_opened_if_the_follower_is_unreachable() -> None:
    class FollowerUnreachable(TwoQueueBroker):
        def open(self, node: str, queues: Sequence[SourceKey]) -> list[OpenedQueue]:
            if node == "n2":
                raise ClusterUnavailable("n2 does not answer")
            return super().open(node, queues)

    assert [queue.nodes[0] for queue in take_cut(FollowerUnreachable()).queues] == ["n1", "n1"]


def test_delayed_messages_are_included_in_cut() -> None:
    broker = TwoQueueBroker()
    broker.exchanges = [DelayedExchange("/", name, 9, "n1", ["n1", "n3"]) for name in ("later", "other")]
    broker.unsettled["later"] = {3, 4}
    broker.next["later"] = 5
    assert saved_positions(broker)["later"] == {3, 4}
    assert ("open", "n3") in broker.calls


@pytest.mark.parametrize(
    ("runs", "known", "end", "expected"),
    [
        ([(0, 3)], 3, 5, [(0, 5)]),
        ([(0, 2)], 3, 5, [(0, 2), (3, 5)]),
        ([], 3, 3, []),
        ([(1, 2), (4, 9)], 9, 6, [(1, 2), (4, 6)]),
    ],
)
def test_ranges_are_extended_to_end_position(runs: Any, known: int, end: int, expected: Any) -> None:
    assert module._extend_ranges(runs, known, end) == expected
