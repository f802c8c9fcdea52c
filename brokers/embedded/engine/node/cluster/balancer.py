"""Gradually rebalances queue leaders across the nodes, after a node has returned or on request."""

from __future__ import annotations

import logging
from typing import TYPE_CHECKING

from brokers.embedded.engine.control import api
from brokers.embedded.engine.control.protocol import ControlError
from brokers.embedded.engine.core.metadata.placement import (
    LeaderTransfer,
    SlowDiskDetector,
    leaders_by_node,
    plan_rebalance,
)
from brokers.embedded.engine.core.metadata.topology import DELAY_QUEUE
from brokers.embedded.engine.core.raft.records import METADATA_GROUP
from brokers.environment import env

if TYPE_CHECKING:
    from brokers.embedded.engine.node.layers import ClusterComponents
    from brokers.embedded.engine.node.queues.manager import Queues

MOVES_PER_ROUND = 10
"""Maximum number of leadership transfers per round. They run sequentially."""
ROUND_INTERVAL_S = 1.0
RETRY_AFTER_S = 60.0
"""Delay before a failed leadership transfer of a queue is retried."""

_log = logging.getLogger(__name__)


class Balancer:
    """Plans leadership transfers. Every node can plan, but only the metadata leader executes automatically."""

    def __init__(self, cluster: ClusterComponents, queues: Queues, disks: SlowDiskDetector) -> None:
        self._metadata = cluster.metadata
        self._scheduler = cluster.scheduler
        self._directory = cluster.directory
        self._replication = cluster.replication
        self._calls = cluster.calls
        self._me = cluster.local.me.id
        self._queues = queues
        self._disks = disks
        self._balance_after_s = env.MQ_BALANCE_AFTER
        self._reachable_since: dict[int, float] = {}
        self._retry_at: dict[int, float] = {}
        self._slow_nodes: set[int] = set()
        """Nodes whose disks are much slower than those of the other nodes."""
        self._next_round_at = 0.0

    @property
    def eligible_nodes(self) -> set[int]:
        """The nodes that may receive leaders."""
        state = self._metadata.state
        return (
            {node for node in self._directory.live_nodes() if node in state.nodes}
            - state.draining
            - self._slow_nodes
        )

    def plan(self) -> list[LeaderTransfer]:
        """Return the transfers that would balance the leaders, except those that recently failed."""
        now = self._scheduler.now()
        self._retry_at = {group: deadline for group, deadline in self._retry_at.items() if deadline > now}
        return plan_rebalance(self._leaders(), self._replicas(), self.eligible_nodes, self._retry_at)

    def leaders(self) -> dict[int, int]:
        """Return the number of queues that each reachable node leads."""
        return leaders_by_node(self._leaders(), self._directory.live_nodes())

    def _leaders(self) -> dict[int, int]:
        live = set(self._directory.live_nodes())
        return {
            info.group: leader
            for info in self._metadata.state.queues()
            if info.replicas
            and info.type != DELAY_QUEUE
            and (leader := self._queues.leader_of(info.group)) in live
        }

    def _replicas(self) -> dict[int, tuple[int, ...]]:
        """Return the nodes that can lead each queue."""
        replicas = {info.group: info.replicas for info in self._metadata.state.queues()}
        fences = self._queues.fences
        for group in fences.groups & replicas.keys():
            fenced = fences.fenced_nodes(group)
            replicas[group] = tuple(node for node in replicas[group] if node not in fenced)
        return replicas

    @property
    def paused_reason(self) -> str:
        """The reason why automatic balancing is paused, or an empty string."""
        state = self._metadata.state
        if not state.automatic_balance:
            return "automatic balancing is disabled"
        missing = sorted(set(state.nodes) - set(self._directory.live_nodes()))
        now = self._scheduler.now()
        recently_returned = [
            node
            for node in self.eligible_nodes
            if now - self._reachable_since.get(node, now) < self._balance_after_s
        ]
        if recently_returned:
            name = self._directory.node_name(min(recently_returned))
            return f"{name} has been back for less than {self._balance_after_s} s"
        if missing and not state.draining.issuperset(missing):
            return f"{self._directory.node_name(missing[0])} is down"
        busy = self._disks.busy_nodes(self.eligible_nodes)
        if busy:
            return (
                f"the disk of {self._directory.node_name(min(busy))} is busy, so a transfer would delay "
                "clients"
            )
        return ""

    async def check(self) -> None:
        """Transfer a few queue leaderships if automatic rebalancing is due. Called about twice a second."""
        now = self._scheduler.now()
        live = self._directory.live_nodes()
        self._reachable_since = {node: self._reachable_since.get(node, now) for node in live}
        if now < self._next_round_at or not self._replication.multi.is_leader(METADATA_GROUP):
            return
        self._next_round_at = now + ROUND_INTERVAL_S
        slow = self._disks.slow_nodes(live, now)
        for node in slow - self._slow_nodes:
            _log.warning(
                "%s is temporarily excluded from leadership: its disk is slower than the others",
                self._directory.node_name(node),
            )
        self._slow_nodes = slow
        if not self.paused_reason:
            completed = await self.move(MOVES_PER_ROUND)
            if completed:
                _log.info("moved %d queue leaders to rebalance the cluster", len(completed))

    async def move(self, max_moves: int, deadline: float | None = None) -> list[LeaderTransfer]:
        """Execute up to ``max_moves`` planned transfers before ``deadline`` (loop time). Return those done."""
        completed = []
        state = self._metadata.state
        for move in self.plan()[:max_moves]:
            info = state.by_group.get(move.group)
            if info is None or (deadline is not None and self._scheduler.now() > deadline):
                continue
            target = self._directory.node_name(move.target)
            command = api.TransferLeadership(target, if_caught_up=True, vhost=info.vhost, name=info.name)
            try:
                await self._calls.call_node(self._me, command)
            except ControlError as error:
                _log.info("could not transfer the leadership of queue %r: %s", info.name, error.text)
                self._retry_at[move.group] = self._scheduler.now() + RETRY_AFTER_S
            else:
                completed.append(move)
        return completed
