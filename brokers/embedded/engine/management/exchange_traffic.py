"""Control API methods for the message counts of exchanges, and for the publishers of exchanges and queues."""

from __future__ import annotations

import asyncio
from collections import defaultdict
from collections.abc import Collection, Mapping, Sequence
from dataclasses import replace
from operator import add, itemgetter
from typing import TYPE_CHECKING, Any, cast

from brokers.embedded.engine.control import api
from brokers.embedded.engine.control.listing import MAX_PAGE_SIZE
from brokers.embedded.engine.control.traffic_rows import (
    EXCHANGE_STATISTICS,
    BindingChange,
    ExchangeTraffic,
    NodeRoutes,
    Publisher,
    RouteReport,
    exchange_statistics,
)
from brokers.embedded.engine.core.metadata.topology import CONSOLE_VHOST
from brokers.embedded.engine.core.routing.traffic import SAMPLE_INTERVAL_S, ClosedConnections, PublishFlow
from brokers.embedded.engine.management.base import ManagementApi
from brokers.embedded.engine.management.clients import connection_name
from brokers.embedded.engine.node.cluster.rpc import RpcDispatcher
from brokers.embedded.engine.node.layers import ClusterComponents, MessagingComponents
from brokers.embedded.engine.node.listeners.route_log import RouteTally
from brokers.embedded.engine.node.pacing import Pacer

if TYPE_CHECKING:
    from brokers.embedded.engine.core.client import ClientConnection

MAX_PUBLISHERS = 200
"""The maximum number of rows in a list of publishers. The busiest ones are listed."""
BINDINGS_CURSOR = "bindings"
"""The key of the metadata log's index in the cursor of ``routes``. The other keys are node IDs."""

ExchangeKey = tuple[str, str]
_NO_TRAFFIC = (0, 0, 0, 0, 0.0, 0.0, 0.0, 0.0)


class ClusterTraffic:
    """The statistics of exchanges, summed over the nodes that answered. ``silent`` names the other nodes."""

    def __init__(self, sums: dict[ExchangeKey, Sequence[float]], silent: list[str]) -> None:
        self._sums = sums
        self.silent = silent

    @classmethod
    async def collect(cls, calls: RpcDispatcher, keys: Sequence[ExchangeKey] | None) -> ClusterTraffic:
        """Ask all nodes for the statistics of the exchanges ``keys``, or of all exchanges."""
        selected = None if keys is None or len(keys) > MAX_PAGE_SIZE else keys
        answers, silent = await calls.call_all(api.ExchangeTrafficHere(selected))
        sums: dict[ExchangeKey, Sequence[float]] = {}
        pacer = Pacer()
        for rows in answers.values():
            for row in rows:
                sums[row[:2]] = tuple(map(add, sums.get(row[:2], _NO_TRAFFIC), row[2:], strict=True))
                await pacer.pace()
        return cls(sums, silent)

    def value(self, vhost: str, name: str, statistic: str) -> float:
        return self._sums.get((vhost, name), _NO_TRAFFIC)[EXCHANGE_STATISTICS.index(statistic)]

    def fields(self, vhost: str, name: str) -> dict[str, Any]:
        """Return the ``EXCHANGE_STATISTICS`` of an exchange by name."""
        values = self._sums.get((vhost, name), _NO_TRAFFIC)
        return exchange_statistics(round(value, 2) for value in values)


