"""Converts RabbitMQ classic queues to quorum queues with the same names.

RabbitMQ can neither change a queue's type nor replace a queue atomically. In the gap, messages published
directly to the queue would be confirmed and lost, as would unacked deliveries. Clients are therefore locked
out of the virtual host during the conversion, which also preserves message order. A ``local`` shovel
(RabbitMQ 4.2) transfers the messages, because it needs no connection and does not convert them. Without one,
the console transfers them over AMQP 0-9-1.
"""

from __future__ import annotations

import re
from collections.abc import Generator, Iterable, Iterator, Mapping, Sequence
from contextlib import closing, suppress
from dataclasses import replace
from datetime import timedelta
from hashlib import sha256
from typing import ClassVar, Final

from django.utils import timezone
from pydantic import Field

from brokers import models
from brokers.adapters.amqp.client import AmqpClient
from brokers.adapters.compat.policies import UNSUPPORTED_KEYS
from brokers.adapters.interfaces.cluster import Cluster
from brokers.adapters.interfaces.shovels import MOVE_PREFIX, Endpoint, ShovelRoute
from brokers.adapters.interfaces.topology import Binding, Exchange, PolicyRow, ResourceKind
from brokers.adapters.listing import ALL
from brokers.adapters.policy_matching import PolicyMatcher
from brokers.domain.definition_items import planned_queue
from brokers.domain.effects import Effect, side_effect
from brokers.domain.errors import ClusterError, NotFound, RequestRejected, TemporarilyUnavailable
from brokers.domain.types import Queue, QueueKey, count_messages
from brokers.features.moves import planning
from brokers.features.moves.controller import Mode, Rules, Start, State, Stop
from brokers.features.moves.delays import delay_risks, has_delayed_messages, may_delay
from brokers.features.moves.driver import Transport, supervise
from brokers.features.moves.inspection import (
    InspectedParameters,
    InspectionResult,
    alteration_risks,
    consume_and_requeue,
    describe_inspection,
    inspect_queues,
    unconvertible_notice,
    uninspected_queue_names,
)
from brokers.features.moves.observation import (
    Observation,
    Phase,
    QueueObservation,
    RouteKey,
    ShovelObservation,
)
from brokers.features.moves.planning import (
    IncomingRoutes,
    QueueClients,
    delivery_limit_warnings,
    describe_retries,
    has_exchange,
    queue_limit_refusal,
    with_known_counts,
)
from brokers.features.moves.shovels import conflicting_move
from brokers.framework.operations import bulk
from brokers.framework.operations.base import (
    RETRYABLE_ERRORS,
    Job,
    Plan,
    PreconditionFailed,
    ShovelTarget,
    Step,
    refuse_if,
)
from brokers.framework.operations.bulk import QueuesParameters, describe_queues, queue_keys
from brokers.framework.operations.cluster_checks import format_names, format_queue_names
from brokers.framework.operations.conservation import (
    CountComparison,
    Transfer,
    baseline_of,
    compare_destination_depth,
    exceeded_limit,
    preflight,
)
from brokers.framework.operations.results import Cursor, OmitIfEmpty, Result, StoredModel
from brokers.framework.operations.risks import risk_refusal
from brokers.framework.operations.side_effects import disconnection_effects
from brokers.framework.operations.transfers import MessageTransfer
from brokers.framework.permissions.authorization import CLUSTER, SELECTED_QUEUES, Access
from brokers.system import clock
from brokers.system.polling import Poller
from brokers.text import plurals
from brokers.text.formatting import duration
from brokers.text.naming import queue_name
from brokers.text.translatable import gettext as _
from brokers.text.translatable import gettext_lazy, gettext_noop, join_texts

TRANSFER_MESSAGES_PER_S: Final = 4000
"""Approximate transfer rate. Every message is transferred twice."""
MAX_MESSAGES: Final = 200_000
"""Max messages per conversion, which keeps the lockout under two minutes."""
MAX_CLIENTS: Final = ALL.count
POLL_INTERVAL_S: Final = 0.1
CONNECTION_LISTING_DELAY_S: Final = 6.0
"""Time until a connection appears in RabbitMQ's statistics, which are emitted every 5 s."""
DISCONNECT_TIMEOUT_S: Final = 15.0
"""Time for each step before the conversion: listing clients, closing them, and waiting for idle queues."""
IDLE_INTERVAL_S: Final = 0.5
"""Time for which a queue must not grow before it counts as idle."""
STALL_TIMEOUT_S: Final = 10.0
"""Time without progress after which a shovel is stopped."""
MAX_PASSES: Final = 5
"""Attempts to empty a queue. More than one is needed only if dead letters arrive meanwhile."""
MIN_LOCK_TIMEOUT_S: Final = 45.0
MAX_LOCK_TIMEOUT_S: Final = 240.0
LOCK_TIMEOUT_FACTOR: Final = 10
"""Clients are locked out for at most this multiple of the estimate, in addition to ``MIN_LOCK_TIMEOUT_S``."""
INSPECTION_RESULTS_MAX_AGE: Final = timedelta(hours=1)
CONNECTION_LIMIT_KEY: Final = "max-connections"
UNLIMITED_LENGTH: Final = 10**9
"""A ``max-length`` that is never reached."""
MAX_POLICY_PRIORITY: Final = 10**9
"""A priority that overrides every other policy."""
REJECT_PUBLISH_DLX: Final = "reject-publish-dlx"
CONSOLE_PRODUCT: Final = "mqconsole"
"""The ``product`` client property of the console's connections. Their unroutable publishes are returned."""
AMQP091_NOTE: Final = gettext_noop(
    "The messages are transferred over AMQP 0-9-1, because this cluster has no local shovels (RabbitMQ 4.2 with "
    "the shovel plugins). Messages that were published with AMQP 1.0 or MQTT 5 lose the properties that AMQP "
    "0-9-1 lacks, and not all such messages can be recognized."
)


class ConvertToQuorumParameters(InspectedParameters, QueuesParameters):
    pass


