"""Registers the runners of operations with the queues that they publish to. See ``core.queue.runners``."""

from __future__ import annotations

import asyncio
from collections.abc import Iterable, Sequence
from hashlib import blake2b
from typing import TYPE_CHECKING, Final

from brokers.embedded.engine.control import api
from brokers.embedded.engine.control.protocol import NOT_FOUND, ControlError, no_quorum, superseded
from brokers.embedded.engine.core.metadata.topology import DELAY_QUEUE, QueueInfo
from brokers.embedded.engine.core.queue.forwarding import StoredCopies
from brokers.embedded.engine.core.queue.runners import OperationRecord, RunnerId, RunnerTag
from brokers.embedded.engine.management.base import LeaderQueue, ManagementApi

if TYPE_CHECKING:
    from brokers.embedded.engine.node.cluster.rpc import RpcDispatcher
    from brokers.embedded.engine.node.queues.manager import Queues
    from brokers.embedded.engine.node.scheduler import Scheduler

COMMIT_TIMEOUT_S: Final = 4.0
POLL_INTERVAL_S: Final = 0.002
"""Interval between checks of whether a registration is committed."""
MAX_CONCURRENT_REGISTRATIONS: Final = 64
UNKNOWN_FLOOR: Final = 2**53 - 1
"""The ``floor`` of an operation whose record may have been evicted."""


def identify(runner: api.Runner) -> RunnerId:
    digest = blake2b(runner.operation.encode("utf-8", "surrogateescape"), digest_size=8).digest()
    return RunnerId(int.from_bytes(digest, "big"), runner.term)


def refuse_superseded(runner: api.Runner | None, other: api.Runner | None) -> None:
    """Raise ControlError ``superseded`` if ``other`` is a later runner of the same operation."""
    if runner and other and other.operation == runner.operation and other.term > runner.term:
        raise _superseded(runner, other.term)


def _superseded(runner: api.Runner, term: int) -> ControlError:
    return superseded(f"another process runs this operation: its term {term} is later than {runner.term}")


async def register_at_leader(
    queues: Queues, scheduler: Scheduler, queue: LeaderQueue, runner: api.Runner
) -> OperationRecord:
    """Commit the runner's term in a queue that this node leads, and return the operation's record.

    Raises ControlError ``superseded`` or ``no-quorum``.
    """
    info, replica, leader = queue
    runner_id = identify(runner)
    deadline = scheduler.now() + COMMIT_TIMEOUT_S
    while replica.leader is leader and scheduler.now() < deadline:
        term = leader.publishes.register_runner(runner_id)
        if term > runner.term:
            raise _superseded(runner, term)
        if replica.state.runners.get_term(runner_id.operation) == runner.term:
            return replica.state.runners.records[runner_id.operation]
        queues.leaders.schedule(replica)
        await asyncio.sleep(POLL_INTERVAL_S)
    raise no_quorum(f"queue {info.name!r} did not commit the operation's term; it may have no majority")


class RunnersApi(ManagementApi):
    async def do_register_runner(self, command: api.RegisterRunner, queue: LeaderQueue) -> api.Registered:
        record = await register_at_leader(self._queues, self._scheduler, queue, command.runner)
        may_be_evicted = record.evicted_term >= command.runner.started
        return api.Registered(
            floor=UNKNOWN_FLOOR if may_be_evicted else record.floor,
            stored=list(record.stored.runs(command.first)),
        )


class Registrations:
    """The queues at which a runner has registered, and the copies that earlier runners have stored there.

    The runner publishes messages from the source position ``first`` on.
    """

    def __init__(self, calls: RpcDispatcher, queues: Queues, runner: api.Runner, first: int) -> None:
        self.runner = runner
        self.tag = RunnerTag(identify(runner), 0)
        self.copies = StoredCopies()
        self.floors: dict[int, int] = {}
        """For the group of each registered queue, the position below which its copies are unknown."""
        self._calls = calls
        self._queues = queues
        self._first = first

    def record_checkpoint(self, saved: int) -> None:
        """Let the queues forget the positions below ``saved``, which no later runner will publish."""
        if saved > self.tag.saved:
            self.tag = self.tag._replace(saved=saved)

    def find_unregistered(self, targets: Sequence[QueueInfo]) -> tuple[QueueInfo, ...]:
        for queue in targets:  # A generator would cost several calls for each message.
            if queue.group not in self.floors:
                return tuple(target for target in targets if target.group not in self.floors)
        return ()

    def may_repeat(self, position: int, targets: Iterable[QueueInfo]) -> bool:
        """Return whether one of the registered ``targets`` has forgotten whether it stores the message."""
        for queue in targets:  # noqa: SIM110  See ``find_unregistered``.
            if position < self.floors[queue.group]:
                return True
        return False

    async def register(self, targets: Sequence[QueueInfo]) -> None:
        """Register with each of ``targets``, also a second time. Raises ControlError, such as ``superseded``."""
        for start in range(0, len(targets), MAX_CONCURRENT_REGISTRATIONS):
            calls = map(self._register, targets[start : start + MAX_CONCURRENT_REGISTRATIONS])
            for outcome in await asyncio.gather(*calls, return_exceptions=True):
                if outcome is not None:
                    raise outcome

    async def _register(self, queue: QueueInfo) -> None:
        registered = api.Registered(floor=0, stored=[])
        # An MQTT session queue stores a copy for each recipient, and recognizes a repetition by its key.
        if self._queues.proxy(queue).publishes.copier is None:
            kind: api.StoreKind = "delayed" if queue.type == DELAY_QUEUE else "queue"
            command = api.RegisterRunner(
                self.runner, self._first, vhost=queue.vhost, name=queue.name, kind=kind
            )
            try:
                registered = command.parse_result(await self._calls.call(command.method, command.to_params()))
            except ControlError as error:
                if error.code != NOT_FOUND:  # The publish finds that the queue was deleted.
                    raise
        self.floors[queue.group] = registered.floor
        for first, end in registered.stored:
            self.copies.add(queue.group, first, end)
