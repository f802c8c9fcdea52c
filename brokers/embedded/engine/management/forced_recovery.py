"""A node's steps in a forced recovery after the permanent loss of a majority.

``supervisor/forced_recovery.py`` drives the steps. Only ``give_up_nodes`` needs a metadata leader.
"""

from __future__ import annotations

import asyncio
import logging
from contextlib import suppress
from typing import TYPE_CHECKING, Any
from uuid import uuid4

from brokers.embedded.engine.config import RECOVERIES, ClusterConfig
from brokers.embedded.engine.control import api
from brokers.embedded.engine.control.api import Survivor
from brokers.embedded.engine.control.protocol import conflict
from brokers.embedded.engine.core.metadata import commands
from brokers.embedded.engine.core.metadata.state import MetadataState
from brokers.embedded.engine.core.metadata.state_machine import Metadata
from brokers.embedded.engine.core.queue import entries
from brokers.embedded.engine.core.raft.records import KIND_DATA, METADATA_GROUP, Entry
from brokers.embedded.engine.core.raft.types import ChangeRefused, Membership
from brokers.embedded.engine.management.base import ManagementApi
from brokers.embedded.engine.node.cluster.rpc import parse_report_time
from brokers.embedded.engine.node.layers import ClusterComponents, MessagingComponents
from brokers.embedded.engine.storage.errors import DamagedRecord

if TYPE_CHECKING:
    from brokers.embedded.engine.node.queues.replica_store import ReplicaStore

_log = logging.getLogger(__name__)


