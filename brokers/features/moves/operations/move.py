"""Operations that move queues to another cluster with shovels, until the sources are idle."""

from __future__ import annotations

import secrets
from collections import defaultdict
from collections.abc import Generator, Iterable, Iterator, Mapping, Sequence
from dataclasses import replace
from functools import cache
from typing import Any, ClassVar, Final

from brokers import models
from brokers.adapters.compat.definitions import has_max_bytes
from brokers.adapters.compat.policies import UNSUPPORTED_KEYS
from brokers.adapters.installation import RABBITMQ_MAX_MESSAGE_BYTES
from brokers.adapters.interfaces.cluster import Cluster
from brokers.adapters.interfaces.shovels import MOVE_PREFIX, PREFETCH, without_console_objects
from brokers.adapters.interfaces.topology import RESERVED_PREFIX
from brokers.adapters.policy_effect import Router, drops_dead_letters
from brokers.adapters.republishing import CONVERSION_NOTICE
from brokers.domain.content import Definitions
from brokers.domain.counts import Count
from brokers.domain.definition_items import (
    Item,
    compare,
    definitions_of,
    extract_policies,
    format_items,
    is_session_queue,
    items_of,
    queue_from_definition,
    short_name,
)
from brokers.domain.effects import Effect, side_effect
from brokers.domain.errors import NotFound, RequestRejected
from brokers.domain.types import Queue, count_messages
from brokers.features.moves.cursor import (
    MoveCursor,
    MoveQueueResult,
    MoveResult,
    MoveVHostCursor,
    MoveVHostResult,
    PartialMoveResult,
    PartialMoveVHostResult,
)
from brokers.features.moves.delays import delay_risks, find_feeders, warn_of_waits
from brokers.features.moves.execution import (
    MoveRun,
    count_moved_messages,
    describe_incomplete_copies,
    describe_incomplete_moves,
    describe_transfers,
    find_queues,
    lossy_publishers,
    queue_names,
)
from brokers.features.moves.expiry import expiry_risks
from brokers.features.moves.inspection import (
    InspectionResult,
    alteration_risks,
    describe_inspection,
    inspect_queues,
    unconvertible_notice,
)
from brokers.features.moves.planning import (
    QueueClients,
    TargetQueueSpec,
    byte_limit_refusal,
    compressed_batch_risks,
    delivery_limit_warnings,
    describe_blocked_messages,
    describe_retries,
    estimate_duration,
    move_refusal,
    nack_risks,
    queue_limit_refusal,
    read_bindings,
    read_sizes,
    retry_risks,
    stream_warnings,
    target_queue_type,
    unknown_argument_warnings,
    with_known_counts,
)
from brokers.features.moves.shovels import (
    IDLE_PERIOD_S,
    QUEUE_TYPES,
    MoveParameters,
    MoveQueueParameters,
    ShovelBridge,
    choose_shovel_cluster,
    conflicting_move,
)
from brokers.framework.operations.base import (
    Job,
    Plan,
    PreconditionFailed,
    QueueOperation,
    ShovelTarget,
    Step,
    refuse_if,
    refuse_if_unmasking,
)
from brokers.framework.operations.cluster_checks import format_names
from brokers.framework.operations.conservation import CountComparison, Transfer
from brokers.framework.operations.side_effects import create_router, import_risks
from brokers.framework.operations.transfers import MessageTransfer, dead_letter_risks
from brokers.framework.permissions.authorization import CLUSTER, SELECTED_QUEUES, Access, Resource
from brokers.text import plurals
from brokers.text.naming import queue_name
from brokers.text.translatable import gettext as _
from brokers.text.translatable import gettext_lazy, gettext_noop, join_texts


