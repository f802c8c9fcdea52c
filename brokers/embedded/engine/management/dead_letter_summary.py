"""Finds the dead-letter queues, and counts the messages in a dead-letter queue by cause."""

from __future__ import annotations

import asyncio
from dataclasses import replace
from itertools import chain
from operator import attrgetter
from time import monotonic
from typing import TYPE_CHECKING

from brokers.embedded.engine.control import api
from brokers.embedded.engine.control.error_headers import ENCODED_MARKERS
from brokers.embedded.engine.control.frameworks import error_queue_stem
from brokers.embedded.engine.control.message_rows import DeadLetterQueue, DeadLetterSummary
from brokers.embedded.engine.core.metadata.topology import CONSOLE_VHOST, DELAY_QUEUE
from brokers.embedded.engine.core.routing.router import dead_letter_targets
from brokers.embedded.engine.management.base import LeaderQueue
from brokers.embedded.engine.management.reading.api import ReadingApi, ReadingComponents
from brokers.embedded.engine.management.reading.causes import CauseIndex
from brokers.embedded.engine.node.layers import ClusterComponents, MessagingComponents
from brokers.embedded.engine.node.pacing import Pacer

if TYPE_CHECKING:
    from brokers.embedded.engine.node.queues.replicas import QueueReplica

MAX_INDEX_BYTES = 32 << 20
"""The memory of all cause indexes of a node. It covers about 10 million messages with ten causes."""
MIN_BACKGROUND_MESSAGES = 5000
"""Fewer new dead letters are counted only when a page asks for them."""
COUNT_WAIT_S = 1.5
"""The time for which a call waits for the count that it has started."""
MAX_HEAD_READS = 500
"""Maximum number of queues whose oldest message is read per call. The others use cached results."""
MAX_LISTED_SOURCES = 20
"""Maximum number of source queues listed for a dead-letter queue."""
_DEATH_MARKERS = (b"\x07x-deathA", *ENCODED_MARKERS)


class DeadLetterSummaryApi(ReadingApi):
    """Control API methods that find dead-letter queues and count their messages by cause.

    Results are cached, because an open console page requests them repeatedly.
    """

    def __init__(
        self, cluster: ClusterComponents, messaging: MessagingComponents, reading: ReadingComponents
    ) -> None:
        super().__init__(cluster, messaging, reading)
        self._heads: dict[int, tuple[int, bool]] = {}

    async def do_dead_letter_queues(self, command: api.ListDeadLetterQueues) -> api.DeadLetterQueues:
        rows: dict[tuple[str, str], DeadLetterQueue] = {}
        pacer = Pacer()
        for vhost in self._state.application_vhosts():
            sources: dict[tuple[str, str | None], list[str]] = {}
            for info in vhost.queues.values():
                settings = self._queues.settings(info.group)
                if settings is not None and settings.dead_letter_exchange is not None:
                    route = settings.dead_letter_exchange, settings.dead_letter_key
                    sources.setdefault(route, []).append(info.name)
                if (stem := error_queue_stem(info.name)) and stem in vhost.queues:
                    sources.setdefault(("", info.name), []).append(stem)
            for route, names in sources.items():
                await pacer.pace()
                for target in dead_letter_targets(vhost, *route):
                    row = rows.get((vhost.name, target)) or _empty_row(vhost.name, target)
                    added = [name for name in dict.fromkeys(names) if name not in row.sources]
                    listed = (*row.sources, *added[: MAX_LISTED_SOURCES - len(row.sources)])
                    rows[row.key] = replace(row, sources=listed, source_count=row.source_count + len(added))
        answers, unresponsive = await self._calls.call_all(api.DeadLetterHeads())
        for key in chain(*answers.values()):
            rows[key] = replace(rows.get(key) or _empty_row(*key), holds_dead=True)
        return api.DeadLetterQueues(queues=[rows[key] for key in sorted(rows)], silent=unresponsive)

    async def do_dead_letter_heads(self, command: api.DeadLetterHeads) -> list[tuple[str, str]]:
        queue_keys: list[tuple[str, str]] = []
        reads = 0
        pacer = Pacer()
        await self._prune_indexes()
        by_group = self._state.by_group
        for replica, leader in self._queues.leaders.all():
            info = by_group.get(replica.group)
            state = replica.state
            first, end = state.settled.next_gap(state.settled.floor, state.next_position)
            if info is None or info.type == DELAY_QUEUE or info.vhost == CONSOLE_VHOST or first >= end:
                self._heads.pop(replica.group, None)
                continue
            head = self._heads.get(replica.group)
            if (head is None or head[0] != first) and reads < MAX_HEAD_READS:
                reads += 1
                entry, base, _ = state.locate(first)
                _, header, _ = replica.read(entry).message(first - base)
                head = self._heads[replica.group] = (
                    first,
                    any(marker in header for marker in _DEATH_MARKERS),
                )
                await pacer.pace()
            is_parking_lot = error_queue_stem(info.name) is not None and not leader.settlements.acked
            if (head is not None and head[1]) or (is_parking_lot and not leader.attachments.consumer_count):
                queue_keys.append((info.vhost, info.name))
                # Messages only pass through a queue with consumers, or one that delays retries.
                is_accumulating = (
                    not leader.attachments.consumer_count and not replica.message_counts.dead_lettered
                )
                if is_accumulating and state.messages >= MIN_BACKGROUND_MESSAGES and replica.leader is leader:
                    index = self._index_of(replica)
                    if state.next_position - index.end >= MIN_BACKGROUND_MESSAGES:
                        index.start_update()
        return queue_keys

    async def do_dead_letter_groups(
        self, command: api.GroupDeadLetters, queue: LeaderQueue
    ) -> DeadLetterSummary:
        index = self._index_of(queue.replica)
        index.requested_at = monotonic()
        running = index.task
        update = index.start_update()
        await asyncio.wait([update], timeout=COUNT_WAIT_S / 10 if update is running else COUNT_WAIT_S)
        if update.done():
            update.result()
        return await index.summarize()

    def _index_of(self, replica: QueueReplica) -> CauseIndex:
        index = self._reading.cause_indexes.get(replica.group)
        if index is None or index.leader is not replica.leader:
            index = self._reading.cause_indexes[replica.group] = CauseIndex(
                self._source(replica), self._make_room
            )
        return index

    def _make_room(self, growing: CauseIndex) -> bool:
        """Return whether an index may grow. One that a page shows displaces the others."""
        indexes = self._reading.cause_indexes
        while sum(index.memory_bytes for index in indexes.values()) >= MAX_INDEX_BYTES:
            oldest = min(indexes.values(), key=attrgetter("requested_at"))
            if oldest.is_watched or not growing.is_watched:
                return False
            del indexes[oldest.replica.group]
        return indexes.get(growing.replica.group) is growing

    async def _prune_indexes(self) -> None:
        for group, index in tuple(self._reading.cause_indexes.items()):
            if index.leader is not index.replica.leader or not index.replica.state.messages:
                self._reading.cause_indexes.pop(group, None)
            else:
                await index.drop_settled()


def _empty_row(vhost: str, name: str) -> DeadLetterQueue:
    return DeadLetterQueue(vhost, name, sources=(), source_count=0, holds_dead=False)
