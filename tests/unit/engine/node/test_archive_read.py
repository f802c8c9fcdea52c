"""A reader gets nothing from a replica that may differ from the queue's real history."""

from __future__ import annotations

import asyncio
from types import SimpleNamespace
from typing import Any

import pytest

from brokers.embedded.engine.control import api
from brokers.embedded.engine.control.protocol import ControlError
from brokers.embedded.engine.core.queue.following import LogHead, ReadPosition
from brokers.embedded.engine.core.queue.salvage import build_tombstone
from brokers.embedded.engine.management import confirmed_reads
from brokers.embedded.engine.management.log_source import LogSource
from tests.unit.engine.node.support import assemble


def build_source(replicas: dict[int, Any], *, fenced: tuple[int, ...] = (), is_confirmed: bool = True) -> Any:
    return assemble(
        LogSource,
        queues=SimpleNamespace(
            replicas=replicas,
            fences=SimpleNamespace(local=fenced),
            leaders=SimpleNamespace(suspicion_count=int, confirm_leadership=lambda *_: is_confirmed),
        ),
        replication=SimpleNamespace(
            log=SimpleNamespace(read=lambda *_: [build_tombstone(5, 1, 1, 50)]),
            multi=SimpleNamespace(is_leader=lambda _: False, status=lambda _: SimpleNamespace(last=1)),
        ),
        metadata=SimpleNamespace(
            state=SimpleNamespace(by_group={5: SimpleNamespace(group=5, vhost="/", home=None)})
        ),
        lease=SimpleNamespace(is_current=lambda: True),
        snapshots=SimpleNamespace(retain_unread=lambda *_: None),
        scheduler=SimpleNamespace(now=lambda: 0.0),
        local=SimpleNamespace(me=SimpleNamespace(id=1, name="node1"), boot=1),
    )


def build_replica() -> Any:
    return SimpleNamespace(
        group=5, leader=object(), state=SimpleNamespace(applied=1, checksum=7, promotion=None)
    )


def test_tombstone_is_not_read() -> None:
    answer = asyncio.run(
        build_source({5: build_replica()}).do_poll_logs(api.PollLogs([ReadPosition(5, 0, 0)], 100))
    )
    assert answer.poll.heads == [LogHead(5, 1, 7, can_continue=False)]
    assert answer.data == b""


def test_leader_that_may_be_deposed_reports_no_head(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(confirmed_reads, "CONFIRM_TIMEOUT_S", 0.0)
    source = build_source({5: build_replica()}, is_confirmed=False)
    assert not asyncio.run(source.do_poll_logs(api.PollLogs())).poll.heads


def test_fenced_replica_is_not_opened() -> None:
    with pytest.raises(ControlError, match="no readable replica"):
        asyncio.run(build_source({5: build_replica()}, fenced=(5,)).do_open_log(api.OpenLog(5)))


def test_queue_that_is_deleted_while_its_replica_catches_up_is_not_found() -> None:
    replicas = {5: build_replica()}

    async def scenario() -> None:
        opening = asyncio.create_task(build_source(replicas).do_open_log(api.OpenLog(5, 2)))
        await asyncio.sleep(0)
        replicas.pop(5).state.applied = 2
        with pytest.raises(ControlError, match="no readable replica"):
            await opening

    asyncio.run(scenario())
