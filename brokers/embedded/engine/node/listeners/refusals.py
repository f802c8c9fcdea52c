"""Counts and logs the requests that a node refuses and the clients that it closes.

See docs/design/scheduling.md#refusals.
"""

from __future__ import annotations

import logging
import re
from collections import Counter, OrderedDict
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field, replace
from itertools import islice
from typing import TYPE_CHECKING, Final, NamedTuple

from brokers.embedded.engine.control.rows import REFUSAL_BURST_S, Refusal, RefusedData
from brokers.embedded.engine.core.amqp.constants import AMQP_1_0_REFUSAL, AMQP_PROTOCOL
from brokers.embedded.engine.core.amqp.routes import PUBLISH_IDS
from brokers.embedded.engine.core.metadata.authorization import CONSOLE_USER, DEFAULT_EXCHANGE_NAME
from brokers.embedded.engine.node.observers import observer
from brokers.embedded.engine.safe_log import escape_field, unauthenticated_log
from brokers.text.client_data import ClientData

if TYPE_CHECKING:
    from brokers.embedded.engine.core.amqp.channel import Channel
    from brokers.embedded.engine.core.amqp.connection import Connection
    from brokers.embedded.engine.core.amqp.errors import AmqpError
    from brokers.embedded.engine.node.listeners.client_activity import ClientActivity

MAX_ENTRIES = 1024
MAX_REPORTED_ENTRIES = 40
QUOTAS: Final = (8, 16, 64)
"""Max entries with one reason for a connection, an application and a user. Further targets share one entry."""
MAX_TEXT_CHARS: Final = 255
MAX_QUEUES: Final = 10
MAX_EXAMPLES: Final = 5
"""Max bursts and connections of an entry, and its max log lines in ``LOG_INTERVAL_S``."""
LOG_INTERVAL_S: Final = 60.0
RETENTION_S: Final = 900.0

_REASONS: Final = {
    "login": r"ACCESS_REFUSED - Login was|NOT_ALLOWED - New secret",
    "revoked": r"CONNECTION_FORCED - (user '|password of|access to vhost|vhost '|the user is no|credential exp)",
    "closed": r"CONNECTION_FORCED",
    "canceled": r"NOT_FOUND - the consumer was canceled",
    "not_found": r"NOT_FOUND - no |NOT_ALLOWED - vhost .* not found",
    "unavailable": r"NOT_FOUND|INTERNAL_ERROR|RESOURCE_ERROR - .* for unavailable queues",
    "in_use": r"RESOURCE_LOCKED|.*' (in exclusive use|in use|not empty)$",
    "rejected": r"PRECONDITION_FAILED - (a queue has rejected|partial tx)|Message rejected",
    "inequivalent": r"PRECONDITION_FAILED - inequivalent",
    "delivery_tag": r"PRECONDITION_FAILED - unknown delivery tag|Message not found",
    "ack_timeout": r"PRECONDITION_FAILED - delivery acknowledgement",
    "too_large": r"PRECONDITION_FAILED - message size|PACKET_TOO_LARGE",
    "heartbeat": r"missed heartbeats|KEEP_ALIVE_TIMEOUT",
    "permission": r"ACCESS_REFUSED - .*refused for user '.*'$|NOT_ALLOWED - access to vhost .*'$",
    "limit": r"RESOURCE_ERROR|QUOTA_EXCEEDED|.* reached\b",
    "certificate": r"TLS handshake .*(CERTIFICATE|UNKNOWN_CA)",
    "protocol": re.escape(AMQP_1_0_REFUSAL),
    "invalid": r"",
}
"""The start of the error texts of each reason. Clients match on these texts too, so they are stable."""
_REASON: Final = re.compile("|".join(f"(?P<{name}>{text})" for name, text in _REASONS.items()), re.DOTALL)
_TARGET: Final = re.compile(
    r"\b(queue|exchange) '(.*?)' in vhost '|- (?:access to )?(vhost) '?(.*?)(?:' | not found)"
)
_HARMLESS_REASONS: Final = (
    "probe", "closed", "revoked", "canceled", "in_use", "unavailable", "rejected", "handshake",
)  # fmt: skip
"""Healthy applications cause these, or another alert reports them. A client that stays refused gets other ones."""

_log = logging.getLogger(__name__)


class Client(NamedTuple):
    """A refused client. ``address`` starts with ``host:port``; ``id`` is the connection's."""

    address: str
    user: str = ""
    vhost: str = ""
    name: str = ""
    id: str = ""


