"""The global search in the top bar, and message search across all queues."""

from __future__ import annotations

import logging
from bisect import bisect_left
from collections import Counter, defaultdict
from collections.abc import Iterable, Iterator, Sequence
from dataclasses import dataclass
from itertools import chain, islice
from time import monotonic
from typing import Any, Final
from urllib.parse import urlencode

from django.http import HttpRequest, HttpResponse
from django.shortcuts import render
from django.urls import reverse
from django.utils.functional import Promise
from django.utils.translation import gettext as _

from brokers.adapters.errors import ClusterError
from brokers.adapters.interfaces.retained import OutcomeFilter
from brokers.adapters.interfaces.topology import Exchange
from brokers.adapters.listing import Query, search_matcher
from brokers.adapters.stream_gaps import describe_gaps
from brokers.adapters.types import QueueKey
from brokers.features.messages.views.traces import outcome_summary
from brokers.framework.live.state import State
from brokers.framework.live.watcher import get_state
from brokers.framework.operations import visible_operations
from brokers.framework.operations.search_gaps import describe_search_gaps
from brokers.framework.ui import actions, navigation
from brokers.framework.ui.base import ClusterView
from brokers.framework.ui.form_values import parse_search, parse_whole_number
from brokers.framework.ui.message_display import with_previews
from brokers.models import Event
from brokers.utils import plurals
from brokers.utils.authorization import VIEW
from brokers.utils.naming import queue_name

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
        if self.request.user.has_perm("brokers.view_operation"):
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
        existing_names = {queue_name(*key) for key in state.queues.copy()}
        events = self.cluster.events.all()
        for term in terms:
            events = events.filter(subject__icontains=term)
        last_events: dict[str, Event] = {}
        for event in events[:MAX_EVENTS_SCANNED]:
            if event.subject not in existing_names:
                last_events.setdefault(event.subject, event)
        hits = []
        for event in list(last_events.values())[:MAX_HITS_PER_GROUP]:
            vhost, _colon, name = event.subject.rpartition(": ")  # see queue_name
            url = reverse("queue", args=(self.cluster.slug, vhost or "/", name))
            hits.append(SearchResult(event.text, url, icon="queues"))
        return hits

    def _nodes(self, state: State, terms: list[str]) -> list[SearchResult]:
        url = reverse("nodes", args=(self.cluster.slug,))
        return [
            SearchResult(node.name, f"{url}#node-{node.id}", node.amqp, "nodes")
            for node in state.nodes.copy().values()
            if _matches(terms, (node.name, node.amqp))
        ][:MAX_HITS_PER_GROUP]

    def _matching_exchanges(self, state: State, terms: list[str]) -> Sequence[Exchange]:
        if state.connection_error is not None or not self.cluster.scope.is_whole_cluster:
            return []
        query = Query(search=" ".join(terms), count=MAX_HITS_PER_GROUP)
        try:
            return self.cluster.adapter().topology().exchanges(query).rows
        except ClusterError as error:
            # Return the other results. The page already reports an unreachable cluster.
            logger.debug("Cannot search exchanges: %r", error)
            return []

    def _exchange(self, exchange: Exchange) -> SearchResult:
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
"""The search time per request. The page shows the results so far and requests the rest."""
BATCH_SIZE: Final = 50
"""The approximate number of messages per request. The user can ask for more."""
MAX_NAMED_QUEUES: Final = 10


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
            text, before = parse_search(form), parse_whole_number(form.get("before", ""), "before")
        except ValueError as error:
            return render(
                request, "clusters/search/messages.html", context | {"error_message": str(error)}, status=400
            )
        if text:
            try:
                queues, without_history = self._queues()
            except ClusterError as error:
                return render(
                    request,
                    "clusters/search/messages.html",
                    context | {"error_message": str(error)},
                    status=503,
                )
            at = bisect_left(queues, (form.get("vhost", ""), form.get("name", "")))
            context |= self._search(text, queues, at, before, is_incomplete="incomplete" in form)
            context["searches_histories"] = self.cluster.adapter().histories() is not None
            context["without_history"] = len(without_history)
            context["without_history_names"] = [
                queue_name(*key) for key in without_history[:MAX_NAMED_QUEUES]
            ]
        template = (
            "clusters/search/_messages.html"
            if "name" in form and self.in_dialog
            else "clusters/search/messages.html"
        )
        return render(request, template, context)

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
        self, text: str, queues: list[QueueKey], at: int, before: int | None, *, is_incomplete: bool
    ) -> dict[str, Any]:
        """Search the next batch of messages, newest first, and return the template context.

        The search resumes in ``queues[at]``, below the message position (offset in the queue) ``before``.
        ``is_incomplete`` means that an earlier request of this search skipped a queue or a message.
        """
        retained = self.cluster.adapter().retained()
        outcome_filter = OutcomeFilter(search=text)
        deadline = monotonic() + SEARCH_TIME_BUDGET_S
        rows: list[dict[str, Any]] = []
        errors: list[str] = []
        gaps: dict[QueueKey, Counter[str]] = defaultdict(Counter)
        while at < len(queues) and len(rows) < BATCH_SIZE and monotonic() < deadline:
            key = queues[at]
            try:
                page = retained.page(
                    key, first=None, at=None, count=BATCH_SIZE, before=before, outcome=outcome_filter
                )
            except ClusterError as error:
                errors.append(
                    _("%(queue)s was not searched: %(error)s") % {"queue": queue_name(*key), "error": error}
                )
                at, before = at + 1, None
                continue
            gaps[key].update(page.search_gaps)
            if page.gaps:
                errors.append(f"{queue_name(*key)}: {describe_gaps(page.gaps)}")
            queue_fields = {"vhost": key[0], "name": key[1], "queue": queue_name(*key)}
            matches = with_previews(page.messages[::-1], key[1])
            rows += [{**row, **queue_fields, "outcome_summary": outcome_summary(row)} for row in matches]
            at, before = (at, page.first) if page.first > page.oldest else (at + 1, None)
        for key, counts in gaps.items():
            errors += [f"{queue_name(*key)}: {sentence}" for sentence in describe_search_gaps(counts)]
        is_incomplete |= bool(errors)
        next_query = ""
        if at < len(queues):
            vhost, name = queues[at]
            params = {"search": text, "vhost": vhost, "name": name}
            if is_incomplete:
                params["incomplete"] = "1"
            next_query = urlencode(params if before is None else {**params, "before": before})
        return {
            "rows": rows,
            "search_errors": errors,
            "is_incomplete": is_incomplete,
            "next_query": next_query,
            "searched_count": at,
            "queue_count": len(queues),
            "is_batch_full": len(rows) >= BATCH_SIZE,
        }
