"""The port ``Cluster``: all that the console knows of a broker cluster, whichever kind it is.

Pages and operations are written against this module alone. An implementation turns what its broker says
into the records below and says by ``refusals`` what it can't do and why.
"""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections.abc import AsyncGenerator, Callable, Collection, Mapping, Sequence
from contextlib import AbstractContextManager, nullcontext
from dataclasses import dataclass, field, replace
from typing import TYPE_CHECKING, Literal, Self

from brokers.adapters.health import Health
from brokers.engine.control import rows
from brokers.engine.control.rows import LeaderChange as LeaderChange
from brokers.engine.control.rows import Node as Node
from brokers.engine.control.rows import Replica as Replica
from brokers.engine.core.model.topology import CONSOLE_VHOST as CONSOLE_VHOST
from brokers.shared.translatable import gettext as _

if TYPE_CHECKING:
    from brokers.adapters.administration import Administration
    from brokers.adapters.amqp_client import AmqpClient
    from brokers.adapters.clients import Clients
    from brokers.adapters.content import Content
    from brokers.adapters.dead_letters import DeadLetters
    from brokers.adapters.histories import Histories
    from brokers.adapters.logs import Logs
    from brokers.adapters.messages import Messages
    from brokers.adapters.nodes import Nodes
    from brokers.adapters.republishing import ClientPublisher
    from brokers.adapters.retained import Retained
    from brokers.adapters.shovels import Shovels
    from brokers.adapters.topology import Topology

Capability = Literal[
    "transfer_leadership",
    "close_connection",
    "change_topology",
    "test_route",
    "peek",
    "publish",
    "administer",
    "default_queue_type",
    "drain",
    "rebalance",
    "automatic_balance",
    "change_replicas",
    "change_nodes",
    "restart_node",
    "back_up",
    "archive",
    "replay",
    "demo",
    "drill",
    "kill_leader",  # of one queue, while its node goes on
    "shovel",
    "tell_lag",
    "tell_pace",
]
Fault = Literal["kill", "pause", "resume"]

QueueKey = tuple[str, str]
"""A queue's vhost and name."""


class ClusterError(Exception):
    """Something asked of a cluster did not happen; the text says what and why, for the operator to read."""


class ClusterUnavailable(ClusterError):
    """No node of the cluster answered."""


class NotFound(ClusterError):
    """The cluster answered, and has no such thing."""


class Refused(ClusterError):
    """The cluster answered, and would not do it."""


class NotNow(Refused):
    """The cluster answered, and cannot do it at the moment: there is no leader, or too much else to do."""


class OutcomeUnknown(ClusterError):
    """The cluster was asked, and was lost before it answered: it may have been done or not."""


@dataclass(frozen=True, slots=True)
class Queue(rows.Queue):
    """One queue, what is in it and who has its copies."""

    on_disk: bool = False
    """Not replicated, and still there when its one node comes back."""
    leader_stays: bool = False
    """Nothing moves its leader to another node, so it doesn't count when leaderships are spread."""

    @property
    def key(self) -> QueueKey:
        """What identifies the queue within its cluster."""
        return self.vhost, self.name

    @property
    def is_internal(self) -> bool:
        """True if the queue is in the console's reserved virtual host, and therefore hidden from lists."""
        return self.vhost == CONSOLE_VHOST

    @property
    def led(self) -> bool:
        """Whether somebody leads it: without a leader it takes and delivers nothing."""
        return self.leader is not None and self.state == "running"

    @property
    def replicated(self) -> bool:
        """Whether copies on several nodes are kept by consensus; others live on one node."""
        return self.type in ("quorum", "stream")

    @property
    def policy_kinds(self) -> tuple[str, str]:
        """What a policy for it may apply to, besides ``all``."""
        return "queues", "streams" if self.type == "stream" else f"{self.type}_queues"

    @property
    def in_memory(self) -> bool:
        """Whether it is gone when its one node stops."""
        return not self.replicated and not self.on_disk

    @property
    def lacks_statistics(self) -> bool:
        """True if the message counts are unknown. Temporary queues are exempt: many never report any."""
        return self.messages is None and not (self.exclusive or self.auto_delete)

    @property
    def present(self) -> int:
        """How many of the replicas run."""
        return sum(replica.present for replica in self.replicas)

    def has_majority_without(self, node: str, added: int = 0) -> bool:
        """Return whether a majority is online after ``added`` new voters replace the replica on ``node``."""
        remaining = [replica for replica in self.replicas if replica.node != node]
        online = sum(replica.role in ("leader", "follower") for replica in remaining)
        return 2 * (online + added) > len(remaining) + added

    @property
    def worst_lag(self) -> int | None:
        """How many entries the last running replica is behind, None when that is not known of any."""
        lags = [replica.behind for replica in self.replicas if replica.role in ("follower", "learner")]
        return max((lag for lag in lags if lag is not None), default=None)

    def with_counts(self, ready: int, consumers: int) -> Self:
        """Return a copy with these counts. Its size is unknown if the statistics describe other messages."""
        messages = ready + (self.unacked or 0)
        size = self.bytes if messages == self.messages else None
        return replace(
            self, ready=ready, messages=messages, bytes=size if messages else 0, consumers=consumers
        )

    def without_counts(self) -> Self:
        """Return a copy whose message counts are unknown."""
        return replace(self, ready=None, messages=None, bytes=None)


