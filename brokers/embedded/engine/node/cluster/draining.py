"""Drains a node for maintenance: transfers its leaderships and, optionally, disconnects its clients."""

from __future__ import annotations

import logging
import time
from collections.abc import Iterable
from typing import TYPE_CHECKING

from brokers.embedded.engine.control.rows import DrainStatus
from brokers.embedded.engine.core.raft.records import METADATA_GROUP
from brokers.embedded.engine.core.raft.types import ChangeRefused, Status

if TYPE_CHECKING:
    from brokers.embedded.engine.node.layers import ClusterComponents, MessagingComponents

MAX_CONCURRENT_TRANSFERS = 100
STOP_ANNOUNCEMENT_TTL_S = 15.0
"""An announced stop is forgotten after this time, because the node may not be stopped after all."""
MAX_UNREADY_LEADERSHIP_S = 1.0
"""A node gives up its leaderships once others have been able to serve for this long, while it has not."""

_log = logging.getLogger(__name__)


class Draining:
    """Transfers leaderships away from this node if it is drained or cannot serve, or if its replica has failed."""

    def __init__(self, cluster: ClusterComponents, messaging: MessagingComponents) -> None:
        self._metadata = cluster.metadata
        self._local = cluster.local
        self._scheduler = cluster.scheduler
        self._directory = cluster.directory
        self._replication = cluster.replication
        self._queues = messaging.queues
        self._broker = messaging.broker
        self._stop_requested_at = 0.0
        self._stop_expires_at = float("-inf")
        self._unready_since: float | None = None

    @property
    def is_requested(self) -> bool:
        return self._local.me.id in self._metadata.state.draining

    @property
    def stop_requested_at(self) -> float | None:
        """Unix time at which ``prepare_stop`` first announced a shutdown, or None if that has expired."""
        return self._stop_requested_at if self._scheduler.now() < self._stop_expires_at else None

    def prepare_stop(self, *, transfer: bool) -> int:
        """Announce that this node will stop. With ``transfer``, start transfers and return their count."""
        self._stop_requested_at = self.stop_requested_at or time.time()
        self._stop_expires_at = self._scheduler.now() + STOP_ANNOUNCEMENT_TTL_S
        if not transfer:
            return 0
        self._scheduler.wake()
        return self.transfer_leaderships((METADATA_GROUP, *self._queues.replicas))

    def refuse_clients(self, seconds: float) -> None:
        """Disconnect all applications, and refuse new ones for ``seconds``. Unlike a drain, a restart ends this."""
        self._broker.refuses_clients_until = self._scheduler.now() + seconds
        if seconds:
            self._broker.disconnect_applications(f"{self._local.me.name} is about to stop")

    def check(self) -> None:
        """Start leadership transfers and, when none remain, disconnect the clients. Called twice a second."""
        info = self._metadata.state.nodes.get(self._local.me.id)
        if self._check_unready():
            # Raft elects any node with a complete log, also one that is still applying it.
            if self.transfer_leaderships((METADATA_GROUP, *self._queues.replicas)):
                self._scheduler.wake()
            return
        if info is None or not info.drain:
            self.transfer_leaderships(self._queues.fences.local)
            return
        pending = self.transfer_leaderships((METADATA_GROUP, *self._queues.replicas))
        if info.drain == "clients" and not pending:
            closed = self._broker.disconnect(
                lambda connection: bool(connection.vhost),
                f"{info.name} is being drained for maintenance; connect to another node",
            )
            if closed:
                _log.info("closed %d client connections because %s is drained", closed, info.name)
        self._scheduler.wake()

    def _check_unready(self) -> bool:
        """Return whether only other nodes have been able to serve for ``MAX_UNREADY_LEADERSHIP_S``."""
        directory = self._directory
        now = self._scheduler.running_time()
        is_unready = not (directory.can_serve(self._local.me.id) or self._local.is_stopping)
        # A starting node may not have applied the list of members yet.
        if not (is_unready and any(map(directory.can_serve, directory.live_nodes()))):
            self._unready_since = None
        elif self._unready_since is None:
            self._unready_since = now
        return self._unready_since is not None and now - self._unready_since >= MAX_UNREADY_LEADERSHIP_S

    def progress(self, node: int, connections: int) -> DrainStatus:
        """Return the drain progress of ``node``, as far as this node knows it."""
        state = self._metadata.state
        live = set(self._directory.live_nodes())
        candidates = self._directory.eligible_nodes() - {node}
        led_groups = [
            group
            for group, info in state.by_group.items()
            if info.home is None and self._queues.leader_of(group) == node
        ]
        stuck = [group for group in led_groups if candidates.isdisjoint(state.by_group[group].replicas)]
        return DrainStatus(
            node=state.nodes[node].name,
            draining=node in state.draining,
            leaders=len(led_groups) if node in live else 0,
            stuck=len(stuck) if node in live else 0,
            home=len(state.transient_queues_on(node)),
            connections=connections,
        )

    def transfer_leaderships(
        self,
        groups: Iterable[int],
        max_transfers: int = MAX_CONCURRENT_TRANSFERS,
        *,
        allow_any_voter: bool = False,
    ) -> int:
        """Start leadership transfers for ``groups``, and return how many are in progress.

        Stop at ``max_transfers``. See ``choose_successor`` for ``allow_any_voter``.
        """
        multi = self._replication.multi
        in_progress = 0
        for group in groups:
            if not multi.is_leader(group):
                continue
            status = multi.status(group)
            if not status.transferring:
                target = self.choose_successor(status, allow_any_voter=allow_any_voter)
                if target is None:
                    continue
                try:
                    self._queues.leaders.transfer(group, target)
                except ChangeRefused as error:
                    _log.debug("group %d: leadership transfer postponed: %s", group, error)
            in_progress += 1
            if in_progress >= max_transfers:
                break
        return in_progress

    def choose_successor(self, status: Status, *, allow_any_voter: bool = False) -> int | None:
        """Return the most up-to-date voter that can serve and is neither drained nor fenced, or None.

        With ``allow_any_voter``, fall back to any that is not stopping: an election could choose it too.
        """
        excluded = {*self._metadata.state.draining, *self._queues.fences.fenced_nodes(status.group)}
        voters = [
            follower
            for follower in status.followers
            if follower.reachable
            and follower.node in status.membership.voters
            and follower.node not in self._directory.stopping_nodes
        ]
        eligible = [
            follower
            for follower in voters
            if follower.node not in excluded and self._directory.can_serve(follower.node)
        ]
        best = max(
            eligible or (voters if allow_any_voter else ()), key=lambda follower: follower.match, default=None
        )
        return None if best is None else best.node
