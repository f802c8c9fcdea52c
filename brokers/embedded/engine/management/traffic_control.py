"""Control API methods that pause and resume a queue, and reset its circuit breaker."""

from __future__ import annotations

import asyncio
from typing import TYPE_CHECKING, Final

from brokers.embedded.engine.control import api
from brokers.embedded.engine.control.gate_rows import EXPORTED_PAUSE_FIELD, DeliveryGate
from brokers.embedded.engine.control.protocol import (
    NO_QUORUM,
    ControlError,
    bad_params,
    conflict,
    outcome_unknown,
)
from brokers.embedded.engine.control.rows import Queue, Row
from brokers.embedded.engine.core.metadata.state import MetadataState
from brokers.embedded.engine.core.metadata.topology import DELAY_QUEUE
from brokers.embedded.engine.core.queue.arguments import STREAM, VALID_RATES_TEXT, parse_rate
from brokers.embedded.engine.core.queue.gate import Gate
from brokers.embedded.engine.core.queue.gate_record import OPEN_GATE, GateRecord, export_pause
from brokers.embedded.engine.management.base import POLL_INTERVAL_S, LeaderQueue, ManagementApi
from brokers.embedded.engine.node.layers import ClusterComponents, MessagingComponents

if TYPE_CHECKING:
    from brokers.embedded.engine.management.cluster_view import ClusterRows
    from brokers.embedded.engine.node.queues.manager import Queues

COMMIT_TIMEOUT_S: Final = 10.0


class TrafficControlApi(ManagementApi):
    """Changes a queue's dispatch gate at its leader. Each method returns the queue once the change is committed."""

    def __init__(self, cluster: ClusterComponents, messaging: MessagingComponents, view: ClusterRows) -> None:
        super().__init__(cluster, messaging)
        self._view = view

    async def do_pause_queue(self, command: api.PauseQueue, queue: LeaderQueue) -> Queue:
        now = self._queues.clock()
        self._require_gate(queue).pause(now, *parse_pause(command, now))
        return await self._commit(queue)

    async def do_resume_queue(self, command: api.ResumeQueue, queue: LeaderQueue) -> Queue:
        gate = self._require_gate(queue)
        rate = _validate_rate(command.rate, "rate")
        rate_until = _to_deadline_ms(command.duration, self._queues.clock())
        if rate is None and rate_until is not None:
            raise bad_params("'duration' limits how long 'rate' applies; give a rate, or omit the duration")
        if queue.leader.limits.settings.gate.is_paused:
            raise conflict(
                f"cannot resume queue {queue.info.name!r}, because a policy pauses it; remove "
                "'delivery-paused' from the policy"
            )
        gate.resume(rate, rate_until)
        return await self._commit(queue)

    async def do_reset_breaker(self, command: api.ResetBreaker, queue: LeaderQueue) -> Queue:
        gate = self._require_gate(queue)
        if queue.leader.limits.settings.gate.breaker is None:
            raise conflict(f"queue {queue.info.name!r} has no circuit breaker; set 'breaker-threshold' first")
        gate.close_breaker()
        return await self._commit(queue)

    async def do_restore_pause(self, command: api.RestorePause) -> Queue:
        deadline = self._scheduler.now() + COMMIT_TIMEOUT_S
        while True:
            try:
                return await self._calls.call_node(self._local.me.id, api.PauseQueue.from_row(command))
            except ControlError as error:
                if error.code != NO_QUORUM or self._scheduler.now() >= deadline:
                    raise
            await asyncio.sleep(POLL_INTERVAL_S)

    def _require_gate(self, queue: LeaderQueue) -> Gate:
        if queue.info.type in (STREAM, DELAY_QUEUE):
            raise conflict(
                f"cannot control the deliveries of {queue.info.name!r}: only classic and quorum queues support that"
            )
        return queue.leader.gate

    async def _commit(self, queue: LeaderQueue) -> Queue:
        """Wait until the gate's latest change is committed, after which every later leader honors it."""
        info, replica, leader = queue
        revision = leader.gate.revision
        deadline = self._scheduler.now() + COMMIT_TIMEOUT_S
        self._queues.leaders.schedule(replica)
        while leader.gate.committed_revision < revision:
            if replica.leader is not leader or self._scheduler.now() >= deadline:
                raise outcome_unknown(
                    f"queue {info.name!r} lost its leader or its quorum before the change was committed; "
                    "check the queue's state, then try again"
                )
            await asyncio.sleep(POLL_INTERVAL_S)
        self._view.refresh_queues([info.group])
        row = self._view.queue(info.vhost, info.name)
        if row is None:
            raise outcome_unknown(f"queue {info.name!r} was deleted while the change was being committed")
        return row


def add_pauses(
    definitions: dict[str, list[Row]], state: MetadataState, queues: Queues, view: ClusterRows
) -> dict[str, list[Row]]:
    """Add operators' pauses to exported queues. They are in the queues' logs, and not in the metadata."""
    for row in definitions.get("queues", ()):
        vhost = state.vhosts.get(row["vhost"])
        info = None if vhost is None else vhost.queues.get(row["name"])
        if info is None:
            continue
        # Unlike the statistics, a replica also knows the pause while the queue has no leader.
        replica = queues.replicas.get(info.group)
        record = (
            _reported_record(view.queue(info.vhost, info.name)) if replica is None else replica.state.gate
        )
        if (pause := export_pause(record, info.arguments)) is not None:
            row[EXPORTED_PAUSE_FIELD] = pause
    return definitions


def _reported_record(row: Queue | None) -> GateRecord:
    """Rebuild a queue's pause state from its leader's statistics, for a queue with no replica on this node."""
    if row is None:
        return OPEN_GATE
    gate = row.gate or DeliveryGate()
    if gate.paused != "operator":
        return GateRecord(was_resumed=gate.paused is None and bool(row.leader))
    return GateRecord(
        paused_at=round(1000 * (gate.paused_at or 0)),
        paused_until=None if gate.paused_until is None else round(1000 * gate.paused_until),
        paused_by=gate.paused_by,
        pause_reason=gate.pause_reason,
        resume_rate=gate.resume_rate,
    )


def parse_pause(command: api.PauseQueue, now: int) -> tuple[str, str, int | None, float | None]:
    """Return the user, reason, end (Unix ms) and resume rate of a pause. Raise ``bad-params`` if one is invalid."""
    until = (
        _to_deadline_ms(command.duration, now)
        if command.until is None
        else max(1, round(command.until * 1000))
    )
    return command.by, command.reason, until, _validate_rate(command.resume_rate, "resume_rate")


def _validate_rate(value: object, name: str) -> float | None:
    rate = parse_rate(value)
    if rate is None and value is not None:
        raise bad_params(f"{name!r} must be {VALID_RATES_TEXT}, not {value!r:.80}")
    return rate


def _to_deadline_ms(duration_s: float | None, now: int) -> int | None:
    return None if duration_s is None else now + round(duration_s * 1000)
