"""Runs and verifies the shovels of a move. ``move-queue`` and ``move-vhost`` differ only in their preparation."""

from __future__ import annotations

from collections.abc import Generator, Iterable, Iterator, Sequence
from contextlib import closing
from dataclasses import replace
from functools import cache
from typing import Final

from brokers.adapters.interfaces.cluster import Cluster
from brokers.adapters.interfaces.shovels import Endpoint
from brokers.adapters.interfaces.topology import DELAYED_EXCHANGE_TYPE, Overflow, PolicyRow, QueueBehavior
from brokers.domain.errors import TemporarilyUnavailable
from brokers.domain.types import Queue
from brokers.features.moves import delays
from brokers.features.moves.controller import HELD_STATUS, Decision, Mode, Route, Start, State, Stop
from brokers.features.moves.cursor import MoveCursor, MoveResult, ProgressRow
from brokers.features.moves.direction import Side
from brokers.features.moves.driver import Transport, supervise
from brokers.features.moves.expiry import ExpiringQueue, select_expiring
from brokers.features.moves.inspection import InspectionResult, alteration_risks
from brokers.features.moves.observation import (
    Observation,
    Phase,
    QueueObservation,
    RouteKey,
    ShovelObservation,
)
from brokers.features.moves.planning import (
    QueueClients,
    describe_blocked_messages,
    has_exchange,
    read_exchanges,
)
from brokers.features.moves.shovels import (
    POLL_INTERVAL_S,
    MoveParameters,
    MoveQueueParameters,
    QueueShovel,
    ShovelBridge,
    rules_for,
)
from brokers.framework.operations.base import Step
from brokers.framework.operations.conservation import (
    CountComparison,
    Transfer,
    baseline_of,
    compare_destination_depth,
    overflow_risks,
    preflight,
    reconcile,
)
from brokers.framework.operations.risks import is_accepted, risk_refusal
from brokers.framework.operations.side_effects import create_router
from brokers.framework.operations.storage import (
    Durability,
    StorageChange,
    storage_of_arrivals,
    storage_of_backlog,
)
from brokers.system import clock
from brokers.system.polling import Poller
from brokers.text import plurals
from brokers.text.naming import queue_name
from brokers.text.translatable import gettext as _
from brokers.text.translatable import join_texts

MAX_REPORTED_WAITS: Final = 3
MAX_REPORTED_QUEUES: Final = 50
"""Queues whose progress is stored with the operation."""


def queue_names(params: MoveParameters) -> Sequence[str]:
    """Return the names of the queues that a planned move covers."""
    return [params.name] if isinstance(params, MoveQueueParameters) else params.names


def find_queues(cluster: Cluster, vhost: str, names: Sequence[str]) -> list[Queue]:
    """Return the queues in ``names`` that exist."""
    if len(names) != 1:
        wanted = {(vhost, name) for name in names}
        return [queue for queue in cluster.snapshot().queues if queue.key in wanted]
    return [queue] if (queue := cluster.find_queue(vhost, names[0])) else []


def lossy_publishers(link: ShovelBridge) -> Sequence[Endpoint]:
    return link.source.shovels().lossy_publishers(link.source_vhost)


def describe_transfers(
    link: ShovelBridge,
    params: MoveParameters,
    pairs: Sequence[tuple[Queue, Queue]],
    new_policies: Sequence[PolicyRow] = (),
    new_exchanges: Iterable[str] = (),
) -> dict[str, Transfer]:
    """Return a ``Transfer`` to check for message loss for each (source, destination) pair, by queue name.

    ``new_policies`` and ``new_exchanges`` are those that the move has yet to create at the destination.
    """
    # A stream keeps its messages, so a copy cannot lose any.
    pairs = [pair for pair in pairs if pair[0].type != "stream"]
    source_topology = link.source.topology()
    target_topology = link.target.topology()
    created = set(new_exchanges)
    sources = source_topology.behaviors([source for source, _destination in pairs])
    destinations = target_topology.behaviors([destination for _source, destination in pairs], new_policies)

    @cache
    def is_left_behind(exchange: str | None) -> bool:
        if (
            not exchange
            or exchange in created
            or not has_exchange(source_topology, link.source_vhost, exchange)
        ):
            return False
        # Every virtual host has the predeclared exchanges, including one that the move has yet to create.
        return not source_topology.exchange(link.source_vhost, exchange).predeclared and not has_exchange(
            target_topology, link.target_vhost, exchange
        )

    transfers = {}
    for source, destination in pairs:
        behavior = destinations[destination.key]
        contents = params.inspection_of(source.name)
        is_full = destination.messages == behavior.settings.max_length
        transfers[source.name] = Transfer(
            destination,
            behavior,
            # An empty source can still receive messages, so the destination's settings matter for it too.
            1 if source.messages == 0 and not is_full else source.messages,
            # A shovel can stop after a number of messages but not of bytes, and later messages can have any size.
            source.bytes if behavior.settings.rejects_publishes else None,
            sources[source.key],
            contents.known_priorities(sources[source.key]),
            requeues_rejected=link.shovel_cluster.shovels().requeues_rejected,
            retries_rejected=True,
            lacks_dead_letter_exchange=is_left_behind(behavior.settings.dead_letter_exchange),
            storage=_storage_change(params, (source, sources[source.key]), (destination, behavior)),
        )
    return transfers