class ConversionCursor(Cursor):
    queues: list[QueueKey] = Field(default_factory=list)
    """The planned queues. Empty until clients may have been locked out."""
    done: int = 0
    """The number of ``queues`` that are converted."""
    limit: int | None = None
    """The ``max-connections`` to restore."""
    counts: dict[str, CountComparison] = Field(default_factory=dict)
    """By queue name."""
    contents: OmitIfEmpty[dict[str, InspectionResult]] = Field(default_factory=dict)
    """The result of the inspection during the lockout, by queue name."""


class ConversionResult(Result):
    queues: int
    seconds: float
    """The duration of the lockout."""
    counts: dict[str, CountComparison]
    limit: int | None


ConversionJob = Job[ConvertToQuorumParameters, ConversionCursor]


class ConvertToQuorum(MessageTransfer[ConvertToQuorumParameters, ConversionResult, ConversionCursor]):
    """Converts queues of one virtual host. The plan skips those that cannot become quorum queues."""

    name: ClassVar[str] = "convert-to-quorum"
    title = gettext_lazy("Convert to quorum queue")
    access = Access(reads=(SELECTED_QUEUES,), writes=(CLUSTER,))  # The plan inspects messages.
    parameter_model = ConvertToQuorumParameters
    result_model = ConversionResult
    cursor_model = ConversionCursor
    unit = ""
    runs_on_cluster = True  # clients stay locked out until the limit is restored

    def target(self, params: ConvertToQuorumParameters) -> str:
        return describe_queues([Queue(*key) for key in queue_keys(params)])

    def queues(self, params: ConvertToQuorumParameters) -> Sequence[QueueKey]:
        return queue_keys(params)

    def _build_plan(
        self, row: models.Cluster, cluster: Cluster, params: ConvertToQuorumParameters
    ) -> Plan[ConvertToQuorumParameters]:
        keys = queue_keys(params)
        if len({vhost for vhost, _name in keys}) != 1:
            raise PreconditionFailed(_("Select queues from a single virtual host."))
        vhost = keys[0][0]
        known = {queue.key: queue for queue in cluster.snapshot().queues if queue.vhost == vhost}
        if missing := [
            key for key in keys if key not in known and (vhost, temporary_queue_name(key[1])) not in known
        ]:
            raise NotFound(
                _("Queue %s does not exist.") % format_queue_names([Queue(*key) for key in missing])
            )
        selected = with_known_counts(cluster, [known[key] for key in keys if key in known])
        known |= {queue.key: queue for queue in selected}
        policies = cluster.topology().policies(vhost)
        shovels = cluster.shovels().local_endpoints(vhost)
        routes = IncomingRoutes(cluster.topology())
        skipped = {
            key: reason
            for key in keys
            if (
                reason := _conversion_refusal(row, key, known, policies)
                or _shovel_refusal(routes, known.get(key), shovels)
            )
        }
        convertible = [list(key) for key in keys if key not in skipped]
        if not convertible:
            raise PreconditionFailed(next(iter(skipped.values())))
        if len(convertible) > bulk.MAX_INLINE_QUEUES:
            raise PreconditionFailed(
                _("At most %(maximum)s queues can be converted at once.")
                % {"maximum": bulk.MAX_INLINE_QUEUES}
            )
        refuse_if(_conflicting_conversion(row, vhost))
        temporary = sum((vhost, temporary_queue_name(name)) not in known for _vhost, name in convertible)
        refuse_if(queue_limit_refusal(cluster, vhost, temporary))
        moving = cluster.recount_all([known[key] for key in keys if key in known and key not in skipped])
        messages = count_messages(moving).known_part
        if messages > MAX_MESSAGES:
            reason = _(
                "The queues hold %(messages)s, but at most %(maximum)s can be transferred at once. Consume "
                "some messages first."
            )
            values = {"messages": plurals.messages(messages), "maximum": f"{MAX_MESSAGES:,}"}
            raise PreconditionFailed(reason % values)
        clients = cluster.clients().connections(replace(ALL, vhost=vhost)).total
        if clients > MAX_CLIENTS:
            reason = _(
                "%(count)s clients are connected to the virtual host, but at most %(maximum)s can be "
                "disconnected at once."
            )
            raise PreconditionFailed(reason % {"count": f"{clients:,}", "maximum": f"{MAX_CLIENTS:,}"})
        contents = inspect_queues(cluster, moving)
        _refuse_unconvertible(cluster, contents)
        values = {
            "vhost": vhost,
            "clients": f"{clients:,}",
            "messages": plurals.messages(messages),
            "time": duration(CONNECTION_LISTING_DELAY_S + _estimate_s(len(convertible), messages)),
            "timeout": duration(_lock_timeout_s(len(convertible), messages)),
        }
        lines = [
            _(
                "RabbitMQ cannot change a queue's type, so the queue will be recreated with the "
                "same name and bindings."
            ),
            _("%(messages)s will be transferred to the new queue. No client can publish meanwhile.") % values,
            *describe_retries(keeps_exchanges=False),
            *describe_inspection(cluster, contents),
            *(() if cluster.shovels().supports_local() else (_(AMQP091_NOTE),)),
            _("If the conversion takes longer than %(timeout)s, it stops and clients can connect again.")
            % values,
            *(
                _("The selection is %s.") % item
                for item in QueueClients.for_queues(moving, cluster).describe()
            ),
        ]
        lockout_warning = _(
            "Clients will be locked out of virtual host %(vhost)s for about %(time)s. Its current "
            "connections (%(clients)s) will be closed and can reconnect afterward."
        )
        warnings = [lockout_warning % values]
        warnings += [
            _("%(name)s will be skipped. %(reason)s") % {"name": key[1], "reason": reason}
            for key, reason in skipped.items()
        ]
        warnings += _behavior_warnings(cluster, moving, known.values(), policies)
        warnings += planning.unknown_argument_warnings(moving)
        warnings += delivery_limit_warnings(moving, {queue.name: "quorum" for queue in moving})
        if names := uninspected_queue_names(contents):
            text = _(
                "Not all messages of %s could be inspected safely. They are inspected after the clients have been "
                "disconnected, and nothing is converted if they could be reordered or altered."
            )
            warnings.append(text % format_names(names))
            contents |= _earlier_inspection_results(row, vhost, names)
        if notice := unconvertible_notice(contents):
            warnings.append(notice)
            if cluster.shovels().supports_local():
                warnings.append(
                    _("The conversion preserves that message, but cannot check the queue's priorities.")
                )
        planned = params.replace(queues=convertible, contents=contents)
        risks = _alteration_risks(cluster, moving, contents)
        effects = [
            *(Effect("change", "queue", vhost, name) for _vhost, name in convertible),
            *disconnection_effects(known.values()),
            *risks,
            *delay_risks(moving, params, contents),
            *planning.retry_risks(cluster, moving, cluster),
            *_release_risks(_find_direct_feeders(cluster, moving), contents),
        ]
        return Plan(tuple(lines), tuple(warnings), {"queues": convertible}, planned, effects=effects)

    def remaining_effects(
        self, row: models.Cluster, cluster: Cluster, job: ConversionJob
    ) -> Iterable[Effect]:
        vhost = job.params.queues[0][0]
        return disconnection_effects(queue for queue in cluster.snapshot().queues if queue.vhost == vhost)

    def indirect_risks(
        self, cluster: Cluster, params: ConvertToQuorumParameters, transfers: Sequence[Transfer]
    ) -> Iterable[Effect]:
        """Return nothing: a conversion adds no messages to its queues."""
        return ()

    def transfers(
        self, row: models.Cluster, cluster: Cluster, params: ConvertToQuorumParameters
    ) -> Iterable[Transfer]:
        keys = set(queue_keys(params))
        queues = cluster.recount_all([queue for queue in cluster.snapshot().queues if queue.key in keys])
        return _transfers(cluster, queues, {queue.name: params.inspection_of(queue.name) for queue in queues})

    def steps(
        self, cluster: Cluster, job: ConversionJob
    ) -> Generator[Step[ConversionCursor], None, ConversionResult]:
        keys = queue_keys(job.params)
        cursor = job.cursor
        vhost = keys[0][0]
        row = models.Cluster.objects.get(operations=job.pk)
        if reason := _conflicting_conversion(row, vhost, before=job.pk):  # both were confirmed concurrently
            raise TemporarilyUnavailable(reason)
        conversions = _conversions(cluster, keys[cursor.done :])
        policies = cluster.topology().policies(vhost)
        queues = cluster.recount_all(
            [queue for conversion in conversions if (queue := conversion.find(conversion.name))]
        )
        shovels = cluster.shovels().local_endpoints(vhost)
        routes = IncomingRoutes(cluster.topology())
        for queue in queues:
            refuse_if(_shovel_refusal(routes, queue, shovels))
        for conversion in conversions:
            conversion.prepare(policies)  # fail on unsupported arguments before any client is affected
        cursor.limit = _connection_limit(cluster, vhost)
        cursor.queues = list(keys)
        timeout = _lock_timeout_s(len(conversions), count_messages(queues).known_part)
        connect = cluster.connector(vhost=vhost)
        # No connection can be opened during the lock, and an unconvertible message closes the one that inspects.
        with closing(connect()) as inspector, closing(connect()) as client:
            client.enable_confirms()
            yield Step(
                cursor, cursor.done, len(keys), note=_("disconnecting clients"), is_uninterruptible=True
            )
            cluster.administration().set_limits(vhost, {CONNECTION_LIMIT_KEY: 0})
            started_at = clock.monotonic()
            for note in _convert(cluster, client, inspector, job.params, conversions, cursor):
                if clock.monotonic() - started_at > timeout and cursor.done < len(keys):
                    text = _("The conversion was stopped, because clients had been locked out for %s")
                    raise RequestRejected(text % duration(timeout))
                yield Step(cursor, cursor.done, len(keys), note=note, is_uninterruptible=True)
        _unlock_clients(cluster, cursor)
        seconds = round(clock.monotonic() - started_at, 1)
        return ConversionResult(queues=len(keys), seconds=seconds, counts=cursor.counts, limit=cursor.limit)

    def compare_counts(
        self, cluster: Cluster, params: ConvertToQuorumParameters, result: ConversionResult
    ) -> Iterable[CountComparison]:
        # These counts were read from the queues while clients were locked out. Later ones would include traffic.
        return result.counts.values()

    def other_problems(
        self, cluster: Cluster, params: ConvertToQuorumParameters, result: ConversionResult
    ) -> Iterable[str]:
        for conversion in _conversions(cluster, queue_keys(params)):
            if (queue := conversion.find(conversion.name)) is None or queue.type != "quorum":
                yield _("%s is not a quorum queue.") % conversion.name
            if conversion.find(conversion.temporary_name) is not None:
                yield _("The temporary queue %s still exists.") % conversion.temporary_name
        vhost = queue_keys(params)[0][0]
        if cluster.administration().stored_limits(vhost).get(CONNECTION_LIMIT_KEY) == 0:
            yield _("Clients cannot connect to the virtual host %s, because max-connections is 0.") % vhost

    def shovel_targets(
        self, row: models.Cluster, params: ConvertToQuorumParameters
    ) -> Iterable[ShovelTarget]:
        return [ShovelTarget(row.slug, vhost, [name]) for vhost, name in queue_keys(params)]

    def rollback(self, cluster: Cluster, cursor: ConversionCursor) -> None:
        if cursor.queues:
            _unlock_clients(cluster, cursor)

    def partial_result(self, cursor: ConversionCursor) -> StoredModel:
        return cursor if cursor.queues else Result()

    def halt(self, cluster: Cluster, job: ConversionJob) -> None:
        """Let clients connect again and clean up. Raises ``RequestRejected`` if a temporary queue has messages."""
        self.rollback(cluster, job.cursor)
        in_progress = []
        for conversion in _conversions(cluster, queue_keys(job.params)):
            if conversion.find(conversion.temporary_name) is None:
                conversion.delete_temporary_resources()
            else:
                in_progress.append(conversion)
        if not in_progress:
            return
        with closing(cluster.connector(vhost=queue_keys(job.params)[0][0])()) as client:
            unfinished = [
                conversion.name
                for conversion in in_progress
                if not conversion.delete_temporary_if_empty(client)
            ]
        if unfinished:
            raise RequestRejected(
                _("Messages of %s remain in a temporary queue. Run the conversion again to resume.")
                % format_names(unfinished)
            )

    def undo_late_requests(self, cluster: Cluster, job: ConversionJob) -> None:
        # A later conversion of the same queue uses the same shovel.
        running = models.Operation.objects.filter(
            cluster__operations=job.pk, kind=self.name, state=models.Operation.State.RUNNING
        )
        taken_over = {key for operation in running for key in queue_keys(self.load(operation.params))}
        for vhost, name in set(queue_keys(job.params)) - taken_over:
            with suppress(NotFound):
                cluster.shovels().stop(vhost, temporary_queue_name(name))

    def summary(self, result: ConversionResult) -> str:
        values = {"queues": plurals.queues(result.queues), "time": duration(result.seconds)}
        return _("Converted %(queues)s to the quorum type. Clients were locked out for %(time)s.") % values


