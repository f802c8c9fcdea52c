"""The operations that change the active site: the planned switchover, and the forced promotion."""

from __future__ import annotations

from collections.abc import Generator, Iterator
from typing import ClassVar, Final

from pydantic import Field

from brokers import models
from brokers.adapters.control.standby import SiteStatus
from brokers.adapters.interfaces.cluster import Cluster
from brokers.domain.counts import UNKNOWN, Count
from brokers.domain.effects import Effect
from brokers.domain.errors import RequestRejected
from brokers.features.standby.operations.base import SiteOperation, require_other_site
from brokers.features.standby.status import (
    describe_excluded_queues,
    describe_failed_definitions,
    describe_lag,
    describe_site,
)
from brokers.framework.operations.base import (
    BackgroundOperation,
    Job,
    Plan,
    PreconditionFailed,
    Step,
)
from brokers.framework.operations.parameters import Internal, Parameters
from brokers.framework.operations.results import Cursor, OmitIfNone, Result
from brokers.system import clock
from brokers.text.formatting import duration
from brokers.text.translatable import format_plural, gettext_lazy, gettext_noop, join_texts
from brokers.text.translatable import gettext as _

POLL_INTERVAL_S: Final = 0.2
SWITCHOVER_TIMEOUT_S: Final = 120.0
STALE_ROLE_S: Final = 5.0
"""Time after the start of a switchover in which a standby may still report the primary's earlier role."""
MAX_LISTED_QUEUES: Final = 20
SWITCHING_ROLES: Final = ("draining", "demoted")


class EpochParameters(Parameters):
    epoch: Internal[int] = Field(default=0, description="The epoch that the operation ends.")


class PromoteParameters(EpochParameters):
    force: bool = Field(
        default=False,
        title=gettext_noop("Force"),
        description=gettext_noop("Promote even if the standby is not promotable, as during its first sync."),
    )
    skip_wait: bool = Field(
        default=False,
        title=gettext_noop("Skip the wait"),
        description=gettext_noop(
            "Do not wait for the lag limit to stop the primary. Both sites can be active."
        ),
    )
    needs_lease: Internal[bool] = Field(default=False, description="The plan has excluded two active sites.")


class RoleChange[E: EpochParameters, R: Result, C: Cursor](SiteOperation[E, R], BackgroundOperation[E, R, C]):
    """An operation that the brokers complete on their own. Naming the epoch makes it safe to repeat."""

    unit = ""
    runs_on_cluster = True

    def halt(self, cluster: Cluster, job: Job[E, C]) -> None:
        raise RequestRejected(_("the console cannot stop a change of roles; check the status of both sites"))


def _primary_role(status: SiteStatus) -> str | None:
    """Return the role of the site that serves, or last served, the current epoch."""
    return require_other_site(status).role if status.role == "standby" else status.role


class SwitchoverResult(Result):
    role: str
    epoch: int


class SwitchoverCursor(Cursor):
    started_at: OmitIfNone[float] = None