def _storage_change(
    params: MoveParameters, source: tuple[Queue, QueueBehavior], destination: tuple[Queue, QueueBehavior]
) -> StorageChange:
    """Compare a queue with its successor, which takes over its clients. The user has chosen its replication."""
    queue, behavior = source
    before = storage_of_backlog(queue, behavior)
    before = replace(
        before,
        durability=min(before.durability, Durability.DISK),
        is_temporary=queue.exclusive or queue.auto_delete,
        expires=None if destination[1].needs_consumers else behavior.settings.expires,
    )
    is_reported = queue.storage is not None and queue.storage.max_ttl is not None
    if not is_reported and not isinstance(params, MoveQueueParameters):
        # RabbitMQ does not report the backlog's TTL. A virtual host takes its policies along, and needs an admin.
        before = replace(before, ttl=behavior.ttl)
    has_expiration = params.inspection_of(queue.name).has_expiration
    return StorageChange(before, storage_of_arrivals(*destination), has_expiration=has_expiration)


class MoveRun[AnyMoveCursor: MoveCursor](Transport):
    """Reads the queues of a move for the controller, and runs their shovels until all queues are idle.

    The risk of message loss is checked at every poll. A queue at risk stops moving, and the others continue.
    """

    def __init__(self, link: ShovelBridge, params: MoveParameters, cursor: AnyMoveCursor) -> None:
        """``cursor`` is updated in place."""
        self.clusters = {"old": link.source, "new": link.target}
        self._link = link
        self._params = params
        self._cursor = cursor
        self._shovels = {
            name: QueueShovel(link, name, "" if isinstance(params, MoveQueueParameters) else f"-{number}")
            for number, name in enumerate(queue_names(params))
        }
        self._router = create_router(link.source)
        self._has_user = False

    def steps(self) -> Generator[Step[AnyMoveCursor]]:
        """Yield a checkpoint for each poll, and delete the temporary resources at the end."""
        link = self._link
        cursor = self._cursor
        # A pause removes the shovels between two runs.
        started = link.started()
        removed = [name for name in cursor.busy if self._shovels[name].name not in started]
        cursor.interrupted = sorted({*cursor.interrupted, *removed})
        poller = Poller(POLL_INTERVAL_S, is_resumed=cursor.has_polled, limits_load=True)
        decisions = supervise(self, rules_for(Mode.MOVE), cursor.load_state(link.source_vhost), poller)
        with link.source.batch(), link.target.batch(), closing(decisions):
            for decision in decisions:
                yield self._checkpoint(decision)
        link.close()

    def list_expiring(self) -> Sequence[ExpiringQueue]:
        link = self._link
        waiting = [name for name in (*self._cursor.busy, *self._cursor.releases) if name in self._shovels]
        sources = find_queues(link.source, link.source_vhost, waiting) if waiting else []
        names = [name for name in self._shovels if name not in self._cursor.failed]
        destinations = find_queues(link.target, link.target_vhost, names)
        return select_expiring(link.source, sources) + select_expiring(link.target, destinations)

    def observe(self, state: State) -> Observation:
        link = self._link
        shovels = self._read_shovels()
        self._has_user = bool(shovels)
        failed = {key.id for key, history in state.histories.items() if history.failure}
        ends = self._read_queues([name for name in self._shovels if name not in failed])
        queues = [
            QueueObservation(
                RouteKey(link.source_vhost, name),
                name,
                ends.get(name, {}),
                shovel=shovels.get(name),
                is_deleted=name not in ends
                and name not in failed
                and not link.source.has_queue((link.source_vhost, name)),
                has_planned_backlog=self._params.inspection_of(name).has_backlog,
            )
            for name in self._shovels
        ]
        paired = [queue for queue in queues if queue.is_paired and not queue.is_stream]
        if len(self._shovels) == 1 and not all(queue.is_counted for queue in paired):
            raise TemporarilyUnavailable(
                _("the messages cannot be counted while the node of a queue is down")
            )
        assessed = self._assess([queue for queue in paired if queue.is_counted])
        queues = [assessed.get(queue.name, queue) for queue in queues]
        queues += self._read_feeders()
        return Observation(Phase.final(clock.time()), queues, self._read_delayed_exchanges())

    def _read_shovels(self) -> dict[str, ShovelObservation]:
        """Return the started shovels by queue name."""
        link = self._link
        started = link.started()
        if not started:
            return {}
        connected = link.connected()
        caught_up = link.caught_up() if link.copies_streams else frozenset()
        failure = None if started <= connected else link.describe_connection_failure()
        return {
            name: ShovelObservation(
                "old",
                outage=None if shovel.name in connected else failure,
                is_caught_up=shovel.name in caught_up,
            )
            for name, shovel in self._shovels.items()
            if shovel.name in started
        }

    def _read_queues(self, names: Sequence[str]) -> dict[str, dict[Side, Queue]]:
        """Return each source that is listed, with its destination if that exists."""
        link = self._link
        destinations = {queue.name: queue for queue in find_queues(link.target, link.target_vhost, names)}
        sources = {queue.name: queue for queue in find_queues(link.source, link.source_vhost, names)}
        counted = [name for name, queue in sources.items() if name in destinations and queue.type != "stream"]
        # The destinations are counted first, so that a message that moves in between is not counted twice.
        for cluster, queues in ((link.target, destinations), (link.source, sources)):
            queues.update(zip(counted, cluster.recount_all([queues[name] for name in counted]), strict=True))
        return {
            name: {"old": source, "new": destinations[name]} if name in destinations else {"old": source}
            for name, source in sources.items()
        }

    def _assess(self, queues: Sequence[QueueObservation]) -> dict[str, QueueObservation]:
        """Return ``queues`` by name, with their settings and their risks."""
        link = self._link
        params = self._params
        pairs = [
            (
                _with_minimum_counts(queue.queues["old"], has_shovel=queue.shovel is not None),
                _with_minimum_counts(queue.queues["new"], has_shovel=False),
            )
            for queue in queues
        ]
        transfers = describe_transfers(link, params, pairs)
        publishers = lossy_publishers(link)
        contents = {queue.name: InspectionResult() for queue in queues}
        sources = [source for source, _destination in pairs]
        alterations = list(alteration_risks(link.source, sources, contents, publishers))
        assessed = {}
        for queue in queues:
            transfer = transfers[queue.name]
            risks = [*preflight(transfer), *(risk for risk in alterations if risk.name == queue.name)]
            delay_risk = delays.delay_risk(queue.queues["old"])
            # A queue that rejects messages drops none. ``preflight`` reports the effects of the rejections.
            may_overflow = transfer.behavior.settings.overflow is not Overflow.DROP_HEAD or any(
                is_accepted(risk, params) for risk in overflow_risks(replace(transfer, messages=None))
            )
            assessed[queue.name] = replace(
                queue,
                behaviors={"old": transfer.source, "new": transfer.behavior}
                if transfer.source
                else {"new": transfer.behavior},
                accepts_delay=is_accepted(delay_risk, params),
                accepts_early_delivery=True,  # Otherwise, that risk is in the refusal.
                overflowing_sources=frozenset({"old"}) if may_overflow else frozenset(),
                refusal=risk_refusal(risks, params),
                # A single queue would release its messages into one that does not move.
                delay_refusal=risk_refusal([delay_risk], params)
                if isinstance(params, MoveQueueParameters)
                else None,
                baseline=baseline_of(transfer.destination),
            )
        return assessed

    def _read_feeders(self) -> Iterator[QueueObservation]:
        link = self._link
        for feeder in delays.find_feeders(link.source, link.source_vhost, self._shovels, self._router):
            yield QueueObservation(
                RouteKey(*feeder.key),
                feeder.name,
                {"old": feeder},
                lasting=frozenset(),
                is_feeder=True,
                accepts_delay=is_accepted(delays.delay_risk(feeder), self._params),
            )

    def _read_delayed_exchanges(self) -> list[delays.DelayedExchange]:
        if "delay" in self._params.accept_risks:
            return []
        link = self._link
        exchanges = [
            exchange
            for exchange in read_exchanges(link.source.topology(), link.source_vhost).values()
            if exchange.type == DELAYED_EXCHANGE_TYPE
            and self._shovels.keys() & self._router(link.source_vhost, exchange.name, None)
        ]
        return list(delays.count_delayed_messages(link.source, exchanges))

    def connect(self, action: Start) -> None:
        if not self._has_user:
            self._link.open()
            self._has_user = True

    def start(self, action: Start) -> None:
        self._shovels[action.queue.name].open(action)

    def stop(self, action: Stop) -> None:
        self._shovels[action.queue.name].close()

    def _checkpoint(self, decision: Decision) -> Step[AnyMoveCursor]:
        cursor = self._cursor
        routes = [
            route for route in decision.routes if "old" in route.queue.queues and not route.history.failure
        ]
        sources = [route.queue.queues["old"] for route in routes if not route.queue.is_feeder]
        clients = QueueClients.for_queues(sources, self._link.source, self._link.name)
        cursor.save_state(decision.state)
        cursor.rows = _progress_rows(routes, clients)
        note = _describe_progress(decision, routes, clients)
        return Step(cursor, cursor.done, cursor.max_backlog or None, note=note)