class Move[AnyMove: MoveParameters, AnyMoveResult: MoveResult, AnyMoveCursor: MoveCursor](
    MessageTransfer[AnyMove, AnyMoveResult, AnyMoveCursor]
):
    """Base class of the operations that move a queue or a virtual host."""

    unit = ""
    runs_on_cluster = True
    verify_timeout_s = 10.0  # The statistics show a consumer of the destination only after several seconds.

    def shovel_targets(self, row: models.Cluster, params: AnyMove) -> Iterable[ShovelTarget]:
        return [ShovelTarget(params.to_cluster, params.to_vhost, queue_names(params))]

    def halt(self, cluster: Cluster, job: Job[AnyMove, AnyMoveCursor]) -> None:
        ShovelBridge.from_params(cluster, job.params).close()

    def undo_late_requests(self, cluster: Cluster, job: Job[AnyMove, AnyMoveCursor]) -> None:
        self.halt(cluster, job)

    def indirect_risks(
        self, cluster: Cluster, params: AnyMove, transfers: Sequence[Transfer]
    ) -> Iterable[Effect]:
        empty = {name for name, entry in params.contents.items() if entry.is_complete and not entry.inspected}
        backlogs = [transfer for transfer in transfers if transfer.destination.name not in empty]
        target = ShovelBridge.from_params(cluster, params).target
        return dead_letter_risks(target, backlogs, created=self.created_definitions(cluster, params))

    def compare_counts(
        self, cluster: Cluster, params: AnyMove, result: AnyMoveResult
    ) -> Iterable[CountComparison]:
        return count_moved_messages(ShovelBridge.from_params(cluster, params), params, result)

    def other_problems(self, cluster: Cluster, params: AnyMove, result: AnyMoveResult) -> Iterable[str]:
        link = ShovelBridge.from_params(cluster, params)
        yield from describe_incomplete_moves(link, result)
        queues = find_queues(link.source, link.source_vhost, queue_names(params))
        yield from describe_incomplete_copies(link.source, queues, link.target, link.target_vhost)


def _destination_cluster(row: models.Cluster, params: MoveParameters) -> models.Cluster:
    for other in row.other_operable_clusters():
        if other.slug == params.to_cluster:
            return other
    raise PreconditionFailed(_("There is no other cluster named %s.") % params.to_cluster)


def _plan_values(row: models.Cluster, link: ShovelBridge, messages: Count) -> dict[str, object]:
    """Return the placeholder values for the plan sentences that queue moves and virtual host moves share."""
    return {
        "cluster": link.target_name,
        "messages": plurals.messages(messages.value),
        "time": estimate_duration(messages.known_part),
        "shovel_cluster": link.target_name if link.runs_in_destination else row.name,
        "other": row.name if link.runs_in_destination else link.target_name,
        "addresses": ", ".join(link.addresses()),
        "idle_seconds": IDLE_PERIOD_S,
    }


def _with_duplicates_notice(summary: str, result: MoveResult) -> str:
    if not result.interrupted:
        return summary
    text = _(
        "The transfer of %(queues)s was interrupted, which can duplicate up to %(count)s messages each time."
    )
    return join_texts(" ", (summary, text % {"queues": format_names(result.interrupted), "count": PREFETCH}))


def _find_dropping_sources(link: ShovelBridge, queues: Sequence[Queue], route: Router) -> list[Queue]:
    """Return the sources that drop a message on which RabbitMQ's shovel keeps failing."""
    if not link.shovel_cluster.shovels().requeues_rejected:
        return []
    behaviors = link.source.topology().behaviors(queues)
    return [
        queue
        for queue in queues
        if behaviors[queue.key].settings.delivery_limit is not None
        and drops_dead_letters(queue.vhost, behaviors[queue.key], route)
    ]


def _measure_sizes(
    cluster: Cluster, queues: Sequence[Queue], contents: Mapping[str, InspectionResult]
) -> dict[str, Count]:
    """Return the bytes in each queue by name, from the inspection if that has read all messages."""
    inspected = {
        queue.name: Count.exact(contents[queue.name].bytes)
        for queue in queues
        if contents[queue.name].covers(queue)
    }
    return inspected | read_sizes(cluster, [queue for queue in queues if queue.name not in inspected])


