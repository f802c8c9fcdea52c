"""Manages the embedded cluster's queues, exchanges and bindings, through its nodes' control API."""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from dataclasses import asdict
from typing import Any

from brokers.adapters.embedded.calls import COMMIT_TIMEOUT_S, ControlCalls, queue_params
from brokers.adapters.embedded.clients import LISTING_TIMEOUT_S
from brokers.adapters.interfaces.topology import (
    Arguments,
    Binding,
    DeadLetterRoute,
    DestinationKind,
    EffectiveSettings,
    Exchange,
    Policy,
    PolicyCandidate,
    ReachedQueue,
    RoutingResult,
    RoutingStep,
    Setting,
    Topology,
)
from brokers.adapters.listing import ALL, Listing, Query
from brokers.adapters.types import QueueKey
from brokers.engine.control.rows import parse_row


class EmbeddedTopology(ControlCalls, Topology):
    """Manages queues, exchanges and bindings through the control API.

    The management API would lose argument types, message counts and paging on the node (docs/decisions/0094).
    """

    def exchanges(self, query: Query = ALL) -> Listing[Exchange]:
        response = self._call("find_exchanges", {"query": query.as_params()})
        return Listing([parse_row(Exchange, row) for row in response["rows"]], response["total"])

    def exchange(self, vhost: str, name: str) -> Exchange:
        return parse_row(Exchange, self._call("exchange", {"vhost": vhost, "name": name}))

    def exchanges_with_statistics(self, query: Query = ALL) -> Listing[Exchange]:
        params = {"query": query.as_params(), "statistics": True}
        response = self._call("find_exchanges", params, timeout=LISTING_TIMEOUT_S)
        return Listing(
            [parse_row(Exchange, row) for row in response["rows"]], response["total"], response["silent"]
        )

    def exchange_with_statistics(self, vhost: str, name: str) -> Exchange:
        params = {"vhost": vhost, "name": name, "statistics": True}
        return parse_row(Exchange, self._call("exchange", params, timeout=LISTING_TIMEOUT_S))

    def bindings(
        self,
        vhost: str,
        *,
        source: str | None = None,
        destination: tuple[DestinationKind, str] | None = None,
        query: Query = ALL,
    ) -> Listing[Binding]:
        params: dict[str, Any] = {"vhost": vhost, "source": source, "query": query.as_params()}
        if destination is not None:
            params["kind"], params["destination"] = destination
        response = self._call("find_bindings", params)
        return Listing([parse_row(Binding, row) for row in response["rows"]], response["total"])

    def policies(self, vhost: str = "") -> tuple[Policy, ...]:
        return tuple(parse_row(Policy, row) for row in self._call("policies", {"vhost": vhost}))

    def effective_settings(self, queue: QueueKey) -> EffectiveSettings:
        response = self._call("queue_settings", queue_params(queue))
        candidates, operators = (
            _parse_candidates(response["candidates"]),
            _parse_candidates(response["operator_candidates"]),
        )
        return EffectiveSettings(
            candidates[0].policy if candidates else None,
            operators[0].policy if operators else None,
            candidates,
            operators,
            tuple(
                parse_row(Setting, row, origins=tuple((origin, value) for origin, value in row["origins"]))
                for row in response["settings"]
            ),
        )

    def route(
        self, vhost: str, exchange: str, routing_key: str, headers: Mapping[str, object] | None = None
    ) -> RoutingResult:
        params = {
            "vhost": vhost,
            "exchange": exchange,
            "routing_key": routing_key,
            "headers": dict(headers or {}),
        }
        response = self._call("trace", params)
        return RoutingResult(
            _parse_reached_queues(response["reached"]),
            tuple(parse_row(RoutingStep, row) for row in response["steps"]),
            tuple(response["dead_ends"]),
            tuple(
                parse_row(DeadLetterRoute, row, reached=_parse_reached_queues(row["reached"]))
                for row in response["dead_letters"]
            ),
        )

    def declare_queue(
        self,
        vhost: str,
        name: str,
        *,
        durable: bool = True,
        auto_delete: bool = False,
        arguments: Arguments | None = None,
    ) -> str:
        params = {
            "vhost": vhost,
            "name": name,
            "durable": durable,
            "auto_delete": auto_delete,
            "arguments": dict(arguments or {}),
        }
        return str(self._call("declare_queue", params, timeout=COMMIT_TIMEOUT_S)["name"])

    def delete_queue(self, queue: QueueKey, *, if_empty: bool = False, if_unused: bool = False) -> int:
        params = {**queue_params(queue), "if_empty": if_empty, "if_unused": if_unused}
        return int(self._call("delete_queue", params, timeout=COMMIT_TIMEOUT_S)["messages"])

    def purge(self, queue: QueueKey) -> int:
        return int(self._call("purge_queue", queue_params(queue), timeout=COMMIT_TIMEOUT_S)["messages"])

    def declare_exchange(self, exchange: Exchange) -> None:
        names = ("vhost", "name", "type", "durable", "auto_delete", "internal", "arguments")
        self._call(
            "declare_exchange", {name: getattr(exchange, name) for name in names}, timeout=COMMIT_TIMEOUT_S
        )

    def delete_exchange(self, vhost: str, name: str, *, if_unused: bool = False) -> None:
        # Raises NotFound. Nodes silently ignore the deletion of a missing exchange.
        self.exchange(vhost, name)
        params = {"vhost": vhost, "name": name, "if_unused": if_unused}
        self._call("delete_exchange", params, timeout=COMMIT_TIMEOUT_S)

    def bind(self, binding: Binding) -> None:
        self._call("bind", asdict(binding), timeout=COMMIT_TIMEOUT_S)

    def unbind(self, binding: Binding) -> None:
        self._call("unbind", asdict(binding), timeout=COMMIT_TIMEOUT_S)


def _parse_candidates(rows: Iterable[Mapping[str, Any]]) -> tuple[PolicyCandidate, ...]:
    return tuple(parse_row(PolicyCandidate, row, policy=parse_row(Policy, row["policy"])) for row in rows)


def _parse_reached_queues(rows: Iterable[Mapping[str, Any]]) -> tuple[ReachedQueue, ...]:
    return tuple(
        ReachedQueue(row["queue"], tuple(parse_row(RoutingStep, step) for step in row["path"]))
        for row in rows
    )
