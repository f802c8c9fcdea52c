"""Counts, releases and discards the messages that wait in delayed exchanges."""

from __future__ import annotations

import asyncio

from brokers.embedded.engine.control import api
from brokers.embedded.engine.control.message_rows import DelayedSummary
from brokers.embedded.engine.control.protocol import no_quorum
from brokers.embedded.engine.core.metadata.topology import QueueInfo
from brokers.embedded.engine.management.base import LeaderQueue
from brokers.embedded.engine.management.reading.api import ReadingApi, ReadingComponents, selection_of
from brokers.embedded.engine.management.reading.sinks import MessageBatch
from brokers.embedded.engine.management.redrive import (
    BATCH_TIMEOUT_S,
    MAX_BATCH_MESSAGES,
    POLL_INTERVAL_S,
    check_leader,
)
from brokers.embedded.engine.node.layers import ClusterComponents, MessagingComponents
from brokers.embedded.engine.node.queues.delays import DelayReleaser, Delays


class DelayedApi(ReadingApi):
    """Control API methods for the messages that wait in delayed exchanges."""

    def __init__(
        self,
        cluster: ClusterComponents,
        messaging: MessagingComponents,
        reading: ReadingComponents,
        delays: Delays,
    ) -> None:
        super().__init__(cluster, messaging, reading)
        self._delays = delays

    async def do_waiting(self, command: api.CountWaiting, queue: LeaderQueue) -> DelayedSummary:
        first, last = self._releaser(queue.info).due_range()
        state = queue.replica.state
        return DelayedSummary(
            messages=state.messages,
            bytes=state.bytes,
            end=state.next_position,
            next=None if first is None else first / 1000,
            last=None if last is None else last / 1000,
            blocked_targets=queue.leader.limits.forwarding.blocked_names,
            deduplicated=queue.leader.publishes.duplicate_count,
        )

    async def do_release_delayed(self, command: api.ReleaseDelayed, queue: LeaderQueue) -> api.Released:
        info, replica, leader = queue
        releaser = self._releaser(info)
        count = min(command.count, MAX_BATCH_MESSAGES)
        scanner = self._scanner(queue, selection_of(command))
        messages = (await scanner.fill(MessageBatch(count))).messages
        check_leader(replica, leader)
        positions = [message.position for message in messages]
        if command.discard:
            positions = releaser.discard(positions)
        else:
            releaser.release_now(positions)
        self._scheduler.wake()
        loop = asyncio.get_running_loop()
        deadline = loop.time() + BATCH_TIMEOUT_S
        while (
            remaining := sum(p not in replica.state.settled for p in positions)
        ) and loop.time() < deadline:
            await asyncio.sleep(POLL_INTERVAL_S)
            check_leader(replica, leader)
        done = len(positions) - remaining
        return api.Released(next=scanner.next_position, done=done, left=len(messages) - done)

    def _releaser(self, info: QueueInfo) -> DelayReleaser:
        releaser = self._delays.releaser(info.group)
        if releaser is None:
            raise no_quorum(f"{info.name!r} has a new leader; try again shortly")
        return releaser
