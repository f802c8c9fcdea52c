"""Celery beat sends only the tasks that need a worker."""

from __future__ import annotations

from unittest.mock import Mock

import pytest

from monitoring import tasks
from monitoring.beat import Scheduler
from mqconsole.celery import app


@pytest.mark.django_db
@pytest.mark.parametrize(
    ("task", "is_sent"),
    [
        (tasks.delete_expired_records.name, True),
        (tasks.evaluate_rules.name, False),
        (tasks.deliver_notifications.name, False),
        ("brokers.tasks.resume_operations", False),
    ],
)
def test_tasks_of_the_watcher_and_tasks_without_work_are_not_sent(
    task: str, is_sent: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(Scheduler, "apply_async", send := Mock())
    monkeypatch.setattr(Scheduler, "sync", Mock())
    Scheduler(app, lazy=True).apply_entry(Mock(task=task))
    assert send.called == is_sent