def _describe_progress(decision: Decision, routes: Sequence[Route], clients: QueueClients) -> str:
    progress = decision.progress
    notes = [_("%s remaining") % plurals.messages(progress.left), *clients.describe()]
    if any(queue.shovel and queue.shovel.outage for queue in decision.observation.queues):
        notes.append(_("the shovel is connecting"))
    elif progress.blocked:
        notes.append(_(HELD_STATUS))
    elif progress.quiet_since is not None:
        notes.append(_("the source is idle"))
    elif not progress.left and len(notes) == 1:
        notes.append(_("the source is still in use"))
    waits = [route for route in routes if route.history.release]
    notes += [join_texts(": ", (route.queue.name, route.status)) for route in waits[:MAX_REPORTED_WAITS]]
    notes += [
        join_texts(": ", (exchange.name, _("waiting in the delayed exchange")))
        for exchange in decision.observation.delayed_exchanges
    ]
    return join_texts("; ", notes)


def _with_minimum_counts(queue: Queue, *, has_shovel: bool) -> Queue:
    """Return ``queue`` with lower bounds for uncertain counts, so that an unknown size does not stop the move."""
    # A running shovel's unacknowledged messages may be in the destination already.
    if has_shovel and queue.messages != queue.backlog_count.value:
        return replace(queue, messages=queue.backlog_count.known_part, bytes=0)
    return replace(queue, unacked=queue.unacked_count.known_part, bytes=queue.byte_count.known_part)


