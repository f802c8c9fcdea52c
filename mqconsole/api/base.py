"""Authentication, authorization, rate limits and base schemas of the REST API.

The API ignores sessions and cookies, so it needs no CSRF protection: it accepts only the ``Authorization: Bearer``
header, which browsers never send automatically.
"""

from __future__ import annotations

from dataclasses import dataclass
from datetime import timedelta
from typing import Annotated, Final, Self

from django.conf import settings
from django.db.models import Model
from django.http import HttpRequest
from django.utils import timezone
from ninja.security.http import HttpAuthBase
from pydantic import BaseModel, ConfigDict, Field, field_validator

from brokers.framework.ui.base import authorized_cluster, page_requirements
from brokers.models import Cluster
from brokers.text.naming import map_strings
from mqconsole.accounts.client_ip import client_address, network_of
from mqconsole.accounts.mfa import needs_second_factor_setup
from mqconsole.accounts.models import ApiToken
from mqconsole.accounts.revalidation import revalidate
from mqconsole.accounts.throttle import is_rate_exceeded
from mqconsole.accounts.views.tokens import SCOPE_PERMISSIONS

DEFAULT_PAGE_SIZE: Final = 100
MAX_PAGE_SIZE: Final = 1000
MAX_ID: Final = 1 << 52
"""The largest ID in a query. Every JSON client can represent it exactly."""
SCOPES: Final = (ApiToken.Scope.METRICS, ApiToken.Scope.READ, ApiToken.Scope.OPERATE, ApiToken.Scope.ADMIN)
"""Token scopes in ascending order. Each scope includes the preceding ones."""
BEARER_CHALLENGE: Final = 'Bearer realm="mqconsole"'

PageSize = Annotated[int, Field(ge=0, le=MAX_PAGE_SIZE, description="Max number of results.")]
BeforeId = Annotated[
    int | None,
    Field(ge=0, le=MAX_ID, description="Only results with a smaller ID. Use it to fetch the next page."),
]


class ApiError(Exception):
    """An error response with an HTTP status and a stable, machine-readable code."""

    def __init__(self, status: int, code: str, message: str) -> None:
        super().__init__(message)
        self.status = status
        self.code = code


class RequestSchema(BaseModel):
    """A JSON request body. Values are not coerced, and unknown fields are rejected."""

    model_config = ConfigDict(strict=True, extra="forbid")


class ResponseSchema(BaseModel):
    """A JSON response body."""

    model_config = ConfigDict(from_attributes=True)

    @field_validator("*", mode="before")
    @classmethod
    def _convert_str_subclasses(cls, value: object) -> object:
        """Convert ``str`` subclasses to plain ``str``: Pydantic rejects surrogate escapes in a subclass."""
        return map_strings(value, str.__str__)

    @classmethod
    def from_row(cls, row: Model, **values: object) -> Self:
        """Build the response from ``values``, and take all other fields from the attributes of ``row``."""
        return cls(**{name: getattr(row, name) for name in cls.model_fields if name not in values}, **values)


@dataclass(frozen=True, slots=True)
class Caller:
    """The authenticated client of an API request: its token, and the URL's cluster with the token's permissions."""

    token: ApiToken
    authorized_cluster: Cluster | None

    @property
    def cluster(self) -> Cluster:
        if self.authorized_cluster is None:
            raise LookupError("The URL of this endpoint has no cluster parameter.")
        return self.authorized_cluster


class ApiRequest(HttpRequest):
    """A request that has passed ``BearerToken``. It exists only for type annotations."""

    auth: Caller


