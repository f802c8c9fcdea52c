"""Simulates one cluster in three distant zones, and the loss of a zone. Prints its measurements as JSON.

The simulated nodes have unlimited CPU time and bandwidth, so the results show only the effect of the distance.
"""

from __future__ import annotations

import argparse
import asyncio
import json
import logging
import os
import statistics
import tempfile
from collections.abc import Iterable
from itertools import pairwise
from pathlib import Path
from typing import TYPE_CHECKING, Final

from tests.sim.system.__main__ import find_disk_folder, simulate_machine
from tests.sim.system.loop import Process
from tests.sim.system.machine import patch_attributes, unscaled_limits

if TYPE_CHECKING:
    from tests.sim.system.clients import Client
    from tests.sim.system.world import World

ZONES: Final = ("east", "west", "north")
JITTER: Final = 0.05
"""The fraction by which the latency between zones varies in each direction."""
QUEUES: Final = tuple(f"orders-{number}" for number in range(6))
WINDOW: Final = 500
WINDOW_MESSAGES: Final = 5000
PUBLISH_INTERVAL_S: Final = 0.05
POLL_INTERVAL_S: Final = 0.02


class StretchedCluster:
    """The first zones have two nodes each if there are five, so that placement by node order would fail."""

    def __init__(self, world: World, round_trip_s: float) -> None:
        self._world = world
        self._round_trip_s = round_trip_s
        self._zones = {
            name: ZONES[at * len(ZONES) // len(world.names)] for at, name in enumerate(world.names)
        }
        self._published = dict.fromkeys(QUEUES, 0)
        self._tags: dict[Client, int] = {}
        """The last delivery tag that each client has published."""
        patch_attributes(world.network, {"site_latency": self._distance})

    def _distance(self, sender: Process | None, receiver: Process | None) -> float:
        # A client has no process, and is in the zone of its node.
        if sender is None or receiver is None or self._zones[sender.name] == self._zones[receiver.name]:
            return 0.0
        return self._round_trip_s / 2 * self._world.rng.uniform(1 - JITTER, 1 + JITTER)

    async def _start(self, names: Iterable[str]) -> None:
        for name in names:
            os.environ["MQ_ZONE"] = self._zones[name]
            self._world.start(name)
            await asyncio.sleep(0)  # The node reads its environment.
        await self._world.until(self._world.is_ready, "all nodes are ready")

    async def _connect(self, name: str) -> Client:
        from tests.sim.system.clients import Client

        client = await Client.connect(self._world.config.node(name).amqp)
        await client.confirm()
        return client

    def _leader(self, queue: str) -> str:
        nodes = self._world.nodes
        group = nodes["node1"].service.metadata.state.vhosts["/"].queues[queue].group
        (leader,) = (name for name, node in nodes.items() if node.replication.multi.is_leader(group))
        return leader

    def _terms(self) -> list[int]:
        return [
            node.replication.multi.status(group).term
            for node in self._world.nodes.values()
            for group in (0, *node.queues.replicas)
        ]

    async def _publish(self, client: Client, queue: str, count: int = 1, size: int = 0) -> float:
        """Publish ``count`` numbered messages with up to ``WINDOW`` unconfirmed. Return the duration in seconds."""
        loop = self._world.loop
        done = asyncio.Event()
        started_at = loop.now
        end = self._published[queue] + count
        unconfirmed = list[int]()

        def fill_window() -> None:
            while len(unconfirmed) < WINDOW and self._published[queue] < end:
                client.publish(queue, (b"%d" % self._published[queue]).ljust(size))
                self._published[queue] += 1
                self._tags[client] = self._tags.get(client, 0) + 1
                unconfirmed.append(self._tags[client])

        def on_confirm(tag: int, multiple: bool, is_ack: bool) -> None:
            assert is_ack, f"a message for {queue} was rejected"
            unconfirmed[:] = [other for other in unconfirmed if (other > tag if multiple else other != tag)]
            fill_window()
            if not unconfirmed:
                done.set()

        client.on_confirm = on_confirm
        fill_window()
        async with asyncio.timeout(self._world.wait_timeout_s):
            await done.wait()
        return loop.now - started_at

    async def _publish_until(self, name: str, queue: str, deadline: float) -> list[float]:
        """Publish through node ``name``, and return the time of each confirm."""
        client = await self._connect(name)
        loop = self._world.loop
        confirmed_at = []
        while True:
            await self._publish(client, queue)
            confirmed_at.append(loop.now)
            if loop.now > deadline:
                return confirmed_at
            await asyncio.sleep(PUBLISH_INTERVAL_S)

    async def _watch_leases(self) -> None:
        while True:
            for name, node in self._world.nodes.items():
                assert node.lease.is_valid(), f"the lease of {name} has lapsed"
            await asyncio.sleep(POLL_INTERVAL_S)

    async def form(self) -> None:
        world = self._world
        await self._start(world.names)
        client = await self._connect("node1")
        for queue in QUEUES:
            await client.declare(queue, {"x-queue-leader-locator": "balanced"})
        await asyncio.sleep(5)
        for info in world.nodes["node1"].service.metadata.state.queues():
            zones = [
                self._zones[name] for name, node in world.nodes.items() if info.group in node.queues.replicas
            ]
            assert sorted(zones) == sorted(ZONES), f"the replicas of {info.name} are in {zones}"

    async def measure_healthy(self, seconds: float) -> dict[str, float]:
        """Measure under load and while idle. No election may happen, and no lease may lapse."""
        terms = self._terms()
        watching = asyncio.create_task(self._watch_leases())
        queue = QUEUES[0]
        leader = self._leader(queue)
        remote = next(name for name, zone in self._zones.items() if zone != self._zones[leader])
        results = {}
        for label, name in (("local", leader), ("remote", remote)):
            client = await self._connect(name)
            latencies_s = [await self._publish(client, queue) for _ in range(20)]
            results[f"{label}_confirm_ms"] = statistics.median(latencies_s) * 1000
            results[f"{label}_rate"] = WINDOW_MESSAGES / await self._publish(
                client, queue, WINDOW_MESSAGES, 1024
            )
        await asyncio.sleep(seconds)
        if not watching.cancel():
            watching.result()
        assert self._terms() == terms, f"there were elections in a healthy cluster: {terms}, {self._terms()}"
        return results

    async def lose_zone(self) -> dict[str, float]:
        """Cut the power of a leader's zone, which closes no connection. Publishers in the other zones continue."""
        world = self._world
        lost_zone = self._zones[self._leader(QUEUES[0])]
        lost = [name for name, zone in self._zones.items() if zone == lost_zone]
        survivors = [name for name in world.names if name not in lost]
        publishing = asyncio.gather(
            *(
                self._publish_until(survivors[at % len(survivors)], queue, world.loop.now + 8)
                for at, queue in enumerate(QUEUES)
            )
        )
        await asyncio.sleep(world.rng.uniform(1, 2))
        world.network.cuts |= {frozenset((name, other)) for name in lost for other in survivors}
        for name in lost:
            world.cut_power(name)
        gaps_s = [later - earlier for times in await publishing for earlier, later in pairwise(times)]
        await (await self._connect(survivors[0])).declare("declared-without-a-zone", {})
        for queue in QUEUES:
            await self._drain(survivors[0], queue)
        world.network.heal()
        await self._start(lost)
        for queue in QUEUES:
            await self._publish(await self._connect(lost[0]), queue)
        return {"failover_ms": (max(gaps_s) - PUBLISH_INTERVAL_S) * 1000}

    async def _drain(self, name: str, queue: str) -> None:
        client = await self._connect(name)
        received = list[int]()

        def on_message(tag: int, redelivered: bool, body: bytes) -> None:
            received.append(int(body))
            client.ack(tag)

        client.on_message = on_message
        await client.consume(queue, 2000)
        await self._world.until(lambda: len(received) >= self._published[queue], f"{queue} is drained")
        assert received == list(range(self._published[queue])), f"{queue} has lost or repeated messages"


async def run(world: World, round_trip_s: float, seconds: float) -> dict[str, float]:
    logging.getLogger("brokers").addHandler(world.errors)
    cluster = StretchedCluster(world, round_trip_s)
    await cluster.form()
    results = await cluster.measure_healthy(seconds) | await cluster.lose_zone()
    assert not world.errors.messages, world.errors.messages
    return {name: round(value, 1) for name, value in results.items()}


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("round_trip_ms", type=float)
    parser.add_argument("--nodes", type=int, choices=(3, 5), default=3)
    parser.add_argument("--seed", type=int, default=0)
    parser.add_argument(
        "--seconds", type=float, default=10, help="virtual seconds of an idle, healthy cluster"
    )
    parser.add_argument("--log", action="store_true", help="print the nodes' logs")
    options = parser.parse_args()

    loop, network, rng = simulate_machine(options.seed, options.log, "")
    # The real limits decide how much data can be in flight between the zones.
    for module, name, value in unscaled_limits:
        setattr(module, name, value)

    from tests.sim.system.world import World

    with tempfile.TemporaryDirectory(dir=find_disk_folder()) as home:
        world = World(loop, network, rng, Path(home), 0, options.nodes)
        print(json.dumps(loop.run(run(world, options.round_trip_ms / 1000, options.seconds))))


if __name__ == "__main__":
    main()
