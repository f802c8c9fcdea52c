"""Workers with slow jobs on nodes that pause, lag, crash or are cut off. The workers' records judge each run.

No job is lost. A job is delivered again only after its worker's node has exited or exceeded the isolation timeout,
and only such a node loses its clients. Meanwhile, the workers of the other nodes keep getting jobs.
"""

from __future__ import annotations

import asyncio
import logging
import random
from collections.abc import Iterable
from dataclasses import dataclass, field
from functools import partial
from math import inf
from pathlib import Path
from typing import Final

from brokers.embedded.engine.core.amqp import methods
from brokers.system.environment import env
from tests.sim.system.clients import Arguments, Client, ConnectionClosed
from tests.sim.system.loop import Loop, Process
from tests.sim.system.machine import patch_attributes
from tests.sim.system.network import Network
from tests.sim.system.world import Violation, World

SCENARIOS: Final = (
    "pause",
    "pause-and-transfer",
    "pause-majority",
    "cut",
    "slow-link",
    "crash",
    "long-pause",
)
QUEUES: Final[dict[str, Arguments]] = {
    "work": {"x-queue-type": "quorum"},
    "polled": {},
    "priorities": {"x-max-priority": 2},
    "groups": {"x-group-header": "group"},
    "single-active": {"x-single-active-consumer": True},
    "exclusive": {},
}
SINGLE_WORKER_QUEUES: Final = ("single-active", "exclusive")
GROUP_COUNT: Final = 5
MAX_PAUSE_S: Final = 20
RECOVERY_S: Final = 6
"""The virtual time within which the majority must deliver again."""


@dataclass(eq=False)
class Worker:
    node: str
    queue: str
    client: Client
    running: set[int] = field(default_factory=set)