def _with_inspection[AnyMove: MoveParameters](
    plan: Plan[AnyMove], row: models.Cluster, link: ShovelBridge, queues: Sequence[Queue]
) -> Plan[AnyMove]:
    """Inspect the messages of ``queues``, and add the findings and the limits of the inspection to ``plan``."""
    contents = inspect_queues(link.source, queues)
    refuse_if(unconvertible_notice(contents))
    sizes = cache(lambda: _measure_sizes(link.source, queues, contents))
    refuse_if(byte_limit_refusal(link.target, link.target_vhost, lambda: Count.total(sizes().values())))
    lines = [
        _("A pause, a cancellation or a broken connection can duplicate up to %s messages of each queue.")
        % PREFETCH,
        *describe_retries(keeps_exchanges=link.runs_in_destination and link.keeps_routes),
        *describe_inspection(link.source, contents),
    ]
    moved = [Effect("move", "message", *queue.key, queue.message_count) for queue in queues]
    effects = [
        *plan.effects,
        *moved,
        *alteration_risks(link.source, queues, contents, lossy_publishers(link)),
        *nack_risks(link.source, link.target, queues, link.target_vhost),
        *expiry_risks(link.source, queues),
    ]
    route = create_router(link.source)
    if dropping := _find_dropping_sources(link, queues, route):
        text = _(
            "%s: if a message exceeds the destination's max_message_size while the console is down, RabbitMQ's "
            "shovel retries it until the delivery limit drops it. A dead-letter exchange prevents that loss."
        )
        lines.append(text % format_names([queue.name for queue in dropping]))
        # RabbitMQ reports neither that setting nor the size of each message.
        large = [
            queue
            for queue in dropping
            if (size := sizes()[queue.name].value) is None or size > RABBITMQ_MAX_MESSAGE_BYTES
        ]
        effects += [side_effect("drop", "reconnects", text % queue.name, queue.key) for queue in large]
    awaited = find_feeders(link.source, link.source_vhost, contents, route)
    if not isinstance(plan.params, MoveQueueParameters):
        awaited += queues
    elif not any(copy.consumers for copy in find_queues(link.target, link.target_vhost, list(contents))):
        # The queue would release its messages into one that does not move.
        effects += delay_risks(queues, plan.params, contents)
    effects += delay_risks(awaited, plan.params)
    if not (link.runs_in_destination and link.keeps_routes):
        effects += retry_risks(
            link.source, queues, link.target, link.target_vhost, keeps_routes=link.keeps_routes
        )
    if row.kind == models.Cluster.Kind.RABBITMQ:
        effects += compressed_batch_risks(link.source, queues)
        lines.append(_(CONVERSION_NOTICE))
        if names := [name for name, entry in contents.items() if entry.has_unread_backlog]:
            text = _(
                "%s: the messages cannot all be inspected safely, and any that were published with AMQP 1.0 or "
                "MQTT 5 would lose properties. Accept this risk if all publishers use AMQP 0-9-1."
            )
            text %= format_names(names)
            effects += [side_effect("alter", "amqp-0-9-1", text, (link.source_vhost, name)) for name in names]
    return replace(
        plan,
        lines=(*plan.lines, *lines),
        warnings=(
            *plan.warnings,
            *stream_warnings(queues),
            *warn_of_waits(awaited, plan.params),
            *describe_blocked_messages(queues),
            *unknown_argument_warnings(queues),
        ),
        params=plan.params.replace(contents=contents),
        effects=effects,
    )


def _planned_sources(link: ShovelBridge, params: MoveParameters, names: Sequence[str]) -> list[Queue]:
    """Return the source queues with exact counts, and with exact sizes if the plan inspected all messages."""
    sources = []
    for queue in link.source.recount_all(find_queues(link.source, link.source_vhost, names)):
        contents = params.inspection_of(queue.name)
        if contents.covers(queue):
            sources.append(replace(queue, messages=contents.inspected, bytes=contents.bytes))
        else:
            sources.append(queue)
    return sources


