"""Simulates disk damage that the swarm workload does not inject. The argument names the scenario."""

from __future__ import annotations

import asyncio
import sys
import tempfile
from pathlib import Path
from typing import TYPE_CHECKING

from tests.sim.system.__main__ import find_disk_folder, simulate_machine

if TYPE_CHECKING:
    from tests.sim.system.clients import Client
    from tests.sim.system.world import World


async def start(world: World) -> Client:
    from tests.sim.system.clients import Client

    for name in world.names:
        world.start(name)
    await asyncio.sleep(0)
    await world.until(world.is_ready, "all nodes are ready")
    return await Client.connect(world.config.node("node1").amqp)


async def lose_log_end(world: World) -> None:
    await (await start(world)).declare("orders", {})
    await world.shut_down("node1")
    await (await start(world)).declare("invoices", {})
    assert not world.nodes["node1"].maintenance.repairs.data_loss
    world.kill("node1")
    for path in (world.config.data_dir("node1") / "log").glob("00000002.*"):
        path.unlink()
    await start(world)
    assert world.nodes["node1"].maintenance.repairs.data_loss


async def lose_entry_ahead_of_replica(world: World) -> None:
    client = await start(world)
    await client.declare("orders", {})
    await asyncio.sleep(1)
    world.kill("node3")
    for body in (b"first", b"destroyed", b"last"):
        client.publish("orders", body)
        await asyncio.sleep(2)
    for name in ("node1", "node2"):
        world.kill(name)
        path = world.config.data_dir(name) / "log" / "00000001.log"
        path.write_bytes(path.read_bytes().replace(b"destroyed", b"DESTROYED"))
    client = await start(world)
    await world.call("salvage_queue", {"vhost": "/", "name": "orders"})
    await world.until(world.is_in_sync, "all replicas are in sync")
    await world.until(
        lambda: not any(node.maintenance.repairs.data_loss for node in world.nodes.values()),
        "no loss is reported",
    )
    assert await client.declare("orders", {}) == 2


SCENARIOS = {"lost-log-end": (lose_log_end, 1), "lagging-replica": (lose_entry_ahead_of_replica, 3)}


def main(scenario: str) -> None:
    loop, network, rng = simulate_machine(0, False, "")

    from tests.sim.system.world import World

    run, node_count = SCENARIOS[scenario]
    with tempfile.TemporaryDirectory(dir=find_disk_folder()) as home:
        loop.run(run(World(loop, network, rng, Path(home), 0, node_count)))


if __name__ == "__main__":
    main(sys.argv[1])
