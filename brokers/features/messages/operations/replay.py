"""Message history and replay. On RabbitMQ, the history is stored in a separate stream."""

from __future__ import annotations

import secrets
from collections.abc import Generator, Iterable, Iterator, Mapping
from contextlib import suppress
from dataclasses import replace
from typing import Any, ClassVar, Final, Self

from pydantic import Field

from brokers import models
from brokers.adapters.interfaces.browser import (
    FORMAT_17_REPLAY_CRITERIA,
    RANGE_CRITERIA,
    MessageCount,
    MessageSelection,
    criteria_of,
)
from brokers.adapters.interfaces.cluster import Cluster
from brokers.adapters.interfaces.histories import Histories, HistoryLimits, HistorySources
from brokers.adapters.interfaces.retained import Replay, ReplayTarget
from brokers.adapters.interfaces.topology import ResourceKind
from brokers.domain.console_queues import find_failed_task_source
from brokers.domain.counts import UNKNOWN, Count
from brokers.domain.effects import Effect
from brokers.domain.entries import MAX_UNSAVED_MESSAGES, IntervalSet, count_positions
from brokers.domain.errors import (
    ClusterError,
    ClusterUnavailable,
    NotFound,
    RequestRejected,
    TemporarilyUnavailable,
)
from brokers.domain.runners import current_runner
from brokers.domain.types import Queue
from brokers.features.messages.operations.repeats import count_repeats, describe_repeats
from brokers.framework.operations.base import (
    WRITES_QUEUES,
    Job,
    Plan,
    PreconditionFailed,
    QueueOperation,
    Report,
    Step,
    refuse_if_unmasking,
)
from brokers.framework.operations.cluster_checks import format_names
from brokers.framework.operations.conservation import CountComparison, Transfer
from brokers.framework.operations.destinations import (
    DestinationCursor,
    DestinationParameters,
    DestinationResult,
    Destinations,
    MessageVolume,
    Sample,
    destination_params,
    predict_routed_volumes,
)
from brokers.framework.operations.filters import message_filters
from brokers.framework.operations.parameters import (
    Internal,
    Name,
    NonNegativeInt,
    Parameters,
    QueueParameters,
)
from brokers.framework.operations.results import OmitIfEmpty, Result, StoredModel
from brokers.framework.operations.risks import allows_alteration
from brokers.framework.operations.selection import (
    MessageOperation,
    MessageParameters,
    bind_selection,
    count_selection,
    describe_omissions,
    preview_selection,
)
from brokers.framework.operations.transfers import MessageTransfer
from brokers.framework.permissions.authorization import CLUSTER, SELECTED_QUEUES, Access, Resource
from brokers.system import clock
from brokers.system.polling import Poller
from brokers.text import plurals
from brokers.text.formatting import duration, size
from brokers.text.translatable import gettext as _
from brokers.text.translatable import gettext_lazy, join_texts, ngettext

HISTORY_BYTES_RANGE: Final = (100 << 20, 1 << 30, 1 << 50)
"""Minimum, default and maximum size limit of the stream that stores a queue's history on RabbitMQ.

A smaller stream would delete segments constantly, and RabbitMQ closes the connection of a consumer that
starts reading during a deletion.
"""
HISTORY_AGE_RANGE_S: Final = (60, 7 * 86400, 10 * 365 * 86400)
"""Minimum, default and maximum age limit for the messages in a queue's history on RabbitMQ."""


class KeepHistoryParameters(QueueParameters):
    keep: bool = Field(
        default=True, description="Keep a message history. False deletes the existing history."
    )
    bytes: NonNegativeInt = Field(
        default=HISTORY_BYTES_RANGE[1], description="Max size of the history, in bytes."
    )
    seconds: NonNegativeInt = Field(
        default=HISTORY_AGE_RANGE_S[1], description="Max age of the messages in the history, in seconds."
    )


class KeepHistoryResult(Result):
    keep: bool


