"""The adapter interface for pausing and resuming queues, and for their message groups."""

from __future__ import annotations

from abc import ABC, abstractmethod

from brokers.adapters.types import Queue, QueueKey
from brokers.embedded.engine.control.gate_rows import MessageGroup as MessageGroup
from brokers.embedded.engine.control.gate_rows import MessageGroups
from brokers.embedded.engine.core.queue.arguments import MAX_RATE as MAX_RATE
from brokers.embedded.engine.core.queue.arguments import MIN_RATE as MIN_RATE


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
        """Return statistics of a queue's message groups. Protect the group names like message contents."""
