"""Control API methods for continuous log archiving (point-in-time recovery).

The archiver follows the Raft log of every queue entry by entry. Each node that it calls retains the unread
entries for some minutes after the last call. If entries were compacted, the archiver takes a new base snapshot:
the state of the queue plus the messages that are still in the queue (``backup_read``).
"""

from __future__ import annotations

import base64
import zlib
from typing import TYPE_CHECKING

from brokers.embedded.engine.control import api
from brokers.embedded.engine.control.protocol import bad_params, conflict, not_found
from brokers.embedded.engine.core.messages.blocks import encode_entry
from brokers.embedded.engine.core.queue.salvage import is_tombstone
from brokers.embedded.engine.core.raft.records import METADATA_GROUP
from brokers.embedded.engine.management.backup import HOLD_DURATION_S, catch_up
from brokers.embedded.engine.management.base import ManagementApi
from brokers.embedded.engine.management.definitions import export
from brokers.embedded.engine.node.layers import ClusterLayer, MessagingLayer
from brokers.embedded.engine.node.queues.replicas import QueueReplica

if TYPE_CHECKING:
    from brokers.embedded.engine.node.cluster.snapshots import Snapshots

MAX_STATE_BYTES = 40 << 20
"""Maximum size of a compressed state, so that it fits into one line of the control protocol."""


class ArchiveApi(ManagementApi):
    """The control API methods through which the log archiver reads Raft logs and base snapshots."""

    def __init__(self, cluster: ClusterLayer, messaging: MessagingLayer, snapshots: Snapshots) -> None:
        super().__init__(cluster, messaging)
        self._snapshots = snapshots
        self._read_indexes: dict[int, int] = {}

    async def do_archive_heads(self, command: api.ArchiveHeads) -> api.Heads:
        read = command.read
        if len(read) % 2:
            raise bad_params(
                "'read' (the archiver's progress) must be a flat list of Raft group and log index pairs, "
                f"not {read!r:.200}"
            )
        replicas = self._queues.replicas
        indexes = self._read_indexes | dict(zip(read[0::2], read[1::2], strict=True))
        self._read_indexes = {group: index for group, index in indexes.items() if group in replicas}
        self._snapshots.retain_unread("archiver", self._read_indexes, self._scheduler.now())
        multi = self._replication.multi
        heads = [
            (group, replica.term, replica.state.applied, replica.state.checksum)
            for group, replica in replicas.items()
            if replica.leader is not None
        ]
        if multi.is_leader(METADATA_GROUP) and self._replication.has_applied_own_term(METADATA_GROUP):
            applied = self._replication.last_applied(METADATA_GROUP)
            heads.append((METADATA_GROUP, multi.status(METADATA_GROUP).term, applied, 0))
        return {
            "boot": str(self._local.boot),
            "heads": heads,
            "terms": multi.terms(),
        }

    async def do_archive_topology(self, command: api.ArchiveTopology) -> api.ArchivedTopology:
        index = self._replication.last_applied(METADATA_GROUP)
        state = self._state
        definitions = export(state)
        arguments = {(row["vhost"], row["name"]): row["arguments"] for row in definitions["queues"]}
        queues: list[tuple[int, str, str, api.Table, list[str], bool]] = [
            (
                info.group,
                info.vhost,
                info.name,
                {} if delayed else arguments[info.vhost, info.name],
                self._node_names(info.replicas),
                delayed,
            )
            for vhost in state.application_vhosts()
            for delayed, table in ((False, vhost.queues), (True, vhost.delay_queues))
            for info in table.values()
            if info.replicas
        ]
        return {
            "cluster": state.cluster,
            "index": index,
            "definitions": definitions,
            "nodes": self._node_names(tuple(state.nodes)),
            "queues": queues,
            "epoch": state.site.epoch,
            "is_writable": state.site.is_writable,
        }

    async def do_archive_read(self, command: api.ArchiveRead) -> api.ArchiveChunk:
        group, first, last, skip = command.group, command.first, command.last, command.skip
        limit = min(command.max_bytes, api.MAX_CHUNK_BYTES)
        replica = self._replica(group)
        await catch_up(self._local.me.name, lambda: replica.state.applied >= last)
        self._replica(group)  # The queue may have been deleted in the meantime.
        parts: list[bytes] = []
        size = 0
        at = first
        while at <= last and size < limit:
            try:
                entries = self._replication.log.read(group, at, last, limit - size)
            except LookupError:
                first_available = self._replication.multi.status(group).first
                raise not_found(
                    f"{self._local.me.name} no longer has entry {at} of group {group}; its first entry is "
                    f"{first_available}"
                ) from None
            for entry in entries:
                if is_tombstone(entry):
                    raise not_found(f"{self._local.me.name} has lost entry {entry.index} of group {group}")
                raw = encode_entry(entry)
                piece = raw[skip : skip + limit - size]
                parts.append(piece)
                size += len(piece)
                if skip + len(piece) < len(raw):
                    return _build_archive_chunk(parts, at, skip + len(piece))
                skip = 0
                at = entry.index + 1
                if size >= limit:
                    break
        return _build_archive_chunk(parts, at, 0)

    async def do_archive_open(self, command: api.ArchiveOpen) -> api.BaseSnapshot:
        group = command.group
        replica = self._replica(group)
        await catch_up(self._local.me.name, lambda: replica.state.applied >= command.index)
        state = self._replica(group).state  # Catching up may have fenced the replica.
        # Hold before dumping: the state is useless to the archiver if its messages are no longer retained.
        replica.hold(state.settled.floor, self._scheduler.now() + HOLD_DURATION_S)
        dump = zlib.compress(state.dump(), 1)
        if len(dump) > MAX_STATE_BYTES:
            raise conflict(
                f"cannot archive the queue: the state of Raft group {group} is {len(dump)} bytes, which "
                f"exceeds the limit of {MAX_STATE_BYTES}; acknowledge its old messages first"
            )
        return {
            "index": state.applied,
            "state": base64.b64encode(dump).decode("ascii"),
            "messages": state.messages,
            "bytes": state.bytes,
        }

    def _replica(self, group: int) -> QueueReplica:
        replica = self._queues.replicas.get(group)
        if replica is None:
            raise not_found(f"{self._local.me.name} has no replica of group {group}")
        if group in self._queues.fences.local:  # Its state may be half changed, and it may never catch up.
            raise conflict(f"the replica of group {group} on {self._local.me.name} is fenced")
        return replica

    def _node_names(self, nodes: tuple[int, ...]) -> list[str]:
        return [self._directory.node_name(node) for node in nodes]


def _build_archive_chunk(parts: list[bytes], at: int, skip: int) -> api.ArchiveChunk:
    return {"data": base64.b64encode(b"".join(parts)).decode("ascii"), "at": at, "skip": skip}
