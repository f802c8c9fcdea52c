"""Reads the Raft logs of the embedded cluster's queues for continuous backup, through the control API."""

from __future__ import annotations

import zlib
from collections.abc import Mapping, Sequence
from dataclasses import dataclass

from brokers.adapters.control.calls import ControlCalls
from brokers.embedded.engine.control import api
from brokers.embedded.engine.control.archive_rows import ARCHIVER_LEASE_S as ARCHIVER_LEASE_S
from brokers.embedded.engine.control.archive_rows import ArchiveConfig as ArchiveConfig
from brokers.embedded.engine.control.archive_rows import ArchiverReport as ArchiverReport
from brokers.embedded.engine.control.archive_rows import ArchiveState as ArchiveState
from brokers.embedded.engine.control.archive_rows import LoggedQueue as LoggedQueue
from brokers.embedded.engine.control.archive_rows import TopologySnapshot
from brokers.embedded.engine.core.queue.following import MAX_FULL_LOG_ENTRIES as MAX_FULL_LOG_ENTRIES
from brokers.embedded.engine.core.queue.following import MAX_LOG_FRACTION as MAX_LOG_FRACTION
from brokers.embedded.engine.core.queue.following import LogHead as LogHead
from brokers.embedded.engine.core.queue.following import ReadPosition as ReadPosition
from brokers.embedded.engine.core.queue.following import split_entries
from brokers.embedded.engine.core.raft.records import METADATA_GROUP as METADATA_GROUP


@dataclass(frozen=True, slots=True)
class LogPoll:
    """The end and the new entries of each log that a node leads, by Raft group.

    ``boot`` changes when the node restarts. ``metadata_index`` and ``next_group``, the Raft group of the next
    queue to be declared, are 0 unless the node leads the metadata.
    """

    boot: str
    metadata_index: int
    next_group: int
    logs: Mapping[int, tuple[LogHead, bytes]]


class Logs(ControlCalls):
    """Reads the Raft logs of queues, so that a continuous backup can archive them.

    All methods raise ``ClusterError`` and its subclasses.
    """

    def poll(self, node: str, positions: Sequence[ReadPosition], max_bytes: int) -> LogPoll:
        """Read about ``max_bytes`` of the entries after ``positions``. The node retains them for some minutes."""
        response = self._call(api.PollLogs(positions, max_bytes), node)
        poll = response.poll
        logs = {head.group: (head, data) for head, data in split_entries(poll.heads, response.data)}
        return LogPoll(poll.boot, poll.metadata_index, poll.next_group, logs)

    def topology_snapshot(self, node: str | None = None) -> TopologySnapshot:
        """Return the definitions and the queues that have a Raft log, as ``node`` or any node knows them."""
        return self._call(api.ArchiveTopology(), node)

    def open_snapshot(self, node: str, group: int, index: int) -> tuple[str, bytes]:
        """Return a queue's identity and ``QueueState.dump`` at Raft ``index`` or later, and hold its messages."""
        response = self._call(api.OpenLog(group, index), node)
        return response.identity, zlib.decompress(response.data)

    def archive_state(self) -> ArchiveState:
        """Return the archive's settings, and the archivers that are running."""
        return self._call(api.GetArchiveState(with_archivers=True))

    def configure_archive(self, config: ArchiveConfig) -> None:
        """Store the archive's settings. Raises ``RequestRejected`` unless their revision is higher."""
        self._call(api.ConfigureArchive(config))

    def send_heartbeat(self, report: ArchiverReport) -> ArchiveState:
        """Acquire, renew or release the lease. The caller holds it if ``writer`` in the result is its token."""
        return self._call(api.ArchiverHeartbeat(report))
