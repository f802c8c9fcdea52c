"""The entry point of a node's control API, which the console and the CLI call."""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Awaitable, Callable

import msgspec

from brokers.embedded.engine import __version__
from brokers.embedded.engine.build_info import BUILD
from brokers.embedded.engine.control import api, protocol
from brokers.embedded.engine.control.protocol import ControlError, Params, conflict, not_found, validate
from brokers.embedded.engine.control.rows import MAX_CAUGHT_UP_LAG, Queue, extend_row
from brokers.embedded.engine.control.text_codes import TextCode, coded_text
from brokers.embedded.engine.core.amqp.properties import EXPIRATION
from brokers.embedded.engine.core.raft.types import ChangeRefused
from brokers.embedded.engine.management.api_changes import RecordedCalls
from brokers.embedded.engine.management.authentication import AuthenticationApi
from brokers.embedded.engine.management.base import LeaderQueue, ManagementApi
from brokers.embedded.engine.management.cluster_view import ClusterRows
from brokers.embedded.engine.management.exchange_traffic import TrafficApi
from brokers.embedded.engine.management.nodes import NodesApi
from brokers.embedded.engine.node.cluster.draining import Draining
from brokers.embedded.engine.node.cluster.machines import Machines
from brokers.embedded.engine.node.cluster.notices import Notice, send_notice
from brokers.embedded.engine.node.cluster.rpc import queue_of
from brokers.embedded.engine.node.layers import ClusterComponents, MessagingComponents
from brokers.embedded.engine.node.listeners.tls import RELOAD_INTERVAL_S
from brokers.embedded.engine.node.pacing import Lane, Pacer, current_lane
from brokers.embedded.engine.node.queues.scrub import Scrub, digest
from brokers.embedded.engine.node.queues.surplus_replicas import SurplusReplicas
from brokers.embedded.engine.node.scheduler import sleep_aligned

TRANSFER_TIMEOUT_S = 5.0
"""Timeout of a leadership transfer. Callers wait longer, so that they receive the error."""
RESTART_DELAY_S = 1.0

EMPTYING_TIMEOUT_S = 0.3
EMPTYING_POLL_INTERVAL_S = 0.003
MIN_PAUSABLE_TTL_MS = 5000
"""With a shorter message TTL, the publishes that have waited for a transfer could expire behind each other."""

_log = logging.getLogger(__name__)


