"""Message traces: the events in the life of a message (delivered, requeued, acked, ...).

They are reconstructed from *journals*: Raft log entries in which a queue's leader records a batch of such events.
"""

from __future__ import annotations

from bisect import bisect_left
from collections.abc import Collection, Iterable, Mapping, Sequence
from dataclasses import dataclass
from functools import partial
from typing import TYPE_CHECKING, Final, Literal, NamedTuple

from brokers.embedded.engine.control import message_rows
from brokers.embedded.engine.control.message_outcomes import (
    DEAD_LETTER_REASONS,
    EVENT_NAMES,
    SETTLE_REASONS,
    TERMINAL_EVENTS,
    UNKNOWN,
    Disposition,
    current_name,
    former_name,
)
from brokers.embedded.engine.control.message_rows import Message
from brokers.embedded.engine.control.rows import name_application
from brokers.embedded.engine.core.queue.journal import (
    Journal,
    JournalRecord,
    MessageEvent,
    Receiver,
)
from brokers.embedded.engine.core.queue.state import QueueState
from brokers.embedded.engine.core.queue_protocol.recorder import RESOLUTION_MS, decode_identity
from brokers.embedded.engine.management.reading import masks
from brokers.embedded.engine.management.reading.jobs import SELECTED

if TYPE_CHECKING:
    from brokers.embedded.engine.node.queues.replicas import QueueReplica

MAX_STEPS: Final = 1000
"""Maximum number of events per message. Beyond that, the first and the last ones are retained."""

_ACQUIRE_EVENTS = frozenset({MessageEvent.DELIVERED, MessageEvent.REDELIVERED, MessageEvent.HELD})
_RETURN_EVENTS = frozenset({MessageEvent.RETURNED, MessageEvent.ABANDONED, MessageEvent.REJECTED})


class TraceStep(NamedTuple):
    """One event in a message trace.

    ``at`` is the time in milliseconds, with a resolution of 100 ms; if ``before`` is true, it is only an
    upper bound. ``by`` is the consumer involved, if any.
    """

    event: MessageEvent
    at: int
    by: Receiver | None
    before: bool = False


