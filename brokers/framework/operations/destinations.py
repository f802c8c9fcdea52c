"""The queues that a redrive or a replay publishes to, described for the checks in ``conservation``."""

from __future__ import annotations

import logging
from collections import defaultdict
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, replace
from typing import Any, Final

from pydantic import Field

from brokers.adapters.interfaces.cluster import Cluster
from brokers.adapters.republishing import CONVERSION_NOTICE, DEDUPLICATION_HEADER, MessageSummary
from brokers.domain.counts import Count
from brokers.domain.effects import Effect, side_effect
from brokers.domain.entries import IntervalSet
from brokers.domain.types import Queue, QueueKey
from brokers.framework.operations.base import RETRYABLE_ERRORS, Job, PreconditionFailed, refuse_if
from brokers.framework.operations.conservation import (
    Baseline,
    CountComparison,
    Transfer,
    baseline_of,
    compare_destination_depth,
    fan_out_warning,
    preflight,
    record_consumer_presence,
    recount_length_limited_queues,
    storage_risks,
)
from brokers.framework.operations.parameters import Internal, Parameters, QueueParameters
from brokers.framework.operations.relocation import Relocation
from brokers.framework.operations.results import Cursor, OmitIfEmpty, Result
from brokers.framework.operations.risks import allows_alteration, risk_refusal, risks_of_alterations
from brokers.framework.operations.routing import Routing
from brokers.system import clock
from brokers.text.naming import queue_name
from brokers.text.translatable import format_plural
from brokers.text.translatable import gettext as _

logger = logging.getLogger(__name__)

MAX_SINGLE_LOOKUPS: Final = 20
"""Above this number of destinations, listing all queues once is cheaper than one request per queue."""
RECHECK_INTERVAL_S: Final = 1.0
RECHECK_BACKOFF_FACTOR: Final = 4


@dataclass(frozen=True, slots=True)
class MessageVolume:
    """The messages that one queue receives. A plan stores these by queue name in ``params.destinations``."""

    messages: int
    bytes: int
    is_exact: bool
    """False if the numbers are an upper bound."""


class DestinationParameters(QueueParameters):
    """The parameters of an operation that publishes messages of one queue to other queues."""

    count: Internal[int] = Field(default=0, description="Number of selected messages.")
    destinations: Internal[dict[str, MessageVolume]] = Field(
        default={}, description="Expected load of each destination queue."
    )
    returns_to: Internal[list[str]] = Field(
        default=[], description="Destinations that held the messages before."
    )
    priorities: Internal[list[int | None] | None] = Field(
        default=None, description="Distinct message priorities, if all messages were inspected."
    )
    relocation: Internal[Relocation | None] = Field(
        default=None, description="Set if the messages leave their queue, instead of being copied."
    )

    @property
    def has_exchange(self) -> bool:
        """True if the messages are published to an exchange other than the default exchange."""
        return False


