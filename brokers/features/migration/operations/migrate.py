"""The migration of a virtual host while its applications move, and its rollback, which exchanges the sides."""

from __future__ import annotations

from collections.abc import Generator, Iterable, Iterator, Sequence
from dataclasses import replace
from typing import ClassVar, Final

from pydantic import Field

from brokers import models
from brokers.adapters.interfaces.clients import Connection
from brokers.adapters.interfaces.cluster import Cluster
from brokers.adapters.interfaces.shovels import PREFETCH
from brokers.adapters.queue_behavior import NO_LIMITS
from brokers.adapters.republishing import CONVERSION_NOTICE
from brokers.domain.definition_items import Item, definitions_of, extract_policies, format_items
from brokers.domain.effects import Effect
from brokers.domain.errors import NotFound
from brokers.domain.types import count_messages
from brokers.features.migration.bridge import VHostBridge, overflow_risk
from brokers.features.migration.cursor import (
    BridgeState,
    MigratedQueue,
    MigrationCursor,
    MigrationResult,
    PartialMigrationResult,
    StreamCopy,
)
from brokers.features.migration.definitions import (
    absent_items,
    match_release,
    returning_items,
    warn_of_conflicts,
)
from brokers.features.migration.links import (
    describe_ambiguous_links,
    link_risks,
    linked_vhosts,
    transfer_links,
    warn_of_invalid_pauses,
)
from brokers.features.migration.mirror import VHostView
from brokers.features.migration.operations.prepare import MigrationOperation, get_destination
from brokers.features.migration.run import MigrationRun, format_sorted
from brokers.features.migration.state import (
    MIGRATE,
    ROLL_BACK,
    MigrationState,
    StepScope,
    create_pause_secret,
    embedded_row,
)
from brokers.features.migration.survey import survey_and_renew
from brokers.features.migration.usage import (
    count_drained_queues,
    describe_client,
    is_drained_by_migration,
    list_clients,
)
from brokers.features.migration.verification import (
    describe_differences,
    describe_obstacles,
    describe_unreadable_nodes,
)
from brokers.features.moves.controller import EXPIRED_MESSAGE
from brokers.features.moves.delays import delay_risks, warn_of_waits
from brokers.features.moves.execution import describe_incomplete_copies
from brokers.features.moves.expiry import expiry_risks
from brokers.features.moves.inspection import InspectionResult, alteration_risks
from brokers.features.moves.planning import (
    describe_blocked_messages,
    describe_retries,
    nack_risks,
    retry_risks,
)
from brokers.features.moves.shovels import POLL_INTERVAL_S, conflicting_move
from brokers.framework.operations import worker
from brokers.framework.operations.base import Job, Plan, PreconditionFailed, ShovelTarget, Step, refuse_if
from brokers.framework.operations.cluster_checks import format_if_any, format_names
from brokers.framework.operations.conservation import (
    CountComparison,
    Transfer,
    compare_destination_depth,
    due_time_risks,
)
from brokers.framework.operations.parameters import Internal, Name, Parameters
from brokers.framework.operations.risks import is_accepted, risk_refusal
from brokers.framework.operations.side_effects import can_dead_letter_unconsumed, policy_risks
from brokers.framework.operations.transfers import MessageTransfer, dead_letter_risks
from brokers.system import clock
from brokers.system.polling import Poller
from brokers.text import plurals
from brokers.text.naming import queue_name
from brokers.text.translatable import gettext as _
from brokers.text.translatable import gettext_lazy, join_texts

MAX_RESULT_QUEUES: Final = 1000


class RollBackParameters(Parameters):
    vhost: Name = Field(default="", description="Virtual host. Default: all whose migration was started.")
    vhosts: Internal[list[str]] = Field(
        default=[], description="The virtual host, and those that links connect with it."
    )
    rabbitmq: Internal[str] = Field(default="", description="Slug of the RabbitMQ cluster.")


class MigrateParameters(RollBackParameters):
    vhost: Name = Field(description="Virtual host. Those that links connect with it migrate too.")


