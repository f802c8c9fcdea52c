"""Estimates the offsets of other machines' clocks from the timestamps that they report."""

from __future__ import annotations

from collections import deque
from collections.abc import Iterable
from typing import Final

SKEW_SAMPLES: Final = 16
"""Number of recent clock readings used per peer.

A delayed reading makes the peer's clock appear to be behind, so the least delayed one is the most accurate.
"""


class PeerClocks:
    """Estimates the offsets of the peers' system clocks from this node's."""

    def __init__(self) -> None:
        self._samples: dict[int, deque[float]] = {}

    def skew(self, node: int, peer_time: float, now: float) -> float:
        """Record a report, and return the seconds by which the clock of ``node`` is ahead of this node's.

        ``peer_time`` is the time in the report and ``now`` the local time, both as Unix time in seconds.
        """
        samples = self._samples.setdefault(node, deque(maxlen=SKEW_SAMPLES))
        samples.append(now - peer_time)
        # Rounded, so that insignificant changes do not trigger updates for watchers.
        return round(-min(samples), 1) + 0.0

    def median_skew(self, nodes: Iterable[int]) -> float:
        """Return the seconds by which the median clock of this node and ``nodes`` is ahead of this node's.

        Nodes that see the same peers choose the same clock. With three or more nodes, a single wrong clock is
        never the median.
        """
        skews = sorted([0.0, *(-min(self._samples[node]) for node in nodes if node in self._samples)])
        return skews[(len(skews) - 1) // 2]
