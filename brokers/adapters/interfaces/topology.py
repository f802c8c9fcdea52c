"""The adapter interface for topology: exchanges, bindings, policies and route prediction."""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections.abc import Iterable, Iterator, Mapping, Sequence

from brokers.adapters.listing import ALL, Listing, Query
from brokers.adapters.policy_matching import PolicyMatcher
from brokers.adapters.queue_behavior import QueueBehavior as QueueBehavior
from brokers.adapters.queue_behavior import behavior_of
from brokers.domain.types import Queue, QueueKey
from brokers.embedded.engine.control.definition_rows import DeadLetterRoute as DeadLetterRoute
from brokers.embedded.engine.control.definition_rows import (
    EffectiveSettings,
    ExchangeRow,
    PolicyRow,
    RoutingResult,
)
from brokers.embedded.engine.control.definition_rows import ReachedQueue as ReachedQueue
from brokers.embedded.engine.core.messages.table_values import Arguments
from brokers.embedded.engine.core.metadata.setting_sources import Candidate as Candidate
from brokers.embedded.engine.core.metadata.setting_sources import Origin as Origin
from brokers.embedded.engine.core.metadata.setting_sources import Setting as Setting
from brokers.embedded.engine.core.metadata.topology import RESERVED_PREFIX as RESERVED_PREFIX
from brokers.embedded.engine.core.metadata.topology import Binding, Exchange, ResourceKind
from brokers.embedded.engine.core.queue.settings import Overflow as Overflow
from brokers.embedded.engine.core.routing.delayed import DELAYED_EXCHANGE_TYPE as DELAYED_EXCHANGE_TYPE
from brokers.embedded.engine.core.routing.tracing import RoutingStep as RoutingStep
from brokers.embedded.engine.core.routing.tracing import Via as Via

ParameterKey = tuple[str, str, str]
"""The component, virtual host and name of a runtime parameter."""


class Topology(ABC):
    """Reads and changes queues, exchanges and bindings.

    All methods raise ``ClusterError`` subclasses: ``NotFound`` for a missing object, ``RequestRejected`` with
    the broker's message for an invalid request, and ``TemporarilyUnavailable`` while there is no quorum.
    """

    if_empty_counts_unacked = True
    """False if ``delete_queue`` takes a queue with only unacknowledged messages as empty."""

    @abstractmethod
    def exchanges(self, query: Query = ALL) -> Listing[ExchangeRow]:
        """Return exchanges, filtered by the query's ``vhost``, ``search`` (name) and ``state`` (type)."""

    @abstractmethod
    def exchange(self, vhost: str, name: str) -> ExchangeRow:
        """Return one exchange. Raises ``NotFound``."""

    @abstractmethod
    def exchanges_with_statistics(self, query: Query = ALL) -> Listing[ExchangeRow]:
        """Return exchanges like ``exchanges``, plus the default exchanges, with their message statistics.

        This is slower, because it may need an answer from every node.
        """

    @abstractmethod
    def exchange_with_statistics(self, vhost: str, name: str) -> ExchangeRow:
        """Return one exchange, which may be the default one, with its message statistics. Raises ``NotFound``."""

    @abstractmethod
    def bindings(
        self,
        vhost: str,
        *,
        source: str | None = None,
        destination: tuple[ResourceKind, str] | None = None,
        query: Query = ALL,
    ) -> Listing[Binding]:
        """Return a virtual host's bindings, optionally filtered by ``source`` and ``destination``.

        The implicit bindings of the default exchange are omitted.
        """

    @abstractmethod
    def policies(self, vhost: str = "") -> tuple[PolicyRow, ...]:
        """Return the policies and operator policies of ``vhost``, or of all virtual hosts."""

    @abstractmethod
    def effective_settings(self, queue: QueueKey) -> EffectiveSettings:
        """Return a queue's effective policies and the origin of each of its settings."""

    def policy_matcher(self) -> PolicyMatcher:
        """Return the matcher that predicts which policies this cluster applies."""
        return PolicyMatcher()

    def behaviors(
        self, queues: Sequence[Queue], extra: Sequence[PolicyRow] = ()
    ) -> dict[QueueKey, QueueBehavior]:
        """Return the TTL, limits and priorities of ``queues`` under the current and the ``extra`` policies.

        Only the key, the type and the arguments of a queue are read, so it does not need to exist yet. If it is
        uncertain which policy applies, the strictest limits are returned.
        """
        policies = [*self.policies(), *extra]
        matcher = self.policy_matcher()
        return {queue.key: behavior_of(queue, matcher.definition(queue, policies)) for queue in queues}

    def has_fixed_ttl(self) -> bool:
        """Return whether queued messages keep their TTL when a policy changes it."""
        return True

    def route_all(self, vhost: str, exchange: str, routing_keys: Iterable[str]) -> Iterator[RoutingResult]:
        """Yield the queues that a message would be routed to, for each of ``routing_keys``."""
        return (self.route(vhost, exchange, key) for key in routing_keys)

    @abstractmethod
    def route(
        self, vhost: str, exchange: str, routing_key: str, headers: Mapping[str, object] | None = None
    ) -> RoutingResult:
        """Return the route that a message would take, without publishing it."""

    def adapt_arguments(self, type: str, arguments: Arguments) -> Arguments:
        """Return the queue ``arguments`` that this cluster supports for the given queue ``type``."""
        return arguments

    @abstractmethod
    def declare_queue(
        self,
        vhost: str,
        name: str,
        *,
        durable: bool = True,
        auto_delete: bool = False,
        arguments: Arguments | None = None,
    ) -> str:
        """Declare a queue and return its name, which is generated if ``name`` is empty. Idempotent."""

    @abstractmethod
    def delete_queue(
        self, queue: QueueKey, *, if_empty: bool = False, if_unused: bool = False, force: bool = False
    ) -> int | None:
        """Delete a queue and return its ready message count. Raise ``RequestRejected`` if a condition fails.

        The embedded cluster deletes a queue that is fenced or has no leader only with ``force``. RabbitMQ always
        does, and a stream only without conditions.
        """

    def exchanges_losing_backlog(
        self, policies: Sequence[PolicyRow], parameters: Sequence[ParameterKey]
    ) -> list[str]:
        """Return the display names of the federated exchanges whose upstream queues a change can delete.

        ``policies`` and upstream sets are set or deleted, and other ``parameters`` are set. The links of a changed
        upstream do not count.
        """
        return []

    @abstractmethod
    def purge(self, queue: QueueKey) -> int | None:
        """Remove all ready messages and return their number, if it is known. Unacked messages stay."""

    @abstractmethod
    def declare_exchange(self, exchange: Exchange) -> None:
        """Declare an exchange."""

    @abstractmethod
    def delete_exchange(self, vhost: str, name: str, *, if_unused: bool = False) -> None:
        """Delete an exchange with its incoming and outgoing bindings."""

    @abstractmethod
    def bind(self, binding: Binding) -> None:
        """Create a binding."""

    @abstractmethod
    def unbind(self, binding: Binding) -> None:
        """Remove a binding."""
