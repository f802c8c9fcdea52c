"""Selects retained messages by routing key, headers and content."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass, field
from functools import cached_property

from brokers.embedded.engine.core.amqp.properties import decode_properties
from brokers.embedded.engine.core.amqp.routes import split_route
from brokers.embedded.engine.core.messages.search import NO_MATCH, MessageSearch, SearchResult, as_text
from brokers.embedded.engine.core.routing.budget import WorkBudget
from brokers.embedded.engine.core.routing.topic import TopicTrie


@dataclass(frozen=True)
class HistoryFilter:
    """A filter for retained messages.

    ``routing_key`` is a topic pattern (``*`` matches one word, ``#`` any number), or empty to match all.
    ``headers`` are the required header values, compared as strings. ``search`` is the required content.
    """

    routing_key: str = ""
    headers: Mapping[str, str] = field(default_factory=dict)
    search: MessageSearch = field(default_factory=MessageSearch)

    @property
    def matches_all(self) -> bool:
        return not self.routing_key and not self.headers and not self.search

    @cached_property
    def _routing_key_trie(self) -> TopicTrie[int]:
        trie: TopicTrie[int] = TopicTrie()
        trie.add(self.routing_key, 0)
        return trie

    def matches(self, route: bytes, header: bytes, body: bytes) -> bool:
        return self.examine(route, header, body).is_match

    def examine(self, route: bytes, header: bytes, body: bytes) -> SearchResult:
        """Apply the filter to one message; see ``MessageSearch.examine``."""
        if self.routing_key and not self._routing_key_trie.match(split_route(route)[1:], WorkBudget()):
            return NO_MATCH
        result = self.search.examine(route, header, body)
        return result if result == NO_MATCH or self._has_headers(header) else NO_MATCH

    def _has_headers(self, header: bytes) -> bool:
        if not self.headers:
            return True
        headers = decode_properties(header).headers or {}
        return all(
            name in headers and as_text(headers[name]) == value for name, value in self.headers.items()
        )