def _progress_rows(routes: Sequence[Route], queue_clients: QueueClients) -> list[ProgressRow]:
    """Return the name, the backlog and the clients of the queues that are not idle, the largest first."""
    rows = []
    for route in sorted(routes, key=lambda route: -route.queue.queues["old"].message_count.known_part):
        queue = route.queue.queues["old"]
        if (route.queue.is_feeder or route.queue.is_stream) and route.left == 0:
            continue
        clients = [queue_clients.by_queue[queue.name]] if queue.name in queue_clients.by_queue else []
        if route.history.release:
            clients.append(route.status)
        if queue.publish_rate:
            clients.append(_("receiving messages"))
        if queue.message_count.may_be_positive or clients:
            rows.append(ProgressRow(queue.name, queue.messages, join_texts("; ", clients)))
    return rows[:MAX_REPORTED_QUEUES]


def _moved_queues(cluster: Cluster, vhost: str, names: Iterable[str]) -> dict[str, Queue]:
    queues = cluster.recount_all(find_queues(cluster, vhost, list(names)))
    return {queue.name: queue for queue in queues}


def count_moved_messages(
    link: ShovelBridge, params: MoveParameters, result: MoveResult
) -> Iterator[CountComparison]:
    """Compare the growth of each destination with the number of messages that its shovel transferred."""
    sources = _moved_queues(link.source, link.source_vhost, result.baselines)
    destinations = _moved_queues(link.target, link.target_vhost, result.baselines)
    before = link.source.topology().behaviors(list(sources.values()))
    after = link.target.topology().behaviors(list(destinations.values()))
    for name, destination in destinations.items():
        baseline = result.baselines[name]
        source = before.get((link.source_vhost, name))
        # Other consumers add to the first counter, rejections and other publishers to the second.
        acked = (sources[name].counts.get("acked", 0) if name in sources else 0) - (baseline.acked or 0)
        published = destination.counts.get("published", 0) - baseline.destination.counts.get("published", 0)
        transferred = min(acked, published)
        can_expire = params.inspection_of(name).has_expiration or bool(source and source.ttl is not None)
        limit = source.settings.delivery_limit if source else None
        is_drained = name in sources and sources[name].messages == 0 and name not in result.failed
        # A message that the source has dropped at its delivery limit is in none of these counts.
        arrived = max(acked, published, destination.message_count.known_part - baseline.destination.depth)
        if limit is not None and is_drained and not can_expire and acked > 0 and arrived < baseline.backlog:
            cause = f"delivery-limit: {limit}"
            yield CountComparison(queue_name(link.source_vhost, name), baseline.backlog, arrived, cause)
        is_upper_bound = False
        # The counters are absent at first, and a leader change resets them.
        if transferred <= 0:
            transferred = 0 if name in result.failed else baseline.backlog
            is_upper_bound = can_expire
        transfer = Transfer(destination, after[destination.key], transferred, source=source)
        yield compare_destination_depth(transfer, baseline.destination, is_upper_bound=is_upper_bound)


