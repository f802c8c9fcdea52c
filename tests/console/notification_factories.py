"""Factories for the alerts, alert changes and channels that notification tests use."""

from __future__ import annotations

from datetime import timedelta
from typing import Any

from django.utils import timezone

from brokers.models import Cluster
from monitoring.models import Alert, AlertChange, Channel, Route, Rule
from tests.notification_receivers import Webhook

SECRET = "a secret of the two of us"


def create_webhook_channel(hook: Webhook, name: str = "ops", **route: Any) -> Channel:
    """Create a channel for ``hook``, with a route that matches every alert."""
    channel = Channel.objects.create(
        name=name, kind=Channel.Kind.WEBHOOK, settings={"url": hook.url, "secret": SECRET}
    )
    Route.objects.create(channel=channel, **{"min_severity": "info", **route})
    return channel


def create_email_channel(*to: str, name: str = "mail", **route: Any) -> Channel:
    """Create an email channel for the addresses ``to``, with a route that matches every alert."""
    channel = Channel.objects.create(name=name, kind=Channel.Kind.EMAIL, settings={"to": list(to)})
    Route.objects.create(channel=channel, **{"min_severity": "info", **route})
    return channel


def get_or_create_rule(slug: str = "node-down", **fields: Any) -> Rule:
    """Return the rule with this slug, creating it if needed."""
    existing = Rule.objects.filter(slug=slug).first()
    return existing or Rule.objects.create(name=slug, slug=slug, subject_kind="node", metric="up", **fields)


def fire_alert(
    subject: str = "node2",
    *,
    severity: str = "critical",
    text: str = "",
    seconds_ago: float = 0.0,
    **fields: Any,
) -> AlertChange:
    """Create an alert that fired ``seconds_ago`` seconds ago, and return its state change."""
    at = timezone.now() - timedelta(seconds=seconds_ago)
    alert = Alert.objects.create(
        rule=get_or_create_rule(),
        cluster=Cluster.objects.get(slug="local"),
        subject_kind="node",
        subject=subject,
        state=Alert.State.FIRING,
        severity=severity,
        text=text or f"{subject} does not run.",
        started=at,
        fired=at,
        **fields,
    )
    return AlertChange.objects.create(alert=alert, state=Alert.State.FIRING, text=alert.text, at=at)


def resolve_alert(alert: Alert) -> AlertChange:
    """Resolve ``alert`` and return its state change."""
    alert.state = Alert.State.RESOLVED
    alert.resolved = timezone.now()
    alert.save()
    return AlertChange.objects.create(
        alert=alert, state=Alert.State.RESOLVED, text=f"{alert.subject} runs again.", at=alert.resolved
    )
