"""The operation that makes a former primary the standby, after saving the messages that only it has."""

from __future__ import annotations

import secrets
from collections.abc import Generator, Iterator, Sequence
from typing import ClassVar

from django.utils import timezone
from pydantic import Field

from brokers import models
from brokers.adapters.control.standby import SiteStatus, StrandedQueue
from brokers.adapters.interfaces.cluster import Cluster
from brokers.backup_storage.keys import Keys
from brokers.backup_storage.manifest import read_manifest
from brokers.backup_storage.store import Store
from brokers.domain.content import DELAYED, SourceKey
from brokers.domain.counts import UNKNOWN
from brokers.domain.effects import Effect, side_effect
from brokers.features.backups.integrity import store_mismatch
from brokers.features.backups.operations.backup import BackUp, BackUpParameters
from brokers.features.backups.operations.verify import VerifyBackup, VerifyParameters, verification_problems
from brokers.features.standby.operations.base import SiteOperation
from brokers.framework.generators import map_yields
from brokers.framework.operations.base import (
    RETRYABLE_ERRORS,
    BackgroundOperation,
    Job,
    Plan,
    PreconditionFailed,
    Step,
)
from brokers.framework.operations.cluster_checks import format_names
from brokers.framework.operations.parameters import Internal, Parameters
from brokers.framework.operations.results import Cursor, OmitIfEmpty, OmitIfNone, Result
from brokers.text import plurals
from brokers.text.naming import queue_name
from brokers.text.translatable import gettext as _
from brokers.text.translatable import gettext_lazy, join_texts


class RejoinParameters(Parameters):
    epoch: Internal[int] = Field(default=0, description="Epoch of the former primary.")
    stranded: Internal[list[StrandedQueue]] = Field(default=[], description="Queues with stranded messages.")
    backup: Internal[str] = Field(default="", description="Name of the backup of the stranded messages.")

    @property
    def first_positions(self) -> dict[SourceKey, int]:
        return {_key_of(queue): queue.first for queue in self.stranded}


class RejoinResult(Result):
    backup: str | None
    """The name of the verified backup of the stranded messages, if there is one."""
    messages: int


class RejoinCursor(Cursor):
    messages: OmitIfNone[int] = None
    """The number of stranded messages, once they are saved."""
    backup: OmitIfNone[str] = None
    """The name of their backup, once it is verified."""
    is_checked: OmitIfEmpty[bool] = False
    """True once the backup is known to hold everything that the rejoin discards."""

    @property
    def saved_count(self) -> int:
        """The number of messages that are saved so far. The rejoin may discard no more than these."""
        return 0 if self.messages is None else self.messages


class Rejoin(
    SiteOperation[RejoinParameters, RejoinResult],
    BackgroundOperation[RejoinParameters, RejoinResult, RejoinCursor],
):
    """Makes a former primary the standby, after saving its stranded messages as a verified backup."""

    name: ClassVar[str] = "standby-rejoin"
    title = gettext_lazy("Rejoin as standby")
    parameter_model = RejoinParameters
    result_model = RejoinResult
    cursor_model = RejoinCursor
    unit: ClassVar[str] = ""

    def _build_plan(
        self, row: models.Cluster, cluster: Cluster, params: RejoinParameters
    ) -> Plan[RejoinParameters]:
        status = cluster.standby().status()
        _check_can_rejoin(status)
        stranded = cluster.standby().stranded()
        params = params.replace(epoch=status.epoch, stranded=stranded)
        messages = sum(queue.messages for queue in stranded)
        basis = {"epoch": status.epoch, "messages": messages}
        becomes_standby = _(
            "This site becomes the standby. Its queues and definitions are replaced with those of the active site."
        )
        effects = [Effect("change", "site"), Effect("delete", "queue", count=UNKNOWN)]
        if not stranded:
            return Plan(
                (_("No messages are stranded on this site."), becomes_standby),
                (),
                basis,
                params,
                effects=effects,
            )
        store = Store()
        name = (
            f"{row.slug}{models.Backup.STRANDED_MARKER}{timezone.now():%Y%m%d-%H%M%S}-{secrets.token_hex(2)}"
        )
        counts = [f"{queue_name(queue.vhost, queue.name)}: {queue.messages:,}" for queue in stranded]
        lines = (
            _("The active site never received %(messages)s (%(queues)s).")
            % {"messages": plurals.messages(messages), "queues": format_names(counts, 20)},
            _(
                "These messages and this site's definitions are first saved as a backup in %s, which is "
                "verified and is never deleted automatically."
            )
            % store.url,
            becomes_standby,
        )
        key_warning = _(
            "MQ_BACKUP_KEY is not set, so the other site cannot read the backup. You can restore it on this site "
            "after a switchover."
        )
        warnings = () if Keys.load().encrypting else (key_warning,)
        risks = [side_effect("drop", "store", mismatch)] if (mismatch := store_mismatch(store)) else []
        effects = [*effects, Effect("create", "backup", name=name), *risks]
        return Plan(lines, warnings, basis, params.replace(backup=name), effects=effects)

    def steps(
        self, cluster: Cluster, job: Job[RejoinParameters, RejoinCursor]
    ) -> Generator[Step[RejoinCursor], None, RejoinResult]:
        params = job.params
        cursor = job.cursor
        standby = cluster.standby()
        if params.backup and cursor.messages is None:
            cursor.messages = yield from _save_stranded(cluster, job)
            yield Step(cursor, note=_("saved the stranded messages"))
        if params.backup and cursor.backup is None:
            verification = VerifyBackup().steps(
                cluster, VerifyBackup().new_job(VerifyParameters(backup=params.backup), job.pk)
            )
            yield from map_yields(verification, lambda step: step.with_cursor(cursor))
            cursor.backup = params.backup
            yield Step(cursor, note=_("verified the backup"))
        status = standby.status()
        # An earlier attempt may have been interrupted after the site had rejoined.
        if status.role == "fenced" or not cursor.is_checked:
            _check_can_rejoin(status)
            _check_all_saved(params, status, standby.stranded())
            cursor.is_checked = True
            yield Step(cursor, note=_("rejoining"))
            standby.rejoin(cursor.saved_count)
        return self.partial_result(cursor)

    def partial_result(self, cursor: RejoinCursor) -> RejoinResult:
        return RejoinResult(backup=cursor.backup, messages=cursor.saved_count)

    def verify_result(
        self, cluster: Cluster, params: RejoinParameters, result: RejoinResult
    ) -> Iterator[str]:
        if (role := cluster.standby().status().role) != "standby":
            yield _("This site has the role %s instead of standby.") % role
        if params.backup:
            yield from verification_problems(params.backup)

    def summary(self, result: RejoinResult) -> str:
        if result.backup is None:
            return _("This site is the standby. No messages were stranded.")
        return _(
            "This site is the standby. The backup %(name)s holds %(messages)s that only this site had."
        ) % {
            "name": result.backup,
            "messages": plurals.messages(result.messages),
        }


