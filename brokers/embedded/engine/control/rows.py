"""The result types ("rows") of the control API for nodes, queues and clients.

On the wire, a row is a JSON object with the field names of its dataclass. The cluster view compares and forwards
thousands of nodes and queues, so it keeps them in that form (``Row``). Nodes build them with ``row_of``, which mypy
checks against the dataclass, and clients convert those that they need with ``parse_row``.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from dataclasses import dataclass, field
from typing import Any, Final, Literal, ParamSpec, Self, TypeVar

import msgspec

from brokers.embedded.engine.control.frameworks import GENERATED_TAG
from brokers.embedded.engine.control.gate_rows import DeliveryGate
from brokers.embedded.engine.control.open_literal import OpenLiteral
from brokers.embedded.engine.control.waits import WaitReason
from brokers.embedded.engine.core.histograms import Measure
from brokers.embedded.engine.core.metadata.topology import CONSOLE_VHOST

ConsumerActivity = Literal["idle", "working", "slow", "stuck", "waiting", "unknown"]

STUCK_AFTER_S: Final = 60.0
"""A consumer is stuck if it has unacked messages and has acknowledged none for this long."""
SLOW_AFTER_S: Final = 5.0
"""A consumer is slow if it has unacked messages and has acknowledged none for this long."""


def consumer_activity(
    *, active: bool, outstanding: int, deliver_rate: float | None, busy: float | None
) -> ConsumerActivity:
    """Classify a consumer. It is ``waiting`` if another one is the single active consumer.

    ``busy`` is the number of seconds for which it has made no progress, or None if it has no unacked
    messages.
    """
    if not active:
        return "waiting"
    if not outstanding or busy is None:
        return "unknown" if deliver_rate is None else "working" if deliver_rate else "idle"
    if busy >= STUCK_AFTER_S:
        return "stuck"
    return "slow" if busy >= SLOW_AFTER_S else "working"


Row = dict[str, Any]
Record = TypeVar("Record")
P = ParamSpec("P")

NodeState = OpenLiteral["running", "down", "starting", "draining"]
NodeStatus = Literal["running", "down", "starting", "draining", "drained", "stopping", "stopped"]
QueueState = OpenLiteral["running", "electing", "no-quorum", "fenced"]
ReplicaRole = OpenLiteral["leader", "follower", "learner", "fenced", "down"]
DiscardReason = OpenLiteral[
    "maxlen", "refused", "expired", "rejected", "delivery_limit", "no_route", "overtaken"
]
"""Why a queue lost a message. The ``x-death`` reasons mean that it has no dead letter exchange.

