"""Control API methods for nodes: draining, removal, leader balancing, replica placement and resource usage."""

from __future__ import annotations

import asyncio
from collections.abc import Iterable
from typing import TYPE_CHECKING

from brokers.embedded.engine.config import ClusterConfig, ConfigError
from brokers.embedded.engine.control import api, rows
from brokers.embedded.engine.control.protocol import conflict, not_found, too_busy, unavailable
from brokers.embedded.engine.core.metadata import commands
from brokers.embedded.engine.core.metadata.placement import LeaderTransfer, improve_spread
from brokers.embedded.engine.core.metadata.topology import DELAY_QUEUE, NodeInfo, QueueInfo
from brokers.embedded.engine.core.raft.records import METADATA_GROUP
from brokers.embedded.engine.management.base import ManagementApi
from brokers.embedded.engine.management.cluster_view import ClusterRows
from brokers.embedded.engine.node.cluster.balancer import Balancer
from brokers.embedded.engine.node.cluster.draining import Draining
from brokers.embedded.engine.node.cluster.rpc import queue_of
from brokers.embedded.engine.node.cluster.survivors import has_majority, most_complete, survivors_by_group
from brokers.embedded.engine.node.layers import ClusterComponents, MessagingComponents

if TYPE_CHECKING:
    from brokers.embedded.engine.node.cluster.machines import Machines

MAX_MOVES = 1000
"""Maximum number of leadership transfers in one response."""
MOVE_POLL_INTERVAL_S = 0.25
CALL_TIME_LIMIT_S = 4.0
"""After this time, a call returns with the progress made so far."""