def temporary_obstacle(cluster: Cluster) -> str | None:
    """Return why a site that has just started cannot plan its rejoin yet, or None."""
    try:
        status = cluster.standby().status()
        if status.role == "fenced":
            cluster.standby().stranded()
    except RETRYABLE_ERRORS as error:
        return str(error)
    return _("no contact with the other site") if _may_be_fenced_soon(status) else None


def _may_be_fenced_soon(status: SiteStatus) -> bool:
    """Return whether a primary has no contact with the other site, which may therefore have been promoted."""
    return status.role == "primary" and status.other_site is not None and not status.other_site.is_connected


def _check_can_rejoin(status: SiteStatus) -> None:
    if status.other_site is not None and _may_be_fenced_soon(status):
        raise PreconditionFailed(
            _(
                "This site still acts as the primary, because it has no contact with the other site (%s). Restore "
                "the connection between the sites. If the other site was promoted, this one then stops serving and "
                "can rejoin."
            )
            % ", ".join(status.other_site.addresses)
        )
    if status.role != "fenced":
        raise PreconditionFailed(
            _("Only a former primary can rejoin, after the promotion of its standby. This site is: %s.")
            % (status.role)
        )


def _key_of(queue: StrandedQueue) -> SourceKey:
    return (queue.vhost, queue.name, DELAYED) if queue.kind == "delayed" else (queue.vhost, queue.name)


def _save_stranded(
    cluster: Cluster, job: Job[RejoinParameters, RejoinCursor]
) -> Generator[Step[RejoinCursor], None, int]:
    """Write or resume the backup, and return the number of its messages. Raises unless it is complete."""
    positions = job.params.first_positions
    params = BackUpParameters.load(
        {
            "name": job.params.backup,
            "queues": [*map(list, positions)],
            "first_positions": [*positions.values()],
        }
    )
    # The backup records its progress in its own rows, so its cursor is not needed.
    result = yield from map_yields(
        BackUp().steps(cluster, BackUp().new_job(params, job.pk)), lambda step: step.with_cursor(job.cursor)
    )
    if problems := list(BackUp().verify_result(cluster, params, result)):
        raise PreconditionFailed(join_texts(" ", problems))
    return result.messages


def _check_all_saved(params: RejoinParameters, status: SiteStatus, stranded: Sequence[StrandedQueue]) -> None:
    """Raise ``PreconditionFailed`` unless the stored backup holds every message that rejoining would discard."""
    queues = read_manifest(Store(), params.backup, Keys.load()).queues if params.backup else ()
    saved = {queue.key: queue.messages for queue in queues}
    positions = params.first_positions
    for queue in stranded:
        key = _key_of(queue)
        if (
            status.epoch != params.epoch
            or positions.get(key) != queue.first
            or saved.get(key, 0) < queue.messages
        ):
            raise PreconditionFailed(
                _("The backup lacks stranded messages of %s. Nothing was discarded. Start the rejoin again.")
                % queue_name(queue.vhost, queue.name)
            )
