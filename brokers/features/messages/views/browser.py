"""The message browser: one list, filter bar and action bar for every source of messages.

A request searches for a short time. Its response has the rows that were found and a link that continues the
search, which htmx follows until the page is full. Lists of messages are not live, so that rows do not move while
users read them.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Mapping, Sequence
from dataclasses import replace
from functools import cached_property
from typing import Any, ClassVar, Final, NamedTuple
from urllib.parse import urlencode

from django.http import HttpRequest, HttpResponse, QueryDict
from django.http.response import HttpResponseBase
from django.shortcuts import render
from django.urls import reverse
from django.utils.translation import gettext as _
from django.utils.translation import gettext_lazy

from brokers.adapters.interfaces.browser import ID_CRITERIA, MessageBrowser, MessageSelection
from brokers.adapters.interfaces.messages import Message, list_ids
from brokers.domain.content import SourceKey
from brokers.domain.errors import NotFound, RequestRejected, TemporarilyUnavailable
from brokers.domain.types import QueueKey
from brokers.features.celery_tasks.views.message_states import TaskLabels
from brokers.features.messages.merge import Hit, MergedScan, Progress
from brokers.features.messages.views.traces import (
    DISPOSITION_LABELS,
    Label,
    outcome_choices,
    outcome_summary,
    trace_lines,
)
from brokers.framework.ui.base import QueueView, can_open
from brokers.framework.ui.downloads import body_download
from brokers.framework.ui.message_dialogs import selection_inputs
from brokers.framework.ui.message_display import (
    MAX_LISTED_BODY_BYTES,
    MAX_SHOWN_BODY_BYTES,
    MESSAGES_PER_PAGE,
    message_details,
    with_previews,
)
from brokers.framework.ui.selection_query import selection_from_query, selection_to_query, suggest_id_lookup
from brokers.system import clock

SEARCH_TIME_BUDGET_S: Final = 0.25
"""The time after which a request starts no further scan."""
MAX_BODY_BYTES: Final = 128 << 20
"""The largest possible message body."""
MAX_COLUMNS: Final = 8
_FORMER_PARAMETERS: Final = {"from": "first", "at": "since", "before": "end"}

Row = dict[str, Any]


class Action(NamedTuple):
    """An operation dialog that takes a selection, and the CSS class of its button."""

    label: Label
    url_name: str
    style: str = ""


EXPORT: Final = Action(gettext_lazy("Export…"), "export")
DISCARD: Final = Action(gettext_lazy("Discard…"), "discard", "danger")
RUN_NOW: Final = Action(gettext_lazy("Run now…"), "scheduled-run")
CANCEL: Final = Action(gettext_lazy("Cancel messages…"), "scheduled-cancel", "danger")


class MessageBrowserView(QueueView):
    """List the messages that the URL selects, or show the one at ``position``, or ``download`` its body.

    ``template`` is the page around ``messages/browser/_browser.html``.
    """

    is_history: ClassVar[bool] = False
    is_schedule: ClassVar[bool] = False
    actions: ClassVar[Sequence[Action]] = ()
    action_params: ClassVar[Sequence[tuple[str, str]]] = ()
    list_url_name: ClassVar[str]
    message_url_name: ClassVar[str]
    status_heading: ClassVar[Label] = gettext_lazy("State")
    is_sortable: ClassVar[bool] = True
    browser_template: ClassVar[str] = "messages/browser/_browser.html"

    @property
    def source(self) -> SourceKey:
        return self.key

    @cached_property
    def browser(self) -> MessageBrowser:
        return self.cluster.adapter().browser()

    @property
    def requeues(self) -> bool:
        """True if reading gets and requeues the messages. They are then listed from the head of the queue."""
        return not self.is_history and self.cluster.adapter().messages().peek_requeues

    @property
    def criteria(self) -> Collection[str]:
        """The fields of ``MessageSelection`` that the filter bar offers."""
        criteria = self.browser.criteria(self.is_history) - {"causes"}
        return criteria if self._can_look_up_ids else criteria - ID_CRITERIA

    @property
    def _can_look_up_ids(self) -> bool:
        """False if masking rules apply. The adapter then refuses IDs, because they could confirm a guess."""
        masking = self.cluster.masking
        return not (masking.mask_for(self.names["vhost"]) if "vhost" in self.names else masking.rules)

    @cached_property
    def query(self) -> QueryDict:
        """The URL parameters, with those of earlier versions translated."""
        query = self.request.GET.copy()
        for former, name in _FORMER_PARAMETERS.items():
            if former in query:
                query.setlist(name, query.pop(former))
        if query.get("ready") == "1":
            query["outcome"] = "ready"
        if (query.get("first") or self.request.GET.get("at")) and not query.get("end"):
            query.setdefault("order", "oldest")
        return query

    @cached_property
    def columns(self) -> list[str]:
        """The headers, properties and JSON fields that the user has added as columns."""
        return list(dict.fromkeys(filter(None, map(str.strip, self.query.getlist("column")))))

    @property
    def time_budget_s(self) -> float:
        return SEARCH_TIME_BUDGET_S

    @property
    def max_bytes(self) -> int:
        needs_body = self.columns or self.query.get("search")
        return MAX_SHOWN_BODY_BYTES if needs_body else MAX_LISTED_BODY_BYTES

    @property
    def base_context(self) -> dict[str, Any]:
        names = [self.names[name] for name in ("vhost", "name") if name in self.names]
        return super().base_context | {
            "view": self,
            "list_url": reverse(self.list_url_name, args=(self.cluster.slug, *names)),
            "outcomes": outcome_choices(self.is_history, self.query.get("outcome", "")),
            "dispositions": DISPOSITION_LABELS,
            **selection_inputs(self.query, self.criteria),
        }

    def show(self, status: int = 200, /, **context: object) -> HttpResponse:
        is_message = "position" in self.names
        template = "messages/browser/message.html" if is_message else self.template
        if self.in_dialog:
            template = "messages/browser/_detail.html" if is_message else self.browser_template
            status = 200 if status == 200 else 409  # htmx shows the response only with these codes.
        return render(self.request, template, self.base_context | context, status=status)

    def get(self, request: HttpRequest, **kwargs: str) -> HttpResponseBase:
        try:
            if "position" in self.names:
                return self._show_message(int(self.names["position"]))
            return self._show_list()
        finally:
            # On RabbitMQ, the browser holds its messages until it is freed, and a view is in a reference cycle.
            vars(self).pop("browser", None)

    def _show_list(self) -> HttpResponse:
        try:
            return self.show(**self.list_context())
        except RequestRejected as error:
            return self.show(400, error_message=str(error))

    def list_context(self) -> dict[str, Any]:
        """Run the next part of the search. Raises ``ValueError`` and ``ClusterError``."""
        selection = replace(selection_from_query(self.query), history=self.is_history)
        if self.names and "queue" in self.query:
            raise ValueError(_("This list cannot be filtered by %s.") % "queue")
        if len(self.columns) > MAX_COLUMNS:
            raise ValueError(_("You can add at most %s columns.") % MAX_COLUMNS)
        progress = Progress.load(self.query.get("resume", ""), self.request.path)
        if not self.query.get("resume"):
            selection = self.bound(selection)
        rows = self.find_rows(selection, progress)
        next_query = [
            *selection_to_query(selection),
            *((name, value) for name in ("column", "order", "queue") for value in self.query.getlist(name)),
            ("resume", progress.sign(self.request.path)),
        ]
        return {
            "rows": rows,
            "progress": progress,
            "search_gaps": progress.list_warnings(),
            "next_query": "" if progress.resume_at is None else urlencode(next_query),
            **self._id_lookup_context(selection),
            "actions": self._action_links(selection),
            "picked_query": self._action_query(replace(selection, positions=None)),
        }

    def _id_lookup_context(self, selection: MessageSelection) -> dict[str, Any]:
        """Return the context of the link that looks up a pasted ID instead of searching for it."""
        lookup = suggest_id_lookup(selection.search)
        if selection.ids or "ids" not in self.criteria or not lookup:
            return {}
        query = self.query.copy()
        query.pop("search")
        query.pop("resume", None)
        for name, value in lookup.items():
            query[name] = value
        return {"id_lookup_query": query.urlencode(), "is_task_id_query": "id_field" in lookup}

    def bound(self, selection: MessageSelection) -> MessageSelection:
        """Exclude later messages, so that further pages and the actions apply to the same set."""
        try:
            return selection if self.requeues else self.browser.bound(self.source, selection)
        except TemporarilyUnavailable:
            if self.is_history or not selection.outcomes:
                raise
        # The unacked messages may be too scattered for a snapshot. Only a plan needs one, and takes its own.
        bound = self.browser.bound(self.source, MessageSelection(end=selection.end, cursor=selection.cursor))
        return replace(selection, end=bound.end, cursor=bound.cursor)

    def find_rows(self, selection: MessageSelection, progress: Progress) -> list[Row]:
        """Return the next rows, and update ``progress``."""
        deadline = clock.monotonic() + self.time_budget_s
        count = MESSAGES_PER_PAGE - progress.listed % MESSAGES_PER_PAGE
        messages: list[Message] = []
        while True:
            page = self.browser.scan(
                self.source,
                selection,
                count=count - len(messages),
                max_bytes=self.max_bytes,
                newest_first=not self.requeues and self.query.get("order") != "oldest",
                resume_at=progress.resume_at,
            )
            messages += page.messages
            progress.add(page, self.key[1])
            progress.resume_at = page.resume_at
            progress.is_page_full = len(messages) >= count
            if page.resume_at is None or progress.is_page_full or clock.monotonic() >= deadline:
                break
        progress.listed += len(messages)
        progress.percent = 100 * progress.searched // max(1, progress.searched + page.remaining)
        return self.build_rows(self.source, messages, selection)

    def merge_rows(
        self,
        scan: MergedScan[Any],
        progress: Progress,
        build: Callable[[QueueKey, list[Hit]], Mapping[Hit, Row]],
    ) -> list[Row]:
        """Advance ``scan`` and return the page's rows. htmx keeps earlier ones, so they are sent as IDs."""
        scan.advance(progress, clock.monotonic() + self.time_budget_s)
        shown = scan.earlier if self.in_dialog else set()
        rows: dict[Hit, Row] = {
            hit: {"is_kept" if hit in scan.hits else "is_displaced": True} for hit in shown
        }
        for key, hits in scan.group_hits(hit for hit in scan.hits if hit not in shown).items():
            rows |= build(key, hits)
        return [rows[hit] | {"id": hit.row_id} for hit in sorted(rows, reverse=True)]

    @cached_property
    def _task_labels(self) -> TaskLabels:
        return TaskLabels(self.cluster, is_history=self.is_history)

    def build_rows(
        self, source: SourceKey, messages: Sequence[Message], selection: MessageSelection
    ) -> list[Row]:
        """Return the context of ``messages/browser/_row.html`` for each message."""
        query = f"?{urlencode({'search': selection.search})}" if selection.search else ""
        task_states = self._task_labels.find(source, messages)
        return [
            {
                **row,
                "id": f"message-{row['position']}",
                "url": reverse(self.message_url_name, args=(self.cluster.slug, *source[:2], row["position"]))
                + query,
                "summary": outcome_summary(row),
                "task_state": task_states.get(row["position"]),
            }
            for row in with_previews(messages, source[1], selection.search, self.columns)
        ]

    def _action_query(self, selection: MessageSelection) -> list[tuple[str, str]]:
        return [*selection_to_query(selection), *self.action_params, ("listed", "1")]

    def _action_links(self, selection: MessageSelection) -> list[Mapping[str, object]]:
        return [
            {**action._asdict(), "path": path, "url": f"{path}?{urlencode(self._action_query(selection))}"}
            for action, key in self.list_actions()
            if can_open(self.cluster, path := reverse(action.url_name, args=(self.cluster.slug, *key)))
        ]

    def list_actions(self) -> list[tuple[Action, QueueKey]]:
        """Return each action with the queue in the URL of its dialog."""
        return [(action, self.key) for action in self.actions]

    def _show_message(self, position: int) -> HttpResponseBase:
        adapter = self.cluster.adapter()
        is_download = "download" in self.query
        # RabbitMQ cannot return a body in chunks, so request all of it.
        max_bytes = (
            MAX_BODY_BYTES if is_download and adapter.histories() is not None else MAX_SHOWN_BODY_BYTES
        )
        selection = MessageSelection(history=self.is_history, positions=(position,))
        if not is_download:  # The actions must not apply to the same position in a recreated queue.
            selection = replace(self.bound(MessageSelection(history=self.is_history)), positions=(position,))
        if self.is_history:
            row: Message | None = adapter.retained().message(self.key, position, max_bytes)
        else:
            pages = self.browser.pages(self.source, selection, count=1, max_bytes=max_bytes)
            row = next((row for page in pages for row in page.messages), None)
        if row is None:
            raise NotFound(_("This message is no longer in the queue."))
        if is_download:
            return body_download(self.request, adapter, self.source, row)
        return self.show(
            message=message_details([row], self.key[1])[0],
            task_state=self._task_labels.find(self.source, [row]).get(position),
            trace=trace_lines(row),
            related_url=self._related_url(row),
            actions=self._action_links(selection),
        )

    def _related_url(self, row: Message) -> str:
        """Return the URL of the messages in all queues that share an ID with ``row``, or ""."""
        path = reverse("message-search", args=(self.cluster.slug,))
        ids = list_ids(row["properties"], row["headers"])
        if not ids or self.cluster.masking.rules or not can_open(self.cluster, path):
            return ""
        return f"{path}?{urlencode({'id': ids}, doseq=True)}"