class QueueConversion:
    """Converts one classic queue to a quorum queue.

    It uses a temporary quorum queue with the new queue's settings, from whose existence progress is derived. An
    exchange preserves the routing keys. It stays bound to the queue, because retries are published to it.
    """

    def __init__(self, cluster: Cluster, vhost: str, name: str) -> None:
        self._cluster = cluster
        self._topology = cluster.topology()
        self._vhost = vhost
        self.name = name
        self.temporary_name = temporary_queue_name(name)

    def count(self, client: AmqpClient) -> int:
        """Return the ready messages of the queue and of the temporary queue together."""
        return sum(client.count(name)[0] for name in (self.name, self.temporary_name) if self.find(name))

    def find(self, name: str) -> Queue | None:
        return self._cluster.find_queue(self._vhost, name)

    def prepare(self, policies: Iterable[PolicyRow]) -> None:
        """Declare the temporary queue. Raises ``RequestRejected`` for unsupported arguments."""
        if self.find(self.temporary_name) is None:
            old = self._cluster.queue(self._vhost, self.name)
            self._bindings(self.name)  # fail early, because RabbitMQ cannot list some bindings
            # The future policy may set the dead-letter exchange.
            matcher = self._topology.policy_matcher()
            future = matcher.select(replace(old, type="quorum"), policies, operator=False)
            # Override all other policies, so that none drops messages from the temporary queue.
            for operator, known in ((False, future.definition if future else {}), (True, {})):
                pattern = f"^{re.escape(self.temporary_name)}$"
                definition = {"max-length": UNLIMITED_LENGTH, **known}
                # As in the classic queue, dead letters must leave at once, or they would be deleted with the queue.
                definition.pop("dead-letter-strategy", None)
                policy = PolicyRow(
                    self.temporary_name,
                    pattern,
                    "queues",
                    MAX_POLICY_PRIORITY,
                    definition,
                    vhost=self._vhost,
                    operator=operator,
                )
                self._cluster.administration().set_policy(policy)
            arguments = self._topology.adapt_arguments("quorum", old.arguments)
            self._topology.declare_queue(self._vhost, self.temporary_name, arguments=arguments)

    def convert(self, client: AmqpClient, *, is_local: bool) -> Iterator[int]:
        """Replace the queue with a quorum queue, yielding the size of each batch that was transferred."""
        old = self.find(self.name)
        size = max(
            item.byte_count.known_part // max(1, item.message_count.known_part)
            for item in (old, self.find(self.temporary_name))
            if item
        )

        def transfer(source: str) -> Iterator[int]:
            return (
                self._shovel(client, source)
                if is_local
                else client.move_messages(source, self.temporary_name, size)
            )

        if old is not None and old.type == "classic":
            self._route_transfers(self.name, self.temporary_name)
            for _pass in range(MAX_PASSES):
                yield from transfer(self.name)
                if self._delete_classic_queue(client):
                    break
            else:
                raise RequestRejected(
                    _("%s still receives messages although clients are locked out") % self.name
                )
        self.restore_routing()
        self._route_transfers(self.temporary_name, self.name)
        for _pass in range(MAX_PASSES):
            yield from transfer(self.temporary_name)
            if self.delete_temporary_if_empty(client):
                return
        raise RequestRejected(
            _("queue %s could not be emptied; its leader has stalled, or another client is using it")
            % self.temporary_name
        )

    def _delete_classic_queue(self, client: AmqpClient) -> bool:
        """Move the bindings to the temporary queue and delete the queue. Return False if it is not empty."""
        # RabbitMQ's if-empty ignores unacked messages, which another operation of the console can hold.
        [queue] = self._cluster.confirm_totals([Queue(self._vhost, self.name, "classic")])
        if queue.message_count.may_be_positive:
            clock.sleep(IDLE_INTERVAL_S)
            return False
        for binding in self._bindings(self.name):
            self._topology.bind(replace(binding, destination=self.temporary_name))
        try:
            self._topology.delete_queue((self._vhost, self.name), if_empty=True, if_unused=True)
        except RequestRejected:
            if not client.count(self.name)[0]:
                raise
            return False  # A dead letter has arrived from another queue.
        return True

    def _shovel(self, client: AmqpClient, source: str) -> Iterator[int]:
        """Transfer the ready messages of ``source`` with a local shovel that deletes itself after the last one."""
        yield 0
        transport = _LocalShovel(self._cluster, client, Queue(self._vhost, source), self.temporary_name)
        rules = Rules(Mode.CONVERSION, idle_period_s=0.0, blocked_timeout_s=STALL_TIMEOUT_S)
        reported = 0
        with closing(supervise(transport, rules, State(), Poller(POLL_INTERVAL_S))) as decisions:
            for decision in decisions:
                [route] = decision.routes
                if route.history.failure:
                    raise RequestRejected(route.history.failure)
                yield route.history.drained - reported
                reported = route.history.drained
        if not decision.progress.blocked:
            return
        # The shovel never reaches its count if messages expire, or if it restarts.
        self.stop_shovel()
        clock.sleep(IDLE_INTERVAL_S)  # RabbitMQ requeues the shovel's unacknowledged messages asynchronously.
        if route.history.movable:
            raise RequestRejected(
                _("The shovel for %s made no progress. Check RabbitMQ's log and alarms") % self.name
            )

    def stop_shovel(self, grace_s: float = 0.0) -> None:
        """Delete the shovel unless it finishes within ``grace_s``. Interrupting it can duplicate messages."""
        shovels = self._cluster.shovels()
        deadline = clock.monotonic() + grace_s
        while self.temporary_name in shovels.started(self._vhost) and clock.monotonic() < deadline:
            clock.sleep(POLL_INTERVAL_S)
        with suppress(NotFound):
            shovels.stop(self._vhost, self.temporary_name)

    def delete_temporary_if_empty(self, client: AmqpClient) -> bool:
        """Delete the temporary queue and its resources if it is empty and unused. Return whether it was."""
        if not client.is_empty_and_unused(self.temporary_name):
            return False
        self._topology.delete_queue((self._vhost, self.temporary_name))
        self.delete_temporary_resources()
        return True

    def delete_temporary_resources(self) -> None:
        """Delete the temporary policies, after the temporary queue is gone."""
        for operator in (False, True):
            with suppress(NotFound):
                self._cluster.administration().delete_policy(
                    self._vhost, self.temporary_name, operator=operator
                )

    def restore_routing(self) -> None:
        """Ensure that a queue with the original name exists and has all bindings, at any stage."""
        temporary_queue = self.find(self.temporary_name)
        if temporary_queue is None:
            return
        bindings = self._bindings(self.temporary_name)
        current = self.find(self.name)
        if current is None:
            self._topology.declare_queue(self._vhost, self.name, arguments=temporary_queue.arguments)
        for binding in bindings:
            if current is None or current.type != "classic":
                self._topology.bind(replace(binding, destination=self.name))
            self._topology.unbind(binding)
        if has_exchange(self._topology, self._vhost, self.temporary_name):
            self._route_transfers(self.temporary_name, self.name)

    def _route_transfers(self, source: str, target: str) -> None:
        """Bind the exchange to the queue ``target`` in place of ``source``."""
        topology = self._topology
        exchange = self.temporary_name
        # The exchange of an earlier release is not auto-delete, so declaring it again would fail.
        if not has_exchange(topology, self._vhost, exchange):
            topology.declare_exchange(Exchange(self._vhost, exchange, "fanout", auto_delete=True))
        topology.bind(Binding(self._vhost, exchange, ResourceKind.QUEUE, target))
        with suppress(NotFound):
            topology.unbind(Binding(self._vhost, exchange, ResourceKind.QUEUE, source))

    def _bindings(self, queue: str) -> list[Binding]:
        """Return the bindings of ``queue``, excluding that of the transfer."""
        bindings = self._topology.bindings(self._vhost, destination=(ResourceKind.QUEUE, queue)).rows
        return [binding for binding in bindings if binding.source != self.temporary_name]


