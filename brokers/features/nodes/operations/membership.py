"""Membership changes: add and remove cluster nodes and queue replicas."""

from __future__ import annotations

from collections import Counter
from collections.abc import Collection, Generator, Iterable, Iterator, Sequence
from contextlib import closing
from dataclasses import replace
from functools import partial
from typing import ClassVar, Final, NamedTuple

from pydantic import Field

from brokers import models
from brokers.adapters.fault_domains import (
    MIN_FAULT_DOMAINS,
    FaultDomains,
    replica_nodes,
    target_replica_count,
)
from brokers.adapters.interfaces.cluster import Cluster
from brokers.domain.effects import Action, Effect
from brokers.domain.errors import NotFound
from brokers.domain.types import ClusterUpdate, Node, Queue
from brokers.framework.generators import map_yields
from brokers.framework.operations.base import (
    WRITES_CLUSTER,
    WRITES_QUEUES,
    BackgroundOperation,
    Job,
    Plan,
    PreconditionFailed,
    QueueOperation,
    Step,
    refuse_if,
)
from brokers.framework.operations.cluster_checks import (
    ELECTION_TIMEOUT_S,
    POLL_INTERVAL_S,
    ReplicaManager,
    eligible_nodes,
    find_node,
    format_names,
    format_queue_names,
    in_memory_queues,
    memory_warning,
    queues_on_node,
    replica_on,
    require_node,
)
from brokers.framework.operations.parameters import (
    Internal,
    Name,
    NodeParameters,
    Parameters,
    QueueParameters,
)
from brokers.framework.operations.results import Cursor, OmitIfEmpty, OmitIfNone, Result
from brokers.framework.operations.side_effects import node_loss_effects
from brokers.framework.operations.stalls import StallDetector, WaitingCursor
from brokers.system.polling import Poller
from brokers.text.formatting import size
from brokers.text.naming import queue_name
from brokers.text.translatable import format_plural, gettext_lazy, gettext_noop, ngettext
from brokers.text.translatable import gettext as _

CATCH_UP_TIMEOUT_S: Final = 3600.0
"""Max time for which a new replica's lag may stay the same. It does not change while a snapshot is being copied."""


class ChangeReplicasParameters(QueueParameters):
    add: Name | None = Field(default=None, description="Node to add a replica on.")
    remove: Name | None = Field(default=None, description="Node to remove the replica from.")


class ChangeReplicasResult(Result):
    add: str | None
    remove: str | None
    replicas: list[str]


class ChangeReplicasCursor(WaitingCursor):
    added: OmitIfEmpty[bool] = False


class ChangeReplicas(
    QueueOperation[ChangeReplicasParameters, ChangeReplicasResult],
    BackgroundOperation[ChangeReplicasParameters, ChangeReplicasResult, ChangeReplicasCursor],
):
    """Adds a replica of a queue, removes one, or does both in that order."""

    name: ClassVar[str] = "change-replicas"
    title = gettext_lazy("Change replicas")
    access = WRITES_QUEUES
    required_capability = "change_replicas"
    parameter_model = ChangeReplicasParameters
    result_model = ChangeReplicasResult
    cursor_model = ChangeReplicasCursor
    unit: ClassVar[str] = ""
    verify_timeout_s = ELECTION_TIMEOUT_S

    def _build_plan(
        self, row: models.Cluster, cluster: Cluster, params: ChangeReplicasParameters
    ) -> Plan[ChangeReplicasParameters]:
        resolved = params.replace(add=params.add or None, remove=params.remove or None)
        queue = cluster.queue(resolved.vhost, resolved.name)
        snapshot = cluster.snapshot()
        basis = {"replicas": [replica.node for replica in queue.replicas]}
        _check_replica_change(snapshot, queue, resolved.add, resolved.remove)
        refuse_if(cluster.unsupported_capabilities_for(queue).get("change_replicas"))
        transfers_leadership = row.kind != models.Cluster.Kind.RABBITMQ
        action: Action = "create" if not resolved.remove else "move" if resolved.add else "delete"
        return Plan(
            tuple(_replica_lines(queue, resolved.add, resolved.remove, transfers_leadership)),
            tuple(_replica_warnings(snapshot, queue, resolved.add, resolved.remove)),
            basis,
            resolved,
            effects=[Effect(action, "replica", *queue.key)],
        )

    def steps(
        self, cluster: Cluster, job: Job[ChangeReplicasParameters, ChangeReplicasCursor]
    ) -> Generator[Step[ChangeReplicasCursor], None, ChangeReplicasResult]:
        key = (job.params.vhost, job.params.name)
        replica_manager = ReplicaManager(cluster, [key])
        add = job.params.add
        remove = job.params.remove
        cursor = job.cursor
        if add and not cursor.added:
            replica_manager.add(key, add)
            replica_manager.refresh()
            stall_detector = StallDetector(
                cursor, _("the replica on %s has made no progress") % add, CATCH_UP_TIMEOUT_S
            )
            poller = Poller(POLL_INTERVAL_S)
            while not replica_manager.is_voter(key, add):
                lag = replica_manager.lag(key, add)
                stall_detector.observe(lag)
                yield Step(cursor, 0, 2, 0, catch_up_note(add, lag))
                poller.sleep()
                replica_manager.refresh()
            cursor.added = True
            yield Step(cursor, 1, 2, 0, _("%s has caught up and is a voter") % add)
        if remove:
            cursor.added = True
            replica_manager.remove(key, remove)
            stall_detector = StallDetector(cursor, _("%s has not removed its replica") % remove)
            replica_manager.refresh()
            poller = Poller(POLL_INTERVAL_S)
            while (replica := replica_manager.replica(key, remove)) is not None:
                stall_detector.observe(replica.role)
                yield Step(cursor, 1, 2, 0, _("removing the replica on %s") % remove)
                poller.sleep()
                replica_manager.refresh()
        replicas = [replica.node for replica in cluster.queue(*key).replicas]
        return ChangeReplicasResult(add=add, remove=remove, replicas=replicas)

    def partial_result(self, cursor: ChangeReplicasCursor) -> ChangeReplicasCursor:
        return cursor.without_stall()

    def verify_result(
        self, cluster: Cluster, params: ChangeReplicasParameters, result: ChangeReplicasResult
    ) -> Iterable[str]:
        key = (params.vhost, params.name)
        replica_manager = ReplicaManager(cluster, [key])
        name = queue_name(*key)
        if (node := params.add) and not replica_manager.is_voter(key, node):
            yield _("%(queue)s has no voting replica on %(node)s.") % {"queue": name, "node": node}
        if (node := params.remove) and replica_manager.replica(key, node):
            yield _("%(queue)s still has a replica on %(node)s.") % {"queue": name, "node": node}
        if cluster.queue(*key).leader is None:
            yield _("%s has no leader.") % name

    def summary(self, result: ChangeReplicasResult) -> str:
        return _("The queue's replicas are now on %s.") % ", ".join(sorted(result.replicas))