class MoveQueue(
    QueueOperation[MoveQueueParameters, MoveQueueResult],
    Move[MoveQueueParameters, MoveQueueResult, MoveCursor],
):
    """Moves one queue to another cluster.

    The plan sets ``move``, the ID in the names of all temporary resources, and ``runs_in_destination``,
    which is true if the shovel runs in the destination cluster.
    """

    name: ClassVar[str] = "move-queue"
    title = gettext_lazy("Move to another cluster")
    access = Access(reads=(SELECTED_QUEUES,), writes=(CLUSTER,))
    success_message = gettext_noop("Moved %(to)s to %(cluster)s.")
    parameter_model = MoveQueueParameters
    result_model = MoveQueueResult
    cursor_model = MoveCursor

    def extra_access(self, row: models.Cluster, params: MoveQueueParameters) -> Iterator[Access]:
        # The move creates the queue's bindings and dead-letter settings in the target, as ``Bind`` would.
        target = (Resource(cluster=params.to_cluster),)
        yield Access(reads=target, writes=target)

    def _build_plan(
        self, row: models.Cluster, cluster: Cluster, params: MoveQueueParameters
    ) -> Plan[MoveQueueParameters]:
        resolved = params.replace(
            to_vhost=params.to_vhost or params.vhost, move=params.move or secrets.token_hex(6)
        )
        other = _destination_cluster(row, params)
        refuse_if_unmasking(row, (row.slug, params.vhost), (other.slug, params.to_vhost or params.vhost))
        target_cluster = other.adapter()
        [queue] = with_known_counts(cluster, [cluster.queue(params.vhost, params.name)])
        refuse_if(
            conflicting_move(row, queue.vhost, queue.name)
            or conflicting_move(other, resolved.to_vhost, queue.name)
        )
        resolved = resolved.replace(runs_in_destination=choose_shovel_cluster(row, other) is other)
        link = ShovelBridge(cluster, other, resolved)
        refuse_if(link.refusal(queue))
        if resolved.to_vhost not in [vhost.name for vhost in target_cluster.administration().vhosts()]:
            reason = _("%(cluster)s has no virtual host %(vhost)s. Create it first.")
            raise PreconditionFailed(reason % {"cluster": other.name, "vhost": resolved.to_vhost})
        spec = TargetQueueSpec.for_queue(
            queue, cluster.topology(), target_cluster, resolved.to_vhost, resolved.type
        )
        refuse_if(queue_limit_refusal(target_cluster, resolved.to_vhost, int(spec.existing is None)))
        [queue] = cluster.recount_all([queue])
        values = _plan_values(row, link, queue.message_count)
        lines = [
            *spec.lines(other.name),
            _("%(messages)s will be moved in about %(time)s, followed by any that are published meanwhile.")
            % values,
            _(
                "A shovel in %(shovel_cluster)s will connect to %(other)s at %(addresses)s, as a temporary user "
                "that has no other permissions."
            )
            % values,
            *(_("The queue is %s.") % item for item in QueueClients.for_queues([queue], cluster).describe()),
            _(
                "To preserve message order, switch consumers to %(cluster)s first, and publishers once the "
                "source is empty. The move finishes when the source queue has been empty and unused for "
                "%(idle_seconds)d s."
            )
            % values,
            _("The empty source queue is kept. To move back, run the same operation from the destination."),
        ]
        basis = {"queue": sorted(spec.arguments), "there": spec.existing is not None}
        warnings = tuple(spec.warnings(queue, target_cluster.topology()))
        effects = [Effect("change" if spec.existing else "create", "queue", resolved.to_vhost, queue.name)]
        return _with_inspection(
            Plan(tuple(lines), warnings, basis, resolved, effects=effects), row, link, [queue]
        )

    def transfers(
        self, row: models.Cluster, cluster: Cluster, params: MoveQueueParameters
    ) -> Iterable[Transfer]:
        link = ShovelBridge.from_params(cluster, params)
        for source in _planned_sources(link, params, [params.name]):
            spec = TargetQueueSpec.for_queue(
                source, cluster.topology(), link.target, link.target_vhost, params.type
            )
            existing = link.target.recount_all([spec.existing] if spec.existing else [])
            pair = source, next(iter(existing), spec.destination)
            exchanges = [exchange.name for exchange in spec.exchanges]
            yield from describe_transfers(link, params, [pair], new_exchanges=exchanges).values()

    def steps(
        self, cluster: Cluster, job: Job[MoveQueueParameters, MoveCursor]
    ) -> Generator[Step[MoveCursor], None, MoveQueueResult]:
        name = job.params.name
        link = ShovelBridge.from_params(cluster, job.params)
        cursor = job.cursor
        if not cursor.has_polled:
            queue = cluster.queue(link.source_vhost, name)
            spec = TargetQueueSpec.for_queue(
                queue, cluster.topology(), link.target, link.target_vhost, job.params.type
            )
            spec.declare(link.target.topology())
        yield from MoveRun(link, job.params, cursor).steps()
        refuse_if(cursor.failed.get(name))
        return MoveQueueResult(
            to=queue_name(link.target_vhost, name),
            cluster=link.target_name,
            baselines=cursor.baselines,
            interrupted=cursor.interrupted,
        )

    def partial_result(self, cursor: MoveCursor) -> PartialMoveResult:
        return PartialMoveResult(
            left=cursor.left, interrupted=cursor.interrupted if cursor.has_polled else None
        )

    def summary(self, result: MoveQueueResult) -> str:
        return _with_duplicates_notice(super().summary(result), result)


MAX_MOVED_QUEUES: Final = 1000
"""Max queues per move, because each needs its own shovel."""
COPIED_PARAMETER_COMPONENTS: Final = frozenset({"operator_policy", "vhost-limits"})
"""Runtime parameters that are copied. Shovels and federation upstreams are not, as they would run twice."""


