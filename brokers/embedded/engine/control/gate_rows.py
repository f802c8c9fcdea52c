"""The result types of the control API for paused, rate-limited and circuit-breaking queues, and message groups."""

from __future__ import annotations

from dataclasses import dataclass
from typing import Final, Literal

from brokers.embedded.engine.control.open_literal import OpenLiteral

EXPORTED_PAUSE_FIELD: Final = "delivery_pause"
"""The field of an exported queue that holds an operator's pause, as the parameters of ``pause_queue``."""
MAX_NAME_CHARACTERS: Final = 200
"""The length to which the name of a message group is truncated."""

PauseSource = OpenLiteral["operator", "argument", "policy"]
BreakerState = OpenLiteral["closed", "open", "half-open"]
"""``closed``: messages flow. ``open``: waiting for the next probe. ``half-open``: a probe is unacked."""


@dataclass(frozen=True, slots=True)
class DeliveryGate:
    """The restrictions on a queue's deliveries. Times are Unix seconds, and rates are messages per second."""

    paused: PauseSource | None = None
    """``operator``, ``argument``, ``policy``, or None. An open circuit breaker is reported in ``breaker``."""
    paused_by: str = ""
    pause_reason: str = ""
    paused_at: float | None = None
    paused_until: float | None = None
    """None if the pause is indefinite."""
    rate: float | None = None
    """The limit in force: the lower of ``configured_rate`` and, unless an operator paused, ``resume_rate``."""
    configured_rate: float | None = None
    """The limit set by argument or policy."""
    resume_rate: float | None = None
    """An operator's temporary limit. It ends when no message is ready, or at ``resume_rate_until``."""
    resume_rate_until: float | None = None
    breaker: BreakerState | None = None
    """``closed``, ``open`` or ``half-open``. None if the queue has no circuit breaker."""
    breaker_threshold: int | None = None
    """The percentage of failed deliveries above which the breaker opens."""
    failure_percent: int | None = None
    """The percentage of recent deliveries that failed. While the breaker is open, the value that opened it."""
    breaker_opened_at: float | None = None
    next_probe_at: float | None = None
    failed_probes: int = 0
    """The number of probes that have failed since the breaker opened."""
    breaker_trips: int = 0
    """The number of times that the breaker has opened since the queue was declared."""

    @property
    def is_breaker_open(self) -> bool:
        return self.breaker in ("open", "half-open")

    @property
    def is_stopped(self) -> bool:
        """True if the queue delivers nothing, except probes."""
        return self.paused is not None or self.is_breaker_open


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