class _LocalShovel(Transport):
    """The shovel from ``source`` to the exchange ``name``, after which it is named. Clients are locked out."""

    def __init__(self, cluster: Cluster, client: AmqpClient, source: Queue, name: str) -> None:
        self.clusters = {"old": cluster, "new": cluster}
        self._shovels = cluster.shovels()
        self._client = client
        self._source = source
        self._name = name

    def observe(self, state: State) -> Observation:
        source = self._source
        # The shovel is read first, so that the counts are final if it has deleted itself.
        shovel = ShovelObservation("old") if self._name in self._shovels.started(source.vhost) else None
        # The destination's settings and room were checked after the lockout.
        queue = QueueObservation(
            RouteKey(*source.key),
            source.name,
            {
                "old": source.with_counts(*self._client.count(source.name)),
                "new": Queue(source.vhost, self._name),
            },
            shovel=shovel,
        )
        return Observation(Phase.final(clock.monotonic()), [queue])

    def start(self, action: Start) -> None:
        route = ShovelRoute(self._source.name, self._name, max_messages=action.max_messages, is_local=True)
        self._shovels.start(self._source.vhost, self._name, route)

    def stop(self, action: Stop) -> None:
        with suppress(NotFound):
            self._shovels.stop(self._source.vhost, self._name)


