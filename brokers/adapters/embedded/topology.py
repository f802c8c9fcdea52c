"""Manages the embedded cluster's queues, exchanges and bindings, through its nodes' control API."""

from __future__ import annotations

from collections.abc import Mapping

from brokers.adapters.control.calls import ControlCalls, queue_params
from brokers.adapters.interfaces.topology import (
    Arguments,
    Binding,
    EffectiveSettings,
    Exchange,
    ExchangeRow,
    PolicyRow,
    ResourceKind,
    RoutingResult,
    Topology,
)
from brokers.adapters.listing import ALL, Listing, Query
from brokers.domain.types import QueueKey
from brokers.embedded.engine.control import api


class EmbeddedTopology(ControlCalls, Topology):
    """Manages queues, exchanges and bindings through the control API."""

    def exchanges(self, query: Query = ALL) -> Listing[ExchangeRow]:
        return self._call(api.FindExchanges(query))

    def exchange(self, vhost: str, name: str) -> ExchangeRow:
        return self._call(api.GetExchange(name, vhost=vhost))

    def exchanges_with_statistics(self, query: Query = ALL) -> Listing[ExchangeRow]:
        return self._call(api.FindExchanges(query, statistics=True))

    def exchange_with_statistics(self, vhost: str, name: str) -> ExchangeRow:
        return self._call(api.GetExchange(name, statistics=True, vhost=vhost))

    def bindings(
        self,
        vhost: str,
        *,
        source: str | None = None,
        destination: tuple[ResourceKind, str] | None = None,
        query: Query = ALL,
    ) -> Listing[Binding]:
        kind, name = destination or (None, None)
        return self._call(api.FindBindings(vhost, source, kind, name, query))

    def policies(self, vhost: str = "") -> tuple[PolicyRow, ...]:
        return tuple(self._call(api.ListPolicies(vhost)))

    def effective_settings(self, queue: QueueKey) -> EffectiveSettings:
        return self._call(api.GetQueueSettings(**queue_params(queue)))

    def has_fixed_ttl(self) -> bool:
        return self._call(api.GetSnapshot(queues=False)).metadata.format >= 18

    def route(
        self, vhost: str, exchange: str, routing_key: str, headers: Mapping[str, object] | None = None
    ) -> RoutingResult:
        return self._call(api.TraceRoute(exchange, routing_key, dict(headers or {}), vhost=vhost))

    def declare_queue(
        self,
        vhost: str,
        name: str,
        *,
        durable: bool = True,
        auto_delete: bool = False,
        arguments: Arguments | None = None,
    ) -> str:
        return self._call(
            api.DeclareQueue(name, durable, auto_delete, dict(arguments or {}), vhost=vhost)
        ).name

    def delete_queue(
        self, queue: QueueKey, *, if_empty: bool = False, if_unused: bool = False, force: bool = False
    ) -> int:
        return self._call(api.DeleteQueue(queue[1], if_unused, if_empty, force, vhost=queue[0])).messages

    def purge(self, queue: QueueKey) -> int:
        return self._call(api.PurgeQueue(queue[1], vhost=queue[0])).messages

    def declare_exchange(self, exchange: Exchange) -> None:
        self._call(api.DeclareExchange(exchange))

    def delete_exchange(self, vhost: str, name: str, *, if_unused: bool = False) -> None:
        # Raises NotFound. Nodes silently ignore the deletion of a missing exchange.
        self.exchange(vhost, name)
        self._call(api.DeleteExchange(name, if_unused, vhost=vhost))

    def bind(self, binding: Binding) -> None:
        self._call(api.Bind(binding))

    def unbind(self, binding: Binding) -> None:
        self._call(api.Unbind(binding))