def catch_up_note(node: str, lag: int | None) -> str:
    """Return the progress note for a new replica."""
    if lag is None:
        return _("%s is starting to catch up") % node
    return format_plural(
        "%(node)s is catching up: %(count)s entry behind",
        "%(node)s is catching up: %(count)s entries behind",
        lag,
        node=node,
    )


def _check_replica_change(snapshot: ClusterUpdate, queue: Queue, add: str | None, remove: str | None) -> None:
    if not queue.replicated:
        raise PreconditionFailed(
            _("This queue exists only in the memory of one node. Only durable queues have replicas.")
        )
    if not add and not remove:
        raise PreconditionFailed(_("Choose a node to add a replica to, or a node to remove one from."))
    if add:
        node = require_node(snapshot, add)
        if replica_on(queue, add) is not None:
            raise PreconditionFailed(_("%s already has a replica of this queue.") % add)
        if node.state != "running":
            raise PreconditionFailed(
                _("%(node)s is %(state)s and cannot host a new replica.")
                % {
                    "node": add,
                    "state": node.state,
                }
            )
    if remove:
        if replica_on(queue, remove) is None:
            raise PreconditionFailed(_("%s has no replica of this queue.") % remove)
        remaining = [replica for replica in queue.replicas if replica.node != remove]
        if not remaining and not add:
            raise PreconditionFailed(
                _("The replica on %s is the queue's only replica and cannot be removed.") % remove
            )
        if not queue.has_majority_without(remove, added=bool(add)):
            raise PreconditionFailed(
                _("Without %s, the queue would have no majority. Start its other replicas first.") % remove
            )
    if queue.leader is None:
        raise PreconditionFailed(
            _("The queue has no leader, so its replicas cannot be changed. Try again after the election.")
        )


def _replica_lines(
    queue: Queue, add: str | None, remove: str | None, transfers_leadership: bool
) -> Iterator[str]:
    before = len(queue.replicas)
    after = before
    if add:
        after += 1
    if remove:
        after -= 1
    if add:
        yield _(
            "A replica will be added on %(node)s and copied from the leader (currently %(size)s of "
            "messages) without interrupting traffic. It becomes a voter once it has caught up."
        ) % {"node": add, "size": size(queue.bytes)}
    if remove:
        is_leader = queue.leader == remove
        text = (
            _("Then the replica on %s will be removed.") % remove
            if add
            else _("The replica on %s will be removed.") % remove
        )
        if is_leader and transfers_leadership:
            text += " " + _("It is the leader and will transfer leadership first.")
        elif is_leader:
            text += " " + _("It is the leader, so the queue pauses until a new leader is elected.")
        yield text
    yield ngettext(
        "The queue will have %(after)s replica instead of %(before)s, and will tolerate the failure of "
        "%(tolerated)s.",
        "The queue will have %(after)s replicas instead of %(before)s, and will tolerate the failure of "
        "%(tolerated)s.",
        after,
    ) % {
        "after": after,
        "before": before,
        "tolerated": (after - 1) // 2,
    }
    yield _("Publishers and consumers are not affected, and no messages will be lost.")


