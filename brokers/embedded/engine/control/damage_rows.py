"""The results of the control API methods for damaged disks."""

from __future__ import annotations

from dataclasses import dataclass


@dataclass(frozen=True, slots=True)
class LostRecord:
    """A log entry without an intact copy. Its unsettled messages have the positions from ``first`` to ``last``."""

    index: int
    messages: int | None
    """The number of unsettled messages in the entry, or None if its contents are unknown."""
    first: int | None = None
    last: int | None = None
    published_at: float | None = None
    """Unix time at which the messages were published, if known."""

    @property
    def positions(self) -> str:
        """The range of positions as text, or an empty string if it is unknown."""
        if self.first is None:
            return ""
        return str(self.first) if self.last in (None, self.first) else f"{self.first}-{self.last}"


@dataclass(frozen=True, slots=True)
class QueueDamage:
    """A queue's replica that needs records of which it has no intact copy (``damage_report``)."""

    vhost: str
    name: str
    kind: str
    """``queue``, or ``delayed`` for the internal queue of a delayed exchange."""
    node: str
    is_fenced: bool
    """True if no replica can serve the queue, so that it needs ``salvage_queue``."""
    description: str
    lost_messages: int
    """The number of messages that are known to be lost. It is a lower bound if ``is_exact`` is false."""
    is_exact: bool
    records: tuple[LostRecord, ...]
    """The first 100 lost records."""
    unreachable: tuple[str, ...]
    """Nodes with a replica that did not answer, and may have an intact copy."""


@dataclass(frozen=True, slots=True)
class SalvageResult:
    """The effect of ``salvage_queue``."""

    node: str
    """The node from whose replica the queue is rebuilt."""
    salvaged_messages: int
    lost_messages: int
    is_exact: bool
    """If false, more messages may be lost, and acknowledged ones may be delivered again."""
    records: tuple[LostRecord, ...]
    unreachable: tuple[str, ...]
