"""Celery beat sends its frequent tasks only when they can have work."""

from __future__ import annotations

from unittest.mock import Mock

import pytest

from monitoring import tasks
from monitoring.beat import Scheduler
from monitoring.models import Channel, Notification, Route
from mqconsole.celery import app


@pytest.mark.django_db
@pytest.mark.parametrize("work", ["notification", "escalation"])
def test_the_delivery_task_is_sent_only_with_work(work: str, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(Scheduler, "apply_async", send := Mock())
    monkeypatch.setattr(Scheduler, "sync", Mock())
    scheduler = Scheduler(app, lazy=True)
    entry = Mock(task=tasks.deliver_notifications.name)
    channel = Channel.objects.create(name="hook", kind="webhook")
    scheduler.apply_entry(entry)
    send.assert_not_called()
    if work == "notification":
        Notification.objects.create(channel=channel, payload={})
    else:
        Route.objects.create(channel=channel, after=60)
    scheduler.apply_entry(entry)
    send.assert_called_once()
