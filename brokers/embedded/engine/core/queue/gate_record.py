"""The replicated state of a queue's dispatch gate (see ``gate``)."""

from __future__ import annotations

from typing import Any, NamedTuple

from brokers.embedded.engine.core.messages.table_values import Arguments, to_compact_json
from brokers.embedded.engine.core.queue.entries import GATE
from brokers.text.json_input import load_json


class GateRecord(NamedTuple):
    """The replicated state of a queue's pause and circuit breaker, from which a new leader continues.

    Each log entry replaces the whole record. Times are Unix milliseconds from the cluster's steady clock.
    """

    paused_at: int | None = None
    """Set while an operator has paused the queue."""
    paused_until: int | None = None
    paused_by: str = ""
    pause_reason: str = ""
    was_resumed: bool = False
    """True once an operator has paused or resumed the queue. ``x-delivery-paused`` then has no effect."""
    paused_by_rule_at: int | None = None
    """Set while the argument or a policy pauses the queue."""
    resume_rate: float | None = None
    resume_rate_until: int | None = None
    breaker_opened_at: int | None = None
    failure_percent: int = 0
    """The percentage of failed deliveries that opened the breaker."""
    failed_probes: int = 0
    breaker_trips: int = 0

    def without_pause(self) -> GateRecord:
        return self._replace(
            paused_at=None, paused_until=None, paused_by="", pause_reason="", was_resumed=True
        )

    def without_resume_rate(self) -> GateRecord:
        return self._replace(resume_rate=None, resume_rate_until=None)

    def with_closed_breaker(self) -> GateRecord:
        return self._replace(breaker_opened_at=None, failure_percent=0, failed_probes=0)


OPEN_GATE = GateRecord()


def export_pause(record: GateRecord, arguments: Arguments) -> dict[str, Any] | None:
    """Return the parameters of ``pause_queue`` that restore an operator's pause, or None if none are needed."""
    if record.paused_at is not None:
        return {
            "by": record.paused_by,
            "reason": record.pause_reason,
            "until": None if record.paused_until is None else record.paused_until / 1000,
            "resume_rate": record.resume_rate,
        }
    if record.was_resumed and arguments.get("x-delivery-paused") is True:
        return {"until": 1}  # A pause that has ended lifts the argument's pause, as the operator did.
    return None


def encode_gate(record: GateRecord) -> bytes:
    """Encode the log entry that sets a queue's pause and circuit breaker state to ``record``."""
    return bytes((GATE,)) + to_compact_json(record._asdict()).encode("ascii")


def decode_gate(payload: bytes) -> GateRecord:
    return GateRecord(**load_json(payload[1:]))