class Sample:
    """Estimates how ``total`` selected messages divide among queues, from a ``summary`` of the inspected ones.

    Messages are grouped by key: their routing key or destination queue. If ``total_bytes`` is not given, it is
    extrapolated from the inspected messages.
    """

    def __init__(self, total: int, summary: MessageSummary, total_bytes: int | None = None) -> None:
        self.total = total
        self.summary = summary
        self.counts = summary.counts
        self.sizes = summary.sizes
        projected_bytes = self.sizes.total() * total // max(1, self.counts.total())
        self._total_bytes = projected_bytes if total_bytes is None else total_bytes

    @property
    def uninspected(self) -> int:
        """The number of messages that were not inspected, and whose destination is therefore unknown."""
        return max(0, self.total - self.counts.total())

    @property
    def is_complete(self) -> bool:
        """True if the properties of all messages are known."""
        return self.summary.inspected >= self.total

    @property
    def all_keys(self) -> Collection[str] | None:
        """The keys of all messages, or None if some were not inspected."""
        return None if self.uninspected else self.counts.keys()

    def max_volume(self, keys: Collection[str], *, is_exact: bool = True) -> MessageVolume:
        """Return the message count and size for a queue that receives ``keys``, plus all uninspected messages."""
        return MessageVolume(
            messages=sum(self.counts[key] for key in keys) + self.uninspected,
            bytes=sum(self.sizes[key] for key in keys) + max(0, self._total_bytes - self.sizes.total()),
            is_exact=is_exact,
        )

    def with_key(self, key: str) -> Sample:
        """Return a copy in which all messages, inspected or not, have the routing key or destination ``key``."""
        volume = self.max_volume(self.counts)
        merged = MessageSummary()
        merged.counts[key] = volume.messages
        merged.sizes[key] = volume.bytes
        return Sample(self.total, merged, volume.bytes)

    def volumes_by_key(self, more_queues: Iterable[str] = ()) -> dict[str, MessageVolume]:
        """Return the messages and bytes per queue, if each key is a queue name.

        ``more_queues`` are other queues that may receive uninspected messages.
        """
        names = {*self.counts, *(more_queues if self.uninspected else ())} - {""}
        is_exact = not self.uninspected or len(names) == 1
        return {name: self.max_volume([name], is_exact=is_exact) for name in sorted(names)}

    def alteration_risks(self, cluster: Cluster, params: Parameters) -> list[Effect]:
        may_alter = not self.is_complete and cluster.client_publisher() is not None
        return risks_of_alterations(
            self.summary.alterations, covers_uninspected=may_alter and allows_alteration(params)
        )

    def routing_risks(self, vhost: str, exchange: str | None, key: str | None) -> list[Effect]:
        """Return the risk that uninspected messages reach an unchecked queue. ``key`` replaces their own keys."""
        # All queues behind any other exchange count as destinations.
        if exchange != "" or key is not None or not self.uninspected:
            return []
        text = _(
            "The default exchange can route the messages that were not inspected to any queue, which may drop "
            "them or older ones. Select fewer messages, or choose a queue."
        )
        return [side_effect("drop", "uninspected", text, (vhost, None))]

    def warnings(self, cluster: Cluster) -> Iterator[str]:
        if self.summary.has_deduplication_header:
            text = _("The header %s is removed, because queues would drop the messages as duplicates.")
            yield text % DEDUPLICATION_HEADER
        if cluster.client_publisher() is not None:
            yield _(CONVERSION_NOTICE)
        if self.is_complete:
            return
        yield format_plural(
            "Only %(count)s message was inspected for its destination and properties.",
            "Only the first %(count)s messages were inspected for their destinations and properties.",
            self.summary.inspected,
        )
        if cluster.client_publisher() is not None:
            yield _("The run stops at the first message that would be altered, unless you accept that risk.")


def predict_routed_volumes(
    cluster: Cluster, vhost: str, exchange: str, sample: Sample
) -> dict[str, MessageVolume]:
    """Return the messages and bytes per queue that ``exchange`` routes to. ``sample`` is keyed by routing key."""
    return volumes_of(Routing.trace(cluster, vhost, exchange, sample.counts), sample)


def volumes_of(routing: Routing, sample: Sample) -> dict[str, MessageVolume]:
    """Return the messages and bytes per queue. ``routing`` has the keys of ``sample``."""
    if routing.graph is None:
        return sample.volumes_by_key()
    names = sorted(routing.queues)
    if routing.queues_by_key is None:
        return {name: sample.max_volume(sample.counts, is_exact=False) for name in names}
    keys_by_queue = defaultdict(list)
    for key, reached in routing.queues_by_key.items():
        for name in reached:
            keys_by_queue[name].append(key)
    volumes = {
        name: sample.max_volume(keys_by_queue[name], is_exact=not sample.uninspected) for name in names
    }
    return {name: volume for name, volume in volumes.items() if volume.messages}


def destination_params(
    volumes: Mapping[str, MessageVolume], sample: Sample, origins: Iterable[str]
) -> dict[str, Any]:
    """Return the operation parameters in which a plan stores its predicted destinations for ``Destinations``.

    ``origins`` are the queues that held the messages before.
    """
    return {
        "destinations": dict(volumes),
        "returns_to": sorted(volumes.keys() & set(origins)),
        "priorities": sorted(sample.summary.priorities) if sample.is_complete else None,
    }


