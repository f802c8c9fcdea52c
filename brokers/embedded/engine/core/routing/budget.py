"""The work budget of routing and pattern matching.

Clients choose bindings, routing keys and headers, and the cost of routing is a product of their sizes. Work is
counted in steps instead of seconds, so that every node accepts or rejects the same message regardless of its load.
"""

from __future__ import annotations

from brokers.embedded.engine.core.amqp.errors import WorkLimitExceeded

MAX_STEPS = 250_000
"""Maximum work steps for routing one message.

A step is one trie node, one destination or one comparison. The limit leaves room for a message that reaches every
queue of the largest cluster.
"""


class WorkBudget:
    """Counts the work of routing one message or matching one pattern, and enforces a limit on it."""

    __slots__ = ("limit", "spent")

    def __init__(self, limit: int = MAX_STEPS) -> None:
        self.limit = limit
        self.spent = 0

    def spend(self, steps: int) -> None:
        """Count ``steps``. Raises ``WorkLimitExceeded`` when the total exceeds the limit."""
        self.spent += steps
        if self.spent > self.limit:
            raise WorkLimitExceeded(self.limit)
