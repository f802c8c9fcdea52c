"""The endpoint that re-authenticates a token before an irreversible operation."""

from __future__ import annotations

from typing import Final

from django.contrib.auth import authenticate
from django.utils import timezone
from ninja import Router
from pydantic import Field, SecretStr, field_validator

from mqconsole.accounts.models import ApiToken
from mqconsole.accounts.reauthentication import MAX_PASSWORD_LENGTH
from mqconsole.api.base import ApiError, ApiRequest, BearerToken, RequestSchema, ResponseSchema

router: Final = Router(tags=["Authentication"])


class ReauthenticationRequest(RequestSchema):
    password: SecretStr = Field(
        strict=False, min_length=1, max_length=MAX_PASSWORD_LENGTH, description="The token owner's password."
    )

    @field_validator("password")
    @classmethod
    def _require_unicode(cls, password: SecretStr) -> SecretStr:
        # Unlike a str with a length limit, a SecretStr accepts lone surrogates, which cannot be hashed.
        if any("\ud800" <= character <= "\udfff" for character in password.get_secret_value()):
            raise ValueError("The password is not valid Unicode. Send it as UTF-8.")
        return password


class ReauthenticationResult(ResponseSchema):
    reauthenticated: bool


@router.post("/reauthenticate", auth=BearerToken(ApiToken.Scope.ADMIN), response=ReauthenticationResult)
def reauthenticate(request: ApiRequest, body: ReauthenticationRequest) -> ReauthenticationResult:
    """Allow this token to start irreversible operations for the next `MQ_PROOF_SECONDS` (default: 300).

    Requires the `admin` scope. Failed attempts count toward the owner's sign-in limit.
    """
    token = request.auth.token
    user = authenticate(
        request, username=token.owner.get_username(), password=body.password.get_secret_value()
    )
    if user is None or user.pk != token.owner.pk:
        raise ApiError(
            403, "invalid-password", "The password is incorrect, or there were too many failed attempts."
        )
    ApiToken.objects.filter(pk=token.pk).update(reauthenticated=timezone.now())
    return ReauthenticationResult(reauthenticated=True)