``refused``: it was full and rejected the publish. ``no_route``: the dead letter reached no queue.
``overtaken``: a stream's retention removed the message before a connected reader had received it.
"""
RestrictedResource = OpenLiteral["memory", "disk", "max-bytes"]
ConnectionState = OpenLiteral["running", "blocked", "flow", "closing"]
"""``blocked``: an alarm or a restriction has paused publishing. ``flow``: it is briefly throttled."""
QueueAction = OpenLiteral["declared", "deleted", "purged", "consumes", "left"]
"""The actions of a client on a queue. ``left`` means that the client stopped consuming."""
ChangeAction = OpenLiteral[
    "declared", "deleted", "purged", "created", "changed", "closed", "imported", "called"
]
ChangedResource = OpenLiteral[
    "queue",
    "exchange",
    "binding",
    "vhost",
    "vhost limits",
    "tracing",
    "deletion protection",
    "user",
    "user limits",
    "permissions",
    "topic permissions",
    "policy",
    "operator policy",
    "global parameter",
    "parameter",
    "connection",
    "definitions",
    "method",
]

AMQP_0_9_1: Final = "AMQP 0-9-1"

RATES: Final = {
    name: f"{name}_rate"
    for name in ("publish", "deliver", "ack", "redeliver", "expire", "dead_letter", "drop", "confirm")
}
"""Maps each key of ``rates`` in a queue row to the corresponding field of ``Queue``."""


def row_of(kind: Callable[P, object], /, *args: P.args, **fields: P.kwargs) -> Row:
    """Return ``fields`` as a dict. The type checker verifies them against the dataclass ``kind``."""
    return fields


def parse_row(kind: type[Record], row: Mapping[str, Any]) -> Record:
    """Build the dataclass ``kind`` from ``row``. Raises ``ValueError``.

    Missing fields get their defaults and unknown fields are ignored, so the node may run another release.
    """
    return msgspec.convert(row, kind)


_LATENCY_BOUNDS_S: Final = (
    0.001,
    0.005,
    0.01,
    0.025,
    0.05,
    0.1,
    0.25,
    0.5,
    1,
    2.5,
    5,
    10,
    30,
    60,
    300,
    900,
    3600,
)
EXPORTED_BOUNDS: Final[Mapping[Measure, tuple[float, ...]]] = {
    "time_in_queue": _LATENCY_BOUNDS_S,
    "processing_time": _LATENCY_BOUNDS_S,
    "confirm_latency": _LATENCY_BOUNDS_S,
    "message_size": (1e2, 1e3, 1e4, 1e5, 1e6, 1e7, 5e7, 1e8),
}
"""The upper bounds of the buckets in ``BucketCounts``. Each must be one of ``histograms.BUCKET_BOUNDS``."""


@dataclass(frozen=True, slots=True)
class BucketCounts:
    """A histogram with one count for each of its ``EXPORTED_BOUNDS``, and a last one for larger values."""

    counts: tuple[int, ...]
    sum: float


@dataclass(frozen=True, slots=True)
class ResourceOwner:
    """The memory or disk space that one owner uses on a node. See docs/reference/isolation.md."""

    kind: str
    """An ``accounting.OwnerKind``."""
    vhost: str
    """Empty for clients that have not logged in."""
    name: str
    """The name of the connection, link or queue. Empty for the kinds that exist once per virtual host."""
    bytes: int
    connection_id: str = ""
    """The ID of the connection, or of the connection that owns the exclusive queue."""


@dataclass(frozen=True, slots=True)
class Restriction:
    """A queue, or a whole virtual host, whose publishers are blocked without a resource alarm."""

    vhost: str
    queue: str
    """Empty for a virtual host that has reached its limit ``max-bytes``."""
    resource: RestrictedResource


@dataclass(frozen=True, slots=True)
class Node:
    """A broker process. Fields that only the node itself can report are None while it is down."""

    id: int
    name: str
    amqp: str
    state: NodeState
    pid: int | None = None
    uptime: float | None = None
    """The seconds since the node started."""
    leaders: int | None = None
    replicas: int | None = None
    connections: int | None = None
    memory: int | None = None
    """The memory in use. It is in bytes, like the disk fields."""
    disk_used: int | None = None
    disk_free: int | None = None
    fsync_ms: float | None = None
    loop_delay_ms: float | None = None
    version: str | None = None
    alarms: tuple[str, ...] = ()
    """Active resource alarms (``memory``, ``disk``), which block publishers."""
    fenced: Mapping[str, str] = field(default_factory=dict)
    """The error that fenced (disabled) each replica, by Raft group.

    A fenced replica only votes and stores entries.
    """
    repairing: int | None = None
    """The number of replicas that have lost data. They do not vote until their leaders have repaired them."""
    scan_progress: float | None = None
    """The verified fraction of the log, from 0 to 1, or None if no disk scan is running."""
    scan_finished_at: float | None = None
    """Unix time at which the last complete disk scan finished, or None if there was none."""
    damaged_records: int | None = None
    """The number of damaged log records that are not repaired yet."""
    damage_totals: Mapping[str, int] = field(default_factory=dict)
    """Counters since the node started: damaged records that were ``found``, ``repaired`` from a copy, and
    ``discarded`` because they held only history, and the ``scanned_bytes``.
    """
    data_loss: Mapping[str, str] = field(default_factory=dict)
    """A description of the loss, by Raft group, for each replica that needs a record without an intact copy.

    The replica is fenced until a copy is found or the queue is salvaged. Group 0 is the metadata.
    """
    memory_limit: int | None = None
    """Memory use in bytes above which publishing is blocked. ``disk_limit`` is the minimum free disk space."""
    disk_limit: int | None = None
    files: int | None = None
    """Open file descriptors. The maximum is ``files_limit``."""
    files_limit: int | None = None
    elections: int | None = None
    """Elections started on this node since it started."""
    cpu: float | None = None
    """CPU usage, where 1.0 is one full core."""
    clock_skew: float | None = None
    """Seconds by which its clock is ahead of the reporting node's (negative if behind)."""
    certificate_days: float | None = None
    """Days until its TLS certificate expires, or None without TLS."""
    channels: int | None = None
    consumers: int | None = None
    """Consumers on this node's channels, regardless of where their queues are led."""
    publishers: int | None = None
    """Channels on this node that have published a message."""
    totals: Mapping[str, int] = field(default_factory=dict)
    """Client counters since the node started. A key is absent if the broker does not count it.

    - Messages: ``publish``, ``sequenced`` (published in confirm mode), ``confirm``, ``deliver``, ``auto``
      (delivered with automatic ack), ``get``, ``get_auto``, ``ack``, ``returned``, ``unroutable``.
    - Bytes: ``received``, ``sent``.
    - Events: ``get_empty``, ``connections_opened``, ``connections_closed``, ``channels`` (opened),
      ``channels_closed``, ``queues_declared``, ``queues_created``, ``queues_deleted``, ``logins``,
      ``logins_failed``, ``syncs``, ``refusals``, ``evictions`` (connections and links closed to free memory).
    """
    queue_totals: Mapping[str, Mapping[str, int]] = field(default_factory=dict)
    """Counters of the queue leaders on this node since it started, by queue type.

    The keys are ``published``, ``delivered``, ``acked``, ``redelivered``, ``expired``, ``dropped``, and
    ``dead_lettered_`` followed by ``expired``, ``rejected``, ``maxlen`` or ``delivery_limit``.
    """
    histograms: Mapping[str, BucketCounts] = field(default_factory=dict)
    """The histograms of all queues that this node has led since it started, by measure.

    ``received_size`` counts each message that its own clients published once, however many queues it reached.
    """
    host: str = ""
    """The address by which other nodes know its machine. Clients may use one shared address for all nodes."""
    zone: str = ""
    learning: int | None = None
    """The number of learner replicas, which vote once they have caught up."""
    catching_up: bool = False
    """True from the node's start until it serves clients and its replicas vote."""
    joining: bool = False
    """True if the node was just added and has not run yet. It does not count as down."""
    isolated: bool = False
    """True if the node cannot reach a majority of the cluster, and therefore refuses clients."""
    relayed: Mapping[str, str] = field(default_factory=dict)
    """Maps each peer that the node cannot reach directly to the node that relays their traffic, by name."""
    is_drain_pending: bool = False
    """The node is in maintenance mode, but still leads queues that another node can take."""
    announced_shutdown: bool | None = None
    """True if the node announced a graceful shutdown in its last report. None if that is not known."""
    shutdown_phase: int = 0
    """The progress of that shutdown, by which nodes that stop together wait for each other."""
    stop_requested_at: float | None = None
    """Unix time since which ``mqconsole cluster prepare-stop`` has been announcing that the node will stop."""
    unroutable_rate: float | None = None
    """The messages per second that were published through this node and unexpectedly matched no queue."""
    unroutable_exchanges: tuple[str, ...] = ()
    """The display names of the exchanges that received the most of these messages."""
    expired_queues: Mapping[str, int] = field(default_factory=dict)
    """The messages lost with each durable queue that ``x-expires`` deleted in the last minute, by display name."""
    session_takeovers: Mapping[str, int] = field(default_factory=dict)
    """The number of session takeovers on this node, by MQTT client ID. It is reset after a minute without one."""
    boot_id: str = ""
    """Identifies the running kernel, which all containers on a machine share. Empty if unknown, like ``disk``."""
    disk: str = ""
    """The kernel's name of the disk that holds the node's log."""
    memory_owners: tuple[ResourceOwner, ...] = ()
    """The five largest owners of memory, largest first. ``disk_owners`` has the five largest replicas."""
    disk_owners: tuple[ResourceOwner, ...] = ()
    memory_by_vhost: Mapping[str, int] = field(default_factory=dict)
    """The bytes of memory of all owners. The key is empty for clients that have not logged in."""
    stored_by_vhost: Mapping[str, int] = field(default_factory=dict)
    """The message bytes in the queues that this node leads. ``max-bytes`` limits the sum of all nodes."""
    restrictions: tuple[Restriction, ...] = ()
    """Up to 20 of the restrictions that this node imposes, largest owner first."""
    allows_remote_guest: bool | None = None
    """True if other machines can log in to this node as guest with the default password."""
    has_weak_cookie: bool | None = None
    """True if the node's join secret is an Erlang cookie that is easy to guess."""
    awaits_standby: bool | None = None
    """True if the node holds messages, links and wills, because the standby may have taken over."""
    waiting_leaders: Mapping[str, WaitReason] = field(default_factory=dict)
    """The other waits of its leaders, by Raft group. A leader that cannot start has no row to report them in."""
    refusals: tuple[Refusal, ...] | None = None
    """Up to 40 kinds of refusal of the last 15 minutes, or None if the broker does not report them."""

    @property
    def status(self) -> NodeStatus:
        """The state that users see. It also distinguishes a finished drain and a graceful shutdown."""
        if self.announced_shutdown:
            return "stopped" if self.state == "down" else "stopping"
        return "drained" if self.state == "draining" and not self.is_drain_pending else self.state

    @property
    def running(self) -> bool:
        """True if the node serves clients."""
        return self.state in ("running", "draining")

    def has_alarm(self, resource: str) -> bool | None:
        """Return whether the alarm is raised, or None if the node reports no statistics."""
        return resource in self.alarms if self.alarms or self.memory is not None else None

    @property
    def machine(self) -> str:
        """The node's host. Without ``host``, it is taken from the AMQP address."""
        return self.host or self.amqp.rpartition(":")[0]


