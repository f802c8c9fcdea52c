"""Supplies the objects of one node to the exporter.

As in RabbitMQ, a node reports only its own clients and the queues that it leads, so that a sum over all nodes
counts each object once. Samples have no node label: dashboards join on ``rabbitmq_identity_info``.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterable, Set
from dataclasses import replace
from functools import cached_property
from typing import Final

from brokers.embedded.engine.control import api
from brokers.embedded.engine.control.definition_rows import ExchangeRow
from brokers.embedded.engine.control.link_rows import LinkRow
from brokers.embedded.engine.control.listing import ALL, Listing, Query, all_rows
from brokers.embedded.engine.control.rows import (
    Channel,
    Connection,
    Node,
    Queue,
)
from brokers.embedded.engine.control.traffic_rows import exchange_statistics
from brokers.embedded.http_api.gateway import Gateway
from brokers.embedded.http_api.prometheus.exporter import Exporter
from brokers.embedded.http_api.prometheus.exposition import (
    CONSOLE_PREFIX,
    DETAILED_PREFIX,
    RABBITMQ_PREFIX,
    ExportedMetric,
    Exposition,
    Labeled,
    aggregate,
)
from brokers.embedded.http_api.prometheus.links import LINK_FAMILY, add_link_counts, add_link_details
from brokers.embedded.http_api.prometheus.nodes import CHANNEL_TOTALS, EXTRA_METRICS
from brokers.embedded.http_api.prometheus.queues import QUEUE_COUNT
from brokers.embedded.http_api.prometheus.raft import (
    AGGREGATED_RAFT_METRICS,
    METADATA_LABELS,
    QUEUE_RAFT_METRICS,
    RAFT_FAMILY,
    RAFT_METRICS,
)
from brokers.embedded.http_api.prometheus.site import ROLE_METRICS, SITE_METRICS

CLUSTER_PREFIX: Final = "rabbitmq_cluster_"
PEER_STATE_UP: Final = 3
"""The value of ``erlang_vm_dist_node_state`` for an established link."""
_UNREACHABLE_PEERS: Final = ExportedMetric[Collection[Node]](
    "unreachable_cluster_peers_count",
    "Cluster members that this node cannot reach",
    lambda peers: sum(peer.state == "down" for peer in peers),
)
_PEER_STATE: Final = ExportedMetric[Node](
    "erlang_vm_dist_node_state",
    "3 for each peer that this node reaches (named for compatibility with RabbitMQ)",
    lambda peer: None if peer.state == "down" else PEER_STATE_UP,
)
# A virtual host has no process of its own: it runs whenever its node does.
_VHOST_STATUS: Final = ExportedMetric[Node](
    "vhost_status", "1 if the virtual host is running", lambda node: node.running
)
_TOPOLOGY_FAMILIES: Final = {
    "exchange_names": ExportedMetric[ExchangeRow]("exchange_name", "1 for each exchange", lambda row: 1),
    "exchange_bindings": ExportedMetric[ExchangeRow](
        "exchange_bindings", "Bindings of the exchange", lambda row: row.bindings_from
    ),
}


class NodeExporter(Exporter):
    """Exports the Prometheus metrics of one node. The constructor and the methods raise ``ControlError``.

    ``vhosts`` filters the queues and exchanges, and is empty for all virtual hosts.
    """

    def __init__(self, exposition: Exposition, gateway: Gateway, vhosts: Collection[str] = ()) -> None:
        snapshot = gateway.snapshot()
        super().__init__(exposition, snapshot.cluster.name, snapshot.cluster.id)
        self._gateway = gateway
        self._names = gateway.names
        self._vhosts = vhosts
        nodes = {node.name: node for node in snapshot.nodes}
        self._node = nodes.pop(gateway.node)
        self._peers = [peer for peer in nodes.values() if not peer.joining]
        queues = snapshot.application_queues
        self._led_queues = [queue for queue in queues if queue.leader == gateway.node]
        self._has_uncounted_queues = not self._node.running or any(
            queue.leader is None and (queue.state != "electing" or not self._led_queues) for queue in queues
        )

    def add_aggregated(self) -> None:
        super().add_aggregated()
        self._add_raft(RABBITMQ_PREFIX, is_aggregated=True)
        self._exposition.add(RABBITMQ_PREFIX, CHANNEL_TOTALS, self._nodes())

    def add_per_object(self) -> None:
        super().add_per_object()
        add_link_details(self._exposition, self._links)
        self._add_raft(RABBITMQ_PREFIX)
        self._exposition.add(
            RABBITMQ_PREFIX, [aggregate(QUEUE_COUNT, sum, empty=0)], self._queues_by_leader()
        )

    def add_detailed(self, families: Set[str]) -> None:
        super().add_detailed(families)
        if LINK_FAMILY in families:
            add_link_details(self._exposition, self._links)
        if RAFT_FAMILY in families:
            self._add_raft(DETAILED_PREFIX)
        if metrics := [metric for family, metric in _TOPOLOGY_FAMILIES.items() if family in families]:
            exchanges = [
                (row, {"vhost": row.vhost, "exchange": row.name, "type": row.type})
                for row in all_rows(lambda query: self._gateway.call(api.FindExchanges(query)))
            ]
            self._exposition.add(CLUSTER_PREFIX, metrics, exchanges)
        if "vhost_status" in families:
            vhosts = [(self._node, {"vhost": row.name}) for row in self._gateway.call(api.ListVhosts())]
            self._exposition.add(CLUSTER_PREFIX, [_VHOST_STATUS], vhosts)

    def _add_raft(self, prefix: str, *, is_aggregated: bool = False) -> None:
        members = [
            row
            for row in self._gateway.call(api.RaftMembersHere())
            if not self._vhosts or row.vhost in self._vhosts
        ]
        queues = [row for row in members if row.queue]
        self._exposition.add(
            prefix, RAFT_METRICS, [(row, METADATA_LABELS) for row in members if not row.queue]
        )
        if is_aggregated:
            self._exposition.add(prefix, AGGREGATED_RAFT_METRICS, [(queues, {})])
        else:
            labeled = [(row, {"vhost": row.vhost, "queue": row.queue}) for row in queues]
            self._exposition.add(prefix, QUEUE_RAFT_METRICS, labeled)

    def _add_status(self) -> None:
        self._exposition.add(CONSOLE_PREFIX, EXTRA_METRICS, self._nodes())
        self._exposition.add(RABBITMQ_PREFIX, [_UNREACHABLE_PEERS], [(self._peers, {})])
        links = [(peer, {"peer": self._names.public(peer.name)}) for peer in self._peers]
        self._exposition.add("", [_PEER_STATE], links)
        site = self._gateway.call(api.StandbyStatus())
        self._exposition.add(CONSOLE_PREFIX, ROLE_METRICS, [(site.role, {})])
        self._exposition.add(CONSOLE_PREFIX, SITE_METRICS, [(site, {})])
        if self._node.running:
            add_link_counts(self._exposition, self._links)

    @cached_property
    def _links(self) -> list[LinkRow]:
        """This node's links. The first running node also reports those that run nowhere."""
        first = min([self._node.name, *(peer.name for peer in self._peers if peer.running)])
        return [
            link
            for link in self._gateway.call(api.ListLinks())
            if (link.node or first) == self._node.name and (not self._vhosts or link.vhost in self._vhosts)
        ]

    def _nodes(self) -> Labeled[Node]:
        return [(self._node, {})]

    def _queues_by_leader(self) -> Labeled[Collection[Queue]]:
        if self._has_uncounted_queues and not any(queue.depth for queue in self._led_queues):
            return []  # No node exports a queue without a leader, so the cluster would appear to be empty.
        return [(self._led_queues, {})]

    def _queues(self) -> Labeled[Queue]:
        return [
            (queue, {"vhost": queue.vhost, "queue": queue.name})
            for queue in self._led_queues
            if not self._vhosts or queue.vhost in self._vhosts
        ]

    def _connections(self) -> Labeled[Connection]:
        # RabbitMQ also uses the label "channel" for connections.
        return [(row, {"channel": row.id}) for row in self._read_clients(api.ListConnections)]

    def _channels(self) -> Labeled[Channel]:
        channels = self._read_clients(api.ListChannels)
        return [(row, {"channel": f"{row.connection}.{row.number}"}) for row in channels]

    def _exchanges(self) -> Labeled[ExchangeRow]:
        return [
            (ExchangeRow(*row[:2], **exchange_statistics(row[2:])), {"vhost": row[0], "exchange": row[1]})
            for row in self._gateway.call(api.ExchangeTrafficHere())
            if not self._vhosts or row[0] in self._vhosts
        ]

    def _read_clients[Client: (Connection, Channel)](
        self, listing: Callable[[Query], api.Command[Listing[Client]]]
    ) -> Iterable[Client]:
        rows = all_rows(lambda query: self._gateway.call(listing(query)), replace(ALL, node=self._node.name))
        # A client can appear on two pages if others connect in between, and Prometheus rejects duplicates.
        return {
            row.id if isinstance(row, Connection) else (row.connection, row.number): row for row in rows
        }.values()
