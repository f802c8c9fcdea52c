"""Users, their passwords and their limits."""

from __future__ import annotations

import secrets
from typing import Annotated

from pydantic import BaseModel, BeforeValidator, StrictInt

from brokers.embedded.engine.control import api
from brokers.embedded.engine.control.definitions import split_tags
from brokers.embedded.engine.control.protocol import NOT_FOUND, ControlError
from brokers.embedded.engine.core.metadata import passwords
from brokers.embedded.engine.core.metadata.policies import USER_LIMITS
from brokers.embedded.http_api.errors import bad_request, missing_resource
from brokers.embedded.http_api.listing import item_response, list_response
from brokers.embedded.http_api.messages import NO_CONTENT, Request, Response, created_or_updated
from brokers.embedded.http_api.routing import Routes

routes = Routes()

Tags = Annotated[list[str], BeforeValidator(split_tags)]
"""A list of tags, or a string of comma-separated tags."""


class UserBody(BaseModel):
    tags: Tags | None = None
    administrator: bool | None = None
    """The predecessor of ``tags``, which RabbitMQ still accepts."""
    password: str | None = None
    password_hash: str | None = None
    hashing_algorithm: str | None = None
    limits: dict[str, int] | None = None


class BulkDeleteBody(BaseModel):
    users: list[str]


class LimitBody(BaseModel):
    value: StrictInt


def _is_protected(request: Request, name: str) -> bool:
    return any(
        user.name == name and "protected" in user.tags for user in request.cluster.call(api.ListUsers())
    )


def _refuse_if_protected(request: Request, name: str) -> None:
    if _is_protected(request, name):
        raise bad_request(f"User {name!r} has the tag 'protected'. Change or delete it with rabbitmqctl.")


@routes.add("GET", "whoami")
def get_current_user(request: Request) -> Response:
    """Return the authenticated user."""
    user = request.user
    return item_response(
        request, {"name": user.name, "tags": user.tags, "is_internal_user": user.backend.endswith("internal")}
    )


@routes.add("GET", "auth", "anonymous")
def get_authentication_settings() -> Response:
    """Report that this API does not accept OAuth 2 tokens."""
    return Response({"oauth_enabled": False})


@routes.add("GET", "auth/hash_password/{password}", "administrator")
def hash_password(request: Request, password: str) -> Response:
    """Return a salted SHA-256 hash for use as a `password_hash`."""
    stored = passwords.hash_password(password, secrets.token_bytes(passwords.SALT_BYTES), passwords.SHA256)
    return Response({"ok": stored.partition("$")[2]})


@routes.add("GET", "users", "administrator")
def list_users(request: Request) -> Response:
    """List the users."""
    return list_response(request, request.definitions("users"), is_paginated=True)


@routes.add("GET", "users/without-permissions", "administrator")
def list_users_without_permissions(request: Request) -> Response:
    """List the users who have no permissions in any virtual host."""
    permitted = {permission.user for permission in request.cluster.call(api.ListPermissions())}
    users = (user for user in request.definitions("users") if user["name"] not in permitted)
    return list_response(request, users)


@routes.add("GET", "users/{name}", "administrator")
def get_user(request: Request, name: str) -> Response:
    """Return a user."""
    return item_response(request, request.definition("users", name=name))


@routes.add("PUT", "users/{name}", "administrator")
def put_user(request: Request, name: str) -> Response:
    """Create or replace a user. Without `password` or `password_hash`, the user has no password."""
    _refuse_if_protected(request, name)
    body = request.parse(UserBody)
    if body.tags is None and body.administrator is None:
        raise bad_request("tags_not_present")
    if body.password and body.password_hash:
        raise bad_request("both_password_and_password_hash_are_provided")
    try:
        password_hash = passwords.stored_hash(body.password_hash or "", body.hashing_algorithm)
    except ValueError as error:
        raise bad_request(str(error)) from None
    legacy_tags = ["administrator"] if body.administrator else []
    result = request.change(
        api.SetUser(
            name=name,
            tags=legacy_tags if body.tags is None else body.tags,
            password=body.password or None,
            password_hash=password_hash,
            limits=body.limits,
        )
    )
    return created_or_updated(result.created)


@routes.add("DELETE", "users/{name}", "administrator")
def delete_user(request: Request, name: str) -> Response:
    """Delete a user and close the user's connections."""
    _refuse_if_protected(request, name)
    request.change(api.DeleteUser(name=name))
    return NO_CONTENT


@routes.add("POST", "users/bulk-delete", "administrator")
def delete_users(request: Request) -> Response:
    """Delete the users named in `users`. Unknown and protected users are ignored."""
    # The requesting user comes last, because its deletion ends the authority of this request.
    for name in sorted(
        set(request.parse(BulkDeleteBody).users), key=lambda name: (name == request.user.name, name)
    ):
        try:
            if not _is_protected(request, name):
                request.change(api.DeleteUser(name=name))
        except ControlError as error:
            if error.code != NOT_FOUND:
                raise
    return NO_CONTENT


@routes.add("GET", "user-limits")
@routes.add("GET", "user-limits/{user}")
def list_user_limits(request: Request, user: str | None = None) -> Response:
    """List the limits of users. Only administrators and monitoring users see those of other users."""
    if user not in (None, request.user.name) and not request.user.has_tag("monitoring"):
        return list_response(request, ())  # A 404 would reveal that the user does not exist.
    users = request.definitions("users") if user is None else [request.definition("users", name=user)]
    limits = (
        {"user": row["name"], "value": row["limits"]}
        for row in users
        if row["limits"] and (row["name"] == request.user.name or request.user.has_tag("monitoring"))
    )
    return list_response(request, limits, ("user",))


@routes.add("PUT", "user-limits/{user}/{name}", "administrator")
def put_user_limit(request: Request, user: str, name: str) -> Response:
    """Set a user's `max-connections` or `max-channels`."""
    value = request.parse(LimitBody).value
    if not request.definitions("users", name=user):
        raise bad_request(f"no_such_user: {user}")
    request.change(api.SetUserLimits(user=user, limits={name: value}))
    return NO_CONTENT


@routes.add("DELETE", "user-limits/{user}/{name}", "administrator")
def delete_user_limit(request: Request, user: str, name: str) -> Response:
    """Remove a limit of a user."""
    if not request.definitions("users", name=user):
        raise missing_resource("user_not_found")
    if name in USER_LIMITS:
        request.change(api.SetUserLimits(user=user, limits={name: -1}))
    return NO_CONTENT
