"""The task sections of the queue and dead-letter pages, the list of failed tasks, and their dialogs."""

from __future__ import annotations

import time
from types import MappingProxyType
from typing import Any, Final

from django.http import HttpRequest, HttpResponse
from django.utils.translation import gettext_lazy

from brokers.domain.types import CELERY_CONTROL_SUFFIX, Queue, QueueKey
from brokers.features.celery_tasks.operations import FollowTasks, RetryTasks
from brokers.features.celery_tasks.records import TaskRecords
from brokers.framework.live.page import Page, Part
from brokers.framework.live.state import State
from brokers.framework.ui.base import QueueView
from brokers.framework.ui.form_values import parse_whole_number
from brokers.framework.ui.operation_dialog import OperationView
from brokers.framework.ui.queue_dialogs import QueueOperationView
from brokers.models import Cluster

REFRESH_INTERVAL_S: Final = 5
FAILURES_PER_PAGE: Final = 20
MAX_ID: Final = 10**15


def task_part(page: Page) -> Part:
    """Return the live part that renders ``task_sections``. It reads the database, so it is updated less often."""
    return Part(
        "celery_tasks/_sections.html", depends_on=(page.feed_version, time.time() // REFRESH_INTERVAL_S)
    )


def task_sections(cluster: Cluster, state: State, key: QueueKey | None = None) -> list[dict[str, Any]]:
    """Return a section for each virtual host that uses Celery, or at most one for the queue ``key``."""
    if key is None:
        vhosts = {queue.vhost for queue in state.queues.copy().values() if _reveals_celery(queue)}
        vhosts.update(cluster.task_subscriptions.values_list("vhost", flat=True))
        loaded = (
            TaskRecords.load(cluster, vhost) for vhost in sorted(filter(cluster.scope.overlaps_vhost, vhosts))
        )
        return [
            {
                "records": records,
                "groups": list(records.list_groups()),
                "has_events": bool(records.statistics.buckets),
            }
            for records in loaded
        ]
    records, queue = TaskRecords.load(cluster, key[0]), state.queues.get(key)
    groups, has_events = list(records.list_groups(key[1])), key[1] in records.statistics.buckets
    if not (groups or has_events or (queue and not queue.is_helper and _reveals_celery(queue))):
        return []
    return [
        {"records": records, "groups": groups, "has_events": has_events, "tasks": records.list_tasks(key[1])}
    ]


def _reveals_celery(queue: Queue) -> bool:
    has_tasks = queue.evidence.framework == "celery"
    return has_tasks or queue.name == "celery" or queue.name.endswith(CELERY_CONTROL_SUFFIX)


class FailedTasksView(QueueView):
    template = "celery_tasks/failures.html"
    section = "dead-letters"

    def get(self, request: HttpRequest, **kwargs: str) -> HttpResponse:
        group, before = (
            parse_whole_number(request.GET.get(name, ""), name, MAX_ID) or None
            for name in ("group", "before")
        )
        records = TaskRecords.load(self.cluster, self.key[0])
        rows = records.list_failures(self.key[1], group, before, FAILURES_PER_PAGE + 1)
        return self.show(
            records=records,
            groups=list(records.list_groups(self.key[1])),
            rows=rows[:FAILURES_PER_PAGE],
            next_before=rows[-2]["id"] if len(rows) > FAILURES_PER_PAGE else None,
        )


class FollowTasksView(OperationView):
    kind = FollowTasks()
    title = gettext_lazy("Follow task events in %s")
    parent = ("dead-letters",)
    fixed_params = MappingProxyType({"follow": True})


class UnfollowTasksView(FollowTasksView):
    title = gettext_lazy("Stop following task events in %s")
    confirm_label = gettext_lazy("Stop following")
    fixed_params = MappingProxyType({"follow": False})


class RetryTasksView(QueueOperationView):
    kind = RetryTasks()
    title = gettext_lazy("Retry failed tasks of %s")
    parent = "failed-tasks", "vhost", "name"
    hidden_inputs = ("failure", "group")
