"""Reads the Raft logs of the embedded cluster's queues for continuous backup, through the control API."""

from __future__ import annotations

import base64
import zlib
from collections.abc import Mapping
from typing import Final

from brokers.adapters.embedded.calls import ControlCalls
from brokers.adapters.embedded.content import CALL_TIMEOUT_S, READ_TIMEOUT_S
from brokers.adapters.interfaces.logs import (
    LogChunk,
    LoggedQueue,
    LogHead,
    LogHeads,
    Logs,
    QueueSnapshot,
    TopologySnapshot,
)

HEADS_TIMEOUT_S: Final = 3.0
"""The timeout for asking a node for its latest log indexes.

The archiver skips a slower node until its next poll.
"""


class EmbeddedLogs(ControlCalls, Logs):
    """Reads the Raft logs of queues for continuous backup, through the control API."""

    def heads(self, node: str, read: Mapping[int, int]) -> LogHeads:
        flat = [number for item in read.items() for number in item]
        response = self._call("archive_heads", {"read": flat}, timeout=HEADS_TIMEOUT_S, node=node)
        heads = {group: LogHead(node, *head) for group, *head in response["heads"]}
        return LogHeads(node, response["boot"], heads, dict(response["terms"]))

    def topology_snapshot(self, node: str | None = None) -> TopologySnapshot:
        response = self._call("archive_topology", {}, timeout=CALL_TIMEOUT_S, node=node)
        queues = [LoggedQueue(*row) for row in response["queues"]]
        return TopologySnapshot(
            response["cluster"], response["index"], response["definitions"], response["nodes"], queues
        )

    def read(self, node: str, group: int, first: int, last: int, skip: int, max_bytes: int) -> LogChunk:
        params = {"group": group, "first": first, "last": last, "skip": skip, "max_bytes": max_bytes}
        response = self._call("archive_read", params, timeout=READ_TIMEOUT_S, node=node)
        return LogChunk(base64.b64decode(response["data"]), response["at"], response["skip"])

    def open_snapshot(self, node: str, group: int, index: int) -> QueueSnapshot:
        response = self._call(
            "archive_open", {"group": group, "index": index}, timeout=READ_TIMEOUT_S, node=node
        )
        state = zlib.decompress(base64.b64decode(response["state"]))
        return QueueSnapshot(response["index"], state, response["messages"], response["bytes"])
