"""The message browser: one list, filter bar and action bar for every source of messages.

A request searches for a short time. Its response has the rows that were found and a link that continues the
search, which htmx follows until the page is full. The list is not live, so rows do not move while users read them.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Collection, Mapping, Sequence
from dataclasses import asdict, dataclass, field, replace
from functools import cached_property
from typing import Any, ClassVar, Final, NamedTuple
from urllib.parse import urlencode

from django.core import signing
from django.http import HttpRequest, HttpResponse, QueryDict
from django.http.response import HttpResponseBase
from django.shortcuts import render
from django.urls import reverse
from django.utils.translation import gettext as _
from django.utils.translation import gettext_lazy

from brokers.adapters.interfaces.browser import ID_CRITERIA, MessageBrowser, MessageSelection, ScanPage
from brokers.adapters.interfaces.messages import Message, list_ids
from brokers.domain.content import SourceKey
from brokers.domain.errors import NotFound, RequestRejected, TemporarilyUnavailable
from brokers.domain.stream_gaps import describe_gaps
from brokers.features.messages.views.traces import (
    DISPOSITION_LABELS,
    Label,
    outcome_choices,
    outcome_summary,
    trace_lines,
)
from brokers.framework.operations.search_gaps import describe_search_gaps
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
MAX_WARNINGS: Final = 10
MAX_WARNING_CHARS: Final = 400
_FORMER_PARAMETERS: Final = {"from": "first", "at": "since", "before": "end"}

Row = dict[str, Any]


class Action(NamedTuple):
    """An operation dialog that takes a selection, and the CSS class of its button."""

    label: Label
    url_name: str
    style: str = ""


EXPORT: Final = Action(gettext_lazy("Export…"), "export")
DISCARD: Final = Action(gettext_lazy("Discard…"), "discard", "danger")


@dataclass
class Progress:
    """The state of a search, which each response passes to the next request in the URL parameter ``resume``."""

    resume_at: Any = None
    """The JSON value with which ``find_rows`` continues. None before the start and after the end."""
    listed: int = 0
    searched: int = 0
    percent: int = 0
    is_page_full: bool = False
    search_gaps: dict[str, dict[str, int]] = field(default_factory=dict)
    """The counts by queue and ``SearchGap``. Queues beyond ``MAX_WARNINGS`` share the name "…"."""
    warnings: list[str] = field(default_factory=list)
    omitted_warnings: int = 0

    def warn(self, text: str) -> None:
        """Record that a part of the selection was not searched."""
        if (text := text[:MAX_WARNING_CHARS]) in self.warnings:
            return
        if len(self.warnings) < MAX_WARNINGS:
            self.warnings.append(text)
        else:
            self.omitted_warnings += 1

    def add(self, page: ScanPage, queue: str) -> None:
        self.searched += page.searched
        if counts := +Counter(page.search_gaps):
            name = queue if queue in self.search_gaps or len(self.search_gaps) < MAX_WARNINGS else "…"
            self.search_gaps[name] = dict(counts + Counter(self.search_gaps.get(name)))
        if page.gaps:
            self.warn(f"{queue}: {describe_gaps(page.gaps)}")


class MessageBrowserView(QueueView):
    """List the messages that the URL selects, or show the one at ``position``, or ``download`` its body.

    ``template`` is the page around ``messages/browser/_browser.html``.
    """

    is_history: ClassVar[bool] = False
    actions: ClassVar[Sequence[Action]] = ()
    action_params: ClassVar[Sequence[tuple[str, str]]] = ()
    list_url_name: ClassVar[str]
    message_url_name: ClassVar[str]
    status_heading: ClassVar[Label] = gettext_lazy("State")
    is_sortable: ClassVar[bool] = True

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
            template = f"messages/browser/{'_detail' if is_message else '_browser'}.html"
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
        if token := self.query.get("resume"):
            try:
                progress = Progress(**signing.loads(token, salt=self.request.path))
            except signing.BadSignature:
                raise ValueError(_("The search link is invalid. Start the search again.")) from None
        else:
            progress = Progress()
            selection = self.bound(selection)
        rows = self.find_rows(selection, progress)
        next_query = [
            *selection_to_query(selection),
            *((name, value) for name in ("column", "order", "queue") for value in self.query.getlist(name)),
            ("resume", signing.dumps(asdict(progress), salt=self.request.path, compress=True)),
        ]
        return {
            "rows": rows,
            "progress": progress,
            "search_gaps": progress.warnings
            + [
                f"{queue}: {text}"
                for queue, counts in progress.search_gaps.items()
                for text in describe_search_gaps(counts)
            ],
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
        deadline = clock.monotonic() + SEARCH_TIME_BUDGET_S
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

    def build_rows(
        self, source: SourceKey, messages: Sequence[Message], selection: MessageSelection
    ) -> list[Row]:
        """Return the context of ``messages/browser/_row.html`` for each message."""
        query = f"?{urlencode({'search': selection.search})}" if selection.search else ""
        return [
            {
                **row,
                "id": f"message-{row['position']}",
                "url": reverse(self.message_url_name, args=(self.cluster.slug, *source[:2], row["position"]))
                + query,
                "summary": outcome_summary(row),
            }
            for row in with_previews(messages, source[1], selection.search, self.columns)
        ]

    def _action_query(self, selection: MessageSelection) -> list[tuple[str, str]]:
        return [*selection_to_query(selection), *self.action_params, ("listed", "1")]

    def _action_links(self, selection: MessageSelection) -> list[Mapping[str, object]]:
        return [
            {**action._asdict(), "path": path, "url": f"{path}?{urlencode(self._action_query(selection))}"}
            for action in self.actions
            if can_open(self.cluster, path := reverse(action.url_name, args=(self.cluster.slug, *self.key)))
        ]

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
