"""What all of the API has in common: tokens, scopes, limits, errors, JSON.

No session and no cookie counts here, so there is nothing for a foreign page to abuse (CSRF): only the header
``Authorization: Bearer`` does, which browsers never send by themselves.
"""

from __future__ import annotations

import json
from datetime import timedelta
from typing import Any, ClassVar, Final

from django.conf import settings
from django.contrib.auth.decorators import login_not_required
from django.core.exceptions import PermissionDenied
from django.core.serializers.json import DjangoJSONEncoder
from django.http import Http404, HttpRequest, HttpResponse, JsonResponse
from django.utils import timezone
from django.utils.decorators import method_decorator
from django.utils.translation import override
from django.views import View
from django.views.decorators.csrf import csrf_exempt

from brokers.adapters.base import ClusterError, ClusterUnavailable, NotFound
from brokers.models import Cluster
from brokers.shared.authorization import AccessDenied
from brokers.views.base import authorized_cluster, page_requirements
from mqconsole.people.address import client_address, network_of
from mqconsole.people.models import ApiToken
from mqconsole.people.revalidation import revalidate
from mqconsole.people.second_factor import is_missing
from mqconsole.people.throttle import MINUTE_S, count_this_minute
from mqconsole.people.tokens import RIGHTS

LARGEST: Final = 256 * 1024
"""Bytes of a request's body."""
SCOPES: Final = (ApiToken.Scope.METRICS, ApiToken.Scope.READ, ApiToken.Scope.OPERATE, ApiToken.Scope.ADMIN)
"""Each includes those before it."""


class ApiError(Exception):
    """What a request gets instead of what it wanted."""

    def __init__(self, status: int, code: str, text: str) -> None:
        super().__init__(text)
        self.status = status
        self.code = code


def reply(data: object, status: int = 200) -> JsonResponse:
    """``data`` as JSON."""
    return JsonResponse(data, DjangoJSONEncoder, safe=False, status=status)


@method_decorator([csrf_exempt, login_not_required], name="dispatch")
class ApiView(View):
    """One address of the API. ``scopes`` says for each method what a token needs."""

    scopes: ClassVar[dict[str, ApiToken.Scope]] = {"GET": ApiToken.Scope.READ, "POST": ApiToken.Scope.OPERATE}
    obeys_limits: ClassVar[bool] = False
    """As that of pages."""
    http_method_names = ["get", "head"]  # noqa: RUF012  as Django declares it
    token: ApiToken

    @override("en")  # programs read it, whatever language they may ask for
    def dispatch(self, request: HttpRequest, *args: Any, **kwargs: Any) -> Any:
        try:
            scope = self.scopes["POST" if request.method == "POST" else "GET"]
            self.token = authenticate(request, scope)
            request.api_token = self.token  # type: ignore[attr-defined]  # for the audit
            self.need(scope)
            return super().dispatch(request, *args, **kwargs)
        except ApiError as error:
            return _error(error)
        except Http404 as error:
            return _error(ApiError(404, "not-found", str(error) or "there is nothing at this address"))
        except AccessDenied as error:
            return _error(ApiError(403, "owner", str(error)))
        except PermissionDenied:
            return _error(ApiError(403, "owner", "the token's owner may not do this, or not to these queues"))
        except NotFound as error:
            return _error(ApiError(404, "not-found", str(error)))
        except ClusterUnavailable as error:
            return _error(ApiError(503, "cluster-unavailable", str(error)))
        except ClusterError as error:
            return _error(ApiError(409, "cluster", str(error)))

    def http_method_not_allowed(self, request: HttpRequest, *args: Any, **kwargs: Any) -> HttpResponse:
        allowed = ", ".join(name.upper() for name in self.http_method_names if hasattr(self, name))
        response = _error(ApiError(405, "method", f"this address takes {allowed}"))
        response["Allow"] = allowed
        return response

    def need(self, scope: ApiToken.Scope) -> None:
        """Raises ``ApiError`` unless both the token and its owner may do so much."""
        need(self.token, scope)

    def need_proof(self) -> None:
        """Raises ``ApiError`` unless the scope is admin and the password was given for it lately."""
        self.need(ApiToken.Scope.ADMIN)
        oldest = timezone.now() - timedelta(seconds=settings.MQ_PROOF_SECONDS)
        if self.token.proven is None or self.token.proven < oldest:
            raise ApiError(
                403,
                "proof",
                f"this can't be taken back: send the owner's password to /api/v1/proof first; that counts for "
                f"{settings.MQ_PROOF_SECONDS} seconds",
            )

    def cluster(self, slug: str, permission: str = "") -> Cluster:
        """A cluster, as far as ``permission`` (or what the method needs) reaches for the token's owner.

        Raises ``PermissionDenied``, and ``Http404``: whether there is another one is none of the token's business.
        """
        permission = permission or RIGHTS[self.scopes["POST" if self.request.method == "POST" else "GET"]]
        requirements = page_requirements(permission, self.obeys_limits)
        return authorized_cluster(self.token.principal, requirements, {**self.kwargs, "cluster": slug})

    def body(self) -> dict[str, Any]:
        """The request's JSON object. Raises ``ApiError``."""
        if self.request.content_type != "application/json":
            raise ApiError(415, "type", "send JSON, with Content-Type: application/json")
        if int(self.request.META.get("CONTENT_LENGTH") or 0) > LARGEST:
            raise ApiError(413, "size", f"a request may have {LARGEST:,} bytes")
        try:
            data = json.loads(self.request.read(LARGEST + 1))
        except (ValueError, RecursionError) as error:
            raise ApiError(400, "json", f"this is no JSON: {error!s:.100}") from None
        if not isinstance(data, dict):
            raise ApiError(400, "json", "send a JSON object")
        return data

    def number(self, name: str, default: int, most: int) -> int:
        """A number of the query. Raises ``ApiError``."""
        text = self.request.GET.get(name, str(default))
        if not (text.isascii() and text.isdecimal() and len(text) < 16 and int(text) <= most):
            raise ApiError(400, "query", f"{name} is a whole number up to {most}, not {text:.40}")
        return int(text)


