"""MQTT sessions and retained messages."""

from __future__ import annotations

from collections.abc import Mapping, Sequence

from msgspec import Struct

from brokers.embedded.engine.control.api.base import (
    LISTING_TIMEOUT_S,
    Natural,
    QueueCommand,
    VhostCommand,
    declare,
)
from brokers.embedded.engine.control.api.clients import ClientsQuery
from brokers.embedded.engine.control.listing import Listing
from brokers.embedded.engine.control.message_rows import Message
from brokers.embedded.engine.control.mqtt_rows import MqttSession, MqttSessionDetails
from brokers.embedded.engine.core.metadata.mqtt import Subscription
from brokers.embedded.engine.core.mqtt.versions import Correction, Version


@declare("await_retained", "read", "called node", works_in_minority=True)
class AwaitRetained(VhostCommand[bool]):
    """Wait briefly for the retained messages that the node has routed, and return whether they are committed.

    Only nodes call this.
    """


@declare("retained_version", "read", "queue leader", works_in_minority=True)
class GetRetainedVersion(QueueCommand[Version | None]):
    """Return the version of the retained message with a routing key, in hexadecimal. Only nodes call this."""

    key: str = ""


@declare("correct_retained", "idempotent", "queue leader", event=None)
class CorrectRetained(QueueCommand[list[str]]):
    """Enqueue a topic's retained value for sessions whose last message had another version. Only nodes call this.

    Return the sessions whose queues have not taken it.
    """

    key: str
    doubt: Correction
    sessions: Sequence[str]


class CopiedPage(Struct, frozen=True):
    count: int
    finished: int
    """The number of subscriptions whose messages are all enqueued."""
    after: str
    """The value of ``after`` for the next subscription."""


@declare("copy_retained", "idempotent", "queue leader", event=None)
class CopyRetained(QueueCommand[CopiedPage]):
    """Enqueue a page of the retained messages that match one session's subscriptions. Only nodes call this."""

    subscriptions: Sequence[Subscription]
    after: str = ""
    """The last routing key that was examined for the first subscription, in hexadecimal."""


@declare("mqtt_page_size", "read", "queue leader", works_in_minority=True)
class MeasureMqttPage(QueueCommand[int]):
    """Return the number of retained messages that wait for delivery to a session. Only nodes call this."""

    session: str


@declare("list_mqtt_sessions", "read", timeout_s=LISTING_TIMEOUT_S)
class ListMqttSessions(ClientsQuery[Listing[MqttSession]]):
    """Return a page of the sessions of ``vhost``, sorted by client ID or by ``queued``.

    It can be filtered by ``state``, and by a ``search`` in client IDs, users and topic filters.
    """


@declare("mqtt_session", "read", needs_topology_lease=True)
class GetMqttSession(VhostCommand[MqttSessionDetails]):
    """Return a client's session with its subscriptions."""

    client_id: str


@declare("delete_mqtt_session", "write", needs_topology_lease=True)
class DeleteMqttSession(VhostCommand[None]):
    """End the session with this ID: close its connection, publish its will, and drop its messages."""

    id: str


@declare("mqtt_backlogs", "read", "queue leader")
class CountMqttBacklogs(QueueCommand[Mapping[str, tuple[int, int]]]):
    """Return the ready and unacked messages by session ID: of ``sessions``, or of the 1,000 largest backlogs."""

    sessions: Sequence[str] | None = None


class RetainedPage(Struct, frozen=True):
    messages: Sequence[Message]
    next: int | None
    """The value of ``first`` for the next page."""
    total: int
    """The number of topics, regardless of the filter."""


@declare("list_retained", "read", "queue leader", timeout_s=LISTING_TIMEOUT_S)
class ListRetained(QueueCommand[RetainedPage]):
    """Return the retained messages that match a filter, or all of them. Skip the ``first`` topics of the queue."""

    topic_filter: str = ""
    first: Natural = 0
    count: Natural = 50
    max_bytes: Natural = 0


@declare("delete_retained", "write", "queue leader")
class DeleteRetained(QueueCommand[None]):
    """Remove the retained message at a position, unless it has been replaced. Subscribers receive nothing."""

    position: Natural
