"""The swarm's clients, with the addresses of both sites."""

from __future__ import annotations

import asyncio
from collections.abc import Collection, Mapping
from contextlib import suppress
from functools import partial
from typing import Any

from brokers.embedded.engine.control.protocol import ControlError
from brokers.embedded.engine.core.amqp.methods import QueueDelete
from tests.sim.system.clients import Client, ConnectionClosed
from tests.sim.system.site_swarm.checker import SiteChecker, Term
from tests.sim.system.sites.pair import Pair
from tests.sim.system.sites.site import SiteWorld
from tests.sim.system.swarm.checker import Message
from tests.sim.system.swarm.protocols import MqttClient, StompClient
from tests.sim.system.swarm.topology import Exchange, Queue, Topology
from tests.sim.system.swarm.workload import PORTS, Workload


def get_port(site: SiteWorld, protocol: type[Client]) -> int:
    """Return the port of the site's first node."""
    return site.config.nodes[0].amqp + PORTS.get(protocol, 0) + (10 if protocol is StompClient else 0)


class SiteWorkload(Workload):
    _checker: SiteChecker

    def __init__(
        self, pair: Pair, features: Collection[str], topology: Topology, checker: SiteChecker
    ) -> None:
        super().__init__(pair.primary, features, topology, checker)
        self._sites = pair.sites
        self._first_cluster = pair.primary.config.cluster_id
        self._terms: dict[Client, Term] = {}
        self.declared_terms: set[Term] | None = None
        """Not None once a standby may have been promoted without definitions, which the clients then declare."""
        for site in self._sites:
            site.identify = lambda body: next((m.id for m in checker.find_messages(body[:30])), -1)
            site.environment["MQ_MQTT_PORT"] = str(get_port(site, MqttClient))
            site.environment["MQ_STOMP_PORT"] = str(get_port(site, StompClient))

    def start_probes(self) -> None:
        """Start the clients that stay with one site, so that a site that wrongly serves does get messages."""
        clients = [partial(self._probe, site) for site in self._sites]
        clients += [partial(self._churn, site) for site in self._sites if "queue-churn" in self._features]
        self.producers += [asyncio.create_task(self._repeat(f, lambda: self.is_running)) for f in clients]

    def get_first_epoch(self, site: SiteWorld) -> int:
        """Keep the clients away from a new cluster until it has been paired."""
        return int(site.config.cluster_id != self._first_cluster)

    async def _connect[AnyClient: Client](
        self, protocol: type[AnyClient], index: int | None = None
    ) -> AnyClient:
        first, second = self._rng.sample(self._sites, 2)
        with suppress(ConnectionClosed):
            return await self.connect_to(first, protocol, index)
        return await self.connect_to(second, protocol, index)

    async def connect_to[AnyClient: Client](
        self, site: SiteWorld, protocol: type[AnyClient], index: int | None = None
    ) -> AnyClient:
        number = (self._rng.randrange(3) if index is None else index) % len(site.names)

        async def connect(protocol: type[Any]) -> Any:
            return await protocol.connect(get_port(site, protocol) + number)

        client: AnyClient = await connect(protocol)
        node = site.nodes.get(site.names[number])
        cluster = site.config.cluster_id
        if node is None or node.metadata.state.site.epoch < self.get_first_epoch(site):
            client.close()
            raise ConnectionClosed("the node was killed, or its cluster has not been paired yet")
        term = self._terms[client] = Term(site.site, max(1, node.metadata.state.site.epoch), cluster)
        if self.declared_terms is not None and term not in self.declared_terms:
            await self.declare(connect)
            self.declared_terms.add(term)
        return client

    def _send(self, client: Client, route: Exchange, channel: int, previous: Message | None) -> Message:
        message = super()._send(client, route, channel, previous)
        self._checker.terms[message] = self._terms[client]
        return message

    async def _probe(self, site: SiteWorld) -> None:
        client = await self.connect_to(site, Client)
        channel = next(self._channels)
        wait_for_confirms = self._track_confirms(client)
        await client.confirm()
        while self.is_running:
            await wait_for_confirms(
                [self._send(client, self._rng.choice(self._topology.routes), channel, None)]
            )
            await asyncio.sleep(self._rng.uniform(0.1, 0.5))
        client.close()

    async def _churn(self, site: SiteWorld) -> None:
        """Declare a queue, publish to it and delete it, until the queue is left with its message."""
        client = await self.connect_to(site, Client)
        channel = next(self._channels)
        queue = Queue(f"brief{channel}")
        wait_for_confirms = self._track_confirms(client)
        await client.confirm()
        while True:
            await client.declare(queue.name, {})
            message = self._send(client, Exchange("", [queue]), channel, None)
            await wait_for_confirms([message])
            await asyncio.sleep(self._rng.choice([0.05, 0.3, 1]))
            if not self.is_running or self._rng.random() < 0.4:
                break
            self._checker.discarded.add(message)
            await client.request(QueueDelete(queue.name))
        client.close()

    async def _call(self, method: str, params: Mapping[str, object]) -> None:
        """Call a control method once on each primary."""
        await asyncio.sleep(0.05)
        for site in [site for site in self._sites if site.has_role("primary", self.get_first_epoch(site))]:
            with suppress(ControlError):
                await site.try_call(method, {"vhost": "/", **params})

    async def _redrive(self) -> None:
        await asyncio.sleep(1)
        await self._call(
            "redrive", {"name": "redrive", "run": str(next(self._channels)), "exchange": "from-redrive"}
        )
