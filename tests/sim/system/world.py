"""A simulated cluster of complete nodes, which all workloads use."""

from __future__ import annotations

import asyncio
import logging
import random
from collections.abc import Callable, Coroutine, Iterable, Mapping, Sequence
from contextvars import copy_context
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, Any

from brokers.embedded.engine.config import ClusterConfig
from tests.sim.system.deadlines import check_deadlines_after_turns
from tests.sim.system.loop import Loop, Process, owner
from tests.sim.system.network import Network

if TYPE_CHECKING:
    from brokers.embedded.engine.core.metadata.topology import QueueInfo
    from brokers.embedded.engine.management.api import NodeApi
    from brokers.embedded.engine.node.queues.replicas import QueueReplica
    from brokers.embedded.engine.node_process import Node

PORT = 10_000
MAX_IDLE_LOG_BYTES = 1 << 20
"""Log size that a node may keep when all queues are empty and retain no history."""
WAIT_TIMEOUT_S = 180.0
"""Virtual seconds within which a cluster without faults must settle."""


def _have_same_applied_index(replicas: Iterable[QueueReplica]) -> bool:
    return len({replica.state.applied for replica in replicas}) == 1


class Violation(AssertionError):
    """A guarantee was violated."""


class ErrorCollector(logging.Handler):
    """Collects logged errors that no injected fault explains."""

    def __init__(self) -> None:
        super().__init__(logging.ERROR)
        self.messages: list[str] = []
        self.expected: set[str] = set()
        """Expected log message templates, and class names of exceptions passed as log arguments."""

    def emit(self, record: logging.LogRecord) -> None:
        process = owner.get()
        arguments = record.args if isinstance(record.args, tuple) else ()
        names = {record.msg, *(type(argument).__name__ for argument in arguments)}
        if (process is None or process.alive) and not names & self.expected:
            self.messages.append(f"{process.name if process else '?'}: {self.format(record)}")


