"""Looks up where messages are stored after an operation has removed them from their queue, for ``storage``."""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterable, Mapping, Sequence
from dataclasses import dataclass, field, replace
from typing import Final

from brokers.adapters.interfaces.cluster import Cluster
from brokers.adapters.interfaces.topology import Overflow, QueueBehavior
from brokers.domain.types import Queue, QueueKey
from brokers.framework.operations.routing import (
    ExchangeGraph,
    Routing,
    find_unconditional_queues,
    reachable_queues,
)
from brokers.framework.operations.storage import (
    UNLIMITED_STORAGE,
    MessageStorage,
    StorageChange,
    storage_of_arrivals,
    storage_of_backlog,
)

MAX_DEAD_LETTER_HOPS: Final = 3
MAX_DEAD_LETTER_QUEUES: Final = 4
"""Limit the search for a queue that keeps a dead letter. Beyond them, it counts as dropped."""


@dataclass(frozen=True, slots=True)
class Relocation:
    """The facts about the selected messages that a plan stores, so that the run can repeat its checks.

    It has no routing keys, because they are client data. The defaults assume the worst.
    """

    has_expiration: bool = True
    has_transient: bool = True
    exchange: str = ""
    routes: list[list[str]] = field(default_factory=list)
    """Each set of queues that receives copies of one message. Empty if that is unknown."""
    routing_digest: str = ""
    """The ``ExchangeGraph.digest``, if a change of the bindings could send a message to other queues only."""
    dead_letter_routes: dict[str, list[str]] = field(default_factory=dict)
    """For a destination without a dead-letter routing key, the queues that the messages' own keys reach."""

    def with_routing(self, exchange: str, routing: Routing, *, has_all_keys: bool) -> Relocation:
        if routing.graph is None:
            return self
        routes = set(routing.queues_by_key.values()) if routing.queues_by_key and has_all_keys else set()
        is_fixed = bool(routes) and all(routes) and not routing.graph.can_divert
        return replace(
            self,
            exchange=exchange,
            routes=sorted(map(sorted, routes)),
            routing_digest="" if is_fixed else routing.graph.digest,
        )

    def with_dead_letter_routes(
        self,
        cluster: Cluster,
        destinations: Sequence[Queue],
        read_keys: Callable[[str], Collection[str] | None],
    ) -> Relocation:
        """Trace the dead letters of ``destinations``.

        ``read_keys`` returns the keys that arrive in a queue, or None if some are unknown.
        """
        behaviors = cluster.topology().behaviors(destinations)
        routes = {}
        for queue in destinations:
            behavior = behaviors[queue.key]
            exchange = behavior.settings.dead_letter_exchange
            if exchange is None or behavior.settings.dead_letter_key is not None:
                continue
            if _can_dead_letter(behavior, self.has_expiration):
                routing = Routing.trace(cluster, queue.vhost, exchange, read_keys(queue.name) or ())
                unconditional = find_unconditional_queues(cluster.topology(), queue.vhost, exchange)
                routes[queue.name] = sorted(routing.common_queues | (routing.queues & unconditional))
        return replace(self, dead_letter_routes=routes)

    def is_rerouted(self, cluster: Cluster, vhost: str) -> bool:
        if not self.routing_digest:
            return False
        return ExchangeGraph.read(cluster.topology(), vhost, self.exchange).digest != self.routing_digest

    def storage_changes(
        self,
        cluster: Cluster,
        source: Queue,
        destinations: Iterable[Queue],
        behaviors: Mapping[QueueKey, QueueBehavior],
        origins: Collection[str] = (),
    ) -> dict[str, StorageChange]:
        """Return the change for each destination by name. ``origins`` are those that held the messages before."""
        before = storage_of_backlog(source, behaviors[source.key])
        returned = replace(before, ttl=behaviors[source.key].ttl)
        reader = _StorageReader(cluster, {source.key: returned}, self.has_expiration)
        changes = {
            queue.name: StorageChange(
                before,
                reader.read(queue, behaviors[queue.key], self.dead_letter_routes.get(queue.name, ())),
                is_return=queue.name in origins,
                has_expiration=self.has_expiration,
                has_transient=self.has_transient,
            )
            for queue in destinations
        }
        # A further copy can be stored in any way, if another queue keeps the message safely.
        safe = {name for name, change in changes.items() if not change.degradations()}
        exposed = {name for route in self.routes if safe.isdisjoint(route) for name in route}
        for name in changes.keys() - exposed if self.routes else ():
            changes[name] = StorageChange(changes[name].after, changes[name].after)
        return changes


def _can_dead_letter(behavior: QueueBehavior, has_expiration: bool) -> bool:
    has_limit = behavior.ttl is not None or behavior.is_bounded or behavior.has_explicit_delivery_limit
    return has_limit or has_expiration


@dataclass(frozen=True, slots=True)
class _StorageReader:
    """Follows the dead-letter routes from a queue. A route that is not certain counts as a loss."""

    cluster: Cluster
    known: Mapping[QueueKey, MessageStorage]
    has_expiration: bool

    def read(
        self, queue: Queue, behavior: QueueBehavior, traced: Collection[str] = (), path: tuple[str, ...] = ()
    ) -> MessageStorage:
        """Return the storage in ``queue`` after the queues ``path``. Its dead letters' keys reach ``traced``."""
        settings = behavior.settings
        storage = replace(storage_of_arrivals(queue, behavior), dead_letters=None)
        # Every queue is bound to the default exchange, and its consumers may be slower than its publishers.
        if settings.is_bounded and settings.overflow is Overflow.DROP_HEAD:
            storage = replace(storage, max_length=settings.max_length, max_bytes=settings.max_bytes)
        exchange = settings.dead_letter_exchange
        # Dead-lettering removes a message's own expiration.
        if exchange is None or not _can_dead_letter(behavior, self.has_expiration and not path):
            return storage
        if settings.dead_letter_key is not None:
            names = Routing.trace(
                self.cluster, queue.vhost, exchange, [settings.dead_letter_key]
            ).common_queues
        elif exchange and traced:
            names = frozenset(traced).intersection(reachable_queues(self.cluster, queue.vhost, exchange))
        else:
            names = frozenset(traced)
        path = (*path, queue.name)
        # The broker drops a dead letter that returns to a queue on its path.
        keys = sorted((queue.vhost, name) for name in names.difference(path))
        return replace(storage, dead_letters=self._read_best(keys, path))

    def _read_best(self, keys: Sequence[QueueKey], path: tuple[str, ...]) -> MessageStorage | None:
        options = [self.known[key] for key in keys if key in self.known]
        others = [key for key in keys if key not in self.known] if len(path) <= MAX_DEAD_LETTER_HOPS else []
        if queues := [
            queue for key in others[:MAX_DEAD_LETTER_QUEUES] if (queue := self.cluster.find_queue(*key))
        ]:
            behaviors = self.cluster.topology().behaviors(queues)
            options += [self.read(queue, behaviors[queue.key], path=path) for queue in queues]
        return min(options, key=_count_weaknesses, default=None)


def _count_weaknesses(storage: MessageStorage) -> int:
    return len(StorageChange(UNLIMITED_STORAGE, storage, is_return=True).degradations())
