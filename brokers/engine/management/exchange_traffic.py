"""Control API methods for the message counts of exchanges, and for the publishers of exchanges and queues."""

from __future__ import annotations

import asyncio
from collections import defaultdict
from collections.abc import Mapping, Sequence
from operator import add
from typing import TYPE_CHECKING, Any

from brokers.engine.control.listing import MAX_PAGE_SIZE
from brokers.engine.control.params import Params, optional_text, text
from brokers.engine.control.protocol import bad_params
from brokers.engine.control.rows import Row, row_of
from brokers.engine.control.traffic_rows import EXCHANGE_STATISTICS, Publisher
from brokers.engine.core.metadata.topology import CONSOLE_VHOST
from brokers.engine.core.routing.traffic import SAMPLE_INTERVAL_S, ClosedConnections, Flow
from brokers.engine.management.clients import connection_name
from brokers.engine.node.cluster.rpc import Api, Calls
from brokers.engine.node.pacing import Pacer

if TYPE_CHECKING:
    from brokers.engine.core.client import ClientConnection
    from brokers.engine.core.metadata.state_machine import Metadata
    from brokers.engine.node.listeners.broker import NodeBroker
    from brokers.engine.node.local_node import LocalNode

MAX_PUBLISHERS = 200
"""The maximum number of rows in a list of publishers. The busiest ones are listed."""

ExchangeKey = tuple[str, str]
_NO_TRAFFIC = (0, 0, 0, 0, 0.0, 0.0, 0.0, 0.0)


class ClusterTraffic:
    """The statistics of exchanges, summed over the nodes that answered. ``silent`` names the other nodes."""

    def __init__(self, sums: dict[ExchangeKey, Sequence[float]], silent: list[str]) -> None:
        self._sums = sums
        self.silent = silent

    @classmethod
    async def collect(cls, calls: Calls, keys: Sequence[ExchangeKey] | None) -> ClusterTraffic:
        """Ask all nodes for the statistics of the exchanges ``keys``, or of all exchanges."""
        selected = None if keys is None or len(keys) > MAX_PAGE_SIZE else [list(key) for key in keys]
        answers, silent = await calls.call_all("exchange_traffic_here", {"exchanges": selected})
        sums: dict[ExchangeKey, Sequence[float]] = {}
        pacer = Pacer()
        for rows in answers.values():
            for vhost, name, *values in rows:
                sums[vhost, name] = tuple(map(add, sums.get((vhost, name), _NO_TRAFFIC), values))
                await pacer.pace()
        return cls(sums, silent)

    def value(self, vhost: str, name: str, statistic: str) -> float:
        return self._sums.get((vhost, name), _NO_TRAFFIC)[EXCHANGE_STATISTICS.index(statistic)]

    def fields(self, vhost: str, name: str) -> Row:
        """Return the ``EXCHANGE_STATISTICS`` of an exchange by name."""
        values = self._sums.get((vhost, name), _NO_TRAFFIC)
        return {field: round(value, 2) for field, value in zip(EXCHANGE_STATISTICS, values, strict=True)}


class TrafficApi(Api):
    """Reads this node's ``PublishTraffic``, and merges the publishers of all nodes."""

    def __init__(self, metadata: Metadata, local: LocalNode, calls: Calls, broker: NodeBroker) -> None:
        super().__init__(metadata)
        self._local = local
        self._calls = calls
        self._connection_ids: Mapping[Any, str] = broker.connections
        self._traffic = broker.traffic

    async def sample(self) -> None:
        """Update the rates every ``SAMPLE_INTERVAL_S`` until canceled."""
        now = asyncio.get_running_loop().time
        sampled_at = now()
        while True:
            await asyncio.sleep(SAMPLE_INTERVAL_S)
            previous, sampled_at, pacer = sampled_at, now(), Pacer()
            for _ in self._traffic.sample(self._state, sampled_at - previous):
                await pacer.pace()

    async def do_exchange_traffic_here(self, params: Params) -> object:
        keys = _exchange_keys(params.get("exchanges"))
        rows, pacer = [], Pacer()
        for vhost, name in self._traffic.exchange_keys() if keys is None else keys:
            counters = self._traffic.find(self._state, vhost, name)
            if counters is not None and vhost != CONSOLE_VHOST:
                rows.append([vhost, name, *counters.totals, *counters.rates])
            await pacer.pace()
        return rows

    async def do_publishers(self, params: Params) -> object:
        """List the busiest publishers of the ``exchange`` or the ``queue`` in ``vhost``."""
        answers, silent = await self._calls.call_all("publishers_here", params)
        return {
            "rows": _busiest([row for answer in answers.values() for row in answer["rows"]]),
            "total": sum(answer["total"] for answer in answers.values()),
            "is_incomplete": any(answer["is_incomplete"] for answer in answers.values()),
            "silent": silent,
        }

    async def do_publishers_here(self, params: Params) -> object:
        vhost, queue = self._vhost(params), optional_text(params, "queue")
        counters = None if queue else self._traffic.find(self._state, vhost.name, text(params, "exchange"))
        info = vhost.queues.get(queue) if queue else None
        rows, pacer = [], Pacer()
        for publisher in self._traffic.publishers():
            by_exchange = defaultdict(list)
            for flow in self._traffic.flows_of(publisher) if publisher.vhost == vhost.name else ():
                if flow.exchange is counters or (info is not None and info.group in flow.queues):
                    by_exchange[flow.exchange.name].append(flow)
            rows += [self._publisher_row(publisher, name, flows) for name, flows in by_exchange.items()]
            await pacer.pace()
        return {"rows": _busiest(rows), "total": len(rows), "is_incomplete": self._traffic.is_incomplete}

    def _publisher_row(
        self, publisher: ClientConnection | ClosedConnections, exchange: str, flows: Sequence[Flow]
    ) -> Row:
        if isinstance(publisher, ClosedConnections):
            connection_id, peer, name = "", publisher.host, ""
        else:
            connection_id = self._connection_ids.get(publisher, "")
            peer, name = publisher.peer.partition(" -> ")[0], connection_name(publisher)
        return row_of(
            Publisher,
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


def _busiest(rows: list[Row]) -> list[Row]:
    rows.sort(key=lambda row: (row["publish_rate"], row["published"]), reverse=True)
    return rows[:MAX_PUBLISHERS]


def _exchange_keys(value: Any) -> list[ExchangeKey] | None:
    try:
        return None if value is None else [(str(vhost), str(name)) for vhost, name in value]
    except (TypeError, ValueError):
        raise bad_params(f"'exchanges' must be a list of [vhost, name], not {value!r:.200}") from None