class KeepHistory(QueueOperation[KeepHistoryParameters, KeepHistoryResult]):
    """Enables or disables the message history of a queue."""

    name: ClassVar[str] = "keep-history"
    title = gettext_lazy("Keep history")
    access = WRITES_QUEUES
    parameter_model = KeepHistoryParameters
    result_model = KeepHistoryResult

    def _build_plan(
        self, row: models.Cluster, cluster: Cluster, params: KeepHistoryParameters
    ) -> Plan[KeepHistoryParameters]:
        histories = _histories(cluster)
        queue = (params.vhost, params.name)
        limits = histories.limits_by_queue().get(queue)
        basis = {"kept": limits is not None}
        if not params.keep:
            if limits is None:
                raise PreconditionFailed(_("History is not enabled for this queue."))
            lines = (_("Stream %s and all messages in it will be deleted.") % histories.stream_name(queue),)
            effects = [
                Effect("delete", "queue", params.vhost, histories.stream_name(queue)),
                Effect("delete", "message", params.vhost, histories.stream_name(queue), UNKNOWN),
            ]
            return Plan(
                lines,
                (_("These messages can no longer be replayed afterward."),),
                basis,
                params,
                effects=effects,
            )
        _check_new_history(cluster.queue(*queue), limits, params)
        sources = histories.sources(queue)
        requested_limits = HistoryLimits(params.bytes, params.seconds)
        return Plan(
            tuple(_history_lines(histories.stream_name(queue), requested_limits, sources)),
            tuple(_history_warnings(params.name, sources)),
            {**basis, "sources": len(sources.included)},
            params,
            effects=[Effect("create", "history", *queue)],
        )

    def run(self, cluster: Cluster, params: KeepHistoryParameters, report: Report) -> KeepHistoryResult:
        histories = _histories(cluster)
        queue = (params.vhost, params.name)
        keep = params.keep
        if keep:
            histories.enable(queue, HistoryLimits(params.bytes, params.seconds))
        else:
            histories.disable(queue)
        return KeepHistoryResult(keep=keep)

    def verify_result(
        self, cluster: Cluster, params: KeepHistoryParameters, result: KeepHistoryResult
    ) -> Iterable[str]:
        histories = _histories(cluster)
        queue = (params.vhost, params.name)
        stream = histories.stream_name(queue)
        limits = histories.limits_by_queue().get(queue)
        if not params.keep:
            if limits is not None:
                yield _("The stream %s still exists.") % stream
            return
        if limits != HistoryLimits(params.bytes, params.seconds):
            yield _("The stream %s does not exist with the requested limits.") % stream
            return
        present = cluster.topology().bindings(queue[0], destination=(ResourceKind.QUEUE, stream)).rows
        for binding in histories.sources(queue).included:
            if replace(binding, destination=stream) not in present:
                yield _("The stream %(stream)s is not bound to %(exchange)s with the key %(key)s.") % {
                    "stream": stream,
                    "exchange": binding.source,
                    "key": repr(binding.routing_key),
                }

    def summary(self, result: KeepHistoryResult) -> str:
        if result.keep:
            return _("Enabled history. New messages are retained from now on.")
        return _("Disabled history.")


def _histories(cluster: Cluster) -> Histories:
    histories = cluster.histories()
    if histories is None:
        raise PreconditionFailed(
            _("This cluster retains the history of every replicated queue automatically.")
        )
    return histories


