"""Scrubbing: the majority of replicas determines which replica has diverged."""

from __future__ import annotations

from pathlib import Path
from types import SimpleNamespace
from typing import Any, cast

import pytest

from brokers.embedded.engine.core.raft.types import Membership
from brokers.embedded.engine.node.queues.replicas import DurableReplica
from brokers.embedded.engine.node.queues.scrub import Scrub
from tests.unit import virtual_time
from tests.unit.engine.node.harness import node_with_queues
from tests.unit.engine.node.support import assemble


@pytest.mark.parametrize(
    ("hashes", "replaced", "fenced"),
    [
        ({1: "a", 2: "a", 3: "a"}, [], False),
        ({1: "a", 2: "b", 3: "a"}, [2], False),
        ({1: "a", 2: "b", 3: "b"}, [], True),
        ({1: "a", 2: "b"}, [], False),
        ({1: "a", 2: "b", 3: "c"}, [], False),
        ({1: "a", 2: None, 3: "a"}, [], False),
        ({1: "a", 2: "a", 3: "a", 4: "b"}, [4], False),
    ],
)
def test_replica_is_replaced_when_the_majority_has_a_different_state(
    hashes: dict[int, str | None], replaced: list[int], fenced: bool
) -> None:
    status = SimpleNamespace(membership=Membership((1, 2, 3), (4,)))
    fences: list[int] = []
    collaborators = {
        "local": SimpleNamespace(me=SimpleNamespace(id=1)),
        "peers": SimpleNamespace(connections={}),
        "replication": SimpleNamespace(
            multi=SimpleNamespace(has=lambda group: True, status=lambda group: status)
        ),
        "metadata": SimpleNamespace(state=SimpleNamespace(by_group={5: "queue"})),
        "queues": SimpleNamespace(
            leaders=SimpleNamespace(fence=lambda group, error, is_replaceable: fences.append(group))
        ),
        "directory": SimpleNamespace(queue_name=str, node_name=str),
        "scheduler": SimpleNamespace(wake=lambda: None),
    }
    replica = SimpleNamespace(group=5, term=1, state=SimpleNamespace(applied=7), propose=lambda payload: 8)
    replaced_nodes: list[int] = []

    class ScriptedScrub(Scrub):
        async def _collect_state_hashes(self, replica: DurableReplica, index: int) -> dict[int, str | None]:
            return hashes

        async def _rebuild_follower(self, info: Any, node: int) -> None:
            replaced_nodes.append(node)

    virtual_time.run(assemble(ScriptedScrub, **collaborators).compare(cast(DurableReplica, replica)))
    assert replaced_nodes == replaced
    assert bool(fences) == fenced


def test_a_queue_may_be_deleted_while_its_replicas_are_compared(tmp_path: Path) -> None:
    async def run() -> None:
        node = await node_with_queues(tmp_path, 1)
        [info] = node.service.metadata.state.queues()
        replica = cast(DurableReplica, node.queues.replicas[info.group])

        class SlowScrub(Scrub):
            async def _collect_state_hashes(
                self, replica: DurableReplica, index: int
            ) -> dict[int, str | None]:
                node.maintenance.replica_store.drop_replica(info.group)
                return {1: "a", 2: "b", 3: "b"}

        await assemble(
            SlowScrub, metadata=node.metadata, peers=node.peers, replication=node.replication
        ).compare(replica)
        await node.stop()

    virtual_time.run(run())