def _replica_warnings(
    snapshot: ClusterUpdate, queue: Queue, add: str | None, remove: str | None
) -> Iterator[str]:
    nodes = tuple(node for node in (*replica_nodes(queue), add) if node and node != remove)
    after = len(nodes)
    if after > 2 and FaultDomains(snapshot.nodes).is_at_risk(nodes):
        yield _("After this change, losing one machine or zone would make the queue unavailable.")
    if after == 2:
        yield _("A queue with two replicas tolerates no failures, because both are needed for a majority.")
    if after == 1:
        yield _("With a single replica, the queue's messages are lost if its node is lost.")
    elif after > 2 and after % 2 == 0 and add and not remove:
        yield _(
            "An even number of replicas costs more but tolerates no more failures than one replica fewer."
        )


MOVE_BATCH_SIZE: Final = 100
"""Number of queues whose replicas are moved concurrently."""

ReplicaTarget = tuple[str, str, str | None]
"""A queue's vhost and name, and the node for its new replica (None if no node is eligible)."""


class ReplicaMove(NamedTuple):
    """Moves a queue's replica from ``source`` to ``target``. Either may be None."""

    vhost: str
    name: str
    source: str | None
    target: str | None


class MembershipParameters(Parameters):
    nodes: Internal[list[str]] = Field(
        default=[], description="Nodes that the plan recorded: the members, or those to remove."
    )


class AddNodeResult(Result):
    node: str
    amqp: str


class AddNodeCursor(WaitingCursor):
    added: OmitIfNone[str] = None
    """The name of the new node."""


