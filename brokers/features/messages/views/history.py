"""A queue's history: its retained messages, their traces, and replay."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import asdict
from typing import Any, ClassVar, Final
from urllib.parse import urlencode

from django.http import HttpRequest, HttpResponse, QueryDict
from django.http.response import HttpResponseBase
from django.utils.translation import gettext as _
from django.utils.translation import gettext_lazy

from brokers.adapters.interfaces.messages import Message
from brokers.adapters.interfaces.retained import OUTCOMES, History, HistoryNotEnabled, OutcomeFilter
from brokers.domain.stream_gaps import describe_gaps
from brokers.features.messages.operations.replay import (
    HISTORY_AGE_RANGE_S,
    HISTORY_BYTES_RANGE,
    KeepHistory,
    ReplayOperation,
)
from brokers.features.messages.views.traces import outcome_choices, outcome_summary, trace_lines
from brokers.framework.live.watcher import get_state
from brokers.framework.message_audit import record_message_access
from brokers.framework.operations.base import Plan
from brokers.framework.operations.search_gaps import describe_search_gaps
from brokers.framework.ui.base import QueueView
from brokers.framework.ui.downloads import body_download
from brokers.framework.ui.form_values import (
    format_timestamp,
    parse_position,
    parse_search,
    parse_timestamp,
    parse_whole_number,
)
from brokers.framework.ui.message_display import (
    MAX_SHOWN_BODY_BYTES,
    MESSAGES_PER_PAGE,
    message_details,
    with_previews,
)
from brokers.framework.ui.queue_dialogs import QueueOperationView

MAX_BODY_BYTES: Final = 128 << 20
"""The largest possible message body."""


class QueueHistoryView(QueueView):
    """A page of a queue's history. It is not live, so rows do not move while the user reads them."""

    required_capability = "replay"
    template = "messages/history/page.html"

    def get(self, request: HttpRequest, **kwargs: str) -> HttpResponseBase:
        error_message, first, at, before = "", None, None, None
        position, time_text = request.GET.get("first", "").strip(), request.GET.get("at", "").strip()
        outcome_filter = parse_outcome_filter(request.GET)
        try:
            parse_search(request.GET)
            first = parse_position(position)
            at = parse_timestamp(time_text)
            before = parse_position(request.GET.get("before", ""))
        except ValueError as error:
            error_message = str(error)
        adapter = self.cluster.adapter()
        is_opt_in = adapter.histories() is not None
        queue = get_state(self.cluster).queues.get(self.key)
        context = {
            "error_message": error_message,
            "has_outcomes": not is_opt_in,
            "can_disable": is_opt_in and (queue is None or queue.type != "stream"),
            "at": format_timestamp(at),
            "position_query": position,
            "outcome_filter": outcome_filter,
            "outcomes": outcome_choices(),
        }
        retained = adapter.retained()
        try:
            page = retained.page(
                self.key, first=first, at=at, count=MESSAGES_PER_PAGE, before=before, outcome=outcome_filter
            )
            intervals = retained.timeline(self.key)
        except HistoryNotEnabled:
            return self.show(is_disabled=True, **context)
        return self.show(
            history=page,
            search_gaps=describe_search_gaps(page.search_gaps),
            unreadable=describe_gaps(page.gaps),
            rows=[
                {**row, "summary": outcome_summary(row)} for row in with_previews(page.messages, self.key[1])
            ],
            intervals=intervals,
            max_count=max((interval.published for interval in intervals), default=0),
            published=sum(interval.published for interval in intervals),
            settled=sum(interval.settled for interval in intervals),
            **context,
            **pagination_queries(page, outcome_filter),
        )


