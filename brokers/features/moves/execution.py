"""Runs and verifies the shovels of a move. ``move-queue`` and ``move-vhost`` differ only in their preparation."""

from __future__ import annotations

from collections.abc import Callable, Generator, Iterable, Iterator, Mapping, Sequence
from dataclasses import replace
from functools import cache, partial
from itertools import takewhile
from typing import Any, Final

from brokers.adapters.interfaces.cluster import Cluster
from brokers.adapters.interfaces.shovels import Endpoint
from brokers.adapters.interfaces.topology import Overflow, PolicyRow
from brokers.domain.errors import NotFound, RequestRejected, TemporarilyUnavailable
from brokers.domain.types import Queue, count_messages
from brokers.features.moves import delays
from brokers.features.moves import shovels as move_shovels
from brokers.features.moves.inspection import InspectionResult, alteration_risks
from brokers.features.moves.planning import QueueClients, describe_blocked_messages, has_exchange
from brokers.features.moves.shovels import (
    DESTINATION_DELETED_MESSAGE,
    MoveParameters,
    MoveProgress,
    MoveQueueParameters,
    QueueShovel,
    ShovelBridge,
    track_outage,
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
    record_consumer_presence,
)
from brokers.framework.operations.risks import is_accepted, risk_refusal
from brokers.framework.operations.side_effects import create_router
from brokers.system import clock
from brokers.system.polling import poll_interval
from brokers.text import plurals
from brokers.text.naming import queue_name
from brokers.text.translatable import gettext as _
from brokers.text.translatable import join_texts

START_TIMEOUT_S: Final = 5.0
"""Time that one poll spends on starting shovels. The next poll starts the remaining ones."""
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
    source_topology, target_topology, created = (
        link.source.topology(),
        link.target.topology(),
        set(new_exchanges),
    )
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
        behavior, contents = destinations[destination.key], params.inspection_of(source.name)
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
        )
    return transfers


def free_capacity(transfer: Transfer) -> int | None:
    """Return the number of messages that fit before ``max-length`` drops any, or None if it never does."""
    settings = transfer.behavior.settings
    if settings.overflow is not Overflow.DROP_HEAD or settings.max_length is None:
        return None
    present = transfer.destination.messages
    return 0 if present is None else settings.max_length - present