class TrafficApi(ManagementApi):
    """Control API methods that report the message rates of exchanges, and the publishers on all nodes."""

    def __init__(self, cluster: ClusterComponents, messaging: MessagingComponents) -> None:
        super().__init__(cluster, messaging)
        self._connection_ids: Mapping[Any, str] = self._broker.connections
        self._traffic = self._broker.traffic

    async def sample(self) -> None:
        """Update the rates every ``SAMPLE_INTERVAL_S`` until canceled."""
        now = asyncio.get_running_loop().time
        sampled_at = now()
        while True:
            await asyncio.sleep(SAMPLE_INTERVAL_S)
            previous = sampled_at
            sampled_at = now()
            pacer = Pacer()
            for _ in self._traffic.sample(self._state, sampled_at - previous):
                await pacer.pace()
            await self._broker.route_log.finish_sample(pacer, is_complete=not self._traffic.is_incomplete)

    async def do_routes(self, command: api.GetRoutes) -> RouteReport:
        answers, _ = await self._calls.call_all(api.RoutesHere(command.cursor))
        return await merge_routes(command.cursor, answers, self._state.nodes.keys())

    async def do_routes_here(self, command: api.RoutesHere) -> NodeRoutes:
        since = command.cursor.get(str(self._local.me.id))
        since_index = command.cursor.get(BINDINGS_CURSOR)
        return await self._broker.route_log.read(since, since_index, self._lease.applied_index)

    async def do_exchange_traffic_here(self, command: api.ExchangeTrafficHere) -> list[ExchangeTraffic]:
        keys = command.exchanges
        rows = []
        pacer = Pacer()
        for vhost, name in self._traffic.exchange_keys() if keys is None else keys:
            counters = self._traffic.find(self._state, vhost, name)
            if counters is not None and vhost != CONSOLE_VHOST:
                rows.append(cast(ExchangeTraffic, (vhost, name, *counters.totals, *counters.rates)))
            await pacer.pace()
        return rows

    async def do_publishers(self, command: api.ListPublishers) -> api.PublisherList:
        answers, silent = await self._calls.call_all(api.PublishersHere.from_row(command))
        return api.PublisherList(
            rows=_top_publishers([row for answer in answers.values() for row in answer.rows]),
            total=sum(answer.total for answer in answers.values()),
            is_incomplete=any(answer.is_incomplete for answer in answers.values()),
            silent=silent,
        )

    async def do_publishers_here(self, command: api.PublishersHere) -> api.PublisherList:
        vhost = self._vhost(command.vhost)
        queue = command.queue
        counters = None if queue else self._traffic.find(self._state, vhost.name, command.exchange)
        info = vhost.queues.get(queue) if queue else None
        rows = []
        pacer = Pacer()
        for publisher in self._traffic.publishers():
            by_exchange = defaultdict(list)
            for flow in self._traffic.flows_of(publisher) if publisher.vhost == vhost.name else ():
                if flow.exchange is counters or (info is not None and info.group in flow.queues):
                    by_exchange[flow.exchange.name].append(flow)
            rows += [self._publisher_row(publisher, name, flows) for name, flows in by_exchange.items()]
            await pacer.pace()
        is_incomplete = self._traffic.is_incomplete
        return api.PublisherList(
            rows=_top_publishers(rows),
            total=len(rows),
            is_incomplete=is_incomplete,
            silent=[],
        )

    def _publisher_row(
        self, publisher: ClientConnection | ClosedConnections, exchange: str, flows: Sequence[PublishFlow]
    ) -> Publisher:
        if isinstance(publisher, ClosedConnections):
            connection_id = ""
            peer = publisher.host
            name = ""
        else:
            connection_id = self._connection_ids.get(publisher, "")
            peer = publisher.peer.partition(" -> ")[0]
            name = connection_name(publisher)
        return Publisher(
            connection=connection_id,
            node=self._local.me.name,
            user=publisher.user,
            vhost=publisher.vhost,
            peer=peer,
            exchange=exchange,
            name=name,
            published=sum(flow.published for flow in flows),
            publish_rate=round(sum(flow.rate for flow in flows), 2),
            unroutable=sum(flow.published for flow in flows if not flow.queues),
        )


async def merge_routes(
    cursor: Mapping[str, float], answers: Mapping[int, NodeRoutes], nodes: Collection[int]
) -> RouteReport:
    """Combine the ``answers`` to ``cursor`` by node ID. A silent one of the ``nodes`` retains its position."""
    silent = [str(node) for node in nodes if node not in answers]
    next_cursor = {node: cursor[node] for node in silent if node in cursor}
    tally = RouteTally()
    # Every node applies each command, but at its own time.
    changes: dict[tuple[int, BindingChange], BindingChange] = {}
    pacer = Pacer()
    for node, answer in answers.items():
        next_cursor[str(node)] = answer.sampled_at
        has_position = not cursor or str(node) in cursor
        tally.is_complete &= answer.is_complete and has_position
        for route in answer.routes:
            tally.add(route)
            await pacer.pace()
        for index, change in answer.bindings:
            changes.setdefault((index, replace(change, at=0.0)), change)
            await pacer.pace()
    # A silent node may have been ahead. Without one, a lower index means that the log was restored.
    previous_index = cursor.get(BINDINGS_CURSOR, 0) if silent else 0
    next_cursor[BINDINGS_CURSOR] = max(previous_index, *(answer.index for answer in answers.values()))
    routes = await tally.select(pacer)
    return RouteReport(
        routes=tuple(routes),
        bindings=tuple(changes[key] for key in sorted(changes, key=itemgetter(0))),
        cursor=next_cursor,
        is_complete=tally.is_complete and not silent,
    )


def _top_publishers(rows: list[Publisher]) -> list[Publisher]:
    rows.sort(key=lambda row: (row.publish_rate, row.published), reverse=True)
    return rows[:MAX_PUBLISHERS]