class MessageTraces:
    """The event histories of the messages at the ascending ``positions``.

    ``complete`` is false if any event is missing.
    """

    def __init__(self, positions: Sequence[int]) -> None:
        self._positions = positions
        self.first, self.end = positions[0], positions[-1] + 1
        self.complete = True
        self._steps: dict[int, list[TraceStep]] = {}

    def steps_of(self, position: int) -> list[TraceStep]:
        """Return the trace events of the message at ``position``, in order."""
        return self._steps.get(position, [])

    def add(self, journal: Journal) -> None:
        """Add the message events from one journal (a log entry that records events). Call this in log order."""
        if journal.missed and journal.low < self.end and journal.high > self.first:
            self.complete = False
        new_steps: dict[int, list[TraceStep]] = {}
        for record in journal.records:
            low = bisect_left(self._positions, record.first)
            high = bisect_left(self._positions, record.first + record.size * record.stride, low)
            for position in self._positions[low:high]:
                if (position - record.first) % record.stride == 0:
                    new_steps.setdefault(position, []).append(_step(journal, record))
        for position, steps in new_steps.items():
            trace = self._steps.setdefault(position, [])
            held = bool(trace) and trace[-1].event in _ACQUIRE_EVENTS
            trace.extend(clamp_times(order_steps(steps, held=held), trace[-1].at if trace else 0))
            self._limit(trace)

    def add_older(self, journals: Iterable[Journal]) -> None:
        newer, self._steps = self._steps, {}
        for journal in journals:
            self.add(journal)
        for position, steps in newer.items():
            trace = self._steps.setdefault(position, [])
            trace += steps
            self._limit(trace)

    def _limit(self, trace: list[TraceStep]) -> None:
        if len(trace) > MAX_STEPS:
            del trace[MAX_STEPS // 2 : -MAX_STEPS // 2]
            self.complete = False


class OutcomeLabels:
    """The result of ``trace_end`` for each position in [first, end), computed for whole ranges of messages.

    Only final events within ``times`` (ms, inclusive) select a message. ``received`` is the mask of the messages
    that were delivered before its end to a consumer whose identity contains the lowercase ``consumer``.
    """

    _OTHER_TIME: Final = 255

    def __init__(
        self, first: int, end: int, times: tuple[float, float], consumer: str, node_names: Mapping[int, str]
    ) -> None:
        self.first = first
        self.end = end
        self.complete = True
        self.received = bytearray(end - first if consumer else 0)
        self._since, self._until = times
        self._consumer = consumer
        self._node_names = node_names
        self._events = bytes(end - first)
        """The last final event of each message, or 0."""
        self._reasons = bytes(end - first)
        """The last event of ``SETTLE_REASONS``, or 0."""
        self._dropped_dead_letters = bytearray(end - first)

    def select_settled(self) -> bytes:
        """Return the mask of the messages that have a final event within the times."""
        return masks.select(self._events, TERMINAL_EVENTS)

    def select_untraced(self) -> bytes:
        """Return the mask of the messages for which no event explains why they left."""
        return masks.subtract(
            masks.select(self._reasons, {0}), masks.select(self._events, {self._OTHER_TIME})
        )

    def select_outcomes(self, outcomes: Collection[str], *, includes_dead_lettered: bool) -> bytes:
        """Return the mask of the messages with one of the ``outcomes``, if they have left the queue."""
        names = set(map(current_name, outcomes))
        reasons = {event for event, name in SETTLE_REASONS.items() if name in names}
        mask = masks.intersect(masks.select(self._reasons, reasons), self.select_settled())
        if UNKNOWN in names:
            mask = masks.unite(mask, self.select_untraced())
        dead_lettered = masks.select(self._events, {MessageEvent.DEAD_LETTERED})
        if EVENT_NAMES[MessageEvent.DEAD_LETTERED] in names:
            return masks.unite(mask, dead_lettered)
        return mask if includes_dead_lettered else masks.subtract(mask, dead_lettered)

    def select_dispositions(self, dispositions: Collection[Disposition]) -> bytes:
        dead_lettered = masks.select(self._events, {MessageEvent.DEAD_LETTERED})
        stored = masks.subtract(dead_lettered, self._dropped_dead_letters)
        mask = stored if "dead_lettered" in dispositions else bytes(len(stored))
        if "dropped" in dispositions:
            failed = masks.unite(dead_lettered, masks.select(self._events, DEAD_LETTER_REASONS))
            mask = masks.unite(mask, masks.subtract(failed, stored))
        return mask

    def add_older(self, journals: Iterable[Journal]) -> None:
        events = bytearray(self.end - self.first)
        reasons = bytearray(self.end - self.first)
        for journal in journals:
            receivers = dict(enumerate(map(self._describe, journal.receivers)))
            for record in sorted(journal.records, key=partial(_final_order, journal)):
                if not (positions := record.positions_in(self.first, self.end)):
                    continue
                part = slice(positions.start - self.first, positions.stop - self.first, positions.step)
                is_selected, auto_ack = receivers.get(record.receiver, (False, False))
                is_late = journal.event_time(record) > self._until
                event = MessageEvent.ACKED if auto_ack and record.event in _DELIVERIES else record.event
                if event in TERMINAL_EVENTS:
                    is_early = journal.event_time(record) < self._since
                    events[part] = bytes([self._OTHER_TIME if is_early or is_late else event]) * len(
                        positions
                    )
                if event in SETTLE_REASONS:
                    reasons[part] = bytes([event]) * len(positions)
                if event is MessageEvent.DEAD_LETTER_DROPPED:
                    self._dropped_dead_letters[part] = bytes([SELECTED]) * len(positions)
                if is_selected and record.event in _ACQUIRE_EVENTS and not is_late:
                    self.received[part] = bytes([SELECTED]) * len(positions)
        self._events = _fill_blanks(self._events, events)
        self._reasons = _fill_blanks(self._reasons, reasons)

    def _describe(self, receiver: Receiver) -> tuple[bool, bool]:
        """Return whether a consumer matches the filter, and whether its deliveries count as acknowledged."""
        identity = decode_identity(receiver[1])
        texts = [self._node_names.get(receiver[0], f"node{receiver[0]}")]
        if identity is not None:
            texts += [*identity[:4], name_application(identity.connection, identity.user, identity.peer)]
        is_selected = bool(self._consumer) and any(self._consumer in text.lower() for text in texts)
        return is_selected, identity is not None and identity.auto_ack


def _fill_blanks(labels: bytes, older: bytearray) -> bytes:
    return masks.unite(labels, masks.intersect(older, masks.select(labels, {0})))


def _final_order(journal: Journal, record: JournalRecord) -> tuple[int, int]:
    """Return the key that sorts a message's final events as ``order_steps`` does."""
    return journal.event_time(
        record
    ) // RESOLUTION_MS, -1 if record.event is MessageEvent.REJECTED else record.event


def _step(journal: Journal, record: JournalRecord) -> TraceStep:
    at = journal.event_time(record)
    by = journal.receivers[record.receiver] if record.receiver < len(journal.receivers) else None
    return TraceStep(record.event, at, by, record.is_time_unknown)


def order_steps(steps: list[TraceStep], *, held: bool) -> list[TraceStep]:
    """Sort one message's trace events from one journal entry into causal order.

    A journal does not order events within 100 ms, but a message must be delivered before it is requeued. ``held``
    indicates that a consumer had the message before these events.
    """
    ordered: list[TraceStep] = []
    intervals = sorted({step.at // RESOLUTION_MS for step in steps})
    for interval in intervals:
        concurrent = [step for step in steps if step.at // RESOLUTION_MS == interval]
        acquisitions = sorted(
            (step for step in concurrent if step.event in _ACQUIRE_EVENTS), key=_is_redelivery
        )
        returns = [step for step in concurrent if step.event in _RETURN_EVENTS]
        delays = [step for step in concurrent if step.event is MessageEvent.POSTPONED]
        while acquisitions or returns:
            held = not held and bool(acquisitions) if returns else True
            ordered.append((acquisitions if held else returns).pop(0))
            if ordered[-1].event is MessageEvent.REJECTED and delays:
                ordered.append(delays.pop(0))
        rest = [
            step
            for step in concurrent
            if step.event not in _ACQUIRE_EVENTS | _RETURN_EVENTS | {MessageEvent.POSTPONED}
        ]
        ordered += delays + sorted(rest, key=lambda step: step.event)
    return ordered


def _is_redelivery(step: TraceStep) -> bool:
    return step.event is not MessageEvent.DELIVERED


def clamp_times(steps: list[TraceStep], since: int) -> list[TraceStep]:
    """Return the trace events with their times adjusted to be nondecreasing and not earlier than ``since``."""
    clamped: list[TraceStep] = []
    for step in steps:
        since = max(since, step.at)
        clamped.append(step._replace(at=since))
    return clamped


MAX_DISPLAYED_STEPS: Final = 200
"""Maximum number of steps returned per message. Beyond that, the first and the last ones are returned."""


_DELIVERIES = frozenset({MessageEvent.DELIVERED, MessageEvent.REDELIVERED})


@dataclass(frozen=True, slots=True)
class TraceEnd:
    """Why a message left its queue (one of ``OUTCOMES``), and where it went.

    ``event`` is its last final event, ``at`` the time in milliseconds, and ``by`` the consumer. Unknown values
    are None.
    """

    outcome: str
    disposition: Disposition | None = None
    event: MessageEvent | None = None
    at: int | None = None
    by: Receiver | None = None


def trace_end(steps: list[TraceStep]) -> TraceEnd:
    """Return how a message left its queue, given its trace events."""
    last = next((step for step in reversed(steps) if step.event in TERMINAL_EVENTS), None)
    after_last = steps if last is None else steps[len(steps) - steps[::-1].index(last) :]
    if (by_delivery := _settled_by_delivery(after_last)).outcome != UNKNOWN or last is None:
        return by_delivery
    events = [step.event for step in reversed(steps)]
    outcome = next((SETTLE_REASONS[event] for event in events if event in SETTLE_REASONS), UNKNOWN)
    disposition: Disposition | None = None
    if last.event is MessageEvent.DEAD_LETTERED:
        disposition = "dropped" if MessageEvent.DEAD_LETTER_DROPPED in events else "dead_lettered"
    elif last.event in DEAD_LETTER_REASONS:
        disposition = "dropped"
    return TraceEnd(outcome, disposition, last.event, last.at, last.by)


def _settled_by_delivery(steps: list[TraceStep]) -> TraceEnd:
    """Infer the outcome of a message without a final event: acked if it was last delivered with auto-ack."""
    last = next((step for step in reversed(steps) if step.event in _DELIVERIES), None)
    if last is None or last.by is None:
        return TraceEnd(UNKNOWN)
    identity = decode_identity(last.by[1])
    return (
        TraceEnd(SETTLE_REASONS[MessageEvent.ACKED], at=last.at, by=last.by)
        if identity is not None and identity.auto_ack
        else TraceEnd(UNKNOWN)
    )


def _describe_as_released(end: TraceEnd) -> Message:
    """Return the fields in which 1.0.0 reported both facts."""
    if end.event is MessageEvent.DEAD_LETTERED:
        reason = None if end.outcome == UNKNOWN else former_name(end.outcome)
        return {"outcome": EVENT_NAMES[end.event], "reason": reason}
    return {"outcome": former_name(end.outcome), "reason": None}


class MessageOutcomes:
    """Describes the state and outcome of the messages in one queue. ``name`` maps node IDs to names."""

    def __init__(self, replica: QueueReplica, name: Mapping[int, str]) -> None:
        self._state: QueueState = replica.state
        self._names = name
        self._schedule = replica.schedule
        self._receivers: dict[Receiver, message_rows.Receiver] = {}
        self._dispatcher = None if replica.leader is None else replica.leader.dispatcher

    def _holder(self, position: int) -> Receiver | None:
        return None if self._dispatcher is None else self._dispatcher.find_holder(position)

    def state(self, position: int) -> Literal["settled", "dying", "unacked", "ready"]:
        if position in self._state.settled:
            return "settled"
        if position in self._state.dying:
            return "dying"
        return "unacked" if self._dispatcher is not None and position in self._dispatcher.held else "ready"

    def describe(self, position: int, published: int, steps: list[TraceStep]) -> Message:
        """Return the state, outcome and trace of a message that was ``published`` at that time (ms)."""
        steps = clamp_times(steps, published)
        state = self._state
        holder = self._holder(position)
        returned = state.counts.get(position)
        row: Message = {
            "settle_reason": None,
            "disposition": None,
            "reason": None,
            "settled_at": None,
            "settled_by": None,
            "holder": None,
            "held_by": None,
            "returned": None,
            "redelivered": None,
            "steps": [self._step(step) for step in _displayed_steps(steps)],
            "steps_left_out": max(0, len(steps) - MAX_DISPLAYED_STEPS),
        }
        if position in state.settled:
            end = trace_end(steps)
            row |= {
                "state": "settled",
                "settle_reason": end.outcome,
                "disposition": end.disposition,
                **_describe_as_released(end),
                "settled_at": None if end.at is None else end.at / 1000,
                "settled_by": self.describe_receiver(end.by),
            }
            return row
        present = self.state(position)
        row |= {
            "state": present,
            "outcome": present,
            "holder": None if holder is None else self._name(holder[0]),
            "held_by": self.describe_receiver(holder),
            "returned": returned or 0,
            "redelivered": returned is not None or position < state.redelivered_below,
        }
        return row

    def describe_schedule(self, position: int) -> Message:
        """Return the fields of an unsettled message that has a due time or was canceled."""
        due_times = self._state.due_times
        row: Message = {}
        if due_times is None:
            return row
        if position in due_times.revoked:
            row["is_revoked"] = True
        waiting_until = None if self._schedule is None else self._schedule.get_due_time(position)
        if (due := due_times.table.get_due_time(position) or waiting_until) is not None:
            row["due"] = due / 1000
        if waiting_until is not None:
            row["is_scheduled"] = True
            row["redelivered"] = position in self._state.counts
        return row

    def describe_receiver(self, receiver: Receiver | None) -> message_rows.Receiver | None:
        if receiver is None:
            return None
        if receiver not in self._receivers:
            self._receivers[receiver] = describe_consumer(self._name(receiver[0]), receiver[1])
        return self._receivers[receiver]

    def _name(self, node: int) -> str:
        return self._names.get(node, f"node{node}")

    def _step(self, step: TraceStep) -> message_rows.TraceStep:
        return {
            "event": EVENT_NAMES[step.event],
            "at": step.at / 1000,
            "before": step.before,
            "by": self.describe_receiver(step.by),
        }


def describe_consumer(node: str, encoded_identity: bytes) -> message_rows.Receiver:
    identity = decode_identity(encoded_identity)
    if identity is None:
        return {"node": node}
    return {
        "node": node,
        "tag": identity.tag,
        "connection": identity.connection,
        "peer": identity.peer,
        "user": identity.user,
        "auto_ack": identity.auto_ack,
        "get": identity.get,
    }


def _displayed_steps(steps: list[TraceStep]) -> list[TraceStep]:
    half = MAX_DISPLAYED_STEPS // 2
    return steps if len(steps) <= MAX_DISPLAYED_STEPS else steps[:half] + steps[-half:]
