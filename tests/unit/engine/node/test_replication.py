"""Entries that Raft no longer needs are released from the log."""

from __future__ import annotations

import asyncio
from collections.abc import Iterator
from pathlib import Path
from types import SimpleNamespace
from typing import cast

import pytest

from brokers.embedded.engine.core.raft.multi import Committed, MultiRaft, Ready
from brokers.embedded.engine.core.raft.records import KIND_DATA, Entry, Snapshot
from brokers.embedded.engine.node.cluster.peers import Peers
from brokers.embedded.engine.node.cluster.replication import DEFERRED_APPLY_TICKS, Replication, StateMachines
from brokers.embedded.engine.storage.sync_marker import SyncMarker


@pytest.fixture
def replication(tmp_path: Path) -> Iterator[Replication]:
    loop = asyncio.new_event_loop()
    sync_marker = SyncMarker(tmp_path / "synced")
    replication = Replication(
        1,
        1,
        tmp_path / "log",
        loop,
        sync_marker,
        peer_ids=[2, 3],
        wake=lambda: None,
        reschedule=lambda: None,
        on_failure=lambda error: pytest.fail(repr(error)),
    )
    yield replication
    replication.log.close()
    sync_marker.close()
    loop.close()


def test_entries_pinned_for_a_follower_are_released_when_unpinned(replication: Replication) -> None:
    pinned: list[int | None] = [3]
    consensus = SimpleNamespace(
        has=lambda group: True,
        pinned_index=lambda group: pinned[0],
        create_snapshot=lambda group, at, state, keep_from: Snapshot(group, at, 1, b"", state, keep_from),
        compact=lambda snapshot: None,
    )
    replication.multi = cast(MultiRaft, consensus)
    log = replication.log
    log.append([Entry(1, index, 1, KIND_DATA, b"") for index in range(1, 11)], 1)
    replication.snapshot(1, 10, b"", 9)
    replication.release()
    assert log.read(1, 3, 10, 1000)[0].index == 3
    with pytest.raises(LookupError):
        log.read(1, 2, 2, 1)
    pinned[0] = None
    replication.release()
    with pytest.raises(LookupError):
        log.read(1, 8, 8, 1)
    assert log.read(1, 9, 10, 1000)[0].index == 9


@pytest.mark.parametrize("is_leader", [True, False])
def test_recreated_group_does_not_apply_entries_of_its_predecessor(
    replication: Replication, is_leader: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    ready = [Ready(0, [], [], [], [Committed(7, 5, 9)], [], [])]
    replication.multi = cast(
        MultiRaft,
        SimpleNamespace(
            has=lambda group: True,  # the group has been recreated by the next turn
            is_leader=lambda group: is_leader,
            tick=lambda now, has_older_peers: None,
            remove_group=lambda group: None,
            take_ready=lambda: ready.pop() if ready else None,
            has_work=False,
        ),
    )
    peers = cast(Peers, None)
    machines = cast(StateMachines, None)
    monkeypatch.setattr("brokers.embedded.engine.node.cluster.replication.STEP_S", 0)
    replication.turn(peers, machines, 0.0)  # the deadline leaves no time to apply entries
    replication.remove_group(7)
    replication.tick(0.0)
    assert not replication.has_work
    replication.turn(peers, machines, float("inf"))  # Fails if it applies an entry: ``machines`` is None.


@pytest.mark.parametrize(("group_count", "first_tick_count"), [(DEFERRED_APPLY_TICKS, 4), (40, 10)])
def test_busy_followers_take_turns_and_all_apply_within_one_cycle(
    replication: Replication, group_count: int, first_tick_count: int
) -> None:
    groups = range(1, group_count + 1)
    ready = [Ready(0, [], [], [], [Committed(group, 1, 1) for group in groups], [], [])]
    replication.multi = cast(
        MultiRaft,
        SimpleNamespace(
            has=lambda group: True,
            is_leader=lambda group: False,
            tick=lambda now, has_older_peers: None,
            take_ready=lambda: ready.pop() if ready else None,
        ),
    )
    replication.log.append([Entry(group, 1, 1, KIND_DATA, b"") for group in groups], 0)
    applied: list[int] = []
    machines = cast(StateMachines, SimpleNamespace(on_entries=lambda group, entries: applied.append(group)))
    counts = []
    for _ in range(1 + DEFERRED_APPLY_TICKS):
        replication.turn(cast(Peers, None), machines, float("inf"))
        counts.append(len(applied))
        replication.tick(0.0)
    assert counts[:2] == [0, first_tick_count]
    assert sorted(applied) == list(groups)
