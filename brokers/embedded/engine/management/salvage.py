"""Salvage: rebuilds a fenced queue from the messages that are still intact.

One node copies them to the end of its log, and replaces the replica with a snapshot in which it is the only voter.
The snapshot's term and index are far ahead of the old log, so the other replicas discard theirs when the leader
adds them again. Until that snapshot is durable, the old log is unchanged, and recovery discards the copies.
"""

from __future__ import annotations

import asyncio
import logging
from dataclasses import replace
from functools import lru_cache, partial

from brokers.embedded.engine.control import api
from brokers.embedded.engine.control.damage_rows import SalvageResult
from brokers.embedded.engine.control.protocol import ControlError, conflict, not_found
from brokers.embedded.engine.core.metadata.topology import QueueInfo
from brokers.embedded.engine.core.queue import salvage
from brokers.embedded.engine.core.queue.entries import EntryMessages
from brokers.embedded.engine.core.queue.state import QueueState
from brokers.embedded.engine.core.queue.ttl_history import add_period
from brokers.embedded.engine.core.raft.group import REBUILD_TERM_GAP
from brokers.embedded.engine.core.raft.records import KIND_DATA, KIND_NOOP, Entry, Snapshot, UnreadableRecord
from brokers.embedded.engine.core.raft.types import Membership
from brokers.embedded.engine.management.base import ManagementApi
from brokers.embedded.engine.node.cluster.rpc import queue_of
from brokers.embedded.engine.node.layers import ClusterComponents, MessagingComponents
from brokers.embedded.engine.node.queues.repairs import MAX_REPORTED_RECORDS, Repairs, describe_lost_record

CALL_TIMEOUT_S = 3600.0
"""Time for a node to read or copy a whole queue. A node that hangs loses its connection much earlier."""
INDEX_GAP = 1 << 24
"""The number of indexes between the old log's end and the new log's start.

It is so large that no old replica can reach the new indexes by appending entries.
"""
WRITE_BATCH_BYTES = 1 << 20
DISK_RESERVE_SEGMENTS = 4

_log = logging.getLogger(__name__)


