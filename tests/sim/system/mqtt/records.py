"""Records of the MQTT clients' histories. All times are virtual seconds."""

from __future__ import annotations

from dataclasses import dataclass, field
from math import inf

DATA = "data"
STATE = "state"
WILLS = "wills"
JOBS = "jobs"
"""The first levels of the topics. Messages below ``STATE`` are retained, and ``JOBS`` has a shared subscription."""
TICKS = "ticks"
"""A client's messages to this topic are identical, like those of a sensor whose value does not change."""
LONG_EXPIRY_S = 3600


@dataclass(eq=False)
class Message:
    id: int
    topic: str
    qos: int
    publisher: str
    sent: float
    acked: float = inf
    """When PUBACK or PUBREC reported success."""
    send_count: int = 0
    is_forbidden: bool = False
    """It was sent on a connection after another one had taken the client ID over."""

    @property
    def kind(self) -> str:
        return self.topic.partition("/")[0]

    def __str__(self) -> str:
        return (
            f"#{self.id} ({self.topic}, QoS {self.qos}, from {self.publisher}, sent {self.send_count} times from"
            f" {self.sent:.3f}, acknowledged at {self.acked:.3f})"
        )


@dataclass(eq=False)
class Arrival:
    """A PUBLISH packet from the broker."""

    time: float
    message: Message
    qos: int
    packet_id: int
    is_duplicate: bool
    is_retained: bool
    released: float = inf
    """When PUBREL arrived for it."""


@dataclass(eq=False)
class Session:
    """A session as its client knows it: from a CONNACK without Session Present until the next such CONNACK."""

    client_id: str
    qos: int
    """That of all its subscriptions."""
    requested: dict[str, float] = field(default_factory=dict)
    subscribed: dict[str, float] = field(default_factory=dict)
    """The times of the first SUBSCRIBE and of the SUBACK, by the first level of the topics."""
    arrivals: list[Arrival] = field(default_factory=list)
    delivered: list[Arrival] = field(default_factory=list)
    """The messages that the client has passed to its application."""
    is_drained: bool = False
    """It was connected at the end, and so must have received everything."""


@dataclass(eq=False)
class Connection:
    client_id: str
    node: str
    is_clean_start: bool
    expiry_s: int
    opened: float
    will: Message | None = None
    will_delay_s: int = 0
    accepted: float = inf
    is_session_present: bool = False
    disconnected: float = inf
    """When the client sent DISCONNECT."""
    closed: float = inf
    ignored: list[Arrival] = field(default_factory=list)
    """The messages that arrived after the client had abandoned the connection without closing it."""


@dataclass
class MqttHistory:
    messages: list[Message] = field(default_factory=list)
    connections: list[Connection] = field(default_factory=list)
    sessions: list[Session] = field(default_factory=list)
    protocol_errors: list[tuple[str, str]] = field(default_factory=list)
    """The client ID and description of each packet that the broker must not have sent."""
    trace: list[tuple[float, str, str]] = field(default_factory=list)
    """The time, client ID and description of every packet."""
