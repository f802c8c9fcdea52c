"""Message traces: the events in the life of a message (delivered, requeued, acked, ...).

They are reconstructed from *journals*: Raft log entries in which a queue's leader records a batch of such events.
Journals are cached, so that paging through the history decodes each one once. Reading runs in time slices and
stops after one second, in which case the result is marked incomplete.
"""

from __future__ import annotations

from collections import OrderedDict
from collections.abc import AsyncIterator, Iterable, Mapping
from dataclasses import dataclass
from time import perf_counter
from typing import Final, Literal, NamedTuple

from brokers.embedded.engine.control import message_rows
from brokers.embedded.engine.control.message_outcomes import EVENT_NAMES, TERMINAL_EVENTS, UNKNOWN
from brokers.embedded.engine.control.message_rows import Message
from brokers.embedded.engine.core.queue.journal import (
    Journal,
    JournalRecord,
    MessageEvent,
    Receiver,
    decode_journal,
)
from brokers.embedded.engine.core.queue.state import QueueState
from brokers.embedded.engine.core.queue_protocol.recorder import RESOLUTION_MS, decode_identity
from brokers.embedded.engine.node.pacing import Pacer
from brokers.embedded.engine.node.queues.replicas import QueueReplica

MAX_CACHED_JOURNALS: Final = 64
"""Maximum number of decoded journals in the cache, across all queues."""
RECORD_BYTES: Final = 250
"""The memory of a decoded journal record."""
READ_TIME_LIMIT_S: Final = 1.0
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
    """The event histories of the messages at positions [first, end).

    ``complete`` is false if any event is missing.
    """

    def __init__(self, first: int, end: int) -> None:
        self.first = first
        self.end = end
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
            for position in record.positions_in(self.first, self.end):
                new_steps.setdefault(position, []).append(_step(journal, record))
        for position, steps in new_steps.items():
            trace = self._steps.setdefault(position, [])
            held = bool(trace) and trace[-1].event in _ACQUIRE_EVENTS
            trace.extend(clamp_times(order_steps(steps, held=held), trace[-1].at if trace else 0))
            if len(trace) > MAX_STEPS:
                del trace[MAX_STEPS // 2 : -MAX_STEPS // 2]
                self.complete = False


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


class TraceReader:
    """Builds message traces from the journals (log entries that record message events) of a node's queues."""

    def __init__(self) -> None:
        self._cache: OrderedDict[tuple[int, int], Journal] = OrderedDict()

    async def read(
        self, replica: QueueReplica, first: int, end: int, deadline: float | None = None
    ) -> MessageTraces:
        """Return the traces of the messages at positions [first, end), including events that are not yet logged.

        Reading from the log stops at ``deadline`` (``perf_counter``).
        """
        traces = MessageTraces(first, end)
        async for journal in self._journals(replica, traces, deadline or perf_counter() + READ_TIME_LIMIT_S):
            traces.add(journal)
        if replica.leader is not None:
            for journal in replica.leader.recorder.pending(replica.clock()):
                traces.add(journal)
        return traces

    async def _journals(
        self, replica: QueueReplica, traces: MessageTraces, deadline: float
    ) -> AsyncIterator[Journal]:
        pacer = Pacer()
        for index_range in replica.state.journals.find_ranges(traces.first, traces.end):
            journals: list[Journal] = []
            at = index_range.last
            while at >= index_range.first and at:
                journal = self._journal(replica, at)
                if journal is None or perf_counter() > deadline:
                    traces.complete = False
                    break
                journals.append(journal)
                at = journal.previous
                await pacer.pace()
            for journal in reversed(journals):
                yield journal

    def _journal(self, replica: QueueReplica, index: int) -> Journal | None:
        key = (replica.group, index)
        journal = self._cache.get(key)
        if journal is None:
            payload = replica.journal(index)
            if payload is None:
                return None
            journal = self._cache[key] = decode_journal(payload)
            if len(self._cache) > MAX_CACHED_JOURNALS:
                self._cache.popitem(last=False)
            records = sum(len(cached.records) for cached in self._cache.values())
            replica.pool.account(self._cache.clear, records * RECORD_BYTES)
        else:
            self._cache.move_to_end(key)
        return journal


def receivers(steps: Iterable[TraceStep]) -> list[Receiver]:
    """Return the distinct consumers that received a message, in order."""
    return list(
        dict.fromkeys(step.by for step in steps if step.by is not None and step.event in _ACQUIRE_EVENTS)
    )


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
    if last is None:
        return _settled_by_delivery(steps)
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

    def describe(self, position: int, published: int, steps: list[TraceStep]) -> Message:
        """Return the state, outcome and trace of a message that was ``published`` at that time (ms)."""
        steps = clamp_times(steps, published)
        state, holder = self._state, self._holder(position)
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
        present: Literal["dying", "unacked", "ready"] = (
            "dying" if position in state.dying else "unacked" if holder is not None else "ready"
        )
        row |= {
            "state": present,
            "outcome": present,
            "holder": None if holder is None else self._name(holder[0]),
            "held_by": self.describe_receiver(holder),
            "returned": returned or 0,
            "redelivered": returned is not None or position < state.redelivered_below,
        }
        return row

    def outcome(self, position: int, steps: list[TraceStep]) -> str:
        """Return the current state or the final outcome of a message, one of ``OUTCOMES``."""
        if position in self._state.settled:
            return trace_end(steps).outcome
        if position in self._state.dying:
            return "dying"
        return "unacked" if self._holder(position) is not None else "ready"

    def was_delivered_to(self, position: int, steps: list[TraceStep], pattern: str) -> bool:
        """Return whether a consumer whose identity contains ``pattern`` (lowercase) received the message."""
        consumers = receivers(steps)
        holder = self._holder(position)
        if holder is not None:
            consumers.append(holder)
        return any(pattern in text for receiver in consumers for text in self._searchable_fields(receiver))

    def _searchable_fields(self, receiver: Receiver) -> list[str]:
        identity = decode_identity(receiver[1])
        texts = [self._name(receiver[0])] if identity is None else [self._name(receiver[0]), *identity[:4]]
        return [text.lower() for text in texts]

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