class SalvageApi(ManagementApi):
    """Control API methods that rebuild a damaged queue from its intact messages (a *salvage*)."""

    def __init__(self, cluster: ClusterComponents, messaging: MessagingComponents, repairs: Repairs) -> None:
        super().__init__(cluster, messaging)
        self._repairs = repairs
        self._tasks: dict[int, asyncio.Task[SalvageResult]] = {}

    async def do_salvage_queue(self, command: api.SalvageQueue) -> SalvageResult:
        info = queue_of(self._state, command)
        is_dry_run = command.dry_run
        self._require_unavailable(info)
        plans = {}
        unreachable = []
        for node in info.replicas:
            try:
                plans[node] = await self._calls.call_node(node, api.PlanSalvage(info.group), CALL_TIMEOUT_S)
            except ControlError as error:
                if node in self._directory.live_nodes():
                    raise
                _log.warning("cannot plan the salvage of %r on a node that is down: %s", info.name, error)
                unreachable.append(self._directory.node_name(node))
        if 2 * len(plans) <= len(info.replicas):
            # The others could continue the old log without learning of the new one.
            raise conflict(
                f"cannot salvage {info.name!r} without a majority of its replicas. Start {', '.join(unreachable)}"
            )
        if unreachable and not is_dry_run and not command.force:
            raise conflict(
                f"cannot salvage {info.name!r}: {', '.join(unreachable)} may have an intact copy. Start it, or "
                "force the salvage if it is permanently lost"
            )
        # The most up-to-date log has every committed entry that any of the replicas has (Raft paper, 5.4.1).
        node = max(
            plans,
            key=lambda node: (
                plans[node].end,
                plans[node].result.is_exact,
                -plans[node].result.lost_messages,
            ),
        )
        result = plans[node].result
        if not is_dry_run:
            self._require_unavailable(info)  # Planning may have found copies.
            term = max(plan.term for plan in plans.values())
            result = await self._calls.call_node(node, api.SalvageReplica(info.group, term), CALL_TIMEOUT_S)
        # A replica that has lost records may have had later messages.
        is_complete = 2 * sum(not plan.is_damaged for plan in plans.values()) > len(info.replicas)
        return replace(result, is_exact=result.is_exact and is_complete, unreachable=tuple(unreachable))

    def _require_unavailable(self, info: QueueInfo) -> None:
        if not info.replicas or not self._queues.fences.is_unavailable(info, self._directory.live_nodes()):
            raise conflict(
                f"queue {info.name!r} needs no salvage, because not all of its replicas are fenced"
            )

    def _fenced_group(self, group: int) -> int:
        if not self._replication.multi.has(group) or group not in self._state.by_group:
            raise not_found(f"{self._local.me.name} has no replica of {self._directory.queue_name(group)}")
        if group not in self._queues.fences.local or group in self._tasks:
            raise conflict(
                f"the replica of {self._directory.queue_name(group)} on {self._local.me.name} is not fenced or is "
                "being salvaged; check the queue's state"
            )
        return group

    async def do_salvage_plan(self, command: api.PlanSalvage) -> api.ReplicaSalvage:
        group = self._fenced_group(command.group)
        await self._plan(group)
        await self._repairs.run_round()  # Reading has found all damage, and other replicas may have copies.
        plan, _ = await self._plan(self._fenced_group(command.group))
        status = self._replication.multi.status(self._fenced_group(command.group))
        return api.ReplicaSalvage(
            result=self._result(group, plan),
            end=self._replication.log.end_of(group),
            term=status.term,
            is_damaged=status.damaged,
        )

    async def _plan(self, group: int) -> tuple[salvage.SalvagePlan, QueueState | None]:
        """Find the local replica's intact messages. Return the salvage plan and the latest computable state."""
        replica = self._queues.replicas[group]
        log = self._replication.log
        is_usable = replica.state.applied > 0 and not replica.is_applying
        dump = replica.state.dump() if is_usable else None
        is_log_trusted = not self._replication.multi.status(group).damaged
        heads = {
            fault.index: (fault.term, head)
            for fault, head in self._repairs.heads.items()
            if fault.group == group and not fault.is_snapshot
        }

        def placeholder(index: int) -> Entry | None:
            term, head = heads.get(index, (0, b""))
            payload = salvage.build_placeholder(head)
            return None if payload is None else Entry(group, index, term, KIND_DATA, payload)

        def compute() -> tuple[salvage.SalvagePlan, QueueState | None]:
            state = QueueState.load(dump) if dump is not None else self._load_snapshot(group)
            indexes = (index for span in log.index_ranges(group) for index in span)
            read = partial(self._read, group)
            return salvage.plan_salvage(
                state, indexes, read, placeholder, is_log_trusted=is_log_trusted
            ), state

        return await asyncio.to_thread(compute)

    def _load_snapshot(self, group: int) -> QueueState | None:
        try:
            snapshot = self._replication.log.snapshot(group)
        except LookupError, UnreadableRecord:
            return None
        state = QueueState.load(snapshot.state)
        state.applied = snapshot.index
        return state

    def _read(self, group: int, index: int) -> Entry | None:
        try:
            entry = self._replication.log.read(group, index, index, 0)[0]
        except LookupError, UnreadableRecord:
            return None
        return None if salvage.is_tombstone(entry) else entry

    def _result(self, group: int, plan: salvage.SalvagePlan) -> SalvageResult:
        heads = {fault.index: head for fault, head in self._repairs.heads.items() if fault.group == group}
        records = [
            describe_lost_record(index, runs, heads.get(index, b""))
            for index, runs in sorted(plan.lost.items())
        ]
        salvaged = sum(piece.end - piece.first for piece in plan.pieces)
        lost = sum(record.messages or 0 for record in records)
        reported = tuple(records[:MAX_REPORTED_RECORDS])
        return SalvageResult(self._local.me.name, salvaged, lost, plan.is_exact, reported, ())

    async def do_salvage_replica(self, command: api.SalvageReplica) -> SalvageResult:
        group = self._fenced_group(command.group)
        term = command.term
        task = self._tasks[group] = asyncio.create_task(
            self._rebuild(self._state.by_group[group], term + REBUILD_TERM_GAP)
        )
        task.add_done_callback(lambda _: self._tasks.pop(group))
        return await asyncio.shield(task)  # The log must not stay half rebuilt if the caller disconnects.

    async def _rebuild(self, info: QueueInfo, term: int) -> SalvageResult:
        group = info.group
        replication = self._replication
        with replication.freeze(group):
            await asyncio.sleep(0)  # The records that Raft has already requested go first.
            plan, old = await self._plan(self._require_replica(group))
            needed = (old.bytes if old else 0) + DISK_RESERVE_SEGMENTS * replication.log.segment_bytes
            if replication.log.free_bytes() < needed:
                raise conflict(
                    f"cannot salvage {info.name!r}: {self._local.me.name} needs {needed} bytes of free disk space"
                )
            result = self._result(group, plan)
            state = QueueState.from_arguments(info.arguments)
            state.keys = plan.keys
            # If the old positions are unknown, the time in microseconds is beyond all of them.
            salvage.set_start_position(
                state, old.next_position if old and plan.is_exact else self._queues.clock() * 1000
            )
            if old is not None:
                state.gate = old.gate
                state.jumps = old.jumps if plan.is_exact else []
                if old.ttls:  # The messages get new positions, and none of them may expire early.
                    periods = add_period(old.ttls, old.next_position, old.ttls[-1][1], old.settled)
                    state.ttls = [(0, max(ttl for _, ttl in periods))]
            try:
                snapshot = await self._copy(group, term, plan, state)
            except Exception as error:
                if replication.multi.has(group):
                    self._scheduler.fail(error)  # Only recovery removes the incomplete copy from the log.
                raise
            replication.replace_log(snapshot)
            self._queues.on_installed(snapshot)
            await replication.wait_until_durable()
        _log.error(
            "salvaged %s: %d messages were kept, and %s%d are lost",
            self._directory.queue_name(group),
            result.salvaged_messages,
            "" if plan.is_exact else "at least ",
            result.lost_messages,
        )
        return result

    def _require_replica(self, group: int) -> int:
        if not self._replication.multi.has(group):
            raise not_found(f"the queue of Raft group {group} was deleted or moved during its salvage")
        return group

    async def _copy(self, group: int, term: int, plan: salvage.SalvagePlan, state: QueueState) -> Snapshot:
        """Append the salvaged messages to the log and apply them to ``state``. Return its snapshot."""
        replication = self._replication
        first = replication.log.end_of(group)[1] + INDEX_GAP
        state.applied = first
        read = lru_cache(1)(
            lambda index: EntryMessages(replication.log.read(group, index, index, 0)[0].payload)
        )
        payloads = salvage.republish(plan.pieces, read, plan.due_times)

        def next_batch() -> list[Entry]:
            batch = []
            size = 0
            while size < WRITE_BATCH_BYTES and (payload := next(payloads, None)) is not None:
                batch.append(Entry(group, state.applied + 1, term, KIND_DATA, payload))
                state.apply(state.applied + 1, payload)
                size += len(payload)
            return batch

        batch = [Entry(group, first, term, KIND_NOOP, b"")]
        while batch:
            self._require_replica(group)
            replication.append_unreplicated(batch)
            await replication.wait_until_durable()
            batch = await asyncio.to_thread(next_batch)
        self._require_replica(group)
        state.watermark = state.redelivered_below = state.next_position
        membership = Membership.of([self._local.me.id]).encode(term)
        return Snapshot(group, state.applied, term, membership, state.dump(), first)
