"""A site whose status a test sets. tests/cluster/test_standby_commands.py runs the operations on real sites."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from dataclasses import replace
from typing import Any, Final

from brokers.adapters.control.standby import OtherSite, SiteStatus, Standby, StrandedQueue
from brokers.embedded.engine.control.api import StandbyInvitation
from brokers.embedded.engine.control.site_rows import ReplicationProgress

INVITATION: Final = "invitation-canary"
UNPAIRED: Final = SiteStatus(
    "test", "primary", 0, True, None, False, None, None, False, None, 0, 0, ReplicationProgress()
)


def other_site(**changes: Any) -> OtherSite:
    return replace(OtherSite("west", ("10.1.0.1:25672",), "primary", 1, 0.1, True), **changes)


def standby_site(**changes: Any) -> SiteStatus:
    """Return the status of a healthy standby, with ``changes``."""
    healthy = {"epoch": 1, "other_site": other_site(), "promotable": True, "recovery_point_s": 0.2}
    return replace(UNPAIRED, **{"role": "standby", "is_active": False, **healthy, **changes})


class FakeStandby(Standby):
    """Records commands in ``calls``. Each command replaces ``current`` with ``after_command``, if that is set."""

    def __init__(self, check_available: Callable[[], None]) -> None:
        self._check_available = check_available
        self.current = UNPAIRED
        self.after_command: SiteStatus | None = None
        self.calls: list[tuple[object, ...]] = []

    def status(self) -> SiteStatus:
        self._check_available()
        return self.current

    def invite(
        self, max_lag_s: float | None = None, addresses: Sequence[str] = (), *, rehearsal: bool = False
    ) -> StandbyInvitation:
        self._record("invite", max_lag_s, list(addresses))
        return StandbyInvitation(invitation=INVITATION, seconds=3600)

    def follow(self, invitation: str, max_lag_s: float | None = None, addresses: Sequence[str] = ()) -> None:
        self._record("follow", invitation)

    def switch_over(self, epoch: int) -> None:
        self._record("switch_over", epoch)

    def promote(
        self, epoch: int, *, force: bool = False, skip_wait: bool = False, needs_lease: bool = False
    ) -> None:
        self._record("promote", epoch, force, skip_wait)

    def stranded(self) -> list[StrandedQueue]:
        return []

    def rejoin(self, saved_messages: int) -> None:
        self._record("rejoin", saved_messages)

    def set_max_lag(self, max_lag_s: float | None) -> None:
        self._record("set_max_lag", max_lag_s)

    def continue_alone(self) -> None:
        self._record("continue_alone")

    def detach(self) -> None:
        self._record("detach")

    def _record(self, *call: object) -> None:
        self._check_available()
        self.calls.append(call)
        self.current = self.after_command or self.current
