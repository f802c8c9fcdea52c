"""The first step of a migration: the assessment, and the copy of the definitions."""

from __future__ import annotations

from collections.abc import Generator, Iterator
from typing import Final

from pydantic import Field

from brokers import models
from brokers.adapters.interfaces.cluster import Cluster
from brokers.domain.counts import Count
from brokers.domain.definition_items import SECTIONS, definitions_of, extract_policies, format_items
from brokers.domain.effects import Effect
from brokers.features.migration.assessment import Assessment
from brokers.features.migration.cursor import PrepareCursor, PrepareResult
from brokers.features.migration.definitions import absent_items, match_release, missing_definitions
from brokers.features.migration.state import PREPARE, MigrationState, embedded_row
from brokers.features.migration.survey import survey_and_renew
from brokers.framework.operations.base import (
    ADMINISTERS_CLUSTER,
    BackgroundOperation,
    Job,
    Plan,
    PreconditionFailed,
    Step,
    refuse_if,
)
from brokers.framework.operations.parameters import Internal, Names, Parameters
from brokers.framework.operations.results import Cursor, Result
from brokers.framework.operations.side_effects import policy_risks
from brokers.framework.permissions.authorization import Access, Resource
from brokers.text import plurals
from brokers.text.translatable import gettext as _
from brokers.text.translatable import gettext_lazy, gettext_noop, join_texts

BATCH_SIZE: Final = 100
"""The definitions that one step imports."""


class MigrationOperation[P: Parameters, R: Result, C: Cursor](BackgroundOperation[P, R, C]):
    """An operation on a RabbitMQ cluster that also administers the embedded cluster."""

    access = ADMINISTERS_CLUSTER
    unit = ""

    def extra_access(self, row: models.Cluster, params: P) -> Iterator[Access]:
        slugs = models.Cluster.objects.filter(kind=models.Cluster.Kind.EMBEDDED).values_list(
            "slug", flat=True
        )
        yield Access(administers=tuple(Resource(cluster=slug) for slug in slugs))


def get_destination(row: models.Cluster) -> Cluster:
    """Return the embedded cluster. Raises ``PreconditionFailed`` unless ``row`` can be migrated to it."""
    if row.kind != models.Cluster.Kind.RABBITMQ:
        raise PreconditionFailed(_("Only a RabbitMQ cluster can be migrated. Select one."))
    if MigrationState(row).finished:
        raise PreconditionFailed(_("The migration is finished."))
    embedded = embedded_row().adapter()
    if embedded.site_role() != "primary":
        raise PreconditionFailed(_("The embedded cluster is a standby. Migrate to the primary site."))
    return embedded


class PrepareParameters(Parameters):
    vhosts: Names = Field(default=[], description="Virtual hosts to prepare. Default: all.")
    ignore_blockers: bool = Field(
        default=False,
        title=gettext_noop("Ignore blockers"),
        description=gettext_noop("Prepare even if the assessment finds blockers."),
    )
    is_whole_cluster: Internal[bool] = Field(
        default=False, description="True if users without permissions are copied too."
    )

    @property
    def selection(self) -> list[str] | None:
        return None if self.is_whole_cluster else self.vhosts


class PrepareMigration(MigrationOperation[PrepareParameters, PrepareResult, PrepareCursor]):
    """Assess a RabbitMQ cluster, and copy its definitions to the embedded cluster."""

    name = PREPARE
    title = gettext_lazy("Prepare migration")
    parameter_model = PrepareParameters
    result_model = PrepareResult
    cursor_model = PrepareCursor
    can_be_partial = True

    def _build_plan(
        self, row: models.Cluster, cluster: Cluster, params: PrepareParameters
    ) -> Plan[PrepareParameters]:
        assessment = Assessment(cluster, get_destination(row), params.vhosts or None)
        refuse_if(assessment.unavailable_reason)
        blockers = [finding.describe() for finding in assessment.at_level("blocker")]
        differences = [finding.describe() for finding in assessment.at_level("difference")]
        lines = [
            _("These missing definitions will be created: %s.") % format_items(assessment.absent)
            if assessment.absent
            else _("No definitions are missing."),
            _(
                "Shovels and upstreams are created paused. Nothing changes on RabbitMQ, and no message is moved."
            ),
            *(finding.describe() for finding in assessment.at_level("ok")),
        ]
        effects = [
            Effect("create", "vhost", count=Count.estimated(len(assessment.vhosts))),
            *policy_risks(get_destination(row), extract_policies(assessment.absent), row=embedded_row()),
        ]
        return Plan(
            tuple(lines),
            (*blockers, *differences) if params.ignore_blockers else tuple(differences),
            basis={"vhosts": assessment.vhosts, "blockers": len(blockers)},
            params=params.replace(vhosts=assessment.vhosts, is_whole_cluster=not params.vhosts),
            refusal=join_texts(" ", blockers) if blockers and not params.ignore_blockers else None,
            effects=effects,
        )

    def steps(
        self, cluster: Cluster, job: Job[PrepareParameters, PrepareCursor]
    ) -> Generator[Step[PrepareCursor], None, PrepareResult]:
        surveys = survey_and_renew(models.Cluster.objects.get(operations=job.pk), job.params.vhosts)
        content = embedded_row().adapter().content()
        order = list(SECTIONS)
        absent = absent_items(cluster, content, job.params.selection)
        absent.sort(key=lambda item: order.index(item.section))
        rejected: dict[str, str] = {}
        copied = job.cursor.copied
        for first in range(0, len(absent), BATCH_SIZE):
            if first:  # After the last batch, a resumed operation would only repeat the rejected definitions.
                cursor = PrepareCursor(copied=copied + first - len(rejected))
                yield Step(cursor, copied + first, copied + len(absent), note=_("Copying definitions"))
            batch = content.convert_sessions(definitions_of(absent[first : first + BATCH_SIZE]))
            omissions = content.import_definitions(batch)
            rejected |= {omission.item.label: omission.reason for omission in omissions}
        match_release(cluster, embedded_row().adapter(), job.params.vhosts)
        return PrepareResult(copied=copied + len(absent) - len(rejected), rejected=rejected, surveys=surveys)

    def verify_result(
        self, cluster: Cluster, params: PrepareParameters, result: PrepareResult
    ) -> Iterator[str]:
        missing = missing_definitions(cluster, embedded_row().adapter(), params.selection)
        reasons = dict.fromkeys(
            (item.label for item in missing), _("the migration of its virtual host will try again")
        )
        for label, reason in (reasons | result.rejected).items():
            yield _("Not created: %(item)s: %(reason)s.") % {"item": label, "reason": reason.rstrip(".")}

    def summary(self, result: PrepareResult) -> str:
        return _("Copied %s to the embedded cluster.") % plurals.definitions(result.copied)
