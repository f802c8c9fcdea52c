"""Decides when a node that has started is a full voter again, so that the next one may be stopped."""

from __future__ import annotations

from typing import Final

LEADER_WAIT_S: Final = 15.0
"""Stop waiting for replicas without a leader once their number has not changed for this long."""


class CatchUp:
    """Tracks whether a starting node has caught up, which means that all of its replicas vote.

    The result is final: a replica that is added later must not take a serving node out of a load balancer. The same
    applies to a queue without a majority, whose replica cannot catch up.
    """

    def __init__(self) -> None:
        self.is_done = False
        self._leaderless = 0
        self._changed_at = 0.0

    def observe(self, now: float, *, filling: int, leaderless: int) -> None:
        """Record the numbers of non-voting replicas that are catching up (``filling``) and that have no leader."""
        if filling or leaderless != self._leaderless:
            self._leaderless = leaderless
            self._changed_at = now
        self.is_done |= not filling and (not leaderless or now - self._changed_at >= LEADER_WAIT_S)