class DestinationCursor(Cursor):
    baselines: OmitIfEmpty[dict[str, Baseline]] = Field(default_factory=dict)
    """The value of ``Destinations.baselines``."""


class DestinationResult(Result):
    baselines: OmitIfEmpty[dict[str, Baseline]] = Field(default_factory=dict)
    """The value of ``Destinations.baselines``."""


class Destinations:
    """Tracks the queues that a redrive or replay publishes to, to check their limits and count arrivals."""

    def __init__(self, cluster: Cluster, vhost: str, params: DestinationParameters) -> None:
        self._cluster = cluster
        self._vhost = vhost
        self._params = params
        self._volumes: Mapping[str, MessageVolume] = params.destinations
        self._next_check = 0.0
        self.checked: Sequence[Transfer] = ()
        """The destinations as the last ``recheck`` has read them."""
        self.baselines: dict[str, Baseline] = {}
        """The initial counts by queue name, which the operation must save with its checkpoints and its result."""

    @property
    def _is_fanned_out(self) -> bool:
        copies = sum(volume.messages for volume in self._volumes.values())
        return self._params.has_exchange and copies > self._params.count

    @property
    def _repeats_copies(self) -> bool:
        """True if the console publishes as a client, which cannot omit the queues that have a message."""
        return self._cluster.client_publisher() is not None

    def warnings(self) -> tuple[str, ...]:
        """Return a plan's warnings about full queues behind an exchange, unless they are risks of duplicates."""
        if not self._is_fanned_out or self._repeats_copies:
            return ()
        return tuple(filter(None, map(fan_out_warning, self.transfers(waits_for_sizes=False))))

    def start(self, cursor: DestinationCursor, *, was_interrupted: bool) -> None:
        """Record each destination's message count before sending starts. A resumed job reuses the saved counts."""
        if cursor.baselines:
            self.baselines = dict(cursor.baselines)
            return
        queues = self._cluster.recount_all(find_queues(self._cluster, self._vhost, self._volumes))
        if cursor.model_fields_set or was_interrupted:  # The counts may include messages of this operation.
            queues = [queue.without_counts() for queue in queues]
        self.baselines = {queue.name: baseline_of(queue) for queue in queues}

    def transfers(self, *, waits_for_sizes: bool = True) -> list[Transfer]:
        """Return a ``Transfer`` per destination queue, with its current settings and message counts."""
        queues = find_queues(self._cluster, self._vhost, self._volumes)
        if not queues:
            return []
        source = self._cluster.queue(self._params.vhost, self._params.name)
        behaviors = self._cluster.topology().behaviors([source, *queues])
        changes = {}
        if relocation := self._params.relocation:
            changes = relocation.storage_changes(
                self._cluster, source, queues, behaviors, self._params.returns_to
            )
        transfers = []
        priorities = self._params.priorities
        is_fanned_out = self._is_fanned_out
        for queue in recount_length_limited_queues(
            self._cluster, queues, behaviors, waits_for_sizes=waits_for_sizes
        ):
            volume = self._volumes[queue.name]
            behavior = behaviors[queue.key]
            transfers.append(
                Transfer(
                    queue,
                    behavior,
                    volume.messages,
                    volume.bytes,
                    source=behavior if queue.name in self._params.returns_to else behaviors[source.key],
                    priorities=None if priorities is None else frozenset(priorities),
                    is_fanned_out=is_fanned_out,
                    repeats_copies=self._repeats_copies,
                    storage=changes.get(queue.name),
                )
            )
        return transfers

    def recheck(self, count_handled: Callable[[], int]) -> None:
        """Check the destinations for risks again during the run, at most once per interval.

        Raises ``PreconditionFailed`` for a risk that the user did not accept. ``count_handled`` is called after the
        destinations are read, so that no message counts both as present and as still to come.
        """
        started = clock.monotonic()
        if started < self._next_check:
            return
        relocation = self._params.relocation
        if relocation and relocation.is_rerouted(self._cluster, self._vhost):
            text = _(
                "The bindings behind %s have changed, so the messages could reach other queues. Start again."
            )
            raise PreconditionFailed(text % relocation.exchange)
        # After the first check, the run's own messages keep the statistics out of date.
        transfers = self.transfers(waits_for_sizes=not self._next_check)
        self.checked = transfers
        handled = count_handled()
        for queue in (transfer.destination for transfer in transfers):
            if queue.name in self.baselines:
                self.baselines[queue.name] = record_consumer_presence(self.baselines[queue.name], queue)
        remainders = [
            _remaining_transfer(transfer, handled, self.baselines.get(transfer.destination.name))
            for transfer in transfers
        ]
        risks = [risk for remainder in remainders for risk in preflight(remainder)]
        # The remainders are lower bounds. Until the last message, any destination can receive another one.
        for transfer in transfers if handled < self._params.count else ():
            risks += storage_risks(transfer.destination, transfer.storage_change)
        refuse_if(risk_refusal(risks, self._params))
        # A check of many destinations is slow. Check less often then, so that most time is spent on sending.
        now = clock.monotonic()
        self._next_check = now + max(RECHECK_INTERVAL_S, RECHECK_BACKOFF_FACTOR * (now - started))

    def fence(self, first: int) -> IntervalSet | None:
        """Stop the operation's earlier runners at the destinations. See ``Cluster.fence`` for the result.

        It is None if a destination is unavailable, because that must not prevent a cancellation.
        """
        source = (self._params.vhost, self._params.name)
        try:
            return self._cluster.fence(source, [(self._vhost, name) for name in self._volumes], first)
        except RETRYABLE_ERRORS as error:
            logger.warning(
                "the messages in flight from %s could not be stopped: %s", queue_name(*source), error
            )
            return None

    def compare_counts(self, result: DestinationResult, undelivered: int) -> Iterator[CountComparison]:
        """Count the messages that each destination retained.

        ``undelivered`` messages were not sent. Their destinations are unknown, so they are subtracted from every
        queue.
        """
        transfers = self.transfers(waits_for_sizes=False)
        queues = self._cluster.recount_all([transfer.destination for transfer in transfers])
        for transfer, queue in zip(transfers, queues, strict=True):
            volume = self._volumes[queue.name]
            if baseline := result.baselines.get(queue.name):
                sent = replace(transfer, destination=queue, messages=max(0, volume.messages - undelivered))
                yield compare_destination_depth(sent, baseline, is_upper_bound=not volume.is_exact)


