"""One client that changes queues, the faults of the cluster, and the model of the queues' contents over time."""

from __future__ import annotations

import asyncio
import shutil
import time
from bisect import bisect_right
from collections.abc import Callable
from itertools import count
from pathlib import Path

from tests.sim.system.clients import Client
from tests.sim.system.world import Violation, World

Contents = dict[str, tuple[bytes, ...]]
QUEUES = ("orders", "invoices", "letters")


class Workload:
    """Runs one operation or one fault at a time, so that the contents are known between any two of them."""

    def __init__(self, world: World, folder: Path) -> None:
        self._world = world
        self._rng = world.rng
        self._image = folder / "image"
        self._numbers = count()
        self.contents: Contents = {}
        self._saved: Contents | None = None
        self._history: list[tuple[float, list[Contents]]] = [(0.0, [{}])]
        """The contents that the cluster may have had from each time onward."""

    def compare(self, queue: str, restored: list[bytes] | None, start: float, end: float) -> None:
        """Raise ``Violation`` unless a queue can have had ``restored`` (None: no queue) between two times."""
        low, high = (bisect_right(self._history, at, key=lambda item: item[0]) for at in (start, end))
        states = [contents.get(queue) for _, options in self._history[low - 1 : high] for contents in options]
        required = set.intersection(*(set(state or ()) for state in states))
        allowed = {body for state in states for body in state or ()}
        if restored is None:
            is_correct = None in states
        else:
            is_correct = required <= set(restored) <= allowed and restored == sorted(set(restored))
            is_correct = is_correct and any(state is not None for state in states)
        if not is_correct:
            raise Violation(f"{queue} is restored as {restored}, but from {start} to {end} it was {states}")

    def _begin(self, after: Contents) -> None:
        self._history.append((time.time(), [self.contents, after]))
        self.contents = after

    async def _finish(self) -> None:
        await asyncio.sleep(0.001)  # a node that was just started replaces its predecessor
        await self._world.until(self._is_applied, "all nodes have the contents of the model")
        self._history.append((time.time(), [self.contents]))

    def _is_applied(self) -> bool:
        expected = {name: len(bodies) for name, bodies in self.contents.items()}
        return self._world.is_in_sync() and all(
            expected
            == {
                info.name: replica.state.messages
                if (replica := node.queues.replicas.get(info.group))
                else None
                for info in node.service.metadata.state.queues()
            }
            for node in self._world.nodes.values()
        )

    async def start(self) -> None:
        for name in self._world.names:
            self._world.start(name)
        await self._finish()

    async def change(self) -> None:
        """Declare or delete a queue, or publish or acknowledge messages."""
        rng = self._rng
        world = self._world
        client = await Client.connect(world.config.node(rng.choice(world.names)).amqp)
        queue = rng.choice(QUEUES)
        choice = rng.random()
        bodies = self.contents.get(queue)
        if bodies is None:
            self._begin({**self.contents, queue: ()})
            await client.declare(queue, {"x-retention-bytes": 0})
        elif choice < 0.05:
            self._begin({name: bodies for name, bodies in self.contents.items() if name != queue})
            await world.call("delete_queue", {"vhost": "/", "name": queue})
        elif choice < 0.7 or not bodies:
            new = tuple(b"%06d" % next(self._numbers) for _ in range(rng.choice([1, 1, 3])))
            self._begin({**self.contents, queue: bodies + new})
            for body in new:
                client.publish(queue, body)
        else:
            self._begin({**self.contents, queue: bodies[1:]})
            delivery = await client.get(queue)
            assert delivery is not None
            assert delivery[2] == bodies[0]
            client.ack(delivery[0])
        await self._finish()
        client.close()

    async def _restart(self, after: Contents, change_data: Callable[[str, Path], object]) -> None:
        self._begin(after)
        for name in self._world.names:
            self._world.kill(name)
            data = self._world.config.data_dir(name)
            change_data(name, data)
            # The marker is part of the machine's image. A newer one would keep the node from voting.
            data.with_name(f"{name}.synced").unlink(missing_ok=True)
        await asyncio.sleep(self._rng.choice([0, 0, 3]))
        await self.start()

    async def save_data(self) -> None:
        shutil.rmtree(self._image, ignore_errors=True)
        self._saved = self.contents
        await self._restart(self.contents, lambda name, data: shutil.copytree(data, self._image / name))

    async def roll_back(self) -> None:
        """Swap the data with the saved copy, so that the next rollback returns to the abandoned history."""
        if self._saved is None:
            await self.save_data()
            return

        def swap(name: str, data: Path) -> None:
            data.rename(self._image / "swap")
            (self._image / name).rename(data)
            (self._image / "swap").rename(self._image / name)

        saved, self._saved = self._saved, self.contents
        await self._restart(saved, swap)
        for _ in range(self._rng.choice([0, 3, 12])):
            await self.change()

    async def recreate_cluster(self) -> None:
        await self._restart({}, lambda name, data: shutil.rmtree(data))

    async def restart_node(self) -> None:
        name = self._rng.choice(self._world.names)
        self._world.kill(name)
        await asyncio.sleep(self._rng.choice([0, 3, 12]))
        self._world.start(name)
        await self._finish()
