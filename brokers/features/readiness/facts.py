"""The input of the assessment."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from datetime import datetime
from typing import Literal

from brokers.domain.types import Queue, QueueKey

Scenario = Literal["process", "disk", "machine", "zone", "site", "purge"]
Method = Literal["failover", "restart", "replay", "standby", "archive", "backup", "forced-recovery", "none"]
"""The ways to recover, from the best to the worst."""


@dataclass(frozen=True, slots=True)
class Place:
    """The location of a node or of stored data. An empty field is unknown."""

    machine: str = ""
    disk: str = ""
    zone: str = ""
    is_identified: bool = False
    """True if ``machine`` is a boot ID. Two host names can be containers on one machine."""
    declared: str = ""
    """The value of an ``MQ_*_LOCATION`` variable. It is set only if the machine could not be detected."""


@dataclass(frozen=True, slots=True)
class Copy:
    """Data from which queues can be recovered: a standby, an archive, a backup or their own history."""

    method: Method
    place: Place
    age_s: float
    queues: frozenset[QueueKey] | None = None
    """The queues that this copy covers, or None for all replicated queues."""
    problem: str = ""
    """The reason why the copy may be unusable."""


@dataclass(frozen=True, slots=True)
class Evidence:
    """The operation that last tested a way to recover, and the downtime or restore time that it measured."""

    operation: int
    at: datetime
    has_passed: bool
    seconds: float | None
    messages: int | None = None


@dataclass(frozen=True, slots=True)
class Facts:
    now: datetime
    nodes: Mapping[str, Place] = field(default_factory=dict)
    offline_nodes: frozenset[str] = frozenset()
    queues: Sequence[Queue] = ()
    copies: Sequence[Copy] = ()
    evidence: Mapping[Method, Evidence] = field(default_factory=dict)
    console: Place = Place()
    """The console's machine, which has the backup key."""
    has_backup_key: bool = True
    key_copy: Place = Place()
    database: Place = Place()
    database_backup: Copy | None = None
    database_exclusion: str | None = None
    """The reason why backups do not contain the console's database."""
    is_backup_current: bool = False
    """True if backups are scheduled, and the latest one is at most two intervals old."""
    has_history_backups: bool = False
    """True on RabbitMQ, where a backup contains only the messages that reached a queue's history."""
    is_active: bool = True
    is_standby: bool = False
    error: str = ""
    """The reason why the cluster's state is unknown."""
