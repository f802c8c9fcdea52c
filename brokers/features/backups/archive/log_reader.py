"""Read Raft log indexes and entries from a live cluster, using any replica that responds."""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from typing import Final

from brokers.adapters.entries import find_complete_entries
from brokers.adapters.errors import ClusterError, ClusterUnavailable, NotFound
from brokers.adapters.interfaces.logs import METADATA_GROUP, LogHead, LogHeads, Logs, TopologySnapshot

MAX_READ_BYTES: Final = 4 << 20
TARGET_FRAME_BYTES: Final = 4 << 20
"""Target size of a batch of log entries that is compressed together. A single entry may be larger."""


class EntryCompacted(ClusterError):
    """The next entry to read has been removed from every replica."""


class LogReader:
    """Tails the queue logs of a cluster."""

    def __init__(self, logs: Logs) -> None:
        self._logs = logs
        self._reported: dict[str, tuple[str, dict[int, int]]] = {}
        """Per node: its boot ID and the read index last reported to it for each group."""
        self.boots: Mapping[str, str] = {}
        """The boot IDs of the nodes that responded to the last poll."""

    def heads(self, topology: TopologySnapshot, read_indexes: Mapping[int, int]) -> dict[int, LogHead]:
        """Return the end (head) of the log of each Raft group that has a leader.

        A head includes all entries committed before this call. ``read_indexes`` maps each group to the last index
        read; all nodes retain the later entries. Nodes that do not respond are skipped. Raises ClusterUnavailable
        if none responds.
        """
        nodes = topology.nodes
        responses: list[LogHeads] = []
        last_error: ClusterError = ClusterUnavailable("the cluster has no nodes")
        with ThreadPoolExecutor(max(1, len(nodes))) as pool:
            for task in [pool.submit(self._fetch_heads, node, read_indexes) for node in nodes]:
                try:
                    responses.append(task.result())
                except ClusterError as error:
                    last_error = error
        if nodes and not responses:
            raise last_error
        self.boots = {response.node: response.boot for response in responses}
        members = {METADATA_GROUP: nodes} | {queue.group: queue.nodes for queue in topology.queues}
        heads: dict[int, LogHead] = {}
        for group, head in (item for response in responses for item in response.heads.items()):
            # A deposed leader may still claim leadership. As in Raft's ReadIndex, a majority must be in its term.
            replicas = members.get(group, ())
            votes = sum(other.node in replicas and other.terms.get(group) == head.term for other in responses)
            if 2 * votes > len(replicas):
                heads[group] = head
        return heads

    def _fetch_heads(self, node: str, read_indexes: Mapping[int, int]) -> LogHeads:
        boot, reported = self._reported.get(node, ("", {}))
        changed = {group: index for group, index in read_indexes.items() if reported.get(group) != index}
        response = self._logs.heads(node, changed)
        if response.boot != boot and len(changed) != len(read_indexes):
            response = self._logs.heads(node, read_indexes)
        self._reported[node] = response.boot, dict(read_indexes)
        return response

    def frames(
        self, group: int, nodes: Sequence[str], first: int, last: int
    ) -> Iterator[tuple[bytes, int, int]]:
        """Yield log entries ``first`` to ``last`` in batches of (data, first index, last index).

        Raises:
            EntryCompacted: If no replica returns an entry and one reports that it was removed.
            ClusterError: If no replica responds.
        """
        data = bytearray()
        next_index, skip, start = first, 0, first
        candidates = list(nodes)
        not_found: ClusterError | None = None
        while next_index <= last:
            try:
                piece = self._logs.read(candidates[0], group, next_index, last, skip, MAX_READ_BYTES)
            except ClusterError as error:
                not_found = error if isinstance(error, NotFound) else not_found
                if len(candidates) > 1:
                    del candidates[0]
                    continue
                if not_found is not None:
                    raise EntryCompacted(
                        f"entry {next_index} of group {group} is no longer in the log: {not_found}"
                    ) from error
                raise
            data += piece.data
            next_index, skip = piece.at, piece.skip
            if len(data) >= TARGET_FRAME_BYTES or next_index > last:
                size, index = find_complete_entries(data)
                if size:
                    yield bytes(data[:size]), start, index
                    del data[:size]
                    start = index + 1