class MoveRun:
    """Keeps a shovel running for each source queue that has messages, until all of them are idle.

    The risk of message loss is checked at every poll. A queue at risk stops moving, and the others continue.
    """

    def __init__(self, link: ShovelBridge, params: MoveParameters, cursor: Mapping[str, Any]) -> None:
        self._link, self._params = link, params
        self._shovels = {
            name: QueueShovel(link, name, "" if isinstance(params, MoveQueueParameters) else f"-{number}")
            for number, name in enumerate(queue_names(params))
        }
        self._cursor = dict(cursor)
        self._progress = MoveProgress(cursor)
        self._failed: dict[str, str] = dict(cursor.get("failed", {}))
        self._outages: dict[str, Sequence[float]] = dict(cursor.get("outages", {}))
        self._baselines: dict[str, dict[str, Any]] = dict(cursor.get("baselines", {}))
        self._limits: dict[str, int | None] = dict(cursor.get("limits", {}))
        """The ``max-length`` of each destination at the time when its shovel was started."""
        self._interrupted: set[str] = set(cursor.get("interrupted", ()))
        """Queues whose shovel stopped with unacknowledged messages, which the next one transfers again."""
        self._was_connected: set[str] = set()
        self._previously_busy: set[str] = set(cursor.get("busy", ()))
        self._releases: dict[str, list[float]] = dict(cursor.get("releases", {}))
        """The result of ``track_release`` for each queue whose messages wait on the source."""
        self._router = create_router(link.source)

    def steps(self) -> Generator[Step, None, dict[str, Any]]:
        """Poll the shovels until the move ends, yielding a checkpoint per poll. Return the final saved state."""
        is_resumed = "rows" in self._cursor  # Every poll saves this key.
        first_poll_at = clock.monotonic()
        with self._link.source.batch(), self._link.target.batch():
            while not self._progress.is_finished and not (
                self._failed and len(self._failed) == len(self._shovels)
            ):
                started_at = clock.monotonic()
                step = self._poll()
                self._cursor = dict(step.cursor)
                yield step
                interval_s = move_shovels.POLL_INTERVAL_S
                if not is_resumed:
                    interval_s = poll_interval(started_at - first_poll_at, interval_s)
                move_shovels.wait_for_next_poll(started_at, interval_s)
        self._link.close()
        return self._cursor

    def _poll(self) -> Step:
        link = self._link
        started = link.started()
        pairs = self._read_queues()
        is_connected = self._check_connections(started)
        streams = [source for source, _destination in pairs if source.type == "stream"]
        pairs = [pair for pair in pairs if pair[0].type != "stream"]
        stream_shovels = {self._shovels[stream.name].name for stream in streams}
        lagging = self._copy_streams(streams, started)
        # A pause removes the shovels between two runs.
        self._interrupted |= {
            name for name in self._previously_busy if self._shovels[name].name not in started
        }
        self._previously_busy = set()
        # A count that is unknown is not zero.
        unknown = sum(None in (source.messages, destination.messages) for source, destination in pairs)
        pairs = [pair for pair in pairs if None not in (pair[0].messages, pair[1].messages)]
        if unknown and len(self._shovels) == 1:
            raise TemporarilyUnavailable(
                _("the messages cannot be counted while the node of a queue is down")
            )
        transfers = self._check_risks(pairs, started)
        sources = [source for source, _destination in pairs if source.name not in self._failed]
        consumers = self._record_baselines(sources, transfers, started)
        feeders = delays.find_feeders(link.source, link.source_vhost, self._shovels, self._router)
        waits = self._hold_delayed([*sources, *feeders], transfers)
        feeders = [queue for queue in feeders if queue.name in waits]
        unknown += sum(queue.messages or 1 for queue in feeders)
        exchanges = (
            []
            if "delay" in self._params.accept_risks
            else delays.find_delaying_exchanges(link.source, link.source_vhost, self._shovels, self._router)
        )
        unknown += len(exchanges)
        has_started = self._start_shovels(
            [item for item in sources if item.name not in waits], transfers, started
        )
        blocked = count_messages(source for source in sources if source.held_count.value)
        self._progress.observe(
            left=unknown + len(lagging) + count_messages(sources).known_part,
            # One consumer of each stream is its shovel.
            consumers=consumers + sum(max(0, stream.consumer_count.known_part - 1) for stream in streams),
            # The shovel's deliveries are counted whichever protocol or feature brought the messages.
            activity=sum(sum(source.counts.values()) for source in (*sources, *streams)),
            has_shovels=has_started or bool(started - stream_shovels),
            blocked=0 if consumers else blocked.known_part,
        )
        busy = [source.name for source in sources if source.messages and source.name not in waits]
        if self._progress.should_stop_shovels:
            link.stop_shovels(keep=stream_shovels)  # Only its shovel shows that a stream has a new message.
        queue_clients = QueueClients.for_queues([*sources, *streams], link.source, link.name)
        state = {
            "failed": dict(self._failed),
            "outages": dict(self._outages),
            "baselines": dict(self._baselines),
            "limits": dict(self._limits),
            "busy": busy,
            "interrupted": sorted(self._interrupted),
            "releases": self._releases,
            "rows": _progress_rows([*sources, *feeders, *lagging], queue_clients, waits),
        }
        step = self._progress.step({**self._cursor, **state}, queue_clients, is_connected=is_connected)
        notes = [join_texts(": ", wait) for wait in list(waits.items())[:MAX_REPORTED_WAITS]]
        notes += [join_texts(": ", (name, _("waiting in the delayed exchange"))) for name in exchanges]
        return replace(step, note=join_texts("; ", (step.note, *notes)))

    def _hold_delayed(self, queues: Sequence[Queue], transfers: Mapping[str, Transfer]) -> dict[str, str]:
        """Return the status of each queue whose messages stay until they expire, and keep the others' copies."""
        previous, self._releases, waits = self._releases, {}, {}
        for queue in queues:
            name, risk = queue.name, delays.delay_risk(queue)
            is_held = delays.has_delayed_messages(queue) and not is_accepted(risk, self._params)
            if transfer := transfers.get(name):
                copy = transfer.destination
                delays.renew_expiry(self._link.target, copy, transfer.behavior)
                is_held &= not (copy.consumers or name in self._limits)
                is_held = is_held and (name in previous or delays.inspect_delays(self._link.source, queue))
                if is_held and isinstance(self._params, MoveQueueParameters):  # Its target does not move.
                    self._fail(name, risk_refusal([risk], self._params))
            if is_held:
                self._releases[name] = delays.track_release(previous.get(name, ()), queue, clock.time())
                waits[name] = delays.describe_wait(queue, self._releases[name])
        return waits

    def _fail(self, name: str, reason: str) -> None:
        self._shovels[name].close()
        self._failed[name] = reason

    def _read_queues(self) -> list[tuple[Queue, Queue]]:
        """Return the source and the destination of each queue that is still moving."""
        link, names = self._link, [name for name in self._shovels if name not in self._failed]
        destinations = {queue.name: queue for queue in find_queues(link.target, link.target_vhost, names)}
        pairs, sources = [], []
        listed = find_queues(link.source, link.source_vhost, names)
        for name in set(names).difference(queue.name for queue in listed):
            planned = self._params.inspection_of(name)
            is_unmoved = name not in self._baselines and (planned.inspected or planned.has_unread_backlog)
            if (is_unmoved or name in self._cursor.get("busy", ())) and not link.source.has_queue(
                (link.source_vhost, name)
            ):
                self._fail(name, _(move_shovels.EXPIRED_MESSAGE))
        for source in listed:
            if source.name not in destinations:
                self._fail(source.name, _(DESTINATION_DELETED_MESSAGE))
            elif source.type == "stream":
                pairs.append((source, destinations[source.name]))
            else:
                sources.append(source)
        # The destinations are counted first, so that a message that moves in between is not counted twice.
        counted = link.target.recount_all([destinations[source.name] for source in sources])
        return [*pairs, *zip(link.source.recount_all(sources), counted, strict=True)]

    def _check_connections(self, started: frozenset[str]) -> bool:
        """Fail the queues whose shovels cannot stay connected. Return whether all shovels are connected now."""
        connected, now = self._link.connected(), clock.time()
        previous, self._outages = self._outages, {}
        for name, shovel in self._shovels.items():
            if name in self._failed or shovel.name not in started:
                continue
            if shovel.name in connected:
                self._was_connected.add(name)
            elif name in self._was_connected:
                self._interrupted.add(name)
            if current := track_outage(previous.get(name, []), now, connected=shovel.name in connected):
                self._outages[name] = current
                if current[0] > move_shovels.CONNECT_TIMEOUT_S:
                    self._fail(name, self._link.describe_connection_failure())
        return started <= connected

    def _check_risks(
        self, pairs: Sequence[tuple[Queue, Queue]], started: frozenset[str]
    ) -> dict[str, Transfer]:
        """Stop moving the queues with a risk that the user did not accept. Return each queue's ``Transfer``."""
        pairs = [
            (
                _with_minimum_counts(source, has_shovel=self._shovels[source.name].name in started),
                _with_minimum_counts(destination, has_shovel=False),
            )
            for source, destination in pairs
        ]
        transfers = describe_transfers(self._link, self._params, pairs)
        publishers = lossy_publishers(self._link)
        for source, _destination in pairs:
            name = source.name
            alterations = alteration_risks(
                self._link.source, [source], {name: InspectionResult()}, publishers
            )
            reason = risk_refusal([*preflight(transfers[name]), *alterations], self._params)
            if reason and name not in self._failed:
                self._fail(name, reason)
        return transfers

    def _record_baselines(
        self, sources: Sequence[Queue], transfers: Mapping[str, Transfer], started: frozenset[str]
    ) -> int:
        """Record the initial counts for the final loss check. Return the source queues' consumer count."""
        total = 0
        for source in sources:
            name, transfer = source.name, transfers[source.name]
            destination = transfer.destination
            consumers = max(0, source.consumer_count.known_part - (self._shovels[name].name in started))
            total += consumers
            baseline = self._baselines.get(name) or {
                "backlog": source.ready_count.known_part,
                "acked": source.counts.get("acked", 0),
                "destination": baseline_of(destination),
            }
            self._baselines[name] = {
                **baseline,
                "backlog": 0 if consumers or name in self._releases else baseline["backlog"],
                "destination": record_consumer_presence(baseline["destination"], destination),
            }
        return total

    def _start_shovels(
        self, sources: Sequence[Queue], transfers: Mapping[str, Transfer], started: frozenset[str]
    ) -> bool:
        """Start the missing shovels of the sources that have messages. Return whether any was started."""
        deadline, has_started = clock.monotonic() + START_TIMEOUT_S, False
        for source in sources:
            shovel, transfer = self._shovels[source.name], transfers[source.name]
            # Publishers can fill the destination between two polls, so the shovel must stop on its own when full.
            risks = overflow_risks(replace(transfer, messages=None))
            capacity = (
                None if any(is_accepted(risk, self._params) for risk in risks) else free_capacity(transfer)
            )
            limit = transfer.behavior.settings.max_length
            if shovel.name in started:
                if capacity is not None and (capacity <= 0 or limit != self._limits.get(source.name, limit)):
                    self._interrupted.add(source.name)
                    # The shovel's message count is out of date. The next poll starts it again if there is room.
                    shovel.close()
                continue
            if not source.ready or clock.monotonic() > deadline:
                continue
            self._limits[source.name] = limit
            self._was_connected.discard(source.name)
            if not started and not has_started:
                self._link.open()
            delivery_limit = transfer.source.settings.delivery_limit if transfer.source else None
            has_started |= self._try_open(source.name, partial(shovel.open, delivery_limit, capacity))
        return has_started

    def _copy_streams(self, streams: Sequence[Queue], started: frozenset[str]) -> list[Queue]:
        """Start the missing shovels of ``streams``. Return the streams that are not copied to their end."""
        streams = [stream for stream in streams if stream.name not in self._failed]
        missing = [stream.name for stream in streams if self._shovels[stream.name].name not in started]
        if missing:
            self._link.open()
        deadline = clock.monotonic() + START_TIMEOUT_S
        for name in takewhile(lambda _name: clock.monotonic() < deadline, missing):
            self._try_open(name, self._shovels[name].open_stream)
        caught_up = self._link.caught_up() if streams else frozenset()
        # The shovel of a stream without a leader is idle, as if it had caught up.
        return [
            stream for stream in streams if not stream.led or self._shovels[stream.name].name not in caught_up
        ]

    def _try_open(self, name: str, open_shovel: Callable[[], None]) -> bool:
        try:
            open_shovel()
        except TemporarilyUnavailable:
            raise
        except (NotFound, RequestRejected) as error:
            self._fail(name, str(error))
        return name not in self._failed


