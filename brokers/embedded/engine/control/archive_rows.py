"""The sources of backups and archives, and the records through which the archivers are coordinated."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from typing import Any, Final

SourceKey = tuple[str, str] | tuple[str, str, str]
"""Identifies what to back up: a queue as (vhost, name), or a delayed exchange as (vhost, name, ``DELAYED``)."""
DELAYED: Final = "delayed"
ARCHIVER_LEASE_S: Final = 4.0
"""An archiver may start rounds for this long after it has sent a heartbeat that confirmed it as the writer."""


@dataclass(frozen=True, slots=True)
class ArchiveConfig:
    """The settings of a site's archive. They contain no key, and are not replicated to a standby."""

    revision: int
    """The version of these settings, which each change increments."""
    name: str
    store: str
    """The location of the archive's store, or empty for the ``MQ_BACKUPS`` of each machine."""
    enabled: bool
    encrypted: bool
    base_hours: int
    keep_days: int
    key_id: str
    cluster_name: str


@dataclass(frozen=True, slots=True)
class ArchiverReport:
    """The heartbeat of one archiver process, which ``token`` identifies."""

    token: str
    host: str
    is_ready: bool = False
    """True if the archiver has the key and the store, and so asks for the lease."""
    is_stopping: bool = False
    problem: str = ""
    round: int = 0
    """The last round that this process wrote to the archive ``name``."""
    name: str = ""


@dataclass(frozen=True, slots=True)
class ArchiveState:
    """The archive's settings and archivers, and the state of the site."""

    config: ArchiveConfig | None
    epoch: int
    is_writable: bool
    writer: str = ""
    """The token of the archiver that holds the lease."""
    archivers: tuple[ArchiverReport, ...] = ()
    last_known_round: int = 0
    """The last round that a writer has reported to the metadata leader. It reveals a store that was rolled back."""

    @property
    def is_archiving(self) -> bool:
        return self.config is not None and self.config.enabled and self.is_writable


@dataclass(frozen=True, slots=True)
class DelayedExchange:
    """A delayed exchange, with the leader and the running ``replicas`` that store its messages."""

    vhost: str
    name: str
    group: int
    leader: str | None
    replicas: Sequence[str]

    @property
    def key(self) -> SourceKey:
        """The key that identifies this exchange's pending messages in a backup."""
        return self.vhost, self.name, DELAYED


@dataclass(frozen=True, slots=True)
class LoggedQueue:
    """A queue whose Raft log can be archived, with replicas on ``nodes``.

    Unlike its name and its Raft ``group``, the ``uid`` is never issued twice. If ``delayed`` is set, the
    log holds the messages of the delayed exchange with that name.
    """

    group: int
    uid: str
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
    definitions: Mapping[str, Sequence[Mapping[str, Any]]]
    nodes: Sequence[str]
    queues: Sequence[LoggedQueue]
    epoch: int = 0
    is_writable: bool = True
    """False on a standby site and on a former primary."""
