"""Pauses and resumes the embedded cluster's queues, through its nodes' control API."""

from __future__ import annotations

from brokers.adapters.embedded.calls import ControlCalls, queue_params
from brokers.adapters.interfaces.traffic_control import MessageGroups, TrafficControl
from brokers.adapters.types import Queue, QueueKey
from brokers.embedded.engine.control import api


class EmbeddedTrafficControl(ControlCalls, TrafficControl):
    """Pauses, resumes and rate-limits a queue's deliveries, through control commands that its leader runs."""

    def pause(
        self, queue: QueueKey, *, by: str, reason: str, duration_s: int | None, resume_rate: float | None
    ) -> Queue:
        command = api.PauseQueue(by, reason, duration_s, resume_rate=resume_rate, **queue_params(queue))
        return Queue.from_row(self._call(command))

    def resume(self, queue: QueueKey, rate: float | None) -> Queue:
        return Queue.from_row(self._call(api.ResumeQueue(rate, **queue_params(queue))))

    def reset_breaker(self, queue: QueueKey) -> Queue:
        return Queue.from_row(self._call(api.ResetBreaker(**queue_params(queue))))

    def message_groups(self, queue: QueueKey) -> MessageGroups:
        return self._call(api.GetMessageGroups(**queue_params(queue)))
