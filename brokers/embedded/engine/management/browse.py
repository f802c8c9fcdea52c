"""Browses the messages of a queue from any position, yielding regularly to the event loop."""

from __future__ import annotations

import asyncio
from collections import Counter
from collections.abc import AsyncIterator, Iterable
from dataclasses import dataclass, field
from itertools import chain
from operator import itemgetter
from time import perf_counter
from typing import TYPE_CHECKING, Any

from brokers.embedded.engine.control import api
from brokers.embedded.engine.control.dead_letter_causes import cause_details, cause_of
from brokers.embedded.engine.control.message_codec import message_to_json, parse_search, wire_headers_of
from brokers.embedded.engine.control.message_rows import Message, Receiver
from brokers.embedded.engine.core.amqp.properties import decode_properties
from brokers.embedded.engine.core.amqp.routes import split_route
from brokers.embedded.engine.core.messages.search import MessageSearch
from brokers.embedded.engine.core.messages.searchable_body import needs_decoding
from brokers.embedded.engine.core.metadata.topology import DELAY_QUEUE
from brokers.embedded.engine.core.queue_protocol.recorder import encode_consumer_identity
from brokers.embedded.engine.core.routing.delayed import get_delay_ms
from brokers.embedded.engine.management.base import LeaderQueue, ManagementApi
from brokers.embedded.engine.management.history import LogPrefilter, StoredMessage
from brokers.embedded.engine.management.message_traces import describe_consumer
from brokers.embedded.engine.management.messages import MAX_RESPONSE_BYTES
from brokers.embedded.engine.node.pacing import Pacer

if TYPE_CHECKING:
    from brokers.embedded.engine.node.queues.replicas import QueueReplica

YIELD_AFTER_MESSAGES = 64
MAX_BODY_BYTES = MAX_RESPONSE_BYTES // 4
"""Maximum bytes of one body in a response. Larger bodies are read in chunks with the ``body`` method."""
MAX_PAGE_SIZE = 500
DELIVERIES_TIMEOUT_S = 1.0
"""The consumers of a node that does not respond within this time are omitted from a page of messages."""
SEARCH_TIME_LIMIT_S = 1.5
"""Time limit of one call. The caller continues from the returned position."""
MAX_INLINE_SEARCH_BYTES = 1 << 10
"""Larger messages are searched in a thread, because parsing their fields could block the event loop."""
MAX_SCANNED_MESSAGES = 20_000
"""Maximum number of messages scanned per call. The next call continues from there."""


@dataclass(frozen=True, slots=True)
class BrowseSelection:
    """A selection of messages in a queue.

    A message is selected if its position is in [``first``, ``until``) and it matches each given criterion:
    ``positions``, ``groups`` (IDs of dead-letter causes, see ``dead_letter_causes``) and ``search``.
    """

    first: int = 0
    until: int = 1 << 62
    positions: frozenset[int] | None = None
    groups: frozenset[str] = field(default_factory=frozenset)
    search: MessageSearch = field(default_factory=MessageSearch)

    @classmethod
    def parse(cls, command: api.Selection[Any]) -> BrowseSelection:
        """Return the selection of ``command``. Raise ControlError ``bad-params`` if its search is invalid."""
        positions = None if command.positions is None else frozenset(command.positions)
        return cls(
            command.first, command.until, positions, frozenset(command.groups), parse_search(command.search)
        )

    async def matches(self, message: StoredMessage, gaps: Counter[str] | None = None) -> bool:
        """Return whether a message matches the search and the selected dead-letter causes.

        If the message could not be searched completely, count the reason in ``gaps``.
        """
        if self.search and (
            len(message.header) + len(message.body) > MAX_INLINE_SEARCH_BYTES
            or needs_decoding(message.header, message.body)
        ):
            is_match, gap = await asyncio.to_thread(self.search.examine, *message[2:])
        else:
            is_match, gap = self.search.examine(*message[2:])
        if not (is_match or gap) or (self.groups and cause_of(*message[2:]).identity not in self.groups):
            return False
        if gap is not None and gaps is not None:
            gaps[gap] += 1
        return is_match


async def scan(replica: QueueReplica, selection: BrowseSelection) -> AsyncIterator[StoredMessage]:
    """Yield the ready and unacked messages at the selected positions.

    The search only prefilters, and causes are ignored, so callers must still check ``selection.matches``.
    """
    finder = LogPrefilter(replica, selection.search)
    scanned, pacer = 0, Pacer()
    for first, end in _selected_ranges(replica, selection):
        position = first
        while position < end:
            state = replica.state
            low, high = state.settled.next_gap(position, min(end, state.next_position))
            if low >= high:
                break
            position = await finder.next(low, high)
            state = replica.state  # The state may have been replaced during the await.
            low, high = state.settled.next_gap(position, high)
            if low > position or low >= high:
                continue
            entry, base, count = state.locate(low)
            high = min(high, base + count)
            messages = replica.read(entry)
            if selection.search.hints:
                candidates = await asyncio.to_thread(finder.candidates, messages, low - base, high - base)
            else:
                high = min(high, low + YIELD_AFTER_MESSAGES)
                candidates = finder.candidates(messages, low - base, high - base)
            for offset, message in candidates:
                yield StoredMessage(base + offset, messages.stamp, *message)
                await pacer.pace()  # The caller can need 100 ms to decode one large header.
            scanned += high - low
            position = high
            if scanned >= YIELD_AFTER_MESSAGES:
                scanned = 0
                await asyncio.sleep(0)


