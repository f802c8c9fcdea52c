"""Pauses and resumes the embedded cluster's queues, through its nodes' control API."""

from __future__ import annotations

from brokers.adapters.embedded.calls import COMMIT_TIMEOUT_S, ControlCalls, queue_params
from brokers.adapters.interfaces.traffic_control import MessageGroup, MessageGroups, TrafficControl
from brokers.adapters.types import Queue, QueueKey
from brokers.engine.control.rows import parse_row


class EmbeddedTrafficControl(ControlCalls, TrafficControl):
    """Controls deliveries at each queue's leader."""

    def pause(
        self, queue: QueueKey, *, by: str, reason: str, duration_s: int | None, resume_rate: float | None
    ) -> Queue:
        return self._change(
            "pause_queue", queue, by=by, reason=reason, duration=duration_s, resume_rate=resume_rate
        )

    def resume(self, queue: QueueKey, rate: float | None) -> Queue:
        return self._change("resume_queue", queue, rate=rate)

    def reset_breaker(self, queue: QueueKey) -> Queue:
        return self._change("reset_breaker", queue)

    def message_groups(self, queue: QueueKey) -> MessageGroups:
        response = self._call("message_groups", queue_params(queue))
        largest, blocked = (
            tuple(parse_row(MessageGroup, row) for row in response[name]) for name in ("largest", "blocked")
        )
        return parse_row(MessageGroups, response, largest=largest, blocked=blocked)

    def _change(self, method: str, queue: QueueKey, **params: object) -> Queue:
        return Queue.from_row(self._call(method, queue_params(queue) | params, timeout=COMMIT_TIMEOUT_S))
