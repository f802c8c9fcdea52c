"""A queue's history: its retained messages, their traces, and replay."""

from __future__ import annotations

from typing import Any, ClassVar, Final

from django.http import QueryDict
from django.utils.translation import gettext as _
from django.utils.translation import gettext_lazy

from brokers.adapters.interfaces.retained import HistoryNotEnabled, Timeline
from brokers.features.messages.operations.replay import (
    HISTORY_AGE_RANGE_S,
    HISTORY_BYTES_RANGE,
    KeepHistory,
    ReplayOperation,
)
from brokers.features.messages.views.browse import QueueTabView
from brokers.features.messages.views.browser import EXPORT, Action
from brokers.features.messages.views.reach import describe_reach, describe_stream_limits
from brokers.framework.ui.form_values import definition_text
from brokers.framework.ui.message_dialogs import MessageOperationView
from brokers.framework.ui.operation_forms import (
    OperationForm,
    ParsedField,
    TextField,
    WholeNumberField,
)
from brokers.framework.ui.queue_dialogs import QueueOperationView


class QueueHistoryView(QueueTabView):
    required_capability = "replay"
    template = "messages/history/page.html"
    list_url_name = "queue-history"
    message_url_name = "retained-message"
    is_history = True
    status_heading = gettext_lazy("Outcome")
    actions = (Action(gettext_lazy("Replay…"), "replay", "primary"), EXPORT)

    def list_context(self) -> dict[str, Any]:
        adapter = self.cluster.adapter()
        try:
            context = super().list_context()
            timeline = Timeline([]) if self.in_dialog else adapter.retained().timeline(self.key)
        except HistoryNotEnabled:
            return {"is_disabled": True}
        intervals = timeline.buckets
        if not self.in_dialog:
            context |= self._reach_context(timeline)
        return context | {
            "has_outcomes": adapter.histories() is None,
            "intervals": intervals,
            "max_count": max((interval.published for interval in intervals), default=0),
            "published": sum(interval.published for interval in intervals),
            "settled": sum(interval.settled for interval in intervals),
        }

    def _reach_context(self, timeline: Timeline) -> dict[str, Any]:
        if (reach := timeline.reach) is not None:
            summary = describe_reach(reach, self.cluster.adapter().find_queue(*self.key))
            return {
                "reach": summary,
                "oldest_at": reach.oldest_at,
                "retained_count": reach.messages,
                "suggested_policy": definition_text(summary.suggested_policy),
            }
        histories = self.cluster.adapter().histories()
        limits = None if histories is None else histories.limits_by_queue().get(self.key)
        if limits is None:
            return {}
        return {
            "reach": describe_stream_limits(limits),
            "oldest_at": timeline.buckets[0].at if timeline.buckets else None,
            "retained_count": sum(bucket.published for bucket in timeline.buckets),
        }


GIB: Final = 1 << 30
SECONDS_PER_DAY: Final = 86400


class HistoryLimitsForm(OperationForm):
    gibibytes = WholeNumberField(gettext_lazy("the size"), HISTORY_BYTES_RANGE[2] // GIB)
    days = WholeNumberField(gettext_lazy("the number of days"), HISTORY_AGE_RANGE_S[2] // SECONDS_PER_DAY)

    def to_params(self) -> dict[str, Any]:
        gibibytes = self.cleaned_data["gibibytes"]
        days = self.cleaned_data["days"]
        return {
            "bytes": HISTORY_BYTES_RANGE[1] if gibibytes is None else gibibytes * GIB,
            "seconds": HISTORY_AGE_RANGE_S[1] if days is None else days * SECONDS_PER_DAY,
        }


class _HistoryOperationView(QueueOperationView):
    kind = KeepHistory()
    parent = "queue-history", "vhost", "name"


class EnableHistoryView(_HistoryOperationView):
    title = gettext_lazy("Enable history for %s")
    fields_template = "messages/history/_enable_fields.html"
    has_live_preview = True
    fixed_params: ClassVar = {"keep": True}
    form_class = HistoryLimitsForm

    def extra_context(self, form: QueryDict) -> dict[str, Any]:
        return {"gibibytes": HISTORY_BYTES_RANGE[1] // GIB, "days": HISTORY_AGE_RANGE_S[1] // SECONDS_PER_DAY}


class DisableHistoryView(_HistoryOperationView):
    """Disable history retention for a queue and delete the retained messages."""

    confirm_label = gettext_lazy("Disable history")
    title = gettext_lazy("Disable history for %s")
    fixed_params: ClassVar = {"keep": False}


class ReplayDestinationForm(OperationForm):
    """The destination of a replay. ``to`` selects another queue or an exchange."""

    to = ParsedField(str)
    to_queue = TextField(gettext_lazy("Queue"))
    to_exchange = TextField(gettext_lazy("Exchange"))
    to_key = TextField(gettext_lazy("Routing key"))

    def to_params(self) -> dict[str, Any]:
        queue = exchange = routing_key = None
        if self.cleaned_data["to"] == "queue":
            queue = self.cleaned_data["to_queue"]
            if not queue:
                raise ValueError(_("enter the queue to replay into"))
        elif self.cleaned_data["to"] == "exchange":
            exchange = self.cleaned_data["to_exchange"]
            routing_key = self.cleaned_data["to_key"] or None
        return {"to_queue": queue, "to_exchange": exchange, "to_key": routing_key}


class ReplayView(MessageOperationView):
    """Republish messages from a queue's history."""

    required_capability = "replay"
    kind = ReplayOperation()
    title = gettext_lazy("Replay %s")
    fields_template = "messages/replay/_fields.html"
    fixed_params: ClassVar = {**MessageOperationView.fixed_params, "to_vhost": None}
    editable_criteria = ("search", "since", "until", "routing_key")
    form_class = ReplayDestinationForm
