"""Controls the embedded cluster's role in a pair of sites, through its nodes' control API."""

from __future__ import annotations

from collections.abc import Sequence

from brokers.adapters.control.calls import ControlCalls
from brokers.embedded.engine.control import api
from brokers.embedded.engine.control.api.standby import MIN_MAX_LAG_S as MIN_MAX_LAG_S
from brokers.embedded.engine.control.api.standby import StandbyInvitation
from brokers.embedded.engine.control.site_rows import LaggingQueue as LaggingQueue
from brokers.embedded.engine.control.site_rows import OtherSite as OtherSite
from brokers.embedded.engine.control.site_rows import SiteStatus as SiteStatus
from brokers.embedded.engine.control.site_rows import StrandedQueue as StrandedQueue
from brokers.embedded.engine.core.metadata.site import LOCAL_VHOSTS as LOCAL_VHOSTS
from brokers.embedded.engine.core.metadata.site import ROLLBACK_VHOST as ROLLBACK_VHOST


class Standby(ControlCalls):
    """Controls this cluster's side of a pair of sites. All methods raise ``ClusterError`` subclasses.

    ``addresses`` are the ``host:port`` pairs at which the other site reaches this one, if not those of the nodes.
    """

    def status(self) -> SiteStatus:
        """Return the role of this site, and the state of the replication."""
        return self._call(api.StandbyStatus())

    def invite(
        self, max_lag_s: float | None = None, addresses: Sequence[str] = (), *, rehearsal: bool = False
    ) -> StandbyInvitation:
        """Return a secret, one-time invitation for a standby, or for a temporary copy of this standby."""
        return self._call(api.StandbyInvite(max_lag_s, addresses, rehearsal))

    def follow(self, invitation: str, max_lag_s: float | None = None, addresses: Sequence[str] = ()) -> None:
        """Pair this cluster, which must have no queues or be fenced, with the site that created ``invitation``."""
        self._call(api.StandbyFollow(invitation, max_lag_s, addresses))

    def switch_over(self, epoch: int) -> None:
        """Start to reverse the roles, unless ``epoch`` has ended. The sites finish or cancel on their own."""
        self._call(api.StandbySwitchover(epoch))

    def promote(
        self, epoch: int, *, force: bool = False, skip_wait: bool = False, needs_lease: bool = False
    ) -> None:
        """Start to make this site the primary without the other site, unless ``epoch`` has ended."""
        self._call(api.StandbyPromote(epoch, force, skip_wait, needs_lease))

    def stranded(self) -> list[StrandedQueue]:
        """On a fenced site, return the queues with messages that the active site never received."""
        return self._call(api.StandbyStranded())

    def rejoin(self, saved_messages: int) -> None:
        """Make a fenced site the standby. Refused if it has more stranded messages than ``saved_messages``."""
        self._call(api.StandbyRejoin(saved_messages))

    def set_max_lag(self, max_lag_s: float | None) -> None:
        """Set or remove the primary's lag limit. A weaker one applies once the standby has acknowledged it."""
        self._call(api.StandbySetMaxLag(max_lag_s))

    def continue_alone(self) -> None:
        """Suspend the lag limit without the standby's consent."""
        self._call(api.StandbyContinueAlone())

    def detach(self) -> None:
        """Make a primary forget the other site, and revoke that site's credential."""
        self._call(api.StandbyDetach())
