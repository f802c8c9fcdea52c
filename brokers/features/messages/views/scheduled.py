"""Views to list, run and cancel the messages that wait for a due time, in a queue or in a delayed exchange."""

from __future__ import annotations

from collections.abc import Collection
from functools import cached_property
from typing import Any

from django.utils import timezone
from django.utils.translation import gettext as _
from django.utils.translation import gettext_lazy

from brokers.adapters.interfaces.browser import MessageSelection
from brokers.adapters.interfaces.messages import Message
from brokers.domain.content import DELAYED, SourceKey
from brokers.domain.errors import UpgradeRequired
from brokers.features.messages.merge import Progress
from brokers.features.messages.operations.scheduled import (
    CancelScheduled,
    DiscardDelayed,
    ReleaseDelayed,
    RunScheduled,
)
from brokers.features.messages.schedule import SCHEDULE_CRITERIA, Bookmark, ScheduleReader, select_scheduled
from brokers.features.messages.views.browse import QueueTabView
from brokers.features.messages.views.browser import CANCEL, EXPORT, RUN_NOW, MessageBrowserView, Row
from brokers.features.messages.views.schedule_charts import ScheduleCharts, read_charts
from brokers.features.topology.views.actions import ExchangeOperationView
from brokers.framework.ui.message_dialogs import MessageOperationView
from brokers.framework.ui.message_display import MESSAGES_PER_PAGE
from brokers.framework.ui.selection_query import selection_from_query
from brokers.system import clock


class ScheduleView(MessageBrowserView):
    """A message browser that is ordered by due time, below charts of the schedule."""

    required_capability = "schedule_messages"
    is_schedule = True
    is_sortable = False
    status_heading = gettext_lazy("Due")

    @property
    def criteria(self) -> Collection[str]:
        return SCHEDULE_CRITERIA.intersection(super().criteria) - {"outcomes", "consumer"}

    @cached_property
    def _charts(self) -> ScheduleCharts | None:
        """None while the order is unavailable: during an upgrade or a leader's start, and on a standby."""
        try:
            charts = read_charts(
                self.cluster.adapter(), self.source, selection_from_query(self.query), timezone.localtime()
            )
        except UpgradeRequired:
            return None
        return charts if charts.summary.is_complete else None

    def list_context(self) -> dict[str, Any]:
        context = super().list_context()
        return context if self.in_dialog else context | {"schedule": self._charts}

    def bound(self, selection: MessageSelection) -> MessageSelection:
        return super().bound(select_scheduled(self.source, selection))

    def find_rows(self, selection: MessageSelection, progress: Progress) -> list[Row]:
        if progress.resume_at is None and self._charts is None:
            progress.warn(
                _("The order by due time is unavailable at the moment. The newest message is first.")
            )
            return super().find_rows(selection, progress)
        if isinstance(progress.resume_at, int):  # A list keeps the order in which it has started.
            return super().find_rows(selection, progress)
        if progress.resume_at is None and self._charts is not None:
            progress.total = self._charts.selected_count
        reader = ScheduleReader(self.cluster.adapter(), self.source, selection)
        deadline = clock.monotonic() + self.time_budget_s
        count = MESSAGES_PER_PAGE - progress.listed % MESSAGES_PER_PAGE
        bookmark = None if progress.resume_at is None else Bookmark(*progress.resume_at)
        messages: list[Message] = []
        while True:
            page = reader.read_page(count - len(messages), self.max_bytes, bookmark)
            messages += page.scan.messages
            progress.add(page.scan, self.key[1])
            bookmark = page.resume_at
            progress.resume_at = bookmark
            progress.is_page_full = len(messages) >= count
            if progress.is_page_complete or clock.monotonic() >= deadline:
                break
        progress.listed += len(messages)
        progress.percent = min(100, 100 * progress.searched // max(1, progress.total))
        return self.build_rows(self.source, messages, selection)


class QueueScheduleView(ScheduleView, QueueTabView):
    template = "messages/schedule/queue.html"
    list_url_name = "queue-scheduled"
    message_url_name = "scheduled-message"
    actions = (RUN_NOW, EXPORT, CANCEL)
    action_params = (("of_queue", "1"),)


class ExchangeScheduleView(ScheduleView):
    supports_queue_scope = False
    template = "messages/schedule/exchange.html"
    section = "topology"
    list_url_name = "delayed"
    message_url_name = "delayed-message"
    actions = (RUN_NOW._replace(url_name="delayed-release"), CANCEL._replace(url_name="delayed-discard"))

    @property
    def source(self) -> SourceKey:
        return (*self.key, DELAYED)


class RunScheduledView(MessageOperationView):
    kind = RunScheduled()
    confirm_label = gettext_lazy("Run now")
    title = gettext_lazy("Run scheduled messages in %s now")
    parent = "queue-scheduled", "vhost", "name"


class CancelScheduledView(MessageOperationView):
    kind = CancelScheduled()
    confirm_label = gettext_lazy("Cancel messages")
    dismiss_label = gettext_lazy("Close")
    title = gettext_lazy("Cancel scheduled messages in %s")
    parent = "queue-scheduled", "vhost", "name"


class ReleaseDelayedView(MessageOperationView, ExchangeOperationView):
    kind = ReleaseDelayed()
    confirm_label = RunScheduledView.confirm_label
    title = RunScheduledView.title
    parent = "delayed", "vhost", "name"


class DiscardDelayedView(MessageOperationView, ExchangeOperationView):
    kind = DiscardDelayed()
    confirm_label = CancelScheduledView.confirm_label
    dismiss_label = CancelScheduledView.dismiss_label
    title = CancelScheduledView.title
    parent = "delayed", "vhost", "name"
