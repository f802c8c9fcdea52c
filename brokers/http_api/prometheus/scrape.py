"""Collects the metrics of one node for the three endpoints of RabbitMQ's Prometheus plugin.

As in RabbitMQ, a node reports only its own clients and the queues that it leads, so that a sum over all nodes
counts each object once. Samples have no node label: dashboards join on ``rabbitmq_identity_info``.
"""

from __future__ import annotations

from collections.abc import Collection, Iterator, Mapping
from typing import Final, TypeVar

from brokers.engine import RABBITMQ_VERSION
from brokers.engine.control.definition_rows import Exchange
from brokers.engine.control.paging import read_all
from brokers.engine.control.rows import Channel, Connection, Node, Queue, Row, parse_row
from brokers.engine.control.traffic_rows import EXCHANGE_STATISTICS
from brokers.engine.core.metadata.topology import CONSOLE_VHOST
from brokers.http_api.gateway import Gateway
from brokers.http_api.prometheus import nodes
from brokers.http_api.prometheus.clients import CHANNEL_FAMILIES, CONNECTION_FAMILIES
from brokers.http_api.prometheus.exchanges import EXCHANGE_FAMILY, EXCHANGE_METRICS
from brokers.http_api.prometheus.exposition import (
    CONSOLE_PREFIX,
    DETAILED_PREFIX,
    RABBITMQ_PREFIX,
    ExportedMetric,
    Exposition,
)
from brokers.http_api.prometheus.queues import AGGREGATED_METRICS, QUEUE_FAMILIES, add_queue_info, sum_metric

T = TypeVar("T")

CLUSTER_PREFIX: Final = "rabbitmq_cluster_"
LINK_UP: Final = 3
"""The value of ``erlang_vm_dist_node_state`` for an established link."""
_OBJECT_FAMILIES: Final = (*QUEUE_FAMILIES, *CONNECTION_FAMILIES, *CHANNEL_FAMILIES, EXCHANGE_FAMILY)
_NODE_ONLY_FAMILIES: Final = tuple(family for family in nodes.NODE_FAMILIES if family not in _OBJECT_FAMILIES)


