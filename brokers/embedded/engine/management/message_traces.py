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
from brokers.embedded.engine.control.message_outcomes import EVENT_NAMES, TERMINAL_EVENTS, UNKNOWN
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

    def select(self, outcomes: Collection[str]) -> bytes:
        """Return the mask of the messages with one of the ``outcomes``, if they have left the queue."""
        names = {0: UNKNOWN} | {int(event): EVENT_NAMES[event] for event in TERMINAL_EVENTS}
        return masks.select(self._events, {label for label, name in names.items() if name in outcomes})

    def add_older(self, journals: Iterable[Journal]) -> None:
        events = bytearray(self.end - self.first)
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
                if is_selected and record.event in _ACQUIRE_EVENTS and not is_late:
                    self.received[part] = bytes([SELECTED]) * len(positions)
        self._events = masks.unite(self._events, masks.intersect(events, masks.select(self._events, {0})))

    def _describe(self, receiver: Receiver) -> tuple[bool, bool]:
        """Return whether a consumer matches the filter, and whether its deliveries count as acknowledged."""
        identity = decode_identity(receiver[1])
        texts = [self._node_names.get(receiver[0], f"node{receiver[0]}")]
        if identity is not None:
            texts += [*identity[:4], name_application(identity.connection, identity.user, identity.peer)]
        is_selected = bool(self._consumer) and any(self._consumer in text.lower() for text in texts)
        return is_selected, identity is not None and identity.auto_ack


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
    """The final outcome of a message that has left its queue.

    ``outcome`` is one of ``OUTCOMES``, ``reason`` is the dead-letter reason, ``at`` is the time in
    milliseconds, and ``by`` is the consumer. Unknown values are None.
    """

    outcome: str
    reason: str | None = None
    at: int | None = None
    by: Receiver | None = None


def trace_end(steps: list[TraceStep]) -> TraceEnd:
    """Return how a message left its queue (acked, expired, dead-lettered, ...), given its trace events."""
    last: TraceStep | None = None
    reason: str | None = None
    for step in steps:
        if step.event in TERMINAL_EVENTS:
            if step.event is MessageEvent.DEAD_LETTERED and last is not None:
                reason = EVENT_NAMES[last.event]
            last = step
    after_last = steps if last is None else steps[len(steps) - steps[::-1].index(last) :]
    if (by_delivery := _settled_by_delivery(after_last)).outcome != UNKNOWN or last is None:
        return by_delivery
    return TraceEnd(EVENT_NAMES[last.event], reason, last.at, last.by)


def _settled_by_delivery(steps: list[TraceStep]) -> TraceEnd:
    """Infer the outcome of a message without a final event: acked if it was last delivered with auto-ack."""
    last = next((step for step in reversed(steps) if step.event in _DELIVERIES), None)
    if last is None or last.by is None:
        return TraceEnd(UNKNOWN)
    identity = decode_identity(last.by[1])
    return (
        TraceEnd(EVENT_NAMES[MessageEvent.ACKED], None, last.at, last.by)
        if identity is not None and identity.auto_ack
        else TraceEnd(UNKNOWN)
    )


class MessageOutcomes:
    """Describes the state and outcome of the messages in one queue. ``name`` maps node IDs to names."""

    def __init__(self, replica: QueueReplica, name: Mapping[int, str]) -> None:
        self._state: QueueState = replica.state
        self._names = name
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
                "outcome": end.outcome,
                "reason": end.reason,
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

    def describe_receiver(self, receiver: Receiver | None) -> message_rows.Receiver | None:
        return None if receiver is None else describe_consumer(self._name(receiver[0]), receiver[1])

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
