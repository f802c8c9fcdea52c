"""The records through which the console, the supervisors and the archivers coordinate the continuous archive."""

from __future__ import annotations

from dataclasses import dataclass
from typing import Final

ARCHIVER_LEASE_S: Final = 4.0
"""An archiver may start rounds for this long after it has sent a heartbeat that confirmed it as the writer."""


@dataclass(frozen=True, slots=True)
class ArchiveConfig:
    """The settings of a site's archive. They contain no key, and are not replicated to a standby."""

    revision: int
    """Incremented by each change."""
    name: str
    store: str
    """Empty for the ``MQ_BACKUPS`` of each machine."""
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
