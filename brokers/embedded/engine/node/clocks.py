"""The clock by which messages, queues and deduplication keys age, and the clock skew between machines.

A system clock can be stepped, and that must not make anything expire. So the system clock is used only as a
target to converge on, and never to measure elapsed time.
"""

from __future__ import annotations

import time
from collections.abc import Callable, Iterable
from typing import Final

from brokers.embedded.engine.control.clock_skew import PeerClocks
from brokers.embedded.engine.storage.sync_marker import CLOCK_SLOT, SyncMarker
from brokers.system.hardware import machine_boot_id

RATE_SCALE: Final = 10_000
MAX_SLEW: Final = 100
"""Maximum change of the clock's rate while it is being corrected, in units of ``1 / RATE_SCALE``."""
SLEW_PERIOD_NS: Final = 10 * 10**9
"""Time in which the clock would converge if the rate correction were unlimited."""
NS_PER_MS: Final = 10**6
MAX_TICK_GAP_S: Final = 0.5
"""A longer gap between two ticks means that the process was paused."""


def boot_time_ns() -> int:
    """Return the nanoseconds since the machine booted, including suspension. This clock cannot be set."""
    return time.clock_gettime_ns(time.CLOCK_BOOTTIME)


def monotonic_s() -> float:
    """Return the seconds of a clock that cannot be set, and that keeps running while the machine is suspended."""
    return time.clock_gettime_ns(time.CLOCK_BOOTTIME) / 1e9


class RunningTime:
    """The seconds for which this process has been running as of the last tick, excluding pauses.

    Timeouts of peers and clients use this clock. While the machine is suspended or migrated, or the event
    loop is blocked, their data waits unread in the sockets, so that time must not count against them.
    """

    def __init__(self, now: float) -> None:
        self._last = now
        self._seconds = 0.0

    def __call__(self) -> float:
        return self._seconds

    def read_at(self, now: float) -> float:
        """Return the running time at the monotonic time ``now``. An idle node's last tick can be long ago."""
        return self._seconds + min(max(0.0, now - self._last), MAX_TICK_GAP_S)

    def tick(self, now: float) -> None:
        """Advance to the monotonic time ``now``."""
        self._seconds += min(now - self._last, MAX_TICK_GAP_S)
        self._last = now


class SteadyClock:
    """Cluster-wide Unix time in milliseconds that advances steadily when a system clock is stepped.

    It slews toward the system clocks so slowly that no duration is off by more than 1%. It is stepped only before
    anything depends on it: a starting node resumes from the time saved in ``sync_marker`` and adopts the time of
    its peers.
    """

    def __init__(
        self,
        sync_marker: SyncMarker,
        ticks: Callable[[], int] = boot_time_ns,
        wall: Callable[[], float] = lambda: time.time(),
        boot: int | None = None,
    ) -> None:
        self.peer_clocks = PeerClocks()
        self.in_use = False
        """True once timestamps may depend on this clock. It must not be stepped after that."""
        self._offset_ms: int | None = None
        self._is_synchronized = False
        """True once the time was adopted from a peer whose clock is in use."""
        self._sync_marker = sync_marker
        self._ticks = ticks
        self._wall_clock = wall
        self._boot = machine_boot_id() if boot is None else boot
        self._since = ticks()
        self._slew = 0
        saved_boot, (saved_time, saved_ticks) = sync_marker.read(CLOCK_SLOT)
        if saved_boot and saved_boot == self._boot and saved_ticks <= self._since:
            self._base = saved_time + self._since - saved_ticks
        else:  # Only the system clock can tell how long the machine was off.
            self._base = max(saved_time, int(wall() * 1000) * NS_PER_MS)

    def now(self) -> int:
        """Return the Unix time in milliseconds."""
        return self._time_at(self._ticks()) // NS_PER_MS

    def _time_at(self, ticks: int) -> int:
        elapsed = ticks - self._since
        return self._base + elapsed + elapsed * self._slew // RATE_SCALE

    def _rebase(self, base: int, ticks: int, slew: int) -> None:
        self._base = base
        self._since = ticks
        self._slew = slew

    def on_peer_time(self, peer_time: int, in_use: bool, paused_s: float = 0.0) -> None:
        """Adopt a connecting peer's time, unless this clock is already in use.

        A peer whose clock is in use takes precedence over a peer that is starting too. Between two starting
        nodes the earlier time wins, because it cannot expire anything prematurely. If this process has been paused
        for ``paused_s``, the peer's reading may be that old, and a clock that is ahead by less is not set back.
        """
        if paused_s > MAX_TICK_GAP_S and 0 <= self.now() - peer_time <= 1000 * paused_s:
            return
        if not self.in_use and (in_use or (not self._is_synchronized and peer_time < self.now())):
            self._rebase(peer_time * NS_PER_MS, self._ticks(), 0)
            self._is_synchronized |= in_use

    def system_time(self, peers: Iterable[int]) -> int:
        """Return the median system time of this node and ``peers``, in Unix milliseconds."""
        return int((self._wall_clock() + self.peer_clocks.median_skew(peers)) * 1000)

    def check(self, peers: Iterable[int], is_cluster_empty: bool, offset_ms: int | None = None) -> None:
        """Adjust the clock's rate so that it approaches ``system_time``. Called about twice a second.

        If ``is_cluster_empty``, nothing can expire, so the clock is stepped instead. Nothing expires on a standby
        either, whose messages have the primary's timestamps: it steps to each new ``offset_ms`` from its system
        time.
        """
        ticks = self._ticks()
        now = self._time_at(ticks)
        target = (self.system_time(peers) + (offset_ms or 0)) * NS_PER_MS
        # Until the clock is in use, this node's metadata may be incomplete.
        if self.in_use and (is_cluster_empty or offset_ms not in (None, self._offset_ms)):
            now = target
            self._offset_ms = offset_ms
        slew = (target - now) * RATE_SCALE // SLEW_PERIOD_NS
        self._rebase(now, ticks, max(-MAX_SLEW, min(MAX_SLEW, slew)))
        self._sync_marker.record(CLOCK_SLOT, self._boot, (now, ticks))