class Scrape:
    """One scrape of the gateway's node. The constructor and the methods raise ``ControlError``."""

    def __init__(self, gateway: Gateway) -> None:
        self._gateway = gateway
        self._exposition = Exposition()
        snapshot = gateway.snapshot()
        self._cluster: Row = snapshot["cluster"]
        self._peers = {row["name"]: parse_row(Node, row) for row in snapshot["nodes"]}
        self._node = self._peers.pop(gateway.node)
        self._queues = [
            Queue.from_row(row)
            for row in snapshot["queues"]
            if row["leader"] == gateway.node and row["vhost"] != CONSOLE_VHOST
        ]

    def export_aggregated(self) -> Exposition:
        """Export ``/metrics``, whose size does not depend on the number of queues and clients."""
        self._add_identity("aggregated")
        self._add_node(nodes.NODE_FAMILIES)
        for counter in nodes.CHANNEL_TOTALS:
            self._exposition.add_metric(counter, self._node, {}, RABBITMQ_PREFIX)
        for metric in AGGREGATED_METRICS:
            if (total := sum_metric(metric, self._queues)) is not None:
                self._exposition.add_sample(
                    RABBITMQ_PREFIX + metric.name, metric.help, total, {}, metric.type
                )
        return self._exposition

    def export_per_object(self) -> Exposition:
        """Export ``/metrics/per-object``: samples for each queue, exchange and client instead of sums."""
        self._add_identity("per-object")
        self._add_node(_NODE_ONLY_FAMILIES)
        self._exposition.add_sample(f"{RABBITMQ_PREFIX}queues", "Queues", len(self._queues), {})
        self._add_objects(_OBJECT_FAMILIES, (), RABBITMQ_PREFIX)
        return self._exposition

    def export_detailed(self, families: Collection[str], vhosts: Collection[str]) -> Exposition:
        """Export ``/metrics/detailed``. As in RabbitMQ, unknown families are ignored.

        ``vhosts`` filters the queues and exchanges, and is empty for all virtual hosts.
        """
        self._add_identity("detailed")
        for family in _NODE_ONLY_FAMILIES:
            if family in families:
                nodes.add_family(self._exposition, family, self._node, {}, DETAILED_PREFIX)
        self._add_objects(families, vhosts, DETAILED_PREFIX)
        if "exchange_names" in families or "exchange_bindings" in families:
            self._add_exchanges(families)
        if "vhost_status" in families:
            # A virtual host has no process of its own: it runs whenever its node does.
            for vhost in self._gateway.call("list_vhosts"):
                self._exposition.add_sample(
                    f"{CLUSTER_PREFIX}vhost_status",
                    "1 if the virtual host is running",
                    self._node.running,
                    {"vhost": vhost["name"]},
                )
        return self._exposition

    def _add_identity(self, endpoint: str) -> None:
        identity = {
            "rabbitmq_node": self._node.name,
            "rabbitmq_cluster": self._cluster["name"],
            "rabbitmq_cluster_permanent_id": self._cluster["id"],
            "rabbitmq_endpoint": endpoint,
        }
        build = {
            "rabbitmq_version": RABBITMQ_VERSION,
            "product_name": "mqconsole",
            "product_version": self._node.version or "",
        }
        add = self._exposition.add_sample
        add(f"{RABBITMQ_PREFIX}identity_info", "Node and cluster identity", 1, identity)
        add(f"{RABBITMQ_PREFIX}build_info", "Product and version of the node", 1, build)

    def _add_node(self, families: Collection[str]) -> None:
        for family in families:
            nodes.add_family(self._exposition, family, self._node, {}, RABBITMQ_PREFIX)
        for metric in nodes.EXTRA_METRICS:
            self._exposition.add_metric(metric, self._node, {}, CONSOLE_PREFIX)
        members = [peer for peer in self._peers.values() if not peer.joining]
        self._exposition.add_sample(
            f"{RABBITMQ_PREFIX}unreachable_cluster_peers_count",
            "Cluster members that this node cannot reach",
            sum(peer.state == "down" for peer in members),
            {},
        )
        for peer in members:
            if peer.state != "down":
                self._exposition.add_sample(
                    "erlang_vm_dist_node_state",
                    "3 for each peer that this node reaches (named for compatibility with RabbitMQ)",
                    LINK_UP,
                    {"peer": peer.name},
                )

    def _add_objects(self, families: Collection[str], vhosts: Collection[str], prefix: str) -> None:
        if queue_metrics := _select(QUEUE_FAMILIES, families):
            for queue in self._queues:
                if not vhosts or queue.vhost in vhosts:
                    labels = {"vhost": queue.vhost, "queue": queue.name}
                    add_queue_info(self._exposition, queue, labels, prefix)
                    for queue_metric in queue_metrics:
                        self._exposition.add_metric(queue_metric, queue, labels, prefix)
        if connection_metrics := _select(CONNECTION_FAMILIES, families):
            for connection in self._read_clients(Connection, "list_connections"):
                for connection_metric in connection_metrics:
                    # RabbitMQ also uses the label "channel" for connections.
                    self._exposition.add_metric(
                        connection_metric, connection, {"channel": connection.id}, prefix
                    )
        if channel_metrics := _select(CHANNEL_FAMILIES, families):
            for channel in self._read_clients(Channel, "list_channels"):
                labels = {"channel": f"{channel.connection}.{channel.number}"}
                for channel_metric in channel_metrics:
                    self._exposition.add_metric(channel_metric, channel, labels, prefix)
        if EXCHANGE_FAMILY in families:
            self._add_exchange_traffic(vhosts, prefix)

    def _add_exchange_traffic(self, vhosts: Collection[str], prefix: str) -> None:
        for vhost, name, *values in self._gateway.call("exchange_traffic_here"):
            if not vhosts or vhost in vhosts:
                exchange = Exchange(vhost, name, **dict(zip(EXCHANGE_STATISTICS, values, strict=True)))
                for metric in EXCHANGE_METRICS:
                    self._exposition.add_metric(metric, exchange, {"vhost": vhost, "exchange": name}, prefix)

    def _read_clients(self, kind: type[T], method: str) -> Iterator[T]:
        rows = read_all(lambda query: self._gateway.call(method, **query), node=self._node.name)
        # A client can appear on two pages if others connect in between, and Prometheus rejects duplicates.
        unique = {(row.get("id"), row.get("connection"), row.get("number")): row for row in rows}
        return (parse_row(kind, row) for row in unique.values())

    def _add_exchanges(self, families: Collection[str]) -> None:
        add = self._exposition.add_sample
        for exchange in read_all(lambda query: self._gateway.call("find_exchanges", query=query)):
            if not exchange["name"]:
                continue
            labels = {"vhost": exchange["vhost"], "exchange": exchange["name"], "type": exchange["type"]}
            if "exchange_names" in families:
                add(f"{CLUSTER_PREFIX}exchange_name", "1 for each exchange", 1, labels)
            if "exchange_bindings" in families:
                add(
                    f"{CLUSTER_PREFIX}exchange_bindings",
                    "Bindings of the exchange",
                    exchange["bindings_from"],
                    labels,
                )


def _select(
    by_family: Mapping[str, tuple[ExportedMetric[T], ...]], families: Collection[str]
) -> list[ExportedMetric[T]]:
    """Return the metrics of ``families``. A metric that is in several of them is returned once."""
    return list(
        dict.fromkeys(metric for family in by_family if family in families for metric in by_family[family])
    )