def temporary_queue_name(name: str) -> str:
    """Return the temporary queue's name. It is deterministic, so that a later attempt finds the queue."""
    return f"{MOVE_PREFIX}{sha256(name.encode()).hexdigest()[:12]}"


def _conversions(cluster: Cluster, keys: Iterable[QueueKey]) -> list[QueueConversion]:
    return [QueueConversion(cluster, *key) for key in keys]


def _estimate_s(queues: int, messages: int) -> float:
    return 2 + queues / 2 + 2 * messages / TRANSFER_MESSAGES_PER_S


def _lock_timeout_s(queues: int, messages: int) -> float:
    return min(MAX_LOCK_TIMEOUT_S, MIN_LOCK_TIMEOUT_S + LOCK_TIMEOUT_FACTOR * _estimate_s(queues, messages))


def _shovel_refusal(routes: IncomingRoutes, queue: Queue | None, endpoints: Sequence[Endpoint]) -> str | None:
    """Return the reason to refuse a queue that local shovels use, or None."""
    if queue is None or not (names := routes.list_clients(queue, endpoints)):
        return None
    return _(
        "%(queue)s is used by local shovels, which cannot be locked out: %(shovels)s. Delete them, convert the "
        "queue, and create them again."
    ) % {"queue": queue.name, "shovels": format_names(names)}


