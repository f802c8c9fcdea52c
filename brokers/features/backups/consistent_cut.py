"""The consistent cut: decide which messages belong to a backup while traffic continues.

Phase one opens every queue and records its unsettled messages. Phase two asks each leader for its end
position and adds the messages published up to it. Every message confirmed before phase two started is
therefore in the backup unless it was settled before phase one ended. A message that a consumer moved between
queues in the meantime appears in both queues rather than in neither.
"""

from __future__ import annotations

import logging
import time
from collections import Counter, defaultdict, deque
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from typing import Any, Final

from brokers.adapters.interfaces.cluster import Cluster
from brokers.adapters.interfaces.content import Content
from brokers.backup_storage.selection import BackupScope
from brokers.domain.content import OpenedQueue, PositionRanges, SourceKey
from brokers.domain.counts import ZERO, Count
from brokers.domain.errors import ClusterUnavailable, NotFound, OutcomeUnknown, RequestRejected
from brokers.domain.types import Queue, Replica
from brokers.system import clock

logger = logging.getLogger(__name__)

MAX_QUEUES_PER_CALL: Final = 50
MAX_ATTEMPTS: Final = 40
RETRY_INTERVAL_S: Final = 0.25
"""Delay between attempts while a queue has no leader or a node is unreachable."""


@dataclass(frozen=True, slots=True)
class Source:
    """A queue or delayed exchange to back up, with its current leader and replicas."""

    key: SourceKey
    leader: str | None
    replicas: Sequence[Replica]
    arguments: Mapping[str, Any]
    message_count: Count = ZERO
    byte_count: Count = ZERO


SourceMap = Mapping[SourceKey, Source]


@dataclass(frozen=True, slots=True)
class QueueBackupRanges:
    """The ranges of message positions to back up from one queue, and its replica nodes in order of preference."""

    source: Source
    identity: str
    runs: PositionRanges
    nodes: Sequence[str]
    end: int
    """The position of the first message that was published after the cut."""

    @property
    def uid(self) -> str:
        """The part of ``identity`` that stays the same until the queue is deleted."""
        return self.identity.partition(" ")[0]


@dataclass(frozen=True, slots=True)
class ConsistentCut:
    """The messages that belong to a backup, the queues that stayed unavailable, and the Unix time it captures."""

    queues: Sequence[QueueBackupRanges]
    unavailable: Sequence[Source]
    time: float


def list_sources(queues: Sequence[Queue], content: Content, scope: BackupScope) -> dict[SourceKey, Source]:
    """Return the readable queues and delayed exchanges that are in ``scope``."""
    results: list[Source] = [
        Source(
            queue.key, queue.leader, queue.replicas, queue.arguments, queue.message_count, queue.byte_count
        )
        for queue in content.readable_queues(queues)
        if scope.includes_queue(queue)
    ]
    for exchange in content.delayed_exchanges():
        if scope.includes_delayed(exchange):
            replicas = [
                Replica(node, "leader" if node == exchange.leader else "follower", 0)
                for node in exchange.replicas
            ]
            results.append(Source(exchange.key, exchange.leader, replicas, {}))
    return {source.key: source for source in results}


def take_consistent_cut(
    cluster: Cluster, queues: Sequence[Queue], content: Content, scope: BackupScope
) -> ConsistentCut:
    """Decide which messages of the queues and delayed exchanges in ``scope`` belong to the backup.

    ``queues`` is a recent ``snapshot``, refreshed only for retries. Raises the errors of that method.
    """

    def refresh() -> dict[SourceKey, Source]:
        return list_sources(cluster.snapshot().queues, content, scope)

    initial_sources = list_sources(queues, content, scope)
    attempts: Counter[tuple[SourceKey, str]] = Counter()
    opened, unopened = _retry(
        lambda source_map, pending: _open_queues(source_map, content, pending, attempts),
        initial_sources,
        refresh,
        set(initial_sources),
    )
    cut_time = time.time()
    ends, leaderless = _retry(
        lambda source_map, pending: _fetch_end_positions(
            source_map, content, {key: opened[key][1].identity for key in pending}
        ),
        initial_sources,
        refresh,
        set(opened),
    )
    results = []
    for key in sorted(ends):
        node, state = opened[key]
        identity, end = ends[key]
        nodes = [node, *(r.node for r in initial_sources[key].replicas if r.node != node and r.present)]
        runs = _extend_ranges(state.runs, state.next, end)
        results.append(QueueBackupRanges(initial_sources[key], identity, runs, nodes, end))
    return ConsistentCut(results, [initial_sources[key] for key in sorted(unopened | leaderless)], cut_time)


