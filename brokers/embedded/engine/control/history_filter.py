"""Selects retained messages by routing key, headers, identifiers and content."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass, field
from functools import cached_property
from typing import Final, Self

from brokers.embedded.engine.control.dead_letter_causes import find_last_death
from brokers.embedded.engine.control.identifiers import ID_FIELDS, encode_id, read_ids
from brokers.embedded.engine.control.message_selection import MessageSelection
from brokers.embedded.engine.core.amqp.properties import decode_properties
from brokers.embedded.engine.core.amqp.routes import split_route
from brokers.embedded.engine.core.messages.search import NO_MATCH, MessageSearch, SearchResult, as_text
from brokers.embedded.engine.core.routing.budget import WorkBudget
from brokers.embedded.engine.core.routing.topic import TopicTrie

MAX_ID_HINTS: Final = 32


@dataclass(frozen=True)
class HistoryFilter:
    """A filter for retained messages.

    ``routing_key`` is a topic pattern (``*`` matches one word, ``#`` any number), or empty to match all.
    ``headers`` are the required header values, compared as strings. ``search`` is the required content.
    If there are ``ids``, one of a message's ``id_fields`` must have one of these values.
    """

    routing_key: str = ""
    headers: Mapping[str, str] = field(default_factory=dict)
    search: MessageSearch = field(default_factory=MessageSearch)
    matches_original_key: bool = True
    """True if a dead letter also matches by its former routing key, which the dead-letter page shows."""
    ids: frozenset[bytes] = frozenset()
    id_fields: tuple[str, ...] = ID_FIELDS

    @classmethod
    def of(cls, selection: MessageSelection, *, matches_original_key: bool = True) -> Self:
        """Return the filter for the criteria of a valid ``selection`` that depend only on a message's content."""
        return cls(
            routing_key=selection.routing_key,
            headers=selection.headers,
            search=MessageSearch.parse(selection.search),
            matches_original_key=matches_original_key,
            ids=frozenset(map(encode_id, selection.ids)),
            id_fields=(selection.id_field,) if selection.id_field else ID_FIELDS,
        )

    @property
    def matches_all(self) -> bool:
        return not self.routing_key and not self.headers and not self.search and not self.ids

    @cached_property
    def _routing_key_trie(self) -> TopicTrie[int]:
        trie: TopicTrie[int] = TopicTrie()
        trie.add(self.routing_key, 0)
        return trie

    def matches(self, route: bytes, header: bytes, body: bytes) -> bool:
        return self.examine(route, header, body).is_match

    def examine(self, route: bytes, header: bytes, body: bytes) -> SearchResult:
        """Apply the filter to one message; see ``MessageSearch.examine``."""
        if self.routing_key and not self._has_routing_key(route, header):
            return NO_MATCH
        if self.ids and not self._has_id(header, body):
            return NO_MATCH
        result = self.search.examine(route, header, body)
        return result if result == NO_MATCH or self._has_headers(header) else NO_MATCH

    def _has_id(self, header: bytes, body: bytes) -> bool:
        if len(self.ids) <= MAX_ID_HINTS and not any(value in header or value in body for value in self.ids):
            return False  # This is much faster than decoding the header.
        ids = read_ids(header, body)
        return any(ids.get(name) in self.ids for name in self.id_fields)

    def _has_routing_key(self, route: bytes, header: bytes) -> bool:
        if self._routing_key_trie.match(split_route(route)[1:], WorkBudget()):
            return True
        death = find_last_death(header) if self.matches_original_key else None
        return death is not None and bool(self._routing_key_trie.match((death.routing_key,), WorkBudget()))

    def _has_headers(self, header: bytes) -> bool:
        if not self.headers:
            return True
        headers = decode_properties(header).headers or {}
        return all(
            name in headers and as_text(headers[name]) == value for name, value in self.headers.items()
        )
