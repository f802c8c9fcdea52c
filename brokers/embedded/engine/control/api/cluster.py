"""Cluster status, nodes and replicas."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, replace
from typing import Annotated, ClassVar, Final, Self, cast

from msgspec import Struct

from brokers.embedded.engine.control.api.base import (
    COMMIT_TIMEOUT_S,
    Command,
    Positive,
    QueueCommand,
    as_malformed_result,
    declare,
    decode_queues,
)
from brokers.embedded.engine.control.log_rows import LEVELS, MAX_ENTRIES, NodeLog
from brokers.embedded.engine.control.overview_rows import NodeDetails, RaftMember
from brokers.embedded.engine.control.protocol import WATCH, Params, to_builtins, validate
from brokers.embedded.engine.control.quorum import PlannedStop, is_majority
from brokers.embedded.engine.control.rows import (
    Balance,
    DrainStatus,
    LeaderMove,
    Node,
    NodeUsage,
    Queue,
    QueueKey,
    QueueState,
)
from brokers.embedded.engine.control.site_rows import SiteRole
from brokers.embedded.engine.core.formats import Since

STATUS_VERSION: Final = 1


class Pong(Struct, frozen=True):
    node: str
    version: str
    build: str


@declare("ping", "read", "called node", works_in_minority=True)
class Ping(Command[Pong]):
    """Return the node's name, version and build (compiled or interpreted)."""


class ClusterName(Struct, frozen=True):
    id: str
    name: str


class ClusterInfo(ClusterName, frozen=True):
    nodes: Mapping[str, bool]


@declare("cluster_info", "read")
class GetClusterInfo(Command[ClusterInfo]):
    """Return the cluster's identity, and whether the called node can reach each node."""


@dataclass(frozen=True, slots=True)
class MetadataStatus:
    """The metadata's Raft group. It has the defaults until the node has computed its first statistics."""

    leader: str | None = None
    term: int = 0
    voters: tuple[str, ...] = ()
    state: QueueState = "electing"
    format: int = 0
    """The cluster's format, or 0 if it is unknown."""
    pending_format: str = ""
    """See ``ClusterDirectory.describe_pending_format``."""

    def needs(self, stop: PlannedStop) -> bool:
        """Return whether the metadata needs the stopping nodes. Without a leader, it can spare none."""
        return self.leader is None or stop.is_critical_for_voters(self.voters)


@dataclass(frozen=True, slots=True)
class ClusterStatus:
    version: int
    cluster: ClusterName
    answered_by: str
    metadata: MetadataStatus
    site_role: SiteRole
    nodes: Sequence[Node]

    @property
    def own_node(self) -> Node:
        """The node that has answered."""
        return next(node for node in self.nodes if node.name == self.answered_by)

    @property
    def has_running_majority(self) -> bool:
        return is_majority(sum(node.running for node in self.nodes), len(self.nodes))

    def find_node(self, name: str) -> Node | None:
        return next((node for node in self.nodes if node.name == name), None)


@dataclass(frozen=True, slots=True)
class Snapshot(ClusterStatus):
    queues: Sequence[Queue]

    @property
    def application_queues(self) -> list[Queue]:
        """The queues other than the console's internal ones."""
        return [queue for queue in self.queues if not queue.is_internal]


@declare("snapshot", "read", works_in_minority=True)
class GetSnapshot(Command[Snapshot]):
    """Return the status of the cluster. If ``queues`` is false, the list of queues is empty."""

    queues: bool = True

    def encode_result(self, result: object) -> object:
        return _encode_with_queues(cast(Snapshot, result))

    def decode_result(self, data: object) -> Snapshot:
        return _decode_with_queues(data, Snapshot)


@dataclass(frozen=True, slots=True)
class Removals:
    queues: tuple[QueueKey, ...] = ()
    nodes: tuple[str, ...] = ()


@dataclass(frozen=True, slots=True, kw_only=True)
class StatusChange:
    """An item of the ``watch`` stream: the nodes and queues that have changed since the previous item."""

    sequence: int
    """See ``sync_queues``."""
    metadata: MetadataStatus = MetadataStatus()
    site_role: SiteRole = "primary"
    nodes: tuple[Node, ...] = ()
    queues: tuple[Queue, ...] = ()
    removed: Removals = Removals()
    has_links: bool = True
    """False if the cluster certainly has no shovels or federation, so that a console need not poll them."""
    full: bool = False
    """True for the first item. It has all nodes and queues, and all fields of a ``Snapshot``."""
    version: int = STATUS_VERSION
    cluster: ClusterName | None = None
    answered_by: str | None = None

    def to_wire(self) -> Params:
        """Return the item as JSON, except that its queues are converted when they are encoded."""
        # Older readers take the presence of these keys for a value.
        return {name: value for name, value in _encode_with_queues(self).items() if value is not None}

    @classmethod
    def from_wire(cls, data: object) -> Self:
        """Validate an item from a node, ignoring unknown fields. Raises ControlError ``internal``."""
        with as_malformed_result(WATCH):
            return _decode_with_queues(data, cls)


def _encode_with_queues(status: Snapshot | StatusChange) -> Params:
    # Converting thousands of queues at once would stall the node, so ``encode_cooperatively`` does it in slices.
    return {**to_builtins(replace(status, queues=())), "queues": list(status.queues)}