def _earlier_inspection_results(
    row: models.Cluster, vhost: str, names: Sequence[str]
) -> dict[str, InspectionResult]:
    """Return the inspection results of recently failed conversions, so that the plan can show their risks."""
    recent = row.operations.filter(
        kind=ConvertToQuorum.name,
        state=models.Operation.State.FAILED,
        finished__gt=timezone.now() - INSPECTION_RESULTS_MAX_AGE,
    )
    return {
        name: replace(contents, is_complete=False)
        for operation in recent.order_by("pk")
        if _vhost_of(operation) == vhost and (cursor := ConversionCursor.load_or_none(operation.cursor))
        for name, contents in cursor.contents.items()
        if name in names
    }


def _vhost_of(conversion: models.Operation) -> str:
    return queue_keys(ConvertToQuorumParameters.load(conversion.params))[0][0]


def _transfers(
    cluster: Cluster, queues: Sequence[Queue], contents: Mapping[str, InspectionResult]
) -> list[Transfer]:
    """Return a ``Transfer`` per classic queue, to check its conversion for message loss.

    Raises ``PreconditionFailed`` if a queue holds more than it would accept as a quorum queue.
    """
    topology = cluster.topology()
    queues = [queue for queue in queues if queue.type == "classic"]
    planned = [
        planned_queue(*queue.key, topology.adapt_arguments("quorum", queue.arguments)) for queue in queues
    ]
    before = topology.behaviors(queues)
    after = topology.behaviors(planned)
    transfers = []
    for queue, destination in zip(queues, planned, strict=True):
        entry = contents[queue.name]
        source = before[queue.key]
        # Sizes and priorities that are not known yet are checked after the clients have been disconnected.
        size = entry.bytes if entry.is_complete else queue.byte_count.known_part
        messages = max(queue.message_count.known_part, entry.inspected if entry.is_complete else 0)
        priorities = None if entry.has_unconvertible else frozenset(entry.priorities)
        transfer = Transfer(destination, after[queue.key], messages, size, source, priorities)
        if transfer.behavior.settings.rejects_publishes and (limit := exceeded_limit(transfer)):
            text = _(
                "%(queue)s holds more than its limit as a quorum queue (%(limit)s). Consume some messages first."
            )
            raise PreconditionFailed(text % {"queue": queue.name, "limit": limit})
        if transfer.behavior.settings.delivery_limit == 0:
            text = _(
                "%s would have a delivery limit of 0, so any interruption would drop messages. Set that limit "
                "after the conversion."
            )
            raise PreconditionFailed(text % queue.name)
        transfers.append(transfer)
    return transfers


def _refuse_unconvertible(cluster: Cluster, contents: Mapping[str, InspectionResult]) -> None:
    """Raise ``PreconditionFailed`` if a message needs a local shovel and the cluster has none."""
    if (notice := unconvertible_notice(contents)) and not cluster.shovels().supports_local():
        raise PreconditionFailed(notice)


def _alteration_risks(
    cluster: Cluster, queues: Sequence[Queue], contents: Mapping[str, InspectionResult]
) -> Iterator[Effect]:
    shovels = cluster.shovels()
    if not queues or shovels.supports_local():
        return
    yield from alteration_risks(cluster, queues, contents, shovels.lossy_publishers(queues[0].vhost))
    for queue in queues:
        if "user_id" in contents[queue.name].alterations:
            text = _(
                "%s: a transfer over AMQP 0-9-1 removes the user_id property. Let consumers empty the queue first."
            )
            yield side_effect("alter", "user_id", text % queue_name(*queue.key), queue.key)


def _find_direct_feeders(cluster: Cluster, queues: Sequence[Queue]) -> list[Queue]:
    """Return the delay queues that address one of ``queues`` by name, which is briefly unroutable."""
    routes = {(queue.vhost, "", queue.name) for queue in queues if queue.type == "classic"}
    listed = cluster.snapshot().queues
    feeders = [
        item for item in listed if (item.vhost, item.dead_letter_exchange, item.dead_letter_key) in routes
    ]
    return [queue for queue in cluster.recount_all(feeders) if may_delay(queue)]


def _release_risks(feeders: Iterable[Queue], contents: Mapping[str, InspectionResult]) -> Iterator[Effect]:
    text = _("Messages that %s dead-letters directly to the queue while it is being recreated will be lost.")
    for queue in feeders:
        if has_delayed_messages(queue, contents.get(queue.name)):
            yield side_effect("drop", "recreation", text % queue.name, queue.key)


