"""Fault injection for the swarm workload."""

from __future__ import annotations

import asyncio
import json
import shutil
from collections.abc import Awaitable, Callable, Collection, Sequence
from contextlib import suppress
from dataclasses import dataclass
from itertools import cycle
from math import inf
from typing import TYPE_CHECKING

from brokers.embedded.engine.core.peer_messages import encode_message
from brokers.embedded.engine.core.raft.codec import decode
from brokers.embedded.engine.core.raft.records import METADATA_GROUP
from brokers.embedded.engine.core.raft.types import ChangeRefused
from brokers.embedded.engine.node.cluster.peers import RAFT
from tests.sim.system.loop import DISK_CAPACITY_BYTES, SYNC_DURATION_S
from tests.sim.system.machine import override_methods

if TYPE_CHECKING:
    from brokers.embedded.engine.node_process import Node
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
MAJOR_FAULTS: tuple[str, ...] = ("crash", "restart", "stop", "power-cut", "fence", "disk-damage")
MAJOR_FAULTS += ("cut-off", "fall-behind", "metadata-lag", "lose-disk", "move")
MINOR_FAULTS = ("slow-disk", "full-disk", "memory-alarm", "slow-network", "set-clock", "transfer-leadership")
FAULTS = (*MAJOR_FAULTS, *MINOR_FAULTS)
SINGLE_NODE_FAULTS = (*MAJOR_FAULTS[:6], *MINOR_FAULTS[:4])


@dataclass
class Period:
    name: str
    start: float
    end: float = inf

    def __str__(self) -> str:
        return f"{self.name} from {self.start:.3f} to {self.end:.3f}"