IN_FLIGHT_GRACE_S: Final = 1.0
"""Entries younger than this count as in flight to a follower, not as lag."""


@dataclass(frozen=True, slots=True)
class Replica:
    """One replica of a queue. The lag fields are None if unknown.

    ``lag`` is the number of log entries behind the leader, ``lag_bytes`` is their size, and ``lag_seconds``
    is the time since the replica was last up to date.
    """

    node: str
    role: ReplicaRole
    lag: int | None = None
    lag_bytes: int | None = None
    lag_seconds: float | None = None

    @property
    def behind(self) -> int | None:
        """The lag in entries, or 0 if the replica was up to date within the last second."""
        return 0 if self.lag_seconds is not None and self.lag_seconds < IN_FLIGHT_GRACE_S else self.lag

    @property
    def present(self) -> bool:
        """True if the replica is running and readable."""
        return self.role not in ("down", "fenced")


@dataclass(frozen=True, slots=True)
class LeaderChange:
    """A completed leader change. ``at`` is in Unix seconds."""

    at: float
    source: str | None
    target: str
    unavailable_ms: float | None
    reason: str


@dataclass(frozen=True, slots=True)
class Percentiles:
    """A summary of the ``count`` values that a histogram recorded recently, in seconds or bytes."""

    count: int
    mean: float
    p50: float
    p95: float
    p99: float

    @property
    def by_name(self) -> dict[str, float]:
        return {"p50": self.p50, "p95": self.p95, "p99": self.p99}