def _check_new_history(queue: Queue, limits: HistoryLimits | None, params: KeepHistoryParameters) -> None:
    """Raise ``PreconditionFailed`` unless a history can be enabled. ``limits`` are those of an existing one."""
    if limits is not None:
        text = _(
            "History is already enabled (up to %(size)s, for %(time)s). To change the limits, disable it "
            "and enable it again."
        )
        raise PreconditionFailed(text % {"size": size(limits.bytes), "time": duration(limits.seconds)})
    if queue.type == "stream":
        raise PreconditionFailed(
            _("A stream retains its own messages, so you can already browse and replay its history.")
        )
    if queue.exclusive or queue.auto_delete:
        raise PreconditionFailed(_("History is not available for exclusive or auto-delete queues."))
    for value, (minimum, _default, maximum), format_limit in (
        (params.bytes, HISTORY_BYTES_RANGE, size),
        (params.seconds, HISTORY_AGE_RANGE_S, duration),
    ):
        if not minimum <= value <= maximum:
            text = _("The history limit must be between %(minimum)s and %(maximum)s, not %(value)s.")
            values = {
                "minimum": format_limit(minimum),
                "maximum": format_limit(maximum),
                "value": format_limit(value),
            }
            raise PreconditionFailed(text % values)


def _history_lines(stream: str, limits: HistoryLimits, sources: HistorySources) -> Iterator[str]:
    exchanges = list(dict.fromkeys(binding.source for binding in sources.included))
    if exchanges:
        yield _(
            "Stream %(stream)s will be declared with the same bindings as the queue, to %(exchanges)s."
        ) % {
            "stream": stream,
            "exchanges": format_names(exchanges),
        }
    else:
        yield _("Stream %s will be declared.") % stream
    yield _("Binding changes are applied to the stream within 30 seconds.")
    yield _(
        "The stream retains routed messages for %(time)s, even after they leave the queue, up to %(size)s "
        "per node. The oldest messages are removed first."
    ) % {"time": duration(limits.seconds), "size": size(limits.bytes)}
    yield _("Streams drop table and array headers such as x-death, so replayed messages will not have them.")


def _history_warnings(name: str, sources: HistorySources) -> Iterator[str]:
    yield _(
        "History adds about half to RabbitMQ's work per message. In one measurement, a queue's throughput "
        "fell from 4,500 to 3,000 messages per second."
    )
    if not sources.included:
        yield _("The queue has no bindings, so no messages would be retained.")
    yield (
        _(
            "Messages published through the default exchange are not retained, because it has no bindings. "
            "To retain them, bind the queue to amq.direct with routing key %s and publish there."
        )
        % name
    )
    yield _(
        "Streams do not support decimal headers (type D). RabbitMQ closes the connection of a client that "
        "publishes one, such as a Python client that sends a Decimal."
    )
    if sources.excluded:
        yield _(
            "Messages routed by %s are not retained. That exchange picks one queue per message, so some "
            "messages would reach only the history."
        ) % format_names(list(dict.fromkeys(binding.source for binding in sources.excluded)))


POLL_INTERVAL_S: Final = 0.5
"""Max interval between polls of the node that runs the replay."""
NODE_TIMEOUT_S: Final = 10.0
"""Time for which the node that runs a replay may be unreachable before another node takes over."""
MAX_STEP_INTERVAL_S: Final = 1.0
FAST_POLL_MESSAGES: Final = 1000
"""After a poll with this much progress, the next follows soon, because the node waits for checkpoints."""


class ReplayParameters(MessageParameters, DestinationParameters):
    released_criteria = FORMAT_17_REPLAY_CRITERIA

    history: bool = Field(default=True, description="Include the messages that have left the queue.")
    to_vhost: Name | None = Field(
        default=None, description="Destination virtual host. Default: the same virtual host."
    )
    to_queue: Name | None = Field(default=None, description="Destination queue. Default: the same queue.")
    to_exchange: Name | None = Field(default=None, description="Destination exchange, instead of a queue.")
    to_key: Name | None = Field(
        default=None, description="Routing key for the exchange. Default: the original key of each message."
    )
    replay: Internal[str] = Field(default="", description="ID of the replay in the headers of the messages.")

    @classmethod
    def load(cls, values: Mapping[str, Any] | Parameters) -> Self:
        """Also accept ``until``, the former name of ``before``."""
        until = dict(values).get("until")
        return super().load(values if until is None else {**dict(values), "before": until})

    @property
    def has_exchange(self) -> bool:
        return bool(self.to_exchange)

    @property
    def span(self) -> tuple[int, int]:
        """The half-open range of message positions to replay. Valid after ``plan()`` has resolved the selection."""
        return self.first, self.end or 0


