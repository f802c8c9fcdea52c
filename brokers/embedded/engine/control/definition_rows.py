"""Control API rows for definitions: virtual hosts, users, exchanges, bindings and policies. See ``rows``."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass, field
from typing import Literal

from brokers.embedded.engine.core.metadata.selection_reason import SelectionReason

DestinationKind = Literal["queue", "exchange"]
Arguments = Mapping[str, object]
SettingOrigin = Literal["argument", "policy", "operator policy", "default"]


@dataclass(frozen=True, slots=True)
class VHost:
    """A virtual host.

    ``limits`` contains ``max-connections``, ``max-queues`` and ``max-bytes`` if they are set. ``tracing`` is true
    if the firehose tracer is on.
    """

    name: str
    description: str = ""
    tags: tuple[str, ...] = ()
    limits: Mapping[str, int] = field(default_factory=dict)
    queues: int = 0
    connections: int = 0
    tracing: bool = False
    default_queue_type: str = ""
    """The type of queues that are declared without ``x-queue-type``. Empty if the broker does not report one."""
    is_protected: bool = False
    """True if the broker refuses to delete the virtual host."""


@dataclass(frozen=True, slots=True)
class User:
    """A broker user, without its password or password hash.

    ``limits`` contains ``max-connections`` and ``max-channels`` if they are set.
    """

    name: str
    tags: tuple[str, ...] = ()
    has_password: bool = True
    connections: int = 0
    limits: Mapping[str, int] = field(default_factory=dict)


@dataclass(frozen=True, slots=True)
class Permission:
    """A user's permissions in a virtual host, as regular expressions over names. An empty one matches nothing."""

    user: str
    vhost: str
    configure: str = ""
    write: str = ""
    read: str = ""


@dataclass(frozen=True, slots=True)
class TopicPermission:
    """The routing keys with which a user may publish (``write``) and bind (``read``) on a topic exchange."""

    user: str
    vhost: str
    exchange: str
    write: str = ""
    read: str = ""


@dataclass(frozen=True, slots=True)
class Exchange:
    """An exchange. Rates are in messages per second. A statistic is None if it was not reported."""

    vhost: str
    name: str
    type: str = "direct"
    durable: bool = True
    auto_delete: bool = False
    internal: bool = False
    arguments: Arguments = field(default_factory=dict)
    bindings_from: int = 0
    bindings_to: int = 0
    policy: str | None = None
    alternate: str | None = None
    """The alternate exchange for unroutable messages, set by argument or policy."""
    publish_rate: float | None = None
    predeclared: bool = False
    """True if the exchange is created with its virtual host and cannot be deleted."""
    published: int | None = None
    """The messages that clients published to the exchange. ``publish_rate`` is their rate."""
    published_out: int | None = None
    """The messages that were routed, counted once for each queue."""
    publish_out_rate: float | None = None
    dropped: int | None = None
    """The unroutable messages without the ``mandatory`` flag. ``returned`` counts those with it."""
    drop_rate: float | None = None
    returned: int | None = None
    return_rate: float | None = None


@dataclass(frozen=True, slots=True)
class Binding:
    """A binding from the exchange ``source`` to a queue or another exchange."""

    vhost: str
    source: str
    kind: DestinationKind
    destination: str
    routing_key: str = ""
    arguments: Arguments = field(default_factory=dict)


@dataclass(frozen=True, slots=True)
class Policy:
    """A policy, or an operator policy, of a virtual host."""

    vhost: str
    name: str
    pattern: str
    apply_to: str = "all"
    priority: int = 0
    definition: Arguments = field(default_factory=dict)
    operator: bool = False
    queues: int = 0
    """The number of queues to which the policy applies."""
    exchanges: int = 0


@dataclass(frozen=True, slots=True)
class PolicyCandidate:
    """A policy whose pattern matches a queue. ``in_force`` marks the one that applies, and ``why`` explains it."""

    policy: Policy
    in_force: bool
    why: SelectionReason


@dataclass(frozen=True, slots=True)
class Setting:
    """An effective setting of a queue, named without the ``x-`` prefix.

    ``origins`` lists each source that sets it, with its value, starting with the one that takes effect.
    """

    name: str
    value: object
    origin: SettingOrigin
    origins: tuple[tuple[SettingOrigin, object], ...] = ()


@dataclass(frozen=True, slots=True)
class RoutingStep:
    """One routing hop from an exchange to a queue or another exchange.

    ``via`` is ``binding`` (with ``routing_key`` and ``arguments``), ``name`` (the default exchange),
    ``alternate`` (no binding matched) or ``delay`` (the message first waits in a delayed exchange).
    """

    source: str
    kind: DestinationKind
    destination: str
    via: Literal["binding", "name", "alternate", "delay", "random"]
    routing_key: str = ""
    arguments: Arguments = field(default_factory=dict)


@dataclass(frozen=True, slots=True)
class ReachedQueue:
    """A queue to which the message would be routed, and one path to it."""

    queue: str
    path: tuple[RoutingStep, ...]


@dataclass(frozen=True, slots=True)
class DeadLetterRoute:
    """The route of a message that is dead-lettered from ``queue``.

    ``problem`` is empty, ``no-exchange``, ``unroutable`` or ``cycle``. A cycle leads only back to the same
    queue, so the message is dropped unless it was rejected.
    """

    queue: str
    exchange: str
    routing_key: str
    reached: tuple[ReachedQueue, ...]
    problem: str = ""


@dataclass(frozen=True, slots=True)
class RoutingResult:
    """The result of routing a message without publishing it."""

    reached: tuple[ReachedQueue, ...]
    steps: tuple[RoutingStep, ...]
    """All hops in order, including those that reach no queue. The routing diagram shows them."""
    dead_ends: tuple[str, ...]
    """Exchanges where nothing matched and there is no alternate exchange."""
    dead_letters: tuple[DeadLetterRoute, ...]

    @property
    def unroutable(self) -> bool:
        """True if the message would be dropped, or returned to the publisher if it is ``mandatory``."""
        return not self.reached

    @property
    def is_random(self) -> bool:
        """True if an exchange chooses among the ``reached`` queues, so that not all of them get the message."""
        return any(step.via == "random" for step in self.steps)


@dataclass(frozen=True, slots=True)
class EffectiveSettings:
    """A queue's effective policies and settings, with their origins."""

    policy: Policy | None
    operator_policy: Policy | None
    candidates: tuple[PolicyCandidate, ...]
    """The matching policies by priority, the effective one first. ``operator_candidates`` has the same order."""
    operator_candidates: tuple[PolicyCandidate, ...]
    settings: tuple[Setting, ...]
