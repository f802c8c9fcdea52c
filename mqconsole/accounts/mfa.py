"""Two-factor authentication: who must use it, how its secrets are stored, and the enforcing middleware."""

from __future__ import annotations

import time
from collections.abc import Awaitable, Callable
from typing import Any, Final

from allauth.account.adapter import DefaultAccountAdapter
from allauth.account.internal.flows.login import get_authentication_records
from allauth.core import context
from allauth.core.exceptions import ImmediateHttpResponse
from allauth.mfa.adapter import DefaultMFAAdapter
from allauth.mfa.base.forms import AuthenticateForm, BaseAuthenticateForm, ReauthenticateForm
from allauth.mfa.models import Authenticator
from channels.db import database_sync_to_async
from django.conf import settings
from django.core.exceptions import ValidationError
from django.http import HttpRequest, HttpResponse
from django.http.response import HttpResponseBase
from django.shortcuts import redirect
from django.urls import reverse
from django.utils.http import urlencode
from django.utils.translation import gettext as _

from brokers.framework.db.encrypted_fields import decrypt, encrypt, is_encrypted
from mqconsole.accounts import reauthentication, throttle
from mqconsole.accounts.client_ip import client_address
from mqconsole.accounts.models import User
from mqconsole.accounts.single_sign_on import UNKNOWN_AUTH_TIME, auth_time_of

ENCRYPTION_LABEL: Final = "second factor"
EXEMPT_URL_NAME_PREFIXES: Final = (
    "mfa_",
    "logout",
    "account_reauthenticate",
    "healthz",
    "readyz",
    "login",
    "account_login",
    "openid_connect_",
)
"""The URLs that stay open to a user who still has to set up a second factor."""
ADD_FACTOR_URL_NAMES: Final = ("mfa_activate_totp", "mfa_add_webauthn")
FACTOR_TYPES: Final = (Authenticator.Type.TOTP, Authenticator.Type.WEBAUTHN)
"""The authenticator types that count as a second factor. Recovery codes are only a fallback."""
FORBIDDEN_CLOSE_CODE: Final = 4403
PENDING_AUTH_HASH: Final = "pending_auth_hash"
"""The session key for the user's session hash at the time when the first factor was accepted."""


class ConsoleAccountAdapter(DefaultAccountAdapter):
    """The allauth account adapter: no self-service sign-up, and no flash messages or email."""

    def is_open_for_signup(self, request: HttpRequest) -> bool:
        return False

    def add_message(self, *args: Any, **kwargs: Any) -> None:
        """Suppress allauth's messages, because the console's pages report the outcome themselves."""

    def get_client_ip(self, request: HttpRequest) -> str:
        return client_address(request)

    def is_reauthentication_required(self, *, app: str, **kwargs: Any) -> bool:
        """Rely on the identity provider if the user has no password or second factor. allauth would deny access."""
        user = context.request.user
        if isinstance(user, User) and not self.get_reauthentication_methods(user):
            return _must_sign_in_again(context.request, user)
        return bool(super().is_reauthentication_required(app=app, **kwargs))

    def pre_login(self, request: HttpRequest, user: User, **kwargs: Any) -> Any:
        request.session[PENDING_AUTH_HASH] = user.get_session_auth_hash()
        return super().pre_login(request, user, **kwargs)

    def login(self, request: HttpRequest, user: User) -> None:
        """Complete a sign-in, unless the user's credentials were revoked while it waited for the second factor."""
        if request.session.pop(PENDING_AUTH_HASH, None) != user.get_session_auth_hash():
            raise ImmediateHttpResponse(redirect("login"))
        super().login(request, user)

    def post_login(self, request: HttpRequest, user: User, **kwargs: Any) -> Any:
        """Date a single sign-on session from the authentication at the provider, which can be much older."""
        # While a sign-in waits for the second factor, allauth stores these arguments in the session.
        if sociallogin := (kwargs["signal_kwargs"] or {}).get("sociallogin"):
            reauthentication.mark_authenticated(request, auth_time_of(sociallogin))
        return super().post_login(request, user, **kwargs)


class ThrottledCodeForm(BaseAuthenticateForm):
    """Check a one-time code or a recovery code within the limits of ``throttle``."""

    def clean_code(self) -> str:
        code = throttle.attempt(context.request, self.user.get_username(), self._check_code)
        if code is None:
            raise ValidationError(_("The code is incorrect, or there were too many attempts."))
        return code

    def _check_code(self) -> str | None:
        try:
            return str(super().clean_code())
        except ValidationError:
            return None