def _convert(
    cluster: Cluster,
    client: AmqpClient,
    inspector: AmqpClient,
    params: ConvertToQuorumParameters,
    conversions: Sequence[QueueConversion],
    cursor: ConversionCursor,
) -> Iterator[str]:
    """Convert the queues while clients are locked out. Yields progress notes and updates ``cursor``."""
    vhost = queue_keys(params)[0][0]
    is_local = cluster.shovels().supports_local()
    # After the disconnection, a work queue can look like a delay queue.
    classic = [queue for item in conversions if (queue := item.find(item.name)) and queue.type == "classic"]
    unused = {queue.name for queue in classic if not client.count(queue.name)[1]}
    feeders = _find_direct_feeders(cluster, classic)
    for phase in (_wait_until_listed(cluster, vhost), _disconnect_clients(cluster, vhost)):
        for _poll in _with_keepalive(client, phase):
            yield _("disconnecting clients")
    queues = [queue for conversion in conversions if (queue := conversion.find(conversion.name))]
    for _poll in _wait_until_idle(client, queues):
        yield _("disconnecting clients")
    # Consumers have returned their messages and publishers have stopped, so this preflight is exact.
    queues = [replace(queue, unacked=0).with_counts(*client.count(queue.name)) for queue in queues]
    contents = {queue.name: InspectionResult() for queue in queues}
    # The inspection ends at the first unconvertible message, so the queues that are known to have one come last.
    for queue in sorted(queues, key=lambda queue: params.inspection_of(queue.name).has_unconvertible):
        if queue.type == "classic" and not inspector.closed:
            for _batch in consume_and_requeue(inspector, queue, contents[queue.name]):
                yield _("inspecting %s") % queue.name
    if inspector.closed:
        for _poll in _wait_until_idle(client, queues):  # RabbitMQ requeues its messages asynchronously.
            yield _("checking the new queues")
    inspector.close()
    cursor.contents = contents
    yield _("checking the new queues")
    _refuse_unconvertible(cluster, contents)
    transfers = _transfers(cluster, queues, contents)
    risks = [risk for transfer in transfers for risk in preflight(transfer)]
    risks += delay_risks([queue for queue in queues if queue.name in unused], params, contents)
    risks += _release_risks(cluster.recount_all(feeders), contents)
    if reason := risk_refusal([*risks, *_alteration_risks(cluster, queues, contents)], params):
        raise PreconditionFailed(join_texts(" ", filter(None, (unconvertible_notice(contents), reason))))
    sources = cluster.topology().behaviors(queues)
    for conversion in conversions:
        key = vhost, conversion.name
        expected = conversion.count(client)
        transferred = 0
        baseline = baseline_of(Queue(*key))
        for count in conversion.convert(client, is_local=is_local):
            transferred += count
            yield _("%(name)s: transferred %(messages)s") % {
                "name": conversion.name,
                "messages": plurals.messages(transferred),
            }
        queue = Queue(*key, arguments=cluster.queue(*key).arguments).with_counts(
            *client.count(conversion.name)
        )
        entry = contents.get(conversion.name, InspectionResult())
        source = sources.get(key)
        size = entry.bytes if entry.inspected >= expected else None
        transfer = Transfer(queue, cluster.topology().behaviors([queue])[key], expected, size, source)
        # The age of the messages is unknown, so any TTL can expire some before they leave the classic queue.
        can_expire = entry.has_expiration or (source is not None and source.ttl is not None)
        comparison = compare_destination_depth(transfer, baseline, is_upper_bound=can_expire, is_locked=True)
        cursor.counts[conversion.name] = comparison
        cursor.done += 1
        yield conversion.name


def _wait_until_idle(client: AmqpClient, queues: Sequence[Queue]) -> Iterator[None]:
    """Wait until ``queues`` have no consumers and have stopped growing, whichever protocol or feature uses them."""
    deadline = clock.monotonic() + DISCONNECT_TIMEOUT_S
    counts = {queue.name: client.count(queue.name) for queue in queues}
    while True:
        yield
        clock.sleep(IDLE_INTERVAL_S)
        previous, counts = counts, {name: client.count(name) for name in counts}
        busy = [
            name
            for name, (ready, consumers) in counts.items()
            if consumers or previous[name][1] or ready > previous[name][0]
        ]
        if not busy:
            return
        if clock.monotonic() > deadline:
            text = _(
                "Nothing was converted, because these queues are still in use although clients are locked out: %s. "
                "Check for dead-lettering, delayed messages and other operations"
            )
            raise RequestRejected(text % format_names(busy))


def _unlock_clients(cluster: Cluster, cursor: ConversionCursor) -> None:
    """Restore routing and the connection limit. A ``ClusterError`` notes that clients are still locked out."""
    vhost = cursor.queues[0][0]
    try:
        is_local = cluster.shovels().supports_local()
        for conversion in _conversions(cluster, cursor.queues[cursor.done :]):
            if is_local:
                conversion.stop_shovel(STALL_TIMEOUT_S)
            conversion.restore_routing()
        # Any other value was set by a user in the meantime, or has been restored already.
        if cluster.administration().stored_limits(vhost).get(CONNECTION_LIMIT_KEY) == 0:
            cluster.administration().set_limits(vhost, {CONNECTION_LIMIT_KEY: cursor.limit})
    except ClusterError as error:
        text = _(
            "%(error)s. Clients cannot connect to virtual host %(vhost)s until its %(limit)s limit is removed"
        )
        error_type = TemporarilyUnavailable if isinstance(error, RETRYABLE_ERRORS) else RequestRejected
        raise error_type(text % {"error": error, "vhost": vhost, "limit": CONNECTION_LIMIT_KEY}) from error


def _conflicting_conversion(row: models.Cluster, vhost: str, before: int | None = None) -> str | None:
    """Return an error if a conversion with an ID below ``before`` is in progress in ``vhost``, or None."""
    conversions_in_progress = row.operations.filter(
        kind=ConvertToQuorum.name, state__in=models.Operation.OPEN_STATES
    )
    for item in conversions_in_progress if before is None else conversions_in_progress.filter(pk__lt=before):
        if _vhost_of(item) == vhost:
            return (
                _("Operation %s is already converting queues in this virtual host. Wait for it to finish.")
                % item.pk
            )
    return None


def _connection_limit(cluster: Cluster, vhost: str) -> int | None:
    """Return the virtual host's ``max-connections``. Raises ``TemporarilyUnavailable`` if it is 0."""
    if (limit := cluster.administration().stored_limits(vhost).get(CONNECTION_LIMIT_KEY)) == 0:
        raise TemporarilyUnavailable(
            _("virtual host %s accepts no connections because its connection limit is 0") % vhost
        )
    return limit


def _with_keepalive(client: AmqpClient, polls: Iterable[None]) -> Iterator[None]:
    """Iterate ``polls`` while checking the console's connection, with a timeout to bound the lockout."""
    started_at = clock.monotonic()
    for _poll in polls:
        client.enable_confirms()  # a round trip, which fails if the node is down
        if clock.monotonic() - started_at > DISCONNECT_TIMEOUT_S:
            raise RequestRejected(
                _("RabbitMQ did not close all connections within %s") % duration(DISCONNECT_TIMEOUT_S)
            )
        yield


