"""The results of the control API methods for a standby site."""

from __future__ import annotations

from dataclasses import dataclass
from typing import Final, Literal

from brokers.embedded.engine.control.open_literal import OpenLiteral
from brokers.embedded.engine.core.metadata.site import SiteRole as SiteRole

LagReason = OpenLiteral["copying", "catching-up", "replacing", "no-source-leader", "no-leader"]
"""Why a queue is behind.

- ``copying``: the standby reads a base snapshot, and has no complete state of the queue until that is done.
- ``catching-up``: log entries remain to be read.
- ``replacing``: a new copy is complete, and waits for the other queues before it replaces the previous one.
- ``no-source-leader``, ``no-leader``: the queue has no leader on the primary, or on the standby.
"""
FIRST_SYNC: Final = "the first sync is not complete"
"""The ``promotion_blocker`` of a standby that has never had a recovery point."""


@dataclass(frozen=True, slots=True)
class LaggingQueue:
    """A queue, or the internal queue of a delayed exchange, that the latest round did not replicate completely."""

    vhost: str
    name: str
    reason: LagReason
    copied_messages: int = 0
    total_messages: int = 0
    """While ``copying``, the messages in the base snapshot."""


@dataclass(frozen=True, slots=True)
class ReplicationProgress:
    """The standby's report on its latest round."""

    queues: int = 0
    """The number of queues that the primary replicates."""
    behind_count: int = 0
    behind: tuple[LaggingQueue, ...] = ()
    """The first 100 queues that are behind."""
    problem: str = ""
    """The error that stops the replication, or an empty string."""
    promotion_blocker: str = ""
    """The reason why the standby is not promotable, or an empty string."""
    clock_skew_s: float = 0.0
    """The primary's time minus the standby's system time."""
    failed_definitions: tuple[str, ...] = ()
    """The first 20 definitions that the standby cannot replicate, each with the reason."""
    behind_lag_s: float = 0.0
    """The extra lag in seconds of the queues in ``behind``. If positive, the recovery point excludes them."""


@dataclass(frozen=True, slots=True)
class OtherSite:
    """The other site of a pair, as of the last contact."""

    name: str
    addresses: tuple[str, ...]
    """The ``host:port`` of its cluster ports."""
    role: SiteRole | None
    """None if there has been no contact since the answering node started."""
    epoch: int | None
    last_contact_s: float | None
    is_connected: bool
    has_detached: bool = False
    """True if it has detached or replaced this site."""


@dataclass(frozen=True, slots=True)
class SiteStatus:
    """The state of this site and of the replication (``standby_status``)."""

    name: str
    role: SiteRole
    epoch: int
    """Raised by every promotion. It is 0 until the cluster first gets a standby."""
    is_active: bool
    """True if the site serves AMQP clients: it is the primary, and ``max_lag_s`` does not block it."""
    other_site: OtherSite | None
    """None if the cluster has no standby."""
    promotable: bool
    """True if the standby, which may be the other site, has a complete state of all queues and room to serve."""
    recovery_point_s: float | None
    """Every message that was confirmed more than this long ago is on the standby. None if that is unknown.

    See ``ReplicationProgress.behind_lag_s`` for the exceptions.
    """
    max_lag_s: float | None
    is_lag_enforced: bool
    """True while a lag limit binds the primary, which it does not before the standby's first sync."""
    promotion_wait_s: float | None
    """On a standby, the time until a primary that enforces ``max_lag_s`` has certainly stopped serving.

    None if nothing stops the primary, so that a forced promotion can leave two active sites.
    """
    transient_queues: int
    """The number of non-durable, exclusive and auto-delete queues on this site. They are not replicated."""
    rolled_back_queues: int
    """The number of queues in ``ROLLBACK_VHOST``, whose newest messages the primary lost in a rollback."""
    progress: ReplicationProgress
    enforced_lag_s: float | None = None
    """The lag limit in force. It is stricter than ``max_lag_s`` until the standby has acknowledged a change."""
    is_in_doubt: bool = False
    """True on a primary that has not reached its standby since a restart. It serves only the queues in use."""

    @property
    def full_recovery_point_s(self) -> float | None:
        """The recovery point of all queues, without exceptions."""
        return None if self.recovery_point_s is None else self.recovery_point_s + self.progress.behind_lag_s


@dataclass(frozen=True, slots=True)
class StrandedQueue:
    """A queue of a former primary. The other site never received its messages from position ``first`` on."""

    vhost: str
    name: str
    kind: Literal["queue", "delayed"]
    first: int
    messages: int