class ThrottledAuthenticateForm(ThrottledCodeForm, AuthenticateForm):
    """The second step of a sign-in."""


class ThrottledReauthenticateForm(ThrottledCodeForm, ReauthenticateForm):
    """Re-authentication before the second factor is changed."""


class ConsoleMFAAdapter(DefaultMFAAdapter):
    """The allauth MFA adapter. It encrypts TOTP secrets in the database."""

    def encrypt(self, text: str) -> str:
        return encrypt(text, ENCRYPTION_LABEL)

    def decrypt(self, encrypted_text: str) -> str:
        return decrypt(encrypted_text, ENCRYPTION_LABEL) if is_encrypted(encrypted_text) else encrypted_text

    def get_totp_issuer(self) -> str:
        return "mqconsole"

    def _get_site_name(self) -> str:
        return "mqconsole"

    def get_totp_label(self, user: Any) -> str:
        return str(user.get_username())


def needs_second_factor_setup(user: Any) -> bool:
    """Return whether ``user`` has a role in ``MQ_SECOND_FACTOR_ROLES`` but no second factor."""
    required_roles = set(settings.MQ_SECOND_FACTOR_ROLES)
    if not required_roles or not isinstance(user, User):
        return False
    if (
        not (user.is_superuser and "admin" in required_roles)
        and not user.groups.filter(name__in=required_roles).exists()
    ):
        return False
    return not _has_second_factor(user)


def _has_second_factor(user: User) -> bool:
    return bool(Authenticator.objects.filter(user=user, type__in=FACTOR_TYPES).exists())


def _must_sign_in_again(request: HttpRequest, user: User) -> bool:
    """Return whether ``user`` must re-authenticate at the identity provider before adding a second factor."""
    # allauth asks for the password or an existing factor, but cannot re-authenticate a user who has neither.
    if user.has_usable_password() or _has_second_factor(user):
        return False
    auth_time = request.session.get(reauthentication.AUTHENTICATED_AT_KEY)
    if auth_time == UNKNOWN_AUTH_TIME and needs_second_factor_setup(user):
        # Without ``auth_time``, this user could never use the console, so a recent sign-in has to be enough.
        cutoff = time.time() - settings.MQ_PROOF_SECONDS
        return not any(record["at"] > cutoff for record in get_authentication_records(request, user))
    return not reauthentication.is_recently_authenticated(request)


class SecondFactorMiddleware:
    """Redirect users who must set up a second factor to the setup page, which needs a recent authentication."""

    def __init__(self, get_response: Callable[[HttpRequest], HttpResponseBase]) -> None:
        self.get_response = get_response

    def __call__(self, request: HttpRequest) -> HttpResponseBase:
        return self.get_response(request)

    def process_view(self, request: HttpRequest, view: object, args: object, kwargs: object) -> Any:
        match = request.resolver_match
        name = (match.url_name or "") if match and not match.namespaces else ""
        if (
            name in ADD_FACTOR_URL_NAMES
            and isinstance(request.user, User)
            and _must_sign_in_again(request, request.user)
        ):
            return redirect(f"{reverse('account_reauthenticate')}?{urlencode({'next': reverse(name)})}")
        if not settings.MQ_SECOND_FACTOR_ROLES or not request.user.is_authenticated:
            return None
        if name.startswith(EXEMPT_URL_NAME_PREFIXES) or not needs_second_factor_setup(request.user):
            return None
        if getattr(request, "htmx", False):
            return HttpResponse(headers={"HX-Redirect": reverse("mfa_activate_totp")})
        return redirect("mfa_activate_totp")


class SecondFactorWebSocketMiddleware:
    """Close the WebSockets of users who must set up a second factor, before any data is sent."""

    def __init__(self, application: Callable[[dict[str, Any], Any, Any], Awaitable[Any]]) -> None:
        self.application = application

    async def __call__(self, scope: dict[str, Any], receive: Any, send: Any) -> Any:
        if settings.MQ_SECOND_FACTOR_ROLES and await database_sync_to_async(needs_second_factor_setup)(
            _unwrap_user(scope["user"])
        ):
            await receive()
            # Accept first: a browser cannot tell a rejected handshake from an unreachable server.
            await send({"type": "websocket.accept"})
            await send({"type": "websocket.close", "code": FORBIDDEN_CLOSE_CODE})
            return None
        return await self.application(scope, receive, send)


def _unwrap_user(user: Any) -> Any:
    """Return the user behind the lazy object that ``channels`` puts in the scope."""
    return getattr(user, "_wrapped", user)
