"""Reconciles Raft memberships: the metadata group with the cluster's nodes, and each queue with its replica set.

Changes are made one server at a time. A new member joins as a learner and is then promoted. Only then is an
outgoing member removed, after which it drops its replica (``surplus_replicas``).
"""

from __future__ import annotations

import logging
from itertools import islice
from typing import TYPE_CHECKING

from brokers.embedded.engine.cluster_format import NEWEST_FORMAT
from brokers.embedded.engine.control.rows import MAX_CAUGHT_UP_LAG
from brokers.embedded.engine.core.metadata import commands
from brokers.embedded.engine.core.metadata.topology import QueueInfo
from brokers.embedded.engine.core.raft.records import KIND_DATA, METADATA_GROUP, UnreadableRecord
from brokers.embedded.engine.core.raft.types import ChangeRefused, Membership, Status
from brokers.embedded.engine.node.cluster.metadata_service import MetadataService
from brokers.embedded.engine.node.scheduler import Phase

if TYPE_CHECKING:
    from brokers.embedded.engine.config import ClusterConfig
    from brokers.embedded.engine.node.layers import ClusterComponents
    from brokers.embedded.engine.node.queues.manager import Queues
    from brokers.embedded.engine.node.queues.replica_store import ReplicaStore

CHECK_BATCH_SIZE = 200
FORMAT_HOLD_S = 10.0
"""The format stays unchanged while a node is drained, and for this long afterward. The process that runs an upgrade
may be of the previous release, and must still return the last node to service and verify the result."""

_log = logging.getLogger(__name__)


def initial_metadata_membership(config: ClusterConfig, node_id: int) -> Membership:
    """Return the membership of the metadata group for a node that has none on disk.

    A node that joined after the cluster was founded starts as a learner until the leader adds it. So does a
    founder after other nodes have joined: it has lost its disk and would otherwise found a second cluster.
    """
    if node_id in config.founders and (not config.next_id or len(config.nodes) == 1):
        return Membership.of(list(config.founders))
    return Membership.of([], [node_id])


