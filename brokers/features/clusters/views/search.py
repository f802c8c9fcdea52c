"""The global search in the top bar, and message search across all queues."""

from __future__ import annotations

import logging
import re
from bisect import bisect_left
from collections import Counter, defaultdict
from collections.abc import Iterable, Iterator, Sequence
from dataclasses import dataclass
from hashlib import blake2b
from itertools import chain, islice
from time import monotonic
from typing import Any, Final, NamedTuple, Self
from urllib.parse import urlencode

from django.http import HttpRequest, HttpResponse, QueryDict
from django.shortcuts import render
from django.urls import reverse
from django.utils.functional import Promise
from django.utils.translation import gettext as _

from brokers.adapters.interfaces.retained import PREVIEW_BYTES, Message, OutcomeFilter
from brokers.adapters.interfaces.topology import ExchangeRow
from brokers.adapters.listing import Query, search_matcher
from brokers.domain.errors import ClusterError
from brokers.domain.stream_gaps import describe_gaps
from brokers.domain.types import QueueKey
from brokers.features.messages.views.traces import outcome_summary
from brokers.framework.live.state import State
from brokers.framework.live.watcher import get_state
from brokers.framework.operations import visible_operations
from brokers.framework.operations.search_gaps import describe_search_gaps
from brokers.framework.permissions.authorization import VIEW
from brokers.framework.ui import actions, navigation
from brokers.framework.ui.base import ClusterView
from brokers.framework.ui.form_values import parse_search
from brokers.framework.ui.message_display import with_previews
from brokers.models import Event
from brokers.text import plurals
from brokers.text.naming import queue_name

logger = logging.getLogger(__name__)

MAX_HITS_PER_GROUP: Final = 6
"""Max results of each type (queues, nodes, ...). The full list of each type is on its own page."""
MAX_QUERY_LENGTH: Final = 200
MIN_ACTION_TERM_LENGTH: Final = 4
"""A shorter search term matches an action only if it equals the title, because it occurs in too many words."""
MAX_EVENTS_SCANNED: Final = 200
"""The number of recent events that are searched for deleted queues."""


@dataclass(frozen=True, slots=True)
class SearchResult:
    """A search result: its text, its URL, and an optional note and icon."""

    text: str | Promise
    url: str
    note: str = ""
    icon: str = ""