def find_queues(cluster: Cluster, vhost: str, names: Iterable[str]) -> list[Queue]:
    keys: list[QueueKey] = [(vhost, name) for name in names]
    if len(keys) > MAX_SINGLE_LOOKUPS:
        listed = {queue.key: queue for queue in cluster.snapshot().queues}
        return [listed[key] for key in keys if key in listed]
    # The run reports the messages for a missing queue as unroutable.
    return [queue for key in keys if (queue := cluster.find_queue(*key))]


def _remaining_transfer(transfer: Transfer, handled: int, baseline: Baseline | None) -> Transfer:
    """Return a lower bound for the unsent part of ``transfer``, after ``handled`` messages went to any queue."""
    queue = transfer.destination
    messages = None if transfer.messages is None else max(0, transfer.messages - handled)
    # Counts are unknown during a leader election, and sizes while messages arrive. Neither is a reason to stop.
    queue = replace(
        queue,
        state="running",
        unacked=0,
        messages=queue.message_count.known_part,
        bytes=queue.byte_count.known_part,
    )
    size = Count.estimated(transfer.bytes).known_part
    if handled:  # Sizes vary, so all growth of the destination is attributed to the transfer.
        before = Count.estimated(baseline.bytes if baseline else None)
        size = max(0, before.known_part + size - queue.byte_count.known_part)
    return replace(transfer, destination=queue, messages=messages, bytes=size)


def refuse_remaining_risks(transfer: Transfer, written: int, baseline: Baseline, job: Job) -> None:
    """Raise ``PreconditionFailed`` if continuing an import or a restore has a risk that was not accepted."""
    growth = transfer.destination.message_count.known_part - baseline.depth
    handled = max(written, growth) if job.was_interrupted else written  # The last batches may be unrecorded.
    refuse_if(risk_refusal(preflight(_remaining_transfer(transfer, handled, baseline)), job.params))
