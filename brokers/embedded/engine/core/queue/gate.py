"""The dispatch gate: decides how many messages a queue's leader may deliver. ``Dispatcher`` decides which.

It combines the pause, the circuit breaker and the rate limit, and the strictest applies. A change takes effect at
once on the leader, and is then committed as a ``GateRecord``. See docs/design/queues.md#dispatch-gate.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Sequence
from typing import Final, Literal

from brokers.embedded.engine.core.queue.breaker import FailureWindow, Probes
from brokers.embedded.engine.core.queue.gate_record import OPEN_GATE, GateRecord, encode_gate
from brokers.embedded.engine.core.queue.rate_limiter import RateLimiter
from brokers.embedded.engine.core.queue.settings import NO_GATE_RULES, UNLIMITED, GateRules

MAX_GET_WAIT_MS: Final = 1000
"""A ``basic.get`` waits for the rate limit if the next delivery is due within this time. Otherwise it is empty."""


class Gate:
    """Limits a queue leader's deliveries according to the pause, the rate limit and the circuit breaker.

    Times are Unix milliseconds from a steady clock. In each event loop iteration, call ``update``. If that returns
    true, deliver at most ``allowance`` messages, report them with ``record_delivery``, and call ``finish``.
    """

    __slots__ = (
        "_limiter",
        "_now",
        "_proposed_revisions",
        "_taken_revision",
        "breaker",
        "committed_revision",
        "due",
        "is_restricting",
        "record",
        "revision",
        "rules",
    )

    def __init__(self, record: GateRecord = OPEN_GATE, last_delivery_at: int = 0) -> None:
        self.record = record
        self.rules = NO_GATE_RULES
        self.breaker: FailureWindow | Probes | None = None
        """Receives the outcomes of deliveries. None if the queue has no circuit breaker."""
        self.is_restricting = record != OPEN_GATE
        self.due = UNLIMITED
        """When ``update`` must run again even if no event arrives."""
        self.revision = self.committed_revision = self._taken_revision = 0
        """Counts the changes of ``record``."""
        self._proposed_revisions: deque[int] | None = None
        self._limiter = RateLimiter(last_delivery_at)
        self._now = 0

    # -- operator actions -----------------------------------------------------------------------------

    def pause(self, now: int, by: str, reason: str, until: int | None, resume_rate: float | None) -> None:
        """Stop deliveries, and replace any earlier pause. ``resume_rate`` limits deliveries after ``until``."""
        record = self.record
        self._set_record(
            record._replace(
                paused_at=now if record.paused_at is None else record.paused_at,
                paused_until=until,
                paused_by=by,
                pause_reason=reason,
                resume_rate=resume_rate,
                resume_rate_until=None,
            )
        )

    def resume(self, rate: float | None = None, rate_until: int | None = None) -> None:
        """End an operator's pause. ``rate`` applies until no message is ready, at most until ``rate_until``."""
        self._set_record(self.record.without_pause()._replace(resume_rate=rate, resume_rate_until=rate_until))

    def close_breaker(self, poison: Sequence[int] = ()) -> None:
        """Close the circuit breaker and reset its counts. Ignore later failures at the positions in ``poison``."""
        self.breaker = None if self.rules.breaker is None else FailureWindow(self.rules.breaker, poison)
        self._set_record(self.record.with_closed_breaker())

    # -- replication ----------------------------------------------------------------------------------

    def _set_record(self, record: GateRecord) -> None:
        self.record = record
        self.revision += 1
        self.is_restricting = True  # Until ``update`` has evaluated the record.

    def take_entry(self) -> bytes | None:
        """Return the log entry for the changes since the last call, or None."""
        if self._taken_revision == self.revision:
            return None
        self._taken_revision = self.revision
        self._proposed_revisions = self._proposed_revisions or deque()
        self._proposed_revisions.append(self.revision)
        return encode_gate(self.record)

    def on_committed(self) -> None:
        """Record that the oldest pending gate change (a log entry from ``take_entry``) is committed."""
        if self._proposed_revisions:
            self.committed_revision = self._proposed_revisions.popleft()

    # -- state ----------------------------------------------------------------------------------------

    @property
    def paused(self) -> Literal["operator", "argument", "policy"] | None:
        """What has paused the queue, or None. A policy takes precedence, because an operator cannot override it."""
        if self.rules.is_paused:
            return "policy"
        if self.record.paused_at is not None:
            return "operator"
        return "argument" if self.rules.starts_paused and not self.record.was_resumed else None

    @property
    def rate(self) -> float | None:
        """The rate limit in force, in messages per second."""
        resume_rate = self.record.resume_rate if self.record.paused_at is None else None
        return min(filter(None, (self.rules.rate, resume_rate)), default=None)

    @property
    def probes(self) -> Probes | None:
        """The probes of an open circuit breaker, or None if it is closed."""
        return self.breaker if isinstance(self.breaker, Probes) else None

    @property
    def allowance(self) -> int:
        """The number of messages that may be delivered now."""
        if self.paused:
            return 0
        tokens = UNLIMITED if self.rate is None else self._limiter.tokens
        return tokens if self.probes is None else min(tokens, int(self.probes.next_at <= self._now))

    @property
    def should_get_wait(self) -> bool:
        """True if a ``basic.get`` should wait, because only the rate limit delays the message, and only briefly."""
        is_stopped = self.paused or self.probes is not None
        return not is_stopped and self._limiter.next_token_at <= self._now + MAX_GET_WAIT_MS

    # -- one event loop iteration ---------------------------------------------------------------------

    def update(self, rules: GateRules, now: int) -> bool:
        """Apply the settings, the time and the latest outcomes. Return whether deliveries are restricted."""
        if not self.is_restricting and rules is NO_GATE_RULES and self.rules is rules:
            return False
        self._now = now
        if rules is not self.rules:
            self._configure(rules)
        self._update_pause()
        self._update_breaker()
        rate = self.rate
        record = self.record
        if rate is not None:
            self._limiter.refill(rate, now)
        self.due = min(record.paused_until or UNLIMITED, record.resume_rate_until or UNLIMITED)
        self.is_restricting = bool(self.paused) or rate is not None or self.probes is not None
        return self.is_restricting

    def _configure(self, rules: GateRules) -> None:
        previous, self.rules = self.rules, rules
        if rules.breaker == previous.breaker:
            return
        if rules.breaker is None:
            self.breaker = None
        elif self.record.breaker_opened_at is None:
            self.breaker = FailureWindow(rules.breaker)
        else:
            self.breaker = Probes(rules.breaker, self.record.failed_probes, self._now)

    def _update_pause(self) -> None:
        record = self.record
        now = self._now
        if record.paused_until is not None and record.paused_until <= now:
            self._set_record(self.record.without_pause())
        if record.resume_rate_until is not None and record.resume_rate_until <= now:
            self._set_record(self.record.without_resume_rate())
        is_paused_by_rule = self.paused in ("argument", "policy")
        if is_paused_by_rule != (record.paused_by_rule_at is not None):
            self._set_record(self.record._replace(paused_by_rule_at=now if is_paused_by_rule else None))

    def _update_breaker(self) -> None:
        breaker = self.breaker
        rules = self.rules.breaker
        record = self.record
        if breaker is None or rules is None:
            if record.breaker_opened_at is not None:
                self.close_breaker()
        elif isinstance(breaker, Probes):
            breaker.advance(self._now)
            if breaker.has_recovered:
                self.close_breaker(breaker.poison)
            elif breaker.failed_count != record.failed_probes:
                self._set_record(record._replace(failed_probes=breaker.failed_count))
        elif breaker.should_open():
            self.breaker = Probes(rules, 0, self._now, breaker.suspects)
            self._set_record(
                record._replace(
                    breaker_opened_at=self._now,
                    failure_percent=breaker.failure_percent or 0,
                    breaker_trips=record.breaker_trips + 1,
                )
            )

    def record_delivery(self, first: int, end: int) -> None:
        """Charge the delivery of the messages at positions [first, end) to the allowance."""
        if self.rate is not None:
            self._limiter.spend(end - first)
        if self.probes is not None:
            self.probes.record_sent(first, self._now)

    def refund(self, count: int) -> None:
        """Restore the allowance for ``count`` deliveries that did not reach their client."""
        if self.rate is not None:
            self._limiter.refund(count)

    @property
    def ends_with_backlog(self) -> bool:
        """True if a resume rate or an open circuit breaker is in force. Both end when the backlog is empty."""
        return not self.paused and (self.record.resume_rate is not None or self.probes is not None)

    def finish(self, *, has_backlog: bool, has_demand: bool, delayed_count: int, blocked_count: int) -> None:
        """Schedule the next delivery. If the backlog is empty, end the resume rate limit and close the breaker.

        Args:
            has_backlog: True if messages are still ready.
            has_demand: True if a client wants a message.
            delayed_count: The number of messages that wait for a retry.
            blocked_count: The number of ready messages if all of them wait for their message group, or else 0.
        """
        probes = self.probes
        is_paused = bool(self.paused)
        is_flowing = not is_paused and probes is None
        self._limiter.record_demand(has_backlog=has_backlog and is_flowing, has_demand=has_demand)
        if is_paused:
            return
        if has_backlog and not blocked_count:
            if has_demand and not self.allowance:
                next_token_at = 0 if self.rate is None else self._limiter.next_token_at
                self.due = min(self.due, max(next_token_at, 0 if probes is None else probes.next_at))
        elif probes is None:
            # Retries that are due together would flood the consumers, but a few must not prolong the limit.
            if (
                self.record.resume_rate is not None
                and delayed_count + blocked_count <= self.record.resume_rate
            ):
                self._set_record(self.record.without_resume_rate())
        elif probes.is_consumer_healthy and not probes.in_flight:
            self.close_breaker(probes.poison)  # No message is left for further probes.
