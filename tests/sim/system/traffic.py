"""The traffic workload: continuous publishers and consumers that verify delivery guarantees."""

from __future__ import annotations

import asyncio
import struct
from collections import Counter
from collections.abc import Sequence
from functools import partial
from typing import TYPE_CHECKING
from zlib import crc32

from tests.sim.system.clients import Client, ConnectionClosed

if TYPE_CHECKING:
    from tests.sim.system.world import World

Arguments = dict[str, int | str | bool]
Message = tuple[int, int, int]
"""Publisher ID, channel ID and sequence number on that channel."""
BODY_PREFIX = struct.Struct(">HIQI")
"""The start of each message body: the ``Message`` fields and a checksum of the rest."""
RETENTION_BYTES = 50_000
"""Bytes of settled messages that each queue retains for replay."""
DEAD_LETTER_QUEUE = "letters"
HOUR_MS = 3_600_000

QUEUES: dict[str, Arguments] = {
    "plain": {"x-message-ttl": HOUR_MS, "x-expires": HOUR_MS},
    DEAD_LETTER_QUEUE: {"x-delivery-limit": -1},
    "limited": {
        "x-delivery-limit": 3,
        "x-dead-letter-exchange": "",
        "x-dead-letter-routing-key": DEAD_LETTER_QUEUE,
    },
    "urgent": {"x-max-priority": 4, "x-delivery-limit": -1},
    "tiered": {"x-queue-type": "quorum", "x-delivery-limit": -1},
    "delayed": {"x-delivery-limit": -1, "x-delayed-retry-type": "all", "x-delayed-retry-min": 50},
    "strict": {"x-delivery-limit": 0},
    "single": {"x-single-active-consumer": True, "x-delivery-limit": -1},
    "shared": {"x-delivery-limit": -1},
}
MAX_PRIORITIES = {"urgent": 4, "tiered": 9}
"""The highest priority that is published to each queue with priorities. These queues reorder messages."""
SHARED = "shared"
"""This queue has a consumer on every node; the others have one each.

Its consumers have a small prefetch and are slower than the publisher, so the leader always has ready
messages.
"""
BACKLOG_ARGUMENTS: Arguments = {"x-message-ttl": HOUR_MS, "x-expires": HOUR_MS, "x-retention-bytes": 0}
"""Arguments of the backlog queues, which have no consumers until the end of the run."""


class Violation(AssertionError):
    """A guarantee was violated."""


def _is_settled(client: Client, unconfirmed: dict[int, str]) -> bool:
    return client.is_closed or not unconfirmed


