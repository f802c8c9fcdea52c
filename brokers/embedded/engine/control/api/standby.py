"""The standby site."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Annotated, Final

from msgspec import Meta, Struct

from brokers.embedded.engine.control.api.base import COMMIT_TIMEOUT_S, Command, Natural, declare
from brokers.embedded.engine.control.site_rows import SiteStatus, StrandedQueue

MIN_MAX_LAG_S: Final = 2.0
"""The lowest lag limit. A lower one would block the primary whenever a node of the standby fails."""
MaxLag = Annotated[float, Meta(ge=MIN_MAX_LAG_S, le=86_400)]
Addresses = Annotated[Sequence[Annotated[str, Meta(max_length=300)]], Meta(max_length=16)]
"""The ``host:port`` of cluster ports, or of a load balancer in front of them. One node is enough."""


@declare("standby_status", "read", works_in_minority=True)
class StandbyStatus(Command[SiteStatus]):
    """Return the role of this site, and the state of the replication."""


class StandbyInvitation(Struct, frozen=True):
    invitation: str
    seconds: float


@declare("standby_invite", "write")
class StandbyInvite(Command[StandbyInvitation]):
    """Create the invitation for a standby. Its first use replaces the current standby, if there is one.

    With ``rehearsal``, a standby invites a temporary cluster to copy it. ``addresses`` replace those of the nodes.
    """

    max_lag_s: MaxLag | None = None
    addresses: Addresses = ()
    rehearsal: bool = False


@declare("standby_follow", "write", timeout_s=30)
class StandbyFollow(Command[None]):
    """Pair this cluster, which must have no queues or be fenced, with the site that created ``invitation``."""

    invitation: str
    max_lag_s: MaxLag | None = None
    addresses: Addresses = ()


@declare("standby_switchover", "idempotent", timeout_s=COMMIT_TIMEOUT_S)
class StandbySwitchover(Command[None]):
    """Start to reverse the roles of the sites, unless ``epoch`` has already ended. Either site accepts this.

    The sites finish on their own. The switchover is complete when this site has a higher epoch, and was
    canceled if the primary is active again in ``epoch``.
    """

    epoch: Natural
    invitation: str | None = None
    """Set by the node if the other site has forwarded the call."""


@declare("standby_promote", "idempotent", timeout_s=COMMIT_TIMEOUT_S)
class StandbyPromote(Command[None]):
    """Start to make this site the primary without the other site, unless ``epoch`` has already ended.

    The site is ``promoting`` for ``promotion_wait_s``. ``force`` accepts a standby that is not promotable, and
    ``skip_wait`` the risk of two active sites. With ``needs_lease``, it is refused if nothing stops the primary.
    """

    epoch: Natural
    force: bool = False
    skip_wait: bool = False
    needs_lease: bool = False


@declare("standby_stranded", "read", timeout_s=60)
class StandbyStranded(Command[list[StrandedQueue]]):
    """On a fenced site, list the queues with messages that the active site never received."""


@declare("standby_rejoin", "idempotent", timeout_s=60)
class StandbyRejoin(Command[None]):
    """Make a fenced site the standby, which discards its stranded messages.

    It is refused unless ``saved_messages`` is at least their number.
    """

    saved_messages: Natural


@declare("standby_set_max_lag", "idempotent", timeout_s=COMMIT_TIMEOUT_S)
class StandbySetMaxLag(Command[None]):
    """Set or remove the primary's lag limit. A weaker one applies once the standby has acknowledged it."""

    max_lag_s: MaxLag | None = None


@declare("standby_continue_alone", "idempotent", timeout_s=COMMIT_TIMEOUT_S)
class StandbyContinueAlone(Command[None]):
    """Suspend the lag limit without the standby's consent, whose promotion would then leave two active sites."""


@declare("standby_detach", "idempotent", timeout_s=COMMIT_TIMEOUT_S)
class StandbyDetach(Command[None]):
    """Make a primary forget the other site, and revoke its credential. It must first release the lag limit."""