class FaultInjector:
    """Injects one major and one minor fault at a time. A majority is available most of the time.

    Some faults aim at one of ``queues``. Only the faults that ``features`` names are used.
    """

    def __init__(self, world: World, queues: Sequence[str], features: Collection[str]) -> None:
        self._world = world
        self._loop = world.loop
        self._network = world.network
        self._rng = world.rng
        self._names = world.names
        self._queues = queues
        self.features = {*features} & {*(FAULTS if len(world.names) > 1 else SINGLE_NODE_FAULTS)}
        self.history: list[Period] = []
        self.external: dict[str, Callable[[str], Awaitable[None]]] = {}
        """The faults that other classes implement."""

    async def inject_until(self, end: float) -> None:
        """Inject faults until the virtual time ``end``, and each enabled one at least once."""
        await asyncio.gather(*(self._inject_repeatedly(end, kind) for kind in (MAJOR_FAULTS, MINOR_FAULTS)))
        self._network.heal()
        await asyncio.sleep(end - self._loop.now)

    async def _inject_repeatedly(self, end: float, faults: Sequence[str]) -> None:
        await asyncio.sleep(self._rng.uniform(0.3, 2))
        enabled = [fault for fault in self._rng.sample(faults, len(faults)) if fault in self.features]
        # Replacing a replica after disk damage could remove the only intact copy.
        enabled.sort(key="disk-damage".__eq__)
        for number, fault in enumerate(cycle(enabled)):
            if number >= len(enabled) and (self._loop.now > end or "disk-damage" in enabled):
                return
            await self.inject(fault)
            await asyncio.sleep(self._rng.choice([0.05, 0.5, 1.5]))

    async def inject(self, fault: str) -> None:
        period = Period(fault, self._loop.now)
        name = self._rng.choice(self._names)
        self.history.append(period)
        await (self.external.get(fault) or getattr(self, f"_{fault.replace('-', '_')}"))(name)
        period.end = self._loop.now

    async def _crash(self, name: str) -> None:
        world = self._world
        world.kill(name)
        await asyncio.sleep(self._rng.choice([0.0, 0.5, 3]))
        world.start(name)
        if self._rng.random() < 0.7:
            await world.until(world.is_ready, f"{name} is back")

    async def _restart(self, name: str) -> None:
        """Stop one node or all of them gracefully."""
        world = self._world
        names = self._rng.choice([self._names, [name]])
        await world.until(world.is_ready, "all nodes are ready")
        await asyncio.gather(*map(world.shut_down, names))
        for name in names:
            world.start(name)
        await asyncio.sleep(0.05)

    async def _metadata_lag(self, name: str) -> None:
        """Let a node miss the changes of the metadata, and try to make it the leader of every queue."""
        world = self._world
        await world.until(world.is_ready, "all nodes are ready")
        peers = world.nodes[name].peers
        handler = peers.handler

        def receive_without_metadata(peer: int, channel: int, frame: bytes, rest: bytes) -> None:
            if channel == RAFT:
                kept = [m for m in decode(frame, rest) if getattr(m, "group", None) != METADATA_GROUP]
                frame = encode_message(kept)
                rest = b""
            handler.on_frame(peer, channel, frame, rest)

        async def transfer_queues(node: Node) -> None:
            for group in filter(node.replication.multi.is_leader, list(node.queues.replicas)):
                with suppress(ChangeRefused):
                    node.replication.multi.transfer(group, world.config.node(name).id)

        await world.run_on(name, world.nodes[name].shutdown.transfer_leaderships(0.2))
        peers.handler = override_methods(handler, on_frame=receive_without_metadata)
        for _ in range(4):
            await asyncio.sleep(self._rng.uniform(0.1, 1.5))
            for other in [other for other in self._names if other != name]:
                await world.run_on(other, transfer_queues(world.nodes[other]))
        peers.handler = handler

    async def _stop(self, name: str) -> None:
        """Pause a process, or its whole machine so that messages from peers arrive late.

        Prefer the leader of a queue with waiting consumers: after resuming, it must not deliver messages that
        a new leader has delivered in the meantime.
        """
        if self._rng.random() < 0.8:
            name = self._leader(self._rng.choice(self._queues)) or name
        process = self._world.processes[name]
        process.stopped = True
        if self._rng.random() < 0.5:
            self._isolate(name, 2)
        await asyncio.sleep(self._rng.choice([0.1, 1, 2, 6]))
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
        self._cut(name, *others[:count])

    def _cut(self, name: str, *others: str) -> None:
        site = self._world.site
        self._network.cuts = {frozenset((site + name, site + other)) for other in others}

    async def _cut_off(self, name: str) -> None:
        self._isolate(name, self._rng.randint(1, 2))
        await asyncio.sleep(self._rng.choice([0.1, 1, 2, 6]))
        self._network.heal()

    async def _fall_behind(self, name: str) -> None:
        """Let a node fall behind the compacted logs, then slow its disk while it receives snapshots."""
        self._isolate(name, 2)
        await asyncio.sleep(self._rng.uniform(1, 2.5))
        # This delays the snapshot's offer, transfer and installation.
        self._world.processes[name].sync_duration_s = 0.7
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

    async def _fence(self, name: str) -> None:
        """Fence one replica of a queue or all of them, as an internal error does. A restart lifts the fence."""
        world = self._world
        queue = self._rng.choice(self._queues)
        await world.until(world.is_ready, "all nodes are ready")
        names = self._names if self._rng.random() < 0.8 else [name]

        async def fence(node: Node) -> None:
            if info := node.service.metadata.state.vhosts["/"].queues.get(queue):
                node.queues.leaders.fence(info.group, RuntimeError("simulated fault"))

        for name in names:
            await world.run_on(name, fence(world.nodes[name]))
        await asyncio.sleep(self._rng.uniform(1, 3))
        for name in names:
            world.kill(name)
            world.start(name)
        await asyncio.sleep(0.05)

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
            self._cut(behind, other, name)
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
            self._cut(other, behind, name)
        world.start(name)
        await asyncio.sleep(self._rng.uniform(1, 5))
        self._network.heal()
        await world.until(world.is_in_sync, f"the replicas on {name} are repaired")

    async def _move(self, name: str) -> None:
        """Remove a queue's replica from a node and add it again."""
        world = self._world
        await world.until(world.is_in_sync, "all replicas are in sync")
        queue = self._rng.choice(self._queues)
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
        self.fill_disks(names, self._rng.choice([0, 0, 50_000, 500_000]))
        await asyncio.sleep(self._rng.choice([1, 3, 7]))
        self.free_disks()

    async def _memory_alarm(self, name: str) -> None:
        process = self._world.processes[name]
        self._world.errors.expected.add(RESOURCE_ALARM_ERROR)
        process.resident_bytes += 1 << 40
        await asyncio.sleep(self._rng.uniform(1, 4))
        process.resident_bytes -= 1 << 40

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
            await self._world.nodes[name].shutdown.transfer_leaderships(1.0)

    async def _slow_network(self, name: str) -> None:
        self._network.latency_factor = self._rng.choice([10.0, 100.0])
        await asyncio.sleep(self._rng.uniform(0.5, 3))
        self._network.latency_factor = 1.0
