"""The adapter interface for nodes: maintenance, leader balance, membership and resource usage."""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections.abc import Mapping
from dataclasses import dataclass
from typing import ClassVar, Literal

from brokers.domain.content import SourceKey
from brokers.domain.errors import RequestRejected
from brokers.domain.types import Capability, QueueKey
from brokers.embedded.engine.control.damage_rows import LostRecord as LostRecord
from brokers.embedded.engine.control.damage_rows import QueueDamage as QueueDamage
from brokers.embedded.engine.control.damage_rows import SalvageResult as SalvageResult
from brokers.embedded.engine.control.log_rows import LEVELS as LEVELS
from brokers.embedded.engine.control.log_rows import MAX_SEARCH_CHARS as MAX_SEARCH_CHARS
from brokers.embedded.engine.control.log_rows import LogQuery as LogQuery
from brokers.embedded.engine.control.log_rows import NodeLog as NodeLog
from brokers.embedded.engine.control.rows import Balance, DrainStatus, LeaderMove, NodeUsage


@dataclass(frozen=True, slots=True)
class Process:
    """The process of a node on the console's machine, as the operating system reports it."""

    node: str
    pid: int
    age: float
    """Seconds since the process started."""
    state: Literal["normal", "stopped", "blocked"] = "normal"
    """``stopped`` by a signal or debugger, or ``blocked`` in the kernel, usually by a stalled disk."""
    is_supervised: bool = True
    """True if a supervisor restarts the process when it exits."""


class Nodes(ABC):
    """Manages the nodes of a cluster.

    All methods raise ``ClusterError`` subclasses: ``NotFound`` for a missing node or queue,
    ``RequestRejected``, ``TemporarilyUnavailable`` and ``OutcomeUnknown``.
    """

    unsupported_capabilities: ClassVar[Mapping[Capability, str]] = {}
    """The error text for each capability that this cluster type does not implement."""
    drain_stops_replicas: ClassVar[bool] = False
    """True if draining a node always closes its client connections and stops its quorum queue replicas."""

    def has_peer_list(self) -> bool:
        """Return whether new machines can join automatically, through ``MQ_PEERS``."""
        return False

    @abstractmethod
    def usage(self, node: str) -> NodeUsage:
        """Return a node's resource usage. Raises ``ClusterUnavailable`` if it is not running."""

    @abstractmethod
    def log(self, node: str, query: LogQuery) -> NodeLog:
        """Return entries of a node's log and its last exit, if possible also while the node is down."""

    @abstractmethod
    def drain(self, node: str, *, close_clients: bool = False) -> DrainStatus:
        """Transfer all leaderships away from a node until ``undrain``, even across restarts.

        Returns immediately; poll ``drain_status`` for progress. With ``close_clients``, the node then closes
        its connections (320 CONNECTION_FORCED) and rejects new ones.
        """

    @abstractmethod
    def undrain(self, node: str) -> DrainStatus:
        """Allow a drained node to lead queues and accept clients again."""

    @abstractmethod
    def drain_status(self, node: str) -> DrainStatus:
        """Return the progress of draining a node."""

    @abstractmethod
    def balance(self) -> Balance:
        """Return the distribution of queue leaders and the transfers that would even it out."""

    @abstractmethod
    def rebalance(self, max_moves: int = 50) -> tuple[LeaderMove, ...]:
        """Perform up to ``max_moves`` leadership transfers and return them. Repeat until none are left."""

    def set_automatic_balance(self, enabled: bool) -> None:
        """Enable or disable automatic rebalancing of queue leaders."""
        raise RequestRejected(self.unsupported_capabilities["automatic_balance"])

    @abstractmethod
    def add_replica(self, queue: QueueKey, node: str) -> None:
        """Add a replica of a queue on ``node``. It becomes a voter after catching up with the leader."""

    @abstractmethod
    def remove_replica(self, queue: QueueKey, node: str) -> None:
        """Remove a queue's replica from ``node``.

        Raises ``RequestRejected`` for the last replica, or if the remaining ones would have no majority
        online.
        """

    def add_node(self) -> str:
        """Add a node on the console's machine and return its name. It starts and joins shortly afterwards."""
        raise RequestRejected(self.unsupported_capabilities["change_nodes"])

    def invite(self) -> str:
        """Return a secret invitation with which another machine can join, once and within an hour."""
        raise RequestRejected(self.unsupported_capabilities["change_nodes"])

    def remove_node(self, node: str) -> None:
        """Permanently remove a node from the cluster.

        Raises ``RequestRejected`` while it hosts queue replicas, or if the metadata group would lose its
        quorum.
        """
        raise RequestRejected(self.unsupported_capabilities["change_nodes"])

    def restart(self, node: str) -> None:
        """Transfer a node's leaderships and shut it down gracefully, so that its supervisor restarts it.

        Raises ``RequestRejected`` if the node is not supervised.
        """
        raise RequestRejected(self.unsupported_capabilities["restart_node"])

    def process(self, node: str) -> Process | None:
        """Return a node's process, even if unresponsive, or None if it is not on the console's machine."""
        return None

    def kill(self, process: Process) -> None:
        """Kill a node's process, so that its supervisor starts a new one.

        Raises ``RequestRejected`` if the process has exited, cannot be signaled or is not supervised.
        """
        raise RequestRejected(self.unsupported_capabilities["restart_node"])

    def start_disk_scan(self, node: str) -> None:
        """Start the background scan of a node's log, unless it is already running."""
        raise RequestRejected(self.unsupported_capabilities["repair_disk"])

    def queue_damage(self, queue: SourceKey) -> QueueDamage | None:
        """Return the data loss of a queue's least damaged replica, or None unless data loss has fenced it."""
        return None

    def salvage_queue(self, queue: SourceKey, *, dry_run: bool, force: bool) -> SalvageResult:
        """Rebuild a fenced queue from its intact messages, which can take minutes.

        Raises ``RequestRejected`` if a replica can serve the queue. Without ``force`` or ``dry_run``, it is also
        raised if a replica is unreachable.
        """
        raise RequestRejected(self.unsupported_capabilities["repair_disk"])
