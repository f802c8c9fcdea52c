"""Shovels and federation links."""

from __future__ import annotations

from brokers.embedded.engine.control import api
from brokers.embedded.engine.control.link_documents import link_document
from brokers.embedded.engine.control.link_rows import LinkRow
from brokers.embedded.engine.control.protocol import NOT_FOUND, ControlError
from brokers.embedded.engine.core.metadata.parameters import SHOVEL, UPSTREAM
from brokers.embedded.http_api.errors import not_found
from brokers.embedded.http_api.listing import Document, item_response, list_response
from brokers.embedded.http_api.messages import NO_CONTENT, Request, Response
from brokers.embedded.http_api.routing import Routes

routes = Routes()


@routes.add("GET", "shovels", "monitoring")
@routes.add("GET", "shovels/{vhost}", "monitoring", "monitored")
def list_shovels(request: Request, vhost: str | None = None) -> Response:
    """List the status of shovels."""
    return list_response(request, _links(request, vhost, "shovel"))


@routes.add("GET", "shovels/vhost/{vhost}/{name}", "monitoring")
def get_shovel(request: Request, vhost: str, name: str) -> Response:
    """Return the definition of a shovel, with masked passwords."""
    return item_response(request, request.definition("parameters", component=SHOVEL, vhost=vhost, name=name))


@routes.add("DELETE", "shovels/vhost/{vhost}/{name}", "policymaker")
def delete_shovel(request: Request, vhost: str, name: str) -> Response:
    """Delete a shovel, if it exists."""
    try:
        request.change(api.DeleteParameter(vhost=vhost, component=SHOVEL, name=name))
    except ControlError as error:
        if error.code != NOT_FOUND:
            raise
    return NO_CONTENT


@routes.add("DELETE", "shovels/vhost/{vhost}/{name}/restart", "policymaker")
def restart_shovel(request: Request, vhost: str, name: str) -> Response:
    """Restart a shovel."""
    request.change(api.RestartLink(vhost=vhost, component=SHOVEL, name=name))
    return NO_CONTENT


@routes.add("GET", "federation-links", "monitoring")
@routes.add("GET", "federation-links/{vhost}", "monitoring", "monitored")
def list_federation_links(request: Request, vhost: str | None = None) -> Response:
    """List the status of federation links."""
    return list_response(request, _links(request, vhost, "exchange", "queue"))


@routes.add("GET", "federation-links/state/down", "monitoring")
@routes.add("GET", "federation-links/{vhost}/state/down", "monitoring", "monitored")
def list_down_federation_links(request: Request, vhost: str | None = None) -> Response:
    """List the federation links that are neither running nor starting."""
    return list_response(
        request, (row for row in _links(request, vhost, "exchange", "queue") if "error" in row)
    )


@routes.add("DELETE", "federation-links/vhost/{vhost}/{id}/{node}/restart", "policymaker")
def restart_federation_link(request: Request, vhost: str, id: str, node: str) -> Response:
    """Restart a federation link and the other links of its upstream, on any node."""
    for link in _list_links(request, vhost, "exchange", "queue"):
        if link.id == id:
            request.change(api.RestartLink(vhost=vhost, component=UPSTREAM, name=link.name))
            return NO_CONTENT
    raise not_found()


def _links(request: Request, vhost: str | None, *kinds: str) -> list[Document]:
    return [link_document(row) for row in _list_links(request, vhost, *kinds)]


def _list_links(request: Request, vhost: str | None, *kinds: str) -> list[LinkRow]:
    links = request.cluster.call(api.ListLinks(vhost))
    return [row for row in links if row.kind in kinds and request.user.can_access(row.vhost)]