class NodeApi(ManagementApi):
    """Implements ``ControlApi`` and the general methods, and runs the node's background maintenance."""

    def __init__(
        self,
        cluster: ClusterComponents,
        messaging: MessagingComponents,
        machines: Machines,
        draining: Draining,
        view: ClusterRows,
        nodes: NodesApi,
        scrub: Scrub,
        surplus: SurplusReplicas,
        shutdown: Callable[[], None],
        traffic: TrafficApi,
    ) -> None:
        super().__init__(cluster, messaging)
        self._machines = machines
        self._draining = draining
        self.view = view
        self._recorded_calls = RecordedCalls(self._metadata, self._calls, self._broker.activity)
        self._authentication = AuthenticationApi(cluster, messaging)
        self.watch = view.watch
        self._nodes = nodes
        self._scrub = scrub
        self._surplus = surplus
        self._shutdown = shutdown
        self._traffic = traffic
        self._transferring: set[int] = set()

    async def call(self, method: str, params: Params) -> object:
        """Execute the call of a control client, after checking the user on whose behalf it was made."""
        if (login := params.get("required_login")) is not None:
            required = validate(login, api.RequiredLogin, "required_login")
            current_lane.set(Lane(self._scheduler, (NodeApi, required.user)))
            await Pacer().pace()  # The costs of concurrent calls must not add up in one iteration.
            await self._authentication.check_login(required)
        return await self._recorded_calls.call(method, params)

    async def run(self) -> None:
        """Refresh the node and queue statistics and run the periodic maintenance checks until canceled."""
        current_lane.set(Lane(self._scheduler, NodeApi))
        async with asyncio.TaskGroup() as tasks:
            tasks.create_task(_run_periodically(self.view.run, RESTART_DELAY_S))
            tasks.create_task(_run_periodically(self._traffic.sample, RESTART_DELAY_S))
            tasks.create_task(_run_periodically(self._nodes.check, 0.5))
            tasks.create_task(_run_periodically(self._scrub.check, 0.5))
            tasks.create_task(_run_periodically(self._surplus.check, 2.0))
            for work, interval_s in self._scheduler.periodic_work:
                tasks.create_task(_run_periodically(work, interval_s))
            if self._listener_config.tls is not None:
                tasks.create_task(_run_periodically(self._listener_config.tls.reload, RELOAD_INTERVAL_S))

    # -- methods --------------------------------------------------------------------------------------

    async def do_ping(self, command: api.Ping) -> api.Pong:
        return api.Pong(node=self._local.me.name, version=__version__, build=BUILD)

    async def do_cluster_info(self, command: api.GetClusterInfo) -> api.ClusterInfo:
        live_nodes = self._directory.live_nodes()
        return api.ClusterInfo(
            id=self._state.cluster,
            name=self._state.cluster_name(self._local.cluster_name),
            nodes={node.name: node.id in live_nodes for node in self._state.nodes.values()},
        )

    async def do_snapshot(self, command: api.GetSnapshot) -> api.Snapshot:
        self.view.refresh()
        return (
            self.view.snapshot()
            if command.queues
            else extend_row(self.view.status(), api.Snapshot, queues=[])
        )

    async def do_queue(self, command: api.GetQueue) -> Queue:
        info = queue_of(self._state, command)
        # A diagnosis reads many queues at once, and must not refresh all the others each time.
        self.view.refresh_queues([info.group])
        return self.view.row_of_queue(info)

    async def do_queue_at_leader(self, command: api.GetQueueAtLeader, queue: LeaderQueue) -> Queue:
        self.view.refresh_queues([queue.info.group])
        return self.view.row_of_queue(queue.info)

    async def do_count_queues(self, command: api.CountQueues) -> list[Queue]:
        by_group = self._state.by_group
        groups = [group for group in command.groups if group in by_group]
        self.view.refresh_queues(groups)
        rows = (self.view.row_of_queue(by_group[group]) for group in groups)
        return [row for row in rows if row.leader == self._local.me.name]

    async def do_sync_queues(self, command: api.SyncQueues) -> api.Synced:
        return api.Synced(sequence=await self.view.sync_queues())

    async def do_digest(self, command: api.GetDigest) -> api.Table:
        info = queue_of(self._state, command)
        replica = self._queues.replicas.get(info.group)
        if replica is None:
            raise not_found(f"{self._local.me.name} has no replica of {info.name!r}")
        return digest(replica)

    async def do_shutdown(self, command: api.Shutdown) -> None:
        self._shutdown()

    async def do_transfer_leadership(
        self, command: api.TransferLeadership, queue: LeaderQueue
    ) -> api.Transferred:
        info = queue.info
        if info.group in self._transferring:
            raise conflict(f"the leadership of queue {info.name!r} is already being transferred")
        self._transferring.add(info.group)
        try:
            return await self._transfer(command, queue)
        finally:
            self._transferring.remove(info.group)
            if queue.replica.leader is queue.leader:
                queue.leader.publishes.release()
                self._queues.leaders.schedule(queue.replica)

    async def _transfer(self, command: api.TransferLeadership, queue: LeaderQueue) -> api.Transferred:
        info = queue.info
        target = command.target
        if not info.replicas:
            raise conflict(f"queue {info.name!r} is transient and has no replicas")
        if command.if_empty:
            await self._empty_for_transfer(queue)
        status = self._replication.multi.status(info.group)
        voters = [f for f in status.followers if f.node in status.membership.voters]
        if target is None:
            preferred = self._draining.choose_successor(status)
            best = next((f for f in voters if f.node == preferred), None)
        else:
            best = next((f for f in voters if self._directory.node_name(f.node) == target), None)
            if target == self._local.me.name:
                raise conflict(coded_text(TextCode.ALREADY_LEADER, node=target, name=repr(info.name)))
        if best is None or not best.reachable:
            code = TextCode.NO_TRANSFER_TARGET if target is None else TextCode.TRANSFER_TARGET_UNREACHABLE
            raise conflict(coded_text(code, name=repr(info.name), node=target or ""))
        if best.node in self._state.draining:
            raise conflict(coded_text(TextCode.TRANSFER_TARGET_DRAINED, node=target))
        if not self._directory.can_serve(best.node):
            raise conflict(coded_text(TextCode.TRANSFER_TARGET_NOT_READY, node=target))
        if best.node in self._queues.fences.fenced_nodes(info.group):
            raise conflict(
                f"the replica on {target} is fenced (it stopped applying entries) after an error; see the "
                "log of that node"
            )
        if command.if_caught_up and best.lag > MAX_CAUGHT_UP_LAG:
            raise conflict(coded_text(TextCode.TRANSFER_TARGET_LAGGING, node=target, lag=best.lag))
        elected: asyncio.Future[tuple[int, int]] = asyncio.get_running_loop().create_future()

        def on_hello(node: int, term: int) -> None:
            # A leader announcement from this node means that the transfer was aborted.
            if node != self._local.me.id and not elected.done():
                elected.set_result((node, term))

        self._queues.on_hello[info.group] = on_hello
        started_at = self._scheduler.now()
        try:
            self._queues.leaders.transfer(info.group, best.node)
            # The balancer must know of an operator's choice before it sees the result.
            if not command.if_caught_up:
                self._nodes.balancer.pin(info.group, best.node)
            self._scheduler.wake()
            async with asyncio.timeout(TRANSFER_TIMEOUT_S):
                leader, term = await elected
        except ChangeRefused as refused:
            raise conflict(str(refused)) from refused
        except TimeoutError:
            is_still_leader = self._replication.multi.is_leader(info.group)
            raise ControlError(
                protocol.CONFLICT if is_still_leader else protocol.TIMEOUT,
                coded_text(
                    TextCode.TRANSFER_TIMED_OUT,
                    node=self._directory.node_name(best.node),
                    seconds=f"{TRANSFER_TIMEOUT_S:g}",
                ),
            ) from None
        finally:
            self._queues.on_hello.pop(info.group, None)
        unavailable_ms = round((self._scheduler.now() - started_at) * 1000, 1)
        send_notice(self._peers, [leader], Notice(transfer=(info.group, unavailable_ms)))
        self._peers.flush()
        return api.Transferred(
            source=self._local.me.name,
            target=self._directory.node_name(leader),
            unavailable_ms=unavailable_ms,
            term=term,
        )

    async def _empty_for_transfer(self, queue: LeaderQueue) -> None:
        """Withhold publishes until the consumers have emptied the queue. Raise ``conflict`` if they do not."""
        info, replica, leader = queue
        publishes = leader.publishes
        end = replica.state.next_position
        settings = leader.limits.settings
        # The withheld publishes reach the next leader in one burst, however well the consumers keep up.
        has_short_ttl = settings.ttl is not None and settings.ttl < MIN_PAUSABLE_TTL_MS
        if settings.is_bounded or has_short_ttl or replica.state.flags & EXPIRATION:
            raise conflict(
                f"queue {info.name!r} has a length limit or expiring messages, so a pause could discard some"
            )

        async def wait_until(condition: Callable[[], bool]) -> None:
            deadline = self._scheduler.now() + EMPTYING_TIMEOUT_S
            while replica.leader is leader and self._scheduler.now() < deadline:
                if condition():
                    return
                self._queues.leaders.schedule(replica)
                await asyncio.sleep(EMPTYING_POLL_INTERVAL_S)
            raise conflict(
                f"queue {info.name!r} did not become empty, so a transfer could affect its clients"
            )

        # Publishers are paused only if the consumers have just shown that the pause will be short.
        await wait_until(lambda: leader.dispatcher.skipped.floor >= end)
        publishes.withheld = []
        leader.recorder.is_urgent = True
        try:
            await wait_until(
                lambda: (
                    publishes.withheld is not None
                    and leader.is_empty
                    and not leader.recorder.has_unproposed_events
                )
            )
        finally:
            leader.recorder.is_urgent = False

    # -- messages from peers --------------------------------------------------------------------------

    def on_json(self, node: int, data: bytes) -> None:
        """Dispatch a peer's JSON message: an RPC, a membership notice or a statistics report."""
        with self.view.budget.work():
            line, _, binary_data = data.partition(b"\n")
            message = protocol.parse_json(line)
            if message.pop("bytes", None) is not None:
                protocol.attach_data(message, binary_data)
            if self._calls.receive(node, message):
                return
            try:
                notice = msgspec.convert(message, Notice, str_keys=True)
            except ValueError as error:
                if "statistics" not in message:
                    raise
                self.view.on_invalid_statistics(node, error)
                return
            if notice.members:
                self._machines.on_members(notice.members)
            elif notice.is_removed:
                self._machines.on_removed()
            elif notice.preferences or notice.held or notice.pinned:
                self._nodes.balancer.on_notice(notice)
            else:
                self.view.on_notice(node, notice)


async def _run_periodically(check: Callable[[], Awaitable[None]], interval_s: float) -> None:
    """Run ``check`` repeatedly and log its errors: background work must not stop the node."""
    while True:
        try:
            await check()
        except Exception:
            _log.exception("background task %s failed and will be retried", check.__qualname__)
        await sleep_aligned(interval_s)
