"""Limits on guessing passwords and second-factor codes (docs/guides/sign-in.md).

Every check of a secret that can be guessed goes through ``attempt``. An attempt is stored as a failure before the
secret is checked, so parallel guesses cannot exceed a limit. A success removes its own row and no other.
"""

from __future__ import annotations

import time
from collections import Counter
from collections.abc import Callable
from datetime import timedelta
from typing import Final, cast

from django.conf import settings
from django.core.cache import cache, caches
from django.dispatch import Signal
from django.http import HttpRequest
from django.http.response import HttpResponseBase
from django.utils import timezone
from django.utils.crypto import salted_hmac

from mqconsole.accounts.client_ip import client_network
from mqconsole.accounts.models import FailedAttempt, KnownNetwork, User

FAILURE_WINDOW: Final = timedelta(minutes=15)
"""Time for which a failed attempt counts."""
NETWORK_LIMIT_FACTOR: Final = 10
"""The limit for one network, as a multiple of ``MQ_LOGIN_FAILURES``. Many users can share an address."""
MAX_AUDITED_FAILURES: Final = 1000
"""The max number of failures that are audited per ``FAILURE_WINDOW``. Audit events are never deleted."""
TRUST_PERIOD: Final = timedelta(days=90)
"""Time for which a browser and a network stay trusted after a successful sign-in."""
MINUTE_S: Final = 60
_DEVICE_SALT: Final = "mqconsole.accounts.device"
_SIGNED_IN_USER: Final = "device_cookie_user"

attempt_failed = Signal()
"""Sent for a wrong password or code. Arguments: ``request``, ``username``, ``is_locked`` (a limit was reached)."""
failures_suppressed = Signal()
"""Sent when ``MAX_AUDITED_FAILURES`` is reached, after which ``attempt_failed`` is suppressed for a while."""


def attempt[Result](
    request: HttpRequest | None, username: str, check: Callable[[], Result | None]
) -> Result | None:
    """Run a password or code ``check``, unless too many attempts have failed. It must return None on failure.

    Return the result of ``check``, or None if it was not called. ``username`` must be exactly the name that
    ``check`` looks up, so that no other spelling reaches the same account with a separate count.
    """
    user = User.objects.filter(username=username).first()
    failure = FailedAttempt(
        account=_account_key(username, user),
        network="" if request is None else client_network(request),
        has_device_cookie=_has_device_cookie(request, user),
    )
    # Checked before the insert as well, so that a flood of blocked attempts does not write to the database.
    if _is_blocked(failure, user):
        return None
    failure.save()
    if _is_blocked(failure, user):
        failure.delete()
        return None
    result = check()
    if result is not None:
        failure.delete()
        return result
    _report(request, username, failure, user)
    return None


def _account_key(username: str, user: User | None) -> str:
    # The key includes the password hash, so a new password resets the account's limits. A network's limit remains.
    identity = f"name:{username}" if user is None else f"user:{user.pk}:{user.password}"
    return salted_hmac("mqconsole.accounts.throttle", identity, algorithm="sha256").hexdigest()


def _is_blocked(current: FailedAttempt, user: User | None, *, counts_itself: bool = False) -> bool:
    limit: int = settings.MQ_LOGIN_FAILURES
    recent = FailedAttempt.objects.filter(at__gt=timezone.now() - FAILURE_WINDOW)
    if current.pk is not None and not counts_itself:
        recent = recent.exclude(pk=current.pk)
    of_account = recent.filter(account=current.account)
    if current.has_device_cookie:
        return of_account.filter(has_device_cookie=True).count() >= limit
    by_network = Counter(of_account.values_list("network", flat=True))
    if by_network[current.network] >= limit:
        return True
    if recent.filter(network=current.network).count() >= NETWORK_LIMIT_FACTOR * limit:
        return True
    # A network contributes at most half of the account's limit, so one address cannot block the others.
    if sum(min(count, limit // 2) for count in by_network.values()) < limit:
        return False
    return not KnownNetwork.objects.filter(
        user=user, network=current.network, last_used__gt=timezone.now() - TRUST_PERIOD
    ).exists()


def _report(request: HttpRequest | None, username: str, failure: FailedAttempt, user: User | None) -> None:
    FailedAttempt.objects.filter(at__lte=timezone.now() - FAILURE_WINDOW).delete()
    if FailedAttempt.objects.count() <= MAX_AUDITED_FAILURES:
        is_locked = _is_blocked(failure, user, counts_itself=True)
        attempt_failed.send(sender=attempt, request=request, username=username, is_locked=is_locked)
    elif cache.add("sign-in-failures-suppressed", True, FAILURE_WINDOW.total_seconds()):
        failures_suppressed.send(sender=attempt)


def trust_client(request: HttpRequest, user: User) -> None:
    """Remember the browser and the network of ``request``, from which ``user`` has fully authenticated."""
    KnownNetwork.objects.update_or_create(
        user=user, network=client_network(request), defaults={"last_used": timezone.now()}
    )
    setattr(request, _SIGNED_IN_USER, user)


def _device_salt(user: User) -> str:
    # Include the session salt, so that revoking the user's credentials invalidates device cookies too.
    return f"{_DEVICE_SALT}:{user.pk}:{user.session_salt}"


def _has_device_cookie(request: HttpRequest | None, user: User | None) -> bool:
    if request is None or user is None:
        return False
    name = settings.DEVICE_COOKIE_NAME
    return request.get_signed_cookie(name, None, salt=_device_salt(user), max_age=TRUST_PERIOD) is not None


class DeviceCookieMiddleware:
    """Set the device cookie (OWASP, "Slow Down Online Guessing Attacks with Device Cookies") after a sign-in."""

    def __init__(self, get_response: Callable[[HttpRequest], HttpResponseBase]) -> None:
        self.get_response = get_response

    def __call__(self, request: HttpRequest) -> HttpResponseBase:
        response = self.get_response(request)
        if (user := getattr(request, _SIGNED_IN_USER, None)) is not None:
            response.set_signed_cookie(
                settings.DEVICE_COOKIE_NAME,
                "1",
                salt=_device_salt(user),
                max_age=TRUST_PERIOD,
                secure=settings.SESSION_COOKIE_SECURE,
                httponly=True,
                samesite="Lax",
            )
        return response


def is_rate_exceeded(name: str, max_per_minute: int) -> bool:
    """Count one event called ``name``, and return whether this minute has had too many, in all web processes."""
    key = f"{name}:{int(time.time()) // MINUTE_S}"
    counters = caches["rates"]
    # Read first, so that a flood of rejected requests does not write to the database.
    if cast(int, counters.get_or_set(key, 0, 2 * MINUTE_S)) >= max_per_minute:
        return True
    try:
        return counters.incr(key) > max_per_minute
    except ValueError:
        return False  # the key expired between the two calls