def _with_minimum_counts(queue: Queue, *, has_shovel: bool) -> Queue:
    """Return ``queue`` with lower bounds for uncertain counts, so that an unknown size does not stop the move."""
    # A running shovel's unacknowledged messages may be in the destination already.
    if has_shovel and queue.messages != queue.ready:
        return replace(queue, messages=queue.ready_count.known_part, bytes=0)
    return replace(queue, unacked=queue.unacked_count.known_part, bytes=queue.byte_count.known_part)


def _progress_rows(
    sources: Iterable[Queue], queue_clients: QueueClients, waits: Mapping[str, str]
) -> list[list[object]]:
    """Return the name, the backlog and the clients of the queues that are not idle, the largest first."""
    rows: list[list[object]] = []
    for queue in sorted(sources, key=lambda queue: -queue.message_count.known_part):
        clients = [queue_clients.by_queue[queue.name]] if queue.name in queue_clients.by_queue else []
        if queue.name in waits:
            clients.append(waits[queue.name])
        if queue.publish_rate:
            clients.append(_("receiving messages"))
        if queue.message_count.may_be_positive or clients:
            rows.append([queue.name, queue.messages, join_texts("; ", clients)])
    return rows[:MAX_REPORTED_QUEUES]


def _moved_queues(cluster: Cluster, vhost: str, result: Mapping[str, Any]) -> dict[str, Queue]:
    queues = cluster.recount_all(find_queues(cluster, vhost, list(result["baselines"])))
    return {queue.name: queue for queue in queues}


