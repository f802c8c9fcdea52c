"""``/api/bindings``, and the bindings of a queue or an exchange.

Lists include the implicit binding from the default exchange to every queue.
"""

from __future__ import annotations

from dataclasses import replace
from http import HTTPStatus
from typing import Final
from urllib.parse import quote

from pydantic import BaseModel

from brokers.embedded.engine.control import api
from brokers.embedded.engine.core.messages.table_values import arguments_from_json
from brokers.embedded.engine.core.metadata.topology import Binding, ResourceKind
from brokers.embedded.http_api.amqp_calls import change_topology
from brokers.embedded.http_api.errors import not_found
from brokers.embedded.http_api.field_tables import JsonObject, format_text, format_value, table_to_control
from brokers.embedded.http_api.listing import Document, item_response, list_response
from brokers.embedded.http_api.messages import NO_CONTENT, Request, Response
from brokers.embedded.http_api.properties_key import normalize_key, properties_key
from brokers.embedded.http_api.resources.exchanges import exchange_name
from brokers.embedded.http_api.routing import Routes

routes = Routes()

_BINDINGS_PATH: Final = "bindings/{vhost}/e/{source}/{kind}/{destination}"
_SORT_KEYS: Final = ("vhost", "source", "destination", "routing_key", "properties_key")


class _Binding(BaseModel):
    routing_key: str | None = None
    arguments: JsonObject | None = None


@routes.add("GET", "bindings")
@routes.add("GET", "bindings/{vhost}")
def list_bindings(request: Request, vhost: str | None = None) -> Response:
    """List bindings."""
    return _list(request, api.ListBindings(vhost))


@routes.add("GET", "exchanges/{vhost}/{name}/bindings/source")
def list_bindings_from_exchange(request: Request, vhost: str, name: str) -> Response:
    """List the bindings whose source is the exchange."""
    return _list(request, api.ListBindings(vhost, source=exchange_name(name)))


@routes.add("GET", "exchanges/{vhost}/{name}/bindings/destination")
def list_bindings_to_exchange(request: Request, vhost: str, name: str) -> Response:
    """List the bindings whose destination is the exchange."""
    return _list(
        request, api.ListBindings(vhost, kind=ResourceKind.EXCHANGE, destination=exchange_name(name))
    )


@routes.add("GET", "queues/{vhost}/{name}/bindings")
def list_bindings_to_queue(request: Request, vhost: str, name: str) -> Response:
    """List the bindings of a queue."""
    return _list(request, api.ListBindings(vhost, kind=ResourceKind.QUEUE, destination=name))


@routes.add("GET", _BINDINGS_PATH)
def list_bindings_between(request: Request, **path: str) -> Response:
    """List the bindings from an exchange to a queue (`q`) or an exchange (`e`)."""
    return _list(request, api.ListBindings.from_row(_binding_from_path(**path)))


@routes.add("POST", _BINDINGS_PATH)
def create_binding(request: Request, **path: str) -> Response:
    """Bind a queue or an exchange. The `Location` header names the binding."""
    endpoints = _binding_from_path(**path)
    body = request.parse(_Binding)
    routing_key = body.routing_key or ""
    arguments = body.arguments or {}
    binding = replace(endpoints, routing_key=routing_key, arguments=table_to_control(arguments))
    change_topology(request, api.Bind(binding))
    # Relative to the request's path, as in RabbitMQ. The key is therefore percent-encoded twice.
    segments = (path["destination"], properties_key(routing_key, arguments))
    location = "/".join(quote(segment, safe="") for segment in segments)
    return Response(status=HTTPStatus.CREATED, headers={"location": location})


@routes.add("GET", _BINDINGS_PATH + "/{key}")
def get_binding(request: Request, key: str, **path: str) -> Response:
    """Return the binding whose `properties_key` is `key`."""
    return item_response(request, _document(_find(request, _binding_from_path(**path), key)))


@routes.add("DELETE", _BINDINGS_PATH + "/{key}")
def delete_binding(request: Request, key: str, **path: str) -> Response:
    """Delete the binding whose `properties_key` is `key`."""
    change_topology(request, api.Unbind(_find(request, _binding_from_path(**path), key)))
    return NO_CONTENT


def _binding_from_path(vhost: str, source: str, kind: str, destination: str) -> Binding:
    """Return a ``Binding`` with only the source and destination from a URL path. ``kind`` is "q" or "e"."""
    if kind not in ("q", "e"):
        raise not_found()
    if kind == "q":
        return Binding(vhost, exchange_name(source), ResourceKind.QUEUE, destination)
    return Binding(vhost, exchange_name(source), ResourceKind.EXCHANGE, exchange_name(destination))


def _list(request: Request, command: api.ListBindings) -> Response:
    documents = (
        _document(row) for row in request.cluster.call(command) if request.user.can_access(row.vhost)
    )
    return list_response(request, documents, _SORT_KEYS)


def _find(request: Request, endpoints: Binding, key: str) -> Binding:
    """Return the binding with the properties key ``key``. Raises ``ApiError`` 404."""
    wanted = normalize_key(key)
    for row in request.cluster.call(api.ListBindings.from_row(endpoints)):
        if properties_key(row.routing_key, arguments_from_json(row.arguments)) == wanted:
            return row
    raise not_found()


def _document(row: Binding) -> Document:
    arguments = arguments_from_json(row.arguments)
    return {
        "source": row.source,
        "vhost": row.vhost,
        "destination": row.destination,
        "destination_type": row.kind,
        "routing_key": format_text(row.routing_key),
        "arguments": format_value(arguments),
        "properties_key": properties_key(row.routing_key, arguments),
    }
