"""The scope of a permission within one cluster. ``authorization`` computes and checks scopes."""

from __future__ import annotations

from dataclasses import dataclass
from typing import Final

from brokers.text.patterns.wildcards import EVERYTHING, matcher


@dataclass(frozen=True, slots=True)
class Scope:
    """A set of (virtual host pattern, queue pattern) pairs. An empty set includes nothing."""

    patterns: frozenset[tuple[str, str]] = frozenset()

    @property
    def is_whole_cluster(self) -> bool:
        """True if the scope covers the cluster itself and everything in it."""
        return (EVERYTHING, EVERYTHING) in self.patterns

    def includes_vhost(self, vhost: str) -> bool:
        """Return whether the scope includes all present and future queues of the virtual host."""
        return any(matcher(vhosts)(vhost) and queues == EVERYTHING for vhosts, queues in self.patterns)

    def overlaps_vhost(self, vhost: str) -> bool:
        """Return whether the scope includes any present or future queue of the virtual host."""
        return any(matcher(vhosts)(vhost) for vhosts, _queues in self.patterns)

    def includes(self, vhost: str, name: str) -> bool:
        """Return whether the scope includes the queue."""
        return any(matcher(vhosts)(vhost) and matcher(queues)(name) for vhosts, queues in self.patterns)


WHOLE_CLUSTER: Final = Scope(frozenset({(EVERYTHING, EVERYTHING)}))
