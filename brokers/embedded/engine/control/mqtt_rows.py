"""The rows that describe MQTT sessions."""

from __future__ import annotations

from dataclasses import dataclass
from typing import Literal


@dataclass(frozen=True, slots=True)
class MqttSubscription:
    topic_filter: str
    qos: int
    queue: str


@dataclass(frozen=True, slots=True)
class MqttSession:
    """A session. ``node`` and ``connection`` are empty unless its client is connected."""

    vhost: str
    client_id: str
    id: str
    """The session's ID, which differs between the successive sessions of a client."""
    state: Literal["connected", "disconnected"]
    user: str = ""
    """Empty if the session was adopted from bindings that name no user, until the client connects."""
    node: str = ""
    connection: str = ""
    changed_at: float | None = None
    """When the client connected or disconnected. None if only the subscriptions are known, and not the expiry."""
    expiry_s: int | None = None
    """The session expiry interval, or None if the session never expires."""
    subscription_count: int = 0
    has_will: bool = False
    queue: str = ""
    queued: int | None = 0
    """The number of ready messages, without shared subscriptions. None if the leader has not reported it."""
    unacked: int | None = 0

    @property
    def expires_at(self) -> float | None:
        if self.state == "connected" or self.changed_at is None or self.expiry_s is None:
            return None
        return self.changed_at + self.expiry_s


@dataclass(frozen=True, slots=True)
class MqttSessionDetails:
    session: MqttSession
    subscriptions: tuple[MqttSubscription, ...] = ()
    """The session's subscriptions, at most 1,000."""
    will_topic: str = ""
