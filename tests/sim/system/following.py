"""Checks that queue leaders follow their publishers, and that the clients do not notice.

See docs/design/replication.md#leader-placement.
"""

from __future__ import annotations

import asyncio
import logging
import sys
import tempfile
from collections import Counter
from itertools import count, product
from pathlib import Path
from typing import TYPE_CHECKING, Final

from tests.sim.system.__main__ import find_disk_folder, simulate_machine
from tests.sim.system.machine import unscaled_limits

if TYPE_CHECKING:
    from tests.sim.system.world import World

BUSY_QUEUES: Final = ("empty", "manual", "backlog")
IDLE_QUEUES: Final = ("idle-1", "idle-2", "idle-3")
BATCH_SIZE: Final = 8
BATCH_INTERVAL_S: Final = 0.1
BACKLOG_MESSAGES: Final = 300


def find_leaders(world: World) -> dict[str, str]:
    return {
        node.metadata.state.by_group[replica.group].name: name
        for name, node in world.nodes.items()
        for replica, _ in node.queues.leaders.all()
    }


async def run_traffic(world: World, queue: str, node: str, received: list[tuple[int, bool]]) -> None:
    """Publish and consume on ``node`` at a steady rate. The queue ``backlog`` never becomes empty."""
    from tests.sim.system.clients import Client

    client = await Client.connect(world.config.node(node).amqp)
    numbers = count()
    unacked = list[int]()

    def on_message(tag: int, redelivered: bool, body: bytes) -> None:
        received.append((int(body), redelivered))
        if queue == "backlog":
            unacked.append(tag)
        else:
            client.ack(tag)

    client.on_message = on_message
    await client.consume(queue, BATCH_SIZE if queue == "backlog" else 100)
    for _ in range(BACKLOG_MESSAGES if queue == "backlog" else 0):
        client.publish(queue, b"%d" % next(numbers))
    while True:
        for _ in range(BATCH_SIZE):
            client.publish(queue, b"%d" % next(numbers))
        if unacked:
            client.ack(unacked[-1], multiple=True)
            unacked.clear()
        await asyncio.sleep(BATCH_INTERVAL_S)


async def rebalance_refusing_queues(world: World) -> None:
    """Check that a node regains its leaders although every queue is busy and refuses to follow its traffic."""
    from tests.sim.system.clients import Client

    client = await Client.connect(world.config.node("node1").amqp)
    for queue in BUSY_QUEUES:
        await client.declare(queue, {"x-queue-leader-locator": "balanced", "x-max-length": 10})
    world.kill("node3")
    await world.until(lambda: len(set(find_leaders(world).values()) - {"node3"}) == 2, "node3 is replaced")
    await asyncio.sleep(2)
    world.start("node3")
    await asyncio.sleep(20)
    clients = [await Client.connect(world.config.node(name).amqp) for name in world.names]
    # The balancer resumes 30 s after the return. By then, every queue prefers all nodes.
    for _ in range(40):
        for client, queue, _ in product(clients, BUSY_QUEUES, range(2)):
            client.publish(queue, b"")
        await asyncio.sleep(0.5)
    assert sorted(find_leaders(world).values()) == world.names


async def follow_publishers(world: World) -> None:
    from tests.sim.system.clients import Client

    client = await Client.connect(world.config.node("node1").amqp)
    for queue in (*BUSY_QUEUES, *IDLE_QUEUES):
        await client.declare(queue, {"x-queue-leader-locator": "balanced"})
    await asyncio.sleep(30)

    def following(name: str) -> str:
        return world.names[(world.names.index(name) + 1) % len(world.names)]

    expected = {queue: following(find_leaders(world)[queue]) for queue in BUSY_QUEUES}
    received: dict[str, list[tuple[int, bool]]] = {queue: [] for queue in BUSY_QUEUES}
    tasks = [asyncio.create_task(run_traffic(world, q, expected[q], received[q])) for q in BUSY_QUEUES]

    expected["backlog"] = find_leaders(world)["backlog"]  # Its move would cause redeliveries.

    def is_placed() -> bool:
        leaders = find_leaders(world)
        return expected.items() <= leaders.items() and list(Counter(leaders.values()).values()) == [2, 2, 2]

    await world.until(is_placed, "each leader is on the node of its clients")
    assert world.loop.now < 50, f"the leaders were placed only after {world.loop.now:.0f} s"
    await asyncio.sleep(1)
    for queue, messages in received.items():
        assert len(messages) > 10 * BATCH_SIZE, f"{queue} has delivered only {len(messages)} messages"
        assert messages == [(number, False) for number in range(len(messages))], f"{queue}: {messages}"

    expected["manual"] = following(expected["manual"])
    await world.call("transfer_leadership", {"vhost": "/", "name": "manual", "target": expected["manual"]})
    await world.until(is_placed, "an idle queue has made room")
    elections = sum(node.replication.elections for node in world.nodes.values())
    await asyncio.sleep(10)
    assert sum(node.replication.elections for node in world.nodes.values()) == elections
    assert all(task.cancel() for task in tasks)


async def keep_backlogs_of_a_skewed_cluster(world: World) -> None:
    """Check that a skew without a fault does not move queues with a backlog."""
    from tests.sim.system.clients import Client

    client = await Client.connect(world.config.node("node1").amqp)
    for queue in BUSY_QUEUES:
        await client.declare(queue, {"x-queue-leader-locator": "balanced"})
        client.publish(queue, b"")
    await asyncio.sleep(35)
    for queue, leader in find_leaders(world).items():
        if leader != "node1":
            await world.call("transfer_leadership", {"name": queue, "target": "node1", "if_caught_up": True})
    await asyncio.sleep(5)
    assert set(find_leaders(world).values()) == {"node1"}


async def keep_chosen_leaders(world: World) -> None:
    """Check that an operator's transfers outlast the restarts of other nodes, but not that of the chosen one."""
    from tests.sim.system.clients import Client

    client = await Client.connect(world.config.node("node1").amqp)
    chosen = next(name for name, node in world.nodes.items() if not node.replication.multi.is_leader(0))
    for queue in IDLE_QUEUES:
        await client.declare(queue, {"x-queue-leader-locator": "balanced"})
    await asyncio.sleep(1)
    pinned = {queue: chosen for queue, leader in find_leaders(world).items() if leader != chosen}
    for queue in pinned:
        await world.call("transfer_leadership", {"name": queue, "target": chosen})
    for name in sorted(world.names, key=lambda name: name == chosen):
        assert pinned.items() <= find_leaders(world).items(), f"undone before {name} restarted"
        world.kill(name)
        await asyncio.sleep(3)
        world.start(name)
        await asyncio.sleep(40)
    assert sorted(find_leaders(world).values()) == world.names


async def run(world: World, scenario: str) -> None:
    logging.getLogger("brokers").addHandler(world.errors)
    for name in world.names:
        world.start(name)
    await world.until(world.is_ready, "all nodes are ready")
    scenarios = {
        "follow": follow_publishers,
        "rebalance": rebalance_refusing_queues,
        "pin": keep_chosen_leaders,
        "skew": keep_backlogs_of_a_skewed_cluster,
    }
    await scenarios[scenario](world)
    assert not world.errors.messages, world.errors.messages


def main(scenario: str) -> None:
    loop, network, rng = simulate_machine(1, False, "")
    for module, name, value in unscaled_limits:
        setattr(module, name, value)

    from tests.sim.system.world import World

    with tempfile.TemporaryDirectory(dir=find_disk_folder()) as home:
        loop.run(run(World(loop, network, rng, Path(home), 0), scenario))


if __name__ == "__main__":
    main(sys.argv[1])
