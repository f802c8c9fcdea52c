"""Fault scenarios. Each one is a template whose nodes, durations and variants are drawn from the seed."""

from __future__ import annotations

import asyncio
import shutil
from collections.abc import Awaitable, Callable, Collection, Iterable
from dataclasses import dataclass, replace
from itertools import combinations
from pathlib import Path

from brokers.embedded.engine.core.raft.records import METADATA_GROUP
from tests.sim.system.history.checker import MAX_HARMLESS_PAUSE_S
from tests.sim.system.history.records import History
from tests.sim.system.history.workload import FLOODED, LEDGER, PROBE, Role, Workload
from tests.sim.system.loop import SYNC_DURATION_S
from tests.sim.system.world import World

REFUSAL_OUTAGE_S = (17.0, 19.0)
"""Long enough for a request to be refused after 15 s, and for an isolated node to close its connections."""
LIVENESS_OUTAGE_S = 9.2
"""Just long enough for the checker to require progress."""
LOST_NODE_OUTAGE_S = 14.5
"""Long enough for an unreachable node to be declared lost."""

Link = tuple[str, str]


class Nemesis:
    """Injects faults and records them in the history's schedule."""

    def __init__(self, world: World, history: History, workload: Workload) -> None:
        self._world = world
        self._rng = world.rng
        self._names = world.names
        self._schedule = history.schedule
        self._workload = workload

    # Scenarios

    async def partition(self) -> None:
        """Cut off a minority for a few seconds."""
        await self._partition(self._rng.uniform(0.5, 7))

    async def long_partition(self) -> None:
        """Cut off a minority until about the isolation timeout, or well beyond it."""
        await self._partition(
            self._rng.uniform(*self._rng.choice([(9, 14), REFUSAL_OUTAGE_S, REFUSAL_OUTAGE_S]))
        )

    async def _partition(self, duration_s: float) -> None:
        minority = self._pick_minority()
        await self._start_requests()
        self._cut(self._links(minority, self._others(minority)))
        self._provoke(minority)
        await asyncio.sleep(duration_s)
        self._cut(())

    async def pair_cut(self) -> None:
        """Cut one link, usually of a leader."""
        first = self._leader(PROBE) if self._rng.random() < 0.6 else self._pick_node()
        second = self._rng.choice(self._others([first]))
        await self._start_requests()
        self._cut(self._links([first], [second]))
        self._provoke([first, second])
        await asyncio.sleep(self._rng.choice([LIVENESS_OUTAGE_S, LIVENESS_OUTAGE_S, LOST_NODE_OUTAGE_S]))
        self._cut(())

    async def flapping(self) -> None:
        """Switch between random sets of cut links, which need not separate the nodes into groups."""
        self._world.network.latency_factor = self._rng.choice([1.0, 1.0, 30.0])
        for _ in range(self._rng.randint(3, 6)):
            await self._start_requests()
            share = self._rng.choice([0.0, 0.3, 0.5])
            pairs = [pair for pair in combinations(self._names, 2) if self._rng.random() < share]
            self._cut([link for a, b in pairs for link in self._links([a], [b])])
            await asyncio.sleep(self._rng.choice([0.1, 0.7, 1.2, 2.5]))
        self._world.network.latency_factor = 1.0
        self._cut(())

    async def stalled_disks(self) -> None:
        """Stall some or all disks, so that requests reach a leader but do not commit."""
        nodes = self._rng.sample(self._names, self._rng.randint(1, len(self._names)))
        for node in nodes:
            self._world.processes[node].sync_permits = 0
        self._record("disks stall", degraded=frozenset(nodes))
        self._provoke(self._rng.sample(self._names, 2))
        await asyncio.sleep(self._rng.uniform(2, 9))
        self._rng.shuffle(nodes)
        for node in nodes:
            self._world.processes[node].sync_permits = None
            self._record(f"the disk of {node} resumes")
            await asyncio.sleep(self._rng.choice([0, 0.3]))

    async def pause(self) -> None:
        node = self._pick_node()
        is_short = self._rng.random() < 0.8
        await self._start_requests()
        self._provoke(self._rng.sample(self._names, 2))
        await self._pause([node], self._rng.uniform(2, MAX_HARMLESS_PAUSE_S - 0.01) if is_short else 12)

    async def majority_outage(self) -> None:
        """Pause or kill a majority, so that the remaining nodes cannot commit."""
        survivors = self._pick_minority()
        duration_s = self._rng.choice([self._rng.uniform(2, 6), self._rng.uniform(*REFUSAL_OUTAGE_S)])
        await self._start_requests()
        self._provoke(survivors)
        await self._rng.choice([self._pause, self._crash])(self._others(survivors), duration_s)

    async def mixed(self) -> None:
        """Overlap short random faults of the network, the processes and the disks."""

        async def disturb_network() -> None:
            for _ in range(self._rng.randint(1, 3)):
                first = self._pick_node()
                others = self._others([first])
                self._cut(self._links([first], self._rng.sample(others, self._rng.randint(1, len(others)))))
                self._provoke([first])
                await asyncio.sleep(self._rng.uniform(0.2, 3))
            self._cut(())

        async def disturb_nodes() -> None:
            for _ in range(self._rng.randint(1, 2)):
                await asyncio.sleep(self._rng.uniform(0, 1))
                fault = self._rng.choice([self._crash, self._restart, self._pause, self._slow_down_disks])
                await self._start_requests()
                await fault(self._pick_minority(), self._rng.uniform(0.1, 3))

        await asyncio.gather(disturb_network(), disturb_nodes())

    async def crashes(self) -> None:
        """Crash one minority after another while requests are in flight."""
        for _ in range(self._rng.randint(2, 4)):
            await self._start_requests()
            await self._crash(self._pick_minority(), self._rng.choice([0.1, 0.5, 2.5]))
            await self.recover()
            await asyncio.sleep(self._rng.uniform(0.2, 1.5))

    async def unavailable_queue(self) -> None:
        """Kill two of a queue's three replicas in a five-node cluster, and flood that queue."""
        victims = self._rng.sample(self.replicas(FLOODED), 2)
        self._kill(victims)
        self._workload.flood(self._rng.choice(self._others(victims)))
        await asyncio.sleep(LIVENESS_OUTAGE_S)
        self._start(victims)

    async def restart_during_commit(self) -> None:
        """Restart a publisher's node while its messages wait for a stalled disk, then lose the newest writes."""
        leader = self._leader(LEDGER)
        followers = [node for node in self.replicas(LEDGER) if node != leader]
        absent, stalled = self._rng.sample(followers, 2)
        frontend = self._rng.choice(self._others([leader, *followers]))
        disk = self._world.processes[stalled]
        self._kill([absent])
        disk.sync_permits = 0
        self._record(f"the disk of {stalled} stalls", degraded=self._schedule[-1].degraded | {stalled})
        await asyncio.sleep(self._rng.uniform(0.3, 1))
        self._kill([frontend])
        await asyncio.sleep(0.05)
        for node in ([frontend], []):
            disk.sync_permits = 1
            self._record(f"the disk of {stalled} completes one sync")
            await asyncio.sleep(0.1)
            if node:
                self._start(node)
                await asyncio.sleep(self._rng.uniform(0.8, 2))
        self._kill([leader, stalled], is_power_cut=True)
        self._start([absent, stalled])
        await asyncio.sleep(self._rng.uniform(1.5, 3))
        self._start([leader])

    async def old_disk(self) -> None:
        """Restore a node from an old image while the only other replica with the newest messages is down."""
        restored, behind, current = self._rng.sample(self.replicas(LEDGER), 3)
        image = self._world.config.home / "image"
        image.mkdir()
        for path in self._machine_files(restored):
            (shutil.copytree if path.is_dir() else shutil.copy)(path, image / path.name)
        self._record(f"disk image of {restored} taken")
        # Peers learn every 0.5 s how far a node's log is. Without that, no node could recognize the image.
        await asyncio.sleep(self._rng.uniform(1.5, 2.5))
        self._kill([behind])
        await asyncio.sleep(self._rng.uniform(1, 2))
        self._kill([current, restored])
        folder = self._world.config.data_dir(restored).parent
        for path in self._machine_files(restored):
            shutil.rmtree(path) if path.is_dir() else path.unlink()
        shutil.copytree(image, folder, dirs_exist_ok=True)
        self._record(f"{restored} restored from the image")
        self._cut(link for peer in self._others([restored]) for link in [(restored, peer), (peer, restored)])
        for _ in range(self._rng.randint(0, 3)):
            self._start([restored])
            await asyncio.sleep(0.3)
            if self._rng.random() < 0.8:
                await self._shut_down(restored)
            else:
                self._kill([restored])
        self._cut(())
        self._start([restored, behind])
        await asyncio.sleep(self._rng.uniform(2, 3))
        self._start([current])

    async def recover(self) -> None:
        """Wait until all nodes serve clients, and record that the cluster is healthy."""
        await self._world.until(self._is_serving, "all nodes serve clients")
        self._record(degraded=frozenset())

    def _is_serving(self) -> bool:
        # ``World.nodes`` has the former process until the new one has booted.
        listeners = self._world.network.listeners
        return all(self._world.config.node(name).amqp in listeners for name in self._names)

    # Choosing targets

    def replicas(self, queue: str) -> list[str]:
        node = self._world.nodes[self._names[0]]
        return sorted(
            map(
                node.base.components.directory.node_name,
                node.service.metadata.state.vhosts["/"].queues[queue].replicas,
            )
        )

    def _leader(self, queue: str | None) -> str:
        """Return the leader of a queue, or of the metadata. Return any node during an election."""
        for name, node in self._world.nodes.items():
            vhost = node.service.metadata.state.vhosts.get("/")
            info = vhost.queues.get(queue) if vhost is not None and queue else None
            group = info.group if info is not None else METADATA_GROUP
            if self._world.processes[name].alive and node.replication.multi.is_leader(group):
                return name
        return self._rng.choice(self._names)

    def _pick_node(self) -> str:
        if self._rng.random() < 0.5:
            return self._rng.choice(self._names)
        return self._leader(self._rng.choice([None, *self._workload.queues]))

    def _pick_minority(self) -> list[str]:
        first = self._pick_node()
        return [first, *self._rng.sample(self._others([first]), self._rng.randrange(len(self._names) // 2))]

    def _others(self, nodes: Collection[str]) -> list[str]:
        return [name for name in self._names if name not in nodes]

    def _links(self, side: Collection[str], other_side: Collection[str]) -> list[Link]:
        """Return the links between two sides, in both directions or in only one."""
        outgoing = [(a, b) for a in side for b in other_side]
        incoming = [(b, a) for a, b in outgoing]
        return self._rng.choice([outgoing + incoming, outgoing + incoming, outgoing, incoming])

    def _machine_files(self, node: str) -> list[Path]:
        folder = self._world.config.data_dir(node)
        return [folder, *sorted(folder.parent.glob(f"{node}.*"))]

    # Faults

    def _record(self, note: str = "", **nodes: frozenset[str]) -> None:
        last = self._schedule[-1]
        down = nodes.get("down", last.down)
        paused = nodes.get("paused", last.paused)
        degraded = nodes.get("degraded", last.degraded)
        cuts = frozenset(self._world.network.one_way_cuts)
        now = self._world.loop.now
        self._schedule.append(
            replace(last, start=now, cuts=cuts, down=down, paused=paused, degraded=degraded, note=note)
        )

    def _provoke(self, nodes: Iterable[str]) -> None:
        for node in nodes:
            self._workload.send_extra_requests(node, count=2, within_s=3)

    async def _start_requests(self) -> None:
        """Return while requests are in flight, so that the next fault interrupts them."""
        for node in self._rng.sample(self._names, 2):
            self._workload.send_extra_requests(node, count=1, within_s=0.002)
        await asyncio.sleep(self._rng.uniform(0.003, 0.008) * self._world.network.latency_factor)

    def _cut(self, links: Iterable[Link]) -> None:
        self._world.network.set_one_way_cuts(links)
        self._record()

    def _kill(self, nodes: Collection[str], *, is_power_cut: bool = False) -> None:
        for node in nodes:
            (self._world.cut_power if is_power_cut else self._world.kill)(node)
        self._record("power cut" if is_power_cut else "", down=self._schedule[-1].down | set(nodes))

    async def _shut_down(self, node: str) -> None:
        """Stop a node gracefully, as SIGTERM does."""
        self._record(f"{node} shuts down", degraded=self._schedule[-1].degraded | {node})
        await self._world.run_on(node, self._world.nodes[node].stop())
        self._kill([node])

    def _start(self, nodes: Collection[str]) -> None:
        for node in nodes:
            self._world.start(node)
        last = self._schedule[-1]
        self._record(down=last.down - set(nodes), degraded=last.degraded | set(nodes))

    async def _crash(self, nodes: Collection[str], duration_s: float) -> None:
        self._kill(nodes, is_power_cut=self._rng.random() < 0.5)
        await asyncio.sleep(duration_s)
        self._start(nodes)
        await asyncio.sleep(0.05)

    async def _restart(self, nodes: Collection[str], duration_s: float) -> None:
        for node in nodes:
            await self._shut_down(node)
        await asyncio.sleep(duration_s)
        self._start(nodes)
        await asyncio.sleep(0.05)

    async def _pause(self, nodes: Collection[str], duration_s: float) -> None:
        for node in nodes:
            self._world.processes[node].stopped = True
        self._record(paused=frozenset(nodes))
        await asyncio.sleep(duration_s)
        for node in nodes:
            self._world.loop.resume(self._world.processes[node])
        self._record(paused=frozenset())

    async def _slow_down_disks(self, nodes: Collection[str], duration_s: float) -> None:
        sync_s = self._rng.choice([0.05, 0.5, duration_s])
        for node in nodes:
            self._world.processes[node].sync_duration_s = sync_s
        self._record(f"a sync takes {sync_s:.2f} s", degraded=self._schedule[-1].degraded | set(nodes))
        await asyncio.sleep(duration_s)
        for node in nodes:
            self._world.processes[node].sync_duration_s = SYNC_DURATION_S


@dataclass(frozen=True)
class Scenario:
    inject: Callable[[Nemesis], Awaitable[None]]
    weight: int
    required_roles: tuple[Role, ...] = ()
    extra_roles: int = 2
    """How many more roles are drawn at random."""
    needs_five_nodes: bool = False
    publish_interval_s: float = 1.5


SCENARIOS = {
    "partition": Scenario(Nemesis.partition, 20, extra_roles=3, publish_interval_s=1.0),
    "long-partition": Scenario(Nemesis.long_partition, 10, (Role.PURGE,), publish_interval_s=2.5),
    "pair-cut": Scenario(Nemesis.pair_cut, 9, (Role.PROBE,), extra_roles=1),
    "pause": Scenario(Nemesis.pause, 8, (Role.TRANSIENT,)),
    "majority-outage": Scenario(Nemesis.majority_outage, 8, publish_interval_s=2.0),
    "mixed": Scenario(Nemesis.mixed, 14, extra_roles=3, publish_interval_s=1.0),
    "flapping": Scenario(Nemesis.flapping, 11, extra_roles=3, publish_interval_s=1.0),
    "stalled-disks": Scenario(Nemesis.stalled_disks, 6, extra_roles=3, publish_interval_s=1.0),
    "unavailable-queue": Scenario(Nemesis.unavailable_queue, 3, (Role.PROBE,), 1, needs_five_nodes=True),
    "restart-during-commit": Scenario(
        Nemesis.restart_during_commit, 4, (Role.LEDGER,), 0, needs_five_nodes=True, publish_interval_s=0.4
    ),
    "old-disk": Scenario(Nemesis.old_disk, 7, (Role.LEDGER,), 1, publish_interval_s=0.6),
}
