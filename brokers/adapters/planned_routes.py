"""Predicts routes through the exchanges and bindings that an operation has yet to create."""

from __future__ import annotations

from collections.abc import Collection, Sequence
from contextlib import suppress
from dataclasses import replace
from functools import cache
from typing import Final

from brokers.adapters.interfaces.topology import Binding, Exchange, ExchangeRow, ResourceKind, Topology
from brokers.adapters.listing import ALL, all_rows
from brokers.adapters.policy_effect import Router
from brokers.adapters.rabbitmq.policy_resolution import match_pattern
from brokers.domain.definition_items import Item, extract_policies
from brokers.domain.errors import NotFound
from brokers.embedded.engine.core.amqp.errors import WorkLimitExceeded
from brokers.embedded.engine.core.metadata.policies import ALTERNATE_EXCHANGE
from brokers.embedded.engine.core.metadata.topology import Destination
from brokers.embedded.engine.core.metadata.vhost import VHost
from brokers.embedded.engine.core.routing.budget import WorkBudget
from brokers.embedded.engine.core.routing.router import get_alternate_exchange

KEY_ROUTED_TYPES: Final = frozenset({"direct", "fanout", "topic"})


def extend_router(existing: Router, topology: Topology, created: Sequence[Item]) -> Router:
    """Return the router that applies once ``created`` is imported. In doubt, a message takes every route."""
    load_model = cache(lambda vhost: _build_model(topology, vhost, created))

    @cache
    def route(vhost: str, exchange: str | None, key: str | None) -> list[str]:
        queues = set[str]()
        exchanges = [] if exchange is None else [exchange]
        for name in exchanges:  # The list grows during the loop.
            if not name:
                queues.update(existing(vhost, name, key))
                continue
            for kind, destination in _find_destinations(load_model(vhost), name, key):
                if kind == ResourceKind.QUEUE:
                    queues.add(destination)
                elif destination not in exchanges:
                    exchanges.append(destination)
        return sorted(queues)

    return route if created else existing


def _build_model(topology: Topology, vhost: str, created: Sequence[Item]) -> VHost:
    """Combine the new definitions of ``vhost`` with its existing ones, which an import does not replace."""
    items = [item for item in created if item.vhost == vhost]
    policies = extract_policies(items)
    exchanges = [
        Exchange(vhost, item.name, item.type, arguments=item.arguments)
        for item in items
        if item.section == "exchanges"
    ]
    bindings = [
        Binding(vhost, item.source, ResourceKind(item.destination_type), item.destination, item.routing_key)
        for item in items
        if item.section == "bindings"
    ]
    with suppress(NotFound):  # The virtual host is new too.
        declared = all_rows(topology.exchanges, replace(ALL, vhost=vhost))
        exchanges += declared
        bindings += all_rows(lambda query: topology.bindings(vhost, query=query))
        policies += topology.policies(vhost)
    model = VHost(vhost)
    model.policies = {policy.name: policy for policy in policies if not policy.operator}
    model.declare_predeclared()
    for exchange in exchanges:
        model.add_exchange(exchange)
    for binding in bindings:
        if binding.source in model.exchanges:
            model.bind(binding)
    return model


def _find_destinations(model: VHost, name: str, key: str | None) -> Collection[Destination]:
    if (exchange := model.exchanges.get(name)) is None:
        return ()
    # RabbitMQ also reports the effect of policies whose patterns the model cannot evaluate.
    reported = exchange.alternate if isinstance(exchange, ExchangeRow) else None
    alternates = (reported, get_alternate_exchange(model, exchange), *_list_possible_alternates(model, name))
    fallback = [(ResourceKind.EXCHANGE, alternate) for alternate in alternates if alternate is not None]
    if exchange.type == "fanout" or (key is not None and exchange.type in KEY_ROUTED_TYPES):
        with suppress(WorkLimitExceeded):
            return model.tables[name].match([key or ""], dict, WorkBudget()) or fallback
    return [*((binding.kind, binding.destination) for binding in model.bindings_from(name)), *fallback]


def _list_possible_alternates(model: VHost, exchange: str) -> list[str]:
    """Return the alternate exchanges of the policies that only RabbitMQ can match against ``exchange``."""
    return [
        alternate
        for policy in model.policies.values()
        if isinstance(alternate := policy.definition.get(ALTERNATE_EXCHANGE), str)
        and policy.apply_to in ("all", "exchanges")
        and match_pattern(policy.pattern, exchange) is None
    ]