class Switchover(RoleChange[EpochParameters, SwitchoverResult, SwitchoverCursor]):
    """Reverses the roles of the primary and the standby without losing a message."""

    name: ClassVar[str] = "standby-switchover"
    title = gettext_lazy("Switch over")
    parameter_model = EpochParameters
    result_model = SwitchoverResult
    cursor_model = SwitchoverCursor

    def _build_plan(
        self, row: models.Cluster, cluster: Cluster, params: EpochParameters
    ) -> Plan[EpochParameters]:
        status = cluster.standby().status()
        other = require_other_site(status)
        if status.role in ("fenced", "promoting") or other.role in ("fenced", "promoting"):
            raise PreconditionFailed(_("A site was promoted by force. The former primary must rejoin first."))
        if _primary_role(status) not in SWITCHING_ROLES:  # Otherwise this run waits for that switchover.
            if not other.is_connected:
                raise PreconditionFailed(
                    _(
                        "%s is unreachable, and a switchover needs both sites. If the primary is lost, promote "
                        "the standby."
                    )
                    % describe_site(other)
                )
            if not status.promotable:
                raise PreconditionFailed(_not_promotable(status))
            if failures := list(describe_failed_definitions(status)):
                raise PreconditionFailed(join_texts(" ", failures))
        is_standby = status.role == "standby"
        lines = (
            _("The primary stops its deliveries, waits briefly for acks, and disconnects its clients."),
            _("This site becomes the primary once it has every message, and %s becomes its standby.")
            % describe_site(other)
            if is_standby
            else _("%s becomes the primary once it has every message, and this site becomes its standby.")
            % describe_site(other),
        )
        warnings = [_("Clients must be able to connect to the new primary.")]
        if is_standby:  # Only the primary knows their number.
            warnings.append(_("The primary's transient queues are not replicated. Their messages are lost."))
        elif status.transient_queues:
            warnings.append(
                format_plural(
                    "%(count)s transient queue is not replicated. Its messages are lost.",
                    "%(count)s transient queues are not replicated. Their messages are lost.",
                    status.transient_queues,
                )
            )
        effects = [
            Effect("interrupt", "site"),
            Effect("drop", "queue", count=UNKNOWN if is_standby else Count.exact(status.transient_queues)),
        ]
        return Plan(
            lines,
            tuple(warnings),
            {"epoch": status.epoch},
            params.replace(epoch=status.epoch),
            effects=effects,
        )

    def steps(
        self, cluster: Cluster, job: Job[EpochParameters, SwitchoverCursor]
    ) -> Generator[Step[SwitchoverCursor], None, SwitchoverResult]:
        standby = cluster.standby()
        started_at = job.cursor.started_at
        if started_at is None:
            standby.switch_over(job.params.epoch)
            started_at = clock.time()
        while True:
            yield Step(
                SwitchoverCursor(started_at=started_at), note=_("Waiting for the standby to take over")
            )
            status = standby.status()
            elapsed_s = clock.time() - started_at
            other = require_other_site(status)
            if status.epoch > job.params.epoch:
                return SwitchoverResult(role=status.role, epoch=status.epoch)
            if (
                _primary_role(status) == "primary"
                and other.epoch == status.epoch
                and elapsed_s > STALE_ROLE_S
            ):
                raise RequestRejected(_("the sites canceled the switchover, and the roles have not changed"))
            if elapsed_s > SWITCHOVER_TIMEOUT_S:
                raise RequestRejected(
                    _(
                        "the switchover has not finished; the sites finish or cancel it once they are in contact"
                    )
                )
            clock.sleep(POLL_INTERVAL_S)

    def verify_result(
        self, cluster: Cluster, params: EpochParameters, result: SwitchoverResult
    ) -> Iterator[str]:
        status = cluster.standby().status()
        other = require_other_site(status)
        if {status.role, other.role} != {"primary", "standby"} or other.epoch != status.epoch:
            yield _("The epoch has ended, but the sites are not a primary and its standby. Check both sites.")
        elif status.role == "primary" and not status.is_active:
            yield _("This site does not serve clients.")

    def summary(self, result: SwitchoverResult) -> str:
        if result.role == "primary":
            return _("Switched over. This site is now the primary, in epoch %s.") % result.epoch
        return _("Switched over. This site is now the standby, in epoch %s.") % result.epoch


class PromoteResult(Result):
    epoch: int