class ReplayCounts(StoredModel):
    """The messages that a replay has handled, by outcome."""

    published: int = 0
    unroutable: int = 0
    gone: int = 0
    """The messages that retention removed before the replay."""
    unreadable: int = 0

    @property
    def handled(self) -> int:
        return self.published + self.unroutable + self.gone + self.unreadable

    def plus(self, other: ReplayCounts | Replay) -> ReplayCounts:
        return ReplayCounts(
            published=self.published + other.published,
            unroutable=self.unroutable + other.unroutable,
            gone=self.gone + other.gone,
            unreadable=self.unreadable + other.unreadable,
        )


class ReplayCursor(ReplayCounts, DestinationCursor):
    at: int | None = None
    """The next position, or None before the first step."""
    node: str | None = None
    before: ReplayCounts = ReplayCounts()
    """The part of the counts that precedes the node's current replay, which counts from zero."""
    is_fenced: OmitIfEmpty[bool] = False
    """True if a new replay can start from this cursor without knowing how far the node has come."""
    published_ahead: OmitIfEmpty[list[tuple[int, int]]] = Field(default_factory=list)
    """The ranges of positions after ``at`` that are known to be published. The counts omit them."""

    @property
    def totals(self) -> ReplayCounts:
        return ReplayCounts().plus(self)


class ReplayResult(ReplayCounts, DestinationResult):
    replay: str
    """The ID in the headers of the messages."""