class ForcedRecoveryApi(ManagementApi):
    """Control API methods that inspect the surviving replicas and force them to resume."""

    def __init__(
        self, cluster: ClusterComponents, messaging: MessagingComponents, replica_store: ReplicaStore
    ) -> None:
        super().__init__(cluster, messaging)
        self._replica_store = replica_store

    async def do_verify_log(self, command: api.VerifyLog) -> list[tuple[int, int]]:
        multi = self._replication.multi
        last_stamps = []
        for group in filter(multi.has, multi.groups):
            status = multi.status(group)
            last_stamps.append(
                (group, await asyncio.to_thread(self._find_last_timestamp, group, status.first, status.last))
            )
        return last_stamps

    def _find_last_timestamp(self, group: int, first: int, last: int) -> int:
        stamp = 0
        # A group that is still running may have compacted these entries in the meantime.
        with suppress(LookupError):
            for index in range(first, last + 1):
                with suppress(DamagedRecord):
                    (entry,) = self._replication.log.read(group, index, index, 0)
                    if (
                        group != METADATA_GROUP
                        and entry.kind == KIND_DATA
                        and entry.payload[0] in entries.PUBLISH_KINDS
                    ):
                        stamp = entries.publish_head(entry.payload)[0]
        return stamp

    async def do_survivors(self, command: api.ListSurvivors) -> api.Survivors:
        state, lost_index = await self._logged_metadata() if command.topology else (MetadataState(), None)
        survivors = []
        for group in self._replication.multi.groups:
            await asyncio.sleep(0)  # There may be thousands of groups.
            if self._replication.multi.has(group):
                survivors.append(
                    self._describe_survivor(group, group == METADATA_GROUP and lost_index is not None)
                )
        return api.Survivors(
            boot=str(self._local.boot),
            current=any(info.boot == self._local.boot for info in self._state.nodes.values()),
            connected=list(self._peers.connections),
            nodes={info.name: info.id for info in state.nodes.values()},
            queues=[(info.group, info.vhost, info.name) for info in state.queues() if info.replicas],
            survivors=survivors,
            damaged_records=self._replication.log.fault_count,
        )

    def _describe_survivor(self, group: int, has_lost_entry: bool) -> Survivor:
        status = self._replication.multi.status(group)
        replica = self._queues.replicas.get(group)
        # Use the applied state, not the end of the log, which may come from a deposed leader while others
        # continued.
        complete_until = max((mark.stamp for mark in replica.state.marks), default=0) if replica else 0
        return Survivor(
            group=group,
            node=self._local.me.id,
            last_term=status.last_term,
            last=status.last,
            term=status.term,
            voters=status.membership.voters,
            damaged=status.damaged or has_lost_entry,
            complete_until=complete_until,
            required_index=status.required_index,
        )

    async def _logged_metadata(self) -> tuple[MetadataState, int | None]:
        """Replay the metadata log, which a node that starts without a majority does not apply.

        Return the state, and the index of the damaged entry at which the replay has stopped, if any.
        """
        log = self._replication.log
        metadata = Metadata()
        last = self._replication.multi.status(METADATA_GROUP).last
        if not last:
            return metadata.state, None
        snapshot = log.snapshot(METADATA_GROUP)
        if snapshot.state:
            metadata.restore(snapshot.state)
        readable: list[Entry] = []
        lost_index = None
        for index in range(snapshot.index + 1, last + 1):
            try:
                readable += log.read(METADATA_GROUP, index, index, 0)
            except DamagedRecord:
                lost_index = index
                break
        for entry in readable:
            if entry.kind == KIND_DATA:
                metadata.apply(commands.decode_proposal(entry.payload))
            await asyncio.sleep(0)
        return metadata.state, lost_index

    async def do_declare_lost(self, command: api.DeclareLost) -> None:
        lost = dict(command.lost)
        report = dict(command.report)
        if running := set(self._directory.live_nodes()).intersection(lost.values()):
            raise conflict(
                f"{self._directory.node_name(min(running))} is running, so it cannot be declared lost"
            )
        await asyncio.to_thread(self._save_recovery, lost, parse_report_time(report), report)
        _, lost_index = await self._logged_metadata()
        if lost_index is not None:
            # The recovery restarts the node, which then has only the entries before this one.
            self._replication.log.mark_damaged([METADATA_GROUP], first=lost_index)
        _log.warning(
            "forced recovery by %.100r; lost nodes: %s", report.get("who"), ", ".join(lost) or "none"
        )

    def _save_recovery(self, lost: dict[str, int], at: int, report: dict[str, Any]) -> None:
        self._local.config.save_report(RECOVERIES, at, report)
        ClusterConfig.mark_lost(self._local.config.home, lost)

    async def do_give_up_nodes(self, command: api.GiveUpNodes) -> None:
        lost = () if command.keep_nodes else self._local.config.lost.values()
        await self._committer.commit(
            commands.GiveUpNodes(tuple(sorted(lost)), self._local.me.id, uuid4().hex, command.next_group)
        )

    def _require_recovery(self) -> None:
        if not any(ClusterConfig.reports_dir(self._local.config.home, RECOVERIES).glob("*.json")):
            raise conflict("no forced recovery was started: run mqconsole cluster recover")

    async def do_accept_loss(self, command: api.AcceptLoss) -> None:
        multi = self._replication.multi
        self._require_recovery()
        for group in filter(multi.has, command.groups):
            multi.accept_loss(group, self._scheduler.now())
        self._scheduler.wake()

    async def do_force_single_voter(self, command: api.ForceSingleVoter) -> None:
        multi = self._replication.multi
        group = command.group
        term = command.term
        self._require_recovery()
        info = self._state.by_group.get(group)
        if info is None and group != METADATA_GROUP:
            return  # The queue was deleted in the meantime.
        if info is not None and not (multi.has(group) and multi.status(group).last):
            # The damage may also have destroyed the replica's initial snapshot.
            self._replica_store.drop_replica(group)
            # Yield once, so that the log records the removal of the old replica before the new one
            # starts.
            await asyncio.sleep(0)
            self._replica_store.create_replica(info, Membership.of([], [self._local.me.id]))
        # A standby's queue has the offsets of the primary, which has lost nothing.
        is_jump_due = info is not None and not self._state.site.is_read_only(info)
        payload = entries.encode_jump(self._queues.clock()) if is_jump_due else b""
        try:
            multi.force_single_voter(group, term, self._scheduler.now(), payload)
        except ChangeRefused as error:
            raise conflict(str(error)) from error
        _log.warning(
            "forced recovery: %s resumes with this node's replica as its only voter",
            self._directory.queue_name(group),
        )
        self._scheduler.wake()
