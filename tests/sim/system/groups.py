"""The groups workload: competing consumers check the order of message groups under faults."""

from __future__ import annotations

import asyncio
from collections import defaultdict
from typing import TYPE_CHECKING

from tests.sim.system.clients import Client, ConnectionClosed
from tests.sim.system.traffic import BODY_PREFIX, Arguments, Message, Traffic, Violation

if TYPE_CHECKING:
    from tests.sim.system.world import World

COMMON: Arguments = {"x-group-header": "key", "x-delivery-limit": -1, "x-retention-bytes": 0}
QUEUES: dict[str, Arguments] = {
    "grouped": COMMON,
    "grouped-quorum": COMMON | {"x-queue-type": "quorum"},
    "grouped-retry": COMMON | {"x-delayed-retry-type": "all", "x-delayed-retry-min": 5},
}
STUCK_GROUP = 0
"""Consumers requeue this group's messages until all other confirmed messages are acked."""
GROUPS = 6
BATCH_SIZE = 20


class GroupTraffic(Traffic):
    """A message is ``(group, batch, number)``. A batch is one connection, so its messages have a known order."""

    def __init__(self, world: World) -> None:
        super().__init__(world, 0)
        self.queues = dict(QUEUES)
        self.confirmed = {queue: set() for queue in QUEUES}
        self._stored: defaultdict[tuple[str, int], set[Message]] = defaultdict(set)
        """The confirmed messages that no consumer has acked, by queue and group."""
        self._is_stuck = True
        self._is_consuming = True
        self._consumers: list[asyncio.Task[None]] = []

    async def start(self) -> None:
        client = await self._connect()
        for queue, arguments in QUEUES.items():
            await client.declare(queue, arguments)
        client.close()
        self._consumers = [asyncio.create_task(self._work(queue)) for queue in [*QUEUES] * 3]
        self._tasks = [asyncio.create_task(self._publish_batches(queue)) for queue in QUEUES]

    async def stop(self) -> None:
        await super().stop()
        await self._world.until(
            lambda: not any(stored for (_, group), stored in self._stored.items() if group != STUCK_GROUP),
            "the groups behind a stuck group are acked",
        )
        self._is_stuck = False
        await self._world.until(lambda: not any(self._stored.values()), "the stuck group is acked")
        self._is_consuming = False
        await asyncio.gather(*self._consumers)

    def _check_order(self, queue: str, message: Message, newest: dict[tuple[int, int], int]) -> None:
        """Check a delivery. ``newest`` has the connection's last message number by group and batch.

        A node that was cut off can pass on a duplicate late, so repeats are compared per connection.
        """
        group, batch, number = message
        for earlier in sorted(self._stored[queue, group]):
            if earlier[1] == batch and earlier[2] < number:
                raise Violation(f"{message} of {queue} was delivered before {earlier} was acked")
        if number < newest.get((group, batch), 0):
            raise Violation(f"{message} of {queue} was delivered after number {newest[group, batch]}")
        newest[group, batch] = number

    async def _publish_batches(self, queue: str) -> None:
        while self._is_running:
            client = await self._connect()
            try:
                await self._publish_batch(client, queue)
            except ConnectionClosed:
                continue
            client.close()
            await asyncio.sleep(self._rng.choice([0.1, 1.0, 2.0]))

    async def _publish_batch(self, client: Client, queue: str) -> None:
        self._channels += 1
        pending = {n: (self._rng.randrange(GROUPS), self._channels, n) for n in range(1, BATCH_SIZE + 1)}

        def on_confirm(tag: int, multiple: bool, is_ack: bool) -> None:
            for number in [n for n in pending if n <= tag] if multiple else [tag]:
                message = pending.pop(number)
                if is_ack:
                    self.confirmed[queue].add(message)
                if is_ack and message not in self._settled:
                    self._stored[queue, message[0]].add(message)

        client.on_confirm = on_confirm
        await client.confirm()
        for message in list(pending.values()):
            client.publish_with_headers(queue, BODY_PREFIX.pack(*message, 0), {"key": message[0]})
        await self._world.until(
            lambda: client.is_closed or not pending, f"publishes to {queue} are confirmed"
        )

    async def _work(self, queue: str) -> None:
        while self._is_consuming:
            client = await self._connect()
            try:
                await self._work_for_a_while(client, queue)
            except ConnectionClosed:
                continue
            client.close()

    async def _work_for_a_while(self, client: Client, queue: str) -> None:
        rng = self._rng
        unacked: dict[int, Message] = {}
        newest: dict[tuple[int, int], int] = {}

        def on_message(tag: int, redelivered: bool, body: bytes) -> None:
            message = unacked[tag] = BODY_PREFIX.unpack(body)[:3]
            self.delivered[message] += 1
            self._check_order(queue, message, newest)

        client.on_message = on_message
        await client.consume(queue, rng.choice([0, 1, 3]))
        for _ in range(rng.randint(1, 100)):
            await asyncio.sleep(rng.choice([0.005, 0.05, 0.3]) if self._is_running else 0.02)
            if client.is_closed:
                raise ConnectionClosed(client.close_reason)
            for tag in rng.sample(sorted(unacked), rng.randint(0, len(unacked))):
                message = unacked.pop(tag)
                if rng.random() < 0.1 or (self._is_stuck and message[0] == STUCK_GROUP):
                    client.reject(tag, requeue=True)
                else:
                    client.ack(tag)
                    self._settled.add(message)
                    self._stored[queue, message[0]].discard(message)