class MoveVHost(Move[MoveParameters, MoveVHostResult, MoveVHostCursor]):
    """Moves a virtual host's definitions and messages to another cluster.

    The plan sets ``names``, the queues to move, and the parameters that ``ShovelBridge`` needs.
    """

    name: ClassVar[str] = "move-vhost"
    title = gettext_lazy("Move a virtual host to another cluster")
    access = Access(reads=(CLUSTER,), administers=(CLUSTER,))
    parameter_model = MoveParameters
    result_model = MoveVHostResult
    cursor_model = MoveVHostCursor
    target_template = "{vhost}"

    def extra_access(self, row: models.Cluster, params: MoveParameters) -> Iterator[Access]:
        yield Access(administers=(Resource(cluster=params.to_cluster),))

    def _build_plan(
        self, row: models.Cluster, cluster: Cluster, params: MoveParameters
    ) -> Plan[MoveParameters]:
        vhost = params.vhost
        resolved = params.replace(to_vhost=vhost, move=secrets.token_hex(6))
        other = _destination_cluster(row, params)
        refuse_if(conflicting_move(row, vhost) or conflicting_move(other, vhost))
        if vhost not in [item.name for item in cluster.administration().vhosts()]:
            raise NotFound(_("Virtual host %s does not exist.") % vhost)
        resolved = resolved.replace(runs_in_destination=choose_shovel_cluster(row, other) is other)
        link = ShovelBridge(cluster, other, resolved)
        queues = _queues_to_define(cluster, vhost, link.target)
        moving = [queue for queue in queues if not link.refusal(queue)]
        if len(moving) > MAX_MOVED_QUEUES:
            reason = _(
                "The virtual host has %(count)s queues, but at most %(maximum)s can be moved at once. Move "
                "the largest queues individually first."
            )
            raise PreconditionFailed(
                reason % {"count": f"{len(moving):,}", "maximum": f"{MAX_MOVED_QUEUES:,}"}
            )
        resolved = resolved.replace(names=sorted(queue.name for queue in moving))
        exported = vhost_definitions(cluster, vhost, link.target, resolved.type)
        content = link.target.content()
        present = content.definitions()[1]
        adapted = content.adapt_definitions(exported)
        missing, different = compare(items_of(adapted), present)
        to_rabbitmq = other.kind == models.Cluster.Kind.RABBITMQ
        refuse_if(queue_limit_refusal(link.target, vhost, sum(item.section == "queues" for item in missing)))
        moving = cluster.recount_all(moving)
        values = _plan_values(row, link, count_messages(moving))
        missing_items = format_items(missing)
        values |= {"missing": missing_items, "queues": plurals.queues(len(moving))}
        lines = [
            _("These definitions will be created in %(cluster)s first: %(missing)s.") % values
            if missing_items
            else _("All definitions already exist at the destination.") % values,
            _(
                "Then %(queues)s with %(messages)s will be moved in parallel, in about %(time)s, followed "
                "by any messages published meanwhile."
            )
            % values,
            _(
                "Shovels in %(shovel_cluster)s will connect to %(other)s at %(addresses)s, as a temporary user "
                "that has no other permissions."
            )
            % values,
            *(
                _("The virtual host is %s.") % item
                for item in QueueClients.for_queues(moving, cluster).describe()
            ),
            _(
                "To preserve message order, switch consumers to %(cluster)s first, and publishers once the "
                "source is empty. The move finishes when the source queues have been empty and unused for "
                "%(idle_seconds)d s."
            )
            % values,
            _(
                "The source definitions and empty queues are kept. To move back, run the same "
                "operation from the destination."
            ),
        ]
        warnings = [
            *unknown_argument_warnings(items=missing),
            *_unmovable_warnings(link, queues),
            *_conflict_warnings(different, other.name),
            *(_queue_type_warnings(moving, exported, present) if to_rabbitmq else ()),
            *(_ignored_policy_warnings(moving, adapted) if to_rabbitmq else ()),
            *(_mirroring_warnings(moving, exported, adapted) if not resolved.type else ()),
        ]
        if to_rabbitmq and any(map(has_max_bytes, items_of(exported, "parameters"))):
            warnings.append(
                _("The limit max-bytes will not be copied, because RabbitMQ does not support it.")
            )
        risks = dict.fromkeys(map(_hide_federated_exchange, import_risks(link.target, missing, other)))
        effects = [Effect("move", "vhost", vhost, vhost), *risks]
        plan = Plan(tuple(lines), tuple(warnings), {"queues": resolved.names}, resolved, effects=effects)
        return _with_inspection(plan, row, link, moving)

    def transfers(self, row: models.Cluster, cluster: Cluster, params: MoveParameters) -> Iterable[Transfer]:
        link = ShovelBridge.from_params(cluster, params)
        content = link.target.content()
        topology = link.target.topology()
        definitions = content.adapt_definitions(
            vhost_definitions(cluster, link.source_vhost, link.target, params.type)
        )
        # The import keeps a policy that already exists at the destination.
        existing_policies = {
            (policy.name, policy.operator)
            for policy in topology.policies()
            if policy.vhost == link.target_vhost
        }
        policies = [
            policy
            for policy in extract_policies(items_of(definitions, "policies", "parameters"))
            if (policy.name, policy.operator) not in existing_policies
        ]
        existing = [queue for queue in _queues(link.target, link.target_vhost) if not queue.exclusive]
        existing = link.target.recount_all(existing)
        destinations = {
            item.name: queue_from_definition(item) for item in items_of(definitions, "queues")
        } | {queue.name: queue for queue in existing}
        pairs = [
            (source, destinations[source.name])
            for source in _planned_sources(link, params, params.names)
            if source.name in destinations
        ]
        exchanges = [item.name for item in items_of(definitions, "exchanges")]
        yield from describe_transfers(link, params, pairs, policies, exchanges).values()
        # The new policies also apply to the messages that are already at the destination.
        before = topology.behaviors(existing)
        after = topology.behaviors(existing, policies)
        for queue in existing:
            if before[queue.key] != after[queue.key]:
                emptied = replace(queue, messages=0, bytes=0)
                yield Transfer(emptied, after[queue.key], queue.messages, queue.bytes, before[queue.key])

    def created_definitions(self, cluster: Cluster, params: MoveParameters) -> Sequence[Item]:
        link = ShovelBridge.from_params(cluster, params)
        return list(items_of(vhost_definitions(cluster, link.source_vhost, link.target, params.type)))

    def steps(
        self, cluster: Cluster, job: Job[MoveParameters, MoveVHostCursor]
    ) -> Generator[Step[MoveVHostCursor], None, MoveVHostResult]:
        link = ShovelBridge.from_params(cluster, job.params)
        cursor = job.cursor
        cursor.queues = len(job.params.names)
        if cursor.conflicts is None:
            exported = vhost_definitions(cluster, link.source_vhost, link.target, job.params.type)
            # Without all of its definitions, the destination could route or dead-letter messages differently.
            if conflicts := list(map(str, link.target.content().import_definitions(exported))):
                text = _("No message was moved, because the destination rejected these definitions: %s")
                raise RequestRejected(text % "; ".join(conflicts))
            queues = find_queues(cluster, link.source_vhost, job.params.names)
            cursor.conflicts = []
            cursor.max_backlog = count_messages(queues).known_part
            yield Step(cursor, note=_("imported the definitions"))
        yield from MoveRun(link, job.params, cursor).steps()
        return MoveVHostResult(
            cluster=link.target_name,
            queues=cursor.queues,
            left=cursor.left,
            failed=cursor.failed,
            conflicts=cursor.conflicts,
            interrupted=cursor.interrupted,
            baselines=cursor.baselines,
        )

    def other_problems(
        self, cluster: Cluster, params: MoveParameters, result: MoveVHostResult
    ) -> Iterable[str]:
        link = ShovelBridge.from_params(cluster, params)
        yield from super().other_problems(cluster, params, result)
        for definition in _missing_definitions(link, params):
            yield _("Missing at the destination: %s.") % definition
        for queue in cluster.confirm_totals(_queues_to_define(cluster, link.source_vhost, link.target)):
            if (
                queue.name not in params.names
                and queue.message_count.may_be_positive
                and not (queue.message_count.is_known and link.refusal(queue))
            ):
                yield (
                    _("The queue %s was not in the plan and holds messages. Run the move again.") % queue.name
                )

    def partial_result(self, cursor: MoveVHostCursor) -> PartialMoveVHostResult:
        return PartialMoveVHostResult(
            queues=cursor.queues,
            left=cursor.left,
            failed=cursor.failed if cursor.has_polled else None,
            conflicts=cursor.conflicts,
            interrupted=cursor.interrupted if cursor.has_polled else None,
        )

    def summary(self, result: MoveVHostResult) -> str:
        moved = plurals.queues(result.queues - len(result.failed))
        text = _("%(queues)s moved to %(cluster)s.") % {"queues": moved, "cluster": result.cluster}
        return _with_duplicates_notice(text, result)