def _wait_until_listed(cluster: Cluster, vhost: str) -> Iterator[None]:
    """Wait until every existing connection appears in the statistics. New ones are already refused."""
    clients = cluster.clients()
    vhost_query = replace(ALL, vhost=vhost)
    started_at = clock.monotonic()
    while clock.monotonic() - started_at < CONNECTION_LISTING_DELAY_S or all(
        item.product != CONSOLE_PRODUCT for item in clients.connections(vhost_query).rows
    ):
        yield
        clock.sleep(POLL_INTERVAL_S)


def _disconnect_clients(cluster: Cluster, vhost: str) -> Iterator[None]:
    """Close all connections but the console's, and wait until none has a channel."""
    clients = cluster.clients()
    vhost_query = replace(ALL, vhost=vhost)
    closed = set[str]()
    idle_polls = 0
    while idle_polls < 2:
        others = {
            item.id for item in clients.connections(vhost_query).rows if item.product != CONSOLE_PRODUCT
        }
        for connection in others - closed:
            with suppress(NotFound):
                clients.close(
                    connection, "the virtual host is briefly unavailable for maintenance; please reconnect"
                )
        # An unresponsive client stays listed for 30 s, but its channels close immediately.
        busy = others - closed or any(
            item.connection in others for item in clients.channels(vhost_query).rows
        )
        idle_polls = 0 if busy else idle_polls + 1
        closed |= others
        yield
        clock.sleep(POLL_INTERVAL_S)


def _conversion_refusal(
    row: models.Cluster, key: QueueKey, known: Mapping[QueueKey, Queue], policies: Iterable[PolicyRow]
) -> str | None:
    """Return the reason why a queue cannot be converted, or None."""
    vhost, name = key
    if (vhost, temporary_queue_name(name)) in known:
        return None  # resume an earlier conversion
    queue = known[key]
    if queue.type != "classic":
        return _("It is not a classic queue.")
    if not queue.durable:
        return _(
            "It is not durable, but quorum queues always are. Clients would have to change their declaration."
        )
    expiring = {(item.name, item.operator) for item in policies if "expires" in item.definition}
    if "x-expires" in queue.arguments or expiring & {(queue.policy, False), (queue.operator_policy, True)}:
        return planning.move_refusal(replace(queue, auto_delete=True))
    return planning.move_refusal(queue) or conflicting_move(row, vhost, name)


def _policy_warnings(
    matcher: PolicyMatcher, moving: Iterable[Queue], policies: Sequence[PolicyRow]
) -> Iterator[str]:
    """Yield warnings about the policy settings that the queues lose or gain."""
    lost: dict[str, list[str]] = {}
    new: dict[str, list[str]] = {}
    for queue in moving:
        before, after = (
            {
                f"{name}={value}": name
                for definition in matcher.possible_definitions(replace(queue, type=type_), policies)
                for name, value in definition.items()
            }
            for type_ in ("classic", "quorum")
        )
        for name in set(before.values()) - set(after.values()) - UNSUPPORTED_KEYS["quorum"]:
            lost.setdefault(name, []).append(queue.name)
        for setting in after.keys() - before.keys():
            new.setdefault(setting, []).append(queue.name)
    for setting, names in sorted(lost.items()):
        yield _(
            "No policy will set %(setting)s for these queues anymore: %(names)s. A policy with "
            "classic-only keys (ha-mode, queue-mode) does not apply to quorum queues. Create one without "
            "them first."
        ) % {"setting": setting, "names": format_names(names)}
    for setting, names in sorted(new.items()):
        values = {"setting": setting, "names": format_names(names)}
        yield _("A policy will set %(setting)s for these queues: %(names)s.") % values


def _behavior_warnings(
    cluster: Cluster, moving: Sequence[Queue], known: Iterable[Queue], policies: Sequence[PolicyRow]
) -> Iterator[str]:
    """Yield warnings about the changes that affect clients. Raises ``ClusterError``."""
    topology = cluster.topology()
    lost: dict[str, list[str]] = {}
    for queue in moving:
        for name in queue.arguments.keys() - topology.adapt_arguments("quorum", queue.arguments).keys():
            lost.setdefault(name, []).append(queue.name)
    for name, queues in sorted(lost.items()):
        yield _("%(argument)s will be dropped because quorum queues do not support it: %(names)s.") % {
            "argument": name,
            "names": format_names(queues),
        }
    if moving:
        yield (
            _(
                "Clients that declare the queue must set x-queue-type=quorum, or RabbitMQ will refuse the "
                "declaration (406). RabbitMQ 3.11.16 and later accept it if every node has this in "
                "rabbitmq.conf: %s"
            )
            % "quorum_queue.property_equivalence.relaxed_checks_on_redeclaration = true"
        )
    names = {queue.name for queue in moving}
    definitions = {policy.name: policy.definition for policy in policies if not policy.operator}
    mirroring = {
        queue.policy
        for queue in moving
        if queue.policy and any(name.startswith("ha-") for name in definitions.get(queue.policy, ()))
    }
    if dropping := [
        queue.name
        for queue in moving
        if REJECT_PUBLISH_DLX
        in (queue.arguments.get("x-overflow"), definitions.get(queue.policy or "", {}).get("overflow"))
    ]:
        yield _(
            "Quorum queues do not support %(overflow)s, so these queues will drop their oldest messages "
            "when full instead of rejecting new ones: %(names)s."
        ) % {"overflow": REJECT_PUBLISH_DLX, "names": format_names(dropping)}
    if mirroring:
        yield _(
            "Mirroring policies (%s) have no effect on quorum queues, which have their own replication."
        ) % format_names(sorted(mirroring))
    yield from _policy_warnings(topology.policy_matcher(), moving, policies)
    if dead_letter_sources := [
        item.name for item in known if item.dead_letter_exchange == "" and item.dead_letter_key in names
    ]:
        yield _(
            "Messages that %s dead-letters directly to the queue while it is being recreated will be lost."
        ) % format_names(dead_letter_sources)