@dataclass(frozen=True, slots=True)
class QueueStorage:
    """Where the messages of a queue are stored. Sizes are in bytes, and None while they are being measured."""

    is_on_disk: bool
    """True if all messages are on disk, regardless of their delivery mode. Otherwise all are only in memory."""
    memory: int
    """A lower bound for the memory of the leader's messages and indexes, without the node's shared buffers."""
    ready_bytes: int | None
    unacked_bytes: int | None
    head_timestamp: int | None
    """The ``timestamp`` property of the oldest message, if it has one."""


@dataclass(frozen=True, slots=True)
class Evidence:
    """The findings in a bounded sample of a queue's messages. The defaults mean that there are none."""

    framework: str = ""
    """A key of ``frameworks.FRAMEWORKS``."""
    applications: tuple[str, ...] = ()
    """The current consumers, or else the last ones. See ``name_application``."""
    consumers_left_at: float | None = None
    arrivals: int = 0
    """The number of sampled messages that have arrived in about the last minute."""
    retried: int = 0
    """The part of ``arrivals`` that repeats a failed attempt."""
    origins: Mapping[str, int] = field(default_factory=dict)
    """The part of ``arrivals`` that has failed in another queue, by that queue's name, or "" if it is unknown."""
    max_retries: int = 0
    lacks_copies: bool = False
    """True if the framework copies a message before it rejects it, but there was no queue for such a copy."""
    overdue_s: float | None = None
    """The time since the first message became due. None if all messages were due on arrival."""
    overtaken_s: float = 0.0
    """The time for which that message has stayed ready or unacked, if a later one has been settled."""
    holder: tuple[str, str] | None = None
    """The ``peer`` and ``tag`` of the consumer that holds that message."""
    holds_only_scheduled: bool = False
    """True if there are unacked messages, and none of them is due."""
    expired_s: float | None = None
    """The time since the earliest expiry, or 0 before it. None unless all messages have a TTL."""


