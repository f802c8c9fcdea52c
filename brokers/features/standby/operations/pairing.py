"""The operations that pair two sites, limit the lag between them, and separate them."""

from __future__ import annotations

from collections.abc import Iterator
from math import inf
from typing import Annotated, ClassVar

from pydantic import Field

from brokers import models
from brokers.adapters.control.standby import MIN_MAX_LAG_S, SiteStatus
from brokers.adapters.interfaces.cluster import Cluster
from brokers.domain.counts import UNKNOWN
from brokers.domain.effects import Effect
from brokers.domain.errors import RequestRejected
from brokers.features.standby.operations.base import SiteOperation, require_other_site, require_primary
from brokers.features.standby.status import describe_site
from brokers.framework.operations.base import Plan, PreconditionFailed, Report, current_secret, refuse_if
from brokers.framework.operations.parameters import Length, LongSecret, Name, Parameters
from brokers.framework.operations.results import OmitIfNone, Result
from brokers.text.formatting import duration
from brokers.text.translatable import gettext as _
from brokers.text.translatable import gettext_lazy, gettext_noop


class MaxLagParameters(Parameters):
    max_lag: Annotated[float, Field(ge=MIN_MAX_LAG_S, le=86_400)] | None = Field(
        default=None,
        title=gettext_noop("Max lag in seconds"),
        description=gettext_noop("The primary stops serving if the standby is this many seconds behind."),
    )


class PairingParameters(MaxLagParameters):
    addresses: Annotated[list[Name], Length(16)] = Field(
        default=[],
        title=gettext_noop("Addresses of this site"),
        description=gettext_noop("The HOST:PORT at which the other site connects, if not that of the nodes."),
    )


class FollowParameters(PairingParameters):
    invitation: LongSecret = Field(
        default=None,
        title=gettext_noop("Invitation"),
        description=gettext_noop("The invitation from the primary site."),
    )


def _describe_max_lag(max_lag: float | None) -> str:
    if max_lag is None:
        return _("Without a lag limit, the primary keeps serving however far the standby is behind.")
    return _(
        "Once the standby has synced, the primary blocks publishers and deliveries whenever the standby is "
        "more than %s behind, also if the standby is down."
    ) % duration(max_lag)


def _describe_pending(enforced_lag_s: float) -> str:
    return _("The limit of %s applies until the standby has acknowledged the change.") % duration(
        enforced_lag_s
    )


def _detach_blocker(status: SiteStatus) -> str | None:
    """Return why the standby cannot be detached or replaced now, or None."""
    if not status.is_lag_enforced or require_other_site(status).is_connected:
        return None
    return _("The standby is unreachable, and relies on the lag limit. If it is lost, continue alone first.")


class InvitationResult(Result):
    invitation: OmitIfNone[str] = None
    """The secret, which is absent from the stored result."""
    seconds: float
    """The time for which the invitation is valid."""


class InviteStandby(SiteOperation[PairingParameters, InvitationResult]):
    """Creates the one-time invitation with which another cluster becomes the standby."""

    name: ClassVar[str] = "standby-invite"
    title = gettext_lazy("Invite standby")
    parameter_model = PairingParameters
    result_model = InvitationResult
    secret_result = "invitation"  # noqa: S105  a key, not a secret

    def _build_plan(
        self, row: models.Cluster, cluster: Cluster, params: PairingParameters
    ) -> Plan[PairingParameters]:
        status = cluster.standby().status()
        require_primary(status)
        warnings = [_("Anyone who has the invitation can copy all messages and users. Send it securely.")]
        if status.other_site is not None:
            warnings.append(
                _("Its first use replaces the current standby, %s.") % describe_site(status.other_site)
            )
            warnings += filter(None, [_detach_blocker(status)])
        lines = (_("A one-time invitation is created and shown once."), _describe_max_lag(params.max_lag))
        return Plan(lines, tuple(warnings), params=params, effects=[Effect("change", "site")])

    def run(self, cluster: Cluster, params: PairingParameters, report: Report) -> InvitationResult:
        reply = cluster.standby().invite(params.max_lag, params.addresses)
        return InvitationResult(invitation=reply.invitation, seconds=reply.seconds)

    def verify_result(
        self, cluster: Cluster, params: PairingParameters, result: InvitationResult
    ) -> Iterator[str]:
        if cluster.standby().status().role != "primary":
            yield _("This site is no longer the primary, so the invitation cannot be used.")

    def summary(self, result: InvitationResult) -> str:
        return _("Created an invitation, which can be used once within %s.") % duration(result.seconds)