class Traffic:
    """Publishes to and consumes from the queues of ``world``, and fills some backlog queues."""

    def __init__(self, world: World, backlog_queue_count: int) -> None:
        self._world = world
        self._rng = world.rng
        self._backlog_queues = [f"kept{number}" for number in range(backlog_queue_count)]
        self.queues = QUEUES | dict.fromkeys(self._backlog_queues, BACKLOG_ARGUMENTS)
        self.confirmed: dict[str, set[Message]] = {queue: set() for queue in self.queues}
        self.delivered: Counter[Message] = Counter()
        self._settled: set[Message] = set()
        """Messages that a client has acknowledged."""
        self._publishers = {queue: number for number, queue in enumerate(QUEUES)}
        self._newest: dict[tuple[str, int, int], int] = {}
        self._channels = 0
        self._is_running = True
        self._tasks: list[asyncio.Task[None]] = []

    async def start(self) -> None:
        """Declare the queues and start the clients."""
        client = await self._connect()
        for queue, arguments in self.queues.items():
            await client.declare(queue, {"x-retention-bytes": RETENTION_BYTES, **arguments})
        client.close()
        coroutines = [self._publish(self._backlog_queues, len(QUEUES), 0.5)]
        for queue, publisher in self._publishers.items():
            coroutines.append(self._publish([queue], publisher))
            nodes = self._world.names if queue == SHARED else [""]
            coroutines += [self._consume(queue, node) for node in nodes]
        self._tasks = [asyncio.create_task(coroutine) for coroutine in coroutines]

    async def stop(self) -> None:
        """Stop the clients and wait for them to finish."""
        self._is_running = False
        await asyncio.gather(*self._tasks)

    async def _connect(self, node: str = "") -> Client:
        """Connect to ``node``, or to a random node."""
        world = self._world
        deadline = world.deadline()
        while True:
            try:
                name = node or self._rng.choice(world.names)
                return await Client.connect(world.config.node(name).amqp)
            except ConnectionClosed as error:
                if world.loop.now > deadline:
                    raise Violation(f"no node accepted a connection before the timeout: {error}") from error
                await asyncio.sleep(self._rng.uniform(0.01, 0.5))

    # -- publishing -----------------------------------------------------------------------------------

    async def _publish(self, queues: Sequence[str], publisher: int, pause: float = 0.0) -> None:
        while self._is_running:
            client = await self._connect()
            try:
                await self._publish_some(client, queues, publisher, pause)
            except ConnectionClosed:
                continue
            client.close()

    async def _publish_some(
        self, client: Client, queues: Sequence[str], publisher: int, pause: float
    ) -> None:
        rng = self._rng
        self._channels += 1
        channel, sequence = self._channels, 0
        unconfirmed: dict[int, str] = {}

        def on_confirm(tag: int, multiple: bool, is_ack: bool) -> None:
            for number in [n for n in unconfirmed if n <= tag] if multiple else [tag]:
                queue = unconfirmed.pop(number)
                if is_ack:
                    self.confirmed[queue].add((publisher, channel, number))

        client.on_confirm = on_confirm
        await client.confirm()
        for _ in range(rng.randint(1, 40)):
            count, sizes = rng.choice([(1, (0, 10, 300, 9000))] * 5 + [(2, (300,)), (20, (0, 300, 9000))])
            if queues == [SHARED]:
                count, sizes = 20, (10,)
            if rng.random() < 0.01:
                count, sizes = rng.choice([(1000, (0, 10)), (5, (100_000, 10))])
            for _ in range(count):
                sequence += 1
                unconfirmed[sequence] = queue = rng.choice(queues)
                content = rng.randbytes(rng.choice(sizes))
                body = BODY_PREFIX.pack(publisher, channel, sequence, crc32(content)) + content
                client.publish(
                    queue, body, rng.randint(0, MAX_PRIORITIES[queue]) if queue in MAX_PRIORITIES else 0
                )
            await asyncio.sleep(pause + rng.choice([0.0, 0.01, 0.1, 0.5]))
            if len(unconfirmed) > 100 or not self._is_running:
                is_settled = partial(_is_settled, client, unconfirmed)
                await self._world.until(is_settled, f"publishes to {queues[0]} are acked or nacked")
            if client.is_closed:
                raise ConnectionClosed(client.close_reason)

    # -- consuming ------------------------------------------------------------------------------------

    async def _consume(self, queue: str, node: str) -> None:
        while self._is_running:
            client = await self._connect(node)
            try:
                await self._consume_some(client, queue)
            except ConnectionClosed:
                continue
            client.close()

    async def _consume_some(self, client: Client, queue: str) -> None:
        rng = self._rng
        unacked: dict[int, Message] = {}
        newest = {} if queue == SHARED else self._newest

        def on_message(tag: int, redelivered: bool, body: bytes) -> None:
            unacked[tag] = self._check_delivery(queue, redelivered, body, newest)

        client.on_message = on_message
        await client.consume(queue, rng.choice([1, 2] if queue == SHARED else [0, 1, 10, 300]))
        for _ in range(rng.randint(1, 60)):
            await asyncio.sleep(rng.choice([0.001, 0.02, 0.2] if queue != SHARED else [0.02, 0.2, 0.5]))
            if client.is_closed:
                raise ConnectionClosed(client.close_reason)
            for tag in rng.sample(sorted(unacked), rng.randint(0, len(unacked))):
                if rng.random() < 0.05 and queue != "strict":
                    client.reject(tag, requeue=True)
                else:
                    client.ack(tag)
                    self._settled.add(unacked[tag])
                del unacked[tag]
            if unacked and rng.random() < 0.3:
                self._ack_all(client, unacked)
        if queue == "strict":
            # Disconnecting with unacked messages counts as a failed delivery, and this queue never
            # redelivers.
            await client.cancel()
            if unacked:
                self._ack_all(client, unacked)

    def _ack_all(self, client: Client, unacked: dict[int, Message]) -> None:
        client.ack(max(unacked), multiple=True)
        self._settled.update(unacked.values())
        unacked.clear()

    def _check_delivery(
        self, queue: str, redelivered: bool, body: bytes, newest: dict[tuple[str, int, int], int]
    ) -> Message:
        """Check that a delivery is intact, in order, and marked as redelivered if it is a repeat.

        ``newest`` holds the highest sequence number per channel, for messages that must arrive in order.
        """
        publisher, channel, number, checksum = BODY_PREFIX.unpack_from(body)
        message: Message = (publisher, channel, number)
        if crc32(body[BODY_PREFIX.size :]) != checksum:
            raise Violation(f"{message} of {queue} has a corrupted body")
        previous_deliveries = self.delivered[message]
        self.delivered[message] += 1
        if queue == DEAD_LETTER_QUEUE and publisher != self._publishers[DEAD_LETTER_QUEUE]:
            return message
        if previous_deliveries and not redelivered:
            raise Violation(
                f"{message} of {queue} was delivered {previous_deliveries + 1} times but is not "
                "marked as redelivered"
            )
        if not previous_deliveries and queue not in MAX_PRIORITIES and not redelivered:
            last = newest.get((queue, publisher, channel), 0)
            if number < last:
                raise Violation(f"{message} of {queue} was delivered after number {last} of the same channel")
            newest[queue, publisher, channel] = number
        return message

    def count_backlog(self) -> int:
        """Return the number of confirmed messages that no client has acknowledged."""
        return sum(len(messages - self._settled) for messages in self.confirmed.values())

    async def drain(self) -> None:
        """Consume all remaining messages and check that no confirmed message is lost."""
        for queue in sorted(self.queues, key=DEAD_LETTER_QUEUE.__eq__):
            await self._drain(queue)

    async def _drain(self, queue: str) -> None:
        missing = self.confirmed[queue] - self._settled
        deadline = self._world.deadline()
        while missing:
            if self._world.loop.now > deadline:
                raise Violation(
                    f"{len(missing)} of {len(self.confirmed[queue])} confirmed messages of {queue} are lost,"
                    f" {sorted(missing)[:5]} for example"
                )
            client = await self._connect()
            try:
                for name in [queue, DEAD_LETTER_QUEUE] if queue == "limited" else [queue]:
                    await self._take_all(client, name)
            except ConnectionClosed:
                continue
            client.close()
            missing = self.confirmed[queue] - self._settled
            await asyncio.sleep(0.1)

    async def _take_all(self, client: Client, queue: str) -> None:
        newest = {} if queue == SHARED else self._newest
        while (delivery := await client.get(queue)) is not None:
            tag, redelivered, body = delivery
            self._settled.add(self._check_delivery(queue, redelivered, body, newest))
            client.ack(tag)
