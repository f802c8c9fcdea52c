"""The subscriptions of a node's clients that are not committed yet.

A broker without replication subscribes at once, and clients rely on that: they publish without waiting for another
connection's SUBACK. A message that matches such a subscription therefore waits for its commit.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable
from typing import Final

from brokers.embedded.engine.core.mqtt.topics import to_binding_key
from brokers.embedded.engine.core.routing.budget import WorkBudget
from brokers.embedded.engine.core.routing.topic import TopicTrie

MAX_WORDS: Final = 8
"""Longer keys are cut and end with a wildcard, which bounds the trie. A false match only delays a publish."""


def _to_short_key(topic_filter: str) -> str:
    words = to_binding_key(topic_filter).split(".", MAX_WORDS)
    return ".".join(words if len(words) <= MAX_WORDS else (*words[:MAX_WORDS], "#"))


class PendingSubscribe:
    """The topic filters of one SUBSCRIBE, which are in their virtual host's trie until ``finish``."""

    def __init__(
        self, tries: dict[str, TopicTrie[PendingSubscribe]], vhost: str, filters: Iterable[str]
    ) -> None:
        self._tries = tries
        self._vhost = vhost
        self._keys = [*map(_to_short_key, filters)]
        self.waiters: list[Callable[[], None]] = []
        for key in self._keys:
            tries.setdefault(vhost, TopicTrie()).add(key, self)

    def finish(self) -> None:
        """Resume the publishers that wait. Further calls have no effect."""
        keys = self._keys
        waiters = self.waiters
        self._keys = []
        self.waiters = []
        for key in keys:
            self._tries[self._vhost].remove(key, self)
        if keys and self._tries[self._vhost].is_empty:
            del self._tries[self._vhost]
        for resume in waiters:
            resume()


def find_pending(trie: TopicTrie[PendingSubscribe], routing_key: str) -> PendingSubscribe | None:
    """Return the last of the requests that match. Requests are committed in order."""
    return next(reversed(trie.match((routing_key,), WorkBudget())), None)