class NodesApi(ManagementApi):
    """Node management methods."""

    def __init__(
        self,
        cluster: ClusterComponents,
        messaging: MessagingComponents,
        machines: Machines,
        draining: Draining,
        balancer: Balancer,
        view: ClusterRows,
    ) -> None:
        super().__init__(cluster, messaging)
        self._machines = machines
        self._draining = draining
        self._view = view
        self.balancer = balancer

    async def check(self) -> None:
        """Continue draining, balancing and machine replacements. Called twice a second."""
        self._draining.check()
        await self.balancer.check()
        self._machines.resume_pending()

    def _find_node(self, name: str) -> NodeInfo:
        nodes = self._state.nodes.values()
        match = next((node for node in nodes if node.name == name), None)
        if match is None:
            available = ", ".join(sorted(node.name for node in nodes))
            raise not_found(f"unknown node {name!r}; available nodes: {available}")
        return match

    async def do_node_usage(self, command: api.GetNodeUsage) -> rows.NodeUsage:
        node = self._find_node(command.node)
        if node.id == self._local.me.id:
            return self._view.usage.report()
        if node.id not in self._peers.connections:
            raise unavailable(f"{node.name} is unreachable")
        return await self._calls.call_node(node.id, command)

    # -- maintenance ----------------------------------------------------------------------------------

    async def do_drain(self, command: api.Drain) -> rows.DrainStatus:
        node = self._find_node(command.node)
        clients = command.close_clients
        others = self._directory.eligible_nodes() - {node.id}
        if not others:
            raise conflict(
                f"no reachable node can take over from {node.name}: all other nodes are drained, down or not ready"
            )
        await self._committer.commit(commands.SetDrain(node.id, "clients" if clients else "leaders"))
        return self._progress(node)

    async def do_undrain(self, command: api.Undrain) -> rows.DrainStatus:
        node = self._find_node(command.node)
        await self._committer.commit(commands.SetDrain(node.id, ""))
        return self._progress(node)

    async def do_drain_status(self, command: api.GetDrainStatus) -> rows.DrainStatus:
        return self._progress(self._find_node(command.node))

    async def do_prepare_stop(self, command: api.PrepareStop) -> api.PendingTransfers:
        return api.PendingTransfers(pending=self._draining.prepare_stop(transfer=command.transfer))

    async def do_refuse_clients(self, command: api.RefuseClients) -> None:
        self._draining.refuse_clients(command.seconds)

    def _progress(self, node: NodeInfo) -> rows.DrainStatus:
        return self._draining.progress(node.id, self._view.connections_of(node.id))

    # -- membership -----------------------------------------------------------------------------------

    async def do_reload_members(self, command: api.ReloadMembers) -> None:
        try:
            self._local.config = ClusterConfig.load(self._local.config.home)
        except ConfigError as error:
            raise conflict(str(error)) from error
        self._peers.set_members(other for other in self._local.config.nodes if other.id != self._local.me.id)

    async def do_remove_node(self, command: api.RemoveNode) -> None:
        leaving = self._find_node(command.node)
        if leaving.id == self._local.me.id:
            raise conflict(f"{leaving.name} cannot remove itself; send the request to another node")
        others = set(self._state.nodes) - {leaving.id}
        if not self._directory.has_live_majority(others):
            raise conflict(
                f"without {leaving.name}, no majority would be reachable; start the other nodes first"
            )
        await self._move_delayed_exchanges(leaving)
        await self._machines.check_queue_quorums(leaving.name, {leaving.id})
        await self._committer.commit(commands.RemoveNode(leaving.id))
        deadline = self._scheduler.now() + CALL_TIME_LIMIT_S
        while leaving.id in self._replication.multi.status(METADATA_GROUP).membership.members:
            if self._scheduler.now() > deadline:
                raise too_busy(f"{leaving.name} is being removed but is still a Raft member")
            await asyncio.sleep(0.05)

    async def _move_delayed_exchanges(self, leaving: NodeInfo) -> None:
        """Move the replicas of delayed exchanges off ``leaving``. Clients cannot, because listings omit them."""
        groups = [info.group for info in self._state.queues() if info.type == DELAY_QUEUE]
        for group in groups:
            state = self._state
            if (info := state.by_group.get(group)) is not None and leaving.id in info.replicas:
                remaining = [node for node in info.replicas if node != leaving.id]
                targets = sorted(self._directory.eligible_nodes() - {leaving.id})
                await self._set_replicas(
                    info, improve_spread(remaining, len(info.replicas), targets, state.domains)
                )
        deadline = self._scheduler.now() + CALL_TIME_LIMIT_S
        while groups and await self._is_voter_in_any(leaving.id, groups):
            if self._scheduler.now() > deadline:
                raise too_busy(f"the messages of delayed exchanges are still being moved off {leaving.name}")
            await asyncio.sleep(MOVE_POLL_INTERVAL_S)

    async def _is_voter_in_any(self, node: int, groups: Iterable[int]) -> bool:
        """Return whether ``node`` is still a voter in any of ``groups``. Groups without a majority are ignored."""
        answers, _ = await self._calls.call_all(api.ListSurvivors(topology=False))
        by_group = survivors_by_group(answers.values())
        return any(
            has_majority(replicas := by_group.get(group, [])) and node in most_complete(replicas).voters
            for group in groups
        )

    # -- balance --------------------------------------------------------------------------------------

    async def do_balance(self, command: api.GetBalance) -> rows.Balance:
        name = self._directory.node_name
        return rows.Balance(
            automatic=self._state.automatic_balance,
            leaders={name(node): count for node, count in self.balancer.leaders().items()},
            moves=self._move_rows(self.balancer.plan()[:MAX_MOVES]),
            waiting=self.balancer.paused_reason,
        )

    async def do_rebalance(self, command: api.Rebalance) -> api.Rebalanced:
        max_moves = min(command.max_moves, MAX_MOVES)
        completed = await self.balancer.move(max_moves, self._scheduler.now() + CALL_TIME_LIMIT_S)
        return api.Rebalanced(moves=self._move_rows(completed))

    def _move_rows(self, moves: list[LeaderTransfer]) -> tuple[rows.LeaderMove, ...]:
        by_group = self._state.by_group
        name = self._directory.node_name
        return tuple(
            rows.LeaderMove(info.vhost, info.name, name(move.source), name(move.target))
            for move in moves
            if (info := by_group.get(move.group)) is not None
        )

    async def do_set_automatic_balance(self, command: api.SetAutomaticBalance) -> None:
        await self._committer.commit(commands.SetAutomaticBalance(command.on))

    # -- replicas -------------------------------------------------------------------------------------

    async def do_add_replica(self, command: api.AddReplica) -> None:
        info = self._replicated_queue(command)
        node = self._find_node(command.node)
        if node.id in info.replicas:
            if command.idempotent:
                return
            raise conflict(f"queue {info.name!r} already has a replica on {node.name}")
        await self._set_replicas(info, (*info.replicas, node.id))

    async def do_remove_replica(self, command: api.RemoveReplica) -> None:
        info = self._replicated_queue(command)
        node = self._find_node(command.node)
        remaining = tuple(replica for replica in info.replicas if replica != node.id)
        if len(remaining) == len(info.replicas):
            if command.idempotent:
                return
            raise not_found(f"queue {info.name!r} has no replica on {node.name}")
        if not remaining:
            raise conflict(f"the replica on {node.name} is the only replica of queue {info.name!r}")
        if not self._directory.has_live_majority(remaining):
            raise conflict(
                f"without {node.name}, queue {info.name!r} would have no reachable majority; start its "
                "other replicas first"
            )
        await self._set_replicas(info, remaining)

    def _replicated_queue(self, command: api.AddReplica) -> QueueInfo:
        info = queue_of(self._state, command)
        if not info.replicas:
            raise conflict(f"queue {info.name!r} is transient and has no replicas")
        return info

    async def _set_replicas(self, info: QueueInfo, replicas: tuple[int, ...]) -> None:
        await self._committer.commit(commands.SetReplicas(info.vhost, info.name, info.group, replicas))
