"""Control API methods for the logs of nodes (docs/design/monitoring.md#statistics-of-the-broker)."""

from __future__ import annotations

import asyncio
from dataclasses import replace
from typing import Final

from brokers.embedded.engine.config import NodeConfig
from brokers.embedded.engine.control import api
from brokers.embedded.engine.control.log_rows import LEVELS, MAX_ENTRIES, LogQuery, NodeLog
from brokers.embedded.engine.control.protocol import (
    as_bad_params,
    bad_params,
    conflict,
    not_found,
    unavailable,
)
from brokers.embedded.engine.log_files import read_node_log
from brokers.embedded.engine.management.base import ManagementApi
from brokers.embedded.engine.node.cluster.rpc import BROADCAST_TIMEOUT_S
from brokers.embedded.engine.node.layers import ClusterComponents, MessagingComponents

RETURN_CHECK_INTERVAL_S: Final = 5.0


class NodeLogsApi(ManagementApi):
    """Serves the logs of this machine's nodes, and the copies that other machines send when a node exits."""

    def __init__(self, cluster: ClusterComponents, messaging: MessagingComponents) -> None:
        super().__init__(cluster, messaging)
        self._copies: dict[int, NodeLog] = {}
        # Parsing holds the GIL, so concurrent reads would slow the event loop down.
        self._read_lock = asyncio.Lock()

    async def do_node_log(self, command: api.ReadNodeLog) -> NodeLog:
        node = self._find_node(command.node)
        query = _parse_query(command)
        if node in self._local.config.local_nodes:
            return await self.do_local_node_log(api.ReadLocalNodeLog.from_row(command))
        neighbors = [other for other in self._local.config.nodes if other.host == node.host]
        reader = next((other for other in (node, *neighbors) if other.id in self._peers.connections), None)
        if reader is not None:
            return await self._calls.call_node(
                reader.id, api.ReadLocalNodeLog.from_row(command), BROADCAST_TIMEOUT_S
            )
        if (copy := self._copies.get(node.id)) is None:
            raise unavailable(
                f"{node.name} is unreachable and its machine has reported no exit: the machine or container is "
                f"down or cut off, or the node hangs; read logs/{node.name}.log in MQ_HOME on {node.host}"
            )
        entries = () if query.before else tuple(filter(query.matches, copy.entries))
        return replace(copy, entries=entries[: query.count])

    async def do_local_node_log(self, command: api.ReadLocalNodeLog) -> NodeLog:
        node = self._find_node(command.node)
        query = _parse_query(command)
        config = self._local.config
        if node not in config.local_nodes:
            raise conflict(f"{node.name} does not run on the machine of {self._local.me.name}")
        try:
            async with self._read_lock:
                return await asyncio.to_thread(read_node_log, config.home, node.name, query)
        except OSError as error:
            raise conflict(f"cannot read the log of {node.name}: {error}") from error

    async def do_report_node_exit(self, command: api.ReportNodeExit) -> None:
        node = self._find_node(command.node)
        log = command.log
        if len(log.entries) > MAX_ENTRIES or any(entry.level not in LEVELS for entry in log.entries):
            raise bad_params(f"'log' must have at most {MAX_ENTRIES} entries, each with a level in {LEVELS}")
        self._copies[node.id] = copy = replace(log, older="", is_copy=True)
        self._schedule_return_check(node.id, copy)

    def _schedule_return_check(self, node: int, copy: NodeLog) -> None:
        asyncio.get_running_loop().call_later(RETURN_CHECK_INTERVAL_S, self._drop_if_returned, node, copy)

    def _drop_if_returned(self, node: int, copy: NodeLog) -> None:
        """Drop the copy of a node's log once that node is back, so that it is not shown for a later outage."""
        if self._copies.get(node) is not copy:
            return
        if node in self._peers.connections or node not in self._state.nodes:
            del self._copies[node]
        else:
            self._schedule_return_check(node, copy)

    def _find_node(self, name: str) -> NodeConfig:
        node = next((node for node in self._local.config.nodes if node.name == name), None)
        if node is None:
            raise not_found(f"unknown node {name!r:.80}")
        return node


def _parse_query(command: api.ReadNodeLog) -> LogQuery:
    with as_bad_params():
        return LogQuery(command.level, command.search, command.before, command.count)
