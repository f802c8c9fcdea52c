"""Control API methods for the overview of a cluster: its nodes, their listeners and their client traffic."""

from __future__ import annotations

import asyncio
import os
from collections import defaultdict
from collections.abc import Mapping
from typing import TYPE_CHECKING

from brokers.embedded.engine.config import cluster_bind_addresses
from brokers.embedded.engine.control import api
from brokers.embedded.engine.control.overview_rows import Listener, NodeDetails, RaftMember, Traffic
from brokers.embedded.engine.control.rows import extend_row
from brokers.embedded.engine.core.metadata.topology import CONSOLE_VHOST, DELAY_QUEUE
from brokers.embedded.engine.core.raft.records import METADATA_GROUP
from brokers.embedded.engine.management.base import ManagementApi
from brokers.embedded.engine.management.clients import FIRST_SAMPLE_INTERVAL_S, MIN_SAMPLE_INTERVAL_S
from brokers.embedded.engine.node.layers import ClusterComponents, MessagingComponents
from brokers.embedded.engine.node.listeners.counters import Rates
from brokers.embedded.engine.node.pacing import Pacer

if TYPE_CHECKING:
    from brokers.embedded.engine.core.amqp.connection import Connection
    from brokers.embedded.engine.management.cluster_view import ClusterRows
    from brokers.embedded.engine.node.listeners.amqp import AmqpListener

SAMPLE_MAX_AGE_S = 90.0
"""Rates cover the time since the previous request, up to this limit. Most monitoring tools poll more often."""
_CHURN_COUNTERS = (
    "connections_opened",
    "connections_closed",
    "channels",
    "channels_closed",
    "queues_declared",
    "queues_created",
    "queues_deleted",
)


class _CounterRates:
    """The rates of a fixed set of named counters."""

    def __init__(self, counts: Mapping[str, int], now: float) -> None:
        self._rates = Rates(tuple(counts.values()))
        self._sampled_at = now

    def measure(
        self, counts: Mapping[str, int], now: float, min_interval_s: float
    ) -> dict[str, tuple[int, float]]:
        """Return the total and the rate of each counter. Rates are updated at most every ``min_interval_s``."""
        if now - self._sampled_at >= min_interval_s:
            self._rates.sample(tuple(counts.values()), now - self._sampled_at)
            self._sampled_at = now
        return dict(zip(counts, zip(counts.values(), self._rates.now(), strict=True), strict=True))


