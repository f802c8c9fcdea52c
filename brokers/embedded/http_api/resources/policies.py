"""Policies and operator policies."""

from __future__ import annotations

from typing import Any, Final

from pydantic import BaseModel, Field

from brokers.embedded.engine.control import api
from brokers.embedded.engine.control.definitions import OPERATOR_POLICY
from brokers.embedded.engine.control.protocol import BAD_PARAMS, ControlError
from brokers.embedded.engine.core.metadata.policies import Policy
from brokers.embedded.http_api.errors import ApiError, bad_request, not_found
from brokers.embedded.http_api.listing import item_response, list_response
from brokers.embedded.http_api.messages import NO_CONTENT, Request, Response, created_or_updated
from brokers.embedded.http_api.routing import Routes

routes = Routes()

_SORT_KEYS: Final = ("priority", "vhost", "name")


class PolicyBody(BaseModel):
    pattern: str
    definition: dict[str, Any]
    priority: int | None = None
    apply_to: str | None = Field(None, alias="apply-to")


@routes.add("GET", "policies")
@routes.add("GET", "policies/{vhost}")
def list_policies(request: Request, vhost: str | None = None) -> Response:
    """List policies."""
    return _list_visible(request, request.definitions("policies", vhost=vhost))


@routes.add("GET", "policies/{vhost}/{name}", "policymaker")
def get_policy(request: Request, vhost: str, name: str) -> Response:
    """Return a policy."""
    return item_response(request, request.definition("policies", vhost=vhost, name=name))


@routes.add("PUT", "policies/{vhost}/{name}", "policymaker")
def put_policy(request: Request, vhost: str, name: str) -> Response:
    """Create or replace a policy."""
    return _set_policy(request, api.SetPolicy, vhost, name)


@routes.add("DELETE", "policies/{vhost}/{name}", "policymaker")
def delete_policy(request: Request, vhost: str, name: str) -> Response:
    """Delete a policy."""
    request.change(api.DeletePolicy(vhost=vhost, name=name))
    return NO_CONTENT


@routes.add("GET", "operator-policies")
@routes.add("GET", "operator-policies/{vhost}")
def list_operator_policies(request: Request, vhost: str | None = None) -> Response:
    """List operator policies."""
    return _list_visible(request, _operator_policies(request, vhost))


@routes.add("GET", "operator-policies/{vhost}/{name}", "administrator")
def get_operator_policy(request: Request, vhost: str, name: str) -> Response:
    """Return an operator policy."""
    policies = _operator_policies(request, vhost, name)
    if not policies:
        raise not_found()
    return item_response(request, policies[0])


@routes.add("PUT", "operator-policies/{vhost}/{name}", "administrator")
def put_operator_policy(request: Request, vhost: str, name: str) -> Response:
    """Create or replace an operator policy."""
    return _set_policy(request, api.SetOperatorPolicy, vhost, name)


@routes.add("DELETE", "operator-policies/{vhost}/{name}", "administrator")
def delete_operator_policy(request: Request, vhost: str, name: str) -> Response:
    """Delete an operator policy."""
    request.change(api.DeleteOperatorPolicy(vhost=vhost, name=name))
    return NO_CONTENT


def validation_failed(reason: str) -> ApiError:
    """Return RabbitMQ's error for an invalid policy or runtime parameter."""
    return bad_request(f"Validation failed\n\n{reason}\n")


def _list_visible(request: Request, policies: list[dict[str, Any]]) -> Response:
    return list_response(
        request, (row for row in policies if request.user.can_access(row["vhost"])), _SORT_KEYS
    )


def _operator_policies(request: Request, vhost: str | None, name: str | None = None) -> list[dict[str, Any]]:
    parameters = request.definitions("parameters", component=OPERATOR_POLICY, vhost=vhost, name=name)
    return [{"vhost": row["vhost"], "name": row["name"], **row["value"]} for row in parameters]


def _set_policy(request: Request, command: type[api.SetPolicy], vhost: str, name: str) -> Response:
    body = request.parse(PolicyBody)
    policy = Policy(name, body.pattern, body.apply_to or "all", body.priority or 0, body.definition)
    return put_validated(request, command(policy, vhost))


def put_validated(request: Request, command: api.Command[api.Created]) -> Response:
    """Set a policy or runtime parameter. Raise ``validation_failed`` if it is invalid."""
    try:
        result = request.change(command)
    except ControlError as error:
        if error.code == BAD_PARAMS:
            raise validation_failed(error.text) from None
        raise
    return created_or_updated(result.created)