@dataclass(frozen=True, slots=True)
class Change:
    """What is new about a cluster. A ``full`` one replaces everything known before it.

    ``lost`` instead says that the cluster does not answer any more, and why; the implementation goes on
    trying by itself and continues with a full change.
    """

    full: bool = False
    nodes: Sequence[Node] = ()
    queues: Sequence[Queue] = ()
    removed_queues: Sequence[QueueKey] = ()
    removed_nodes: Sequence[str] = ()
    rates: Mapping[str, float] = field(default_factory=dict)
    """Those of the whole cluster that it tells by itself, by their names in ``Queue``: what is published once and
    goes to two queues would be two in the sum of these."""
    cluster_name: str | None = None
    answered_by: str | None = None
    lost: str | None = None
    health: Health | None = None
    """The result of ``Cluster.health``. Only ``Cluster.watch`` sets it."""

    @property
    def application_queues(self) -> list[Queue]:
        """``queues`` without the console's own. Operations on nodes and replicas must use ``queues``."""
        return [queue for queue in self.queues if not queue.is_internal]


@dataclass(frozen=True, slots=True)
class Transfer:
    """What a transfer of leadership came to."""

    source: str | None
    target: str
    unavailable_ms: float | None
    term: int


@dataclass(frozen=True, slots=True)
class ConnectionTest:
    """What came of trying to reach a cluster that does answer."""

    version: str
    running: int
    """Of its ``nodes``."""
    nodes: int
    queues: int
    troubles: tuple[str, ...] = ()
    """What is wrong all the same, such as an address that leads nowhere; whole sentences."""


