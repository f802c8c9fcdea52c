"""Predicts routes through bindings that an operation has yet to create."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterable, Sequence
from contextlib import suppress
from functools import cache

from brokers.adapters.interfaces.topology import Topology
from brokers.adapters.policy_effect import Router
from brokers.domain.definition_items import Item
from brokers.domain.errors import NotFound
from brokers.embedded.engine.core.amqp.errors import WorkLimitExceeded
from brokers.embedded.engine.core.routing.budget import WorkBudget
from brokers.embedded.engine.core.routing.topic import TopicTrie


def extend_router(existing: Router, topology: Topology, created: Sequence[Item]) -> Router:
    """Return a router that also follows the bindings in ``created``. In doubt, a binding matches."""
    types = {(item["vhost"], item["name"]): item["type"] for item in created if item.section == "exchanges"}
    bindings = defaultdict(list)
    for item in created:
        if item.section == "bindings":
            bindings[item["vhost"], item["source"]].append(item)

    @cache
    def index_bindings(vhost: str, exchange: str) -> TopicTrie[int]:
        try:
            exchange_type = types.get((vhost, exchange)) or topology.exchange(vhost, exchange).type
        except NotFound:  # It is a predeclared exchange of a new virtual host.
            exchange_type = exchange.removeprefix("amq.")
        trie = TopicTrie[int]()
        for index, binding in enumerate(bindings[vhost, exchange]):
            trie.add((binding["routing_key"] or "") if exchange_type in ("direct", "topic") else "#", index)
        return trie

    def match(vhost: str, exchange: str, key: str | None) -> Iterable[Item]:
        candidates = bindings[vhost, exchange]
        if candidates and key is not None:
            with suppress(WorkLimitExceeded):
                return [candidates[i] for i in index_bindings(vhost, exchange).match([key], WorkBudget())]
        return candidates

    @cache
    def route(vhost: str, exchange: str | None, key: str | None) -> list[str]:
        queues, exchanges = set[str](), [] if exchange is None else [exchange]
        for name in exchanges:
            queues.update(existing(vhost, name, key))
            for binding in match(vhost, name, key):
                if binding["destination_type"] == "queue":
                    queues.add(binding["destination"])
                elif binding["destination"] not in exchanges:
                    exchanges.append(binding["destination"])
        return sorted(queues)

    return route