class RetainedMessageView(QueueView):
    """Show one retained message in a dialog or as a page. With ``download``, return its body as a file."""

    required_capability = "replay"

    def show(self, status: int = 200, /, **context: object) -> HttpResponse:
        return self.dialog(
            "messages/history/_message.html",
            self.base_context | context,
            status,
            page="messages/history/message.html",
        )

    def get(self, request: HttpRequest, **kwargs: str) -> HttpResponseBase:
        adapter, is_download = self.cluster.adapter(), "download" in request.GET
        # A body that is retained in a stream cannot be fetched in chunks, so request all of it.
        max_bytes = (
            MAX_BODY_BYTES if is_download and adapter.histories() is not None else MAX_SHOWN_BODY_BYTES
        )
        row = adapter.retained().message(self.key, int(self.names["position"]), max_bytes)
        if is_download:
            return body_download(request, adapter, self.key, row)
        return self.show(
            message=message_details([row], self.key[1])[0],
            outcome=outcome_summary(row),
            trace=trace_lines(row),
        )


def parse_outcome_filter(query: Mapping[str, str]) -> OutcomeFilter:
    """Parse the outcome, consumer and search filters. An unknown outcome matches all messages."""
    outcome = query.get("outcome", "")
    return OutcomeFilter(
        outcome if outcome in OUTCOMES else "",
        query.get("consumer", "").strip()[:200],
        query.get("search", "").strip(),
    )


def pagination_queries(page: History, outcome_filter: OutcomeFilter) -> dict[str, str]:
    """Return the query strings of the older and the newer page, or "" where there is none."""
    filters = {name: value for name, value in asdict(outcome_filter).items() if value}
    older: dict[str, int] = (
        {"before": page.first}
        if outcome_filter
        else {"first": max(page.oldest, page.first - MESSAGES_PER_PAGE)}
    )
    return {
        "older": urlencode({**older, **filters}) if page.first > page.oldest else "",
        "newer": urlencode({"first": page.next, **filters}) if page.next < page.end else "",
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


PREVIEW_MESSAGE_COUNT: Final = 5
"""The number of matching messages shown in the replay dialog."""
MAX_FIELD_LENGTH: Final = 4_000


class ReplayView(QueueOperationView):
    """Republish messages from a queue's history."""

    required_capability = "replay"
    kind = ReplayOperation()
    title = gettext_lazy("Replay %s")
    fields_template = "messages/replay/_fields.html"
    details_template = "messages/replay/_messages.html"
    has_live_preview = True
    fixed_params: ClassVar = {"headers": None, "to_vhost": None, "preview": PREVIEW_MESSAGE_COUNT}
    preview_messages: Sequence[Message] = ()

    def plan(self, form: QueryDict) -> Plan:
        plan = super().plan(form)
        self.preview_messages = plan.messages
        return plan

    def clean_first(self, form: QueryDict) -> int | None:
        return parse_position(_field_value(form, "first"))

    def clean_end(self, form: QueryDict) -> int | None:
        return parse_position(_field_value(form, "end"))

    def clean_since(self, form: QueryDict) -> float | None:
        return parse_timestamp(_field_value(form, "since"))

    def clean_until(self, form: QueryDict) -> float | None:
        return parse_timestamp(_field_value(form, "until"))

    def clean_search(self, form: QueryDict) -> str:
        return parse_search(form)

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

    def extra_context(self, form: QueryDict) -> dict[str, Any]:
        if self.preview_messages:
            queue = (self.names["vhost"], self.names["name"])
            record_message_access(self.cluster, "viewed", queue, preview=self.kind.name)
        times = {name: _time_field_value(form.get(name, "")) for name in ("since", "until")}
        return {**times, "rows": with_previews(self.preview_messages, self.names["name"])}


def _field_value(form: QueryDict, name: str) -> str:
    return form.get(name, "").strip()[:MAX_FIELD_LENGTH]


def _time_field_value(text: str) -> str:
    """Format a time for its input. Return "" if it is invalid; the form reports that error separately."""
    try:
        return format_timestamp(parse_timestamp(text.strip()))
    except ValueError:
        return ""
