"""Control API rows for definitions. See ``rows``.

A row extends the core's entity with its owner or its statistics. ``User`` and ``VHost`` do not, because the core's
types hold the password hash and the whole topology. AMQP tables have their JSON form (see ``table_values``).
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass, field

from brokers.embedded.engine.core.metadata.policies import Policy
from brokers.embedded.engine.core.metadata.setting_sources import Candidate, Setting
from brokers.embedded.engine.core.metadata.topology import Exchange, Permission, TopicPermission
from brokers.embedded.engine.core.routing.tracing import RoutingStep, Via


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


@dataclass(frozen=True, slots=True, kw_only=True)
class PermissionRow(Permission):
    """The permissions of ``user`` in ``vhost``."""

    user: str
    vhost: str


@dataclass(frozen=True, slots=True, kw_only=True)
class TopicPermissionRow(TopicPermission):
    """The permissions of ``user`` on a topic exchange."""

    user: str
    vhost: str
    exchange: str


@dataclass(frozen=True, slots=True, kw_only=True)
class ExchangeRow(Exchange):
    """An exchange. Rates are in messages per second. A statistic is None if it was not reported."""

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


@dataclass(frozen=True, kw_only=True)
class PolicyRow(Policy):
    """A policy, or an operator policy, of a virtual host."""

    vhost: str
    operator: bool = False
    queues: int = 0
    """The number of queues to which the policy applies."""
    exchanges: int = 0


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
        return any(step.via == Via.RANDOM for step in self.steps)


@dataclass(frozen=True, slots=True)
class EffectiveSettings:
    """A queue's effective policies and settings, with their origins."""

    policy: Policy | None
    operator_policy: Policy | None
    candidates: tuple[Candidate, ...]
    """The matching policies by priority, the effective one first. ``operator_candidates`` has the same order."""
    operator_candidates: tuple[Candidate, ...]
    settings: tuple[Setting, ...]
