"""Check the history of the MQTT clients. This module is pure: no I/O and no engine imports."""

from __future__ import annotations

from collections import Counter, defaultdict
from collections.abc import Iterator, Sequence
from enum import StrEnum
from itertools import pairwise
from math import inf
from typing import NamedTuple

from tests.sim.system.history.checker import REVALIDATION_LIMIT_S
from tests.sim.system.history.records import Faults
from tests.sim.system.mqtt.records import (
    DATA,
    JOBS,
    STATE,
    TICKS,
    WILLS,
    Arrival,
    Connection,
    Message,
    MqttHistory,
    Session,
)

COMMIT_LIMIT_S = 0.5
"""The time in which a healthy cluster commits the end of a connection."""
MIN_DUPLICATE_DELAY_S = 0.5
"""The first copy of a resent QoS 1 message may replace a newer retained value if it is delayed by less."""


class Property(StrEnum):
    """See the table in docs/internals/simulators.md."""

    DURABILITY = "durability"
    EXACTLY_ONCE = "exactly-once"
    ORDER = "order"
    PROTOCOL = "protocol"
    TAKEOVER = "takeover"
    SESSION_PRESENT = "session-present"
    RETAINED = "retained"
    WILL = "will"
    LEFTOVERS = "leftovers"
    RECOVERY = "recovery"
    """The runner reports the last two."""


class Violation(NamedTuple):
    property: Property
    summary: str


