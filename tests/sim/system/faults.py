"""Fault injection for the traffic workload."""

from __future__ import annotations

import asyncio
import json
import shutil
from collections import Counter
from collections.abc import Awaitable, Callable
from typing import TYPE_CHECKING

from tests.sim.system.loop import DISK_CAPACITY_BYTES, SYNC_DURATION_S
from tests.sim.system.traffic import SHARED

if TYPE_CHECKING:
    from tests.sim.system.world import World

STALE_LOG_ERROR = (
    "this node's Raft log is not the newest (was the disk restored?): it lacks data that the node had "
    "synced before a restart, up to log position %s. Its replicas neither vote nor lead until their "
    "leaders have repaired them"
)
"""Logged by a node that has lost its disk."""
RESOURCE_ALARM_ERROR = "%s alarm: %d bytes used (limit %d), %d bytes of disk free (limit %d)"
"""Logged by a node whose disk is nearly full."""
LOG_FULL_ERROR = "LogFull"
"""Logged by a node whose disk is full."""


class FaultInjector:
    """Injects one major and one minor fault at a time. A majority is available most of the time."""

    def __init__(self, world: World) -> None:
        self._world = world
        self._loop = world.loop
        self._network = world.network
        self._names = world.names
        self._rng = world.rng
        self.counts: Counter[str] = Counter()

    async def inject_until(self, end: float) -> None:
        """Inject faults until the virtual time ``end``."""
        await asyncio.gather(
            self._inject_repeatedly(
                end,
                *(self._crash, self._stop, self._stop, self._cut_off, self._fall_behind),
                *(self._power_cut, self._lose_disk, self._move),
            ),
            self._inject_repeatedly(
                end,
                self._slow_disk,
                self._slow_network,
                self._set_clock,
                self._transfer_leadership,
                self._full_disk,
            ),
        )
        self._network.heal()

    async def _inject_repeatedly(self, end: float, *faults: Callable[[str], Awaitable[None]]) -> None:
        while self._loop.now < end:
            await asyncio.sleep(self._rng.choice([0.05, 0.5, 2]))
            fault = self._rng.choice(faults)
            self.counts[fault.__name__.strip("_")] += 1
            await fault(self._rng.choice(self._names))

    async def _crash(self, name: str) -> None:
        world = self._world
        world.kill(name)
        await asyncio.sleep(self._rng.choice([0.0, 0.5, 5]))
        world.start(name)
        if self._rng.random() < 0.7:
            await world.until(world.is_ready, f"{name} is back")

    async def _stop(self, name: str) -> None:
        """Pause a process, or its whole machine so that messages from peers arrive late.

        Prefer the leader of a queue with waiting consumers: after resuming, it must not deliver messages that
        a new leader has delivered in the meantime.
        """
        if self._rng.random() < 0.8:
            name = self._leader(SHARED) or name
        process = self._world.processes[name]
        process.stopped = True
        if self._rng.random() < 0.5:
            self._isolate(name, 2)
        await asyncio.sleep(self._rng.choice([0.1, 1, 6]))
        self._loop.resume(process)
        await asyncio.sleep(0.2)
        self._network.heal()

    def _leader(self, queue: str) -> str | None:
        for name, node in self._world.nodes.items():
            vhost = node.service.metadata.state.vhosts.get("/")  # A restarted node has none at first.
            info = None if vhost is None else vhost.queues.get(queue)
            if info is not None and node.replication.multi.is_leader(info.group):
                return name
        return None

    def _isolate(self, name: str, count: int) -> None:
        """Cut the links between a node and ``count`` other nodes."""
        others = [other for other in self._names if other != name]
        self._network.cuts = {frozenset((name, other)) for other in others[:count]}

    async def _cut_off(self, name: str) -> None:
        self._isolate(name, self._rng.randint(1, 2))
        await asyncio.sleep(self._rng.choice([0.1, 1, 6]))
        self._network.heal()

    async def _fall_behind(self, name: str) -> None:
        """Let a node fall behind the compacted logs, then slow its disk while it receives snapshots."""
        self._isolate(name, 2)
        await asyncio.sleep(self._rng.uniform(1, 2.5))
        self._world.processes[
            name
        ].sync_duration_s = 0.7  # delays the snapshot's offer, transfer and installation
        self._network.heal()
        await asyncio.sleep(4)
        self._world.processes[name].sync_duration_s = SYNC_DURATION_S

    async def _power_cut(self, name: str) -> None:
        """Cut the power of one machine, or of all machines at once."""
        world = self._world
        names = self._names if self._rng.random() < 0.3 else [name]
        for name in names:
            world.cut_power(name)
        await asyncio.sleep(self._rng.choice([0.0, 1]))
        for name in names:
            world.start(name)
        await world.until(world.is_ready, "nodes are back after a power cut")

    async def _lose_disk(self, name: str) -> None:
        """Wipe a node's data or restore an older copy, but only when all other replicas are in sync."""
        world = self._world
        await world.until(world.is_in_sync, "all replicas are in sync")
        world.errors.expected.add(STALE_LOG_ERROR)
        folder = world.config.data_dir(name)
        copy = folder.with_name(f"{name}.copy")
        if self._rng.random() < 0.5:
            world.kill(name)
            shutil.copytree(folder, copy)
            world.start(name)
            await asyncio.sleep(self._rng.uniform(1, 5))
            await world.until(world.is_in_sync, "all replicas are in sync")
        behind, other = self._rng.sample([other for other in self._names if other != name], 2)
        if self._rng.random() < 0.5:
            # From now on only ``other`` has every confirmed message. It is unreachable when the other two
            # reconnect.
            self._network.cuts = {frozenset((behind, other)), frozenset((behind, name))}
            await asyncio.sleep(self._rng.uniform(1, 5))
        world.kill(name)
        shutil.rmtree(folder)
        trace_records = []
        if copy.exists():
            copy.rename(folder)
            trace_records = [
                ["synced", path.name, path.stat().st_size] for path in (folder / "log").iterdir()
            ]
        folder.with_name(f"{name}.trace").write_text(
            "".join(f"{json.dumps(line)}\n" for line in trace_records)
        )
        if self._network.cuts:
            self._network.heal()
            self._network.cuts = {frozenset((other, behind)), frozenset((other, name))}
        world.start(name)
        await asyncio.sleep(self._rng.uniform(1, 5))
        self._network.heal()
        await world.until(world.is_in_sync, f"the replicas on {name} are repaired")

    async def _move(self, name: str) -> None:
        """Remove a queue's replica from a node and add it again."""
        world = self._world
        await world.until(world.is_in_sync, "all replicas are in sync")
        queue = self._rng.choice(sorted(world.traffic.queues))
        params = {"vhost": "/", "name": queue, "node": name}
        await world.call("remove_replica", params)
        if self._rng.random() < 0.5:
            group = world.nodes[name].service.metadata.state.vhosts["/"].queues[queue].group
            multi = world.nodes[name].replication.multi
            await world.until(lambda: not multi.has(group), f"{name} deletes its removed replica of {queue}")
        await world.call("add_replica", params)
        await world.until(world.is_in_sync, f"{queue} is on {name} again")

    async def _slow_disk(self, name: str) -> None:
        self._world.processes[name].sync_duration_s = self._rng.choice([0.02, 0.3, 3.0])
        await asyncio.sleep(self._rng.uniform(0.5, 5))
        self._world.processes[name].sync_duration_s = SYNC_DURATION_S

    async def _full_disk(self, name: str) -> None:
        """Fill one disk, or all disks, as another program would."""
        names = self._names if self._rng.random() < 0.3 else [name]
        self.fill_disks(names, self._rng.choice([0, 50_000, 500_000, 2_000_000]))
        await asyncio.sleep(self._rng.uniform(0.5, 5))
        self.free_disks()

    def fill_disks(self, names: list[str], free: int) -> None:
        """Leave only ``free`` bytes on the disks of the given nodes."""
        self._world.errors.expected |= {RESOURCE_ALARM_ERROR, LOG_FULL_ERROR}
        for name in names:
            self._world.processes[name].free_bytes = free

    def free_disks(self) -> None:
        """Restore the full free space of all disks."""
        for process in self._world.processes.values():
            process.free_bytes = DISK_CAPACITY_BYTES

    async def _set_clock(self, name: str) -> None:
        """Skew one node's clock at a time. A majority must be right to measure a full cluster outage."""
        for process in self._world.processes.values():
            process.clock_offset_s = 0.0
        self._world.processes[name].clock_offset_s = self._rng.choice([-86_400, -3600, 3600, 86_400])

    async def _transfer_leadership(self, name: str) -> None:
        if self._world.nodes[name].local.ready.is_set():
            await self._world.nodes[name].transfer_leaderships(1.0)

    async def _slow_network(self, name: str) -> None:
        self._network.latency_factor = self._rng.choice([10.0, 100.0])
        await asyncio.sleep(self._rng.uniform(0.5, 3))
        self._network.latency_factor = 1.0
