"""Decides whether this node may serve clients, given the role of its site and the lag limit.

The lag limit is a lease. The standby acknowledges a round after it has committed that the round is complete, and
the node may then serve until ``max_lag_s`` after *it* answered that round's poll. A forced promotion stops the
acknowledgements, and waits as long from the last commit. Only durations are compared, never the clocks of two
machines.

A primary is *held* while it may have been replaced: its lease has expired, or it has restarted and is *in doubt*
about its role. A held node confirms, delivers, expires, drops and forwards nothing. A node that is only in doubt
serves the queues that clients use, because a primary without a lease has to serve without its standby.
"""

from __future__ import annotations

import asyncio
import logging
from contextlib import suppress
from math import inf

from brokers.embedded.engine.control.waits import REPORT_WAIT_AFTER_S, SITE_HELD
from brokers.embedded.engine.core.metadata import site_pair
from brokers.embedded.engine.core.metadata.events import Event, SiteChanged
from brokers.embedded.engine.core.metadata.replicated_definitions import affects_standby
from brokers.embedded.engine.core.metadata.site import Site
from brokers.embedded.engine.core.metadata.state_machine import Metadata
from brokers.embedded.engine.node.clocks import monotonic_s

LAG_EXCEEDED = "the standby site has not acknowledged within the lag limit"
CONNECTED_WITHIN_S = 3.0
"""The other site counts as connected for this long after it has answered."""
REFUSE_CLIENTS_AFTER_S = 60.0
"""A primary that the lag limit has blocked for this long refuses clients, so that they try the other site."""
CHECKPOINT_INTERVAL_S = 5.0
"""The interval for sending link checkpoints to the standby. Each makes it read all definitions again."""

_log = logging.getLogger(__name__)


class SiteGuard:
    """This node's view of its site."""

    def __init__(self, metadata: Metadata) -> None:
        self._metadata = metadata
        self.acknowledged_at = -inf
        """The time (``monotonic_s``) of this node's last poll that the standby has acknowledged."""
        self.knows_role = False
        """False from the start of the process until it is known that the other site has not taken over."""
        self.is_hold_reported = False
        self._held_since = inf
        self.contact: tuple[site_pair.SiteReport, float, str] | None = None
        """The last report of the other site, its time (``monotonic_s``), and the key of that site."""
        self.definitions_version = 0
        """Incremented whenever the replicated definitions may have changed. Valid only in this process."""
        self._last_progress = (0, monotonic_s())
        """The standby's ``synced_at``, and a time at or after its commit."""
        self._unblocked_at = monotonic_s()
        self._checkpoint_count = 0
        self._checkpoints_due_at = 0.0
        self._changed = asyncio.Event()

    @property
    def site(self) -> Site:
        return self._metadata.state.site

    def limit_format(self, supported: int) -> int:
        """Return the highest cluster format that the other site permits. See ``site_pair.limit_format``."""
        report, received_at, key = self.contact or (None, -inf, "")
        # The other site may have been rolled back since an older report.
        is_current = key == self.site.key and monotonic_s() - received_at < CONNECTED_WITHIN_S
        return site_pair.limit_format(self.site, report if is_current else None, supported)

    def is_lag_exceeded(self) -> bool:
        site = self._metadata.state.site
        return site.lease_s is not None and site_pair.is_lease_expired(
            site, monotonic_s() - self.acknowledged_at
        )

    def is_in_doubt(self) -> bool:
        return not self.knows_role and self.site.is_replaceable

    def is_held(self) -> bool:
        return self.is_in_doubt() or self.is_lag_exceeded()

    def can_act(self) -> bool:
        """Return whether this node may start work of its own, such as links and wills."""
        return self.site.role == "primary" and not self.is_held()

    def is_active(self) -> bool:
        return self._metadata.state.site.role == "primary" and not self.is_lag_exceeded()

    def refusal(self) -> str | None:
        """Return the reason why applications may not connect, or None."""
        if self.site.role != "primary":
            return self.site.refusal()
        if self.is_lag_exceeded() and monotonic_s() - self._unblocked_at >= REFUSE_CLIENTS_AFTER_S:
            return f"{LAG_EXCEEDED}, and may have been promoted; connect to the active site"
        return None

    def tick(self) -> None:
        """Note when the primary was last allowed to serve, and when the standby's progress was last committed."""
        if self.site.key and not self.is_lag_exceeded():
            self._unblocked_at = monotonic_s()
        if self.site.synced_at != self._last_progress[0]:
            self._last_progress = self.site.synced_at, monotonic_s()
        self._announce_checkpoints()

    def report_hold(self, *, is_serving: bool) -> None:
        """Report a hold that lasts. On a node that is starting or has no majority, the standby is not the cause."""
        if not self.is_held() or not (is_serving or self.is_hold_reported):
            self.is_hold_reported = False
            self._held_since = inf
        elif not self.is_hold_reported:
            self._held_since = min(self._held_since, monotonic_s())
            if monotonic_s() - self._held_since >= REPORT_WAIT_AFTER_S:
                self.is_hold_reported = True
                _log.warning(SITE_HELD)

    def _announce_checkpoints(self) -> None:
        count = self._metadata.state.checkpoint_count
        if count != self._checkpoint_count and monotonic_s() >= self._checkpoints_due_at:
            self._checkpoint_count = count
            self._checkpoints_due_at = monotonic_s() + CHECKPOINT_INTERVAL_S
            self.definitions_version += 1

    def promotion_wait_s(self, other: site_pair.SiteReport | None) -> float | None:
        """Return the seconds until the primary's lease has ended, or None if it does not depend on one."""
        self.tick()
        return site_pair.promotion_wait_s(self.site, monotonic_s() - self._last_progress[1], other)

    def on_event(self, event: Event) -> None:
        if affects_standby(self._metadata.state, event):
            self.definitions_version += 1
        if isinstance(event, SiteChanged):
            if event.before.key != event.after.key or event.after.role not in site_pair.SOURCE_ROLES:
                self.acknowledged_at = -inf
            self._checkpoints_due_at = 0.0  # The last round of a switchover must have them.
            self._announce_checkpoints()
            self._changed.set()
            self._changed = asyncio.Event()

    async def wait_for_change(self, version: int, timeout_s: float) -> None:
        """Wait until the site's version differs from ``version``. A paired site waits for at most ``timeout_s``."""
        if self.site.version == version:
            with suppress(TimeoutError):
                async with asyncio.timeout(timeout_s if self.site.key else None):
                    await self._changed.wait()
