"""Browses and replays already consumed messages on the embedded cluster, through its nodes' control API."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

from brokers.adapters.control.calls import ControlCalls, queue_params
from brokers.adapters.embedded.browser import select_retained
from brokers.adapters.embedded.message_states import with_scheduled_state
from brokers.adapters.embedded.runners import call_fenced, identify
from brokers.adapters.interfaces.browser import (
    MessageSelection,
)
from brokers.adapters.interfaces.retained import (
    Message,
    Replay,
    ReplayTarget,
    Retained,
    Timeline,
)
from brokers.domain.runners import current_runner
from brokers.domain.types import QueueKey
from brokers.embedded.engine.control import api


class EmbeddedRetained(ControlCalls, Retained):
    """Reads and replays a queue's message history through any node, which forwards the call if necessary."""

    def message(self, queue: QueueKey, position: int, max_bytes: int) -> Message:
        return with_scheduled_state(self._call(api.ReadMessage(position, max_bytes, **queue_params(queue))))

    def timeline(self, queue: QueueKey) -> Timeline:
        return self._call(api.GetTimeline(**queue_params(queue)))

    def check_target(self, queue: QueueKey, target: ReplayTarget) -> None:
        self._call(_set_target(api.PlanReplay(0, 0, **queue_params(queue)), target))

    def replay(
        self,
        job: str,
        queue: QueueKey,
        position_range: tuple[int, int],
        selection: MessageSelection,
        target: ReplayTarget,
        rate: int,
        published: Sequence[tuple[int, int]] = (),
    ) -> Replay:
        command = api.StartReplay(job, *position_range, rate, **queue_params(queue))
        command = _set_target(select_retained(command, selection), target)
        return call_fenced(self._call, command, runner=identify(current_runner(), queue))

    def replay_status(self, job: str, node: str, saved: int = 0) -> Replay:
        return self._call(api.GetReplayStatus(job, node, saved))

    def replay_cancel(self, job: str, node: str) -> Replay:
        return self._call(api.CancelReplay(job, node))


def _set_target[ReplayCommand: api.ReplayRequest[Any]](
    command: ReplayCommand, target: ReplayTarget
) -> ReplayCommand:
    command.to_vhost = target.vhost
    command.to_queue = target.queue
    command.to_exchange = target.exchange
    command.to_routing_key = target.key
    command.is_readdressed = target.is_readdressed
    return command
