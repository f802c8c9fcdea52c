"""Cluster status, nodes and replicas."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Annotated, ClassVar, TypedDict

from msgspec import Struct

from brokers.embedded.engine.control.api.base import (
    COMMIT_TIMEOUT_S,
    Command,
    Positive,
    QueueCommand,
    Result,
    declare,
)
from brokers.embedded.engine.control.log_rows import LEVELS, MAX_ENTRIES, NodeLog
from brokers.embedded.engine.control.overview_rows import NodeDetails, RaftMember
from brokers.embedded.engine.control.rows import Balance, DrainStatus, LeaderMove, NodeUsage, QueueState, Row
from brokers.embedded.engine.control.site_rows import SiteRole
from brokers.embedded.engine.core.formats import Since


class Pong(Struct, frozen=True):
    node: str
    version: str
    build: str


@declare("ping", "read", "called node", works_in_minority=True)
class Ping(Command[Pong]):
    """Return the node's name, version and build (compiled or interpreted)."""


class ClusterName(TypedDict):
    id: str
    name: str


class ClusterInfo(ClusterName):
    nodes: Mapping[str, bool]


@declare("cluster_info", "read")
class GetClusterInfo(Command[ClusterInfo]):
    """Return the cluster's identity, and whether the called node can reach each node."""


class MetadataStatus(TypedDict, total=False):
    """The metadata's Raft group. It is empty until the node has computed its first statistics."""

    leader: str | None
    term: int
    voters: list[str]
    state: QueueState
    format: int
    pending_format: str
    """See ``ClusterDirectory.describe_pending_format``."""


class ClusterStatus(TypedDict):
    version: int
    cluster: ClusterName
    answered_by: str
    metadata: MetadataStatus
    site_role: SiteRole
    nodes: list[Row]


class Snapshot(ClusterStatus):
    queues: list[Row]


@declare("snapshot", "read", works_in_minority=True)
class GetSnapshot(Command[Snapshot]):
    """Return the status of the cluster. If ``queues`` is false, the list of queues is empty."""

    queues: bool = True

    def encode_result(self, result: object) -> object:
        return result  # Already plain JSON. Copying thousands of queues would stall the node.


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


class NodeCommand(Command[Result]):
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
