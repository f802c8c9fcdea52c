"""Gradually moves queue leaders to the nodes of their publishers, and keeps them balanced.

Each leader's node samples the traffic, and announces the preferred nodes of its busy queues to all nodes.

See docs/design/replication.md#leader-placement.
"""

from __future__ import annotations

import asyncio
import logging
from collections import defaultdict, deque
from collections.abc import Collection
from math import inf
from typing import TYPE_CHECKING

from brokers.embedded.engine.control import api
from brokers.embedded.engine.control.protocol import ControlError
from brokers.embedded.engine.core.metadata.placement import (
    LeaderTransfer,
    SlowDiskDetector,
    find_preferred_nodes,
    is_balanced,
    leaders_by_node,
    plan_placement,
)
from brokers.embedded.engine.core.metadata.topology import DELAY_QUEUE
from brokers.embedded.engine.core.raft.records import METADATA_GROUP
from brokers.embedded.engine.node.cluster.notices import Notice, send_notice
from brokers.system.environment import env

if TYPE_CHECKING:
    from brokers.embedded.engine.node.layers import ClusterComponents
    from brokers.embedded.engine.node.queues.manager import Queues

MOVES_PER_ROUND = 24
MAX_CONCURRENT_MOVES = 8
ROUND_INTERVAL_S = 1.0
RETRY_AFTER_S = 60.0
"""Delay before a failed leadership transfer of a queue is retried."""
MAX_REFUSAL_DELAY_S = 86_400.0
"""The delay doubles up to this value for a queue that does not become empty, because each attempt can pause it."""
PREFERENCES_FORMAT = 17
PINS_FORMAT = 18
PIN_TTL_S = 30.0
"""A pin ends this long after its node has stopped leading the queue, and therefore renewing the pin."""
WINDOW_S = 1.5
WINDOW_COUNT = 4
"""The length of a traffic sample, and the number of consecutive samples that a preference needs."""
PREFERENCE_TTL_S = 600.0
"""The time for which an idle queue keeps its preference, so that bursts do not move its leader back and forth."""
HOLD_S = 600.0
"""The time after a transfer in which a leader does not follow its traffic, unless a node leaves or returns."""
REPLAN_DELAY_PER_QUEUE_S = 0.001
"""An empty plan delays the next one by this time for each queue, which bounds the share of time for planning."""

_log = logging.getLogger(__name__)