class Checker:
    """``ledger`` has the IDs of the messages in the AMQP queue, in order."""

    def __init__(self, history: MqttHistory, ledger: Sequence[int], schedule: Sequence[Faults]) -> None:
        self._history = history
        self._schedule = schedule
        self._ledger = [history.messages[number] for number in ledger]
        self._acked = [message for message in history.messages if message.acked < inf]
        self._connections: dict[str, list[Connection]] = defaultdict(list)
        for connection in history.connections:
            self._connections[connection.client_id].append(connection)

    def check(self) -> Iterator[Violation]:
        history = self._history
        for client_id, text in history.protocol_errors:
            yield Violation(Property.PROTOCOL, f"{client_id} {text}")
        expected = [message for message in self._acked if message.kind == DATA]
        received = [message for message in self._ledger if message.kind != TICKS]
        yield from self._check_ticks()
        yield from self._check_stream("the AMQP queue", received, expected, is_complete=True, qos=2)
        for session in history.sessions:
            yield from self._check_session(session)
            yield from self._check_resends(session)
            yield from self._check_retained(session)
        yield from self._check_shared()
        for connections in self._connections.values():
            yield from self._check_connections(connections)
            for connection in connections:
                yield from self._check_will(connection)

    def _is_healthy(self, start: float, end: float) -> bool:
        """Return whether there was no fault from shortly before ``start`` until ``end``."""
        ends = [*(faults.start for faults in self._schedule[1:]), inf]
        return all(
            faults.is_healthy or faults.start > end or until < start - REVALIDATION_LIMIT_S
            for faults, until in zip(self._schedule, ends, strict=True)
        )

    def _check_stream(
        self, name: str, received: list[Message], expected: list[Message], *, is_complete: bool, qos: int
    ) -> Iterator[Violation]:
        """Check the messages that a queue or session has received with at most ``qos``."""
        counts = Counter(received)
        latest: dict[tuple[str, str], Message] = {}
        for message, count in counts.items():
            if message.is_forbidden:
                yield Violation(Property.TAKEOVER, f"{name} got {message} from a superseded connection")
            if count > 1 and min(qos, message.qos) != 1:
                yield Violation(Property.EXACTLY_ONCE, f"{name} got {message} {count} times")
            if message.acked < inf and message in expected:
                previous = latest.setdefault((message.publisher, message.topic), message)
                if previous.id > message.id:
                    yield Violation(Property.ORDER, f"{name} got {previous} before {message}")
                latest[message.publisher, message.topic] = message
        for message in expected:
            is_skipped = latest.get((message.publisher, message.topic), message).id > message.id
            if message not in counts and (is_complete or is_skipped):
                yield Violation(Property.DURABILITY, f"{name} never got {message}")

    def _check_ticks(self) -> Iterator[Violation]:
        acked, stored, sent = (
            Counter(message.publisher for message in messages if message.kind == TICKS)
            for messages in (self._acked, self._ledger, self._history.messages)
        )
        for name, count in sent.items():
            if not acked[name] <= stored[name] <= count:
                summary = (
                    f"the AMQP queue has {stored[name]} ticks of {name}, instead of {acked[name]} to {count}"
                )
                yield Violation(Property.EXACTLY_ONCE, summary)

    def _check_session(self, session: Session) -> Iterator[Violation]:
        received = [
            item.message for item in session.delivered if not item.is_retained and item.message.kind != JOBS
        ]
        expected = [
            message
            for message in self._acked
            if message.kind != JOBS and session.subscribed.get(message.kind, inf) < message.sent
        ]
        expected += [
            message
            for message in self._ledger
            if message.kind == WILLS and session.subscribed.get(WILLS, inf) < message.sent
        ]
        yield from self._check_stream(
            session.client_id, received, expected, is_complete=session.is_drained, qos=session.qos
        )

    def _check_resends(self, session: Session) -> Iterator[Violation]:
        firsts: dict[Message, Arrival] = {}
        for arrival in session.arrivals:
            message = arrival.message
            name = f"{session.client_id} at {arrival.time:.3f}"
            if arrival.qos != min(message.qos, session.qos, 1 if message.kind == JOBS else 2):
                yield Violation(Property.PROTOCOL, f"{name} got {message} with QoS {arrival.qos}")
            # A QoS 1 message that was published twice is two messages, and so are the copies of a retained one.
            if arrival.is_retained or message.kind == JOBS or (message.qos == 1 and message.send_count > 1):
                continue
            if (first := firsts.setdefault(message, arrival)) is arrival or not arrival.qos:
                continue
            if first.released < arrival.time:
                yield Violation(Property.EXACTLY_ONCE, f"{name} got {message} again after PUBREL")
            elif first.packet_id != arrival.packet_id or not arrival.is_duplicate:
                yield Violation(
                    Property.PROTOCOL, f"{name} got {message} again with another ID, or without DUP"
                )

    def _check_retained(self, session: Session) -> Iterator[Violation]:
        """Check that a new subscriber gets a current value, and that every subscriber ends with the last one."""
        if STATE not in session.subscribed:
            return
        values = [message for message in self._acked if message.kind == STATE]
        last: dict[str, Message] = {}
        seen: set[Message] = set()
        for arrival in session.arrivals:
            if (message := arrival.message).kind != STATE:
                continue
            # QoS 1 allows a duplicate, and a partition can delay it.
            if arrival.is_retained or message not in seen:
                last[message.topic] = message
            if not arrival.is_retained:
                seen.add(message)
            for newer in values if arrival.is_retained else ():
                if _supersedes(newer, message) and newer.acked < session.requested[STATE]:
                    summary = f"{session.client_id} subscribed after {newer}, but got {message}"
                    yield Violation(Property.RETAINED, summary)
        for newer in values if session.is_drained else ():
            if newer.topic not in last or _supersedes(newer, last[newer.topic]):
                summary = f"{session.client_id} ends with {last.get(newer.topic)} instead of {newer}"
                yield Violation(Property.RETAINED, summary)

    def _check_shared(self) -> Iterator[Violation]:
        sessions = self._history.sessions
        since = min(session.subscribed.get(JOBS, inf) if session.is_drained else inf for session in sessions)
        received = {arrival.message for session in sessions for arrival in session.delivered}
        for message in self._acked:
            if message.kind == JOBS and message.sent > since and message not in received:
                yield Violation(Property.DURABILITY, f"no member of the shared subscription got {message}")

    def _check_connections(self, connections: list[Connection]) -> Iterator[Violation]:
        accepted = [connection for connection in connections if connection.accepted < inf]
        for connection in accepted:
            name = f"{connection.client_id} at {connection.accepted:.3f}"
            # Without a clean start, the first CONNECT may find the session of one that got no answer.
            is_known = (
                connection.is_clean_start or connection is connections[0] or connection is not accepted[0]
            )
            is_expected = not connection.is_clean_start and connection is not accepted[0]
            if is_known and connection.is_session_present != is_expected:
                yield Violation(Property.SESSION_PRESENT, f"{name} got Session Present {not is_expected}")
        for old, new in pairwise(accepted):
            name = f"{old.client_id}'s connection to {old.node}, superseded at {new.accepted:.3f},"
            if old.closed > new.accepted + COMMIT_LIMIT_S and self._is_healthy(
                old.closed - COMMIT_LIMIT_S, old.closed
            ):
                yield Violation(Property.TAKEOVER, f"{name} was open until {old.closed:.3f}")
            for arrival in old.ignored:
                if arrival.message.sent > new.accepted:
                    yield Violation(Property.TAKEOVER, f"{name} got {arrival.message} at {arrival.time:.3f}")

    def _check_will(self, connection: Connection) -> Iterator[Violation]:
        if (will := connection.will) is None:
            return
        count = self._ledger.count(will)
        name = f"the will {will}"
        delay_s = min(connection.will_delay_s, connection.expiry_s)
        others = [other for other in self._connections[connection.client_id] if other is not connection]
        # These can cancel the will. A node may execute a CONNECT long after the client has given it up.
        rivals = [other for other in others if other.opened > connection.opened or other.accepted == inf]
        successor = next((other for other in others if other.opened > connection.opened), None)
        replaced_at = inf if successor is None else successor.opened
        ended_at = min(connection.closed, connection.disconnected, replaced_at)
        is_calm = self._is_healthy(ended_at, ended_at + delay_s + COMMIT_LIMIT_S)
        if count > 1:
            yield Violation(Property.WILL, f"{name} was published {count} times")
        elif connection.accepted == inf:
            return
        elif connection.disconnected < inf:
            if count and is_calm and replaced_at > connection.disconnected + COMMIT_LIMIT_S:
                yield Violation(Property.WILL, f"{name} was published after DISCONNECT")
        elif not count:
            may_be_canceled = delay_s and any(not other.is_clean_start for other in rivals)
            if not may_be_canceled or (is_calm and replaced_at > ended_at + delay_s + COMMIT_LIMIT_S):
                yield Violation(Property.WILL, f"{name} was never published")
        elif is_calm and successor and successor.is_session_present:
            if successor.accepted < ended_at + delay_s - COMMIT_LIMIT_S:
                yield Violation(
                    Property.WILL, f"{name} was published although its session was resumed in time"
                )
        elif is_calm and successor is None:
            arrivals = (arrival for session in self._history.sessions for arrival in session.arrivals)
            if any(item.message is will and item.time < ended_at + delay_s - 0.01 for item in arrivals):
                yield Violation(Property.WILL, f"{name} was published before its delay had passed")


def _supersedes(newer: Message, older: Message) -> bool:
    """Return whether ``newer`` was certainly published after ``older``, and to the same topic."""
    if older.qos == 1 and older.send_count > 1 and newer.sent < older.sent + MIN_DUPLICATE_DELAY_S:
        return False
    is_next = newer.publisher == older.publisher and newer.id > older.id and older.acked < inf
    return newer.topic == older.topic and (older.acked < newer.sent or is_next)
