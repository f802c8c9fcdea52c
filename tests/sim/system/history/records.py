"""The client-visible history of a run. All times are virtual seconds."""

from __future__ import annotations

from dataclasses import dataclass, field
from enum import StrEnum
from math import inf


class Outcome(StrEnum):
    OK = "ok"
    FAIL = "fail"
    """Refused: the operation must never take effect."""
    UNKNOWN = "unknown"
    """The operation may take effect at most once."""


class Action(StrEnum):
    DECLARE = "queue.declare"
    PASSIVE = "queue.declare(passive)"
    BIND = "queue.bind"
    UNBIND = "queue.unbind"
    PURGE = "queue.purge"
    DELETE = "queue.delete"
    DECLARE_EXCHANGE = "exchange.declare"
    DELETE_EXCHANGE = "exchange.delete"
    PUBLISH = "basic.publish"
    GET = "basic.get"
    CONSUME = "basic.consume"
    COMMIT = "tx.commit"
    ROLLBACK = "tx.rollback"


class Flag(StrEnum):
    MANDATORY = "mandatory"
    RETURNED = "returned"
    TRANSACTIONAL = "tx"
    EXCLUSIVE = "exclusive"
    AUTO_DELETE = "auto-delete"
    NON_DURABLE = "non-durable"
    SINGLE_ACTIVE = "single-active"
    IF_EMPTY = "if-empty"
    IF_UNUSED = "if-unused"
    CANCELLED = "cancelled-by-broker"
    FINAL = "final"
    """Sent after all faults were healed and all other requests had ended."""


@dataclass(eq=False)
class Connection:
    """A client connection. It has one channel, and the client closes it after a channel error."""

    id: int
    node: str
    opened: float
    closed: float = inf
    is_closed_by_broker: bool = False
    reason: str = ""

    def __str__(self) -> str:
        return f"{self.opened:7.3f} {self.closed:7.3f} {self.node} c{self.id} connection {self.reason}"


@dataclass(eq=False)
class Operation:
    """A request and its outcome. The ID of a publish is also the ID of its message."""

    id: int
    action: Action
    connection: Connection
    start: float
    end: float = inf
    """When the reply arrived, or when both sides knew that the connection had ended."""
    outcome: Outcome = Outcome.UNKNOWN
    queue: str = ""
    exchange: str = ""
    key: str = ""
    flags: set[Flag] = field(default_factory=set)
    reply: str = ""
    cancelled: float = inf
    """When the consumer of a basic.consume was cancelled, by either side."""

    @property
    def node(self) -> str:
        return self.connection.node

    @property
    def released(self) -> float:
        """When the client stopped believing that it holds this consumer or exclusive queue."""
        return min(self.cancelled, self.connection.closed)

    def __str__(self) -> str:
        names = {"queue": self.queue, "exchange": self.exchange, "key": self.key}
        arguments = " ".join([*(f"{k}={v}" for k, v in names.items() if v), *sorted(self.flags)])
        return (
            f"{self.start:7.3f} {self.end:7.3f} {self.node} c{self.connection.id} #{self.id}"
            f" {self.action} {arguments} -> {self.outcome} {self.reply}"
        )


@dataclass(eq=False)
class Delivery:
    time: float
    message: int
    request: Operation
    """The basic.consume or basic.get."""
    is_redelivered: bool = False
    is_acked: bool = False
    """The client sent an acknowledgment that may have taken effect."""

    def __str__(self) -> str:
        request = self.request
        return (
            f"{self.time:7.3f} {'':7} {request.node} c{request.connection.id} delivery of #{self.message}"
            f" from {request.queue}{' redelivered' if self.is_redelivered else ''}"
            f"{' acked' if self.is_acked else ''}"
        )


@dataclass(frozen=True)
class Faults:
    """The faults that are active from ``start`` until the next entry of the schedule."""

    start: float
    cuts: frozenset[tuple[str, str]] = frozenset()
    """(sender, receiver) pairs whose packets are dropped."""
    down: frozenset[str] = frozenset()
    paused: frozenset[str] = frozenset()
    degraded: frozenset[str] = frozenset()
    """Nodes that are starting, catching up after a restore, or have a slow or stalled disk."""
    note: str = ""

    @property
    def is_healthy(self) -> bool:
        return not (self.cuts or self.down or self.paused or self.degraded)

    def __str__(self) -> str:
        links = {f"{min(a, b)}<->{max(a, b)}" if (b, a) in self.cuts else f"{a}->{b}" for a, b in self.cuts}
        groups = {"cut": links, "down": self.down, "paused": self.paused, "degraded": self.degraded}
        active = "; ".join(f"{name} {' '.join(sorted(group))}" for name, group in groups.items() if group)
        return f"{self.start:7.3f} {active or 'healthy'}{f' ({self.note})' if self.note else ''}"


@dataclass
class History:
    nodes: list[str]
    exchange_types: dict[str, str] = field(default_factory=dict)
    connections: list[Connection] = field(default_factory=list)
    operations: list[Operation] = field(default_factory=list)
    deliveries: list[Delivery] = field(default_factory=list)
    schedule: list[Faults] = field(default_factory=lambda: [Faults(0.0)])
    probe_queue: str = ""
    """A queue that has a steady publisher and a consumer on every node, if the run has one."""
    probe_replicas: frozenset[str] = frozenset()
    end: float = inf
    """When the clients stopped. The final reads follow."""