class ReplayOperation(
    MessageOperation[ReplayParameters, ReplayResult],
    MessageTransfer[ReplayParameters, ReplayResult, ReplayCursor],
):
    """Republishes messages from a queue's history. Planning resolves the filters to a range of positions.

    A node does the work (``engine/management/replay.py``) and the worker monitors it. After a failure of either,
    a new runner starts from the last checkpoint, and fences the former one (``domain.runners``).
    """

    name: ClassVar[str] = "replay"
    title = gettext_lazy("Replay")
    access = WRITES_QUEUES
    parameter_model = ReplayParameters
    result_model = ReplayResult
    cursor_model = ReplayCursor
    runs_ahead = True

    def extra_access(self, row: models.Cluster, params: ReplayParameters) -> Iterator[Access]:
        target = replay_target(params)
        if target.queue is None:
            yield Access(reads=(SELECTED_QUEUES,), writes=(CLUSTER,))
        elif (destination := (target.vhost, target.queue)) not in self.queues(params):
            yield Access(reads=(SELECTED_QUEUES,), writes=(Resource(destination),))

    def _build_plan(
        self, row: models.Cluster, cluster: Cluster, params: ReplayParameters
    ) -> Plan[ReplayParameters]:
        queue = cluster.queue(params.vhost, params.name)
        if not queue.replicated and cluster.histories() is None:
            raise PreconditionFailed(
                _("This queue exists only in the memory of one node and does not retain settled messages.")
            )
        refuse_if_unmasking(row, (row.slug, params.vhost), (row.slug, replay_target(params).vhost))
        if not params.history:
            raise PreconditionFailed(
                _("A replay reads the history. To replay waiting messages, select the outcome ready.")
            )
        try:
            cluster.retained().check_target(queue.key, replay_target(params))
            resolved = bind_selection(row, cluster, params)
            matches = count_selection(cluster, resolved)
        except (NotFound, RequestRejected) as error:
            raise PreconditionFailed(str(error)) from error
        resolved = resolved.replace(count=matches.messages, replay=params.replay or secrets.token_hex(6))
        gaps = describe_omissions(matches)
        if not matches.messages:
            oldest = cluster.browser().bound(queue.key, MessageSelection(history=True)).first
            no_match = _("No messages match. The queue retains messages from position %s.")
            raise PreconditionFailed(join_texts(" ", (no_match % f"{oldest:,}", *gaps)))
        # Retention keeps raising the resolved ``first`` of a busy queue. That matters only if the count changes.
        basis = {"first": params.first, "end": resolved.end, "count": resolved.count}
        warnings = _replay_warnings(params, queue.consumers) + gaps
        if cluster.histories() is not None:
            warnings += (
                _("Table and array headers are missing, because RabbitMQ streams do not store them."),
            )
        target = replay_target(params)
        sample = Sample(matches.messages, matches.summary, matches.body_bytes)
        warnings += tuple(sample.warnings(cluster))
        origins = [queue.name] if target.vhost == queue.vhost else []
        resolved = resolved.replace(
            **destination_params(
                _estimate_volume_by_queue(cluster, target, sample, matches.body_bytes), sample, origins
            )
        )
        warnings += _destinations(cluster, resolved).warnings()
        lines = _replay_lines(matches, resolved)
        repeats = count_repeats(row, cluster, resolved)
        if repeats.is_zero:
            lines += (describe_repeats(repeats),)
        else:
            warnings = (describe_repeats(repeats), *warnings)
        risks = sample.alteration_risks(cluster, params)
        risks += sample.routing_risks(target.vhost, target.exchange, target.key)
        filters = tuple(message_filters(params.selection))
        effects = [Effect("republish", "message", *queue.key, Count.exact(matches.messages)), *risks]
        return Plan(
            lines,
            warnings,
            basis,
            resolved,
            messages=preview_selection(row, cluster, resolved),
            filters=filters,
            effects=effects,
        )

    def transfers(
        self, row: models.Cluster, cluster: Cluster, params: ReplayParameters
    ) -> Iterable[Transfer]:
        return _destinations(cluster, params).transfers()

    def compare_counts(
        self, cluster: Cluster, params: ReplayParameters, result: ReplayResult
    ) -> Iterable[CountComparison]:
        expected = max(params.count, result.handled)
        if result.handled < expected and _skips_only_tracking_entries(cluster, params, result):
            expected = result.handled
        yield CountComparison(self.target(params), expected, result.published)
        undelivered = max(0, params.count - result.published)
        yield from _destinations(cluster, params).compare_counts(result, undelivered)

    def steps(
        self, cluster: Cluster, job: Job[ReplayParameters, ReplayCursor]
    ) -> Generator[Step[ReplayCursor], None, ReplayResult]:
        destinations = _destinations(cluster, job.params)
        destinations.start(job.cursor, was_interrupted=job.was_interrupted)
        monitor = ReplayMonitor(cluster, job)
        poller = Poller(POLL_INTERVAL_S)
        saved = job.cursor.model_copy()
        saved_at = clock.monotonic()
        try:
            monitor.take_over()
            while True:
                destinations.recheck(monitor.count_handled)
                monitor.poll()
                step = monitor.step()
                step.cursor.baselines = destinations.baselines
                # The worker ends its time slice after a step. A retry without progress must reach its timeout.
                is_due = not monitor.has_failed and clock.monotonic() - saved_at >= MAX_STEP_INTERVAL_S
                if is_due or step.cursor.as_json() != saved.as_json():
                    if step.cursor.handled - saved.handled >= FAST_POLL_MESSAGES:
                        poller = Poller(POLL_INTERVAL_S)
                    yield step
                    saved = step.cursor.model_copy(deep=True)
                    saved_at = clock.monotonic()
                if monitor.is_finished:
                    return ReplayResult(
                        **dict(monitor.result()), replay=job.params.replay, baselines=destinations.baselines
                    )
                if monitor.runs_on_node:
                    poller.sleep()
        finally:
            monitor.stop()

    def halt(self, cluster: Cluster, job: Job[ReplayParameters, ReplayCursor]) -> None:
        """Stop the replay on every node, also on a frozen one, and record how far it has come."""
        if job.cursor.at is not None or job.was_interrupted:
            ReplayMonitor(cluster, job).halt()

    def describe_stop(self, cursor: ReplayCursor) -> str:
        published = self.partial_result(cursor).published
        return _("Stopped after %s reached at least one queue.") % plurals.messages(published)

    def partial_result(self, cursor: ReplayCursor) -> ReplayCounts:
        return cursor.totals.plus(ReplayCounts(published=count_positions(cursor.published_ahead)))

    def other_problems(
        self, cluster: Cluster, params: ReplayParameters, result: ReplayResult
    ) -> Iterator[str]:
        if result.unreadable:
            yield _(
                "Not replayed, because RabbitMQ cannot deliver them over AMQP 0-9-1: %s. The History page shows "
                "their offsets."
            ) % plurals.messages(result.unreadable)

    def summary(self, result: ReplayResult) -> str:
        text = _("Replayed %s.") % plurals.messages(result.published)
        if result.unroutable:
            text += " " + _("%s could not be routed.") % plurals.messages(result.unroutable)
        if result.gone:
            text += " " + ngettext(
                "%s message was removed by retention before it could be replayed.",
                "%s messages were removed by retention before they could be replayed.",
                result.gone,
            ) % (f"{result.gone:,}")
        return text


