"""Fault isolation: an error is attributed to a queue, a client or the node."""

from __future__ import annotations

import pytest

from brokers.embedded.engine.core.metadata.topology import QueueInfo
from brokers.embedded.engine.node.queues.fences import MAX_LEADER_FAULTS, Fences
from brokers.embedded.engine.storage.errors import LogClosed


def test_guard_contains_queue_errors_but_propagates_log_errors() -> None:
    reported: list[tuple[int, Exception]] = []
    fences = Fences(1, lambda group, error: reported.append((group, error)))
    fault = KeyError("x")
    with fences.guard(7):
        raise fault
    assert reported == [(7, fault)]
    with pytest.raises(LogClosed), fences.guard(7):
        raise LogClosed


def test_queue_leader_is_restarted_a_few_times_before_the_replica_is_fenced() -> None:
    fences = Fences(1, lambda group, error: None)
    assert [fences.record_leader_fault(7) for _ in range(MAX_LEADER_FAULTS)] == [True] * (
        MAX_LEADER_FAULTS - 1
    ) + [False]
    assert fences.record_leader_fault(8)


def test_queue_is_closed_when_all_reachable_replicas_are_fenced() -> None:
    fences = Fences(1, lambda group, error: None)
    info = QueueInfo("/", "q", True, False, None, {}, 7, replicas=(1, 2, 3))
    fences.fence(7, "ValueError: é")
    fences.on_peer_report(2, {"7": "ValueError: x"})
    assert not fences.is_unavailable(info, {1, 2, 3})
    assert fences.is_unavailable(info, {1, 2})
    assert fences.fenced_nodes(7) == {2: "ValueError: x", 1: "ValueError: \\xe9"}
    fences.on_leader_hello(2, 7)
    assert not fences.is_unavailable(info, {1, 2})
    fences.unfence(7)
    assert not fences.groups
