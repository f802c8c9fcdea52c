"""One simulated site: a cluster, its control API, and a view into its queues."""

from __future__ import annotations

import asyncio
import os
import random
import shutil
from contextvars import copy_context
from pathlib import Path
from typing import Any

from brokers.embedded.engine.config import ClusterConfig
from brokers.embedded.engine.control import api
from brokers.embedded.engine.control.protocol import ControlError, unavailable
from brokers.embedded.engine.control.site_rows import SiteStatus
from brokers.embedded.engine.core.metadata.replicated_definitions import encode_definitions
from brokers.embedded.engine.core.metadata.site import Site, is_staging
from brokers.embedded.engine.core.metadata.state import MetadataState
from brokers.embedded.engine.core.raft.records import METADATA_GROUP
from brokers.embedded.engine.node.queues.replicas import QueueReplica
from brokers.embedded.engine.node.queues.scrub import replicated_state
from brokers.embedded.engine.node_process import Node
from tests.sim.system.loop import Loop, Process, owner
from tests.sim.system.network import Network
from tests.sim.system.sites.ledger import Property, SiteViolation, message_id
from tests.sim.system.world import World

QueueKey = tuple[str, str]
"""The virtual host and the name."""
Contents = dict[QueueKey, dict[int, int]]
"""The ID of each unsettled message, by queue and position."""
LOGICAL_STATE = (
    "next_position",
    "messages",
    "settled",
    "counts",
    "retries",
    "dying",
    "keys",
    "priorities",
    "gate",
)
"""The part of ``replicated_state`` that does not depend on a site's log."""


