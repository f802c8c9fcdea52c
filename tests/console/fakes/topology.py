"""Topology of the fake cluster."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from dataclasses import asdict, replace
from typing import TYPE_CHECKING

from brokers.adapters.interfaces.topology import (
    Arguments,
    Binding,
    EffectiveSettings,
    Exchange,
    ExchangeRow,
    PolicyRow,
    ReachedQueue,
    ResourceKind,
    RoutingResult,
    RoutingStep,
    Topology,
    Via,
)
from brokers.adapters.listing import ALL, Listing, Query, paginate_rows
from brokers.domain.errors import NotFound, RequestRejected
from brokers.domain.types import Queue, QueueKey

if TYPE_CHECKING:
    from tests.console.fakes.cluster import FakeCluster

PREDECLARED = {"amq.direct": "direct", "amq.fanout": "fanout", "amq.topic": "topic", "amq.headers": "headers"}


class FakeTopology(Topology):
    """Serves the exchanges, bindings and policies that a test adds.

    ``routes`` and ``policies_in_force`` hold canned responses. Without one, routing follows the default
    exchange, fanout exchanges and exact routing keys, one exchange deep.
    """

    def __init__(self, cluster: FakeCluster, check_available: Callable[[], None]) -> None:
        self.all_exchanges = {
            ("/", name): ExchangeRow("/", name, type, predeclared=True) for name, type in PREDECLARED.items()
        }
        self.all_bindings: list[Binding] = []
        self.all_policies: list[PolicyRow] = []
        self.routes: dict[tuple[str, str, str], RoutingResult] = {}
        self.policies_in_force: dict[QueueKey, EffectiveSettings] = {}
        self.purged: list[QueueKey] = []
        self._cluster = cluster
        self._check_available = check_available

    def exchanges(self, query: Query = ALL) -> Listing[ExchangeRow]:
        self._check_available()
        rows = [self._with_binding_counts(row) for row in self.all_exchanges.values()]
        if query.state:
            rows = [row for row in rows if row.type == query.state]
        return paginate_rows(rows, replace(query, state=""))

    def exchange(self, vhost: str, name: str) -> ExchangeRow:
        self._check_available()
        try:
            return self._with_binding_counts(self.all_exchanges[vhost, name])
        except KeyError:
            raise NotFound(f"there is no exchange {name!r} in vhost {vhost!r}") from None

    def _with_binding_counts(self, row: ExchangeRow) -> ExchangeRow:
        vhost_bindings = [b for b in self.all_bindings if b.vhost == row.vhost]
        return replace(
            row,
            bindings_from=sum(b.source == row.name for b in vhost_bindings),
            bindings_to=sum((b.kind, b.destination) == ("exchange", row.name) for b in vhost_bindings),
        )

    def exchanges_with_statistics(self, query: Query = ALL) -> Listing[ExchangeRow]:
        return self.exchanges(query)

    def exchange_with_statistics(self, vhost: str, name: str) -> ExchangeRow:
        return self.exchange(vhost, name) if name else ExchangeRow(vhost, "", predeclared=True)

    def bindings(
        self,
        vhost: str,
        *,
        source: str | None = None,
        destination: tuple[ResourceKind, str] | None = None,
        query: Query = ALL,
    ) -> Listing[Binding]:
        self._check_available()
        rows = [
            row
            for row in self.all_bindings
            if row.vhost == vhost
            and source in (None, row.source)
            and destination in (None, (row.kind, row.destination))
        ]
        return paginate_rows(rows, replace(query, vhost=""))

    def policies(self, vhost: str = "") -> tuple[PolicyRow, ...]:
        self._check_available()
        return tuple(row for row in self.all_policies if vhost in ("", row.vhost))

    def effective_settings(self, queue: QueueKey) -> EffectiveSettings:
        self._cluster.queue(*queue)
        return self.policies_in_force.get(queue) or EffectiveSettings(None, None, (), (), ())

    def route(
        self, vhost: str, exchange: str, routing_key: str, headers: Mapping[str, object] | None = None
    ) -> RoutingResult:
        self._check_available()
        canned = self.routes.get((vhost, exchange, routing_key))
        if canned is not None:
            return canned
        if not exchange:
            steps = (
                [RoutingStep("", ResourceKind.QUEUE, routing_key, Via.NAME)]
                if (vhost, routing_key) in self._queues
                else []
            )
        else:
            fanout = self.exchange(vhost, exchange).type == "fanout"
            steps = [
                RoutingStep(b.source, b.kind, b.destination, Via.BINDING, b.routing_key, b.arguments)
                for b in self.bindings(vhost, source=exchange).rows
                if fanout or b.routing_key == routing_key
            ]
        reached = tuple(ReachedQueue(step.destination, (step,)) for step in steps if step.kind == "queue")
        return RoutingResult(reached, tuple(steps), () if steps else (exchange,), ())

    @property
    def _queues(self) -> dict[QueueKey, Queue]:
        return self._cluster.queues

    def declare_queue(
        self,
        vhost: str,
        name: str,
        *,
        durable: bool = True,
        auto_delete: bool = False,
        arguments: Arguments | None = None,
    ) -> str:
        self._check_available()
        name = name or f"amq.gen-{len(self._queues)}"
        if (vhost, name) not in self._queues:
            self._cluster.put(
                Queue(
                    vhost,
                    name,
                    durable=durable,
                    auto_delete=auto_delete,
                    arguments=arguments or {},
                    leader="node1",
                )
            )
        return name

    def delete_queue(
        self, queue: QueueKey, *, if_empty: bool = False, if_unused: bool = False, force: bool = False
    ) -> int:
        queue_info = self._cluster.queue(*queue)
        if if_empty and queue_info.messages:
            raise RequestRejected(f"queue '{queue_info.name}' in vhost '{queue_info.vhost}' is not empty")
        if if_unused and queue_info.consumers:
            raise RequestRejected(f"queue '{queue_info.name}' in vhost '{queue_info.vhost}' in use")
        self._cluster.drop(queue)
        self.all_bindings = [
            b for b in self.all_bindings if (b.vhost, b.kind, b.destination) != (queue[0], "queue", queue[1])
        ]
        return queue_info.ready or 0

    def purge(self, queue: QueueKey) -> int:
        queue_info = self._cluster.queue(*queue)
        self.purged.append(queue)
        self._cluster.put(replace(queue_info, ready=0, messages=queue_info.unacked))
        return queue_info.ready or 0

    def declare_exchange(self, exchange: Exchange) -> None:
        self._check_available()
        self.all_exchanges.setdefault((exchange.vhost, exchange.name), ExchangeRow(**asdict(exchange)))

    def delete_exchange(self, vhost: str, name: str, *, if_unused: bool = False) -> None:
        exchange_info = self.exchange(vhost, name)
        if exchange_info.predeclared:
            raise RequestRejected(f"operation not permitted on the exchange '{name}'")
        if if_unused and exchange_info.bindings_from:
            raise RequestRejected(f"exchange '{name}' in vhost '{vhost}' in use")
        del self.all_exchanges[vhost, name]
        self.all_bindings = [
            b
            for b in self.all_bindings
            if b.vhost != vhost or name not in (b.source, b.destination if b.kind == "exchange" else "")
        ]

    def bind(self, binding: Binding) -> None:
        self.exchange(binding.vhost, binding.source)
        if binding.kind == "queue":
            self._cluster.queue(binding.vhost, binding.destination)
        else:
            self.exchange(binding.vhost, binding.destination)
        if binding not in self.all_bindings:
            self.all_bindings.append(binding)

    def unbind(self, binding: Binding) -> None:
        self._check_available()
        if binding in self.all_bindings:
            self.all_bindings.remove(binding)
