"""The scope of a permission within one cluster. ``authorization`` computes and checks scopes."""

from __future__ import annotations

from dataclasses import dataclass
from typing import Final

from brokers.domain.console_queues import find_governing_queue, is_console_vhost
from brokers.text.patterns.wildcards import EVERYTHING, matcher


@dataclass(frozen=True, slots=True)
class Scope:
    """A set of (virtual host pattern, queue pattern) pairs. An empty set includes nothing.

    No pattern matches the names that the console chooses for itself: see ``domain.console_queues``.
    """

    patterns: frozenset[tuple[str, str]] = frozenset()

    @property
    def is_whole_cluster(self) -> bool:
        """True if the scope covers the cluster itself and everything in it."""
        return (EVERYTHING, EVERYTHING) in self.patterns

    def includes_vhost(self, vhost: str) -> bool:
        """Return whether the scope includes all present and future queues of the virtual host."""
        return EVERYTHING in self._list_queue_patterns(vhost)

    def overlaps_vhost(self, vhost: str) -> bool:
        """Return whether the scope includes any present or future queue of the virtual host."""
        return bool(self._list_queue_patterns(vhost))

    def includes(self, vhost: str, name: str) -> bool:
        """Return whether the scope includes the queue."""
        governing_queue = find_governing_queue(name)
        if governing_queue is None:
            return self.includes_vhost(vhost)
        return any(matcher(queues)(governing_queue) for queues in self._list_queue_patterns(vhost))

    def _list_queue_patterns(self, vhost: str) -> list[str]:
        if is_console_vhost(vhost):
            return [EVERYTHING] if self.is_whole_cluster else []
        return [queues for vhosts, queues in self.patterns if matcher(vhosts)(vhost)]


WHOLE_CLUSTER: Final = Scope(frozenset({(EVERYTHING, EVERYTHING)}))
