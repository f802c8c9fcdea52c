"""The adapter interface for pausing and resuming queues, and for their message groups."""

from __future__ import annotations

from abc import ABC, abstractmethod
from dataclasses import dataclass
from typing import Literal

from brokers.adapters.types import Queue, QueueKey
from brokers.engine.core.queue.arguments import MAX_RATE as MAX_RATE
from brokers.engine.core.queue.arguments import MIN_RATE as MIN_RATE


@dataclass(frozen=True, slots=True)
class MessageGroup:
    """A message group. The fields from ``position`` on describe its first message."""

    name: str
    messages: int
    position: int
    state: Literal["ready", "unacked", "delayed"]
    age: float
    """Seconds since the message was published."""
    requeues: int


@dataclass(frozen=True, slots=True)
class MessageGroups:
    """The blocked and the largest message groups of a queue."""

    header: str | None = None
    """The header that names a message's group, or None if the queue has no groups."""
    examined: int = 0
    is_complete: bool = True
    """False if the counts cover only the first ``examined`` messages."""
    ungrouped: int = 0
    largest: tuple[MessageGroup, ...] = ()
    blocked: tuple[MessageGroup, ...] = ()
    """The groups whose messages wait behind one that is unacked or delayed, oldest first."""


class TrafficControl(ABC):
    """Controls the deliveries of queues. Rates are in messages per second.

    All methods raise ``ClusterError`` subclasses. Those that make a change return the queue once it is committed.
    """

    @abstractmethod
    def pause(
        self, queue: QueueKey, *, by: str, reason: str, duration_s: int | None, resume_rate: float | None
    ) -> Queue:
        """Pause deliveries, replacing any earlier pause. ``resume_rate`` applies once the duration has passed."""

    @abstractmethod
    def resume(self, queue: QueueKey, rate: float | None) -> Queue:
        """End a pause, and limit deliveries to ``rate`` until no message is ready. None removes such a limit."""

    @abstractmethod
    def reset_breaker(self, queue: QueueKey) -> Queue:
        """Close the circuit breaker without waiting for successful probes."""

    @abstractmethod
    def message_groups(self, queue: QueueKey) -> MessageGroups:
        """Count a queue's message groups. Their names are message contents."""
