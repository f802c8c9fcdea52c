"""Converts a RabbitMQ virtual host to the embedded broker's model, to evaluate routing and policies.

The management API lists objects but cannot trace a message. Both brokers route in the same way.
"""

from __future__ import annotations

from collections.abc import Iterable
from typing import Final

from brokers.adapters.rabbitmq import responses
from brokers.adapters.rabbitmq.management import expect_rabbitmq_response
from brokers.embedded.engine.core.metadata.topology import (
    DELAY_QUEUE,
    Binding,
    Exchange,
    QueueInfo,
)
from brokers.embedded.engine.core.metadata.vhost import VHost
from brokers.embedded.engine.core.routing.delayed import DELAYED_EXCHANGE_TYPE, DELAYED_TYPE

STANDARD_EXCHANGE_TYPES: Final = ("direct", "fanout", "topic", "headers")
"""The exchange types whose routing is defined by AMQP."""


@expect_rabbitmq_response()
def build_vhost_model(
    name: str,
    *,
    exchanges: Iterable[responses.DeclaredExchange] = (),
    queues: Iterable[responses.DeclaredQueue] = (),
    bindings: Iterable[responses.Binding] = (),
    policies: Iterable[responses.Policy] = (),
    operator_policies: Iterable[responses.Policy] = (),
) -> VHost:
    """Build the model of a virtual host from API rows, omitting bindings whose exchange is gone."""
    vhost = VHost(name)
    for row in exchanges:
        if row.name:
            vhost.add_exchange(Exchange(name, row.name, row.type, arguments=row.arguments))
            if row.type == DELAYED_EXCHANGE_TYPE:
                vhost.add_queue(_queue(responses.DeclaredQueue(vhost=name, name=row.name, type=DELAY_QUEUE)))
    for queue in queues:
        vhost.add_queue(_queue(queue))
    for binding in bindings:
        if binding.source in vhost.exchanges:
            vhost.bind(parse_binding(binding))
    vhost.policies = {policy.name: policy.to_row() for policy in policies}
    vhost.operator_policies = {policy.name: policy.to_row() for policy in operator_policies}
    return vhost


def group_by_vhost[InVHost: responses.Resource | responses.Binding | responses.Policy](
    rows: Iterable[InVHost],
) -> dict[str, list[InVHost]]:
    grouped: dict[str, list[InVHost]] = {}
    for row in rows:
        grouped.setdefault(row.vhost, []).append(row)
    return grouped


def unpredictable_exchange_type(vhost: VHost, exchange: str) -> str:
    """Return an exchange's type if its routing is unpredictable (random, hash or plugin), else ""."""
    model_exchange = vhost.exchanges.get(exchange)
    if model_exchange is None:
        return ""
    exchange_type = model_exchange.type
    if exchange_type == DELAYED_EXCHANGE_TYPE:
        exchange_type = str(model_exchange.arguments.get(DELAYED_TYPE))
    return "" if exchange_type in STANDARD_EXCHANGE_TYPES else exchange_type


def _queue(row: responses.DeclaredQueue) -> QueueInfo:
    return QueueInfo(
        row.vhost,
        row.name,
        durable=row.durable,
        auto_delete=row.auto_delete,
        exclusive=None,
        arguments=row.arguments,
        group=0,
        type=row.type or "classic",
    )


def parse_binding(row: responses.Binding) -> Binding:
    return Binding(
        row.vhost, row.source, row.destination_type, row.destination, row.routing_key, row.arguments
    )