class ReplayMonitor:
    """Starts a replay at ``job.cursor``, and keeps that cursor up to date with the replay's progress.

    If the replay stops, the monitor raises a retryable error, so that the next one has a new term.
    """

    def __init__(self, cluster: Cluster, job: Job[ReplayParameters, ReplayCursor]) -> None:
        self._cluster = cluster
        self._retained = cluster.retained()
        self._params = job.params
        self._rate = job.rate or 0
        self._cursor = job.cursor
        self._saved_position = self._position
        has_predecessor = job.cursor.node is not None or job.was_interrupted
        self._has_unfenced_predecessor = has_predecessor and not job.cursor.is_fenced
        self._status: Replay | None = None
        self._unreachable_since: float | None = None
        self.runs_on_node = cluster.histories() is None
        """True if the replay continues between polls. The console publishes to RabbitMQ only during them."""

    @property
    def _position(self) -> int:
        return self._params.span[0] if self._cursor.at is None else self._cursor.at

    @property
    def has_failed(self) -> bool:
        return self._status is not None and self._status.state in ("failed", "cancelled")

    @property
    def is_finished(self) -> bool:
        """True if the replay is complete.

        Raises ``TemporarilyUnavailable`` if it failed, so that it is retried: a full queue may soon have room.
        """
        if self._status is None:
            return False
        if self.has_failed:
            raise TemporarilyUnavailable(self._status.error or _("the replay was stopped, and starts again"))
        return self._status.state == "done"

    def take_over(self) -> None:
        """Stop a predecessor that the destinations cannot fence. Call this once, before the first poll."""
        if self._has_unfenced_predecessor:
            self._stop_unfenced_replay()

    def halt(self) -> None:
        """Stop the replays of all earlier runners, and record the messages that they may have published."""
        cursor = self._cursor
        if not cursor.is_fenced:
            self._stop_unfenced_replay()
        stored = self._fence()
        if stored is not None:
            cursor.published_ahead = list(stored.runs())
        if self.runs_on_node:
            # Without the destinations' answer, only the limit of a node is known.
            unknown = min(self._params.count - cursor.handled, MAX_UNSAVED_MESSAGES) if stored is None else 0
            current_runner().in_flight_on_broker = unknown

    def _fence(self) -> IntervalSet | None:
        return _destinations(self._cluster, self._params).fence(self._position)

    def count_handled(self) -> int:
        """Return the number of messages that the replay has published or skipped so far."""
        cursor = self._cursor
        if self._status is not None and self.runs_on_node:
            self.poll()
        elif self._status is None and cursor.is_fenced:
            # The destinations hold what the previous runner has published since the checkpoint.
            stored = self._fence()
            if stored is not None:
                return cursor.handled + len(stored)
        return cursor.handled + count_positions(cursor.published_ahead)

    def poll(self) -> None:
        """Start the replay, or fetch its status. The caller must save the ``step`` before the next poll."""
        if self._status is not None:
            self._fetch_status(self._status)
        elif self._has_unfenced_predecessor:
            self._has_unfenced_predecessor = False  # The cursor of ``take_over`` must be saved first.
        else:
            self._start()

    def _start(self) -> None:
        params = self._params
        cursor = self._cursor
        span = (self._position, params.span[1])
        status = self._retained.replay(
            params.replay,
            (params.vhost, params.name),
            span,
            params.selection,
            replay_target(params),
            self._rate,
            cursor.published_ahead,
        )
        cursor.before = cursor.totals
        self._set_status(status)

    def _fetch_status(self, previous: Replay) -> None:
        saved = self._saved_position if previous.is_fenced else 0
        try:
            status = self._retained.replay_status(self._params.replay, previous.node, saved)
        except NotFound as error:  # The node has restarted.
            raise TemporarilyUnavailable(str(error)) from error
        except ClusterUnavailable:
            self._unreachable_since = self._unreachable_since or clock.monotonic()
            if not self.runs_on_node or clock.monotonic() - self._unreachable_since >= NODE_TIMEOUT_S:
                raise
            return
        self._unreachable_since = None
        self._set_status(status)

    def _set_status(self, status: Replay) -> None:
        counted = 0 if self._status is None else self._status.possible_duplicates
        current_runner().possible_duplicates += status.possible_duplicates - counted
        self._status = status
        self._advance_cursor(status)
        self._cursor.node = status.node
        self._cursor.is_fenced = status.is_fenced
        self._cursor.published_ahead = list(status.published_ahead)

    def _advance_cursor(self, status: Replay) -> None:
        cursor = self._cursor
        cursor.at = status.cursor
        for name, count in cursor.before.plus(status):
            setattr(cursor, name, count)

    def _stop_unfenced_replay(self) -> None:
        """Cancel a replay that started with format 18 or from release 1.0.0, and continue from where it stopped.

        If its node does not answer, any remaining message may be published twice.
        """
        cursor = self._cursor
        # An interrupted attempt may have started a replay without receiving the response.
        nodes = [node.name for node in self._cluster.status().nodes] if self.runs_on_node else []
        statuses: dict[str | None, Replay] = {}
        for node in dict.fromkeys(filter(None, (cursor.node, *nodes))):
            with suppress(ClusterError):
                statuses[node] = self._retained.replay_cancel(self._params.replay, node)
        if cursor.node is not None and self.runs_on_node and cursor.node not in statuses:
            current_runner().possible_duplicates += max(0, self._params.count - cursor.handled)
        for status in statuses.values():
            if not status.is_fenced and status.cursor > self._position:
                self._advance_cursor(status)
        cursor.node = None
        cursor.before = cursor.totals

    def step(self) -> Step[ReplayCursor]:
        cursor = self._cursor
        at = self._saved_position = self._position
        first, end = self._params.span
        note = _("%(done)s replayed, at position %(at)s of %(end)s") % {
            "done": plurals.messages(cursor.published),
            "at": f"{at:,}",
            "end": f"{end:,}",
        }
        if self._unreachable_since is not None:
            note = _("waiting for %s, which is unreachable") % cursor.node
        elif self._status is not None and self._status.waiting:
            note = _("waiting: %s") % self._status.waiting
        return Step(cursor.model_copy(update={"at": at}), at - first, end - first, 0, note)

    def result(self) -> ReplayCounts:
        totals = self._cursor.totals
        if not criteria_of(self._params.selection) <= RANGE_CRITERIA - {"since", "until"}:
            # A broker cannot filter messages that it no longer has, so it also counts those that did not match.
            missing = self._params.count - totals.published - totals.unroutable
            totals.gone = min(totals.gone, max(0, missing))
        return totals

    def stop(self) -> None:
        """Cancel the replay on the node."""
        status = self._status
        if status is None or status.state != "running":
            return
        try:
            self._retained.replay_cancel(self._params.replay, status.node)
        except ClusterError:
            # The node is down, or frozen. The next runner fences it, and it stops without checkpoints.
            return


