"""Limits the number of concurrent election campaigns on a node.

When a node fails, or all nodes start together, thousands of groups need a leader at once. If all of them
campaigned together, responses would arrive after the election timeouts, and candidates would retry in new
terms forever (livelock). A node therefore runs a limited number of campaigns and queues the rest. A campaign
that times out goes to the back of the queue. Groups that clients are waiting for have a separate queue that
is served first, because only a few hundred of ten thousand queues may be in use.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import TYPE_CHECKING, Final

from brokers.embedded.engine.core.raft.types import Role

if TYPE_CHECKING:
    from brokers.embedded.engine.core.raft.node_context import NodeContext

_CANDIDATE_ROLES: Final = (Role.PRE_CANDIDATE, Role.CANDIDATE)
_MAX_ELECTION_SAMPLE_S: Final = 1.0
"""Cap on a single sample of the election duration."""
_EWMA_WEIGHT: Final = 1 / 8
"""Weight of the latest sample in the moving average of election durations."""


class ElectionScheduler:
    """Schedules the campaigns of one node. ``role(group)`` returns None for a group that has been removed.

    It also maintains ``NodeContext.election_duration``. Responses take many times longer on an overloaded
    machine, and candidates must extend their timeouts to match.
    """

    __slots__ = ("_campaign", "_context", "_role", "active", "prioritized", "urgent", "waiting")

    def __init__(
        self, context: NodeContext, role: Callable[[int], Role | None], campaign: Callable[[int], object]
    ) -> None:
        self._context = context
        self._role = role
        self._campaign = campaign
        self.active: dict[int, float] = {}
        """Start time of each campaign in progress. Finished campaigns are removed on the next tick."""
        self.waiting: dict[int, None] = {}
        """Groups that wait, in order, until the node may start another election."""
        self.urgent: dict[int, None] = {}
        """Like ``waiting``, but for prioritized groups."""
        self.prioritized: set[int] = set()
        """Groups that clients are waiting for."""

    def request(self, group: int) -> None:
        """Start a campaign for ``group`` now if a slot is free, or else queue it."""
        self._context.reschedule()
        started_at = self.active.pop(group, None)
        if started_at is not None:  # The previous campaign timed out.
            self._record_duration(2 * (self._context.now - started_at))
        queue = self.urgent if group in self.prioritized else self.waiting
        if queue or len(self.active) >= self._context.settings.max_concurrent_elections:
            queue[group] = None
        else:
            self._start_campaign(group)

    def prioritize(self, group: int) -> None:
        """Start elections for ``group`` before those of other groups, until ``deprioritize`` is called."""
        self.prioritized.add(group)
        if group in self.waiting:
            del self.waiting[group]
            self.request(group)

    def deprioritize(self, group: int) -> None:
        self.prioritized.discard(group)

    def run(self) -> None:
        """Give the slots of finished campaigns to queued groups. Call on every tick."""
        context = self._context
        role = self._role
        active = self.active
        for group in [group for group in active if role(group) not in _CANDIDATE_ROLES]:
            self._record_duration(context.now - active.pop(group))
        for queue in (self.urgent, self.waiting):
            while queue and len(active) < context.settings.max_concurrent_elections:
                group = next(iter(queue))
                del queue[group]
                self._start_campaign(group)

    def forget(self, group: int) -> None:
        """Drop all state for a group that is removed from this node."""
        self.active.pop(group, None)
        self.waiting.pop(group, None)
        self.urgent.pop(group, None)
        self.prioritized.discard(group)

    def _start_campaign(self, group: int) -> None:
        self._campaign(group)
        if self._role(group) in _CANDIDATE_ROLES:
            self.active[group] = self._context.now

    def _record_duration(self, duration: float) -> None:
        context = self._context
        context.election_duration += _EWMA_WEIGHT * (
            min(duration, _MAX_ELECTION_SAMPLE_S) - context.election_duration
        )
