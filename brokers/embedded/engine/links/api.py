"""The control commands for running links. It loads the link runtime at its first use."""

from __future__ import annotations

import asyncio
from typing import TYPE_CHECKING, Final

from brokers.embedded.engine.control import api
from brokers.embedded.engine.control.link_rows import LinkRow
from brokers.embedded.engine.management.base import ManagementApi
from brokers.embedded.engine.management.parameters import admit
from brokers.embedded.engine.node.cluster.lost_nodes import LostNodes
from brokers.embedded.engine.node.layers import ClusterComponents, MessagingComponents
from brokers.embedded.engine.node.listeners.amqp import AmqpListener
from brokers.embedded.engine.node.scheduler import SLOW_CHECK_INTERVAL_S, sleep_aligned

if TYPE_CHECKING:
    from brokers.embedded.engine.links.supervisor import LinkSupervisor

RECONCILE_INTERVAL_S: Final = 0.1


class LinksApi(ManagementApi):
    """The control API for shovels and federation. The constructor registers it with the node."""

    def __init__(
        self,
        cluster: ClusterComponents,
        messaging: MessagingComponents,
        listener: AmqpListener,
        lost_nodes: LostNodes,
    ) -> None:
        super().__init__(cluster, messaging)
        self._dependencies = cluster, messaging, listener, lost_nodes
        self._supervisor: LinkSupervisor | None = None
        cluster.calls.methods |= self.methods
        cluster.scheduler.periodic_work.append((self.reconcile, RECONCILE_INTERVAL_S))

    def _load(self) -> LinkSupervisor:
        if self._supervisor is None:
            from brokers.embedded.engine.links.supervisor import LinkSupervisor

            self._supervisor = LinkSupervisor(*self._dependencies)
        return self._supervisor

    @property
    def _is_used(self) -> bool:
        return self._supervisor is not None or bool(self._state.last_revision and self._state.parameters())

    async def reconcile(self) -> None:
        while not self._is_used:
            await sleep_aligned(SLOW_CHECK_INTERVAL_S)
        if self._local.ready.is_set():
            started_at = self._scheduler.now()
            await self._load().reconcile()
            # With thousands of links, this limits the share of the node's time.
            await asyncio.sleep(min(0.8, 20 * (self._scheduler.now() - started_at)))

    async def stop(self) -> None:
        if self._supervisor is not None:
            await self._supervisor.stop()

    async def do_list_links(self, command: api.ListLinks) -> list[LinkRow]:
        if not self._is_used:
            return []
        results, _ = await self._calls.call_all(api.ListLinksHere())
        running = {(row.vhost, key): row for rows in results.values() for key, row in rows}
        return [
            running.get(key) or self._load().describe_absent(spec)
            for key, spec in (await self._load().find_specs()).items()
            if command.vhost in (None, key[0])
        ]

    async def do_list_links_node(self, command: api.ListLinksHere) -> list[tuple[str, LinkRow]]:
        return await self._load().list_running()

    async def do_check_link_connection(self, command: api.CheckLinkConnection) -> list[str]:
        return await self._load().check_connections(admit(self._state, command))
