"""The archiver gets nothing from a replica that may differ from the queue's real history."""

from __future__ import annotations

import asyncio
from types import SimpleNamespace
from typing import Any, cast

import pytest

from brokers.embedded.engine.control.api import ArchiveRead
from brokers.embedded.engine.control.protocol import CONFLICT, NOT_FOUND, ControlError
from brokers.embedded.engine.core.queue.salvage import build_tombstone
from brokers.embedded.engine.management.archive import ArchiveApi
from tests.unit.engine.node.support import assemble
from tests.unit.engine.session.test_compactor import Replica


@pytest.mark.parametrize(
    ("method", "fenced", "code"),
    [("archive_read", (), NOT_FOUND), ("archive_read", (5,), CONFLICT), ("archive_open", (5,), CONFLICT)],
)
def test_tombstones_and_fenced_replicas_are_not_archived(
    method: str, fenced: tuple[int, ...], code: str
) -> None:
    replica = Replica()
    replica.state.applied = 1
    api = assemble(
        ArchiveApi,
        queues=SimpleNamespace(replicas={5: replica}, fences=SimpleNamespace(local=fenced)),
        replication=SimpleNamespace(log=SimpleNamespace(read=lambda *_: [build_tombstone(5, 1, 1, 50)])),
        scheduler=SimpleNamespace(now=lambda: 0.0),
        local=SimpleNamespace(me=SimpleNamespace(name="node1")),
    )
    with pytest.raises(ControlError) as error:
        asyncio.run(cast("Any", api.methods[method]({"group": 5, "first": 1, "last": 1})))
    assert error.value.code == code


def test_queue_that_is_deleted_while_its_replica_catches_up_is_not_found() -> None:
    replicas = {5: Replica()}
    api = assemble(
        ArchiveApi,
        queues=SimpleNamespace(replicas=replicas, fences=SimpleNamespace(local=())),
        local=SimpleNamespace(me=SimpleNamespace(name="node1")),
    )

    async def scenario() -> None:
        reading = asyncio.create_task(api.do_archive_read(ArchiveRead(group=5, first=1, last=1)))
        await asyncio.sleep(0)
        replicas.pop(5).state.applied = 1
        with pytest.raises(ControlError, match="has no replica"):
            await reading

    asyncio.run(scenario())