class OverviewApi(ManagementApi):
    """Control API methods for the cluster overview: nodes, listeners and traffic, computed only on request."""

    def __init__(
        self,
        cluster: ClusterComponents,
        messaging: MessagingComponents,
        listener: AmqpListener,
        view: ClusterRows,
    ) -> None:
        super().__init__(cluster, messaging)
        self._listener = listener
        self._view = view
        self._rates: dict[str | None, _CounterRates] = {}
        """By virtual host. The key None holds the churn rates."""
        self._requested_at = -SAMPLE_MAX_AGE_S
        self._sampling = asyncio.Lock()

    async def do_overview(self, command: api.GetOverview) -> api.Overview:
        # The default exchange is not stored.
        exchanges = {vhost.name: len(vhost.exchanges) + 1 for vhost in self._state.application_vhosts()}
        return extend_row(
            self._view.status(),
            api.Overview,
            exchanges=exchanges,
            default_queue_type=self._broker.topology.default_queue_type,
            local=self._details(),
        )

    async def do_raft_members_here(self, command: api.RaftMembersHere) -> list[RaftMember]:
        members = []
        pacer = Pacer()
        multi = self._replication.multi
        for group in multi.groups:
            info = self._state.by_group.get(group)
            if group == METADATA_GROUP:
                members.append(self._raft_member(group, "", ""))
            elif info and info.vhost != CONSOLE_VHOST and info.type != DELAY_QUEUE and multi.has(group):
                members.append(self._raft_member(group, info.vhost, info.name))
            await pacer.pace()
        return members

    def _raft_member(self, group: int, vhost: str, queue: str) -> RaftMember:
        status = self._replication.multi.status(group)
        return RaftMember(
            vhost,
            queue,
            term=status.term,
            last_index=status.last,
            commit_index=status.commit,
            last_applied=self._replication.last_applied(group),
            snapshot_index=status.snapshot_index,
            commit_latency_s=self._replication.commit_latencies.get(group),
        )

    async def do_node_details(self, command: api.ListNodeDetails) -> list[NodeDetails]:
        answers, _ = await self._calls.call_all(api.NodeDetailsHere())
        return list(answers.values())

    async def do_node_details_here(self, command: api.NodeDetailsHere) -> NodeDetails:
        return self._details()

    def _details(self) -> NodeDetails:
        me = self._local.me
        tls = self._listener_config.tls
        listeners = [
            Listener(protocol, host, port, True, str(tls.settings.cert), tls.valid_until)
            if is_tls and tls is not None
            else Listener(protocol, host, port)
            for protocol, host, port, is_tls in self._listener.open_ports()
        ]
        listeners += [
            Listener("clustering", address, me.peer, bool(me.certificate))
            for address in cluster_bind_addresses(me.host)
        ]
        return NodeDetails(
            node=me.name,
            listeners=listeners,
            connections_limit=self._listener_config.max_connections,
            processors=os.cpu_count() or 1,
            data_dir=str(self._local.config.data_dir(me.name)),
            auth_mechanisms=self._listener_config.connection.mechanisms,
        )

    async def do_traffic(self, command: api.GetTraffic) -> list[Traffic]:
        answers, _ = await self._calls.call_all(api.TrafficHere())
        return list(answers.values())

    async def do_traffic_here(self, command: api.TrafficHere) -> Traffic:
        async with self._sampling:
            interval_s = MIN_SAMPLE_INTERVAL_S
            if self._scheduler.now() - self._requested_at >= SAMPLE_MAX_AGE_S:
                self._rates = {}
                await self._traffic(interval_s)
                await asyncio.sleep(FIRST_SAMPLE_INTERVAL_S)
                interval_s = FIRST_SAMPLE_INTERVAL_S / 2
            self._requested_at = self._scheduler.now()
            return await self._traffic(interval_s)

    async def _traffic(self, min_interval_s: float) -> Traffic:
        counters = self._broker.counters
        current_rates = {}

        def measure(key: str | None, counts: Mapping[str, int]) -> dict[str, tuple[int, float]]:
            now = self._scheduler.now()
            rates = current_rates[key] = self._rates.get(key) or _CounterRates(counts, now)
            return rates.measure(counts, now, min_interval_s)

        open_connections = self._broker.connections
        totals = counters.connection_totals()
        churn = measure(None, {name: totals[name] for name in _CHURN_COUNTERS})
        by_vhost: defaultdict[str, list[Connection]] = defaultdict(list)
        for connection in open_connections:
            by_vhost[connection.vhost].append(connection)
        vhosts = {}
        clients = {}
        pacer = Pacer()
        for vhost in list(self._state.application_vhosts()):
            await pacer.pace()
            # A connection that closed during a pause is already included in the totals of the closed ones.
            connections = [
                connection for connection in by_vhost[vhost.name] if connection in open_connections
            ]
            if not connections and not counters.has_closed_connections(vhost):
                continue
            vhosts[vhost.name] = measure(vhost.name, counters.vhost_totals(vhost, connections))
            channels = [channel for connection in connections for channel in connection.channels.values()]
            clients[vhost.name] = {
                "connections": len(connections),
                "channels": len(channels),
                "consumers": sum(len(channel.consumers) for channel in channels),
            }
        self._rates = current_rates
        return Traffic(node=self._local.me.name, churn=churn, vhosts=vhosts, clients=clients)
