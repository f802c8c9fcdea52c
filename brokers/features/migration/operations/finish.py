"""The last step of a migration: the check that RabbitMQ is no longer needed, and the report."""

from __future__ import annotations

from collections.abc import Generator, Iterator

from pydantic import Field

from brokers import models
from brokers.adapters.interfaces.cluster import Cluster
from brokers.domain.effects import Effect, side_effect
from brokers.domain.types import count_messages
from brokers.features.migration.cursor import FinishResult
from brokers.features.migration.definitions import select_items
from brokers.features.migration.operations.prepare import MigrationOperation, get_destination
from brokers.features.migration.state import FINISH, MigrationState, embedded_row
from brokers.features.migration.usage import is_drained_by_migration
from brokers.features.migration.verification import (
    describe_differences,
    describe_obstacles,
    describe_stream_risks,
)
from brokers.features.moves.execution import describe_incomplete_copies
from brokers.framework.operations.base import Job, Plan, Step, refuse_if
from brokers.framework.operations.cluster_checks import format_if_any, format_names
from brokers.framework.operations.parameters import Internal, Parameters
from brokers.framework.operations.results import Cursor
from brokers.framework.operations.risks import risk_refusal
from brokers.system import clock
from brokers.text import plurals
from brokers.text.naming import queue_name
from brokers.text.translatable import gettext as _
from brokers.text.translatable import gettext_lazy, join_texts


class FinishParameters(Parameters):
    rabbitmq: Internal[str] = Field(default="", description="Slug of the RabbitMQ cluster.")


class Comparison:
    """The report of the definitions and exact message counts of both clusters. Raises ``ClusterError``."""

    def __init__(self, rabbitmq: Cluster, embedded: Cluster) -> None:
        self._rabbitmq = rabbitmq
        self._embedded = embedded
        self._items = select_items(rabbitmq.content().definitions()[1])
        self.vhosts = sorted(item.name for item in self._items if item.section == "vhosts")
        self._queues = rabbitmq.confirm_totals(rabbitmq.snapshot().queues)

    def lines(self) -> Iterator[str]:
        """Yield the counts of each virtual host."""
        targets = self._embedded.snapshot().application_queues
        for vhost in self.vhosts:
            old, new = ([queue for queue in side if queue.vhost == vhost] for side in (self._queues, targets))
            yield _(
                "Virtual host %(vhost)s: %(old_queues)s with %(old_messages)s on RabbitMQ, %(new_queues)s with "
                "%(new_messages)s here."
            ) % {
                "vhost": vhost,
                "old_queues": plurals.queues(len(old)),
                "old_messages": plurals.messages(count_messages(old).value),
                "new_queues": plurals.queues(len(new)),
                "new_messages": plurals.messages(count_messages(new).value),
            }
        yield _("Compared %s. Nothing was deleted on RabbitMQ.") % plurals.definitions(len(self._items))

    def warnings(self) -> Iterator[str]:
        yield from describe_differences(self._rabbitmq, self._embedded)
        # Offsets do not show that a copy was deleted and declared again.
        yield from describe_incomplete_copies(self._rabbitmq, self._queues, self._embedded)

    def describe_leftovers(self) -> Iterator[str]:
        """Yield a sentence if messages stay in temporary queues, or in those of MQTT sessions and partners."""
        names = (
            queue_name(*queue.key)
            for queue in self._queues
            if queue.message_count.may_be_positive
            and not (is_drained_by_migration(queue) or queue.type == "stream")
            and not queue.is_task_stream
        )
        return format_if_any(
            _("The messages of these temporary or internal queues stay on RabbitMQ: %s."), names
        )


def _describe_obstacles(rabbitmq: Cluster) -> Iterator[str]:
    vhosts = [vhost.name for vhost in rabbitmq.administration().vhosts()]
    return describe_obstacles(rabbitmq, embedded_row().adapter(), vhosts, to_rabbitmq=False)


def _stream_risks(rabbitmq: Cluster, params: FinishParameters) -> Iterator[Effect]:
    state = MigrationState(models.Cluster.objects.get(slug=params.rabbitmq))
    return describe_stream_risks(rabbitmq, embedded_row().adapter(), state)


class FinishMigration(MigrationOperation[FinishParameters, FinishResult, Cursor]):
    """Verify that RabbitMQ is no longer needed, and end the migration. It cannot be rolled back afterward."""

    name = FINISH
    title = gettext_lazy("Finish migration")
    parameter_model = FinishParameters
    result_model = FinishResult
    cursor_model = Cursor

    def _build_plan(
        self, row: models.Cluster, cluster: Cluster, params: FinishParameters
    ) -> Plan[FinishParameters]:
        comparison = Comparison(cluster, get_destination(row))
        state = MigrationState(row)
        if pending := [vhost for vhost in comparison.vhosts if not state.is_migrated(vhost)]:
            refuse_if(
                _("These virtual hosts are not migrated: %s. Migrate them first.") % format_names(pending)
            )
        refuse_if(join_texts(" ", _describe_obstacles(cluster)))
        lines = (*comparison.lines(), _("After this step, the migration cannot be rolled back."))
        params = params.replace(rabbitmq=row.slug)
        risks = [side_effect("drop", "leftovers", text) for text in comparison.describe_leftovers()]
        risks += _stream_risks(cluster, params)
        effects = [Effect("interrupt", "site", name=row.slug), *risks]
        return Plan(lines, tuple(comparison.warnings()), params=params, effects=effects)

    def steps(
        self, cluster: Cluster, job: Job[FinishParameters, Cursor]
    ) -> Generator[Step[Cursor], None, FinishResult]:
        yield Step(job.cursor, note=_("Comparing the clusters"))
        clock.sleep(cluster.totals_delay_s)  # A client may have left just before the plan.
        comparison = Comparison(cluster, embedded_row().adapter())
        leftovers = (
            *comparison.describe_leftovers(),
            *(risk.text for risk in _stream_risks(cluster, job.params)),
        )
        return FinishResult(report=[*comparison.lines(), *leftovers, *comparison.warnings()])

    def verify_result(
        self, cluster: Cluster, params: FinishParameters, result: FinishResult
    ) -> Iterator[str]:
        yield from _describe_obstacles(cluster)
        # A stream can have received messages since the plan.
        if refusal := risk_refusal(_stream_risks(cluster, params), params):
            yield refusal

    def summary(self, result: FinishResult) -> str:
        return _("The migration is finished. You can shut RabbitMQ down.")