class Cluster(ABC):
    """One broker cluster. Blocking calls for views and tasks, an asynchronous stream for the live pages.

    An instance may be shared between threads. All methods raise ``ClusterError`` (its subclasses say which
    kind) and nothing else for what goes wrong on the cluster's side.
    """

    refusals: Mapping[Capability, str] = {}
    """What this kind of cluster can't do: capability -> reason, shown beside the disabled button.

    Reasons of a class are ``translatable.gettext_noop``: there is no language yet when it is made."""

    probe_vhost: str = "/"
    """The virtual host in which drills declare their probe queues."""

    def refusals_of(self, queue: Queue) -> Mapping[Capability, str]:
        """``refusals``, and what can't be done to queues of this one's type."""
        return self.refusals

    def release_warnings(self) -> tuple[str, ...]:
        """Return the warnings about the broker's release that every plan includes."""
        return ()

    @abstractmethod
    def snapshot(self) -> Change:
        """Everything, now, as a full ``Change``."""

    def health(self) -> Health | None:
        """Run the health checks, or return None if this kind of cluster has none.

        A check that fails is reported in ``Health.unreadable`` and raises no error.
        """
        return None

    def trial(self) -> ConnectionTest:
        """Try to reach it, for whoever has just said how. Raises as everything does."""
        found = self.snapshot()
        versions = {node.version for node in found.nodes if node.version}
        running = sum(node.running for node in found.nodes)
        return ConnectionTest(
            ", ".join(sorted(versions)), running, len(found.nodes), len(found.application_queues)
        )

    @abstractmethod
    def queue(self, vhost: str, name: str) -> Queue:
        """One queue, now. Raises ``NotFound``."""

    def recount(self, queue: Queue) -> Queue:
        """Return ``queue`` with current counts instead of statistics. They are None if it is deleted or down."""
        try:
            return self.queue(*queue.key)
        except NotFound:
            return queue.without_counts()

    def recount_all(self, queues: Sequence[Queue]) -> list[Queue]:
        with self.batch():
            return [self.recount(queue) for queue in queues]

    def has_queue(self, key: QueueKey) -> bool:
        try:
            self.queue(*key)
        except NotFound:
            return False
        return True

    def count_ready(self, key: QueueKey) -> int | None:
        """Return a queue's current number of ready messages, or None if it is unknown. Raises ``NotFound``."""
        return self.queue(*key).ready

    def batch(self) -> AbstractContextManager[object]:
        """Return a context in which this thread's calls may share a connection. It must not stay idle for long."""
        return nullcontext()

    def raft_view(self, keys: Collection[QueueKey]) -> dict[QueueKey, Queue]:
        """Return the queues among ``keys`` that exist, with the members, voters and leader that Raft reports.

        Membership changes must be based on this method: ``snapshot`` may show a learner as a follower.
        """
        if len(keys) == 1:
            return {key: self.queue(*key) for key in keys if self.has_queue(key)}
        return {queue.key: queue for queue in self.snapshot().queues if queue.key in keys}

    @abstractmethod
    def transfer_leadership(self, vhost: str, name: str, target: str | None) -> Transfer:
        """Make the replica on node ``target`` (None: the cluster's choice) the queue's leader.

        Raises ``NotFound``, ``Refused`` (no quorum, target not caught up ...) and ``OutcomeUnknown``.
        """

    def content(self) -> Content:
        """Definitions and whole queues, for backups. Raises ``Refused`` where there is no such thing."""
        raise Refused(_("this kind of cluster has no backups of its queues"))

    def dead_letters(self) -> DeadLetters:
        """Dead letters and what can be done to them. Raises ``Refused`` where nothing can."""
        raise Refused(_("this console cannot look into the dead letters of this kind of cluster"))

    def logs(self) -> Logs:
        """The logs of queues, for archives. Raises ``Refused`` where there is no such thing."""
        raise Refused(_("this kind of cluster has no archive of its queues"))

    def retained(self) -> Retained:
        """What queues retain, for history and replay. Raises ``Refused`` where nothing is retained."""
        raise Refused(_("this kind of cluster does not retain settled messages"))

    def histories(self) -> Histories | None:
        """Which queues have a history; None where each has, as far as ``retained`` can be had at all."""
        return None

    def client_publisher(self) -> ClientPublisher | None:
        """Return the rules for publishing stored messages again, or None if the broker does that unaltered."""
        return None

    def clients(self) -> Clients:
        """Connections, channels and consumers. Raises ``Refused`` where they cannot be seen."""
        raise Refused(_("this console cannot see the clients of this kind of cluster"))

    def topology(self) -> Topology:
        """Exchanges, bindings and policies. Raises ``Refused`` where they cannot be seen."""
        raise Refused(_("this console cannot see the topology of this kind of cluster"))

    def messages(self) -> Messages:
        """Looks into queues and publishes. Raises ``Refused`` where that cannot be done."""
        raise Refused(_("this console cannot look at the messages of this kind of cluster"))

    def administration(self) -> Administration:
        """Virtual hosts, users, permissions and policies. Raises ``Refused`` where they are out of reach."""
        raise Refused(_("this console does not administer this kind of cluster"))

    def node_control(self) -> Nodes:
        """Maintenance, balance and membership of nodes. Raises ``Refused`` where they are out of reach."""
        raise Refused(_("the nodes of this kind of cluster are not within the console's reach"))

    def connector(
        self, but: str = "", vhost: str = "/", connection_name: str = ""
    ) -> Callable[[], AmqpClient]:
        """Connects the console itself to any node but that one.

        Where they are is found out now: whoever connects later may do so because the cluster is in trouble.
        """
        raise Refused(_("this console can't be a client of this kind of cluster"))

    def signal_refusal(self, node: Node, fault: Fault) -> str:
        """Why ``signal`` could not do that to the process of ``node``; empty when it could."""
        return _("The processes of this kind of cluster are not within the console's reach.")

    def signal(self, node: Node, fault: Fault) -> None:
        """Kill, pause or resume the process that ``node`` names. Raises ``Refused`` where it is out of reach."""
        raise Refused(_("the processes of this kind of cluster are not within the console's reach"))

    def kill_leader(self, vhost: str, name: str, node: str) -> None:
        """Kill the process that leads a queue on ``node``. Raises ``Refused`` where there is none."""
        raise Refused(self.refusals["kill_leader"])

    def shovels(self) -> Shovels:
        """Shovels that run in this cluster. Raises ``Refused`` where there are none."""
        raise Refused(_("this kind of cluster has no shovels"))

    def amqp_addresses(self) -> tuple[str, ...]:
        """Where AMQP clients connect, such as amqps://host:5671. Raises ``Refused`` where that is not known."""
        raise Refused(_("this console does not know where clients of this kind of cluster connect"))

    @abstractmethod
    def watch(self) -> AsyncGenerator[Change, None]:
        """A full ``Change``, then what changes, a few times a second at most, for ever.

        Does not end or raise when the cluster is lost: yields ``Change(lost=...)``, tries again with
        growing pauses, and continues with a full one.
        """
