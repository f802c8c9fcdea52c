"""The gates workload: clients check a pause, a rate limit and a circuit breaker under faults."""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from contextvars import copy_context
from functools import partial
from typing import TYPE_CHECKING

from tests.sim.system.clients import ConnectionClosed
from tests.sim.system.loop import owner
from tests.sim.system.traffic import BODY_PREFIX, Arguments, Message, Traffic, Violation

if TYPE_CHECKING:
    from tests.sim.system.world import World

PAUSED, PACED, BREAKING = "paused", "paced", "breaking"
RATE = 20
BACKOFF_S = 0.5
PREFETCH = 2
BATCH_SIZE = 60
QUEUES: dict[str, Arguments] = {
    PAUSED: {},
    PACED: {"x-delivery-rate": RATE},
    BREAKING: {
        "x-breaker-threshold": 50,
        "x-breaker-window": 10,
        "x-breaker-backoff": str(int(BACKOFF_S * 1000)),
    },
}
LATE_CALL_S = 6.0
"""A call that seemed to fail can still take effect for ``rpc.MAX_CALL_AGE_S``."""


class GateTraffic(Traffic):
    """Runs one scenario per queue, repeatedly. Each publishes a batch and waits until all of it is settled."""

    def __init__(self, world: World) -> None:
        super().__init__(world, 0)
        self.queues = dict(QUEUES)
        self.confirmed = {queue: set() for queue in QUEUES}
        self._first_seen_at: dict[Message, float] = {}
        self._is_failing = False
        self._is_consuming = True
        self._consumers: list[asyncio.Task[None]] = []

    async def start(self) -> None:
        client = await self._connect()
        for queue, arguments in QUEUES.items():
            await client.declare(queue, arguments)
        client.close()
        self._consumers = [asyncio.create_task(self._settle_all(queue)) for queue in (*QUEUES, PACED)]
        scenarios = self._check_pause(), self._check_rate(), self._check_breaker()
        self._tasks = [asyncio.create_task(scenario) for scenario in scenarios]

    async def stop(self) -> None:
        await super().stop()
        self._is_consuming = False
        await asyncio.gather(*self._consumers)

    # -- the model ------------------------------------------------------------------------------------

    async def _check_pause(self) -> None:
        """No message that is published after a pause has succeeded is delivered before the resume."""
        while self._is_running:
            await self._call("pause_queue", PAUSED)
            batch = await self._publish_batch(PAUSED)
            await asyncio.sleep(self._rng.choice([0.5, 5.0]))
            if leaked := self._delivery_times(batch):
                raise Violation(f"{len(leaked)} messages were delivered while the queue was paused")
            await self._call("resume_queue", PAUSED)
            await self._until_settled(PAUSED)

    async def _check_rate(self) -> None:
        """After idleness and across leader changes, the n-th message is not delivered before its time."""
        while self._is_running:
            started_at = self._world.loop.now
            batch = await self._publish_batch(PACED)
            await self._until_settled(PACED)
            for count, at in enumerate(self._delivery_times(batch), 1):
                if count > 1 + 1.05 * RATE * (at - started_at + 0.1):
                    raise Violation(f"{count} messages were delivered in {at - started_at:.3f} s at {RATE}/s")
            await asyncio.sleep(self._rng.choice([0.0, 3.0]))

    async def _check_breaker(self) -> None:
        """Rejections open the breaker, which then delivers only probes, and closes once they succeed."""
        loop = self._world.loop
        while self._is_running:
            self._is_failing, trips = True, self._breaker_trips()
            while not self._has_tripped(trips):
                is_free_of_faults = not self._is_running
                await self._publish_batch(BREAKING)
                await self._until_settled(BREAKING, unless=partial(self._has_tripped, trips))
                if is_free_of_faults and not self._has_tripped(trips):
                    raise Violation("the breaker stayed closed although every delivery was rejected")
            opened_at, earlier = loop.now, set(self._first_seen_at)
            await self._publish_batch(BREAKING)
            await asyncio.sleep(5)
            probes = self.confirmed[BREAKING] & self._first_seen_at.keys() - earlier
            if len(probes) > PREFETCH + 1 + 1.05 * (loop.now - opened_at) / BACKOFF_S:
                raise Violation(
                    f"an open breaker delivered {len(probes)} messages in {loop.now - opened_at:.1f} s"
                )
            self._is_failing = False
            await self._until_settled(BREAKING)
            await self._call("reset_breaker", BREAKING)  # The last probes may have been too few to close it.

    def _has_tripped(self, earlier_trips: int) -> bool:
        return self._breaker_trips() > earlier_trips

    def _breaker_trips(self) -> int:
        """Return the number of committed trips."""
        return max(
            (
                node.queues.replicas[info.group].state.gate.breaker_trips
                for node in self._world.nodes.values()
                for info in node.service.metadata.state.queues()
                if info.name == BREAKING and info.group in node.queues.replicas
            ),
            default=0,
        )

    def _delivery_times(self, batch: int) -> list[float]:
        return sorted(at for message, at in self._first_seen_at.items() if message[1] == batch)

    # -- clients --------------------------------------------------------------------------------------

    async def _until_settled(self, queue: str, unless: Callable[[], bool] = lambda: False) -> None:
        await self._world.until(
            lambda: self.confirmed[queue] <= self._settled or unless(), f"all messages of {queue} are settled"
        )

    async def _call(self, method: str, queue: str) -> None:
        """Call a control method until it succeeds, and until no failed attempt can take effect any more."""
        from brokers.embedded.engine.control.protocol import ControlError

        world = self._world
        deadline = world.deadline()
        while world.loop.now < deadline:
            name = self._rng.choice(world.names)
            process, context = world.processes[name], copy_context()
            context.run(owner.set, process)
            call = asyncio.create_task(world.apis[name].call(method, {"name": queue}), context=context)
            # The call never ends if its node is killed.
            while not call.done() and process.alive:
                await asyncio.sleep(0.05)
            if call.done() and not isinstance(call.exception(), ControlError):
                call.result()
                return
            await asyncio.sleep(LATE_CALL_S)
        raise Violation(f"{method} of {queue} did not succeed before the timeout")

    async def _publish_batch(self, queue: str) -> int:
        """Publish a batch, of which a fault may lose the unconfirmed part. Return its number."""
        self._channels += 1
        batch, pending = self._channels, set(range(1, BATCH_SIZE + 1))

        def on_confirm(tag: int, multiple: bool, is_ack: bool) -> None:
            numbers = {number for number in pending if number == tag or (multiple and number < tag)}
            pending.difference_update(numbers)
            self.confirmed[queue].update((0, batch, number) for number in numbers if is_ack)

        client = await self._connect()
        client.on_confirm = on_confirm
        try:
            await client.confirm()
            for number in sorted(pending):
                client.publish(queue, BODY_PREFIX.pack(0, batch, number, 0))
        except ConnectionClosed:
            return batch
        await self._world.until(
            lambda: client.is_closed or not pending, f"publishes to {queue} are confirmed"
        )
        client.close()
        return batch

    async def _settle_all(self, queue: str) -> None:
        while self._is_consuming:
            try:
                await self._settle_until_closed(queue)
            except ConnectionClosed:
                continue

    async def _settle_until_closed(self, queue: str) -> None:
        client = await self._connect()

        def on_message(tag: int, redelivered: bool, body: bytes) -> None:
            message: Message = BODY_PREFIX.unpack(body)[:3]
            self.delivered[message] += 1
            self._first_seen_at.setdefault(message, self._world.loop.now)
            if client.is_closed:
                return
            self._settled.add(message)
            if queue == BREAKING and self._is_failing:
                client.reject(tag, requeue=False)
            else:
                client.ack(tag)

        client.on_message = on_message
        await client.consume(queue, PREFETCH if queue == BREAKING else 100)
        while self._is_consuming and not client.is_closed:
            await asyncio.sleep(0.1)
        client.close()
