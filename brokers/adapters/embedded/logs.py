"""Reads the Raft logs of the embedded cluster's queues for continuous backup, through the control API."""

from __future__ import annotations

import base64
import zlib
from collections.abc import Mapping

from brokers.adapters.embedded.calls import ControlCalls
from brokers.adapters.interfaces.logs import (
    ArchiveConfig,
    ArchiverReport,
    ArchiveState,
    LogChunk,
    LoggedQueue,
    LogHead,
    LogHeads,
    Logs,
    QueueSnapshot,
    TopologySnapshot,
)
from brokers.embedded.engine.control import api


class EmbeddedLogs(ControlCalls, Logs):
    """Reads the Raft logs of queues for continuous backup, through the control API."""

    def heads(self, node: str, read: Mapping[int, int]) -> LogHeads:
        flat = [number for item in read.items() for number in item]
        response = self._call(api.ArchiveHeads(flat), node)
        heads = {group: LogHead(node, *head) for group, *head in response["heads"]}
        return LogHeads(node, response["boot"], heads, dict(response["terms"]))

    def topology_snapshot(self, node: str | None = None) -> TopologySnapshot:
        response = self._call(api.ArchiveTopology(), node)
        queues = [LoggedQueue(*row) for row in response["queues"]]
        site = response["epoch"], response["is_writable"]
        return TopologySnapshot(
            response["cluster"], response["index"], response["definitions"], response["nodes"], queues, *site
        )

    def read(self, node: str, group: int, first: int, last: int, skip: int, max_bytes: int) -> LogChunk:
        response = self._call(api.ArchiveRead(group, first, last, skip, max_bytes), node)
        return LogChunk(base64.b64decode(response["data"]), response["at"], response["skip"])

    def open_snapshot(self, node: str, group: int, index: int) -> QueueSnapshot:
        response = self._call(api.ArchiveOpen(group, index), node)
        state = zlib.decompress(base64.b64decode(response["state"]))
        return QueueSnapshot(response["index"], state, response["messages"], response["bytes"])

    def archive_state(self) -> ArchiveState:
        return self._call(api.GetArchiveState(with_archivers=True))

    def configure_archive(self, config: ArchiveConfig) -> None:
        self._call(api.ConfigureArchive(config))

    def send_heartbeat(self, report: ArchiverReport) -> ArchiveState:
        return self._call(api.ArchiverHeartbeat(report))