def _read_views(cluster: Cluster, vhosts: Sequence[str]) -> list[VHostView]:
    queues = cluster.snapshot().queues
    return [VHostView(cluster, vhost, queues) for vhost in vhosts]


class Migration[AnyMigration: RollBackParameters](
    MigrationOperation[AnyMigration, MigrationResult, MigrationCursor],
    MessageTransfer[AnyMigration, MigrationResult, MigrationCursor],
):
    """Base class of a migration and its rollback. ``MigrationRun`` has their loop."""

    to_rabbitmq: ClassVar[bool]
    result_model = MigrationResult
    cursor_model = MigrationCursor
    runs_on_cluster = True
    has_instructions = True
    verify_timeout_s = 10.0  # RabbitMQ's statistics show stopped links for some seconds.

    def target(self, params: AnyMigration) -> str:
        return params.vhost or "the cluster"

    def _rows(self, params: AnyMigration) -> tuple[models.Cluster, models.Cluster]:
        """Return the old and the new side."""
        rabbitmq = models.Cluster.objects.get(slug=params.rabbitmq)
        embedded = embedded_row()
        return (embedded, rabbitmq) if self.to_rabbitmq else (rabbitmq, embedded)

    def _plan(self, row: models.Cluster, params: AnyMigration, vhosts: Sequence[str]) -> Plan[AnyMigration]:
        params = params.replace(vhosts=sorted(vhosts), rabbitmq=row.slug)
        state = MigrationState(row)
        old_row, new_row = self._rows(params)
        for vhost in vhosts:
            refuse_if(conflicting_move(old_row, vhost) or conflicting_move(new_row, vhost))
            if other := state.find_open(ROLL_BACK, vhost) or state.find_open(self.name, vhost):
                text = _(
                    "Operation %(number)s is in progress on virtual host %(vhost)s. Resume or cancel it."
                )
                refuse_if(text % {"number": other.pk, "vhost": vhost})
        old = old_row.adapter()
        new = new_row.adapter()
        rabbitmq, embedded = (new, old) if self.to_rabbitmq else (old, new)
        if not embedded.shovels().keeps_routes:
            refuse_if(_("The embedded cluster is starting or being upgraded. Try again afterward."))
        warnings = [*warn_of_conflicts(rabbitmq, embedded, vhosts), *warn_of_invalid_pauses(rabbitmq, vhosts)]
        if absent := self._absent_items(old, new, vhosts):
            refuse_if(next(describe_ambiguous_links(absent), None))
            warnings.append(_("These missing definitions will be created: %s.") % format_items(absent))
        queues = count_drained_queues(old, vhosts)
        clients = list_clients(old, vhosts)
        warnings += describe_blocked_messages(queues)
        views = _read_views(old, vhosts)
        new_views = _read_views(new, vhosts)
        text = _(
            "These queues or their bindings exist only on %(new)s: %(names)s. Delete obsolete ones first."
        )
        pairs = zip(new_views, views, strict=True)
        if extra := [name for view, other in pairs for name in view.list_extra_queues(other)]:
            warnings.append(text % {"new": new_row.name, "names": format_sorted(extra)})
        values = {
            "old": old_row.name,
            "new": new_row.name,
            "vhosts": format_names(params.vhosts),
            "messages": plurals.messages(count_messages(queues).value),
            "clients": format_sorted(map(describe_client, clients)) or _("none"),
            "prefetch": PREFETCH,
        }
        lines = (
            _("Virtual hosts: %(vhosts)s. %(old)s has %(messages)s and these clients: %(clients)s."),
            _(
                "Switch the applications to %(new)s, in any order. Shovels carry each queue's messages to the "
                "side that has its consumers. To keep the order, switch consumers first, and publishers once the "
                "queue is empty."
            ),
            _(
                "When no client is left on %(old)s, the shovels, the federation links and the remaining messages "
                "move to %(new)s."
            ),
            _("A broken connection can duplicate up to %(prefetch)s messages of each queue."),
        )
        risks = [
            risk
            for vhost in vhosts
            for publishers in [old.shovels().lossy_publishers(vhost)]
            for queue in queues
            if publishers and queue.vhost == vhost
            for risk in alteration_risks(old, [queue], {queue.name: InspectionResult()}, publishers)
        ]
        risks += link_risks(old, new, vhosts, to_rabbitmq=self.to_rabbitmq)
        risks += delay_risks((queue for view in views for queue in view.queues.values()), params)
        risks += retry_risks(old, queues, rabbitmq, keeps_routes=True)
        risks += expiry_risks(old, queues)
        risks += nack_risks(old, new, queues) if self.to_rabbitmq else ()
        risks += policy_risks(new, extract_policies(absent), row=new_row)
        # ``transfers`` covers only the queues that the new side already has.
        for view in views if self.to_rabbitmq else ():
            for queue in filter(is_drained_by_migration, view.queues.values()):
                risks += due_time_risks(queue, view.behaviors[queue.name], NO_LIMITS)
        # The run waits for room in a full queue. An acceptance that is meant for another loss does not end that.
        if "loss" in params.accept_risks and all(
            risk.action != "drop" for risk in (*risks, *self.side_effects(row, old, params))
        ):
            behaviors = new.topology().behaviors(queues)
            risks += [overflow_risk(queue) for queue in queues if behaviors[queue.key].is_bounded]
        effects = [
            *(Effect("move", "vhost", vhost, vhost) for vhost in vhosts),
            Effect("move", "message", count=count_messages(queues)),
            *risks,
        ]
        surveys = state.find_surveys()
        work_queues = {(vhost, name) for vhost in vhosts for name in surveys[vhost].work_queues}
        warnings += warn_of_waits([queue for queue in queues if queue.key not in work_queues], params)
        return Plan(
            (
                *(line % values for line in lines),
                *describe_retries(keeps_exchanges=False),
                *(() if self.to_rabbitmq else (_(CONVERSION_NOTICE),)),
            ),
            (*warnings, *self._warnings(views, clients)),
            {"vhosts": params.vhosts},
            params,
            effects=effects,
        )

    def _warnings(self, views: Sequence[VHostView], clients: Sequence[Connection]) -> Iterator[str]:
        queues = [queue for view in views for queue in view.queues.values()]
        streams = [queue.name for queue in queues if queue.type == "stream"]
        findings = {
            _(
                "The backlog of these temporary queues is not moved. Let their clients consume it first: %s."
            ): [queue.name for queue in queues if queue.messages and (queue.exclusive or queue.auto_delete)],
            _(
                "Replies do not cross between the sides to %s. Switch their clients together with the servers "
                "that answer them."
            ): ["amq.rabbitmq.reply-to", *(name for view in views for name in view.unreachable_queues())],
            _(
                "MQTT subscribers of the embedded cluster do not receive messages that are published to RabbitMQ. "
                "Switch these clients together with their peers: %s."
            ): [describe_client(client) for client in clients if "MQTT" in client.protocol],
            _(
                "These queues have an active consumer on each side, unless their consumers switch together: %s."
            ): [queue.name for queue in queues if queue.arguments.get("x-single-active-consumer")],
            _("Streams are not copied back. Messages that were published here stay here: %s.")
            if self.to_rabbitmq
            else _(
                "Streams are copied to the embedded cluster only, with new offsets, so switch their consumers "
                "before their publishers: %s."
            ): streams,
        }
        for text, names in findings.items():
            yield from format_if_any(text, names)

    def transfers(self, row: models.Cluster, cluster: Cluster, params: AnyMigration) -> Iterable[Transfer]:
        # The run waits for room and for consumers, and the assessment reports differences in priorities.
        old, new = (side.adapter() for side in self._rows(params))
        targets = {queue.key: queue for queue in new.snapshot().queues}
        sources = [queue for queue in count_drained_queues(old, params.vhosts) if queue.key in targets]
        before = old.topology().behaviors(sources)
        for key, behavior in new.topology().behaviors([targets[queue.key] for queue in sources]).items():
            emptied = replace(targets[key], messages=0, bytes=0)
            if behavior.settings.max_length != 0:
                yield Transfer(
                    emptied, replace(behavior, needs_consumers=False), 1, 0, before[key], frozenset()
                )

    def indirect_risks(
        self, cluster: Cluster, params: AnyMigration, transfers: Sequence[Transfer]
    ) -> Iterable[Effect]:
        # The run waits for room only in the destinations, so the whole backlog counts for their dead letters.
        if not any(can_dead_letter_unconsumed(transfer.behavior) for transfer in transfers):
            return ()
        old, new = (side.adapter() for side in self._rows(params))
        sources = {queue.key: queue for queue in count_drained_queues(old, params.vhosts)}
        backlogs = [
            replace(transfer, messages=source.messages, bytes=source.bytes)
            for transfer in transfers
            if (source := sources.get(transfer.destination.key))
        ]
        return dead_letter_risks(new, backlogs, created=self._absent_items(old, new, params.vhosts))

    def steps(
        self, cluster: Cluster, job: Job[AnyMigration, MigrationCursor]
    ) -> Generator[Step[MigrationCursor], None, MigrationResult]:
        params = job.params
        cursor = job.cursor
        create_pause_secret(params.rabbitmq)
        old_row, new_row = self._rows(params)
        old = old_row.adapter()
        new = new_row.adapter()
        if cursor.started_at is None:
            yield from self._take_over(job)
            earlier = MigrationState(new_row if self.to_rabbitmq else old_row).find_surveys()
            for vhost, survey in survey_and_renew(old_row, params.vhosts).items():
                cursor.bridges[vhost] = BridgeState(survey=earlier[vhost].merge(survey))
            self._copy_definitions(old, new, params.vhosts)
            cursor.started_at = clock.time()
            yield Step(cursor, note=_("imported the definitions"))
        run = MigrationRun(
            old_row,
            new_row,
            params.vhosts,
            cursor,
            is_accepted=lambda risk: is_accepted(risk, params),
            link_notes=self._transfer_links(old, new, params),
        )
        yield from run.steps()
        return self._build_result(params, cursor)

    def _transfer_links(self, old: Cluster, new: Cluster, params: AnyMigration) -> Iterator[str]:
        """Yield the notes of ``transfer_links``, which also covers the links that were created since the plan."""
        while refusal := risk_refusal(
            link_risks(old, new, params.vhosts, to_rabbitmq=self.to_rabbitmq), params
        ):
            yield refusal
        self._copy_definitions(old, new, params.vhosts, "policies", "parameters")
        yield from transfer_links(
            old,
            new,
            params.vhosts,
            to_rabbitmq=self.to_rabbitmq,
            is_approved=lambda risk: is_accepted(risk, params),
        )

    def _take_over(self, job: Job[AnyMigration, MigrationCursor]) -> Iterator[Step[MigrationCursor]]:
        """Cancel the earlier operations on the same virtual hosts, and wait until their shovels have stopped."""
        earlier = models.Operation.objects.filter(
            cluster__slug=job.params.rabbitmq, kind__in=(MIGRATE, ROLL_BACK), pk__lt=job.pk
        )
        poller = Poller(POLL_INTERVAL_S)
        for operation in earlier.filter(state__in=models.Operation.OPEN_STATES):
            is_overlapping = not set(job.params.vhosts).isdisjoint(StepScope.of(operation).vhosts)
            while is_overlapping and operation.state in models.Operation.OPEN_STATES:
                worker.cancel(operation)
                worker.run_slice(operation.pk)  # Its process may have died, and a command has no worker.
                yield Step(job.cursor, note=_("waiting for operation %s to stop") % operation.pk)
                poller.sleep()
                operation.refresh_from_db()

    def _absent_items(self, old: Cluster, new: Cluster, vhosts: Sequence[str]) -> list[Item]:
        return (returning_items if self.to_rabbitmq else absent_items)(old, new.content(), vhosts)

    def _copy_definitions(self, old: Cluster, new: Cluster, vhosts: Sequence[str], *sections: str) -> None:
        """Copy ``sections``, or all. The progress shows rejected queues, and the finish any other omission."""
        absent = self._absent_items(old, new, vhosts)
        if items := [item for item in absent if not sections or item.section in sections]:
            content = new.content()
            content.import_definitions(content.convert_sessions(definitions_of(items)))
        if not (self.to_rabbitmq or sections):  # RabbitMQ may have been upgraded since the preparation.
            match_release(old, new, vhosts)

    def _build_result(self, params: AnyMigration, cursor: MigrationCursor) -> MigrationResult:
        histories = {
            (key.vhost, key.id.removeprefix(":")): history
            for key, history in cursor.load_state().histories.items()
        }
        old_row, new_row = self._rows(params)
        old = old_row.adapter()
        new = new_row.adapter()
        rows = [
            MigratedQueue(
                vhost=queue.vhost,
                name=queue.name,
                backlog=history.backlog,
                messages=queue.messages,
                failure=history.failure or "",
                baseline=None if history.was_used else history.baseline,
            )
            for queue in count_drained_queues(new, params.vhosts)
            if (history := histories.get(queue.key))
            and (history.backlog or history.failure or queue.messages)
        ]
        rows.sort(key=lambda row: (not row.failure, -row.backlog))
        streams = []
        short_copies = []
        for queue in old.snapshot().queues:
            if (history := histories.get(queue.key)) and history.stream_end is not None:
                notices = list(describe_incomplete_copies(old, [queue], new))
                streams.append(
                    StreamCopy(
                        vhost=queue.vhost, name=queue.name, end=history.stream_end, is_short=bool(notices)
                    )
                )
                short_copies += notices
        return MigrationResult(
            vhosts=params.vhosts,
            cluster=new_row.name,
            queues=rows[:MAX_RESULT_QUEUES],
            expired=[
                queue_name(vhost, name)
                for vhost, bridge in cursor.bridges.items()
                for name in sorted(bridge.survey.expired)
            ],
            streams=streams,
            notices=[]
            if self.to_rabbitmq
            else [*describe_differences(old, new, params.vhosts), *short_copies],
        )

    def shovel_targets(self, row: models.Cluster, params: AnyMigration) -> Iterable[ShovelTarget]:
        # Messages follow their consumers, in both directions.
        return [ShovelTarget(side.slug, vhost) for side in self._rows(params) for vhost in params.vhosts]

    def halt(self, cluster: Cluster, job: Job[AnyMigration, MigrationCursor]) -> None:
        bridges = [VHostBridge(*self._rows(job.params), vhost, BridgeState()) for vhost in job.params.vhosts]
        for bridge in bridges:  # The shovels must stop even if RabbitMQ is unreachable.
            bridge.stop_shovels()
        for bridge in bridges:
            bridge.close()

    def undo_late_requests(self, cluster: Cluster, job: Job[AnyMigration, MigrationCursor]) -> None:
        # A later operation uses the same names, and deletes the shovels that it does not need.
        running = models.Operation.objects.filter(
            cluster__slug=job.params.rabbitmq,
            kind__in=(MIGRATE, ROLL_BACK),
            state=models.Operation.State.RUNNING,
        )
        taken_over = {vhost for operation in running for vhost in StepScope.of(operation).vhosts}
        vhosts = [vhost for vhost in job.params.vhosts if vhost not in taken_over]
        self.halt(cluster, self.new_job(job.params.replace(vhosts=vhosts), job.pk))

    def compare_counts(
        self, cluster: Cluster, params: AnyMigration, result: MigrationResult
    ) -> Iterable[CountComparison]:
        new = self._rows(params)[1].adapter()
        baselines = {
            (row.vhost, row.name): row.baseline for row in result.queues if row.baseline and not row.failure
        }
        queues = [queue for queue in count_drained_queues(new, params.vhosts) if queue.key in baselines]
        behaviors = new.topology().behaviors(queues)
        for queue in queues:
            baseline = baselines[queue.key]
            behavior = behaviors[queue.key]
            transfer = Transfer(queue, behavior, baseline.backlog, source=behavior)
            can_expire = behavior.ttl is not None or queue.dead_letter_exchange is not None
            yield compare_destination_depth(transfer, baseline.destination, is_upper_bound=can_expire)

    def other_problems(
        self, cluster: Cluster, params: AnyMigration, result: MigrationResult
    ) -> Iterable[str]:
        old, new = (side.adapter() for side in self._rows(params))
        for row in result.queues:
            if row.failure:
                values = {"queue": queue_name(row.vhost, row.name), "reason": row.failure}
                yield _("%(queue)s was not moved completely. %(reason)s") % values
        for name in sorted(result.expired):
            yield join_texts(": ", (name, _(EXPIRED_MESSAGE)))
        yield from describe_obstacles(old, new, params.vhosts, to_rabbitmq=self.to_rabbitmq)

    def partial_result(self, cursor: MigrationCursor) -> PartialMigrationResult:
        return PartialMigrationResult(left=cursor.left, links=cursor.links)

    def summary(self, result: MigrationResult) -> str:
        text = _("%(cluster)s now serves these virtual hosts: %(vhosts)s.")
        values = {"cluster": result.cluster, "vhosts": format_names(result.vhosts)}
        return join_texts(" ", (text % values, *result.notices))