def describe_incomplete_copies(
    source: Cluster, queues: Iterable[Queue], target: Cluster, target_vhost: str = ""
) -> Iterator[str]:
    """Yield a sentence for each stream in ``queues`` whose copy has, or may have, fewer messages than the source.

    By default, a copy is in the virtual host that has the same name as its source's.
    """
    for stream in source.recount_all([queue for queue in queues if queue.type == "stream"]):
        # Without a leader, the count is outdated, and the shovel is idle as if it had copied everything.
        if stream.leader is None or stream.messages is None:
            yield _("The messages in the source queue %(queue)s could not be counted.") % {
                "queue": queue_name(*stream.key)
            }
            continue
        copy = target.find_queue(target_vhost or stream.vhost, stream.name)
        copied = target.recount(copy).messages if copy else 0
        if copied is None:
            yield from reconcile(CountComparison(queue_name(*stream.key), stream.messages, None))
        elif (missing := stream.messages - copied) > 0:
            yield _(
                "The copy of the stream %(queue)s lacks up to %(messages)s. RabbitMQ also counts stored consumer "
                "offsets, and does not deliver compressed batches over AMQP 0-9-1. Retention can differ too."
            ) % {"queue": queue_name(*stream.key), "messages": plurals.messages(missing)}


def describe_incomplete_moves(link: ShovelBridge, result: MoveResult) -> Iterator[str]:
    """Yield a sentence for each queue that did not move completely."""
    for name, reason in result.failed.items():
        yield _("%(queue)s was not moved completely. %(reason)s") % {"queue": name, "reason": reason}
    destinations = _moved_queues(link.target, link.target_vhost, result.baselines)
    sources = link.source.confirm_totals(find_queues(link.source, link.source_vhost, list(result.baselines)))
    for source in sources:
        name = source.name
        values = {"queue": name, "messages": plurals.messages(source.message_count.value)}
        if name in result.failed:
            continue
        if name not in destinations:
            yield _("The destination queue %(queue)s no longer exists.") % values
        elif not source.message_count.is_known:
            yield _("The messages in the source queue %(queue)s could not be counted.") % values
        elif source.messages:
            yield _("The source queue %(queue)s still holds %(messages)s. Run the move again.") % values
    yield from describe_blocked_messages(sources)