def name_application(connection_name: str, user: str, peer: str) -> str:
    """Return the name that a client has chosen, or else its user and host."""
    return connection_name or f"{user}@{peer.partition(' -> ')[0].rpartition(':')[0]}"


def name_consumer(tag: str, connection_name: str, user: str, peer: str) -> str:
    """Return the application, worker or host. A tag is used only if the application has chosen it."""
    if connection_name or (peer and GENERATED_TAG.search(tag)):
        return name_application(connection_name, user, peer)
    return tag


@dataclass(frozen=True, slots=True)
class Queue:
    """A queue with its message counts and replicas. Rates are messages per second, or None if not reported."""

    vhost: str
    name: str
    type: str = "quorum"
    durable: bool = True
    exclusive: bool = False
    auto_delete: bool = False
    arguments: Mapping[str, object] = field(default_factory=dict)
    group: int | None = None
    leader: str | None = None
    term: int = 0
    state: QueueState = "running"
    replicas: tuple[Replica, ...] = ()
    messages: int | None = 0
    """None if not reported, for example while the queue's only node is down. So are the next three fields."""
    ready: int | None = 0
    """None for a stream, whose messages are not consumed destructively."""
    unacked: int | None = 0
    bytes: int | None = 0
    consumers: int | None = 0
    publish_rate: float | None = 0.0
    deliver_rate: float | None = 0.0
    ack_rate: float | None = 0.0
    confirm_rate: float | None = 0.0
    oldest_age: float | None = None
    """The age of the oldest message in seconds."""
    last_failover: LeaderChange | None = None
    redeliver_rate: float | None = 0.0
    expire_rate: float | None = 0.0
    """Messages per second whose TTL expired."""
    dead_letter_rate: float | None = 0.0
    """Messages per second that were dead-lettered."""
    drop_rate: float | None = 0.0
    """Messages per second dropped or refused because the queue was full."""
    counts: Mapping[str, int] = field(default_factory=dict)
    """Message counters since the last leader change. A key is absent if the broker does not count it.

    The keys are ``published``, ``delivered``, ``acked``, ``redelivered``, ``expired``, ``dead_lettered``,
    ``dropped`` and ``deduplicated``.
    """
    dead_letter_reason: DiscardReason | None = None
    """The most frequent ``x-death`` reason at the last time that ``dead_letter_rate`` was above zero."""
    discarded: Mapping[DiscardReason, int] = field(default_factory=dict)
    """The messages lost for each reason. A reason is removed after a minute without such a loss."""
    consumer_utilisation: float | None = None
    """Fraction of recent time (0.0 to 1.0) in which a consumer could take a message immediately.

    None without consumers. A low value together with a backlog means that the consumers are the bottleneck.
    """
    policy: str | None = None
    operator_policy: str | None = None
    dead_letter_exchange: str | None = None
    """Set by argument or policy. None means no dead-lettering; an empty string is the default exchange."""
    dead_letter_key: str | None = None
    max_length: int | None = None
    """Max length in messages, set by argument or policy. ``max_bytes`` limits their total body size."""
    max_bytes: int | None = None
    message_ttl: int | None = None
    """The message TTL in milliseconds, set by argument or policy."""
    fault: str | None = None
    """The error that fenced (disabled) a replica of this queue, or None."""
    blocked_targets: tuple[str, ...] = ()
    """The full or fenced queues for which dead letters of this queue are waiting."""
    holds_unroutable: bool = False
    """True if the ``at-least-once`` strategy retains dead letters that match no queue."""
    group_header: str | None = None
    """The header that assigns messages to message groups, or None."""
    gate: DeliveryGate | None = None
    """None unless the queue is paused, or has a delivery rate limit or a circuit breaker."""
    time_in_queue: Percentiles | None = None
    """Seconds from publish to first delivery. Like the next three, None if no recent message was measured."""
    processing_time: Percentiles | None = None
    """Seconds from delivery to settlement, including the wait in the client's prefetch buffer."""
    confirm_latency: Percentiles | None = None
    """Seconds from the receipt of a publish by the client's node to its confirm."""
    message_size: Percentiles | None = None
    """Bytes per body."""
    histograms: Mapping[str, BucketCounts] = field(default_factory=dict)
    """The histograms of these four measures since the last leader change. An empty one is absent."""
    storage: QueueStorage | None = None
    waiting_for: WaitReason | None = None
    """The reason why the elected leader has been waiting for several seconds. It does not affect ``state``."""
    evidence: Evidence = Evidence()
    gets: int | None = None
    """The calls of ``basic.get``, even those that returned no message. None if they are not counted."""

    @classmethod
    def from_row(cls, row: Row) -> Self:
        """Build a ``Queue`` from its control API representation (see ``queue_row``)."""
        rates = {RATES[name]: rate for name, rate in row["rates"].items() if name in RATES}
        if last := row["last_failover"]:
            last = {**last, "source": last["from"], "target": last["to"]}
        return parse_row(cls, {**row, **rates, "last_failover": last})


