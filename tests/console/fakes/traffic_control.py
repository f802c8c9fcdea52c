"""Traffic control of the fake cluster."""

from __future__ import annotations

import time
from dataclasses import replace
from typing import TYPE_CHECKING, Any

from brokers.adapters.control.traffic_control import MessageGroups, TrafficControl
from brokers.domain.types import DeliveryGate, Queue, QueueKey

if TYPE_CHECKING:
    from tests.console.fakes.cluster import FakeCluster


class FakeTrafficControl(TrafficControl):
    """Records each change in the queue's ``gate``."""

    def __init__(self, cluster: FakeCluster) -> None:
        self._cluster = cluster
        self.groups: dict[QueueKey, MessageGroups] = {}
        self.is_upgraded = True

    def pause(
        self, queue: QueueKey, *, by: str, reason: str, duration_s: int | None, resume_rate: float | None
    ) -> Queue:
        now = time.time()
        until = None if duration_s is None else now + duration_s
        times = {"paused_at": now, "paused_until": until}
        return self._change(
            queue, paused="operator", paused_by=by, pause_reason=reason, resume_rate=resume_rate, **times
        )

    def resume(self, queue: QueueKey, rate: float | None) -> Queue:
        return self._change(queue, paused=None, resume_rate=rate, rate=rate)

    def reset_breaker(self, queue: QueueKey) -> Queue:
        return self._change(queue, breaker="closed")

    def has_due_headers(self) -> bool:
        return self.is_upgraded

    def message_groups(self, queue: QueueKey) -> MessageGroups:
        self._cluster.queue(*queue)
        return self.groups.get(queue, MessageGroups())

    def _change(self, key: QueueKey, **changes: Any) -> Queue:
        queue = self._cluster.queue(*key)
        self._cluster.put(replace(queue, gate=replace(queue.gate or DeliveryGate(), **changes)))
        return self._cluster.queue(*key)