def is_search_over(selection: BrowseSelection, scanned: int, started_at: float) -> bool:
    """Return whether a search must leave its message number ``scanned``, counted from 1, to the next call.

    Every call examines its first message. Otherwise, the caller would repeat the same call forever.
    """
    return scanned > 1 and bool(selection.search) and perf_counter() - started_at > SEARCH_TIME_LIMIT_S


def _selected_ranges(replica: QueueReplica, selection: BrowseSelection) -> Iterable[tuple[int, int]]:
    first = max(selection.first, replica.state.settled.floor)
    if selection.positions is None:
        return [(first, selection.until)]
    return [(p, p + 1) for p in sorted(selection.positions) if first <= p < selection.until]


class BrowseApi(ManagementApi):
    """Browsing methods. They run on the leader, which knows which messages are unacknowledged."""

    async def do_browse(self, command: api.Browse, queue: LeaderQueue) -> api.Browsed:
        selection = BrowseSelection.parse(command)
        count = min(command.count, MAX_PAGE_SIZE)
        max_body_bytes = min(command.max_bytes, MAX_BODY_BYTES)
        replica, held = queue.replica, queue.leader.dispatcher.held
        rows: list[Message] = []
        gaps: Counter[str] = Counter()
        size = scanned = 0
        next_position: int | None = None
        started_at = perf_counter()
        async for message in scan(replica, selection):
            scanned += 1
            is_out_of_time = is_search_over(selection, scanned, started_at)
            if (
                len(rows) >= count
                or size >= MAX_BODY_BYTES
                or scanned > MAX_SCANNED_MESSAGES
                or is_out_of_time
            ):
                next_position = message.position
                break
            if (command.ready_only and message.position in held) or not await selection.matches(
                message, gaps
            ):
                continue
            cause = cause_of(*message[2:])
            headers = decode_properties(message.header).headers or {}
            row = message_to_json(message.route, message.header, message.body, max_body_bytes)
            row |= {
                "position": message.position,
                "at": message.stamp / 1000,
                "state": "unacked" if message.position in held else "ready",
                "redelivered": message.position < replica.state.redelivered_below
                or message.position in replica.state.counts,
                "group": cause.identity,
                "cause": cause._asdict() | cause_details(headers, split_route(message.route)[1]),
            }
            if command.wire_headers:
                row |= wire_headers_of(message.header)
            if queue.info.type == DELAY_QUEUE:
                row["due"] = (message.stamp + get_delay_ms(row["headers"])) / 1000
            size += len(row["payload"]) + len(message.header)
            rows.append(row)
        if not command.wire_headers:
            await self._add_deliveries(replica, rows)
        return {
            "messages": rows,
            "next": next_position,
            "end": replica.state.next_position,
            "search_gaps": gaps,
        }

    async def _add_deliveries(self, replica: QueueReplica, rows: Iterable[Message]) -> None:
        """Add the consumer and the delivery time to the unacked messages among ``rows``."""
        unacked = {row["position"]: row for row in rows if row["state"] == "unacked"}
        if not unacked:
            return
        now = replica.clock() / 1000
        command = api.DeliveriesHere(replica.group, list(unacked))
        answers, _ = await self._calls.call_all(command, DELIVERIES_TIMEOUT_S)
        # The latest delivery wins: a consumer that was presumed dead may still hold the message too.
        for age_s, position, consumer in sorted(chain(*answers.values()), key=itemgetter(0), reverse=True):
            unacked[position].update({"held_by": consumer, "delivered_at": now - age_s})

    async def do_deliveries_here(self, command: api.DeliveriesHere) -> list[tuple[float, int, Receiver]]:
        proxy = self._queues.proxies.get(command.group)
        if proxy is None:
            return []
        deliveries, positions, pacer = [], set(command.positions[:MAX_PAGE_SIZE]), Pacer()
        for proxied in list(proxy.consumers.by_number.values()):
            for position in proxied.delivered_at.keys() & positions:
                age_s = proxy.measurements.clock() - proxied.delivered_at[position]
                identity = encode_consumer_identity(proxied.consumer)
                deliveries.append((age_s, position, describe_consumer(self._local.me.name, identity)))
            await pacer.pace()
        return deliveries

    async def do_browse_count(self, command: api.BrowseCount, queue: LeaderQueue) -> api.Counted:
        selection = BrowseSelection.parse(command)
        count = size = 0
        gaps: Counter[str] = Counter()
        started_at = perf_counter()
        async for message in scan(queue.replica, selection):
            if await selection.matches(message, gaps):
                count += 1
                size += len(message.body)
            if count == command.count or perf_counter() - started_at > SEARCH_TIME_LIMIT_S:
                return {"count": count, "bytes": size, "next": message.position + 1, "search_gaps": gaps}
        return {"count": count, "bytes": size, "next": None, "search_gaps": gaps}
