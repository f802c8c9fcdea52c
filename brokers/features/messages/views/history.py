"""A queue's history: its retained messages, their traces, and replay."""

from __future__ import annotations

from typing import Any, ClassVar, Final

from django.http import QueryDict
from django.utils.translation import gettext as _
from django.utils.translation import gettext_lazy

from brokers.adapters.interfaces.retained import HistoryNotEnabled
from brokers.features.messages.operations.replay import (
    HISTORY_AGE_RANGE_S,
    HISTORY_BYTES_RANGE,
    KeepHistory,
    ReplayOperation,
)
from brokers.features.messages.views.browse import QueueTabView
from brokers.features.messages.views.browser import EXPORT, Action
from brokers.framework.ui.form_values import (
    parse_whole_number,
)
from brokers.framework.ui.message_dialogs import MessageOperationView
from brokers.framework.ui.queue_dialogs import QueueOperationView


class QueueHistoryView(QueueTabView):
    required_capability = "replay"
    template = "messages/history/page.html"
    list_url_name, message_url_name = "queue-history", "retained-message"
    is_history = True
    status_heading = gettext_lazy("Outcome")
    actions = (Action(gettext_lazy("Replay…"), "replay", "primary"), EXPORT)

    def list_context(self) -> dict[str, Any]:
        adapter = self.cluster.adapter()
        try:
            context = super().list_context()
            intervals = () if self.in_dialog else adapter.retained().timeline(self.key)
        except HistoryNotEnabled:
            return {"is_disabled": True}
        return context | {
            "has_outcomes": adapter.histories() is None,
            "intervals": intervals,
            "max_count": max((interval.published for interval in intervals), default=0),
            "published": sum(interval.published for interval in intervals),
            "settled": sum(interval.settled for interval in intervals),
        }


GIB: Final = 1 << 30
SECONDS_PER_DAY: Final = 86400


class _HistoryOperationView(QueueOperationView):
    kind = KeepHistory()
    parent = "queue-history", "vhost", "name"


class EnableHistoryView(_HistoryOperationView):
    title = gettext_lazy("Enable history for %s")
    fields_template = "messages/history/_enable_fields.html"
    has_live_preview = True
    fixed_params: ClassVar = {"keep": True}

    def clean_bytes(self, form: QueryDict) -> int:
        size = parse_whole_number(form.get("gibibytes", ""), _("the size"), HISTORY_BYTES_RANGE[2] // GIB)
        return HISTORY_BYTES_RANGE[1] if size is None else size * GIB

    def clean_seconds(self, form: QueryDict) -> int:
        days = parse_whole_number(
            form.get("days", ""), _("the number of days"), HISTORY_AGE_RANGE_S[2] // SECONDS_PER_DAY
        )
        return HISTORY_AGE_RANGE_S[1] if days is None else days * SECONDS_PER_DAY

    def extra_context(self, form: QueryDict) -> dict[str, Any]:
        return {"gibibytes": HISTORY_BYTES_RANGE[1] // GIB, "days": HISTORY_AGE_RANGE_S[1] // SECONDS_PER_DAY}


class DisableHistoryView(_HistoryOperationView):
    """Disable history retention for a queue and delete the retained messages."""

    confirm_label = gettext_lazy("Disable history")
    title = gettext_lazy("Disable history for %s")
    fixed_params: ClassVar = {"keep": False}


MAX_FIELD_LENGTH: Final = 4_000


class ReplayView(MessageOperationView):
    """Republish messages from a queue's history."""

    required_capability = "replay"
    kind = ReplayOperation()
    title = gettext_lazy("Replay %s")
    fields_template = "messages/replay/_fields.html"
    fixed_params: ClassVar = {**MessageOperationView.fixed_params, "to_vhost": None}
    editable_criteria = ("search", "since", "until", "routing_key")

    def clean_to_queue(self, form: QueryDict) -> str | None:
        if form.get("to") != "queue":
            return None
        if not (queue := _field_value(form, "to_queue")):
            raise ValueError(_("enter the queue to replay into"))
        return queue

    def clean_to_exchange(self, form: QueryDict) -> str | None:
        return _field_value(form, "to_exchange") if form.get("to") == "exchange" else None

    def clean_to_key(self, form: QueryDict) -> str | None:
        return (_field_value(form, "to_key") or None) if form.get("to") == "exchange" else None


def _field_value(form: QueryDict, name: str) -> str:
    return form.get(name, "").strip()[:MAX_FIELD_LENGTH]
