"""The adapter interface for finding messages: waiting ones, dead letters and those in a queue's history."""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field

from brokers.domain.content import SourceKey
from brokers.domain.stream_gaps import Gap
from brokers.embedded.engine.control.message_rows import Message
from brokers.embedded.engine.control.message_selection import MessageSelection as MessageSelection


@dataclass(frozen=True, slots=True)
class ScanPage:
    """The matches in one part of a selection. It may be empty although more matches follow."""

    messages: Sequence[Message]
    resume_at: int | None
    """The argument that continues the scan, or None if it has reached the end."""
    searched: int
    remaining: int
    """The approximate numbers of messages in this part and after it, for a progress bar."""
    search_gaps: Mapping[str, int] = field(default_factory=dict)
    """The number of messages that could not be examined completely, by reason (``SearchGap``)."""
    gaps: Sequence[Gap] = ()
    """The ranges of a RabbitMQ stream that could not be read."""


class MessageBrowser(ABC):
    """Finds messages without removing them.

    All methods raise ``ClusterError``: ``NotFound`` for a missing or replaced queue, and ``RequestRejected`` for
    a criterion that the broker cannot evaluate. No criterion is ever ignored.
    """

    @abstractmethod
    def bound(self, queue: SourceKey, selection: MessageSelection) -> MessageSelection:
        """Return a selection of the messages that match now, and of no others later. This is idempotent."""

    @abstractmethod
    def scan(
        self,
        queue: SourceKey,
        selection: MessageSelection,
        *,
        count: int,
        max_bytes: int,
        newest_first: bool = False,
        resume_at: int | None = None,
    ) -> ScanPage:
        """Search for a short time, and return up to ``count`` matches with ``max_bytes`` of each body."""