class FollowResult(Result):
    primary: str
    role: str


class FollowPrimary(SiteOperation[FollowParameters, FollowResult]):
    """Pairs an empty cluster, or a fenced site that was detached, with the site that created an invitation."""

    name: ClassVar[str] = "standby-follow"
    title = gettext_lazy("Follow primary")
    parameter_model = FollowParameters
    result_model = FollowResult

    def _build_plan(
        self, row: models.Cluster, cluster: Cluster, params: FollowParameters
    ) -> Plan[FollowParameters]:
        status = cluster.standby().status()
        if status.role == "fenced":
            line = _("This site is paired again. It stays fenced, and keeps its messages until it rejoins.")
            return Plan((line,), params=params, effects=[Effect("change", "site")])
        if status.other_site is not None:
            raise PreconditionFailed(_("This cluster already belongs to a pair of sites."))
        if any(queue.replicated for queue in cluster.snapshot().application_queues):
            raise PreconditionFailed(
                _("This cluster has queues. Only an empty cluster can become a standby.")
            )
        lines = [
            _("This cluster copies the primary's queues, follows their changes, and refuses AMQP clients.")
        ]
        if params.max_lag is not None:
            lines.append(_describe_max_lag(params.max_lag))
        warning = _(
            "The primary's virtual hosts, users, permissions and policies replace those of this cluster."
        )
        effects = [
            Effect("change", "site"),
            Effect("drop", "vhost", count=UNKNOWN),
            Effect("drop", "user", count=UNKNOWN),
        ]
        return Plan(tuple(lines), (warning,), params=params, effects=effects)

    def run(self, cluster: Cluster, params: FollowParameters, report: Report) -> FollowResult:
        if params.invitation is None:
            raise RequestRejected(_("The request contains no invitation. Nothing was changed."))
        standby = cluster.standby()
        standby.follow(current_secret().strip(), params.max_lag, params.addresses)
        status = standby.status()
        return FollowResult(primary=describe_site(require_other_site(status)), role=status.role)

    def verify_result(
        self, cluster: Cluster, params: FollowParameters, result: FollowResult
    ) -> Iterator[str]:
        status = cluster.standby().status()
        if (
            status.role not in ("standby", "fenced")
            or status.other_site is None
            or not status.other_site.is_connected
        ):
            yield _("This cluster is not connected to the primary as its standby.")

    def summary(self, result: FollowResult) -> str:
        if result.role == "fenced":
            return _("This site is paired with %(primary)s, and can rejoin.") % {"primary": result.primary}
        return _("This cluster is now the standby of %(primary)s.") % {"primary": result.primary}


class MaxLagResult(Result):
    max_lag_s: float | None
    enforced_lag_s: float | None