def _destinations(cluster: Cluster, params: ReplayParameters) -> Destinations:
    return Destinations(cluster, replay_target(params).vhost, params)


def _estimate_volume_by_queue(
    cluster: Cluster, target: ReplayTarget, sample: Sample, total_bytes: int
) -> dict[str, MessageVolume]:
    if target.queue is not None:
        return {target.queue: MessageVolume(messages=sample.total, bytes=total_bytes, is_exact=True)}
    by_key = sample if target.key is None else sample.with_key(target.key)
    return predict_routed_volumes(cluster, target.vhost, target.exchange or "", by_key)


def _skips_only_tracking_entries(cluster: Cluster, params: ReplayParameters, result: ReplayResult) -> bool:
    """Return whether RabbitMQ's offset tracking entries explain why fewer messages were replayed than planned.

    Without a filter, the planned count is a number of stream offsets, which includes tracking entries. The other
    possible cause, which this function rules out, is that retention removed messages before they were replayed.
    """
    if cluster.histories() is None or criteria_of(params.selection) - RANGE_CRITERIA:
        return False
    history = cluster.browser().bound(params.source, MessageSelection(history=True))
    return history.first <= params.span[0] + result.gone


def replay_target(params: ReplayParameters) -> ReplayTarget:
    """Return the queue or exchange to replay into, which defaults to the source queue."""
    vhost = params.to_vhost or params.vhost
    target = ReplayTarget(vhost, allows_alteration=allows_alteration(params))
    if params.to_exchange is not None:
        return replace(target, exchange=params.to_exchange, key=params.to_key)
    # Celery's ``Task.retry`` publishes to the route of its message, which must not be the failed-task queue.
    is_readdressed = find_failed_task_source(params.name) is not None
    return replace(target, queue=params.to_queue or params.name, is_readdressed=is_readdressed)


