"""A node announces RabbitMQ's version to clients, and its real product beside it."""

from __future__ import annotations

from pathlib import Path

from brokers.embedded.engine import RABBITMQ_VERSION, __version__
from tests.unit import virtual_time
from tests.unit.engine.node.harness import node_with_queues


def test_both_products_are_announced(tmp_path: Path) -> None:
    async def read_properties() -> dict[str, object]:
        node = await node_with_queues(tmp_path, 0)
        try:
            return node.broker.server_properties()
        finally:
            await node.stop()

    properties = virtual_time.run(read_properties())
    assert properties["product"] == "RabbitMQ"
    assert properties["version"] == RABBITMQ_VERSION
    assert properties["product_name"] == "mqconsole"
    assert properties["product_version"] == __version__
