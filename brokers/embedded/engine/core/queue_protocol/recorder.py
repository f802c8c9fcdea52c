"""Collects message events at a queue's leader and coalesces them into journal entries for message traces.

The hot path appends one tuple per range of messages. At the end of an event loop iteration, ranges are merged
with earlier ones of the same event and consumer. Round-robin consumers get every nth message, so a merged range
has a stride.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from typing import Final, NamedTuple

from brokers.embedded.engine.core.client import ClientConsumer
from brokers.embedded.engine.core.queue.entries import Run
from brokers.embedded.engine.core.queue.journal import (
    EVENT_BY_OUTCOME,
    MAX_RECEIVERS,
    MAX_RECORDS,
    UNKNOWN,
    Journal,
    JournalRecord,
    MessageEvent,
    Receiver,
    encode_journal,
)
from brokers.embedded.engine.core.queue.state import DeadLettersPending, QueueState, Returned, SettledRuns

MAX_IDENTITY_FIELD_BYTES: Final = 120
AUTO_ACK = 1
GET = 2
DIRECT = 4


class ConsumerIdentity(NamedTuple):
    """Identifies a consumer in message traces.

    Attributes:
        connection: The ``connection_name`` client property.
        peer: The client's address.
        auto_ack: True if deliveries count as acknowledged when they are sent.
        get: True for ``basic.get``.
        is_direct: True for a request of the management API.
    """

    tag: str
    connection: str
    peer: str
    user: str
    auto_ack: bool
    get: bool
    is_direct: bool = False


def encode_consumer_identity(consumer: ClientConsumer) -> bytes:
    connection = consumer.channel.connection
    name = connection.client_properties.get("connection_name")
    return encode_identity(
        ConsumerIdentity(
            "" if consumer.is_get_holder else consumer.tag,
            name if isinstance(name, str) else "",
            connection.peer,
            connection.user,
            consumer.no_ack,
            consumer.is_get_holder,
            connection.is_direct,
        )
    )


def encode_identity(identity: ConsumerIdentity) -> bytes:
    """Encode ``identity`` in at most 485 bytes, truncating long fields."""
    flags = 0
    if identity.auto_ack:
        flags |= AUTO_ACK
    if identity.get:
        flags |= GET
    if identity.is_direct:
        flags |= DIRECT
    parts = [bytes([flags])]
    for text in identity[:4]:
        data = text.encode("utf-8", "surrogateescape")[:MAX_IDENTITY_FIELD_BYTES]
        parts += (bytes([len(data)]), data)
    return b"".join(parts)


def decode_identity(data: bytes) -> ConsumerIdentity | None:
    """Decode the result of ``encode_identity``. Return None if ``data`` is empty.

    Raises:
        ValueError: If ``data`` is truncated.
    """
    if not data:
        return None
    offset = 1
    texts = []
    for _ in range(4):
        if offset >= len(data) or offset + 1 + data[offset] > len(data):
            raise ValueError(f"malformed consumer identity: {data[:40]!r}")
        texts.append(data[offset + 1 : offset + 1 + data[offset]].decode("utf-8", "replace"))
        offset += 1 + data[offset]
    tag, connection, peer, user = texts
    flags = [bool(data[0] & flag) for flag in (AUTO_ACK, GET, DIRECT)]
    return ConsumerIdentity(tag, connection, peer, user, *flags)


def is_direct(receiver: Receiver | None) -> bool:
    """Return whether ``receiver`` is a request of the management API, and not an application."""
    return receiver is not None and bool(receiver[1]) and bool(receiver[1][0] & DIRECT)


JOURNAL_INTERVAL_MS: Final = 1000
"""Maximum time from a delivery or ack to the log entry (journal) that records it for message traces."""
PIGGYBACK_INTERVAL_MS: Final = 650
"""After this time, a journal travels with any other entry, so that it rarely needs its own consensus round."""
FULL_JOURNAL_INTERVAL_MS: Final = 250
"""Time between delivery journal entries while there are more events than one entry can hold."""
RESOLUTION_MS: Final = 100
"""Time resolution of the delivery journal. Only events within the same interval are merged."""
MAX_STRIDE: Final = 64

Key = tuple[MessageEvent, Receiver | None]


class Coalescer:
    """Merges events of the same type and consumer into at most ``MAX_RECORDS`` ranges of messages."""

    def __init__(self) -> None:
        self.low = self.high = 0
        """``[low, high)`` covers the positions of all events, including the missed ones."""
        self.missed = 0
        """Number of message events that were dropped because the limit was reached."""
        self.is_full = False
        self._done: list[tuple[Key, int, int, int, int]] = []
        """Message ranges that can no longer be extended, as ``(key, time, first, count, stride)``."""
        self._open: dict[Key, list[int]] = {}
        """The message range per event type and consumer that can still grow.

        Each is ``[time, first, last,
        count, stride]``.
        """

    def __bool__(self) -> bool:
        return bool(self._done or self._open)

    def __len__(self) -> int:
        return len(self._done) + len(self._open)

    @property
    def is_empty(self) -> bool:
        """True if no event was recorded or missed."""
        return not self._open and not self._done and not self.missed

    def add(self, key: Key, first: int, end: int, at: int) -> None:
        """Add an event for the messages at positions ``[first, end)`` at time ``at`` (ms; negative if unknown)."""
        run = self._open.get(key)
        if run is not None and run[0] // RESOLUTION_MS == at // RESOLUTION_MS:
            gap = first - run[2]
            if gap == run[4] and (gap == 1 or end - first == 1):
                run[2] = end - 1
                run[3] += end - first
                self.high = max(self.high, end)
                return
            if run[3] == 1 and end - first == 1 and 1 < gap <= MAX_STRIDE:
                run[2:] = (first, 2, gap)
                self.high = max(self.high, end)
                return
        if self.is_empty:
            self.low, self.high = first, end
        else:
            self.low, self.high = min(self.low, first), max(self.high, end)
        if self.is_full:
            self.missed += end - first
            return
        if run is not None:
            self._done.append((key, run[0], run[1], run[3], run[4]))
        self._open[key] = [at, first, end - 1, end - first, 1]
        self.is_full = len(self) >= MAX_RECORDS

    def close_ranges(self) -> None:
        self._done += [(key, run[0], run[1], run[3], run[4]) for key, run in self._open.items()]
        self._open.clear()

    def items(self) -> Iterator[tuple[Key, int, int, int, int]]:
        """Return the recorded delivery events as ``(key, time, first position, count, stride)``, oldest first.

        ``key`` identifies the event type and the consumer.
        """
        rest = [(key, run[0], run[1], run[3], run[4]) for key, run in self._open.items()]
        return iter(sorted([*self._done, *rest], key=lambda item: item[1]))

    def journal(self, now: int, previous: int) -> Journal:
        """Build a delivery journal entry with timestamp ``now``, linked to the one at log index ``previous``."""
        receivers: dict[Receiver, int] = {}
        records = []
        for (event, receiver), at, first, count, stride in self.items():
            number = UNKNOWN
            if receiver is not None:
                number = receivers.get(receiver, UNKNOWN)
                if number == UNKNOWN and len(receivers) < MAX_RECEIVERS:
                    number = receivers[receiver] = len(receivers)
            age = UNKNOWN if at < 0 else min(max(0, now - at), UNKNOWN - 1)
            records.append(JournalRecord(event, number, age, first, count, stride))
        return Journal(now, previous, self.low, self.high, self.missed, tuple(receivers), records)


class UnjournaledEvents:
    """Message trace events since the last journal entry, which a replica records if it becomes the leader.

    The log contains neither the consumer nor the time of these events, so both are unknown.
    """

    def __init__(self) -> None:
        self.coalescer = Coalescer()

    def on_journal_applied(self) -> None:
        """Discard the collected events, because the applied journal covers them."""
        if not self.coalescer.is_empty:
            self.coalescer = Coalescer()

    def applied(self, result: object, state: QueueState) -> None:
        """Collect the events implied by a result of ``QueueState.apply``."""
        if isinstance(result, SettledRuns):
            event = MessageEvent.DEAD_LETTERED if result.died else EVENT_BY_OUTCOME[result.outcome]
            for first, end in result.runs:
                self.coalescer.add((event, None), first, end, -1)
        elif isinstance(result, DeadLettersPending):
            for position in result.positions:
                self.coalescer.add(
                    (EVENT_BY_OUTCOME[state.dying[position].outcome], None), position, position + 1, -1
                )
        elif isinstance(result, Returned):
            for position in result.died:
                self.coalescer.add((MessageEvent.DELIVERY_LIMIT, None), position, position + 1, -1)


class Recorder:
    """Builds the log entries (journals) that record deliveries and outcomes for message traces, if ``enabled``.

    Times are Unix milliseconds.
    """

    def __init__(self, state: QueueState, unjournaled: UnjournaledEvents | None) -> None:
        self.enabled = unjournaled is not None
        self.in_flight: Journal | None = None
        """The delivery journal entry that is proposed but not yet applied."""
        self._state = state
        self._unstamped_events: list[tuple[MessageEvent, Receiver | None, int, int]] = []
        """Message events of the current event loop iteration. They are timestamped when it ends."""
        self._coalescer = unjournaled.coalescer if unjournaled is not None else Coalescer()
        if unjournaled is not None:
            unjournaled.coalescer = Coalescer()
        self.due: int | None = None
        """The time at which the next journal entry is due, or None if none is."""
        self._first_event_at = -1
        """Time of the oldest event that is in no journal yet, or -1."""
        self._last_journal_at = 0
        self.is_urgent = False
        """True while a leadership transfer waits for ``has_unproposed_events`` to be false."""

    @property
    def has_unproposed_events(self) -> bool:
        return bool(self._unstamped_events) or self._first_event_at >= 0

    def record(self, event: MessageEvent, receiver: Receiver | None, ranges: Iterable[Run]) -> None:
        """Record an event, such as a delivery or an ack, for the messages in ``ranges``."""
        if self.enabled:
            for first, end in ranges:
                self._unstamped_events.append((event, receiver, first, end))

    def record_run(self, event: MessageEvent, receiver: Receiver | None, first: int, end: int) -> None:
        """Record an event for the messages at positions ``[first, end)``."""
        if self.enabled:
            self._unstamped_events.append((event, receiver, first, end))

    def _update_due(self) -> None:
        if self.in_flight is not None or self._first_event_at < 0:
            self.due = None
            return
        self.due = self._first_event_at + JOURNAL_INTERVAL_MS
        if self._coalescer.is_full:
            self.due = max(
                self._first_event_at, min(self.due, self._last_journal_at + FULL_JOURNAL_INTERVAL_MS)
            )

    def take(self, now: int, *, piggyback: bool = False) -> bytes | None:
        """Return the delivery journal entry to propose now, if one is due.

        With ``piggyback`` (other entries are being proposed), it is returned early if the last journal is old
        enough. Otherwise, each message in a rarely used queue would cost an extra consensus round for its
        journal.
        """
        if self._unstamped_events or self._first_event_at < 0:
            self._coalesce(now)
        due = self.due
        if due is None:
            return None
        if self._first_event_at <= now < due and not (
            self.is_urgent or (piggyback and now - self._last_journal_at >= PIGGYBACK_INTERVAL_MS)
        ):
            return None
        self.in_flight = self._coalescer.journal(now, self._state.journals.last)
        self._coalescer = Coalescer()
        self._first_event_at = -1
        self._last_journal_at = now
        self.due = None
        return encode_journal(self.in_flight)

    def _coalesce(self, now: int) -> None:
        add = self._coalescer.add
        for event, receiver, first, end in self._unstamped_events:
            add((event, receiver), first, end, now)
        self._unstamped_events.clear()
        if self._first_event_at < 0 and not self._coalescer.is_empty:
            self._first_event_at = now
        if self.due is None or self._coalescer.is_full:
            self._update_due()

    def applied(self) -> None:
        """Mark the proposed delivery journal entry as applied."""
        self.in_flight = None
        self._update_due()

    def separate_later_events(self, now: int) -> None:
        """Keep later events from being merged with, and getting the time of, those up to ``now``."""
        self._coalesce(now)
        self._coalescer.close_ranges()

    def pending(self, now: int) -> list[Journal]:
        """Return the message events that are not in the applied log yet, as delivery journal entries."""
        self._coalesce(now)
        journals = [] if self.in_flight is None else [self.in_flight]
        return journals if self._coalescer.is_empty else [*journals, self._coalescer.journal(now, 0)]