class Balancer:
    """Plans leadership transfers. Every node can plan, but only the metadata leader executes automatically."""

    def __init__(self, cluster: ClusterComponents, queues: Queues, disks: SlowDiskDetector) -> None:
        self._metadata = cluster.metadata
        self._scheduler = cluster.scheduler
        self._directory = cluster.directory
        self._replication = cluster.replication
        self._calls = cluster.calls
        self._peers = cluster.peers
        self._me = cluster.local.me.id
        self._queues = queues
        self._disks = disks
        self._balance_after_s = env.MQ_BALANCE_AFTER
        self._serving_since: dict[int, float] = {}
        self._retry_at: dict[int, float] = {}
        self._slow_nodes: set[int] = set()
        """Nodes whose disks are much slower than those of the other nodes."""
        self._next_round_at = self._next_sample_at = 0.0
        self._windows: deque[dict[int, dict[int, int]]] = deque([{}] * WINDOW_COUNT, WINDOW_COUNT)
        self._preferences: dict[int, tuple[list[int], float]] = {}
        """The preferred nodes of each recently busy queue, and the time at which they expire."""
        self._held_until: dict[int, float] = {}
        self._pinned_until: dict[tuple[int, int], float] = {}
        """When each operator's choice of a leader expires, by Raft group and node."""
        self._refusals: dict[int, tuple[float, float]] = {}
        """The time of the last attempt and the delay after it, for each queue that did not become empty."""
        self._eligible: set[int] = set()
        self._is_repairing = True
        """True from the time at which a node leaves or returns until the leaders are balanced."""
        self._balanced_at: object = None
        """The inputs of the latest plan, if it was empty. A plan costs time for each queue."""

    @property
    def eligible_nodes(self) -> set[int]:
        """The nodes that may receive leaders."""
        return self._directory.eligible_nodes() - self._slow_nodes

    def plan(self) -> list[LeaderTransfer]:
        """Return the transfers that would balance the leaders, except those that recently failed."""
        return self._plan(self._leaders(), excluded=self._retry_at, held=self._preferences)

    def _plan(
        self, leaders: dict[int, int], *, excluded: Collection[int], held: Collection[int]
    ) -> list[LeaderTransfer]:
        preferences = {group: nodes for group, (nodes, _) in self._preferences.items()}
        return plan_placement(leaders, self._replicas(), self.eligible_nodes, preferences, excluded, held)

    def pin(self, group: int, node: int) -> None:
        """Exclude a queue from automatic balancing for as long as ``node`` leads it and is eligible."""
        self._announce(
            Notice(pinned=[(group, node)]) if self._peers.format >= PINS_FORMAT else Notice(held=group)
        )

    def _announce(self, notice: Notice) -> None:
        if self._peers.format >= PREFERENCES_FORMAT:
            send_notice(self._peers, self._peers.connections, notice)
            self.on_notice(notice)

    def on_notice(self, notice: Notice) -> None:
        now = self._scheduler.now()
        self._pinned_until |= dict.fromkeys(notice.pinned, now + PIN_TTL_S)
        if notice.held:
            self._held_until[notice.held] = now + HOLD_S
        for group, nodes in notice.preferences.items():
            if group not in self._preferences or self._preferences[group][0] != nodes:
                self._balanced_at = None
            self._preferences[group] = nodes, now + PREFERENCE_TTL_S

    def _sample_traffic(self) -> None:
        window: dict[int, dict[int, int]] = defaultdict(dict)
        for (group, node), count in self._queues.traffic.items():
            window[group][node] = count
        self._queues.traffic.clear()
        self._windows.append(window)
        preferences = {
            group: sorted(nodes)
            for group in window
            if (nodes := find_preferred_nodes(sample.get(group, {}) for sample in self._windows))
        }
        if preferences:
            self._announce(Notice(preferences=preferences))

    def _expire(self, now: float) -> None:
        by_group = self._metadata.state.by_group
        self._preferences = {
            group: item for group, item in self._preferences.items() if item[1] > now and group in by_group
        }
        self._held_until = {group: deadline for group, deadline in self._held_until.items() if deadline > now}
        self._pinned_until = {pin: deadline for pin, deadline in self._pinned_until.items() if deadline > now}
        self._refusals = {group: item for group, item in self._refusals.items() if group in by_group}
        self._retry_at = {group: deadline for group, deadline in self._retry_at.items() if deadline > now}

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
        missing = sorted(state.nodes.keys() - self._directory.serving_nodes() - state.draining)
        now = self._scheduler.now()
        recently_returned = [
            node
            for node in self.eligible_nodes
            if now - self._serving_since.get(node, now) < self._balance_after_s
        ]
        if recently_returned:
            name = self._directory.node_name(min(recently_returned))
            return f"{name} has been back for less than {self._balance_after_s} s"
        if missing:
            condition = "not ready" if missing[0] in self._directory.live_nodes() else "down"
            return f"{self._directory.node_name(missing[0])} is {condition}"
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
        if (eligible := self.eligible_nodes) != self._eligible:
            # The start of a new cluster is no fault. Its restart is one, and raises the term.
            is_first_start = not self._eligible and self._replication.multi.status(METADATA_GROUP).term <= 1
            self._eligible = eligible
            self._is_repairing = not is_first_start
            self._held_until.clear()
        if now >= self._next_sample_at:
            self._next_sample_at = now + WINDOW_S
            # The renewal also informs the nodes that have restarted.
            if pins := [
                (group, node)
                for group, node in self._pinned_until
                if node == self._me == self._queues.leader_of(group)
            ]:
                self._announce(Notice(pinned=pins))
            self._expire(now)
            self._sample_traffic()
            # Every node tracks this, because any of them can become the metadata leader.
            if self._is_repairing and not self.paused_reason:
                self._is_repairing = not is_balanced(self._leaders(), eligible)
        serving = self._directory.serving_nodes()
        self._serving_since = {node: self._serving_since.get(node, now) for node in serving}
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
            await self._run_round()

    async def _run_round(self) -> None:
        eligible = self.eligible_nodes
        now = self._scheduler.now()
        refused = {group for group, (at, delay_s) in self._refusals.items() if now < at + delay_s}
        versions = self._metadata.generation, self._queues.hello_count
        inputs = (
            versions,
            eligible,
            refused,
            len(self._retry_at),
            len(self._held_until),
            len(self._pinned_until),
        )
        if inputs == self._balanced_at:
            return
        leaders = self._leaders()
        if is_balanced(leaders, eligible):
            self._is_repairing = False
        excluded = {*self._retry_at, *(() if self._is_repairing else refused)}
        excluded.update(group for group, _ in self._pinned_until if leaders.get(group) in eligible)
        moves = self._plan(leaders, excluded=excluded, held={*self._held_until, *refused})
        following = [
            move
            for move in moves
            if move.target in self._preferences.get(move.group, ([], 0))[0] and move.group not in refused
        ]
        if not moves:
            self._balanced_at = inputs
            # The replicas may not allow a balance. The repair continues only if more queues will become movable.
            has_ending_pins = any(leaders.get(group) != node for group, node in self._pinned_until)
            self._is_repairing &= bool(self._retry_at) or has_ending_pins
            self._next_round_at += REPLAN_DELAY_PER_QUEUE_S * len(self._metadata.state.by_group)
            return
        # Only a skew that a fault has caused justifies redeliveries, and only of queues that do not become empty.
        if_empty = self._peers.format >= PREFERENCES_FORMAT and (bool(following) or not self._is_repairing)
        if completed := await self._execute((following or moves)[:MOVES_PER_ROUND], if_empty=if_empty):
            _log.info(
                "moved %d queue leaders to their publishers, or to rebalance the cluster", len(completed)
            )

    async def move(self, max_moves: int, deadline: float) -> list[LeaderTransfer]:
        """Execute up to ``max_moves`` planned transfers before ``deadline`` (loop time). Return those done."""
        return await self._execute(self.plan()[:max_moves], deadline)

    async def _execute(
        self, moves: list[LeaderTransfer], deadline: float = inf, *, if_empty: bool = False
    ) -> list[LeaderTransfer]:
        pending = iter(moves)
        completed = []

        async def work() -> None:
            for move in pending:
                if self._scheduler.now() > deadline:
                    return
                if await self._transfer(move, if_empty):
                    completed.append(move)

        await asyncio.gather(*(work() for _ in range(MAX_CONCURRENT_MOVES)))
        return completed

    async def _transfer(self, move: LeaderTransfer, if_empty: bool) -> bool:
        info = self._metadata.state.by_group.get(move.group)
        if info is None or self._queues.leader_of(move.group) != move.source:  # The plan is outdated.
            return False
        command = api.TransferLeadership(
            self._directory.node_name(move.target),
            if_caught_up=True,
            if_empty=if_empty,
            vhost=info.vhost,
            name=info.name,
        )
        try:
            await self._calls.call_node(self._me, command)
        except ControlError as error:
            _log.info("could not transfer the leadership of queue %r: %s", info.name, error.text)
            if if_empty:
                _, delay_s = self._refusals.get(move.group, (0.0, RETRY_AFTER_S / 2))
                self._refusals[move.group] = self._scheduler.now(), min(2 * delay_s, MAX_REFUSAL_DELAY_S)
            else:
                self._retry_at[move.group] = self._scheduler.now() + RETRY_AFTER_S
            return False
        self._refusals.pop(move.group, None)
        if move.group in self._preferences:
            self._announce(Notice(held=move.group))
        return True