@dataclass(frozen=True, slots=True)
class QueueDeclaration:
    """The ``declaration`` of a queue row: what AMQP clients declared, and what the policies add to it."""

    type: str
    """The type in AMQP terms. ``Queue.type`` is ``quorum`` for every replicated queue that is not a stream."""
    owner: str | None = None
    """The ID of the connection that owns an exclusive queue."""
    policy_definition: Mapping[str, object] = field(default_factory=dict)
    """The merged definitions of the policy and the operator policy."""
    delivery_limit: int | None = None


def queue_row(row: Row) -> Row:
    """Convert a ``Queue`` row to its wire format in place, grouping the rates under ``rates``."""
    row["rates"] = {name: row.pop(field) for name, field in RATES.items()}
    last: LeaderChange | None = row["last_failover"]
    if last is not None:
        row["last_failover"] = {
            "at": last.at,
            "from": last.source,
            "to": last.target,
            "unavailable_ms": last.unavailable_ms,
            "reason": last.reason,
        }
    return row


@dataclass(frozen=True, slots=True)
class Connection:
    """A client connection. Rates are per second, smoothed over a few seconds. ``*_bytes`` are totals.

    A statistic is None if the broker does not report it.
    """

    id: str
    node: str
    user: str
    vhost: str
    peer: str
    """The client's address and port."""
    state: ConnectionState = "running"
    name: str = ""
    """The ``connection_name`` client property."""
    product: str = ""
    version: str = ""
    platform: str = ""
    tls: bool = False
    mechanism: str = ""
    heartbeat: int | None = 0
    """The heartbeat timeout in seconds, or 0 if disabled."""
    connected_at: float | None = 0.0
    """The time at which the client connected, in Unix seconds."""
    channels: int | None = 0
    consumers: int | None = 0
    unacked: int | None = 0
    received_bytes: int | None = 0
    sent_bytes: int | None = 0
    receive_rate: float | None = 0.0
    """The bytes received from the client per second."""
    send_rate: float | None = 0.0
    publish_rate: float | None = 0.0
    """The messages published per second. The next two rates have the same unit."""
    deliver_rate: float | None = 0.0
    ack_rate: float | None = 0.0
    protocol: str = AMQP_0_9_1
    """For example "AMQP 1.0" or "MQTT 5.0". Empty if the broker does not report it."""