def _replay_lines(matches: MessageCount, params: ReplayParameters) -> tuple[str, ...]:
    target = replay_target(params)
    if target.queue is not None:
        destination = (
            _("the same queue")
            if target.queue == params.name and target.vhost == params.vhost
            else target.queue
        )
    else:
        key = (
            _("with their original routing keys")
            if target.key is None
            else _("with the routing key %s") % target.key
        )
        destination = _("exchange %(name)s %(key)s") % {"name": target.exchange or "(default)", "key": key}
    values = {
        "messages": plurals.messages(matches.messages),
        "size": size(matches.body_bytes),
        "first": f"{min(params.positions or (), default=params.first):,}",
        "last": f"{max(params.positions or (), default=params.span[1] - 1):,}",
        "destination": destination,
    }
    return (
        _(
            "%(messages)s (%(size)s of message bodies) at positions %(first)s to %(last)s will be "
            "republished to %(destination)s."
        )
        % values,
        _(
            "Each message is confirmed by every queue that it reaches. Its x-replayed-from header "
            "identifies the source."
        ),
        _("Messages that are already in the queue are not affected."),
    )


def _replay_warnings(params: ReplayParameters, consumers: int | None) -> tuple[str, ...]:
    warnings = [_("Consumers will process these messages again. This cannot be undone.")]
    target = replay_target(params)
    if target.queue == params.name and target.vhost == params.vhost and consumers:
        warnings.append(_("The queue has consumers, which will receive the messages immediately."))
    return tuple(warnings)