class SetMaxLag(SiteOperation[MaxLagParameters, MaxLagResult]):
    """Sets or removes the primary's lag limit."""

    name: ClassVar[str] = "standby-max-lag"
    title = gettext_lazy("Set lag limit")
    parameter_model = MaxLagParameters
    result_model = MaxLagResult

    def _build_plan(
        self, row: models.Cluster, cluster: Cluster, params: MaxLagParameters
    ) -> Plan[MaxLagParameters]:
        status = cluster.standby().status()
        require_other_site(status)
        require_primary(status)
        lines = [_describe_max_lag(params.max_lag)]
        if status.enforced_lag_s is not None and (params.max_lag or inf) > status.enforced_lag_s:
            lines.append(_describe_pending(status.enforced_lag_s))
        effects = [Effect("change", "site")]
        return Plan(
            tuple(lines), tuple(filter(None, [_detach_blocker(status)])), params=params, effects=effects
        )

    def run(self, cluster: Cluster, params: MaxLagParameters, report: Report) -> MaxLagResult:
        cluster.standby().set_max_lag(params.max_lag)
        return MaxLagResult(
            max_lag_s=params.max_lag, enforced_lag_s=cluster.standby().status().enforced_lag_s
        )

    def verify_result(
        self, cluster: Cluster, params: MaxLagParameters, result: MaxLagResult
    ) -> Iterator[str]:
        if cluster.standby().status().max_lag_s != params.max_lag:
            yield _("The cluster reports a different lag limit.")

    def summary(self, result: MaxLagResult) -> str:
        if result.enforced_lag_s is not None and result.enforced_lag_s != result.max_lag_s:
            return _describe_pending(result.enforced_lag_s)
        if result.max_lag_s is None:
            return _("Removed the lag limit.")
        return _("Set the lag limit to %s.") % duration(result.max_lag_s)


class ContinueAlone(SiteOperation[Parameters, Result]):
    """Lets the primary serve without its standby: suspends the lag limit, and confirms the role after a restart."""

    name: ClassVar[str] = "standby-continue-alone"
    title = gettext_lazy("Continue alone")
    parameter_model = Parameters
    result_model = Result
    success_message = gettext_noop("This site continues alone until the standby has caught up.")

    def _build_plan(self, row: models.Cluster, cluster: Cluster, params: Parameters) -> Plan[Parameters]:
        status = cluster.standby().status()
        other = require_other_site(status)
        require_primary(status)
        if not (status.is_lag_enforced or status.is_in_doubt):
            raise PreconditionFailed(_("This site does not wait for its standby."))
        line = _(
            "This site serves without the standby. The lag limit applies again when the standby has caught up."
        )
        warning = _(
            "Two active sites are possible: a promotion of %s would now create two active sites, and it may "
            "have been promoted already. Make sure that it is stopped, or agree with its operator."
        ) % describe_site(other)
        effects = [Effect("interrupt", "site")]
        return Plan((line,), (warning,), {"epoch": status.epoch}, params, effects=effects)

    def run(self, cluster: Cluster, params: Parameters, report: Report) -> Result:
        cluster.standby().continue_alone()
        return Result()

    def verify_result(self, cluster: Cluster, params: Parameters, result: Result) -> Iterator[str]:
        if not cluster.standby().status().is_active:
            yield _("This site does not serve clients.")


class DetachStandby(SiteOperation[Parameters, Result]):
    """Makes the primary forget the other site, and revokes that site's credential."""

    name: ClassVar[str] = "standby-detach"
    title = gettext_lazy("Detach standby")
    parameter_model = Parameters
    result_model = Result
    success_message = gettext_noop("Detached the standby. This cluster is no longer replicated.")

    def _build_plan(self, row: models.Cluster, cluster: Cluster, params: Parameters) -> Plan[Parameters]:
        status = cluster.standby().status()
        other = require_other_site(status)
        require_primary(status)
        refuse_if(_detach_blocker(status))
        line = _(
            "The replication to %s ends, and its credential and the lag limit are removed."
        ) % describe_site(other)
        warning = _("The other site retains its messages. If it is promoted, nothing will fence this site.")
        effects = [Effect("delete", "site", name=other.name)]
        return Plan((line,), (warning,), {"other_site": other.name}, params, effects=effects)

    def run(self, cluster: Cluster, params: Parameters, report: Report) -> Result:
        cluster.standby().detach()
        return Result()

    def verify_result(self, cluster: Cluster, params: Parameters, result: Result) -> Iterator[str]:
        if cluster.standby().status().other_site is not None:
            yield _("The cluster still has a standby.")