def count_moved_messages(
    link: ShovelBridge, params: MoveParameters, result: Mapping[str, Any]
) -> Iterator[CountComparison]:
    """Compare the growth of each destination with the number of messages that its shovel transferred."""
    sources = _moved_queues(link.source, link.source_vhost, result)
    destinations = _moved_queues(link.target, link.target_vhost, result)
    before = link.source.topology().behaviors(list(sources.values()))
    after = link.target.topology().behaviors(list(destinations.values()))
    for name, destination in destinations.items():
        baseline, source = result["baselines"][name], before.get((link.source_vhost, name))
        # Other consumers add to the first counter, rejections and other publishers to the second.
        transferred = min(
            (sources[name].counts.get("acked", 0) if name in sources else 0) - baseline["acked"],
            destination.counts.get("published", 0) - baseline["destination"]["counts"].get("published", 0),
        )
        is_upper_bound = False
        # The counters are absent at first, and a leader change resets them.
        if transferred <= 0:
            transferred = 0 if name in result["failed"] else baseline["backlog"]
            is_upper_bound = params.inspection_of(name).has_expiration or bool(
                source and source.ttl is not None
            )
        transfer = Transfer(destination, after[destination.key], transferred, source=source)
        yield compare_destination_depth(transfer, baseline["destination"], is_upper_bound=is_upper_bound)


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


def describe_incomplete_moves(link: ShovelBridge, result: Mapping[str, Any]) -> Iterator[str]:
    """Yield a sentence for each queue that did not move completely."""
    for name, reason in result["failed"].items():
        yield _("%(queue)s was not moved completely. %(reason)s") % {"queue": name, "reason": reason}
    destinations = _moved_queues(link.target, link.target_vhost, result)
    sources = link.source.confirm_totals(
        find_queues(link.source, link.source_vhost, list(result["baselines"]))
    )
    for source in sources:
        name = source.name
        values = {"queue": name, "messages": plurals.messages(source.message_count.value)}
        if name in result["failed"]:
            continue
        if name not in destinations:
            yield _("The destination queue %(queue)s no longer exists.") % values
        elif not source.message_count.is_known:
            yield _("The messages in the source queue %(queue)s could not be counted.") % values
        elif source.messages:
            yield _("The source queue %(queue)s still holds %(messages)s. Run the move again.") % values
    yield from describe_blocked_messages(sources)