class World:
    """A simulated cluster. ``seconds`` is the time with faults, for the workloads that have no scenarios."""

    def __init__(
        self,
        loop: Loop,
        network: Network,
        rng: random.Random,
        home: Path,
        seconds: float,
        node_count: int = 3,
        port: int = PORT,
        site: str = "",
    ) -> None:
        self.site = site
        self.loop = loop
        self.network = network
        self.rng = rng
        self.seconds = seconds
        self.wait_timeout_s = WAIT_TIMEOUT_S
        self.config = ClusterConfig.ensure(home, node_count, port)
        self.names = [node.name for node in self.config.nodes]
        self.processes: dict[str, Process] = {}
        self.nodes: dict[str, Node] = {}
        self.apis: dict[str, NodeApi] = {}
        self.errors = ErrorCollector()
        self.notes: list[str] = []
        self.checks_deadlines = True
        rng.random()  # Without this draw, every regression seed would give another run.

    def note(self, event: str) -> None:
        """Record an event for the printed history."""
        self.notes.append(f"{self.loop.now:8.3f} {event}")

    def deadline(self) -> float:
        """Return the deadline for an operation that starts now."""
        return self.loop.now + self.wait_timeout_s

    async def until(self, condition: Callable[[], bool], description: str) -> None:
        """Wait until ``condition()`` is true. Raise ``Violation`` on timeout."""
        deadline_s = self.deadline()
        while not condition():
            if self.loop.now > deadline_s:
                raise Violation(
                    f"timed out after {self.wait_timeout_s:g} s waiting until {description}; "
                    f"{self._describe_lag()}"
                )
            await asyncio.sleep(0.05)

    # -- nodes ----------------------------------------------------------------------------------------

    def start(self, name: str) -> None:
        """Start a new process for a node."""
        previous = self.processes.get(name)
        process = self.processes[name] = Process(name, str(self.config.data_dir(name)), self.site)
        if previous is not None:  # the machine's state survives a restart
            process.clock_offset_s = previous.clock_offset_s
            process.free_bytes = previous.free_bytes
        context = copy_context()
        context.run(owner.set, process)
        self.loop.call_soon(self._boot, name, context=context)

    def _boot(self, name: str) -> None:
        from brokers.embedded.engine.node_process import Node
        from brokers.embedded.engine.storage.errors import LogFull

        try:
            node = self.nodes[name] = Node(self.config, self.config.node(name), self.loop.as_event_loop)
        except LogFull:  # a new disk is full; retry as the supervisor would
            self.loop.call_later(1, self._boot, name)
            return
        if self.checks_deadlines:
            check_deadlines_after_turns(node.scheduler, lambda text: self._failed(name, Violation(text)))
        api = self.apis[name] = node.api
        self.loop.create_task(api.run())
        self.loop.create_task(node.start())
        node.scheduler.failed.add_done_callback(lambda failed: self._failed(name, failed.result()))

    def _failed(self, name: str, error: Exception) -> None:
        raise Violation(f"{name} failed: {error!r}") from error

    def kill(self, name: str) -> None:
        """Kill a node's process, as SIGKILL does."""
        self.processes[name].alive = False
        self.network.on_killed(self.processes[name])

    def cut_power(self, name: str) -> None:
        """Kill a node's process, and lose or garble the writes that it has not synced."""
        from tests.power_loss import cut_power

        self.kill(name)
        folder = self.config.data_dir(name)
        trace = folder.with_name(f"{name}.trace")
        if trace.exists():
            cut_power(folder / "log", trace, self.rng)

    async def shut_down(self, name: str) -> None:
        """Stop a node gracefully, as SIGTERM does."""
        await self.run_on(name, self.nodes[name].stop())
        self.kill(name)

    def run_on[T](self, name: str, work: Coroutine[Any, Any, T]) -> asyncio.Task[T]:
        """Run ``work`` in the process of a node."""
        context = copy_context()
        context.run(owner.set, self.processes[name])
        return asyncio.create_task(work, context=context)

    def is_ready(self) -> bool:
        return all(
            name in self.nodes and self.nodes[name].local.ready.is_set() and self.processes[name].alive
            for name in self.names
        )

    def is_in_sync(self) -> bool:
        """Return whether every replica is a voter and has the complete log."""
        return not self._describe_lag()

    def _list_replicated_queues(self) -> list[QueueInfo]:
        return [info for info in self.nodes["node1"].service.metadata.state.queues() if info.replicas]

    def _describe_lag(self) -> str:
        """Return why the replicas are not in sync, or an empty string if they are."""
        if not self.is_ready():
            return "not all nodes are ready"
        groups = {0, *(info.group for info in self._list_replicated_queues())}
        multis = [self.nodes[name].replication.multi for name in self.names]
        for name, multi in zip(self.names, multis, strict=True):
            if multi.damaged_count:
                return f"{multi.damaged_count} replicas on {name} are not repaired yet"
        for group in sorted(groups):
            leaders = [multi for multi in multis if multi.is_leader(group)]
            if len(leaders) != 1:
                return f"{len(leaders)} nodes lead group {group}"
            status = leaders[0].status(group)
            if len(status.membership.voters) != len(self.names):
                return f"only {status.membership.voters} vote in group {group}"
            if status.commit != status.last or any(follower.lag for follower in status.followers):
                return f"group {group} is still replicating: {status}"
        return ""

    def _are_logs_compacted(self) -> bool:
        """Return whether the logs no longer hold removed messages or the data of removed replicas."""
        return all(node.replication.log.stats().bytes <= MAX_IDLE_LOG_BYTES for node in self.nodes.values())

    async def call(self, method: str, params: Mapping[str, object], names: Sequence[str] = ()) -> object:
        """Call a control method on one of ``names``, or on any node, retrying until it succeeds."""
        from brokers.embedded.engine.control.protocol import ControlError

        deadline_s = self.deadline()
        while True:
            name = self.rng.choice(names or self.names)
            try:
                return await self.run_on(name, self.apis[name].call(method, dict(params)))
            except ControlError as error:
                if self.loop.now > deadline_s:
                    raise Violation(
                        f"{method} {params} was rejected for {self.wait_timeout_s:g} s: {error}"
                    ) from error
            await asyncio.sleep(0.5)

    # -- checks --------------------------------------------------------------------------------------

    async def compare_replicas(self) -> None:
        """Check that the logs have shrunk, and that all replicas have converged to the same state."""
        await self.until(self.is_in_sync, "all replicas are in sync")
        await self.until(
            self._are_logs_compacted, f"nodes keep no more than {MAX_IDLE_LOG_BYTES} bytes of logs"
        )
        await self.compare_states()

    async def compare_states(self) -> None:
        from brokers.embedded.engine.node.queues.scrub import replicated_state

        for info in self._list_replicated_queues():
            replicas = {name: self.nodes[name].queues.replicas[info.group] for name in self.names}
            # Followers learn the latest commit index with the next heartbeat.
            await self.until(
                partial(_have_same_applied_index, replicas.values()),
                f"replicas of {info.name} have the same applied index",
            )
            states = {
                name: {"applied": replica.state.applied, **replicated_state(replica.state)}
                for name, replica in replicas.items()
            }
            first = states["node1"]
            for name, state in states.items():
                differences = {
                    key: (value, state[key]) for key, value in first.items() if state[key] != value
                }
                if differences:
                    raise Violation(f"replicas of {info.name} on node1 and {name} differ: {differences}")
