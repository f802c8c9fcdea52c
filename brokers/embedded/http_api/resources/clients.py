"""``/api/connections``, ``/api/channels`` and ``/api/consumers``.

Users see their own connections, channels and consumers. The monitoring tag shows all of them. Only administrators
can close the connections of other users.
"""

from __future__ import annotations

import re
from typing import Final

from brokers.embedded.engine.control import api
from brokers.embedded.engine.control.protocol import NOT_FOUND, ControlError
from brokers.embedded.engine.control.rows import (
    ChannelDetails,
    ClientDetails,
    ConnectionDetails,
    ConsumerDetails,
)
from brokers.embedded.http_api.client_documents import (
    channel_document,
    connection_document,
    consumer_document,
    fetch_clients,
)
from brokers.embedded.http_api.errors import not_authorized, not_found
from brokers.embedded.http_api.listing import item_response, list_response
from brokers.embedded.http_api.messages import NO_CONTENT, Request, Response
from brokers.embedded.http_api.projection import address_of, connection_name
from brokers.embedded.http_api.routing import Routes, Tag

routes = Routes()

DEFAULT_CLOSE_REASON: Final = "Closed via management plugin"
_CHANNEL_NAME: Final = re.compile(r"(?P<connection>.+) \((?P<number>[0-9]{1,5})\)")


@routes.add("GET", "connections")
@routes.add("GET", "vhosts/{vhost}/connections")
def list_connections(request: Request, vhost: str | None = None) -> Response:
    """List connections."""
    documents = map(connection_document, _visible(request, ConnectionDetails, vhost))
    return list_response(request, documents, is_paginated=vhost is None)


@routes.add("GET", "connections/{name}")
def get_connection(request: Request, name: str) -> Response:
    """Return a connection."""
    return item_response(request, connection_document(_find_connection(request, name, "monitoring")))


@routes.add("DELETE", "connections/{name}")
def close_connection(request: Request, name: str) -> Response:
    """Close a connection. The client receives the `X-Reason` header as the reason."""
    _close(request, _find_connection(request, name, "administrator"))
    return NO_CONTENT


@routes.add("GET", "connections/username/{user}")
def list_user_connections(request: Request, user: str) -> Response:
    """List the connections of a user."""
    _require_user_or_tag(request, user, "monitoring")
    documents = (
        {"name": connection_name(row), "vhost": row.vhost, "user": row.user, "node": row.node}
        for row in fetch_clients(request.cluster, ConnectionDetails, user=user)
        if row.user == user  # An empty name disables the filter.
    )
    return list_response(request, documents, is_paginated=True)


@routes.add("DELETE", "connections/username/{user}")
def close_user_connections(request: Request, user: str) -> Response:
    """Close all connections of a user."""
    _require_user_or_tag(request, user, "administrator")
    for row in fetch_clients(request.cluster, ConnectionDetails, user=user):
        if row.user == user:
            _close(request, row)
    return NO_CONTENT


@routes.add("GET", "connections/{name}/channels")
def list_connection_channels(request: Request, name: str) -> Response:
    """List the channels of a connection."""
    connection = _find_connection(request, name, "monitoring")
    return list_response(
        request,
        map(
            channel_document,
            fetch_clients(request.cluster, ChannelDetails, id=connection.id),
        ),
    )


@routes.add("GET", "channels")
@routes.add("GET", "vhosts/{vhost}/channels")
def list_channels(request: Request, vhost: str | None = None) -> Response:
    """List channels."""
    documents = map(channel_document, _visible(request, ChannelDetails, vhost))
    return list_response(request, documents, is_paginated=vhost is None)


@routes.add("GET", "channels/{name}")
def get_channel(request: Request, name: str) -> Response:
    """Return a channel with its consumers."""
    match = _CHANNEL_NAME.fullmatch(name)
    if match is None:
        raise not_found()
    connection_id = _find_connection(request, match["connection"], "monitoring").id
    number = int(match["number"])
    channels = fetch_clients(request.cluster, ChannelDetails, id=connection_id)
    channel = next((row for row in channels if row.number == number), None)
    if channel is None:
        raise not_found()
    consumers = fetch_clients(request.cluster, ConsumerDetails, id=connection_id)
    details = [consumer_document(row) for row in consumers if row.channel == number]
    return item_response(
        request, channel_document(channel) | {"consumer_details": details, "publishes": [], "deliveries": []}
    )


@routes.add("GET", "consumers")
@routes.add("GET", "consumers/{vhost}", vhost_access="monitored")
def list_consumers(request: Request, vhost: str | None = None) -> Response:
    """List consumers."""
    return list_response(request, map(consumer_document, _visible(request, ConsumerDetails, vhost)))


def _visible[Details: ClientDetails](
    request: Request, kind: type[Details], vhost: str | None
) -> list[Details]:
    user = "" if request.user.has_tag("monitoring") else request.user.name
    return fetch_clients(request.cluster, kind, vhost=vhost or "", user=user)


def _find_connection(request: Request, name: str, tag: Tag) -> ConnectionDetails:
    """Return a connection of the requesting user, or of any user if the requesting user has ``tag``."""
    for needs_all_nodes in (False, True):  # Only a miss needs the answer of every node.
        for row in fetch_clients(
            request.cluster, ConnectionDetails, address=address_of(name), needs_all_nodes=needs_all_nodes
        ):
            if connection_name(row) == name:
                _require_user_or_tag(request, row.user, tag)
                return row
    raise not_found()


def _require_user_or_tag(request: Request, user: str, tag: Tag) -> None:
    if request.user.name != user and not request.user.has_tag(tag):
        raise not_authorized("User not authorised to access object")


def _close(request: Request, connection: ConnectionDetails) -> None:
    reason = request.http.headers.get("x-reason") or DEFAULT_CLOSE_REASON
    try:
        request.change(api.CloseConnection(id=connection.id, reason=reason))
    except ControlError as error:
        # The client can close the connection between the listing and this call.
        if error.code != NOT_FOUND:
            raise