def _hide_federated_exchange(risk: Effect) -> Effect:
    """Remove the names from a federation risk, because users of the source cluster can read the stored plan."""
    text = _(
        "The new policies can restart or end federation links of the destination, which deletes the messages "
        "that wait at their upstreams. Wait until the links have forwarded them."
    )
    return side_effect("drop", risk.cause, text) if risk.cause == "federation" else risk


def _missing_definitions(link: ShovelBridge, params: MoveParameters) -> list[str]:
    """Read the definitions of the destination back, and return all those of the source that it lacks."""
    content = link.target.content()
    wanted = content.adapt_definitions(
        vhost_definitions(link.source, link.source_vhost, link.target, params.type)
    )
    missing = set(_durable_items(wanted)).difference(_durable_items(content.definitions()[1]))
    return [
        f"{name} ({section})"
        for section, name in sorted((item.section, short_name(item)) for item in missing)
    ]


def _durable_items(definitions: Definitions) -> list[Item]:
    """Return the definitions, excluding auto-delete or non-durable queues and exchanges and their bindings.

    MQTT subscriptions are excluded too, because their clients replace them when they connect.
    """
    declared = items_of(definitions, "queues", "exchanges")
    transient = {
        item for item in declared if item.is_auto_delete or not item.is_durable or is_session_queue(item.name)
    }
    return [item for item in items_of(definitions) if transient.isdisjoint([item, *item.ends])]


