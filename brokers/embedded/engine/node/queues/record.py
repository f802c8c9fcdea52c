"""A node's state of one queue, with or without a local replica."""

from __future__ import annotations

from dataclasses import dataclass

from brokers.embedded.engine.core.queue.settings import QueueSettings
from brokers.embedded.engine.core.queue_protocol.expiry_and_limits import NEVER

PolicyNames = tuple[str | None, str | None]
"""The names of a queue's effective policy and operator policy."""


@dataclass(slots=True)
class QueueRecord:
    """The state that ``Queues`` holds for a queue until it is deleted.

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
    is_awaiting_start: bool = False
    """True if this node will lead the queue as soon as its settings are current."""
    next_due: int = NEVER
    """The earliest time of the queue in the timer heap."""
    has_followed_leader: bool = False
    election_started_at: float | None = None
    """The loop time at which the local replica lost the leader that it followed, for measuring failovers."""