class Promote(RoleChange[PromoteParameters, PromoteResult, Cursor]):
    """Makes the standby the primary without the other site, which can lose the newest messages."""

    name: ClassVar[str] = "standby-promote"
    title = gettext_lazy("Promote standby")
    parameter_model = PromoteParameters
    result_model = PromoteResult
    cursor_model = Cursor
    success_message = gettext_noop(
        "This site is now the primary, in epoch %(epoch)s. When the former primary is back, let it rejoin to "
        "save its stranded messages."
    )

    def _build_plan(
        self, row: models.Cluster, cluster: Cluster, params: PromoteParameters
    ) -> Plan[PromoteParameters]:
        status = cluster.standby().status()
        if status.role in ("primary", "draining"):
            raise PreconditionFailed(_("This site is not a standby. Run this operation on the standby site."))
        obstacles = list(_promotion_obstacles(status))
        if obstacles and status.role != "promoting" and not params.force:
            advice = _("To promote it anyway, use the force option.")
            raise PreconditionFailed(join_texts(" ", (*obstacles, *_queues_behind(status), advice)))
        lines = [
            _("This site becomes the primary without the other site, which is fenced at first contact."),
            _(
                "All messages are marked as redelivered. Recently acknowledged messages can be delivered again."
            ),
        ]
        warnings = [*_possible_loss(status), *obstacles, *_queues_behind(status)]
        wait_s = None if params.skip_wait else status.promotion_wait_s
        other = require_other_site(status)
        if other.has_detached:
            lines[0] = _("This site becomes a primary of its own.")
            warnings.append(
                _("Two active sites are possible: the other site has detached this one, and is not fenced.")
            )
        elif wait_s is None:
            warnings.append(
                _(
                    "Two active sites are possible: if the former primary still runs and cannot reach this "
                    "site, it keeps serving its clients. Stop it, or block its clients, if you can."
                )
            )
        else:
            lines.append(
                _(
                    "The promotion waits %s for the lag limit to stop the primary. Then only one site can be "
                    "active, unless the primary's operator chose to continue alone or forces a promotion there, "
                    "or a site was restored from a disk image with another limit."
                )
                % duration(wait_s)
            )
        if other.is_connected and status.role == "standby":
            warnings.append(_("The primary is reachable. A switchover would lose no messages."))
        # The recovery point grows while the dialog is open, so it is not a part of the basis.
        basis = {"epoch": status.epoch, "promotable": status.promotable, "is_limited": wait_s is not None}
        # A waiting promotion has already raised the epoch.
        epoch = status.epoch - 1 if status.role == "promoting" else status.epoch
        return Plan(
            tuple(lines),
            tuple(warnings),
            basis,
            params.replace(epoch=epoch, needs_lease=wait_s is not None),
            effects=[Effect("interrupt", "site"), Effect("drop", "message", count=UNKNOWN)],
        )

    def steps(
        self, cluster: Cluster, job: Job[PromoteParameters, Cursor]
    ) -> Generator[Step[Cursor], None, PromoteResult]:
        standby = cluster.standby()
        params = job.params
        standby.promote(
            params.epoch, force=params.force, skip_wait=params.skip_wait, needs_lease=params.needs_lease
        )
        while (status := standby.status()).role == "promoting":
            wait = duration(round(status.promotion_wait_s or 0))
            yield Step(Cursor(), note=_("Waiting for the lag limit to stop the primary: %s") % wait)
            clock.sleep(POLL_INTERVAL_S)
        return PromoteResult(epoch=status.epoch)

    def verify_result(
        self, cluster: Cluster, params: PromoteParameters, result: PromoteResult
    ) -> Iterator[str]:
        status = cluster.standby().status()
        if not status.is_active or status.epoch <= params.epoch:
            yield _("This site does not serve clients.")


def _not_promotable(status: SiteStatus) -> str:
    return _("The standby is not promotable: %s.") % (status.progress.promotion_blocker or _("unknown"))


def _promotion_obstacles(status: SiteStatus) -> Iterator[str]:
    if status.role in ("fenced", "demoted"):
        yield _(
            "The other site may have served clients since this one stopped. This site lacks those messages."
        )
    elif not status.promotable:
        yield _not_promotable(status)


def _possible_loss(status: SiteStatus) -> Iterator[str]:
    if status.role in ("fenced", "demoted"):
        return
    if status.recovery_point_s is None:
        yield _("The recovery point is unknown. Any message may be missing.")
    else:
        yield _(
            "Messages that the primary confirmed in the last %s, or still confirms, may be lost."
        ) % duration(status.recovery_point_s)
        yield from filter(None, [describe_excluded_queues(status)])


def _queues_behind(status: SiteStatus) -> Iterator[str]:
    yield from describe_failed_definitions(status)
    if count := status.progress.behind_count:
        names = [describe_lag(queue) for queue in status.progress.behind[:MAX_LISTED_QUEUES]]
        yield format_plural(
            "%(count)s queue is behind or incomplete: %(queues)s.",
            "%(count)s queues are behind or incomplete: %(queues)s.",
            count,
            queues=join_texts(", ", names if len(names) == count else [*names, "…"]),
        )
