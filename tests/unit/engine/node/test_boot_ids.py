"""Boot IDs distinguish the processes of a node and identify the node that owns a connection."""

from __future__ import annotations

from dataclasses import replace
from pathlib import Path
from types import SimpleNamespace

from brokers.embedded.engine.control.api import CloseConnection
from brokers.embedded.engine.core.metadata.events import NodeChanged
from brokers.embedded.engine.management.clients import ClientsApi
from tests.unit import virtual_time
from tests.unit.engine.node.harness import node_with_queues
from tests.unit.engine.node.support import assemble


def test_node_fails_when_another_process_starts_with_its_id(tmp_path: Path) -> None:
    async def run() -> None:
        node = await node_with_queues(tmp_path, 0)
        info = node.metadata.state.nodes[node.local.me.id]
        node.applier.on_event(NodeChanged(info))
        assert not node.scheduler.failed.done()
        node.applier.on_event(NodeChanged(replace(info, boot=info.boot + 2)))
        assert node.scheduler.failed.done()
        await node.stop()

    virtual_time.run(run())


def test_close_connection_is_forwarded_to_the_node_that_owns_the_connection() -> None:
    asked = []

    async def ask(node: int, command: object) -> None:
        asked.append(node)

    nodes = {node_id: SimpleNamespace(id=node_id, boot=node_id) for node_id in (1, 2)}
    api = assemble(
        ClientsApi,
        metadata=SimpleNamespace(state=SimpleNamespace(nodes=nodes)),
        local=SimpleNamespace(me=nodes[1], boot=1),
        peers=SimpleNamespace(connections={2: None}),
        calls=SimpleNamespace(call_node=ask),
    )
    virtual_time.run(api.do_close_connection(CloseConnection(f"{2:016x}-7")))
    assert asked == [2]