def _decode_with_queues[WithQueues: Snapshot | StatusChange](
    data: object, kind: type[WithQueues]
) -> WithQueues:
    values = validate(data, Params)
    queues = decode_queues(values.get("queues", ()))
    # msgspec passes on an object that already has the declared type.
    return validate(values | {"queues": queues}, kind)


@dataclass(frozen=True, slots=True)
class Overview(ClusterStatus):
    exchanges: Mapping[str, int]
    default_queue_type: str
    local: NodeDetails


@declare("overview", "read", works_in_minority=True)
class GetOverview(Command[Overview]):
    """Return the status with the number of exchanges in each virtual host, without waiting for other nodes."""


class Synced(Struct, frozen=True):
    sequence: int


@declare("sync_queues", "read", "called node", works_in_minority=True)
class SyncQueues(Command[Synced]):
    """Return the ``sequence`` after which the node's watchers know of all queue creations and deletions."""


@declare("node_details", "read", works_in_minority=True)
class ListNodeDetails(Command[list[NodeDetails]]):
    """Return the listeners and limits of each reachable node."""


@declare("raft_members_here", "read", "called node", works_in_minority=True)
class RaftMembersHere(Command[list[RaftMember]]):
    """Return the node's members of the metadata group and of the applications' queues."""


@declare("node_details_here", "read", "called node", works_in_minority=True)
class NodeDetailsHere(Command[NodeDetails]):
    """Return the node's part of ``node_details``."""


class NodeCommand[Result](Command[Result]):
    node: str


@declare("node_usage", "read", timeout_s=COMMIT_TIMEOUT_S, works_in_minority=True)
class GetNodeUsage(NodeCommand[NodeUsage]):
    """Return the resource usage of a node."""


@declare("node_log", "read", works_in_minority=True)
class ReadNodeLog(NodeCommand[NodeLog]):
    """Read a node's log through any node of its machine, or else from the machine's report."""

    level: str = LEVELS[0]
    search: str = ""
    before: str = ""
    count: int = MAX_ENTRIES


@declare("local_node_log", "read", "called node", works_in_minority=True)
class ReadLocalNodeLog(ReadNodeLog):
    """Read the log of a node on the called node's machine."""


@declare("report_node_exit", "write", "called node", timeout_s=5)
class ReportNodeExit(NodeCommand[None]):
    """Keep the end of a node's log in memory until that node is back. Its supervisor sends this."""

    log: NodeLog


@declare("drain", "write")
class Drain(NodeCommand[DrainStatus]):
    """Put a node into maintenance mode, in which it transfers its leaderships."""

    close_clients: bool = False


@declare("undrain", "write")
class Undrain(NodeCommand[DrainStatus]):
    """Take a node out of maintenance mode."""


@declare("drain_status", "read", works_in_minority=True)
class GetDrainStatus(NodeCommand[DrainStatus]):
    """Return the progress of a drain."""


class PendingTransfers(Struct, frozen=True):
    pending: int


@declare("prepare_stop", "write", "called node", timeout_s=5)
class PrepareStop(Command[PendingTransfers]):
    """Report ``stop_requested_at`` for a few seconds. With ``transfer``, repeat this until none are ``pending``."""

    transfer: bool = False


@declare("refuse_clients", "write", "called node", timeout_s=5)
class RefuseClients(Command[None]):
    """Disconnect the node's applications, and refuse new ones for ``seconds``."""

    SINCE_FORMAT: ClassVar[int] = 17
    seconds: float


@declare("shutdown", "write", "called node", works_in_minority=True)
class Shutdown(Command[None]):
    """Transfer the node's leaderships, and exit with status 0."""


class Transferred(Struct, frozen=True, rename={"source": "from", "target": "to"}):
    source: str
    target: str
    unavailable_ms: float
    term: int


@declare("transfer_leadership", "write", "queue leader", timeout_s=10, allows_console_vhost=True)
class TransferLeadership(QueueCommand[Transferred]):
    """Make ``target``, or a node that the leader chooses, the leader of a queue. It may fail with ``timeout``.

    Fail with ``conflict`` if the target is not a voter, is drained, is already the leader or, with
    ``if_caught_up``, lags. With ``if_empty``, pause the publishers until the queue is empty, so that nothing is
    redelivered, and fail with ``conflict`` if that takes more than a moment.
    """

    target: str | None = None
    if_caught_up: bool = False
    if_empty: Annotated[bool, Since(17)] = False


@declare("balance", "read", works_in_minority=True)
class GetBalance(Command[Balance]):
    """Return the distribution of queue leaders."""


class Rebalanced(Struct, frozen=True):
    moves: tuple[LeaderMove, ...]


@declare("rebalance", "write")
class Rebalance(Command[Rebalanced]):
    """Transfer some leaderships, and return the transfers. Repeat this until there are none."""

    max_moves: Positive = 50


@declare("set_automatic_balance", "write")
class SetAutomaticBalance(Command[None]):
    """Turn automatic rebalancing on or off."""

    on: bool


@declare("add_replica", "write", allows_console_vhost=True)
class AddReplica(QueueCommand[None]):
    """Add a replica on ``node``. With ``idempotent``, succeed if it is already there."""

    node: str
    idempotent: bool = False


@declare("remove_replica", "write", allows_console_vhost=True)
class RemoveReplica(AddReplica):
    """Remove the replica on ``node``. With ``idempotent``, succeed if there is none."""