class MigrateVHost(Migration[MigrateParameters]):
    """Migrate a virtual host from RabbitMQ to the embedded cluster, while its applications move in any order."""

    name = MIGRATE
    title = gettext_lazy("Migrate virtual host")
    parameter_model = MigrateParameters
    to_rabbitmq = False

    def _build_plan(
        self, row: models.Cluster, cluster: Cluster, params: MigrateParameters
    ) -> Plan[MigrateParameters]:
        get_destination(row)
        if params.vhost not in [vhost.name for vhost in cluster.administration().vhosts()]:
            raise NotFound(_("Virtual host %s does not exist.") % params.vhost)
        vhosts = linked_vhosts(cluster, params.vhost)
        if unprepared := sorted(set(vhosts) - MigrationState(row).prepared):
            refuse_if(_("Prepare the migration of these virtual hosts first: %s.") % format_names(unprepared))
        refuse_if(join_texts(" ", describe_unreadable_nodes(cluster, vhosts)))
        # Two migrations of one virtual host would carry each cluster's queues and messages into the other.
        for other in models.Cluster.objects.filter(kind=row.kind).exclude(pk=row.pk):
            state = MigrationState(other)
            if not state.finished and any(
                state.describe(name) != "rolled-back" for name in state.latest.keys() & vhosts
            ):
                text = _("%s is migrating the same virtual host. Finish or roll back that migration first.")
                refuse_if(text % other.name)
        return self._plan(row, params, vhosts)


class RollBackMigration(Migration[RollBackParameters]):
    """Move the messages and links of migrated virtual hosts back to RabbitMQ. This stops a running migration."""

    name = ROLL_BACK
    title = gettext_lazy("Roll back migration")
    parameter_model = RollBackParameters
    to_rabbitmq = True

    def _build_plan(
        self, row: models.Cluster, cluster: Cluster, params: RollBackParameters
    ) -> Plan[RollBackParameters]:
        get_destination(row)
        started = set(MigrationState(row).latest) & {
            vhost.name for vhost in cluster.administration().vhosts()
        }
        vhosts = started.intersection(linked_vhosts(cluster, params.vhost)) if params.vhost else started
        if not vhosts:
            raise PreconditionFailed(_("No migration was started, so there is nothing to roll back."))
        return self._plan(row, params, sorted(vhosts))