def _queues_to_define(cluster: Cluster, vhost: str, target_cluster: Cluster) -> list[Queue]:
    queues = _queues(cluster, vhost)
    if (
        target_cluster.histories() is None and (histories := cluster.histories()) is not None
    ):  # the target retains history natively
        history_streams = {
            histories.stream_name(key) for key in histories.limits_by_queue() if key[0] == vhost
        }
        queues = [queue for queue in queues if queue.name not in history_streams]
    return queues


def vhost_definitions(cluster: Cluster, vhost: str, target_cluster: Cluster, type_: str) -> Definitions:
    """Return a virtual host's definitions, adapted to the target cluster, with the users that can access it."""
    queues = _queues_to_define(cluster, vhost, target_cluster)
    definitions = without_console_objects(
        _with_transient(cluster, vhost, [queue for queue in queues if not move_refusal(queue)])
    )
    types = {queue.name: target_queue_type(queue, type_) for queue in queues}
    in_vhost = [item for item in items_of(definitions) if item.has_vhost and item.vhost == vhost]
    users = {item.user for item in in_vhost if item.section in ("permissions", "topic_permissions")}
    [vhost_item] = [item for item in items_of(definitions, "vhosts") if item.name == vhost]
    # With the type quorum, clients can keep declaring their queues without a type.
    items = [_with_default_queue_type(vhost_item, type_) if type_ == "quorum" else vhost_item]
    items += [item for item in items_of(definitions, "users") if item.name in users]
    for item in in_vhost:
        match item.section:
            case "queues" if item.name in types:
                arguments = target_cluster.topology().adapt_arguments(types[item.name], item.arguments)
                items.append(Item(item.section, {**item.row, "arguments": arguments}))
            case "bindings" if item.destination_type == "exchange" or item.destination in types:
                items.append(item)
            case "parameters" if item.component in COPIED_PARAMETER_COMPONENTS:
                items.append(item)
            case section if section not in ("vhosts", "users", "queues", "bindings", "parameters"):
                items.append(item)
    selected = definitions_of(items, sections=definitions)
    if cluster.content().converts_mqtt_sessions:  # All of its queues are ordinary.
        return selected
    return target_cluster.content().convert_sessions(selected)


def _with_default_queue_type(vhost: Item, type_: str) -> Item:
    row = {**vhost.row, "metadata": {**vhost.row.get("metadata", {}), "default_queue_type": type_}}
    row.pop("default_queue_type", None)  # This field would take precedence over the metadata.
    return Item(vhost.section, row)


def _with_transient(cluster: Cluster, vhost: str, moving: Sequence[Queue]) -> Definitions:
    """Return a cluster's definitions plus the transient ones that the ``moving`` queues need.

    The embedded cluster exports only durable definitions.
    """
    definitions = cluster.content().definitions()[1]
    topology = cluster.topology()
    defined = {
        kind: {item.name for item in items_of(definitions, f"{kind}s") if item.vhost == vhost}
        for kind in ("queue", "exchange")
    }

    def is_undefined(kind: str, name: str) -> bool:
        return name not in defined[kind] and not name.startswith((RESERVED_PREFIX, MOVE_PREFIX))

    names = {queue.name for queue in moving}
    queues = [queue for queue in moving if not queue.durable and is_undefined("queue", queue.name)]
    bindings = [
        item
        for item in read_bindings(topology, vhost)
        if (item.kind == "exchange" or item.destination in names)
        and (is_undefined("exchange", item.source) or is_undefined(item.kind, item.destination))
    ]
    exchange_names = {item.source for item in bindings} | {
        item.destination for item in bindings if item.kind == "exchange"
    }
    exchanges = [
        topology.exchange(vhost, name) for name in sorted(exchange_names) if is_undefined("exchange", name)
    ]
    declared = ("vhost", "name", "durable", "auto_delete", "arguments")
    bound = ("vhost", "source", "destination", "routing_key", "arguments")
    transient = {
        "queues": [_row(item, *declared) for item in queues],
        "exchanges": [_row(item, *declared, "type", "internal") for item in exchanges],
        "bindings": [{**_row(item, *bound), "destination_type": item.kind} for item in bindings],
    }
    return {section: [*rows, *transient.get(section, ())] for section, rows in definitions.items()}


