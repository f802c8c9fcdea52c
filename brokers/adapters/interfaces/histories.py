"""The adapter interface for recording a copy of a queue's messages (its history) on brokers that keep none."""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections.abc import Mapping, Sequence
from dataclasses import dataclass

from brokers.adapters.interfaces.topology import Binding
from brokers.domain.console_queues import HISTORY_STREAM_PREFIX as HISTORY_STREAM_PREFIX
from brokers.domain.types import QueueKey


@dataclass(frozen=True, slots=True)
class HistoryLimits:
    """The maximum size and age of a queue's message history. The oldest messages are removed first."""

    bytes: int
    seconds: int


@dataclass(frozen=True, slots=True)
class HistorySources:
    """A queue's bindings: those that can be copied to its history stream (``included``), and the others.

    Messages that arrive through an ``excluded`` binding are missing from the queue's message history.
    """

    included: Sequence[Binding]
    excluded: Sequence[Binding]


class Histories(ABC):
    """Enables and disables message history: a stream that keeps a copy of each message routed to a queue.

    The copies let users browse and replay messages that were already consumed. All methods raise
    ``ClusterError`` and its subclasses.
    """

    @abstractmethod
    def limits_by_queue(self) -> Mapping[QueueKey, HistoryLimits]:
        """Return the queues whose messages are recorded for replay, with the max size and age of each recording."""

    @abstractmethod
    def stream_name(self, queue: QueueKey) -> str:
        """Return the name of the stream that records a copy of a queue's messages.

        Raises ``RequestRejected`` if the queue cannot have such a stream.
        """

    @abstractmethod
    def sources(self, queue: QueueKey) -> HistorySources:
        """Return a queue's bindings, split by whether they can be copied to its history stream."""

    @abstractmethod
    def enable(self, queue: QueueKey, limits: HistoryLimits) -> None:
        """Start recording the messages that are routed to a queue."""

    @abstractmethod
    def disable(self, queue: QueueKey) -> None:
        """Stop recording a queue's messages, and delete the recorded copies. Raises ``NotFound``."""

    @abstractmethod
    def sync_bindings(self) -> None:
        """Give each stream that records a queue's messages the same bindings as that queue has now."""
