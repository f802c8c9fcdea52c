"""Simulates a queue leader with outdated metadata. The argument names the scenario."""

from __future__ import annotations

import asyncio
import sys
import tempfile
from collections.abc import Callable
from pathlib import Path
from typing import TYPE_CHECKING, Any

from tests.sim.system.__main__ import find_disk_folder, simulate_machine

if TYPE_CHECKING:
    from tests.sim.system.world import World

MESSAGES = 20


async def run(world: World, scenario: str) -> None:
    from brokers.embedded.engine.core.metadata import commands
    from brokers.embedded.engine.core.metadata.policies import Policy
    from brokers.embedded.engine.node.cluster import snapshots
    from tests.sim.system.clients import Client

    async def connect(name: str) -> Client:
        return await Client.connect(world.config.node(name).amqp)

    async def publish(name: str) -> None:
        client = await connect(name)
        for number in range(MESSAGES):
            client.publish("orders", b"%d" % number)
        await asyncio.sleep(2)

    async def change(name: str, command: commands.Command) -> None:
        await world.nodes[name].maintenance.startup._commit(command)
        await asyncio.sleep(3)  # Longer than a lease, as the acknowledgement of the change would be.

    snapshots.METADATA_SNAPSHOT_ENTRIES = 1
    for name in world.names:
        world.start(name)
    await world.until(world.is_ready, "all nodes are ready")
    await (await connect("node1")).declare("orders", {})
    await change("node1", commands.SetPolicy("/", Policy("limit", ".*", definition={"max-length": 5})))
    snapshots.METADATA_SNAPSHOT_ENTRIES = 1 << 30
    (leader,) = (name for name, node in world.nodes.items() if any(node.queues.leaders.all()))
    assert all(queue.limits.settings.max_length == 5 for _, queue in world.nodes[leader].queues.leaders.all())
    other = next(name for name in world.names if name != leader)
    node = world.nodes[leader]
    withheld = list[Callable[[], None]]()

    def withhold_metadata(applier: Any) -> None:
        apply = applier.on_entries
        applier.on_entries = lambda group, entries: (
            apply(group, entries) if group else withheld.append(lambda: apply(group, entries))
        )

    if scenario == "lagging":
        withhold_metadata(node.applier)
    elif scenario == "time-slices":
        vars(node.broker.slice)["run"] = lambda action, lane=None, vhost="": withheld.append(action)
    await change(other, commands.DeletePolicy("/", "limit"))
    await publish(other)
    if scenario == "restart":
        for name in world.names:
            world.kill(name)
        for name in world.names:
            world.start(name)
        await asyncio.sleep(0)
        for restarted in world.nodes.values():
            withhold_metadata(restarted.applier)
        await asyncio.sleep(5)
    for released in world.nodes.values():
        vars(released.applier).pop("on_entries", None)
        vars(released.broker.slice).pop("run", None)
    for action in withheld:
        action()
    for released in world.nodes.values():
        released.applier.on_metadata_applied()
    await world.until(world.is_ready, "all nodes are back")
    await asyncio.sleep(2)
    count = await (await connect(other)).declare("orders", {})
    assert count == MESSAGES, f"a deleted policy left {count} of {MESSAGES} messages"


def main(scenario: str) -> None:
    loop, network, rng = simulate_machine(0, False, "")

    from tests.sim.system.world import World

    with tempfile.TemporaryDirectory(dir=find_disk_folder()) as home:
        loop.run(run(World(loop, network, rng, Path(home), 0), scenario))


if __name__ == "__main__":
    main(sys.argv[1])
