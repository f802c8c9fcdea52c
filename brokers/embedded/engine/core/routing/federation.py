"""The exchange type ``x-federation-upstream``, which a downstream broker declares in front of its link's queue.

It is a fanout exchange that skips the messages that the downstream would discard. The headers and arguments are
those of https://www.rabbitmq.com/docs/federated-exchanges.
"""

from __future__ import annotations

from collections.abc import Collection, Sequence
from typing import TYPE_CHECKING, Final

from brokers.embedded.engine.core.amqp import errors

if TYPE_CHECKING:
    from brokers.embedded.engine.core.messages.table_values import Arguments
    from brokers.embedded.engine.core.metadata.topology import Destination
    from brokers.embedded.engine.core.routing.budget import WorkBudget
    from brokers.embedded.engine.core.routing.tables import Headers, RoutingTable

FEDERATION_UPSTREAM: Final = "x-federation-upstream"
MAX_HOPS = "x-max-hops"
DOWNSTREAM_NAME = "x-downstream-name"
DOWNSTREAM_VHOST = "x-downstream-vhost"
RECEIVED_FROM = "x-received-from"
BOUND_FROM = "x-bound-from"
"""The *path* of a message and of a binding: an array with one table per broker that it has left, latest first."""


def check_federation_arguments(arguments: Arguments) -> None:
    """Raise ``AmqpError`` 406, with RabbitMQ's text, unless the exchange has a hop limit."""
    if type(arguments.get(MAX_HOPS)) is not int:
        problem = "must be of type long" if MAX_HOPS in arguments else "missing"
        raise errors.precondition_failed(f"Argument {MAX_HOPS} {problem}")


def has_visited(path: Sequence[object], cluster_name: object, vhost: object) -> bool:
    return cluster_name is not None and any(
        isinstance(hop, dict) and hop.get("cluster-name") == cluster_name and hop.get("vhost") == vhost
        for hop in path
    )


class FederationUpstreamTable:
    def __init__(self, fanout: RoutingTable, arguments: Arguments) -> None:
        self._fanout = fanout
        self.add = fanout.add
        self.remove = fanout.remove
        max_hops = arguments.get(MAX_HOPS)
        self._max_hops = max_hops if isinstance(max_hops, int) else 1
        self._downstream = arguments.get(DOWNSTREAM_NAME), arguments.get(DOWNSTREAM_VHOST)

    def match(self, keys: Sequence[str], headers: Headers, budget: WorkBudget) -> Collection[Destination]:
        path = headers().get(RECEIVED_FROM)
        if isinstance(path, list):
            budget.spend(len(path))
            if len(path) >= self._max_hops or has_visited(path, *self._downstream):
                return ()
        return self._fanout.match(keys, headers, budget)
