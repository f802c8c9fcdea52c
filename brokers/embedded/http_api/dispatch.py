"""Authenticates, authorizes and routes a request."""

from __future__ import annotations

from base64 import b64decode
from dataclasses import dataclass, field
from http import HTTPStatus
from typing import Final

from brokers.embedded.engine.control import api
from brokers.embedded.engine.control.protocol import ACCESS_REFUSED, ControlError
from brokers.embedded.http_api.errors import ApiError, not_authorized, not_found
from brokers.embedded.http_api.gateway import Gateway
from brokers.embedded.http_api.messages import HttpRequest, Request, Response, User
from brokers.embedded.http_api.resources import ROUTES
from brokers.embedded.http_api.routing import Route, find_routes, split_path

_CHALLENGE: Final = {"www-authenticate": 'Basic realm="RabbitMQ Management"'}
_METHOD_ORDER: Final = ("HEAD", "GET", "PUT", "POST", "DELETE")
_MISSING_TAG_REASONS: Final = {
    "management": "Not management user",
    "policymaker": "User not authorised to access object",
    "monitoring": "Not monitor user",
    "administrator": "Not administrator user",
}


@dataclass(frozen=True, slots=True)
class Call:
    """The route of a request, its path variables, and its unverified credentials."""

    route: Route
    variables: dict[str, str]
    user: str
    password: str = field(repr=False)


def resolve(http: HttpRequest) -> Call | Response:
    """Route a request below ``/api/``. Return the response if it needs no node. Raises ``ApiError`` 404."""
    by_method = find_routes(ROUTES, split_path(http.path)[1:])
    if not by_method:
        raise not_found()
    if "GET" in by_method:
        by_method["HEAD"] = by_method["GET"]
    if http.method not in by_method:
        status = HTTPStatus.OK if http.method == "OPTIONS" else HTTPStatus.METHOD_NOT_ALLOWED
        allowed = [method for method in _METHOD_ORDER if method in by_method]
        return Response(status=status, headers={"allow": ", ".join([*allowed, "OPTIONS"])})
    route, variables = by_method[http.method]
    if route.tag == "anonymous":
        return route.handler(**variables)
    authorization = http.headers.get("authorization", "")
    if authorization.lower().startswith("bearer "):
        raise _login_refused()
    credentials = _parse_authorization(authorization)
    if credentials is None:
        return Response(status=HTTPStatus.UNAUTHORIZED, headers=_CHALLENGE)
    # A browser adds cached Basic credentials to a form that another site submits, such as a definitions upload.
    if route.method != "GET" and http.headers.get("sec-fetch-site") in ("cross-site", "same-site"):
        raise not_authorized("Changes requested by a page of another origin are refused")
    return Call(route, variables, *credentials)


def run(request: Request, call: Call) -> Response:
    """Check access to the virtual host, and run the handler. Blocks. Raises ``ApiError`` or ``ControlError``."""
    _authorize_vhost(request, call.route, call.variables.get("vhost"))
    return call.route.handler(request, **call.variables)


def _parse_authorization(header: str) -> tuple[str, str] | None:
    """Return the user name and password of a Basic authorization header (RFC 7617), or None."""
    scheme, _, encoded = header.partition(" ")
    if scheme.lower() != "basic":
        return None
    try:
        name, separator, password = b64decode(encoded.strip(), validate=True).decode().partition(":")
    except ValueError:
        return None
    return (name, password) if separator else None


def authenticate(http: HttpRequest, cluster: Gateway, call: Call) -> User:
    """Verify the credentials and the route's tag. Blocks. Raises ``ApiError`` 401 or ``ControlError``."""
    try:
        account = cluster.call(
            api.Authenticate(user=call.user, password=call.password, host=http.host, port=http.port)
        )
    except ControlError as error:
        if error.code == ACCESS_REFUSED:
            raise _login_refused() from None
        raise
    user = User(call.user, tuple(account["tags"]), frozenset(account["vhosts"]))
    for tag in ("management", call.route.tag):
        if not user.has_tag(tag):
            raise not_authorized(_MISSING_TAG_REASONS[tag])
    return user


def _authorize_vhost(request: Request, route: Route, vhost: str | None) -> None:
    user = request.user
    if vhost is None or route.vhost_access == "any" or vhost in user.vhosts:
        return
    request.require_vhost(vhost)
    is_allowed = user.can_monitor(vhost) if route.vhost_access == "monitored" else user.can_access(vhost)
    if not is_allowed:
        raise not_authorized("User not authorised to access virtual host")


def _login_refused() -> ApiError:
    return ApiError(HTTPStatus.UNAUTHORIZED, "not_authorized", "Not_Authorized")