def protocol_term(protocol: str) -> str:
    """Format a connection's protocol as RabbitMQ's events and tools do, for example ``{'MQTT',{3,1,1}}``."""
    name, _, version = protocol.rpartition(" ")
    return "{0,9,1}" if protocol == AMQP_0_9_1 else f"{{'{name}',{{{version.replace('.', ',')}}}}}"


@dataclass(frozen=True, slots=True)
class Channel:
    """One channel of a connection. A statistic is None if the broker does not report it."""

    connection: str
    number: int
    node: str
    user: str
    vhost: str
    peer: str
    prefetch: int | None = 0
    """The prefetch count for new consumers, or 0 for no limit."""
    shared_prefetch: int = 0
    """The global prefetch count, shared by all consumers of the channel, or 0 for no limit."""
    consumers: int | None = 0
    unacked: int | None = 0
    unconfirmed: int | None = 0
    confirms: bool = False
    transactional: bool = False
    published: int | None = 0
    delivered: int | None = 0
    acked: int | None = 0
    publish_rate: float | None = 0.0
    deliver_rate: float | None = 0.0
    ack_rate: float | None = 0.0


@dataclass(frozen=True, slots=True)
class Consumer:
    """A consumer of a queue. Its statistics are None if the broker reports them only per channel."""

    connection: str
    channel: int
    tag: str
    node: str
    """The node its connection is on. Empty, like ``connection``, if the broker does not identify the client."""
    user: str
    vhost: str
    queue: str
    peer: str
    name: str = ""
    """The ``connection_name`` of its connection."""
    no_ack: bool = False
    """True for automatic acknowledgment: a message is settled as soon as it is sent."""
    exclusive: bool = False
    active: bool = True
    """False while another consumer is the single active consumer."""
    priority: int = 0
    prefetch: int = 0
    protocol: str = AMQP_0_9_1
    outstanding: int | None = 0
    """The number of unacked messages."""
    delivered: int | None = 0
    acked: int | None = 0
    deliver_rate: float | None = 0.0
    ack_rate: float | None = 0.0
    last_ack_age: float | None = None
    """Seconds since its last settlement. None if there was none, or if the time is unknown (``acked`` is not 0).
    """
    oldest_age: float | None = None
    """Seconds since the later of its oldest unacked delivery and its last acknowledgment.

    This is an upper bound on the time spent on the current message. None if no unacked message is due.
    """
    processing_time: Percentiles | None = None
    """Seconds from delivery to settlement, or None if no recent message was measured."""
    argument_names: tuple[str, ...] = ()
    """The names of its arguments. Only RabbitMQ reports them."""

    @property
    def application(self) -> str:
        return name_application(self.name, self.user, self.peer)

    @property
    def label(self) -> str:
        return name_consumer(self.tag, self.name, self.user, self.peer)

    @property
    def full(self) -> bool:
        """True if the consumer has reached its prefetch limit."""
        return not self.no_ack and 0 < self.prefetch <= (self.outstanding or 0)

    @property
    def state(self) -> ConsumerActivity:
        return consumer_activity(
            active=self.active,
            outstanding=self.oldest_age is not None if self.outstanding is None else self.outstanding,
            deliver_rate=self.deliver_rate,
            busy=self.oldest_age,
        )


@dataclass(frozen=True, slots=True)
class Client:
    """A connection with its channels and consumers."""

    connection: Connection
    channels: tuple[Channel, ...]
    consumers: tuple[Consumer, ...]


@dataclass(frozen=True, slots=True)
class ClientAction:
    """An action of an AMQP client on a queue, or a change through the HTTP API. ``at`` is in Unix seconds."""

    at: float
    act: QueueAction | ChangeAction
    vhost: str
    queue: str
    """Empty unless ``resource`` is ``queue``."""
    user: str
    peer: str
    """The client's address and port."""
    name: str = ""
    """The ``connection_name`` of the client's connection."""
    messages: int | None = None
    """The number of messages that a delete or purge removed, or None if the client did not request it."""
    resource: ChangedResource = "queue"
    target: str = ""
    """The name of the changed resource."""


