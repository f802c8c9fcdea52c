"""The settings of the MQTT front end, and the services that its node provides in addition to AMQP's."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from dataclasses import dataclass
from typing import TYPE_CHECKING, Protocol

if TYPE_CHECKING:
    from brokers.embedded.engine.core.amqp.connection import Connection
    from brokers.embedded.engine.core.client import CompletionCallback
    from brokers.embedded.engine.core.metadata.mqtt import Subscription
    from brokers.embedded.engine.core.metadata.mqtt_changes import SessionChange
    from brokers.embedded.engine.core.metadata.state_machine import Metadata
    from brokers.embedded.engine.core.mqtt.client import MqttFrontEnd
    from brokers.embedded.engine.core.mqtt.pending import PendingSubscribe
    from brokers.embedded.engine.core.routing.topic import TopicTrie


@dataclass(frozen=True, slots=True)
class MqttSettings:
    """The MQTT settings from the ``MQ_MQTT_*`` variables."""

    exchange: str
    vhost: str
    ignores_colon: bool
    anonymous_login: tuple[str, str] | None
    has_certificate_login: bool
    prefetch: int
    max_session_expiry_s: int
    max_topic_aliases: int


class SessionService(Protocol):
    settings: MqttSettings
    metadata: Metadata
    transient_queue: str
    """The queue of this node's sessions that end with their connections."""
    on_superseded: dict[tuple[str, str], tuple[str, Callable[[], None]]]
    """For each virtual host and client ID: its connection's ID, and a callback for the loss of its session."""
    pending_subscribes: dict[str, TopicTrie[PendingSubscribe]]

    def now(self) -> int:
        """Return the cluster time in Unix milliseconds."""

    def get_connection_id(self, connection: Connection) -> str: ...

    def get_end_time(self, connection_id: str) -> int:
        """Return since when (ms) a connection's node has been unable to serve it, or else the current time."""

    def submit(self, change: SessionChange, done: CompletionCallback) -> None:
        """Commit a change after all earlier ones. Call ``done`` once no node can act on the previous state."""

    def declare_queue(self, vhost: str, name: str, done: CompletionCallback) -> None:
        """Create one of MQTT's queues unless it exists."""

    def await_wills(self, vhost: str, client_id: str, done: CompletionCallback) -> None:
        """Call ``done(None)`` when the client's due wills are published, or after a short timeout."""

    def copy_retained(
        self,
        client: MqttFrontEnd,
        subscriptions: Sequence[Subscription],
        done: CompletionCallback,
        after: str = "",
    ) -> None:
        """Start to enqueue the retained messages that match new subscriptions. Call ``done`` when SUBACK is due.

        It gets an error if they are unavailable. ``after`` continues the first one (``Session.retained_after``).
        """