class Memberships:
    """Drives the membership changes of the groups that this node leads. A new leader rechecks its group."""

    def __init__(
        self,
        cluster: ClusterComponents,
        service: MetadataService,
        queues: Queues,
        replica_store: ReplicaStore,
    ) -> None:
        self._metadata = cluster.metadata
        self._local = cluster.local
        self._scheduler = cluster.scheduler
        self._peers = cluster.peers
        self._guard = cluster.guard
        self._directory = cluster.directory
        self._logged_reason = ""
        self._format_held_until = 0.0
        self._directory = cluster.directory
        self._replication = cluster.replication
        self._service = service
        self._queues = queues
        self._replica_store = replica_store
        self._pending_groups: dict[int, None] = {}
        """The groups whose membership may differ from the desired one."""
        self._excluded: dict[int, int] = {}
        """The node that is excluded from each group until its replica has been reset."""
        self._has_pending_command = False
        """True while a command of this node is pending. The desired state is rechecked afterward."""
        self._left_groups: set[object] = set()
        """The groups that this node left through commands that it has not reapplied since it started."""
        self._unreadable_indexes: list[int] = []
        """The indexes of damaged metadata entries that could not be scanned.

        They may remove this node from groups.
        """
        cluster.scheduler.on_tick(Phase.SLOW_CHECKS, self.check)

    def scan_unapplied_log(self) -> None:
        """Find the groups that this node has left, in the unapplied part of the metadata log.

        At startup the metadata is only as recent as its snapshot, while the replicas on disk reflect the
        whole log.
        """
        replication = self._replication
        status = replication.multi.status(METADATA_GROUP)
        self._unreadable_indexes = list(range(status.applied + 1, status.last + 1))
        self._scan()

    def _scan(self) -> None:
        indexes, self._unreadable_indexes = self._unreadable_indexes, []
        for index in indexes:
            try:
                (entry,) = self._replication.log.read(METADATA_GROUP, index, index, 0)
            except UnreadableRecord:
                self._unreadable_indexes.append(index)
                continue
            except LookupError:
                continue  # A leader has replaced the entry, or a snapshot covers it.
            match commands.decode_proposal(entry.payload).command if entry.kind == KIND_DATA else None:
                case commands.SetReplicas(group=group, replicas=nodes) if self._local.me.id not in nodes:
                    self._left_groups.add(group)

    def initial_membership(self, info: QueueInfo) -> Membership:
        """Return the membership for a queue of which this node has no log.

        Only the original replicas start as voters, and only once. Otherwise two nodes with empty logs could
        form a majority of their own: later members that learn of the queue from a snapshot, or former members
        that reapply its declaration.
        """
        self._scan()
        if (
            self._unreadable_indexes
            or info.group in self._left_groups
            or info.group in self._metadata.state.relocated_groups
        ):
            return Membership.of([], [self._local.me.id])
        return Membership.of(info.replicas)

    def exclude_replica(self, group: int, node: int) -> None:
        """Remove ``node`` from a group that this node leads, until ``readmit_replica`` is called."""
        self._excluded[group] = node
        self.schedule_check(group)

    def readmit_replica(self, group: int) -> None:
        """Let the node that ``exclude_replica`` removed from a Raft group join it again."""
        self._excluded.pop(group, None)
        self.schedule_check(group)

    def queue_changed(self, before: QueueInfo, after: QueueInfo) -> None:
        """Handle a change of a queue's replica set, creating a learner if this node was added."""
        me = self._local.me.id
        if me in after.replicas and me not in before.replicas and after.group not in self._queues.replicas:
            self._replica_store.create_replica(after, Membership.of([], [me]))
        self.schedule_check(after.group)

    def schedule_check(self, group: int) -> None:
        """Queue a group for reconciliation, after an election or a change of its replica set."""
        self._pending_groups[group] = None

    def check(self) -> None:
        """Take the next step of each pending membership change, in round-robin order."""
        multi = self._replication.multi
        for group in list(islice(self._pending_groups, CHECK_BATCH_SIZE)):
            del self._pending_groups[group]
            if not multi.is_leader(group):
                continue
            # After a restart, a queue can elect its leader before this node has applied its declaration.
            desired = self._desired_members(group)
            with self._queues.fences.guard(group):
                # An outdated replica set would undo a move, and discard the newer replica.
                if (
                    desired is None
                    or self._queues.has_outdated_settings(group)
                    or not self._step(group, desired)
                ):
                    self._pending_groups[group] = None
        # The lease depends on the voters, so the metadata leader relies on its own log instead.
        is_current_leader = (
            multi.is_leader(METADATA_GROUP)
            and self._replication.last_applied(METADATA_GROUP) >= multi.status(METADATA_GROUP).commit
        )
        if is_current_leader:
            self._step(METADATA_GROUP, self._desired_members(METADATA_GROUP) or set())
        if self._metadata.state.draining:
            self._format_held_until = self._scheduler.now() + FORMAT_HOLD_S
        self._peers.is_format_held = self._scheduler.now() < self._format_held_until
        if self._local.has_joined and not self._has_pending_command:
            self._add_nodes()
            if is_current_leader and self._metadata.state.format < NEWEST_FORMAT:
                self._raise_format()

    def _desired_members(self, group: int) -> set[int] | None:
        if group == METADATA_GROUP:
            return set(self._metadata.state.nodes) or set(self._local.config.founders)
        info = self._metadata.state.by_group.get(group)
        if info is None:
            return None
        # If no member would remain, wait for ``readmit_replica``.
        return set(info.replicas) - {self._excluded.get(group)} or None

    def _step(self, group: int, desired: set[int]) -> bool:
        """Make one Raft membership change toward the ``desired`` voters.

        Return whether the membership already matches.
        """
        status = self._replication.multi.status(group)
        target = next_membership(status, desired, self._local.me.id)
        if target is None:
            return set(status.membership.voters) == desired and not status.membership.learners
        try:
            if self._local.me.id not in target.voters:
                followers = [f for f in status.followers if f.node in desired]
                successor = max(followers, key=lambda f: (self._directory.can_serve(f.node), f.match))
                self._queues.leaders.transfer(group, successor.node)
            else:
                self._replication.multi.change_membership(group, target)
                _log.info("group %d: changing membership to %s", group, target)
        except ChangeRefused as error:
            _log.debug("group %d: membership change postponed: %s", group, error)
        return False

    def _add_nodes(self) -> None:
        """Add this machine's new nodes to the metadata.

        Other machines neither know them nor connect to them yet, so a node on the same machine must do it.
        """
        state = self._metadata.state
        for node in self._local.config.local_nodes:
            if node.id >= state.next_node and node.id in self._peers.connections:
                self._submit(commands.AddNode(node.name, node.addresses, node.id))
                return

    def _raise_format(self) -> None:
        """On the metadata leader, raise the cluster's format once all nodes and both sites support it."""
        state = self._metadata.state
        peers = self._peers
        nodes = {*state.nodes, *peers.connections}  # A new node connects before the metadata has it.
        # This precedes the command, so that no crash can leave the command in a log without the record.
        peers.raise_format(self._guard.limit_format(peers.supported_format(nodes)))
        if peers.format > state.format:
            _log.info(
                "all nodes support format %d; the cluster now uses it, and older releases can no longer join",
                peers.format,
            )
            self._submit(commands.RaiseFormat(peers.format))
        elif (reason := self._directory.describe_pending_format()) and reason != self._logged_reason:
            self._logged_reason = reason
            _log.warning("%s", reason)

    def _submit(self, command: commands.Command) -> None:
        self._has_pending_command = True
        self._service.submit(command, self._on_applied, self._scheduler.now())

    def _on_applied(self, result: object) -> None:
        self._has_pending_command = False


def next_membership(status: Status, desired: set[int], me: int) -> Membership | None:
    """Return the next single-server change toward ``desired``, or None if none is possible now."""
    voters = set(status.membership.voters)
    learners = set(status.membership.learners)
    # A follower that has never replied counts as reachable at first, and its lag is small if the log is
    # short. It must not be promoted.
    lags = {f.node: f.lag for f in status.followers if f.reachable and f.match}
    for node in sorted(desired - voters - learners):
        return Membership.of(sorted(voters), sorted(learners | {node}))
    for node in sorted(desired & learners):
        if lags.get(node, MAX_CAUGHT_UP_LAG + 1) <= MAX_CAUGHT_UP_LAG:
            return Membership.of(sorted(voters | {node}), sorted(learners - {node}))
    if desired <= voters:
        reachable = voters & {me, *lags}
        for node in sorted(voters - desired, key=lambda n: (n in reachable, n == me, n)):
            if 2 * len(reachable - {node}) < len(voters):
                # The change would take effect immediately and leave no reachable majority to commit it.
                break
            return Membership.of(sorted(voters - {node}), sorted(learners))
        for node in sorted(learners - desired):
            return Membership.of(sorted(voters), sorted(learners - {node}))
    return None