class SearchView(ClusterView):
    """Render search results as an htmx fragment or as a full page."""

    permission_required = VIEW
    supports_queue_scope = True

    def get(self, request: HttpRequest, **kwargs: str) -> HttpResponse:
        query_text = request.GET.get("q", "").strip()[:MAX_QUERY_LENGTH]
        terms = query_text.casefold().split()
        groups = [(title, hits) for title, hits in self._groups(terms) if hits] if terms else []
        template = (
            "clusters/search/_results.html"
            if request.headers.get("HX-Request")
            else "clusters/search/page.html"
        )
        return render(request, template, {"cluster": self.cluster, "q": query_text, "groups": groups})

    def _groups(self, terms: list[str]) -> Iterator[tuple[str, list[SearchResult]]]:
        state = get_state(self.cluster)
        yield _("Go to"), self._sections(terms)
        yield _("Queues"), self._queues(state, terms)
        action_hits = chain(
            self._actions(terms),
            self._node_actions(state, terms),
            self._queue_actions(state, terms),
            self._exchange_actions(state, terms),
        )
        yield _("Actions"), list(islice(action_hits, MAX_HITS_PER_GROUP))
        if self.cluster.scope.is_whole_cluster:
            yield _("Events"), self._deleted_queues(state, terms)
            yield _("Nodes"), self._nodes(state, terms)
            yield (
                _("Exchanges"),
                [self._exchange(exchange) for exchange in self._matching_exchanges(state, terms)],
            )
        yield _("Operations"), self._operations(terms)
        yield _("Messages"), self._messages()

    def _sections(self, terms: list[str]) -> list[SearchResult]:
        """Return the matching sidebar sections, and then the matching tabs within sections."""
        sections = [entry for group in navigation.visible_section_groups(self.cluster) for entry in group]
        hits = {
            url: SearchResult(section.title, url, icon=section.name)
            for section, url in sections
            if _matches(terms, [str(section.title)])
        }
        for section, _url in sections:
            for label, url, _is_active in navigation.tabs_of_section(section, self.cluster):
                if _matches(terms, (str(label), str(section.title))):
                    hits.setdefault(url, SearchResult(label, url, str(section.title), section.name))
        return list(hits.values())[:MAX_HITS_PER_GROUP]

    def _actions(self, terms: list[str]) -> Iterator[SearchResult]:
        for action in actions.ACTIONS:
            if _matches(terms, action.texts) and (url := action.url(self.cluster)):
                yield SearchResult(action.title, url, icon="operations")

    def _queue_actions(self, state: State, terms: list[str]) -> Iterator[SearchResult]:
        for action, name_terms in _named_actions(actions.QUEUE_ACTIONS, terms):
            queues = state.queues.copy().values()
            keys = sorted(
                queue.key for queue in queues if action.applies_to(queue) and _matches(name_terms, queue.key)
            )
            for key in keys[:MAX_HITS_PER_GROUP]:
                if url := action.url(self.cluster, *key):
                    yield SearchResult(action.title, url, queue_name(*key), "queues")

    def _exchange_actions(self, state: State, terms: list[str]) -> Iterator[SearchResult]:
        for action, name_terms in _named_actions(actions.EXCHANGE_ACTIONS, terms):
            for exchange in self._matching_exchanges(state, name_terms):
                key = exchange.vhost, exchange.name
                if exchange.name and (url := action.url(self.cluster, *key)):
                    yield SearchResult(action.title, url, queue_name(*key), "topology")

    def _node_actions(self, state: State, terms: list[str]) -> Iterator[SearchResult]:
        for action, name_terms in _named_actions(actions.NODE_ACTIONS, terms):
            for name in sorted(node.name for node in state.nodes.copy().values()):
                if _matches(name_terms, [name]) and (url := action.url(self.cluster, name)):
                    yield SearchResult(action.title, url, name, "nodes")

    def _messages(self) -> list[SearchResult]:
        if (
            "replay" in self.cluster.adapter().unsupported_capabilities
            or not self.cluster.read_scope.patterns
        ):
            return []
        query_text = self.request.GET["q"].strip()[:MAX_QUERY_LENGTH]
        url = reverse("message-search", args=(self.cluster.slug,))
        label = _("Messages containing “%s”") % query_text
        return [SearchResult(label, f"{url}?{urlencode({'search': query_text})}", icon="queues")]

    def _queues(self, state: State, terms: list[str]) -> list[SearchResult]:
        queues = [queue for queue in state.queues.copy().values() if _matches(terms, queue.key)]
        # Exact matches come first, then prefix matches, then the queues with the most messages.
        first = terms[0]
        queues.sort(
            key=lambda queue: (
                queue.name.casefold() != first,
                not queue.name.casefold().startswith(first),
                -(queue.messages or 0),
                queue.name,
            )
        )
        return [
            SearchResult(
                queue_name(*queue.key),
                reverse("queue", args=(self.cluster.slug, *queue.key)),
                "" if queue.messages is None else plurals.messages(queue.messages),
                "queues",
            )
            for queue in queues[:MAX_HITS_PER_GROUP]
        ]

    def _deleted_queues(self, state: State, terms: list[str]) -> list[SearchResult]:
        """Return the last event of each deleted queue. Its former page shows who deleted it."""
        events = Event.objects.visible_in(self.cluster).exclude(queue="")
        for term in terms:
            events = events.filter(subject__icontains=term)
        hits: dict[tuple[str, str], SearchResult] = {}
        for event in events[:MAX_EVENTS_SCANNED]:
            if (key := (event.vhost, event.queue)) not in state.queues and key not in hits:
                url = reverse("queue", args=(self.cluster.slug, *key))
                hits[key] = SearchResult(event.text, url, icon="queues")
        return list(hits.values())[:MAX_HITS_PER_GROUP]

    def _nodes(self, state: State, terms: list[str]) -> list[SearchResult]:
        url = reverse("nodes", args=(self.cluster.slug,))
        return [
            SearchResult(node.name, f"{url}#node-{node.id}", node.amqp, "nodes")
            for node in state.nodes.copy().values()
            if _matches(terms, (node.name, node.amqp))
        ][:MAX_HITS_PER_GROUP]

    def _matching_exchanges(self, state: State, terms: list[str]) -> Sequence[ExchangeRow]:
        if state.connection_error is not None or not self.cluster.scope.is_whole_cluster:
            return []
        query = Query(search=" ".join(terms), count=MAX_HITS_PER_GROUP)
        try:
            return self.cluster.adapter().topology().exchanges(query).rows
        except ClusterError as error:
            # Return the other results. The page already reports an unreachable cluster.
            logger.debug("Cannot search exchanges: %r", error)
            return []

    def _exchange(self, exchange: ExchangeRow) -> SearchResult:
        if exchange.name:
            url = reverse("exchange", args=(self.cluster.slug, exchange.vhost, exchange.name))
        else:
            url = reverse("default-exchange", args=(self.cluster.slug, exchange.vhost))
        return SearchResult(
            queue_name(exchange.vhost, exchange.name or _("(default)")), url, exchange.type, "topology"
        )

    def _operations(self, terms: list[str]) -> list[SearchResult]:
        operations = visible_operations(self.cluster)
        for term in terms:
            number = {"pk": int(term)} if term.isdecimal() and len(term) < 10 else {}
            matching = operations.filter(target__icontains=term) | operations.filter(kind__icontains=term)
            operations = (matching | operations.filter(**number)) if number else matching
        return [
            SearchResult(
                operation.title,
                reverse("operation", args=(self.cluster.slug, operation.pk)),
                operation.get_state_display(),
                "operations",
            )
            for operation in operations[:MAX_HITS_PER_GROUP]
        ]


