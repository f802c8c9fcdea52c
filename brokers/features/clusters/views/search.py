"""The global search in the top bar."""

from __future__ import annotations

import logging
from collections.abc import Iterable, Iterator, Sequence
from dataclasses import dataclass
from itertools import chain, islice
from typing import Final
from urllib.parse import urlencode

from django.http import HttpRequest, HttpResponse
from django.shortcuts import render
from django.urls import reverse
from django.utils.functional import Promise
from django.utils.translation import gettext as _

from brokers.adapters.interfaces.topology import ExchangeRow
from brokers.adapters.listing import Query, search_matcher
from brokers.domain.errors import ClusterError
from brokers.framework.live.state import State
from brokers.framework.live.watcher import get_state
from brokers.framework.operations import visible_operations
from brokers.framework.permissions.authorization import VIEW
from brokers.framework.ui import actions, navigation
from brokers.framework.ui.base import ClusterView
from brokers.framework.ui.selection_query import suggest_id_lookup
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
        results = [SearchResult(label, f"{url}?{urlencode({'search': query_text})}", icon="queues")]
        if (lookup := suggest_id_lookup(query_text)) and not self.cluster.masking.rules:
            label = _("Messages with the ID “%s”") % lookup["id"]
            results.insert(0, SearchResult(label, f"{url}?{urlencode(lookup)}", icon="queues"))
        return results

    def _queues(self, state: State, terms: list[str]) -> list[SearchResult]:
        queues = [queue for queue in state.queues.copy().values() if _matches(terms, queue.key)]
        # Exact matches come first, then prefix matches, then the queues with the most messages.
        first = terms[0]
        queues.sort(
            key=lambda queue: (
                queue.name.casefold() != first,
                not queue.name.casefold().startswith(first),
                -queue.message_count.known_part,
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