class Run:
    """One scenario against the node ``victim``, with a worker on each node for ``work`` and two other queues."""

    def __init__(self, world: World) -> None:
        self._world = world
        self._loop = world.loop
        self._rng = world.rng
        self._victim, *self._others = self._rng.sample(world.names, len(world.names))
        self._queues = ["work", *self._rng.sample(list(QUEUES)[1:], 2)]
        self._workers: list[Worker] = []
        self._published = 0
        self._holders: dict[tuple[str, int], Worker] = {}
        self._finished: set[tuple[str, int]] = set()
        self._lost_at = inf
        """The time from which the victim's jobs may be delivered again."""
        self._is_ending = False
        self._tasks: list[asyncio.Task[None]] = []

    async def _connect(self, node: str) -> Client:
        return await Client.connect(self._world.config.node(node).amqp)

    def _is_lost(self, worker: Worker) -> bool:
        return worker.node == self._victim and self._loop.now >= self._lost_at

    def _start_job(self, worker: Worker, tag: int, redelivered: bool, body: bytes) -> None:
        job = int(body)
        delivery = f"job {job} of {worker.queue} was delivered to {worker.node} at {self._loop.now:.3f}"
        previous = self._holders.get((worker.queue, job))
        if previous is not None and not (redelivered and self._is_lost(previous)):
            raise Violation(f"redelivery: {delivery}, and earlier to {previous.node}")
        for other in self._workers:
            if other.queue != worker.queue or self._is_lost(other):
                continue
            if (
                worker.queue in SINGLE_WORKER_QUEUES
                and other is not worker
                and other in self._holders.values()
            ):
                raise Violation(f"exclusivity: {delivery}, although the worker on {other.node} is active")
            if worker.queue == "groups" and any((job - held) % GROUP_COUNT == 0 for held in other.running):
                raise Violation(f"groups: {delivery}, while {other.node} runs {other.running}")
        if worker.queue in SINGLE_WORKER_QUEUES and job and (worker.queue, job - 1) not in self._holders:
            raise Violation(f"order: {delivery}, before its predecessor")
        self._holders[worker.queue, job] = worker
        worker.running.add(job)
        # The first job of each worker is slow enough to be running when the fault begins.
        duration_s = self._rng.uniform(5, 12) if tag == 1 else self._rng.uniform(0, 0.4)
        self._loop.call_later(duration_s, self._finish_job, worker, tag, job)

    def _finish_job(self, worker: Worker, tag: int, job: int) -> None:
        worker.running.remove(job)
        if not worker.client.is_closed:
            worker.client.ack(tag)
            self._finished.add((worker.queue, job))

    async def _work(self, node: str, queue: str) -> None:
        while not self._is_ending:
            try:
                worker = Worker(node, queue, await self._connect(node))
            except ConnectionClosed:  # Only a waiting exclusive consumer connects during a fault.
                await asyncio.sleep(1)
                continue
            self._workers.append(worker)
            try:
                return await self._subscribe(worker)
            except ConnectionClosed as error:
                if not str(error).startswith("403"):
                    return None  # ``_check_connections`` judges this.
            self._workers.remove(worker)
            await asyncio.sleep(2)
            if self._is_lost(worker):
                break
        return None

    async def _subscribe(self, worker: Worker) -> None:
        client = worker.client
        client.on_message = partial(self._start_job, worker)
        while worker.queue == "polled":
            if delivery := await client.get(worker.queue):
                self._start_job(worker, *delivery)
            else:
                await asyncio.sleep(self._rng.uniform(0.2, 2))
        await client.request(methods.BasicQos(prefetch_count=self._rng.choice([3, 20])))
        await client.request(methods.BasicConsume(worker.queue, "c", exclusive=worker.queue == "exclusive"))

    async def _publish(self) -> None:
        client = await self._connect(self._others[0])
        while not self._is_ending:
            job = self._published
            for queue in self._queues:
                client.publish_to("", queue, b"%d" % job, {"group": str(job % GROUP_COUNT)}, job % 3)
            self._published += 1
            await asyncio.sleep(0.1 if job < 10 else self._rng.uniform(0.2, 1.5))

    async def _check_progress(self, seconds: float) -> None:
        """Wait, and check that the majority has delivered new jobs if the time was sufficient."""
        await asyncio.sleep(max(0, seconds - RECOVERY_S))
        first = self._published
        await asyncio.sleep(min(seconds, RECOVERY_S))
        if seconds >= RECOVERY_S and not any(
            ("work", job) in self._holders for job in range(first, self._published)
        ):
            raise Violation(f"progress: no job from {first} on was delivered until {self._loop.now:.3f}")

    def _set_paused(self, nodes: Iterable[str], is_paused: bool) -> None:
        for node in nodes:
            if is_paused:
                self._world.processes[node].stopped = True
            else:
                self._loop.resume(self._world.processes[node])

    def _draw_duration_s(self) -> float:
        return self._rng.choice([self._rng.uniform(0.3, 3), self._rng.uniform(3, 10), MAX_PAUSE_S])

    async def _pause(self, seconds: float = 0) -> None:
        self._set_paused([self._victim], True)
        await self._check_progress(seconds or self._draw_duration_s())
        self._set_paused([self._victim], False)

    async def _pause_and_transfer(self) -> None:
        self._set_paused([self._victim], True)
        for node in self._others:
            await asyncio.sleep(self._rng.uniform(0, 3))
            await self._world.run_on(node, self._world.nodes[node].shutdown.transfer_leaderships(1))
        self._set_paused([self._victim], False)

    async def _pause_majority(self) -> None:
        nodes = self._rng.choice([self._others, self._world.names])
        self._set_paused(nodes, True)
        await asyncio.sleep(self._draw_duration_s())
        self._set_paused(nodes, False)

    async def _cut(self) -> None:
        self._world.network.cuts = {frozenset((self._victim, other)) for other in self._others}
        await self._check_progress(self._draw_duration_s())
        self._world.network.heal()

    async def _slow_link(self) -> None:
        slow_s = self._rng.choice([0.37, 0.45, 0.7, 1.5])
        others_s = self._rng.choice([0.0, 0.1, 0.2])

        def get_latency(sender: Process | None, receiver: Process | None) -> float:
            if sender is None or receiver is None:
                return 0.0
            return (slow_s if self._victim in (sender.name, receiver.name) else others_s) / 2

        self._world.note(f"round trips of {slow_s} and {others_s} s")
        patch_attributes(self._world.network, {"site_latency": get_latency})
        await self._check_progress(2 * RECOVERY_S)
        slow_s = others_s = 0.0

    async def _crash(self) -> None:
        self._lost_at = self._loop.now
        jobs = self._find_victims_jobs()
        self._world.kill(self._victim)
        await asyncio.sleep(2)
        self._check_released(jobs)

    async def _long_pause(self) -> None:
        self._lost_at = self._loop.now + env.MQ_ISOLATION_TIMEOUT
        jobs = self._find_victims_jobs()
        workers = [worker for worker in self._holders.values() if worker.node == self._victim]
        await self._pause(env.MQ_ISOLATION_TIMEOUT + RECOVERY_S)
        self._check_released(jobs)
        await self._world.until(
            lambda: all(worker.client.is_closed for worker in workers), "the lost node closes"
        )

    def _find_victims_jobs(self) -> list[int]:
        return next(
            [*worker.running]
            for worker in self._workers
            if (worker.node, worker.queue) == (self._victim, "work")
        )

    def _check_released(self, jobs: list[int]) -> None:
        if held := [job for job in jobs if self._holders["work", job].node == self._victim]:
            raise Violation(f"release: {self._victim} is lost, but still holds the jobs {held}")

    def _check_connections(self) -> None:
        for worker in self._workers:
            if worker.client.is_closed and not self._is_lost(worker):
                raise Violation(
                    f"disconnection: {worker.queue} on {worker.node}: {worker.client.close_reason}"
                )

    async def execute(self, scenario: str) -> None:
        world = self._world
        for node in world.names:
            world.start(node)
        await world.until(world.is_ready, "all nodes are ready")
        for queue in self._queues:
            leader = self._rng.choice([self._victim, self._rng.choice(self._others)])
            world.note(f"{leader} leads {queue}")
            arguments: Arguments = {**QUEUES[queue], "x-queue-leader-locator": "client-local"}
            await (await self._connect(leader)).declare(queue, arguments)
            for node in self._rng.sample(world.names, len(world.names)):
                self._tasks.append(asyncio.create_task(self._work(node, queue)))
        await asyncio.sleep(0.5)
        publishing = asyncio.create_task(self._publish())
        await world.until(lambda: bool(self._find_victims_jobs()), "the victim runs a job")
        await asyncio.sleep(self._rng.uniform(0, 3))
        world.note(f"{scenario} of {self._victim}")
        await getattr(self, f"_{scenario.replace('-', '_')}")()
        world.note("the fault ends")
        await asyncio.sleep(3)
        self._is_ending = True
        await publishing
        self._check_connections()
        await world.until(
            lambda: len(self._finished) == self._published * len(self._queues), "all jobs finish"
        )
        self._check_connections()
        for task in filter(asyncio.Task.done, self._tasks):
            task.result()
        if world.errors.messages:
            raise Violation(f"errors: {world.errors.messages}")


def run_seed(
    loop: Loop,
    network: Network,
    rng: random.Random,
    node_count: int | None,
    scenario: str | None,
    seed: int,
    home: Path,
) -> list[str]:
    """Run one seed, and return the name of the violated property, if there is one."""
    scenario = scenario or SCENARIOS[seed % len(SCENARIOS)]
    world = World(loop, network, rng, home, 0, node_count or rng.choice([3, 3, 3, 5]))
    logging.getLogger("brokers").addHandler(world.errors)
    try:
        loop.run(Run(world).execute(scenario))
    except Violation as violation:
        print(f"seed {seed}, {len(world.names)} nodes: {violation}", *world.notes, sep="\n")
        return [str(violation).partition(":")[0]]
    return []
