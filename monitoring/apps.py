"""The monitoring app: metrics history, alert rules, notifications and live updates."""

from __future__ import annotations

from typing import Any

from django.apps import AppConfig
from django.db.models.signals import post_migrate
from django.utils.translation import gettext_lazy as _


class MonitoringConfig(AppConfig):
    name = "monitoring"
    verbose_name = _("Monitoring")

    def ready(self) -> None:
        from monitoring import signals

        signals.connect()
        post_migrate.connect(install_builtin_rules, dispatch_uid="monitoring.enter_rules")


def install_builtin_rules(sender: AppConfig, using: str = "default", **kwargs: Any) -> None:
    """Create the built-in rules and their periodic task. Receives ``post_migrate``."""
    from monitoring.alerts import builtin, schedule

    # An app's tables exist once its own signal is sent.
    if sender.label == "monitoring":
        builtin.sync_rules(using)
    elif sender.label == "django_celery_beat":
        schedule.ensure_periodic_task(using)