def _named_actions(
    candidates: Iterable[actions.Action], terms: list[str]
) -> Iterator[tuple[actions.Action, list[str]]]:
    """Yield each action that matches some search terms, together with the remaining terms.

    The remaining terms name the object: in "purge orders", the action is "purge" and the object is "orders".
    """
    for action in candidates:
        action_terms = [term for term in terms if _matches([term], action.texts)]
        title = str(action.title).casefold()
        if any(len(term) >= MIN_ACTION_TERM_LENGTH or term == title for term in action_terms):
            yield action, [term for term in terms if term not in action_terms]


def _matches(terms: Iterable[str], texts: Iterable[str]) -> bool:
    return search_matcher(" ".join(terms))(texts)


SEARCH_TIME_BUDGET_S: Final = 1.0
"""The search time per request. The page shows the progress and requests the rest."""
BATCH_SIZE: Final = 50
"""The number of messages per page. The user can ask for more."""
PROBE_SIZE: Final = 8
"""The number of matches first requested from a queue once the result page is full. Few will be newer."""
MAX_BOOKMARKS: Final = 20
"""Maximum queues whose search position the next page's URL stores. Others are searched from their end."""
MAX_NAMED_QUEUES: Final = 10
PAGE_TEMPLATE: Final = "clusters/search/messages.html"


class Hit(NamedTuple):
    """The sort key of a matching message. It is short, so that a URL can hold a page of them."""

    at_ms: int
    queue_id: int
    position: int

    def __str__(self) -> str:
        return ".".join(map(str, self))

    @property
    def row_id(self) -> str:
        """The HTML ID of the message's table row."""
        return f"hit-{self.at_ms}-{self.queue_id}-{self.position}"

    @classmethod
    def parse_all(cls, form: QueryDict, name: str) -> list[Self]:
        """Return the values of the URL parameter ``name``. Raises ``ValueError``."""
        values = form.getlist(name)[: BATCH_SIZE + 1]
        if not all(re.fullmatch(r"([0-9]{1,18}\.){2}[0-9]{1,18}", value) for value in values):
            raise ValueError(_("The search link is invalid. Start the search again."))
        return [cls(*map(int, value.split("."))) for value in values]


