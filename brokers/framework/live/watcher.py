"""One thread per cluster follows its change stream and keeps this process's ``State`` current."""

from __future__ import annotations

import asyncio
import logging
import threading
from collections.abc import Callable
from typing import Final

from brokers import adapters, models
from brokers.adapters.interfaces.statistics import Statistics
from brokers.domain.types import ClusterUpdate
from brokers.framework.live.history import SAMPLE_INTERVAL_S
from brokers.framework.live.state import Delta, State
from brokers.system import clock
from brokers.system.network.change_stream import Follower
from brokers.system.watchdog import Deadline

logger = logging.getLogger(__name__)

Listener = Callable[[Delta], None]
"""Called in the watcher thread after each change. It must not block."""

INITIAL_STATE_TIMEOUT_S: Final = 3.0
"""The time that pages wait for the first state after a watcher starts."""
DISPLAY_GRACE_S: Final = 30.0
"""Changes arrive without delay for this long after the last live page was closed."""


class ClusterWatcher(Follower[ClusterUpdate]):
    """Follows one cluster's changes until it is stopped or the process exits."""

    def __init__(
        self,
        cluster: Statistics,
        name: str,
        connection_key: object = None,
        listeners: tuple[Listener, ...] = (),
    ) -> None:
        super().__init__(f"watch {name}", lambda: cluster.watch_adaptively(self._is_displayed))
        self.displayed_until = 0.0
        """The monotonic time until which a live page is assumed to be open."""
        self.state = State()
        self.connection_key = connection_key
        """Identifies the connection settings that this watcher was started with, to detect a change."""
        self.started_at = clock.monotonic()
        self.listeners = listeners

    def add_listener(self, listener: Listener) -> None:
        """Call ``listener`` for every future change."""
        self.listeners += (listener,)

    def _is_displayed(self) -> bool:
        return clock.monotonic() < self.displayed_until

    def _apply(self, change: ClusterUpdate) -> None:
        self._notify(self.state.apply(change))

    def _on_lost(self, error: Exception | None) -> None:
        reason = "the change stream ended"
        if error is not None:  # Adapters report an unreachable cluster as a change, so this is unexpected.
            logger.error("%s failed; retrying", self._name, exc_info=error)
            reason = f"the console could not process the cluster's response: {error}"
        self._apply(ClusterUpdate(lost=reason))

    async def _follow(self) -> None:
        sampler = asyncio.create_task(self._sample_periodically())
        try:
            await super()._follow()
        finally:
            sampler.cancel()

    async def _sample_periodically(self) -> None:
        with Deadline(f"the thread '{self._name}'") as deadline:
            while True:
                await asyncio.sleep(SAMPLE_INTERVAL_S)
                self._notify(self.state.sample())
                deadline.renew()

    def _notify(self, delta: Delta) -> None:
        for listener in self.listeners:
            listener(delta)


_watchers: dict[int, ClusterWatcher] = {}
_lock = threading.Lock()


def statistics_of(cluster: models.Cluster) -> Statistics:
    """Return the reads that may be stale. An import contract keeps operations from using this package."""
    return adapters.connect(cluster.kind, cluster.settings)


def get_watcher(cluster: models.Cluster) -> ClusterWatcher:
    """Return this process's watcher for a cluster, starting it on first use."""
    watcher = _watchers.get(cluster.pk)
    if watcher is None:
        with _lock:
            watcher = _watchers.get(cluster.pk)
            if watcher is None:
                watcher = _watchers[cluster.pk] = _start_watcher(cluster)
    return watcher


def mark_displayed(cluster_id: int) -> None:
    """Request a cluster's changes without delay, because a live page shows it."""
    if watcher := _watchers.get(cluster_id):
        watcher.displayed_until = clock.monotonic() + DISPLAY_GRACE_S


def restart_if_reconfigured(cluster: models.Cluster) -> None:
    """Restart the watcher if the freshly loaded ``cluster`` has different connection settings."""
    watcher = _watchers.get(cluster.pk)
    if watcher is None or watcher.connection_key == cluster.connection_key:
        return
    with _lock:
        old_watcher = _watchers[cluster.pk]
        if old_watcher.connection_key != cluster.connection_key:
            _watchers[cluster.pk] = _start_watcher(cluster, old_watcher.listeners)
            old_watcher.stop()


def _start_watcher(cluster: models.Cluster, listeners: tuple[Listener, ...] = ()) -> ClusterWatcher:
    watcher = ClusterWatcher(statistics_of(cluster), cluster.slug, cluster.connection_key, listeners)
    watcher.displayed_until = watcher.started_at + DISPLAY_GRACE_S
    watcher.start()
    return watcher


def get_state(cluster: models.Cluster) -> State:
    """Return the cluster's current state, limited to ``cluster.scope``.

    If the watcher has just started, wait briefly for its first state.
    """
    watcher = get_watcher(cluster)
    # The deadline is relative to the watcher's start, so an unreachable cluster delays only the first pages.
    watcher.state.is_initialized.wait(
        max(0.0, watcher.started_at + INITIAL_STATE_TIMEOUT_S - clock.monotonic())
    )
    return watcher.state.scoped_to(cluster.scope)