def _row(record: object, *fields: str) -> dict[str, Any]:
    return {name: getattr(record, name) for name in fields}


def _queues(cluster: Cluster, vhost: str) -> list[Queue]:
    """Return the queues of a virtual host, excluding the console's own."""
    queues = [queue for queue in cluster.snapshot().application_queues if not queue.is_task_stream]
    return with_known_counts(cluster, [queue for queue in queues if queue.vhost == vhost])


def _unmovable_warnings(link: ShovelBridge, queues: Iterable[Queue]) -> Iterator[str]:
    """Yield warnings about the queues that cannot be moved, grouped by reason."""
    names_by_reason: dict[str, list[str]] = defaultdict(list)
    for queue in queues:
        if reason := link.refusal(queue):
            names_by_reason[reason].append(queue.name)
    for reason, names in names_by_reason.items():
        yield _("The messages in %(names)s will not be moved. %(reason)s") % {
            "names": format_names(names),
            "reason": reason,
        }


def _conflict_warnings(different: Iterable[Item], cluster: str) -> Iterator[str]:
    if conflicts := format_items(different):
        values = {"cluster": cluster, "names": conflicts}
        yield (
            _(
                "These definitions already exist in %(cluster)s with different settings and will "
                "not be changed: %(names)s."
            )
            % values
        )


def _mirroring_warnings(
    queues: Iterable[Queue], exported: Definitions, adapted: Definitions
) -> Iterator[str]:
    """Warn about mirrored queues whose mirroring policy the destination does not support."""
    before, after = (
        {item.name for item in items_of(definitions, "policies") if "ha-mode" in item.definition}
        for definitions in (exported, adapted)
    )
    dropped_policies = before - after
    if names := [
        queue.name for queue in queues if queue.type == "classic" and queue.policy in dropped_policies
    ]:
        yield _(
            "The destination does not mirror classic queues, so %s would be on a single node. Choose the "
            "quorum type."
        ) % format_names(names)


def _declared_types(definitions: Definitions) -> dict[str, str]:
    return {
        item.name: str(item.arguments.get("x-queue-type", "")) for item in items_of(definitions, "queues")
    }


def _ignored_policy_warnings(queues: Iterable[Queue], adapted: Definitions) -> Iterator[str]:
    """Warn about queues whose whole policy RabbitMQ would ignore, including dead-lettering and limits."""
    policies = {item.name: item.definition for item in items_of(adapted, "policies")}
    types = _declared_types(adapted)
    names_by_conflict: dict[tuple[str | None, str], list[str]] = defaultdict(list)
    for queue in queues:
        unsupported_keys = UNSUPPORTED_KEYS.get(types.get(queue.name, ""), frozenset())
        if unsupported := unsupported_keys.intersection(policies.get(queue.policy or "", ())):
            names_by_conflict[queue.policy, min(unsupported)].append(queue.name)
    for (policy, setting), names in names_by_conflict.items():
        yield _(
            "Policy %(policy)s will not apply to %(names)s at the destination, because their queue type "
            "does not support %(setting)s. Remove that key from the policy first."
        ) % {"policy": policy, "names": format_names(names), "setting": setting}


def _queue_type_warnings(
    queues: Sequence[Queue], exported: Definitions, present: Definitions
) -> Iterator[str]:
    """Warn about queues declared without a type, for which RabbitMQ assumes the virtual host's default."""
    [vhost] = items_of(exported, "vhosts")
    defaults = {item.name: item.default_queue_type for item in items_of(present, "vhosts")}
    # Releases that report no default queue type ignore one in an import.
    new = vhost.default_queue_type if any(defaults.values()) else None
    default = defaults.get(vhost.name, new)
    types = _declared_types(exported)
    for type_ in QUEUE_TYPES:
        names = [
            queue.name
            for queue in queues
            if types.get(queue.name) == type_ and "x-queue-type" not in queue.arguments
        ]
        if names and type_ != (default if default in QUEUE_TYPES else "classic"):
            yield _(
                "Clients that declare %(names)s at the destination must set x-queue-type=%(type)s, or "
                "RabbitMQ will refuse the declaration (406)."
            ) % {"names": format_names(names), "type": type_}
    yield from delivery_limit_warnings(queues, types)
