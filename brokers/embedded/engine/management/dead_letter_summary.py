"""Finds the dead-letter queues, and counts the messages in a dead-letter queue by cause."""

from __future__ import annotations

import asyncio
from collections import OrderedDict
from dataclasses import replace
from itertools import chain
from typing import TYPE_CHECKING

from brokers.embedded.engine.control import api
from brokers.embedded.engine.control.dead_letter_causes import (
    Cause,
    cause_from_headers,
    group_by_cause,
    update_exceptions,
)
from brokers.embedded.engine.control.error_headers import ENCODED_MARKERS
from brokers.embedded.engine.control.frameworks import error_queue_stem
from brokers.embedded.engine.control.message_rows import DeadLetterQueue, DeadLetterSummary
from brokers.embedded.engine.core.amqp.properties import decode_properties
from brokers.embedded.engine.core.amqp.routes import split_route
from brokers.embedded.engine.core.metadata.topology import CONSOLE_VHOST, DELAY_QUEUE
from brokers.embedded.engine.core.queue_protocol.leader import QueueLeader
from brokers.embedded.engine.core.routing.router import dead_letter_targets
from brokers.embedded.engine.management.base import LeaderQueue, ManagementApi
from brokers.embedded.engine.management.browse import BrowseSelection, scan
from brokers.embedded.engine.management.history import StoredMessage
from brokers.embedded.engine.node.layers import ClusterComponents, MessagingComponents
from brokers.embedded.engine.node.pacing import Pacer

if TYPE_CHECKING:
    from brokers.embedded.engine.node.queues.replicas import QueueReplica

MAX_COUNTED_MESSAGES = 50_000
"""Only this many of the oldest messages in a queue are counted by cause."""
MAX_CACHED_COUNTERS = 4
MAX_HEAD_READS = 500
"""Maximum number of queues whose oldest message is read per call. The others use cached results."""
MAX_LISTED_SOURCES = 20
"""Maximum number of source queues listed for a dead-letter queue."""
_DEATH_MARKERS = (b"\x07x-deathA", *ENCODED_MARKERS)


class DeadLetterSummaryApi(ManagementApi):
    """Control API methods that find dead-letter queues and count their messages by cause.

    Results are cached, because an open console page requests them repeatedly.
    """

    def __init__(self, cluster: ClusterComponents, messaging: MessagingComponents) -> None:
        super().__init__(cluster, messaging)
        self._cause_counters: OrderedDict[int, CauseCounter] = OrderedDict()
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
        return {"queues": [rows[key] for key in sorted(rows)], "silent": unresponsive}

    async def do_dead_letter_heads(self, command: api.DeadLetterHeads) -> list[tuple[str, str]]:
        queue_keys: list[tuple[str, str]] = []
        reads = 0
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
                async for message in scan(replica, BrowseSelection(first, first + 1)):
                    is_dead = any(marker in message.header for marker in _DEATH_MARKERS)
                    head = self._heads[replica.group] = (first, is_dead)
            is_parking_lot = error_queue_stem(info.name) is not None and not leader.settlements.acked
            if (head is not None and head[1]) or (is_parking_lot and not leader.attachments.consumer_count):
                queue_keys.append((info.vhost, info.name))
        return queue_keys

    async def do_dead_letter_groups(
        self, command: api.GroupDeadLetters, queue: LeaderQueue
    ) -> DeadLetterSummary:
        group = queue.info.group
        counter = self._cause_counters.get(group)
        if counter is None or counter.leader is not queue.leader:
            counter = self._cause_counters[group] = CauseCounter(queue.replica, queue.leader)
        self._cause_counters.move_to_end(group)
        while len(self._cause_counters) > MAX_CACHED_COUNTERS:
            self._cause_counters.popitem(last=False)
        await counter.refresh()
        return counter.result()


class CauseCounter:
    """Counts the messages of one dead-letter queue by cause. A refresh reads only the newly added messages."""

    def __init__(self, replica: QueueReplica, leader: QueueLeader) -> None:
        self.leader = leader
        self._replica = replica
        self._lock = asyncio.Lock()
        self._next_position = 0
        self._settled_total = 0
        self._labels: dict[int, tuple[Cause, int]] = {}
        """The cause and the arrival time (ms) of each message, by position."""
        self._causes: dict[Cause, Cause] = {}
        self._exceptions: dict[Cause, str] = {}

    async def refresh(self) -> None:
        """Drop the messages that have left the queue, and classify the new ones."""
        async with self._lock:
            state = self._replica.state
            if self._settled_total != state.settled_total:
                self._settled_total = state.settled_total
                await self._drop_settled()
            if len(self._labels) >= MAX_COUNTED_MESSAGES:
                return
            async for message in scan(self._replica, BrowseSelection(self._next_position)):
                self._record_cause(message)
                if len(self._labels) >= MAX_COUNTED_MESSAGES:
                    break

    async def _drop_settled(self) -> None:
        settled = self._replica.state.settled
        for number, position in enumerate(tuple(self._labels)):
            if position in settled:
                del self._labels[position]
            if number % 1000 == 999:
                await asyncio.sleep(0)

    def _record_cause(self, message: StoredMessage) -> None:
        headers, key = decode_properties(message.header).headers or {}, split_route(message.route)[1]
        cause = cause_from_headers(headers, key, message.body)
        update_exceptions(self._exceptions, cause, headers)
        cause = self._causes.setdefault(cause, cause)
        self._labels[message.position] = (cause, message.stamp)
        self._next_position = message.position + 1

    def result(self) -> DeadLetterSummary:
        """Return the message count of each dead-letter cause, largest first, and a histogram of arrival times."""
        self._causes = {cause: cause for cause, _ in self._labels.values()}
        self._exceptions = {cause: self._exceptions[cause] for cause in self._causes}
        state = self._replica.state
        return group_by_cause(self._labels, self._exceptions, state.messages, state.next_position)


def _empty_row(vhost: str, name: str) -> DeadLetterQueue:
    return DeadLetterQueue(vhost, name, sources=(), source_count=0, holds_dead=False)