class SiteWorld(World):
    """``nodes`` has only the nodes that are running."""

    def __init__(
        self, loop: Loop, network: Network, rng: random.Random, home: Path, node_count: int, port: int
    ) -> None:
        super().__init__(loop, network, rng, home, 0, node_count, port, site=home.name)
        self.is_down = False
        """True while a scenario keeps all nodes stopped."""
        self.environment: dict[str, str] = {}
        self.identify = message_id
        """Returns the ID of a message from its body."""
        self._calls: list[asyncio.Task[object]] = []
        """Keeps references, because freeing the call of a killed node would run its cleanup code."""
        self._message_ids: dict[tuple[int, int], int] = {}
        for name in self.names:
            self.processes[name] = Process(name, site=self.site)
            self.processes[name].alive = False

    def __str__(self) -> str:
        return self.site

    def _boot(self, name: str) -> None:
        os.environ.update(self.environment)
        super()._boot(name)

    def kill(self, name: str) -> None:
        super().kill(name)
        self.nodes.pop(name, None)

    def restart(self, name: str) -> None:
        if not self.is_down and not self.processes[name].alive:
            self.start(name)

    def power_off(self) -> None:
        self.is_down = True
        for name in self.names:
            if self.processes[name].alive:
                self.cut_power(name)

    def power_on(self) -> None:
        self.is_down = False
        for name in self.names:
            self.restart(name)

    def save_disks(self) -> None:
        """Copy the disks of a site that is powered off."""
        shutil.copytree(self.config.home, self.config.home.with_suffix(".image"))

    def restore_disks(self) -> None:
        shutil.rmtree(self.config.home)
        self.config.home.with_suffix(".image").rename(self.config.home)
        self._message_ids.clear()

    def erase_disks(self) -> None:
        """Make a site that is powered off a new cluster."""
        shutil.rmtree(self.config.home)
        self.config = ClusterConfig.ensure(self.config.home, len(self.names), self.config.nodes[0].amqp)
        self._message_ids.clear()

    # -- the control API ------------------------------------------------------------------------------

    async def try_send[Result](self, command: api.Command[Result], name: str = "") -> Result:
        """Run ``command`` once on node ``name``, or on any node. Raises ControlError."""
        return command.parse_result(await self.try_call(command.method, command.to_params(), name))

    async def try_call(self, method: str, params: dict[str, Any], name: str = "") -> Any:
        name = name or self.rng.choice(self.names)
        if name not in self.nodes or not self.nodes[name].local.ready.is_set():
            raise unavailable(f"{self}{name} is not running")
        process = self.processes[name]
        context = copy_context()
        context.run(owner.set, process)
        call = asyncio.create_task(self.apis[name].call(method, params), context=context)
        self._calls.append(call)
        while not call.done():
            if not process.alive:
                raise unavailable(f"{self}{name} was killed")
            await asyncio.wait([call], timeout=0.2)
        return call.result()

    async def send[Result](self, command: api.Command[Result]) -> Result:
        """Run ``command`` until it succeeds."""
        deadline = self.deadline()
        while True:
            try:
                return await self.try_send(command)
            except ControlError as error:
                if self.loop.now > deadline:
                    raise SiteViolation(
                        Property.PROGRESS, f"{self} keeps refusing {command}: {error}"
                    ) from error
            await asyncio.sleep(0.2)

    async def status(self) -> SiteStatus:
        return await self.send(api.StandbyStatus())

    # -- inspection -----------------------------------------------------------------------------------

    @property
    def coordinator(self) -> Node | None:
        """The only node that leads the metadata, if it has applied all committed entries."""
        leaders = [node for node in self.nodes.values() if node.replication.multi.is_leader(METADATA_GROUP)]
        is_current = len(leaders) == 1 and leaders[0].replication.multi.has_applied_own_term(METADATA_GROUP)
        return leaders[0] if is_current else None

    @property
    def metadata(self) -> MetadataState | None:
        return None if (node := self.coordinator) is None else node.metadata.state

    @property
    def record(self) -> Site | None:
        return None if (metadata := self.metadata) is None else metadata.site

    def has_role(self, role: str, min_epoch: int = 0) -> bool:
        return (record := self.record) is not None and record.role == role and record.epoch >= min_epoch

    def leaders(self) -> dict[QueueKey, tuple[Node, QueueReplica]] | None:
        """Return the leader of each queue, or None unless all of them certainly have the committed state."""
        if (metadata := self.metadata) is None:
            return None
        leaders = {}
        for info in metadata.queues():
            if is_staging(info):
                continue
            replicas = [(node, node.queues.replicas.get(info.group)) for node in self.nodes.values()]
            leading = [(node, replica) for node, replica in replicas if replica and replica.leader]
            if len(leading) != 1 or self.processes[leading[0][0].local.me.name].stopped:
                return None
            leaders[info.vhost, info.name] = leading[0]
        return leaders

    def contents(self) -> Contents | None:
        leaders = self.leaders()
        return (
            None if leaders is None else {key: self._read(replica) for key, (_, replica) in leaders.items()}
        )

    async def await_contents(self) -> Contents:
        await self.until(lambda: self.leaders() is not None, f"all queues of {self} have a leader")
        return self.contents() or {}

    def _read(self, replica: QueueReplica) -> dict[int, int]:
        state = replica.state
        known = self._message_ids
        messages = {}
        for first, end in state.settled.gaps(0, state.next_position):
            for position in range(first, end):
                if (replica.group, position) not in known:
                    location = state.locate(position)
                    body = replica.read(location.entry).message(position - location.base)[2]
                    known[replica.group, position] = self.identify(bytes(body))
                messages[position] = known[replica.group, position]
        return messages

    def logical_state(self) -> dict[str, Any] | None:
        """Return everything that must be equal on both sites, by a descriptive name."""
        leaders = self.leaders()
        metadata = self.metadata
        if leaders is None or metadata is None:
            return None
        values: dict[str, Any] = {line.decode(): True for line in encode_definitions(metadata)}
        for (vhost, name), (_, replica) in leaders.items():
            if vhost == "/":
                state = replicated_state(replica.state)
                info = metadata.by_group[replica.group]
                values |= {f"{name}.{field}": state[field] for field in LOGICAL_STATE}
                values[f"{name}.contents"] = self._read(replica)
                values[f"{name}.definition"] = info.type, info.arguments
        return values
