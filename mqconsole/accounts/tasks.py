"""Celery tasks that revalidate single sign-on users and delete expired sign-in records."""

import time
from datetime import timedelta
from typing import Final

from celery import shared_task
from django.conf import settings
from django.contrib.admin.models import LogEntry
from django.contrib.sessions.models import Session
from django.db.models import Q
from django.utils import timezone

from brokers.features.retention.operations import retention_period
from brokers.framework.db.batches import delete_in_batches
from mqconsole.accounts import revalidation
from mqconsole.accounts.models import ApiToken, CacheEntry, FailedAttempt, KnownNetwork, User
from mqconsole.accounts.throttle import FAILURE_WINDOW, TRUST_PERIOD

REVALIDATION_TIMEOUT_S: Final = 30
"""One run starts no further check after this time. The next run begins with the users that were left over."""


@shared_task
def revalidate_single_sign_on_users() -> None:
    """Check users who may have a session or an API token with the identity provider.

    Requests check their own user. This task covers open pages, and keeps refresh tokens from expiring unused.
    """
    now = timezone.now()
    deadline = time.monotonic() + REVALIDATION_TIMEOUT_S
    has_session = Q(last_login__gt=now - timedelta(seconds=settings.SESSION_COOKIE_AGE))
    has_token = Q(api_tokens__revoked=None, api_tokens__expires__gt=now)
    users = User.objects.with_grant().filter(has_session | has_token, provider_grant__confirmed__isnull=False)
    for user in users.distinct().order_by("provider_grant__checked"):
        if time.monotonic() > deadline:
            break
        revalidation.revalidate(user)


@shared_task
def delete_expired_sign_in_records() -> None:
    """Delete expired sessions, failed attempts, known networks, API tokens and the admin site's recent actions."""
    now = timezone.now()
    CacheEntry.objects.filter(
        expires__lte=now.timestamp()
    ).delete()  # One statement, because keys are reused.
    # The audit log keeps the history of tokens, and of changes to users and roles.
    before = now - retention_period("events")
    for expired in (
        Session.objects.filter(expire_date__lt=now),
        FailedAttempt.objects.filter(at__lte=now - FAILURE_WINDOW),
        KnownNetwork.objects.filter(last_used__lte=now - TRUST_PERIOD),
        ApiToken.objects.filter(Q(expires__lt=before) | Q(revoked__lt=before)),
        LogEntry.objects.filter(action_time__lt=before),
    ):
        delete_in_batches(expired)
