"""The permissions and topic permissions of users in virtual hosts."""

from __future__ import annotations

from dataclasses import asdict
from typing import Any, Final

from pydantic import BaseModel

from brokers.embedded.engine.control import api
from brokers.embedded.engine.control.protocol import NOT_FOUND, ControlError
from brokers.embedded.engine.core.metadata.topology import Permission, TopicPermission
from brokers.embedded.http_api.errors import bad_request, not_found
from brokers.embedded.http_api.listing import item_response, list_response
from brokers.embedded.http_api.messages import NO_CONTENT, Request, Response, created_or_updated
from brokers.embedded.http_api.routing import Routes

routes = Routes()

_SORT_KEYS: Final = ("vhost", "user", "exchange")


class PermissionsBody(BaseModel):
    configure: str
    write: str
    read: str


class TopicPermissionsBody(BaseModel):
    exchange: str
    write: str
    read: str


@routes.add("GET", "permissions", "administrator")
@routes.add("GET", "users/{user}/permissions", "administrator")
@routes.add("GET", "vhosts/{vhost}/permissions", "administrator")
def list_permissions(request: Request, vhost: str | None = None, user: str | None = None) -> Response:
    """List permissions."""
    return _list(request, api.ListPermissions(user, vhost))


@routes.add("GET", "permissions/{vhost}/{user}", "administrator")
def get_permissions(request: Request, vhost: str, user: str) -> Response:
    """Return a user's permissions in a virtual host."""
    return item_response(request, request.definition("permissions", vhost=vhost, user=user))


@routes.add("PUT", "permissions/{vhost}/{user}", "administrator", "any")
def put_permissions(request: Request, vhost: str, user: str) -> Response:
    """Set a user's `configure`, `write` and `read` patterns in a virtual host."""
    body = request.parse(PermissionsBody)
    return _put(request, api.SetPermissions(Permission(body.configure, body.write, body.read), user, vhost))


@routes.add("DELETE", "permissions/{vhost}/{user}", "administrator")
def delete_permissions(request: Request, vhost: str, user: str) -> Response:
    """Revoke a user's access to a virtual host."""
    return _delete(request, api.DeletePermissions(user, vhost))


@routes.add("GET", "topic-permissions", "administrator")
@routes.add("GET", "users/{user}/topic-permissions", "administrator")
@routes.add("GET", "vhosts/{vhost}/topic-permissions", "administrator")
def list_topic_permissions(request: Request, vhost: str | None = None, user: str | None = None) -> Response:
    """List topic permissions."""
    return _list(request, api.ListTopicPermissions(user, vhost))


@routes.add("GET", "topic-permissions/{vhost}/{user}", "administrator")
@routes.add("GET", "topic-permissions/{vhost}/{user}/{exchange}", "administrator")
def get_topic_permissions(request: Request, vhost: str, user: str, exchange: str | None = None) -> Response:
    """List a user's topic permissions in a virtual host. As in RabbitMQ, the exchange is ignored."""
    permissions = request.definitions("topic_permissions", vhost=vhost, user=user)
    if not permissions:
        raise not_found()
    return list_response(request, permissions, _SORT_KEYS)


@routes.add("PUT", "topic-permissions/{vhost}/{user}", "administrator", "any")
def put_topic_permissions(request: Request, vhost: str, user: str) -> Response:
    """Set a user's `write` and `read` routing key patterns for an `exchange`."""
    body = request.parse(TopicPermissionsBody)
    return _put(
        request, api.SetTopicPermissions(TopicPermission(body.write, body.read), user, vhost, body.exchange)
    )


@routes.add("DELETE", "topic-permissions/{vhost}/{user}", "administrator")
@routes.add("DELETE", "topic-permissions/{vhost}/{user}/{exchange}", "administrator")
def delete_topic_permissions(
    request: Request, vhost: str, user: str, exchange: str | None = None
) -> Response:
    """Remove a user's topic permissions for one exchange or for all."""
    return _delete(request, api.DeleteTopicPermissions(user, vhost, exchange))


def _list(request: Request, command: api.PermissionsQuery[Any]) -> Response:
    if command.user is not None:
        request.definition("users", name=command.user)
    return list_response(request, map(asdict, request.cluster.call(command)), _SORT_KEYS)


def _put(request: Request, command: api.Command[api.Created]) -> Response:
    try:
        result = request.change(command)
    except ControlError as error:
        if error.code == NOT_FOUND:
            raise bad_request("vhost_or_user_not_found") from None
        raise
    return created_or_updated(result.created)


def _delete(request: Request, command: api.Command[api.Existed]) -> Response:
    if not request.change(command).existed:
        raise not_found()
    return NO_CONTENT
