"""The adapter interface for archiving: reads the Raft logs of queues entry by entry."""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from typing import Any, Final

from brokers.adapters.interfaces.content import DELAYED, Definitions, SourceKey
from brokers.embedded.engine.control.archive_rows import ARCHIVER_LEASE_S as ARCHIVER_LEASE_S
from brokers.embedded.engine.control.archive_rows import ArchiveConfig as ArchiveConfig
from brokers.embedded.engine.control.archive_rows import ArchiverReport as ArchiverReport
from brokers.embedded.engine.control.archive_rows import ArchiveState as ArchiveState

METADATA_GROUP: Final = 0
"""The Raft group of the definitions."""


@dataclass(frozen=True, slots=True)
class LogHead:
    """The last applied entry of a Raft group on its leader ``node``. ``checksum`` covers the log up to it."""

    node: str
    term: int
    index: int
    checksum: int


@dataclass(frozen=True, slots=True)
class LogHeads:
    """One node's Raft log positions by group ID: ``heads`` for the groups it leads, ``terms`` for all replicas.

    ``boot`` changes when the node restarts.
    """

    node: str
    boot: str
    heads: Mapping[int, LogHead]
    terms: Mapping[int, int]


@dataclass(frozen=True, slots=True)
class LoggedQueue:
    """A queue whose Raft log can be archived, with replicas on ``nodes``.

    ``group`` is the Raft group ID, which distinguishes queues that reuse a name. If ``delayed`` is set, the
    log holds the messages of the delayed exchange with that name.
    """

    group: int
    vhost: str
    name: str
    arguments: Mapping[str, Any]
    nodes: Sequence[str]
    delayed: bool = False

    @property
    def key(self) -> SourceKey:
        """The key that identifies the queue in backups."""
        return (self.vhost, self.name, DELAYED) if self.delayed else (self.vhost, self.name)


@dataclass(frozen=True, slots=True)
class TopologySnapshot:
    """The cluster's definitions and replicated queues as of entry ``index`` of the metadata Raft log."""

    cluster: str
    index: int
    definitions: Definitions
    nodes: Sequence[str]
    queues: Sequence[LoggedQueue]
    epoch: int = 0
    is_writable: bool = True
    """False on a standby site and on a former primary."""


@dataclass(frozen=True, slots=True)
class LogChunk:
    """Consecutive entries of a queue's Raft log, encoded for a backup archive.

    Reading resumes at byte ``skip`` of the entry at index ``at``.
    """

    data: bytes
    at: int
    skip: int


@dataclass(frozen=True, slots=True)
class QueueSnapshot:
    """A queue's serialized state at Raft log ``index``.

    The node delays compaction so that its messages can be read.
    """

    index: int
    state: bytes
    messages: int
    bytes: int


class Logs(ABC):
    """Reads the Raft logs of queues, so that a continuous backup can archive them.

    All methods raise ``ClusterError`` and its subclasses.
    """

    @abstractmethod
    def heads(self, node: str, read: Mapping[int, int]) -> LogHeads:
        """Return the last applied entry of each Raft group that ``node`` leads.

        ``read`` maps each Raft group ID to the last archived index. The node retains later entries for a few
        minutes.
        """

    @abstractmethod
    def topology_snapshot(self, node: str | None = None) -> TopologySnapshot:
        """Return the definitions and the queues that have a Raft log, as ``node`` or any node knows them."""

    @abstractmethod
    def read(self, node: str, group: int, first: int, last: int, skip: int, max_bytes: int) -> LogChunk:
        """Read about ``max_bytes`` of a queue's Raft log entries from ``node``.

        Raises ``NotFound`` if they were compacted.
        """

    @abstractmethod
    def open_snapshot(self, node: str, group: int, index: int) -> QueueSnapshot:
        """Return a snapshot of a queue at Raft ``index`` or later, after which archiving its log can resume."""

    @abstractmethod
    def archive_state(self) -> ArchiveState:
        """Return the archive's settings, and the archivers that are running."""

    @abstractmethod
    def configure_archive(self, config: ArchiveConfig) -> None:
        """Store the archive's settings. Raises ``RequestRejected`` unless their revision is higher."""

    @abstractmethod
    def send_heartbeat(self, report: ArchiverReport) -> ArchiveState:
        """Acquire, renew or release the lease. The caller holds it if ``writer`` in the result is its token."""