def need(token: ApiToken, scope: ApiToken.Scope) -> None:
    """Raises ``ApiError`` unless both ``token`` and its owner may do so much."""
    if SCOPES.index(ApiToken.Scope(token.scope)) < SCOPES.index(scope):
        raise ApiError(403, "scope", f"this needs a token of the scope {scope}; yours has {token.scope}")
    _check_owner(token, scope)


def _check_owner(token: ApiToken, scope: ApiToken.Scope) -> None:
    if not token.owner.has_perm(RIGHTS[scope]):
        raise ApiError(403, "owner", "the token's owner may not do this (any more)")


def authenticate(request: HttpRequest, scope: ApiToken.Scope = ApiToken.Scope.METRICS) -> ApiToken:
    """Return the request's token.

    Raise ``ApiError``: 429 for too many requests, and 401 for a token that is not valid. Since 401 tells a client
    to get a new token, it is 403 instead if the owner has lost the permission for ``scope`` as well.
    """
    address = client_address(request)
    scheme, _, key = request.headers.get("Authorization", "").partition(" ")
    if scheme.lower() != "bearer" or not key.startswith(ApiToken.PREFIX):
        raise ApiError(401, "token", "send a token, as in Authorization: Bearer mqc_...")
    tokens = ApiToken.objects.select_related("owner__provider_grant").defer("owner__provider_grant__tokens")
    token = tokens.filter(digest=ApiToken.hash(key.strip())).first()
    if token is None or not _is_usable(token):
        # Keys cannot be guessed, so failures never block a valid token from the same address.
        if count_this_minute(f"api-bad:{network_of(address)}") > settings.MQ_API_FAILURES:
            raise ApiError(429, "rate", "too many tokens from here that were not good; wait a minute")
        if token is not None and token.owner.is_active:
            _check_owner(token, scope)
        raise ApiError(
            401,
            "token",
            "this token is unknown, expired or revoked, or its owner must sign in to the console again",
        )
    if count_this_minute(f"api:{token.pk}") > settings.MQ_API_RATE:
        raise ApiError(429, "rate", f"a token may ask {settings.MQ_API_RATE} times a minute; wait a little")
    now = timezone.now()
    if (
        token.last_used is None
        or now - token.last_used > timedelta(minutes=1)
        or token.last_address != address
    ):
        ApiToken.objects.filter(pk=token.pk).update(last_used=now, last_address=address)
    return token


def _is_usable(token: ApiToken) -> bool:
    owner = token.owner
    if token.state != "valid" or not owner.is_active:
        return False
    # A token outlives its session, so a check that was made for that session does not count for its first use.
    is_confirmed = revalidate(owner, not_before=timezone.now() if token.last_used is None else None)
    # After the revalidation, which may have added a role that requires a second factor.
    return is_confirmed and not is_missing(owner)


def _error(error: ApiError) -> JsonResponse:
    response = reply({"error": {"code": error.code, "message": str(error)}}, error.status)
    if error.status == 401:
        response["WWW-Authenticate"] = 'Bearer realm="mqconsole"'
    if error.status == 429:
        response["Retry-After"] = str(MINUTE_S)
    return response
