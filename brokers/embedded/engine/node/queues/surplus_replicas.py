"""Drops the replicas of queues that were deleted or moved to other nodes.

The metadata identifies them, so no extra state is needed. A moved replica stays a member until its group has
committed its removal. It is not notified of that, so its node asks the queue's leader.
"""

from __future__ import annotations

import logging
from typing import TYPE_CHECKING

from brokers.embedded.engine.control import api
from brokers.embedded.engine.control.protocol import ControlError
from brokers.embedded.engine.core.raft.records import METADATA_GROUP
from brokers.embedded.engine.node.cluster.rpc import Api

if TYPE_CHECKING:
    from brokers.embedded.engine.node.layers import ClusterComponents
    from brokers.embedded.engine.node.queues.manager import Queues
    from brokers.embedded.engine.node.queues.replica_store import ReplicaStore

MAX_GROUPS_PER_CALL = 1000

_log = logging.getLogger(__name__)


class SurplusReplicas(Api):
    """Drops this node's replicas of deleted or moved queues, and confirms such removals to other nodes."""

    def __init__(self, cluster: ClusterComponents, queues: Queues, replica_store: ReplicaStore) -> None:
        super().__init__(cluster.metadata)
        self._local = cluster.local
        self._directory = cluster.directory
        self._peers = cluster.peers
        self._replication = cluster.replication
        self._calls = cluster.calls
        self._queues = queues
        self._replica_store = replica_store
        self._clean_version: tuple[int, int] | None = None
        """The metadata's index and the number of replicas when a check last found nothing."""

    async def check(self) -> None:
        """Drop the replicas of deleted queues, and moved replicas whose removal the leader confirms."""
        by_leader: dict[int, list[int]] = {}
        me = self._local.me.id
        by_group = self._state.by_group
        version = self._replication.last_applied(METADATA_GROUP), len(self._queues.replicas)
        if version == self._clean_version:
            return
        # There may be thousands, and almost none of them is surplus.
        local_groups = self._replication.multi.groups
        groups = [g for g in local_groups if (info := by_group.get(g)) is None or me not in info.replicas]
        self._clean_version = version if groups == [METADATA_GROUP] else None
        for group in groups:
            if self._is_deleted(group):
                self._drop(group)
            elif self._was_moved(group):
                leader = self._queues.leader_of(group)
                by_leader.setdefault(leader, []).append(group)
        for leader, groups in by_leader.items():
            if leader in self._peers.connections:
                for group in await self._confirm_removed(leader, groups[:MAX_GROUPS_PER_CALL]):
                    if self._was_moved(group):
                        self._drop(group)

    async def _confirm_removed(self, leader: int, groups: list[int]) -> list[int]:
        try:
            return await self._calls.call_node(leader, api.ConfirmRemoval(self._local.me.id, groups))
        except ControlError as error:  # The leader is busy or unreachable.
            _log.debug(
                "node %d did not confirm which replicas have moved off this node and can be dropped; "
                "keeping them for now: %s",
                leader,
                error,
            )
            return []

    async def do_confirm_removal(self, command: api.ConfirmRemoval) -> list[int]:
        node = command.node
        multi = self._replication.multi
        return [
            group
            for group in command.groups[:MAX_GROUPS_PER_CALL]
            if multi.is_leader(group) and multi.status(group).has_removed(node)
        ]

    def _is_deleted(self, group: int) -> bool:
        """Return whether a queue was deleted.

        Group IDs are sequential, so an unknown ID below the next is deleted.
        """
        state = self._state
        return group != METADATA_GROUP and group < state.next_group and group not in state.by_group

    def _was_moved(self, group: int) -> bool:
        """Return whether this node's replica was removed from the queue's replica set and has no leader."""
        info = self._state.by_group.get(group)
        multi = self._replication.multi
        return (
            info is not None
            and self._local.me.id not in info.replicas
            and not self._queues.has_outdated_settings(group)
            and multi.has(group)
            and multi.leader_of(group) is None
        )

    def _drop(self, group: int) -> None:
        _log.info(
            "dropping the surplus replica of %s: this node is no longer a member of its Raft group",
            self._directory.queue_name(group),
        )
        self._replica_store.drop_replica(group)
