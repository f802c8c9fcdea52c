"""Describes a queue's dispatch gate for its statistics."""

from __future__ import annotations

from brokers.embedded.engine.control.gate_rows import BreakerState, DeliveryGate
from brokers.embedded.engine.core.queue.breaker import FailureWindow
from brokers.embedded.engine.core.queue.gate import Gate


def gate_row(gate: Gate) -> DeliveryGate | None:
    """Return the status of a queue's pause, rate limit and circuit breaker, or None if it has none of them."""
    if not gate.is_restricting and gate.breaker is None:
        return None
    record = gate.record
    rules = gate.rules
    probes = gate.probes
    is_by_operator = gate.paused == "operator"
    breaker: BreakerState | None = None
    failure_percent = None
    if isinstance(gate.breaker, FailureWindow):
        breaker = "closed"
        failure_percent = gate.breaker.failure_percent
    elif probes is not None:
        breaker = "half-open" if probes.in_flight else "open"
        failure_percent = record.failure_percent
    return DeliveryGate(
        paused=gate.paused,
        paused_by=record.paused_by if is_by_operator else "",
        pause_reason=record.pause_reason if is_by_operator else "",
        paused_at=_seconds(record.paused_at if is_by_operator else record.paused_by_rule_at),
        paused_until=_seconds(record.paused_until if is_by_operator else None),
        rate=gate.rate,
        configured_rate=rules.rate,
        resume_rate=record.resume_rate,
        resume_rate_until=_seconds(record.resume_rate_until),
        breaker=breaker,
        breaker_threshold=None if rules.breaker is None else rules.breaker.threshold,
        failure_percent=failure_percent,
        breaker_opened_at=None if probes is None else _seconds(record.breaker_opened_at),
        next_probe_at=None if probes is None else _seconds(probes.next_at),
        failed_probes=record.failed_probes,
        breaker_trips=record.breaker_trips,
    )


def _seconds(milliseconds: int | None) -> float | None:
    return None if milliseconds is None else milliseconds / 1000
