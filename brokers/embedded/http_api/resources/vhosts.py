"""Virtual hosts and their limits."""

from __future__ import annotations

from collections.abc import Sequence
from http import HTTPStatus
from typing import Any

from pydantic import AliasChoices, BaseModel, Field

from brokers.embedded.engine.control import api
from brokers.embedded.engine.control.definition_rows import VHost
from brokers.embedded.engine.control.protocol import CONFLICT, ControlError
from brokers.embedded.engine.core.metadata.topology import Permission
from brokers.embedded.http_api.errors import ApiError, bad_request, missing_resource, not_found
from brokers.embedded.http_api.listing import item_response, list_response
from brokers.embedded.http_api.messages import NO_CONTENT, Request, Response, created_or_updated
from brokers.embedded.http_api.resources.users import LimitBody, Tags
from brokers.embedded.http_api.routing import Routes
from brokers.embedded.http_api.statistics import vhost_statistics

routes = Routes()


class VHostBody(BaseModel):
    description: str | None = None
    tags: Tags | None = None
    default_queue_type: str | None = Field(
        None, validation_alias=AliasChoices("default_queue_type", "defaultqueuetype")
    )
    tracing: bool | None = None
    protected_from_deletion: bool | None = None


@routes.add("GET", "vhosts")
def list_vhosts(request: Request) -> Response:
    """List the virtual hosts that the user may see."""
    rows = [row for row in request.cluster.call(api.ListVhosts()) if request.user.can_monitor(row.name)]
    return list_response(request, vhost_documents(request, rows), is_paginated=True)


@routes.add("GET", "vhosts/{vhost}", "administrator")
def get_vhost(request: Request, vhost: str) -> Response:
    """Return a virtual host."""
    [document] = vhost_documents(request, [find_vhost(request, vhost)])
    return item_response(request, document)


@routes.add("PUT", "vhosts/{vhost}", "administrator", "any")
def put_vhost(request: Request, vhost: str) -> Response:
    """Create a virtual host or replace its metadata. The user who creates it gets all permissions in it."""
    body = request.parse(VHostBody)
    result = request.change(
        api.SetVhost(
            name=vhost,
            description=body.description,
            tags=body.tags or [],
            default_queue_type=body.default_queue_type or "",
        )
    )
    if result.created:
        grant_all_permissions(request, vhost)
    if body.tracing is not None:
        request.change(api.SetTracing(vhost=vhost, on=body.tracing))
    if body.protected_from_deletion is not None:
        request.change(api.SetDeletionProtection(vhost=vhost, on=body.protected_from_deletion))
    return created_or_updated(result.created)


@routes.add("DELETE", "vhosts/{vhost}", "administrator")
def delete_vhost(request: Request, vhost: str) -> Response:
    """Delete a virtual host with all its queues and messages, unless it is protected."""
    try:
        request.change(api.DeleteVhost(name=vhost))
    except ControlError as error:
        if error.code == CONFLICT and find_vhost(request, vhost).is_protected:
            reason = f"Refusing to delete virtual host '{vhost}' because it is protected from deletion"
            raise ApiError(HTTPStatus.PRECONDITION_FAILED, "precondition_failed", reason) from None
        raise
    return NO_CONTENT


@routes.add("POST", "vhosts/{vhost}/deletion/protection", "administrator", "any", body="none")
def enable_deletion_protection(request: Request, vhost: str) -> Response:
    """Protect a virtual host from deletion."""
    if not request.has_vhost(vhost):
        reason = f"Cannot enable deletion protection of virtual host '{vhost}' because it does not exist"
        raise missing_resource(reason)
    request.change(api.SetDeletionProtection(vhost=vhost, on=True))
    return NO_CONTENT


@routes.add("DELETE", "vhosts/{vhost}/deletion/protection", "administrator")
def disable_deletion_protection(request: Request, vhost: str) -> Response:
    """Remove the deletion protection of a virtual host."""
    request.change(api.SetDeletionProtection(vhost=vhost, on=False))
    return NO_CONTENT


@routes.add("POST", "vhosts/{vhost}/start/{node}", "administrator", "any", body="none")
def start_vhost(request: Request, vhost: str, node: str) -> Response:
    """Check that a virtual host runs on a node. It cannot stop separately from the node."""
    if _node_states(request).get(request.cluster.names.public(node)) != "running":
        raise bad_request(f"Request to node {node} failed with nodedown")
    if not request.has_vhost(vhost):
        raise bad_request(f'Request to node {node} failed with {{no_such_vhost,<<"{vhost}">>}}')
    return NO_CONTENT


@routes.add("GET", "vhost-limits")
@routes.add("GET", "vhost-limits/{vhost}", vhost_access="monitored")
def list_vhost_limits(request: Request, vhost: str | None = None) -> Response:
    """List the limits of virtual hosts."""
    limits = (
        {"vhost": row.name, "value": row.limits}
        for row in request.cluster.call(api.ListVhosts())
        if row.limits and vhost in (None, row.name) and request.user.can_monitor(row.name)
    )
    return list_response(request, limits)


@routes.add("PUT", "vhost-limits/{vhost}/{name}", "administrator")
def put_vhost_limit(request: Request, vhost: str, name: str) -> Response:
    """Set the `max-connections`, `max-queues` or `max-bytes` of a virtual host."""
    request.change(api.SetVhostLimits(vhost=vhost, limits={name: request.parse(LimitBody).value}))
    return NO_CONTENT


@routes.add("DELETE", "vhost-limits/{vhost}/{name}", "administrator")
def delete_vhost_limit(request: Request, vhost: str, name: str) -> Response:
    """Remove a limit of a virtual host."""
    request.change(api.SetVhostLimits(vhost=vhost, limits={name: None}))
    return NO_CONTENT


def vhost_documents(request: Request, rows: Sequence[VHost]) -> list[dict[str, Any]]:
    """Return the API's representation of virtual hosts."""
    cluster_state = _node_states(request)
    statistics = vhost_statistics(request, [row.name for row in rows])
    return [
        {
            "name": row.name,
            **(metadata := vhost_metadata(row)),
            "protected_from_deletion": row.is_protected,
            "metadata": metadata,
            "tracing": row.tracing,
            "cluster_state": cluster_state,
            **statistics[row.name],
        }
        for row in rows
    ]


def vhost_metadata(row: VHost) -> dict[str, Any]:
    """Return the ``metadata`` field of a virtual host."""
    return {
        "description": row.description,
        "tags": row.tags,
        "default_queue_type": row.default_queue_type or "classic",
        **({"protected_from_deletion": True} if row.is_protected else {}),
    }


def find_vhost(request: Request, name: str) -> VHost:
    """Return a virtual host. Raises ``ApiError`` 404."""
    for row in request.cluster.call(api.ListVhosts()):
        if row.name == name:
            return row
    raise not_found()


def grant_all_permissions(request: Request, vhost: str) -> None:
    """Give the requesting user access to a virtual host that the user has created, as RabbitMQ does."""
    if not request.user.backend.endswith("internal"):
        return
    request.change(api.SetPermissions(Permission(".*", ".*", ".*"), request.user.name, vhost))


def _node_states(request: Request) -> dict[str, str]:
    nodes = request.cluster.call(api.GetClusterInfo()).nodes
    public = request.cluster.names.public
    return {public(name): "running" if is_reachable else "nodedown" for name, is_reachable in nodes.items()}
