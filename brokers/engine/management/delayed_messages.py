"""Counts, releases and discards the messages that wait in delayed exchanges."""

from __future__ import annotations

import asyncio
from functools import partial
from typing import TYPE_CHECKING, Any

from brokers.engine.control.params import Params, flag, number
from brokers.engine.control.protocol import no_quorum
from brokers.engine.core.metadata.state_machine import Metadata
from brokers.engine.core.metadata.topology import QueueInfo
from brokers.engine.management.browse import BrowseSelection
from brokers.engine.management.redrive import (
    BATCH_TIMEOUT_S,
    MAX_BATCH_MESSAGES,
    POLL_INTERVAL_S,
    check_leader,
    collect_batch,
)
from brokers.engine.node.cluster.rpc import DELAYED, LeaderApi, LeaderQueue, LeaderRouter, at_leader
from brokers.engine.node.queues.delays import Delays, Releaser

if TYPE_CHECKING:
    from brokers.engine.node.scheduler import Scheduler


class DelayedApi(LeaderApi):
    """Control API methods for the messages that wait in delayed exchanges."""

    def __init__(
        self, metadata: Metadata, router: LeaderRouter, scheduler: Scheduler, delays: Delays
    ) -> None:
        super().__init__(metadata, router)
        self._scheduler = scheduler
        self._delays = delays

    @partial(at_leader, kind=DELAYED)
    async def do_waiting(self, params: Params, queue: LeaderQueue) -> dict[str, Any]:
        first, last = self._releaser(queue.info).due_range()
        state = queue.replica.state
        return {
            "messages": state.messages,
            "bytes": state.bytes,
            "end": state.next_position,
            "next": None if first is None else first / 1000,
            "last": None if last is None else last / 1000,
        }

    @partial(at_leader, kind=DELAYED)
    async def do_release_delayed(self, params: Params, queue: LeaderQueue) -> dict[str, Any]:
        """Release or discard a batch of delayed messages.

        Messages that a full queue rejects remain and are retried automatically. Messages that are already in
        flight cannot be discarded. Both count as ``left``.
        """
        info, replica, leader = queue
        releaser = self._releaser(info)
        count = min(number(params, "count", 100, low=1), MAX_BATCH_MESSAGES)
        messages, next_position = await collect_batch(replica, BrowseSelection.parse(params), count)
        check_leader(replica, leader)
        positions = [message.position for message in messages]
        if flag(params, "discard", False):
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
        return {"next": next_position, "done": done, "left": len(messages) - done}

    def _releaser(self, info: QueueInfo) -> Releaser:
        releaser = self._delays.releaser(info.group)
        if releaser is None:
            raise no_quorum(f"{info.name!r} has a new leader; try again shortly")
        return releaser