NEWEST: Final = Hit(10**15, 0, 0)
"""Sorts after every message."""


def _queue_id(key: QueueKey) -> int:
    return int.from_bytes(blake2b(repr(key).encode(), digest_size=6).digest())


class MessageSearchView(ClusterView):
    """Render the message search page, or the next rows of its results."""

    permission_required = VIEW
    required_capability = "replay"
    supports_queue_scope = True
    reads_messages = True

    def get(self, request: HttpRequest, **kwargs: str) -> HttpResponse:
        form = request.GET
        context: dict[str, Any] = {"cluster": self.cluster, "search": form.get("search", "").strip()}
        try:
            text = parse_search(form)
            hits, bookmarks = Hit.parse_all(form, "hit"), Hit.parse_all(form, "bookmark")
            below, resume = (min(Hit.parse_all(form, name), default=NEWEST) for name in ("below", "resume"))
        except ValueError as error:
            return render(request, PAGE_TEMPLATE, context | {"error_message": str(error)}, status=400)
        if text:
            try:
                queues, without_history = self._queues()
            except ClusterError as error:
                return render(request, PAGE_TEMPLATE, context | {"error_message": str(error)}, status=503)
            context |= self._search(text, queues, hits, below, resume, bookmarks)
            context["searches_histories"] = self.cluster.adapter().histories() is not None
            context["without_history"] = len(without_history)
            context["without_history_names"] = [
                queue_name(*key) for key in without_history[:MAX_NAMED_QUEUES]
            ]
        template = "clusters/search/_messages.html" if self._is_continuation else PAGE_TEMPLATE
        return render(request, template, context)

    @property
    def _is_continuation(self) -> bool:
        """True if the response updates a table that has the rows of the earlier responses."""
        return "name" in self.request.GET and self.in_dialog

    def audit_message_access(self) -> None:
        if self.request.GET.get("search", "").strip():
            super().audit_message_access()

    def _queues(self) -> tuple[list[QueueKey], list[QueueKey]]:
        """Return the readable queues that can be searched, and those that cannot because they have no history."""
        histories, state = self.cluster.adapter().histories(), get_state(self.cluster)
        all_queues = state.queues.copy()
        if histories is None:
            if state.connection_error is not None and not all_queues:
                raise ClusterError(
                    _("The cluster is unreachable, so no queue was searched. Try again later.")
                )
            searchable = set(all_queues)
        else:
            searchable = set(histories.limits_by_queue())
            history_streams = {(key[0], histories.stream_name(key)) for key in searchable}
            all_queues = {key: queue for key, queue in all_queues.items() if key not in history_streams}
            searchable |= {key for key, queue in all_queues.items() if queue.type == "stream"}
        readable = sorted(key for key in {*all_queues, *searchable} if self.cluster.read_scope.includes(*key))
        return [key for key in readable if key in searchable], [
            key for key in readable if key not in searchable
        ]

    def _search(
        self,
        text: str,
        queues: list[QueueKey],
        hits: list[Hit],
        below: Hit,
        resume: Hit,
        bookmarks: list[Hit],
    ) -> dict[str, Any]:
        """Search for the newest matches that sort before ``below``, and return the template context.

        Any queue can have the newest match, so each request passes the best ``hits`` to the next, with the queue
        and the point at which to ``resume``. The browser keeps the rows of those hits, and each response inserts
        its own rows among them. ``bookmarks`` let the search skip the matches of earlier pages.
        """
        form, retained = self.request.GET, self.cluster.adapter().retained()
        at = bisect_left(queues, (form.get("vhost", ""), form.get("name", "")))
        deadline = monotonic() + SEARCH_TIME_BUDGET_S
        shown = set(hits[:BATCH_SIZE] if self._is_continuation else ())
        messages: dict[Hit, Message] = {}
        errors: list[str] = []
        gaps: dict[QueueKey, Counter[str]] = defaultdict(Counter)
        starts = {hit.queue_id: hit for hit in bookmarks}
        while at < len(queues):
            key, queue_id = queues[at], _queue_id(queues[at])
            is_resumed = resume.queue_id == queue_id
            start = resume if is_resumed else starts.get(queue_id)
            at_ms, before = (start.at_ms, start.position) if start else (NEWEST.at_ms, None)
            try:
                page = retained.page(
                    key,
                    first=None,
                    at=None,
                    count=PROBE_SIZE if len(hits) > BATCH_SIZE and not is_resumed else BATCH_SIZE + 1,
                    before=before,
                    outcome=OutcomeFilter(search=text),
                )
            except ClusterError as error:
                errors.append(
                    _("%(queue)s was not searched: %(error)s") % {"queue": queue_name(*key), "error": error}
                )
                at += 1
            else:
                gaps[key].update(page.search_gaps)
                if page.gaps:
                    errors.append(f"{queue_name(*key)}: {describe_gaps(page.gaps)}")
                for row in reversed(page.messages):
                    # The position decides within a queue, even if a time is missing or a clock was set back.
                    at_ms = at_ms if row["at"] is None else min(at_ms, round(1000 * row["at"]))
                    if (hit := Hit(at_ms, queue_id, row["position"])) < below:
                        messages[hit] = row
                # One extra hit shows whether there is another page.
                hits = sorted({*hits, *messages}, reverse=True)[: BATCH_SIZE + 1]
                messages = {hit: messages[hit] for hit in hits if hit in messages}
                resume = Hit(at_ms, queue_id, page.first)
                if page.first <= page.oldest or (len(hits) > BATCH_SIZE and resume <= hits[-1]):
                    at += 1
            if monotonic() >= deadline:
                break
        for key, counts in gaps.items():
            errors += [f"{queue_name(*key)}: {sentence}" for sentence in describe_search_gaps(counts)]
        page_hits = hits[:BATCH_SIZE]
        rows = self._rows(queues, [hit for hit in page_hits if hit not in shown], messages, errors)
        params: dict[str, Any] = {}
        if at < len(queues):
            params = {
                "vhost": queues[at][0],
                "name": queues[at][1],
                "below": str(below),
                "resume": str(resume),
            }
            params["hit"] = list(map(str, hits))
        elif len(hits) > BATCH_SIZE:
            params = {"name": "", "below": str(hits[BATCH_SIZE - 1])}
            starts |= {hit.queue_id: hit for hit in page_hits}
        if params:
            params["bookmark"] = list(map(str, sorted(starts.values())[:MAX_BOOKMARKS]))
        is_incomplete = "incomplete" in form or bool(errors)
        common = {"search": text, "incomplete": "1"} if is_incomplete else {"search": text}
        return {
            "rows": [(hit.row_id, rows.get(hit)) for hit in page_hits if hit in rows or hit in shown],
            "displaced_row_ids": [hit.row_id for hit in shown.difference(page_hits)],
            "search_errors": errors,
            "is_incomplete": is_incomplete,
            "next_query": urlencode(common | params, doseq=True) if params else "",
            "searched_count": at,
            "queue_count": len(queues),
        }

    def _rows(
        self, queues: list[QueueKey], hits: list[Hit], messages: dict[Hit, Message], errors: list[str]
    ) -> dict[Hit, dict[str, Any]]:
        """Return the table rows of ``hits``. Without JavaScript, those of earlier requests are read again."""
        retained, keys = self.cluster.adapter().retained(), {_queue_id(key): key for key in queues}
        by_queue: dict[QueueKey, dict[Hit, Message]] = defaultdict(dict)
        for hit in hits:
            if (key := keys.get(hit.queue_id)) is None:
                continue  # The queue was deleted, or the user may not read it.
            try:
                by_queue[key][hit] = messages.get(hit) or retained.message(key, hit.position, PREVIEW_BYTES)
            except ClusterError as error:
                errors.append(f"{queue_name(*key)}: {error}")
        rows: dict[Hit, dict[str, Any]] = {}
        for key, matches in by_queue.items():
            fields = {"vhost": key[0], "name": key[1], "queue": queue_name(*key)}
            for hit, row in zip(matches, with_previews(list(matches.values()), key[1]), strict=True):
                rows[hit] = {**row, **fields, "outcome_summary": outcome_summary(row)}
        return rows
