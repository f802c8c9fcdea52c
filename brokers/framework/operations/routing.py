"""Predicts the queues that messages reach through an exchange."""

from __future__ import annotations

from collections.abc import Collection
from dataclasses import dataclass
from hashlib import sha256
from typing import Final, Self

from brokers.adapters.interfaces.cluster import Cluster
from brokers.adapters.interfaces.topology import DELAYED_EXCHANGE_TYPE, Binding, Topology
from brokers.adapters.listing import all_rows
from brokers.adapters.planned_routes import KEY_ROUTED_TYPES
from brokers.domain.errors import NotFound, RequestRejected, TemporarilyUnavailable
from brokers.system import clock

ROUTING_TIMEOUT_S: Final = 2.0
"""Time for tracing routing keys. If that is not enough, every queue behind the exchange counts as a destination."""


@dataclass(frozen=True, slots=True)
class ExchangeGraph:
    """The exchanges and bindings that a message can pass after it is published to one exchange."""

    exchanges: frozenset[str]
    types: frozenset[str]
    bindings: tuple[Binding, ...]
    alternates: frozenset[tuple[str, str]]
    """Pairs of an exchange and its alternate exchange."""

    @classmethod
    def read(cls, topology: Topology, vhost: str, start: str) -> Self:
        types = set[str]()
        bindings = list[Binding]()
        alternates = set[tuple[str, str]]()
        seen = {start}
        pending = [start]
        while pending:
            try:
                exchange = topology.exchange(vhost, pending.pop())
            except NotFound:  # an alternate exchange does not have to exist
                continue
            types.add(exchange.type)
            outgoing = _bindings_from(topology, vhost, exchange.name)
            bindings += outgoing
            following = {binding.destination for binding in outgoing if binding.kind != "queue"}
            if exchange.alternate:
                alternates.add((exchange.name, exchange.alternate))
                following.add(exchange.alternate)
            pending += following - seen
            seen |= following
        return cls(frozenset(seen), frozenset(types), tuple(bindings), frozenset(alternates))

    @property
    def queues(self) -> set[str]:
        return {binding.destination for binding in self.bindings if binding.kind == "queue"}

    @property
    def can_divert(self) -> bool:
        """True if a new binding can take messages away from a queue, as with a consistent hash exchange."""
        return bool(self.alternates) or not self.types <= {
            *KEY_ROUTED_TYPES,
            "headers",
            DELAYED_EXCHANGE_TYPE,
        }

    @property
    def digest(self) -> str:
        """Changes with every binding and alternate exchange."""
        parts = sorted(map(ascii, (*self.bindings, *self.alternates)))
        return sha256("".join(parts).encode()).hexdigest()


def _bindings_from(topology: Topology, vhost: str, exchange: str) -> list[Binding]:
    return all_rows(lambda query: topology.bindings(vhost, source=exchange, query=query))


@dataclass(frozen=True, slots=True)
class Routing:
    """The queues that some routing keys reach through one exchange, other than history streams."""

    queues: frozenset[str]
    """The queues that any key can reach."""
    queues_by_key: dict[str, frozenset[str]] | None
    """None if the keys cannot be traced."""
    graph: ExchangeGraph | None = None
    """None for the default exchange."""

    @classmethod
    def trace(cls, cluster: Cluster, vhost: str, exchange: str, keys: Collection[str]) -> Self:
        if not exchange:
            return cls(frozenset(keys) - {""}, {key: frozenset({key} - {""}) for key in keys})
        topology = cluster.topology()
        graph = ExchangeGraph.read(topology, vhost, exchange)
        if not (queues := frozenset(graph.queues)):
            return cls(queues, dict.fromkeys(keys, queues), graph)
        queues -= history_streams(cluster, vhost)
        if not graph.types <= KEY_ROUTED_TYPES:
            return cls(queues, None, graph)
        if graph.types == {"fanout"} and not graph.alternates:
            return cls(queues, dict.fromkeys(keys, queues), graph)
        traced = _trace_keys(topology, vhost, exchange, keys)
        if traced is None:
            return cls(queues, None, graph)
        return cls(queues, {key: reached & queues for key, reached in traced.items()}, graph)

    @property
    def common_queues(self) -> frozenset[str]:
        """The queues that are known to receive every key."""
        if not self.queues_by_key:
            return frozenset()
        return self.queues.intersection(*self.queues_by_key.values())


def _trace_keys(
    topology: Topology, vhost: str, exchange: str, keys: Collection[str]
) -> dict[str, frozenset[str]] | None:
    queues_by_key: dict[str, frozenset[str]] = {}
    try:
        routes = topology.route_all(vhost, exchange, keys)
        deadline = clock.monotonic() + ROUTING_TIMEOUT_S
        for key, routed in zip(keys, routes, strict=True):
            if queues_by_key and clock.monotonic() > deadline:
                return None
            queues_by_key[key] = frozenset(reached.queue for reached in routed.reached)
    except TemporarilyUnavailable:
        raise
    except RequestRejected:  # only the broker knows the route
        return None
    return queues_by_key


def reachable_queues(cluster: Cluster, vhost: str, exchange: str | None, key: str | None = None) -> list[str]:
    """Return the queues that ``exchange`` can route to with the routing ``key``, or with any key."""
    if exchange is None:
        return []
    routing = Routing.trace(cluster, vhost, exchange, [] if key is None else [key])
    if key is None or routing.queues_by_key is None:
        return sorted(routing.queues)
    return sorted(routing.queues_by_key[key])


def find_unconditional_queues(topology: Topology, vhost: str, exchange: str) -> set[str]:
    """Return the queues that are bound to ``exchange`` so that every routing key matches."""
    try:
        exchange_type = topology.exchange(vhost, exchange).type if exchange else "direct"
    except NotFound:
        return set()
    if exchange_type not in ("fanout", "topic"):
        return set()
    return {
        binding.destination
        for binding in _bindings_from(topology, vhost, exchange)
        if binding.kind == "queue" and (exchange_type == "fanout" or binding.routing_key == "#")
    }


def history_streams(cluster: Cluster, vhost: str) -> set[str]:
    """Return the streams that are meant to discard old messages, and only hold copies of what a queue receives."""
    if (histories := cluster.histories()) is None:
        return set()
    return {histories.stream_name(key) for key in histories.limits_by_queue() if key[0] == vhost}
