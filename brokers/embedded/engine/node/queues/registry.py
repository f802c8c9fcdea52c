"""A node's state of each queue, with or without a local replica."""

from __future__ import annotations

from collections import defaultdict
from dataclasses import dataclass

from brokers.embedded.engine.core.lease import TopologyLease
from brokers.embedded.engine.core.queue.settings import QueueSettings
from brokers.embedded.engine.core.queue_protocol.expiry_and_limits import NEVER
from brokers.embedded.engine.node.queues.replicas import QueueReplica

PolicyNames = tuple[str | None, str | None]
"""The names of a queue's effective policy and operator policy."""


@dataclass(slots=True)
class QueueRecord:
    """The state that a node holds for a queue until it is deleted.

    A record can exist before the queue's metadata does, because a leader's ``Hello`` can arrive first.
    """

    vhost: str = ""
    """The virtual host that is charged for the queue's work. Unlike the metadata, it lasts until the removal."""
    leader: int = 0
    """The node of the latest leader that announced itself, or 0."""
    term: int = 0
    """The term of that leader."""
    is_unannounced: bool = False
    """True while the leader of a transient queue is known from the metadata, but has not announced itself."""
    settings: QueueSettings | None = None
    is_outdated: bool = False
    """True while ``settings`` do not reflect an applied policy change."""
    policies: PolicyNames = (None, None)
    next_due: int = NEVER
    """The earliest time of the queue in the timer heap."""
    has_followed_leader: bool = False
    election_started_at: float | None = None
    """The loop time at which the local replica lost the leader that it followed, for measuring failovers."""


class QueueRegistry:
    """The records and replicas of a node's queues, which its routing and its leaders share."""

    def __init__(self, lease: TopologyLease) -> None:
        self._lease = lease
        self.replicas: dict[int, QueueReplica] = {}
        self.records: defaultdict[int, QueueRecord] = defaultdict(QueueRecord)
        """By Raft group ID. Read it with ``get`` if the queue may be deleted, so that no record is left behind."""
        self.unmeasured: dict[int, None] = {}
        """The replicas whose size may have changed. ``Shares`` clears it."""
        self.stale_stats: set[int] = set()
        """Queues, led by this node now or until recently, whose statistics may have changed.

        ``QueueRows`` clears it.
        """
        self.changed_groups: set[int] = set()
        """Queues whose existence, settings, local replica or leader has changed. ``ClusterRows`` clears it."""

    def leader_of(self, group: int) -> int:
        """Return the node of the queue's latest leader that announced itself, or 0. It may be unreachable."""
        record = self.records.get(group)
        return 0 if record is None else record.leader

    def term_of(self, group: int) -> int:
        """Return the term of the queue's latest leader that announced itself, or 0."""
        record = self.records.get(group)
        return 0 if record is None else record.term

    def vhost_of(self, group: int) -> str:
        record = self.records.get(group)
        return "" if record is None else record.vhost

    def policies_of(self, group: int) -> PolicyNames:
        record = self.records.get(group)
        return (None, None) if record is None else record.policies

    def settings(self, group: int) -> QueueSettings | None:
        """Return a queue's last known settings, or None. Only report them: they may be outdated."""
        record = self.records.get(group)
        return None if record is None else record.settings

    def current_settings(self, group: int) -> QueueSettings | None:
        """Return a queue's settings if they reflect every acknowledged metadata change, or else None.

        While this returns None, the queue's leader is not started, receives nothing and does not run, and no
        history or replica of the queue is removed. See docs/design/partitions.md#current-settings.
        """
        return None if self.has_outdated_settings(group) else self.settings(group)

    def has_outdated_settings(self, group: int) -> bool:
        """Return whether an acknowledged metadata change may be missing from a queue's settings."""
        record = self.records.get(group)
        return (record is not None and record.is_outdated) or not self._lease.is_current()

    def mark_changed(self, group: int) -> None:
        """Mark a queue's statistics as outdated, because this node may no longer lead it."""
        self.changed_groups.add(group)
        self.stale_stats.add(group)
        self.unmeasured[group] = None
