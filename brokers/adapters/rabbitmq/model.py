"""Converts a RabbitMQ virtual host to the embedded broker's model, to evaluate routing and policies.

The management API lists objects but cannot trace a message. Both brokers route in the same way.
"""

from __future__ import annotations

from collections.abc import Iterable
from typing import Final

from brokers.adapters.compat.policies import policy_of
from brokers.adapters.compat.rows import Row, as_table
from brokers.embedded.engine.core.metadata.topology import (
    DELAY_QUEUE,
    Binding,
    Exchange,
    QueueInfo,
    ResourceKind,
)
from brokers.embedded.engine.core.metadata.vhost import VHost
from brokers.embedded.engine.core.routing.delayed import DELAYED_EXCHANGE_TYPE, DELAYED_TYPE

STANDARD_EXCHANGE_TYPES: Final = ("direct", "fanout", "topic", "headers")
"""The exchange types whose routing is defined by AMQP."""


def build_vhost_model(
    name: str,
    *,
    exchanges: Iterable[Row] = (),
    queues: Iterable[Row] = (),
    bindings: Iterable[Row] = (),
    policies: Iterable[Row] = (),
    operator_policies: Iterable[Row] = (),
) -> VHost:
    """Build the model of a virtual host from API rows, omitting bindings whose exchange is gone."""
    vhost = VHost(name)
    for row in exchanges:
        if row["name"]:
            exchange = Exchange(name, row["name"], row["type"], arguments=as_table(row.get("arguments")))
            vhost.add_exchange(exchange)
            if exchange.type == DELAYED_EXCHANGE_TYPE:
                vhost.add_queue(_queue({"name": exchange.name, "type": DELAY_QUEUE}, name))
    for row in queues:
        vhost.add_queue(_queue(row, name))
    for row in bindings:
        if row["source"] in vhost.exchanges:
            vhost.bind(parse_binding(row))
    vhost.policies = {row["name"]: policy_of(row) for row in policies}
    vhost.operator_policies = {row["name"]: policy_of(row) for row in operator_policies}
    return vhost


def group_by_vhost(rows: Iterable[Row]) -> dict[str, list[Row]]:
    grouped: dict[str, list[Row]] = {}
    for row in rows:
        grouped.setdefault(row["vhost"], []).append(row)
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


def _queue(row: Row, vhost: str) -> QueueInfo:
    return QueueInfo(
        vhost,
        row["name"],
        durable=row.get("durable", True),
        auto_delete=row.get("auto_delete", False),
        exclusive=None,
        arguments=as_table(row.get("arguments")),
        group=0,
        type=row.get("type", "classic"),
    )


def parse_binding(row: Row) -> Binding:
    return Binding(
        row["vhost"],
        row["source"],
        ResourceKind(row["destination_type"]),
        row["destination"],
        row["routing_key"],
        as_table(row.get("arguments")),
    )