class BearerToken(HttpAuthBase):
    """Authenticate a token, and authorize its access to the cluster in the URL.

    django-ninja calls this before it validates the query and the body, so an unauthorized client always gets 401,
    403 or 404, whatever it sends.

    Args:
        scope: The scope that the token needs.
        permission: The permission that the owner needs on the cluster. By default, that of ``scope``.
        per_queue: Also admit users whose role covers only some queues. The endpoint must filter its results.
    """

    openapi_scheme = "bearer"

    def __init__(self, scope: ApiToken.Scope, *, permission: str = "", per_queue: bool = False) -> None:
        super().__init__()
        self.scope = scope
        self._requirements = page_requirements(permission or SCOPE_PERMISSIONS[scope], per_queue)

    def __call__(self, request: HttpRequest) -> Caller:
        token = authenticate(request, self.scope)
        request.api_token = token  # type: ignore[attr-defined]  # The audit log reads it.
        require_scope(token, self.scope)
        url_params = request.resolver_match.kwargs if request.resolver_match else {}
        if "cluster" not in url_params:
            return Caller(token, None)
        return Caller(token, authorized_cluster(token.principal, self._requirements, url_params))


def require_scope(token: ApiToken, scope: ApiToken.Scope) -> None:
    """Raise ``ApiError`` unless ``token`` has ``scope`` and its owner still has the matching permission."""
    if SCOPES.index(ApiToken.Scope(token.scope)) < SCOPES.index(scope):
        raise ApiError(
            403,
            "insufficient-scope",
            f"This request needs a token with the scope '{scope}', but the token's scope is '{token.scope}'.",
        )
    _require_owner_permission(token, scope)


def require_reauthentication(token: ApiToken) -> None:
    """Raise ``ApiError`` unless ``token`` has the admin scope and was re-authenticated recently."""
    require_scope(token, ApiToken.Scope.ADMIN)
    cutoff = timezone.now() - timedelta(seconds=settings.MQ_PROOF_SECONDS)
    if token.reauthenticated is None or token.reauthenticated < cutoff:
        raise ApiError(
            403,
            "reauthentication-required",
            "This operation is irreversible. Send the token owner's password to /api/v1/reauthenticate, then "
            f"repeat the request within {settings.MQ_PROOF_SECONDS} seconds.",
        )


def _require_owner_permission(token: ApiToken, scope: ApiToken.Scope) -> None:
    if not token.owner.has_perm(SCOPE_PERMISSIONS[scope]):
        raise ApiError(403, "permission-denied", "The token's owner lacks the permission for this request.")


def authenticate(request: HttpRequest, scope: ApiToken.Scope = ApiToken.Scope.METRICS) -> ApiToken:
    """Return the request's token.

    Raise ``ApiError``: 429 for too many requests, and 401 for a token that is not valid. Since 401 tells a client
    to get a new token, it is 403 instead if the owner has lost the permission for ``scope`` as well.
    """
    address = client_address(request)
    scheme, _, key = request.headers.get("Authorization", "").partition(" ")
    if scheme.lower() != "bearer" or not key.startswith(ApiToken.PREFIX):
        raise ApiError(
            401, "invalid-token", "Send an API token in the header 'Authorization: Bearer mqc_...'."
        )
    tokens = ApiToken.objects.select_related("owner__provider_grant").defer("owner__provider_grant__tokens")
    token = tokens.filter(digest=ApiToken.hash_key(key.strip())).first()
    if token is None or not _is_usable(token):
        # Keys cannot be guessed, so failures never block a valid token from the same address.
        if is_rate_exceeded(f"api-bad:{network_of(address)}", settings.API_FAILURES_PER_MINUTE):
            raise ApiError(
                429, "rate-limited", "Too many invalid tokens from this address. Retry in a minute."
            )
        if token is not None and token.owner.is_active:
            _require_owner_permission(token, scope)
        raise ApiError(
            401,
            "invalid-token",
            "This token is unknown, expired or revoked, or its owner must sign in to the console again.",
        )
    if is_rate_exceeded(f"api:{token.pk}", settings.MQ_API_RATE):
        raise ApiError(
            429,
            "rate-limited",
            f"A token is limited to {settings.MQ_API_RATE} requests per minute. Retry in a minute.",
        )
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
    # Check this after the revalidation, which may have added a role that requires a second factor.
    return is_confirmed and not needs_second_factor_setup(owner)
