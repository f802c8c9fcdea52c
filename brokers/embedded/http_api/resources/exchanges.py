"""``/api/exchanges``: exchanges, and publishing to them."""

from __future__ import annotations

import json
from dataclasses import fields
from typing import Any, Final

from pydantic import BaseModel

from brokers.embedded.engine.control import api
from brokers.embedded.engine.control.definition_rows import ExchangeRow
from brokers.embedded.engine.core.amqp.properties import BasicProperties
from brokers.embedded.engine.core.metadata.authorization import DEFAULT_EXCHANGE_NAME
from brokers.embedded.engine.core.metadata.topology import DEFAULT_EXCHANGE, Exchange
from brokers.embedded.http_api.amqp_calls import change_topology, resource_exists, transfer_messages
from brokers.embedded.http_api.errors import bad_request, missing_resource, not_found
from brokers.embedded.http_api.field_tables import JsonObject, table_from_control, table_to_control
from brokers.embedded.http_api.listing import Document, item_response, list_response
from brokers.embedded.http_api.messages import (
    MAX_ITEM_BYTES,
    NO_CONTENT,
    Request,
    Response,
    created_or_updated,
)
from brokers.embedded.http_api.routing import Routes
from brokers.embedded.http_api.statistics import with_rates

routes = Routes()

_PROPERTY_NAMES: Final = frozenset(field.name for field in fields(BasicProperties))
_STATS: Final = {
    "publish_in": ("published", "publish_rate"),
    "publish_out": ("published_out", "publish_out_rate"),
    "drop_unroutable": ("dropped", "drop_rate"),
    "return_unroutable": ("returned", "return_rate"),
}
"""Maps the names in ``message_stats`` to the total and the rate in a node's exchange row."""


class _Declaration(BaseModel):
    type: str = "direct"
    durable: bool = False
    auto_delete: bool = False
    internal: bool = False
    arguments: JsonObject | None = None


class _Message(BaseModel):
    routing_key: str
    properties: JsonObject
    payload: str
    payload_encoding: str


def exchange_name(segment: str) -> str:
    """Return the exchange that a path segment names. ``amq.default`` stands for the default exchange."""
    return DEFAULT_EXCHANGE if segment == DEFAULT_EXCHANGE_NAME else segment


@routes.add("GET", "exchanges")
@routes.add("GET", "exchanges/{vhost}")
def list_exchanges(request: Request, vhost: str | None = None) -> Response:
    """List exchanges."""
    rows = request.cluster.call(api.ListExchanges(vhost=vhost, statistics=not request.flag("disable_stats")))
    documents = (_document(row) for row in rows if request.user.can_access(row.vhost))
    return list_response(request, documents, is_paginated=True)


@routes.add("GET", "exchanges/{vhost}/{name}")
def get_exchange(request: Request, vhost: str, name: str) -> Response:
    """Return an exchange."""
    has_stats = not request.flag("disable_stats")
    rows = request.cluster.call(
        api.ListExchanges(vhost=vhost, name=exchange_name(name), statistics=has_stats)
    )
    if not rows:
        raise not_found()
    # RabbitMQ also leaves these empty in its default rates mode.
    traffic: Document = {"incoming": [], "outgoing": []} if has_stats else {}
    return item_response(request, {**_document(rows[0]), **traffic})


@routes.add("PUT", "exchanges/{vhost}/{name}")
def declare_exchange(request: Request, vhost: str, name: str) -> Response:
    """Declare an exchange."""
    body = request.parse(_Declaration)
    name = exchange_name(name)
    is_new = not _exists(request, vhost, name)
    arguments = table_to_control(body.arguments or {})
    exchange = Exchange(vhost, name, body.type, body.durable, body.auto_delete, body.internal, arguments)
    change_topology(request, api.DeclareExchange(exchange))
    return created_or_updated(is_new)


@routes.add("DELETE", "exchanges/{vhost}/{name}")
def delete_exchange(request: Request, vhost: str, name: str) -> Response:
    """Delete an exchange. Supports `if-unused=true`."""
    name = exchange_name(name)
    if not _exists(request, vhost, name):
        raise not_found()
    change_topology(request, api.DeleteExchange(vhost=vhost, name=name, if_unused=request.flag("if-unused")))
    return NO_CONTENT


@routes.add("POST", "exchanges/{vhost}/{name}/publish", body="large")
def publish_message(request: Request, vhost: str, name: str) -> Response:
    """Publish a message, and report whether it was routed."""
    name = exchange_name(name)
    if not _exists(request, vhost, name):
        raise missing_resource("exchange_not_found")
    message = request.parse(_Message, is_size_limited=False)
    properties = _properties_to_control(message.properties)
    command = api.Publish(
        message.payload, message.payload_encoding, name, message.routing_key, properties, vhost=vhost
    )
    return Response({"routed": transfer_messages(request, command).routed})


def _exists(request: Request, vhost: str, name: str) -> bool:
    return name == DEFAULT_EXCHANGE or resource_exists(request, api.GetExchange(name, vhost=vhost))


def _properties_to_control(properties: dict[str, Any]) -> dict[str, object]:
    """Encode message properties for a control call. As in RabbitMQ, unknown names are ignored."""
    known = {
        name: value for name, value in properties.items() if name in _PROPERTY_NAMES and value is not None
    }
    if (size := len(json.dumps(known))) > MAX_ITEM_BYTES:
        raise bad_request(f"The properties have {size} bytes; use at most {MAX_ITEM_BYTES}")
    headers = known.get("headers")
    if isinstance(headers, dict) or headers == []:
        known["headers"] = table_to_control(headers or {})
    return known


def _document(row: ExchangeRow) -> Document:
    document = {
        name: getattr(row, name) for name in ("name", "vhost", "type", "durable", "auto_delete", "internal")
    }
    document["arguments"] = table_from_control(row.arguments)
    if row.policy is not None:
        document["policy"] = row.policy
    # As in RabbitMQ, a counter appears with its first message.
    counters = {name: (getattr(row, total), getattr(row, rate)) for name, (total, rate) in _STATS.items()}
    if stats := {name: counter for name, counter in counters.items() if counter[0]}:
        document["message_stats"] = with_rates(stats)
    return document
