"""Runtime parameters, global parameters and the cluster name."""

from __future__ import annotations

from typing import Any, Final

from pydantic import BaseModel

from brokers.embedded.engine.control import api
from brokers.embedded.engine.control.definitions import GLOBAL_PARAMETERS, OPERATOR_POLICY, VHOST_LIMITS
from brokers.embedded.engine.core.metadata import policies
from brokers.embedded.engine.core.metadata.global_parameters import CLUSTER_ID, CLUSTER_NAME
from brokers.embedded.http_api.errors import bad_request, not_authorized, not_found
from brokers.embedded.http_api.listing import Document, item_response, list_response
from brokers.embedded.http_api.messages import NO_CONTENT, Request, Response, created_or_updated
from brokers.embedded.http_api.resources.policies import put_validated, validation_failed
from brokers.embedded.http_api.routing import Routes

routes = Routes()

_LIMIT_COMPONENTS: Final = (OPERATOR_POLICY, VHOST_LIMITS)


class ParameterBody(BaseModel):
    value: Any


class ClusterNameBody(BaseModel):
    name: str


@routes.add("GET", "parameters", "policymaker")
@routes.add("GET", "parameters/{component}", "policymaker")
@routes.add("GET", "parameters/{component}/{vhost}", "policymaker")
def list_parameters(request: Request, component: str | None = None, vhost: str | None = None) -> Response:
    """List runtime parameters, with masked passwords."""
    parameters = request.definitions("parameters", component=component, vhost=vhost)
    return list_response(request, (row for row in parameters if request.user.can_access(row["vhost"])))


@routes.add("GET", "parameters/{component}/{vhost}/{name}", "policymaker")
def get_parameter(request: Request, component: str, vhost: str, name: str) -> Response:
    """Return a runtime parameter."""
    return item_response(
        request, request.definition("parameters", component=component, vhost=vhost, name=name)
    )


@routes.add("PUT", "parameters/{component}/{vhost}/{name}", "policymaker")
def put_parameter(request: Request, component: str, vhost: str, name: str) -> Response:
    """Set a shovel, federation upstream or upstream set. Only administrators can set the other components."""
    if component not in _LIMIT_COMPONENTS:
        value = request.parse(ParameterBody).value
        return put_validated(
            request, api.SetParameter(vhost=vhost, component=component, name=name, value=value)
        )
    _require_administrator(request)
    if component == VHOST_LIMITS and name != "limits":
        raise validation_failed(
            f"the parameter of component {VHOST_LIMITS} must be named 'limits', not {name!r}"
        )
    key = {"component": component, "vhost": vhost, "name": name}
    parameter = {**key, "value": request.parse(ParameterBody).value}
    is_new = not request.definitions("parameters", **key)
    result = request.change(api.ImportDefinitions(definitions={"parameters": [parameter]}, overwrite=True))
    if result.rejected:
        [(_section, _index, reason)] = result.rejected
        raise validation_failed(reason)
    return created_or_updated(is_new)


@routes.add("DELETE", "parameters/{component}/{vhost}/{name}", "policymaker")
def delete_parameter(request: Request, component: str, vhost: str, name: str) -> Response:
    """Delete a runtime parameter. Only administrators can delete `vhost-limits` and `operator_policy`."""
    if component not in _LIMIT_COMPONENTS:
        request.change(api.DeleteParameter(vhost=vhost, component=component, name=name))
        return NO_CONTENT
    request.definition("parameters", component=component, vhost=vhost, name=name)
    _require_administrator(request)
    if component == VHOST_LIMITS:
        request.change(api.SetVhostLimits(vhost=vhost, limits=dict.fromkeys(policies.VHOST_LIMITS)))
    else:
        request.change(api.DeleteOperatorPolicy(vhost=vhost, name=name))
    return NO_CONTENT


@routes.add("GET", "global-parameters", "policymaker")
def list_global_parameters(request: Request) -> Response:
    """List the global parameters."""
    return list_response(request, global_parameters(request))


@routes.add("GET", "global-parameters/{name}", "policymaker")
def get_global_parameter(request: Request, name: str) -> Response:
    """Return a global parameter."""
    for parameter in global_parameters(request):
        if parameter["name"] == name:
            return item_response(request, parameter)
    raise not_found()


@routes.add("PUT", "global-parameters/{name}", "policymaker")
def put_global_parameter(request: Request, name: str) -> Response:
    """Set a global parameter to the JSON `value`."""
    result = request.change(api.SetGlobalParameter(name=name, value=request.parse(ParameterBody).value))
    return created_or_updated(result.created)


@routes.add("DELETE", "global-parameters/{name}", "policymaker")
def delete_global_parameter(request: Request, name: str) -> Response:
    """Delete a global parameter."""
    if name == CLUSTER_ID:
        raise bad_request(f"the global parameter {CLUSTER_ID!r} is read-only")
    request.change(api.DeleteGlobalParameter(name=name))
    return NO_CONTENT


@routes.add("GET", "cluster-name")
def get_cluster_name(request: Request) -> Response:
    """Return the name of the cluster."""
    return item_response(request, {"name": request.cluster.call(api.GetClusterInfo()).name})


@routes.add("PUT", "cluster-name", "administrator")
def put_cluster_name(request: Request) -> Response:
    """Set the `name` of the cluster."""
    request.change(api.SetGlobalParameter(name=CLUSTER_NAME, value=request.parse(ClusterNameBody).name))
    return NO_CONTENT


def global_parameters(request: Request) -> list[Document]:
    """Return the stored global parameters, and the cluster's ID."""
    cluster_id = {"name": CLUSTER_ID, "value": request.cluster.call(api.GetClusterInfo()).id}
    return [*request.definitions(GLOBAL_PARAMETERS), cluster_id]


def _require_administrator(request: Request) -> None:
    # Both components restrict policymakers, who could otherwise lift their own limits through this path.
    if not request.user.has_tag("administrator"):
        raise not_authorized("Not administrator user")