class AddNode(BackgroundOperation[MembershipParameters, AddNodeResult, AddNodeCursor]):
    """Starts a new node on the cluster's machine and adds it as a member."""

    name: ClassVar[str] = "add-node"
    title = gettext_lazy("Add node")
    access = WRITES_CLUSTER
    success_message = gettext_noop("Added %(node)s. It accepts clients at %(amqp)s.")
    required_capability = "add_local_node"
    parameter_model = MembershipParameters
    result_model = AddNodeResult
    cursor_model = AddNodeCursor
    unit: ClassVar[str] = ""
    verify_timeout_s = ELECTION_TIMEOUT_S

    def _build_plan(
        self, row: models.Cluster, cluster: Cluster, params: MembershipParameters
    ) -> Plan[MembershipParameters]:
        snapshot = cluster.snapshot()
        count = len(snapshot.nodes)
        members = [node.name for node in snapshot.nodes]
        basis = {"nodes": members}
        lines = [
            _(
                "A new node will be created and started on this machine, with its own data "
                "directory and ports."
            ),
            _("It will join as cluster member %s and become a voter after it has replicated the topology.")
            % (count + 1),
            _("The cluster will then need %(majority)s of %(count)s nodes to confirm and deliver messages.")
            % {"majority": (count + 1) // 2 + 1, "count": count + 1},
            _("Existing queues keep their replicas. New queues may be placed on the new node."),
            _("Clients can use the node immediately. Add its address to their configuration."),
        ]
        control = cluster.node_control()
        colocated = [replace(node, name="") for node in snapshot.nodes if control.process(node.name)][:1]
        warnings = list(_fault_tolerance_warnings(snapshot.nodes, [*snapshot.nodes, *colocated]))
        if (count + 1) % 2 == 0:
            warnings.append(
                _(
                    "An even number of nodes tolerates no more failures than one node fewer. "
                    "Consider adding two."
                )
            )
        effects = [Effect("create", "node")]
        return Plan(tuple(lines), tuple(warnings), basis, params.replace(nodes=members), effects=effects)

    def steps(
        self, cluster: Cluster, job: Job[MembershipParameters, AddNodeCursor]
    ) -> Generator[Step[AddNodeCursor], None, AddNodeResult]:
        cursor = job.cursor
        added = cursor.added
        is_resumed = added is not None
        if added is None:
            # An interrupted attempt may have added the node without recording it.
            known = set(job.params.nodes)
            new_nodes = (
                [node.name for node in cluster.snapshot().nodes if node.name not in known]
                if job.was_interrupted
                else []
            )
            added = new_nodes[0] if new_nodes else cluster.node_control().add_node()
            cursor.added = added
            yield Step(cursor, 1, 3, 0, _("created %s, which is starting") % added)
        stall_detector = StallDetector(cursor, _("%s has not started") % added)
        poller = Poller(POLL_INTERVAL_S, is_resumed=is_resumed)
        while True:
            node = find_node(cluster.status(), added)
            if node is not None and node.running:
                return AddNodeResult(node=added, amqp=node.amqp)
            stall_detector.observe(node.state if node else "")
            yield Step(cursor, 1 if node is None else 2, 3, 0, _("%s is starting") % added)
            poller.sleep()

    def partial_result(self, cursor: AddNodeCursor) -> AddNodeCursor:
        return cursor.without_stall()

    def verify_result(
        self, cluster: Cluster, params: MembershipParameters, result: AddNodeResult
    ) -> Iterable[str]:
        node = find_node(cluster.snapshot(), result.node)
        if node is None or not node.running:
            yield _("%s is not running.") % result.node


class RemoveNodeResult(Result):
    node: OmitIfNone[str] = None
    """The node, once it has left the cluster."""
    moved: int
    shrunk: int
    """The number of queues that lost a replica, because no other node could host it."""


class RemoveNodeCursor(WaitingCursor):
    moved: int = 0
    shrunk: int = 0
    batch: OmitIfEmpty[list[ReplicaTarget]] = Field(default=[])
    """The moves in progress."""


class RemoveNode(BackgroundOperation[NodeParameters, RemoveNodeResult, RemoveNodeCursor]):
    """Removes a node from the cluster after moving its leaders and then its replicas to other nodes."""

    name: ClassVar[str] = "remove-node"
    title = gettext_lazy("Remove node")
    access = WRITES_CLUSTER
    required_capability = "change_nodes"
    parameter_model = NodeParameters
    result_model = RemoveNodeResult
    cursor_model = RemoveNodeCursor
    target_template = "{node}"
    unit: ClassVar[str] = "queues"
    verify_timeout_s = ELECTION_TIMEOUT_S

    def _build_plan(
        self, row: models.Cluster, cluster: Cluster, params: NodeParameters
    ) -> Plan[NodeParameters]:
        snapshot = cluster.status()
        name = params.node
        basis = {"state": require_node(snapshot, name).state, "nodes": len(snapshot.nodes)}
        check_can_remove(snapshot, name)
        # The status explains a missing majority, but only a confirmed read lists every queue.
        snapshot = cluster.snapshot()
        hosted = queues_on_node(snapshot.queues, name)
        warnings = list(removal_warnings(snapshot, name, hosted))
        if cluster.node_control().has_peer_list():
            warnings.append(
                _(
                    "If its machine or container is restarted with MQ_PEERS, it joins again as an empty node. "
                    "Stop it after the removal, and delete it from MQ_PEERS. On Kubernetes, scale down with "
                    "helm upgrade instead."
                )
            )
        effects = [Effect("delete", "node", name=name), *node_loss_effects(cluster, name)]
        return Plan(
            tuple(_membership_lines(snapshot, name, hosted)), tuple(warnings), basis, params, effects=effects
        )

    def steps(
        self, cluster: Cluster, job: Job[NodeParameters, RemoveNodeCursor]
    ) -> Generator[Step[RemoveNodeCursor], None, RemoveNodeResult]:
        name = job.params.node
        cursor = job.cursor
        nodes = cluster.node_control()
        if find_node(cluster.snapshot(), name) is not None:
            nodes.drain(name)
            yield from self._wait_for_drain(cluster, cursor, name)
        while True:
            if not cursor.batch:
                hosted = queues_on_node(cluster.snapshot().queues, name)
                if not hosted:
                    break
                cursor.batch = choose_targets(
                    cluster.snapshot(), name, hosted[: job.batch_size(MOVE_BATCH_SIZE)]
                )
                total = cursor.moved + len(hosted)
            else:
                total = cursor.moved + len(cursor.batch)
            moves = [
                ReplicaMove(vhost, queue, name, destination) for vhost, queue, destination in cursor.batch
            ]
            # Save the targets first, so that another worker resumes with the same ones.
            note = _("moving replicas of %s") % ", ".join(move.name for move in moves[:3])
            yield Step(cursor, cursor.moved, total, 0, note)
            yield from _move_replicas(cluster, moves, Step(cursor, cursor.moved, total))
            cursor.moved += len(moves)
            cursor.shrunk += len([move for move in moves if move.target is None])
            cursor.batch = []
            cursor.stall = None
            note = _("moved %(done)s of %(total)s queues") % {
                "done": f"{cursor.moved:,}",
                "total": f"{total:,}",
            }
            yield Step(cursor, cursor.moved, total, len(moves), note)
        try:
            nodes.remove_node(name)
        except NotFound:
            if not job.was_interrupted:
                raise
        stall_detector = StallDetector(cursor, _("%s is still a member") % name)
        poller = Poller(POLL_INTERVAL_S)
        while find_node(cluster.status(), name) is not None:
            stall_detector.observe("")
            yield Step(cursor, cursor.moved, cursor.moved + 1, 0, _("%s is leaving the cluster") % name)
            poller.sleep()
        return RemoveNodeResult(node=name, moved=cursor.moved, shrunk=cursor.shrunk)

    def verify_result(
        self, cluster: Cluster, params: NodeParameters, result: RemoveNodeResult
    ) -> Iterable[str]:
        return _removal_problems(cluster.snapshot(), [params.node])

    def _wait_for_drain(
        self, cluster: Cluster, cursor: RemoveNodeCursor, name: str
    ) -> Iterator[Step[RemoveNodeCursor]]:
        stall_detector = StallDetector(cursor, _("%s has transferred no leadership") % name)
        poller = Poller(POLL_INTERVAL_S)
        while not (status := cluster.node_control().drain_status(name)).done:
            stall_detector.observe(status.leaders)
            note = format_plural(
                "%(count)s leader to transfer", "%(count)s leaders to transfer", status.leaders
            )
            yield Step(cursor, cursor.moved, None, 0, note)
            poller.sleep()

    def partial_result(self, cursor: RemoveNodeCursor) -> RemoveNodeResult:
        return RemoveNodeResult(moved=cursor.moved, shrunk=cursor.shrunk)

    def summary(self, result: RemoveNodeResult) -> str:
        if result.shrunk:
            return format_plural(
                "Removed %(node)s. %(count)s queue lost a replica. Add a node, and then spread the replicas.",
                "Removed %(node)s. %(count)s queues lost a replica. Add a node, and then spread the replicas.",
                result.shrunk,
                node=result.node,
            )
        return format_plural(
            "Removed %(node)s from the cluster and moved the replicas of %(count)s queue.",
            "Removed %(node)s from the cluster and moved the replicas of %(count)s queues.",
            result.moved,
            node=result.node,
        )


def _removal_problems(snapshot: ClusterUpdate, nodes: Iterable[str]) -> Iterator[str]:
    for node in nodes:
        if find_node(snapshot, node) is not None:
            yield _("%s is still a member of the cluster.") % node
        for queue in queues_on_node(snapshot.queues, node):
            yield _("%(queue)s still has a replica on %(node)s.") % {
                "queue": queue_name(*queue.key),
                "node": node,
            }


def choose_targets(snapshot: ClusterUpdate, leaving: str, queues: list[Queue]) -> list[ReplicaTarget]:
    """Choose a running node for each queue's new replica.

    Prefer a zone or machine without a replica of the queue, and then the node with the fewest replicas.
    """
    eligible = [node.name for node in eligible_nodes(snapshot, leaving)]
    domains = FaultDomains(snapshot.nodes)
    replica_counts = _replica_counts(snapshot)
    targets: list[ReplicaTarget] = []
    for queue in queues:
        remaining = [node for node in replica_nodes(queue) if node != leaving]
        after = domains.spread(
            remaining, len(remaining) + 1, sorted(eligible, key=replica_counts.__getitem__)
        )
        added = after[len(remaining) :]
        replica_counts.update(added)
        targets.append((queue.vhost, queue.name, added[0] if added else None))
    return targets


def _replica_counts(snapshot: ClusterUpdate) -> Counter[str]:
    return Counter(replica.node for queue in snapshot.queues for replica in queue.replicas)


def _move_replicas[Waiting: WaitingCursor](
    cluster: Cluster, moves: Collection[ReplicaMove], step: Step[Waiting]
) -> Iterator[Step[Waiting]]:
    """Add the new replicas, wait until all are voters, then remove the old ones. Yields ``step`` with notes."""
    replica_manager = ReplicaManager(cluster, [(move.vhost, move.name) for move in moves])
    waiting = {(move.vhost, move.name): move.target for move in moves if move.target}
    for key, node in waiting.items():
        replica_manager.add(key, node)
    stall_detector = StallDetector(
        step.cursor, _("the new replicas have made no progress"), CATCH_UP_TIMEOUT_S
    )
    poller = Poller(POLL_INTERVAL_S)
    while waiting := {key: node for key, node in waiting.items() if not replica_manager.is_voter(key, node)}:
        stall_detector.observe([(key, replica_manager.lag(key, node)) for key, node in waiting.items()])
        yield replace(
            step,
            note=ngettext(
                "%(count)s replica is catching up", "%(count)s replicas are catching up", len(waiting)
            )
            % {"count": len(waiting)},
        )
        poller.sleep()
        replica_manager.refresh()
    leaving = {(move.vhost, move.name): move.source for move in moves if move.source}
    for key, node in leaving.items():
        replica_manager.remove(key, node)
    nodes = format_names(sorted(set(leaving.values())))
    stall_detector = StallDetector(step.cursor, _("%s has not removed its replicas") % nodes)
    replica_manager.refresh()
    poller = Poller(POLL_INTERVAL_S)
    while remaining := [key for key, node in leaving.items() if replica_manager.replica(key, node)]:
        stall_detector.observe(remaining)
        yield replace(
            step,
            note=ngettext(
                "removing %(count)s replica from %(node)s",
                "removing %(count)s replicas from %(node)s",
                len(remaining),
            )
            % {"node": nodes, "count": len(remaining)},
        )
        poller.sleep()
        replica_manager.refresh()


def check_can_remove(snapshot: ClusterUpdate, name: str) -> None:
    """Raise ``PreconditionFailed`` if the node ``name`` cannot be removed."""
    hosted = queues_on_node(snapshot.queues, name)
    others = [other for other in snapshot.nodes if other.name != name]
    if not others:
        raise PreconditionFailed(_("%s is the only node in the cluster and cannot be removed.") % name)
    running = sum(other.running for other in others)
    if 2 * running <= len(others):
        raise PreconditionFailed(
            _(
                "Only %(running)s of the %(count)s other nodes are running, which is not a majority. Start "
                "them first."
            )
            % {
                "running": running,
                "count": len(others),
            }
        )
    if not eligible_nodes(snapshot, name):
        raise PreconditionFailed(
            _("All other nodes are drained, so none can take over. Return one to service first.")
        )
    single_replica = [
        queue for queue in hosted if len(queue.replicas) == 1 and not _has_target(snapshot, name, queue)
    ]
    if single_replica:
        raise PreconditionFailed(
            _("%(node)s has the only replica of %(queues)s, and no other node can host it.")
            % {
                "node": name,
                "queues": format_queue_names(single_replica),
            }
        )


def _has_target(snapshot: ClusterUpdate, leaving: str, queue: Queue) -> bool:
    hosts = {replica.node for replica in queue.replicas}
    return any(node.name not in hosts for node in eligible_nodes(snapshot, leaving))


def _membership_lines(snapshot: ClusterUpdate, name: str, hosted: list[Queue]) -> Iterator[str]:
    node = find_node(snapshot, name)
    if node is not None and node.running:
        yield _("%s will transfer leadership of its queues. Clients receive no errors.") % name
    moving = [queue for queue in hosted if _has_target(snapshot, name, queue)]
    if moving:
        yield format_plural(
            "%(count)s queue will get a replica on another node, which must catch up before the old one is "
            "removed.",
            "%(count)s queues will get a replica on another node, %(batch_size)s at a time. Each must catch up "
            "before the old one is removed.",
            len(moving),
            batch_size=MOVE_BATCH_SIZE,
        )
    if not hosted:
        yield _("It hosts no queue replicas.")
    count = node.connections if node else None
    yield _("It will then leave the cluster permanently and stop. Its data directory is not deleted.")
    if count:
        yield format_plural(
            "Its %(count)s connection will be closed. Clients need the address of another node.",
            "Its %(count)s connections will be closed. Clients need the address of another node.",
            count,
        )
    remaining = len(snapshot.nodes) - 1
    yield _(
        "The cluster will have %(left)s nodes and need %(majority)s of them to confirm and deliver messages."
    ) % {
        "left": remaining,
        "majority": remaining // 2 + 1,
    }


def removal_warnings(snapshot: ClusterUpdate, name: str, hosted: list[Queue]) -> Iterator[str]:
    shrinking = [queue for queue in hosted if not _has_target(snapshot, name, queue)]
    if shrinking:
        yield format_plural(
            "%(count)s queue already has a replica on every other node and will have one replica fewer: "
            "%(example)s.",
            "%(count)s queues already have a replica on every other node and will have one replica fewer: "
            "%(example)s.",
            len(shrinking),
            example=format_queue_names(shrinking),
        )
    if in_memory := in_memory_queues(snapshot.queues, name):
        yield memory_warning(in_memory)
    if len(snapshot.nodes) - 1 < 3:
        yield _("With fewer than three nodes, the cluster cannot tolerate any node failure.")
    else:
        yield from _fault_tolerance_warnings(
            snapshot.nodes, [node for node in snapshot.nodes if node.name != name]
        )
    if (node := find_node(snapshot, name)) is not None and not node.running:
        yield _("The node is not running. Unconfirmed messages that exist only on its disk will be lost.")


def _fault_tolerance_warnings(before: Collection[Node], after: Collection[Node]) -> Iterator[str]:
    """Yield a warning if the cluster tolerates losing a machine or zone ``before`` but not ``after``."""
    current = FaultDomains(before)
    planned = FaultDomains(after)
    if (current.tolerated_machine_failures() and not planned.tolerated_machine_failures()) or (
        current.tolerated_zone_failures() and not planned.tolerated_zone_failures()
    ):
        yield _("After this change, losing one machine or zone would make the cluster unavailable.")


class SpreadResult(Result):
    moved: int


class SpreadCursor(WaitingCursor):
    moved: int = 0
    batch: OmitIfEmpty[list[ReplicaMove]] = Field(default=[])
    """The moves in progress."""


class SpreadReplicas(BackgroundOperation[Parameters, SpreadResult, SpreadCursor]):
    """Adds missing replicas and spreads replicas across as many machines and zones as possible."""

    name: ClassVar[str] = "spread-replicas"
    title = gettext_lazy("Spread replicas")
    access = WRITES_CLUSTER
    required_capability = "change_replicas"
    parameter_model = Parameters
    result_model = SpreadResult
    cursor_model = SpreadCursor
    unit: ClassVar[str] = "queues"
    verify_timeout_s = ELECTION_TIMEOUT_S

    def summary(self, result: SpreadResult) -> str:
        return format_plural(
            "Added or moved %(count)s replica.", "Added or moved %(count)s replicas.", result.moved
        )

    def _build_plan(self, row: models.Cluster, cluster: Cluster, params: Parameters) -> Plan[Parameters]:
        snapshot = cluster.snapshot()
        moves = _spread_moves(snapshot)
        if not moves:
            raise PreconditionFailed(
                _("The replicas are already spread as widely as the running nodes allow.")
            )
        lines = (
            format_plural(
                "Replicas of %(count)s queue will be added or moved to other machines or zones: %(example)s.",
                "Replicas of %(count)s queues will be added or moved to other machines or zones: "
                "%(example)s.",
                len(moves),
                example=format_names([queue_name(m.vhost, m.name) for m in moves]),
            ),
            _("Each new replica catches up before an old one is removed."),
            _("Publishers and consumers are not affected, and no messages will be lost."),
        )
        effects = [Effect("move", "replica", move.vhost, move.name) for move in moves]
        return Plan(lines, basis={"nodes": [node.name for node in snapshot.nodes]}, effects=effects)

    def steps(
        self, cluster: Cluster, job: Job[Parameters, SpreadCursor]
    ) -> Generator[Step[SpreadCursor], None, SpreadResult]:
        cursor = job.cursor
        while moves := cursor.batch or _spread_moves(cluster.snapshot()):
            batch = moves[: job.batch_size(MOVE_BATCH_SIZE)]
            total = cursor.moved + len(moves)
            # Save the batch first: once a queue has its new replica, the one to remove can no longer be
            # derived.
            cursor.batch = batch
            step = Step(cursor, cursor.moved, total)
            yield step
            yield from _move_replicas(cluster, batch, step)
            cursor = SpreadCursor(moved=cursor.moved + len(batch))
            yield Step(cursor, cursor.moved, total, len(batch))
        return SpreadResult(moved=cursor.moved)

    def verify_result(self, cluster: Cluster, params: Parameters, result: SpreadResult) -> Iterable[str]:
        for move in _spread_moves(cluster.snapshot(), includes_leaderless=True):
            yield _("%(queue)s has no voting replica on %(node)s.") % {
                "queue": queue_name(move.vhost, move.name),
                "node": move.target,
            }

    def has_partial_success(self, params: Parameters, result: SpreadResult, problems: Sequence[str]) -> bool:
        return bool(result.moved)

    def partial_result(self, cursor: SpreadCursor) -> SpreadResult:
        return SpreadResult(moved=cursor.moved)


def _spread_moves(snapshot: ClusterUpdate, *, includes_leaderless: bool = False) -> list[ReplicaMove]:
    """Return the next replica move of each queue that needs one. Replicas can move only if there is a leader."""
    domains = FaultDomains(snapshot.nodes)
    replica_counts = _replica_counts(snapshot)
    eligible = [node.name for node in eligible_nodes(snapshot, "")]
    moves = []
    for queue in snapshot.queues:
        before = replica_nodes(queue)
        # RabbitMQ's API changes the replicas of quorum queues only.
        if not before or (queue.type == "stream" and queue.group is None):
            continue
        if queue.leader is None and not includes_leaderless:
            continue
        size = target_replica_count(queue, len(snapshot.nodes))
        after = domains.spread(before, size, sorted(eligible, key=replica_counts.__getitem__))
        if after != before:
            (target,) = set(after) - set(before)
            replica_counts[target] += 1
            moves.append(ReplicaMove(*queue.key, min(set(before) - set(after), default=None), target))
    return moves


class ConsolidateResult(Result):
    nodes: list[str]
    moved: int


class ConsolidateCursor(Cursor):
    left: int = 0
    """The number of nodes that have left the cluster."""
    moved: int = 0
    """The number of queues that were moved from these nodes."""
    node: OmitIfNone[RemoveNodeCursor] = None
    """The removal in progress."""


class ConsolidateNodes(BackgroundOperation[MembershipParameters, ConsolidateResult, ConsolidateCursor]):
    """Removes all but the first node of each machine, one at a time."""

    name: ClassVar[str] = "consolidate-nodes"
    title = gettext_lazy("Keep one node per machine")
    access = WRITES_CLUSTER
    parameter_model = MembershipParameters
    result_model = ConsolidateResult
    cursor_model = ConsolidateCursor
    required_capability = "change_nodes"
    unit: ClassVar[str] = "queues"
    verify_timeout_s = ELECTION_TIMEOUT_S

    def _build_plan(
        self, row: models.Cluster, cluster: Cluster, params: MembershipParameters
    ) -> Plan[MembershipParameters]:
        snapshot = cluster.snapshot()
        staying, leaving = _partition_by_machine(snapshot.nodes)
        basis = {"nodes": [node.name for node in snapshot.nodes]}
        _check_machines(staying, leaving)
        names = [node.name for node in leaving]
        lines = (
            _("These nodes will be removed permanently, one at a time: %s.") % format_names(names),
            _("Each node's leaders and replicas are moved to other nodes before it leaves."),
            _(
                "%(nodes)s will remain, each on its own machine. The cluster will tolerate the "
                "loss of any one of them."
            )
            % {"nodes": format_names([node.name for node in staying])},
            _("Clients that know only the address of a removed node need another address."),
        )
        in_memory = [queue for name in names for queue in in_memory_queues(snapshot.queues, name)]
        effects = [
            *(Effect("delete", "node", name=name) for name in names),
            *node_loss_effects(cluster, *names),
        ]
        return Plan(
            lines,
            (memory_warning(in_memory),) if in_memory else (),
            basis,
            params.replace(nodes=names),
            effects=effects,
        )

    def steps(
        self, cluster: Cluster, job: Job[MembershipParameters, ConsolidateCursor]
    ) -> Generator[Step[ConsolidateCursor], None, ConsolidateResult]:
        nodes = job.params.nodes
        moved = job.cursor.moved
        removal = job.cursor.node or RemoveNodeCursor()
        for removed in range(job.cursor.left, len(nodes)):
            removal_job = Job(
                job.pk, NodeParameters(node=nodes[removed]), removal, job.rate, job.was_interrupted
            )
            with closing(RemoveNode().steps(cluster, removal_job)) as steps:
                result = yield from map_yields(steps, partial(_wrap_removal_step, removed, len(nodes), moved))
            moved += result.moved
            removal = RemoveNodeCursor()
        return ConsolidateResult(nodes=nodes, moved=moved)

    def verify_result(
        self, cluster: Cluster, params: MembershipParameters, result: ConsolidateResult
    ) -> Iterable[str]:
        return _removal_problems(cluster.snapshot(), params.nodes)

    def partial_result(self, cursor: ConsolidateCursor) -> ConsolidateCursor:
        return ConsolidateCursor(left=cursor.left, moved=cursor.moved)

    def summary(self, result: ConsolidateResult) -> str:
        return _("Removed %s from the cluster. Each machine now has one node.") % format_names(result.nodes)


def _wrap_removal_step(
    removed: int, nodes: int, moved: int, step: Step[RemoveNodeCursor]
) -> Step[ConsolidateCursor]:
    """Convert a checkpoint of one node's removal into one of the whole operation."""
    cursor = ConsolidateCursor(left=removed, moved=moved, node=step.cursor)
    return Step(cursor, removed, nodes, step.cost, step.note)


def _partition_by_machine(nodes: Iterable[Node]) -> tuple[list[Node], list[Node]]:
    """Return the nodes that stay (the first of each machine) and the nodes to remove."""
    ordered = sorted(nodes, key=lambda node: node.id)
    staying = {node.machine: node for node in reversed(ordered)}
    return sorted(staying.values(), key=lambda node: node.id), [
        node for node in ordered if staying[node.machine] is not node
    ]


def _check_machines(staying: list[Node], leaving: list[Node]) -> None:
    if not leaving:
        raise PreconditionFailed(_("Each machine already has only one node."))
    if len(staying) < MIN_FAULT_DOMAINS:
        raise PreconditionFailed(
            ngettext(
                "The cluster has %(count)s machine. Add more first: three are needed to tolerate the loss of one.",
                "The cluster has %(count)s machines. Add more first: three are needed to tolerate the loss of one.",
                len(staying),
            )
            % {"count": len(staying)}
        )
    if unavailable := [node.name for node in (*staying, *leaving) if node.state != "running"]:
        raise PreconditionFailed(
            _("All nodes must be running. Start these or return them to service first: %s.")
            % format_names(unavailable)
        )
