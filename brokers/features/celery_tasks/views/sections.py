"""The task sections of the queue and dead-letter pages."""

from __future__ import annotations

import time
from collections.abc import Collection
from dataclasses import asdict, replace
from functools import cached_property
from typing import Any, Final

from django.utils.translation import gettext as _
from django.utils.translation import gettext_lazy

from brokers.adapters.interfaces.browser import MessageSelection
from brokers.domain.types import CELERY_CONTROL_SUFFIX, Queue, QueueKey
from brokers.features.celery_tasks.records import FAILURE_CRITERIA, MaskedFailure, TaskRecords
from brokers.features.messages.views.browser import Action, MessageBrowserView, Progress, Row
from brokers.features.messages.views.traces import ConsumerLabel, OutcomeSummary, TraceStyle
from brokers.framework.live.page import Page, Part
from brokers.framework.live.state import State
from brokers.framework.ui.form_values import parse_whole_number
from brokers.models import Cluster

REFRESH_INTERVAL_S: Final = 5
FAILURES_PER_PAGE: Final = 20
MAX_ID: Final = 10**15
_STATE_STYLES: Final = {
    "failed": TraceStyle("bad", "■", gettext_lazy("Not retried")),
    "retried": TraceStyle("plain", "○", gettext_lazy("Retried")),
    "succeeded": TraceStyle("good", "●", gettext_lazy("Retried successfully")),
}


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
    records = TaskRecords.load(cluster, key[0])
    queue = state.queues.get(key)
    groups = list(records.list_groups(key[1]))
    has_events = key[1] in records.statistics.buckets
    if not (groups or has_events or (queue and not queue.is_helper and _reveals_celery(queue))):
        return []
    return [
        {"records": records, "groups": groups, "has_events": has_events, "tasks": records.list_tasks(key[1])}
    ]


def _reveals_celery(queue: Queue) -> bool:
    has_tasks = queue.evidence.framework == "celery"
    return has_tasks or queue.name == "celery" or queue.name.endswith(CELERY_CONTROL_SUFFIX)


class FailedTasksView(MessageBrowserView):
    """The stored failures of a queue. A position is a failure's ID, and a cause is the ID of its newest failure."""

    template = "celery_tasks/failures.html"
    section = "dead-letters"
    list_url_name = "failed-tasks"
    is_sortable = False
    actions = (Action(gettext_lazy("Retry tasks…"), "tasks-retry", "primary"),)

    @property
    def criteria(self) -> Collection[str]:
        return FAILURE_CRITERIA | {"causes"}

    @cached_property
    def records(self) -> TaskRecords:
        return TaskRecords.load(self.cluster, self.key[0])

    @property
    def group(self) -> int | None:
        return parse_whole_number(",".join(self.query.getlist("group")), "group", MAX_ID)

    def list_context(self) -> dict[str, Any]:
        groups = list(self.records.list_groups(self.key[1]))
        return super().list_context() | {
            "records": self.records,
            "groups": groups,
            "causes": {str(group.last_id): f"{group.name} · {group.exception_type}" for group in groups},
            "route_heading": _("Exception"),
            "search_examples": "4711, name=shop.*, exception_type=KeyError",
        }

    def _list_failures(
        self, selection: MessageSelection, before: int | None, count: int
    ) -> list[MaskedFailure]:
        return self.records.list_failures(
            self.key[1], self.group, before, count, replace(selection, causes=())
        )

    def bound(self, selection: MessageSelection) -> MessageSelection:
        newest = self._list_failures(replace(selection, search=""), self.group and self.group + 1, 1)
        return replace(selection, end=newest[0].id + 1 if newest else 0)

    def find_rows(self, selection: MessageSelection, progress: Progress) -> list[Row]:
        failures = self._list_failures(selection, progress.resume_at, FAILURES_PER_PAGE + 1)
        progress.is_page_full = len(failures) > FAILURES_PER_PAGE
        progress.resume_at = failures.pop().id + 1 if progress.is_page_full else None
        progress.listed += len(failures)
        return [self._build_row(failure) for failure in failures]

    def _build_row(self, failure: MaskedFailure) -> Row:
        """Return the context of ``messages/browser/_row.html``, which shows the failure like a message."""
        values = asdict(failure)
        return values | {
            "id": f"failure-{failure.id}",
            "position": failure.id,
            "at": failure.failed,
            "routing_key": failure.exception_type,
            "summary": OutcomeSummary(_STATE_STYLES[failure.state], by=ConsumerLabel(failure.worker)),
            "task": {
                "name": failure.name,
                "id": failure.task_id,
                "arguments": f"{failure.args} {failure.kwargs}",
            },
            "cells": [str(values.get(name, "\N{EN DASH}")) for name in self.columns],
            "detail_template": "celery_tasks/_failure.html",
        }