def _retry[T](
    step: Callable[[SourceMap, set[SourceKey]], dict[SourceKey, T | None]],
    source_map: SourceMap,
    refresh: Callable[[], SourceMap],
    pending: set[SourceKey],
) -> tuple[dict[SourceKey, T], set[SourceKey]]:
    """Retry ``step`` for the ``pending`` queues. Return the results and the queues without one.

    A queue that is deleted in the meantime is in neither.
    """
    results: dict[SourceKey, T | None] = {}
    for _ in range(MAX_ATTEMPTS):
        results.update(step(source_map, pending))
        pending -= results.keys()
        if not pending:
            break
        clock.sleep(RETRY_INTERVAL_S)
        source_map = refresh()
    return {key: value for key, value in results.items() if value is not None}, pending


def _open_queues(
    source_map: SourceMap, content: Content, pending: set[SourceKey], attempts: Counter[tuple[SourceKey, str]]
) -> dict[SourceKey, tuple[str, OpenedQueue] | None]:
    """Ask a replica of each queue, preferably a follower, to list its unsettled messages and retain them.

    The queues are spread over the nodes, and a retry uses another replica. A lagging follower comes last, because
    it lists messages that were settled long ago.
    """
    results: dict[SourceKey, tuple[str, OpenedQueue] | None] = {
        key: None for key in pending if key not in source_map
    }
    by_node: dict[str, list[SourceKey]] = defaultdict(list)
    load: Counter[str] = Counter()
    for key in sorted(pending & source_map.keys()):
        candidates = [
            (attempts[key, r.node], r.behind != 0, r.role == "leader", load[r.node], r.node)
            for r in source_map[key].replicas
            if r.is_online_voter
        ]
        if candidates:
            best = min(candidates)[-1]
            attempts[key, best] += 1
            load[best] += 1
            by_node[best].append(key)

    def open_batch(node: str, keys: Sequence[SourceKey]) -> dict[SourceKey, tuple[str, OpenedQueue]]:
        return {key: (node, state) for key, state in zip(keys, content.open(node, keys), strict=True)}

    return results | _call_in_batches(open_batch, by_node)


def _fetch_end_positions(
    source_map: SourceMap, content: Content, pending: Mapping[SourceKey, str]
) -> dict[SourceKey, tuple[str, int] | None]:
    """Ask the leaders for the identity and the next position of the queues with these identities."""
    results: dict[SourceKey, tuple[str, int] | None] = {key: None for key in pending if key not in source_map}
    by_node: dict[str, list[SourceKey]] = defaultdict(list)
    for key in sorted(pending.keys() & source_map.keys()):
        if (leader := source_map[key].leader) is not None:
            by_node[leader].append(key)
    return results | _call_in_batches(
        lambda node, keys: content.end_positions(node, {key: pending[key] for key in keys}), by_node
    )


def _call_in_batches[T](
    call: Callable[[str, Sequence[SourceKey]], Mapping[SourceKey, T]],
    by_node: Mapping[str, Sequence[SourceKey]],
) -> dict[SourceKey, T]:
    """Return the answers of ``call(node, keys)``. The caller retries or reports the queues without an answer."""
    answers: dict[SourceKey, T] = {}
    for node, keys in by_node.items():
        batches = deque(
            keys[first : first + MAX_QUEUES_PER_CALL] for first in range(0, len(keys), MAX_QUEUES_PER_CALL)
        )
        while batches:
            batch = batches.popleft()
            try:
                answers.update(call(node, batch))
            except (ClusterUnavailable, OutcomeUnknown) as error:
                logger.info("node %s did not answer during a backup: %s", node, error)
                break
            except (RequestRejected, NotFound) as error:
                # One queue fails the whole call. Split the batch so that the other queues are still saved.
                if middle := len(batch) // 2:
                    batches += (batch[:middle], batch[middle:])
                else:
                    logger.info("node %s cannot back up %s now: %s", node, batch[0], error)
    return answers


def _extend_ranges(runs: PositionRanges, next_position: int, end: int) -> PositionRanges:
    """Clip the message position ranges ``runs`` to ``end``, and add the messages in [next_position, end)."""
    clipped = [(first, min(stop, end)) for first, stop in runs if first < end]
    if next_position < end:
        if clipped and clipped[-1][1] == next_position:
            clipped[-1] = (clipped[-1][0], end)
        else:
            clipped.append((next_position, end))
    return clipped