REFUSAL_BURST_S: Final = 10
"""Refusals within this time are one *burst*, so that one failure of many clients is not a repetition."""


@dataclass(frozen=True, slots=True)
class Refusal:
    """The refused requests and forced closes that have the same user, reason and target. Times are Unix seconds."""

    user: str
    vhost: str
    reason: str
    """A reason from docs/runbooks/clients-refused.md. A later release can add more."""
    resource: str = ""
    """``queue``, ``exchange``, ``vhost``, ``client``, or ``host`` before a login. Empty without a target."""
    target: str = ""
    count: int = 0
    first_at: float = 0.0
    last_at: float = 0.0
    burst_ages: tuple[int, ...] = ()
    """The seconds since each of the latest bursts began."""
    is_fault: bool = False
    """False if healthy applications cause this too, or if another alert reports it."""
    text: str = ""
    """The latest error. ``client`` is the connection name or the host that got it."""
    client: str = ""
    connections: tuple[str, ...] = ()
    queues: tuple[tuple[str, str], ...] = ()
    """The virtual host and name of some queues that the refused clients were consuming from."""
    change: ClientAction | None = None
    """The preceding change of the target, the user, its permissions or its limits."""


@dataclass(frozen=True, slots=True)
class NodeUsage:
    """The current resource usage of a node. Sizes are in bytes. None means not reported."""

    node: str
    memory: int | None
    """Resident memory of the process. Publishing is blocked at ``memory_limit``."""
    memory_limit: int | None
    memory_parts: Mapping[str, int] = field(default_factory=dict)
    """Estimated memory by category, largest first. The remainder is ``other``."""
    disk_used: int | None = 0
    disk_free: int | None = 0
    disk_limit: int | None = 0
    """Free disk space below which publishing is blocked."""
    log_segments: int | None = 0
    files: int | None = 0
    """Open file descriptors, including sockets. The maximum is ``files_limit``."""
    files_limit: int | None = 0
    connections: int | None = 0
    connections_limit: int = 0
    cpu: float | None = 0.0
    """Recent CPU usage, where 1.0 is one full core."""
    loop_delay_ms: float | None = 0.0
    longest_turn_ms: float | None = None
    """The longest event loop stall since the previous query."""
    fsync_ms: float | None = 0.0
    syncs: int | None = 0
    """The number of log fsyncs."""
    elections: int | None = 0
    """Elections started on this node since it started, in all groups. A high number indicates instability."""
    leaders: int | None = 0
    replicas: int | None = 0
    uncommitted: int | None = 0
    """Bytes of publishes that are not committed yet."""
    peers: Mapping[str, float | None] = field(default_factory=dict)
    """Seconds since the last message from each other node, or None if there has been none."""


@dataclass(frozen=True, slots=True)
class DrainStatus:
    """The progress of draining a node."""

    node: str
    draining: bool
    leaders: int
    """The number of queues that it still leads."""
    stuck: int
    """The number of led queues that have no other reachable replica to transfer leadership to."""
    home: int
    """The number of transient queues that exist only in the node's memory, and are lost when it stops."""
    connections: int

    @property
    def done(self) -> bool:
        """True if the node leads no queue that another node could lead."""
        return self.draining and self.leaders <= self.stuck


@dataclass(frozen=True, slots=True)
class LeaderMove:
    """A planned leadership transfer."""

    vhost: str
    queue: str
    source: str
    target: str


@dataclass(frozen=True, slots=True)
class Balance:
    """The distribution of queue leaders over the eligible nodes."""

    automatic: bool
    """True if leaders are rebalanced automatically, a few at a time, after a node has returned and caught up."""
    leaders: Mapping[str, int]
    moves: tuple[LeaderMove, ...]
    """The transfers needed for an even distribution (at most 1,000)."""
    waiting: str = ""
    """The reason why automatic rebalancing is paused, if it is."""

    @property
    def even(self) -> bool:
        """True if no transfer is needed."""
        return not self.moves


def application_queues(snapshot: Mapping[str, Any]) -> list[Row]:
    """Return the snapshot's queues, except those of the console."""
    return [row for row in snapshot["queues"] if row["vhost"] != CONSOLE_VHOST]