@dataclass(slots=True)
class _Entry:
    row: Refusal
    owners: Sequence[tuple[str, ...]]
    """The connection, application and user whose ``QUOTAS`` it counts toward."""
    bursts: list[float] = field(default_factory=list)
    logged_since: float = 0.0
    log_lines: int = 0
    data: tuple[ClientData, ...] = ()
    """The values for the placeholders in ``row.text``. They are not in the row, which every viewer receives."""


class Refusals:
    """A node's recent refusals by user, reason and target. ``clock`` returns Unix time in milliseconds."""

    def __init__(
        self, clock: Callable[[], float], activity: ClientActivity, has_user: Callable[[str], bool]
    ) -> None:
        self._clock = clock
        self._activity = activity
        self._has_user = has_user
        self._entries: OrderedDict[tuple[str, ...], _Entry] = OrderedDict()
        self._owned: Counter[tuple[str, ...]] = Counter()
        self.total = 0

    @observer
    def on_error(
        self,
        connection: Connection,
        error: AmqpError,
        channel: Channel | None,
        count: int,
        rejecting_queue: str,
    ) -> None:
        """Record an error of any protocol. Call this before the consumers are released."""
        channels = list(islice(connection.channels.values(), 100)) if channel is None else [channel]
        queues = [(connection.vhost, name) for item in channels for name in item.sample_queues(MAX_QUEUES)]
        reason = "probe" if error.is_probe else classify(error.text)
        target = error.target
        if match := _TARGET.search(error.text[: 3 * MAX_TEXT_CHARS]):
            target = match[1] or match[3], match[2] or match[4] or ""
        elif reason in ("ack_timeout", "delivery_tag", "heartbeat") and queues and not connection.client_id:
            target = "queue", queues[0][1]
        elif reason == "rejected" and rejecting_queue:
            target = "queue", rejecting_queue
        # Devices, browsers and idle publishers often vanish. A link or an HTTP request reports its own errors.
        is_harmless = (not connection.mechanism and reason != "protocol") or (
            reason == "heartbeat" and not (queues and connection.protocol == AMQP_PROTOCOL)
        )
        if reason == "heartbeat" and connection.client_id and any(item.unacked for item in channels):
            # One subscriber that repeatedly times out with unacked messages blocks in its callback.
            target = ("client", connection.client_id)
            is_harmless = False
        name = connection.client_properties.get("connection_name")
        client = Client(
            connection.peer,
            connection.user,
            connection.vhost,
            name if isinstance(name, str) else "",
            str(connection.owner.id or ""),
        )
        is_publish = (error.class_id, error.method_id) == PUBLISH_IDS
        self.record(
            client,
            str(error) if error.code else error.text,
            reason,
            target,
            count,
            None if is_publish and not queues else queues,
            is_harmless,
            error.client_text.data,
        )

    @observer
    def record(
        self,
        client: Client,
        text: str,
        reason: str = "",
        target: tuple[str, str] = ("", ""),
        count: int = 1,
        queues: Sequence[tuple[str, str]] | None = (),
        is_harmless: bool = False,
        data: Sequence[ClientData] = (),
    ) -> None:
        """Count refusals. ``queues`` are those that the client consumes from, or None for a mere publisher."""
        now = self._clock() / 1000
        reason = reason or classify(text)
        if reason == "invalid" and not client.user:
            reason = "handshake"  # Port scanners and the health checks of load balancers.
        client = Client(*map(_clean, client))
        text = _clean(text)
        host = client.address.partition(" -> ")[0].rpartition(":")[0]
        entry = self._find_entry(client, host, reason, *(target if client.user else ("host", host)))
        row = entry.row
        change = self._activity.find_change(reason, row.user, row.vhost, row.resource, row.target)
        if not row.count or (change is not None and change is not row.change):
            row = replace(row, first_at=round(now, 3), count=0, change=change)
        is_harmless |= target[0] == "client" and not row.target  # Many devices share this entry.
        is_fault = not (is_harmless or reason in _HARMLESS_REASONS)
        if not entry.bursts or now - entry.bursts[0] >= REFUSAL_BURST_S:
            if is_fault and queues is not None and len(entry.bursts) < 2:
                # A consumer that is refused at its login or its declarations has not named its queues yet.
                queues = queues or self._activity.list_left_queues(
                    client.user, client.vhost, host, client.name
                )
            entry.bursts = [now, *entry.bursts][:MAX_EXAMPLES]
        self.total += count
        is_new_text = text != row.text
        keys = [(_clean(vhost), _clean(name)) for vhost, name in (queues or ())[:MAX_QUEUES]]
        row = replace(
            row,
            count=row.count + count,
            last_at=now,
            text=text,
            client=client.name or host,
            is_fault=row.is_fault or is_fault,
            queues=tuple(dict.fromkeys((*keys, *row.queues)))[:MAX_QUEUES],
            connections=tuple(dict.fromkeys((client.id, *row.connections)))[:MAX_EXAMPLES],
        )
        entry.row = row
        # Before the login, no virtual host has masking rules for the data, and it can be a password.
        entry.data = tuple(map(_clean_data, data)) if client.vhost else ()
        if now - entry.logged_since >= LOG_INTERVAL_S:
            entry.logged_since = now
            entry.log_lines = 0
        if not entry.log_lines or (is_new_text and entry.log_lines < MAX_EXAMPLES):
            entry.log_lines += 1
            prefix = (
                "login of %r from %s refused: %s"
                if reason == "login"
                else "client %r from %s refused or closed: %s"
            )
            # An evicted entry forgets its log lines, so a full table needs a rate limit.
            (_log if len(self._entries) < MAX_ENTRIES else unauthenticated_log).log(
                logging.WARNING if is_fault else logging.INFO,
                f"{prefix} (reason %s, target %r, vhost %r, %d so far)",
                client.user,
                client.address,
                text,
                reason,
                row.target,
                client.vhost,
                row.count,
            )

    def _find_entry(self, client: Client, host: str, reason: str, resource: str, target: str) -> _Entry:
        if resource == "exchange":
            target = target or DEFAULT_EXCHANGE_NAME
        elif target.startswith("amq.gen-"):
            target = "amq.gen-*"  # Each attempt gets another name.
        key = client.user, client.vhost, reason, resource, _clean(target)
        # Anyone can invent user names at the login, so those share one quota.
        user = client.user if reason != "login" or self._has_user(client.user) else ""
        owners = [
            (reason, user, host, client.name, client.id),
            (reason, user, host, client.name),
            (reason, user),
        ]
        if key not in self._entries and any(
            self._owned[owner] >= quota for owner, quota in zip(owners, QUOTAS, strict=True)
        ):
            key = (user, client.vhost, reason, "", "")
            owners = []
        if key not in self._entries:
            if len(self._entries) >= MAX_ENTRIES:
                self._remove_oldest()
            row = Refusal(user=key[0], vhost=key[1], reason=reason, resource=key[3], target=key[4])
            self._entries[key] = _Entry(row, owners)
            self._owned.update(owners)
        self._entries.move_to_end(key)
        return self._entries[key]

    def _remove_oldest(self) -> None:
        for owner in self._entries.popitem(last=False)[1].owners:
            self._owned[owner] -= 1
            if not self._owned[owner]:
                del self._owned[owner]

    def report(self) -> tuple[Refusal, ...]:
        """Return the refusals, without client data."""
        now = self._clock() / 1000
        return tuple(
            replace(entry.row, burst_ages=tuple(int(now - at) for at in entry.bursts))
            for entry in self._select_reported()
        )

    def report_data(self) -> list[RefusedData]:
        """Return the refusals with the client data that their latest errors have quoted."""
        return [RefusedData(entry.row, entry.data) for entry in self._select_reported()]

    def _select_reported(self) -> list[_Entry]:
        """Return the entries. If there are too many, repeated faults come first, and users take turns."""
        now = self._clock() / 1000
        while self._entries and now - next(iter(self._entries.values())).row.last_at > RETENTION_S:
            self._remove_oldest()
        turns: Counter[tuple[object, ...]] = Counter()

        def take_turn(entry: _Entry) -> tuple[bool, int]:
            group = entry.owners[-1] if entry.owners else entry.row.user, len(entry.bursts) > 1
            turns[group] += 1
            return not entry.row.is_fault, turns[group] - len(entry.bursts)

        entries = [entry for entry in reversed(self._entries.values()) if entry.row.user != CONSOLE_USER]
        return sorted(entries, key=take_turn)[:MAX_REPORTED_ENTRIES]


def classify(text: str) -> str:
    """Return the ``Refusal.reason`` of an error text."""
    match = _REASON.match(text[: 5 * MAX_TEXT_CHARS])
    return (match and match.lastgroup) or "invalid"


def _clean(text: str) -> str:
    return escape_field(text, MAX_TEXT_CHARS)


def _clean_data(data: ClientData) -> ClientData:
    value = _clean(data.value)
    return data if value == data.value else ClientData(value)
