"""Decides which metrics each endpoint of RabbitMQ's Prometheus plugin contains."""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections.abc import Collection, Mapping, Set
from typing import ClassVar, Final

from brokers.embedded.engine import PRODUCT_NAME, RABBITMQ_VERSION
from brokers.embedded.engine.control.definition_rows import ExchangeRow
from brokers.embedded.engine.control.rows import Channel, Connection, Node, Queue
from brokers.embedded.http_api.node_names import NodeNames
from brokers.embedded.http_api.prometheus.exposition import (
    CONSOLE_PREFIX,
    DETAILED_PREFIX,
    RABBITMQ_PREFIX,
    ExportedMetric,
    Exposition,
    Labeled,
    Labels,
    aggregate,
)
from brokers.embedded.http_api.prometheus.histograms import (
    HISTOGRAM_FAMILY,
    NODE_HISTOGRAMS,
    PERCENTILE_FAMILY,
    QUEUE_HISTOGRAMS,
    QUEUE_PERCENTILES,
    RECEIVED_SIZES,
)
from brokers.embedded.http_api.prometheus.nodes import (
    AMQP_LABELS,
    NODE_FAMILIES,
    VHOST_METRICS,
    queue_type_metrics,
)
from brokers.embedded.http_api.prometheus.objects import (
    CHANNEL_FAMILIES,
    CONNECTION_FAMILIES,
    EXCHANGE_FAMILIES,
)
from brokers.embedded.http_api.prometheus.queues import AGGREGATED_METRICS, QUEUE_FAMILIES

OBJECT_FAMILIES: Final = (
    *QUEUE_FAMILIES,
    PERCENTILE_FAMILY,
    HISTOGRAM_FAMILY,
    *CONNECTION_FAMILIES,
    *CHANNEL_FAMILIES,
    *EXCHANGE_FAMILIES,
)


class Exporter(ABC):
    """Adds the metrics of one scrape to ``exposition``. A subclass supplies the objects and their labels."""

    per_object_families: ClassVar[Set[str]] = frozenset(OBJECT_FAMILIES) - {HISTOGRAM_FAMILY}
    """The families that ``/metrics/per-object`` exports for each object. Histograms have too many series."""

    def __init__(self, exposition: Exposition, cluster_name: str, cluster_id: str) -> None:
        self._exposition = exposition
        self._names = NodeNames({})
        self._identity = {"rabbitmq_cluster": cluster_name, "rabbitmq_cluster_permanent_id": cluster_id}

    def add_aggregated(self) -> None:
        """Add the content of ``/metrics``, whose size does not depend on the number of queues and clients."""
        self._add_nodes("aggregated", NODE_FAMILIES.keys(), RABBITMQ_PREFIX)
        self._add_status()
        groups = self._queues_by_leader()
        all_queues = [queue for queues, _ in groups for queue in queues]
        # A node without queues must not report 0 for a value that the cluster does not provide.
        sums = [
            aggregate(metric, sum, empty=0)
            for metric in AGGREGATED_METRICS
            if not all_queues or any(metric.value(queue) is not None for queue in all_queues)
        ]
        self._exposition.add(RABBITMQ_PREFIX, sums, groups)

    def add_per_object(self) -> None:
        """Add the content of ``/metrics/per-object``: samples for each object instead of sums."""
        self._add_nodes("per-object", NODE_FAMILIES.keys() - self.per_object_families, RABBITMQ_PREFIX)
        self._add_status()
        self._add_objects(self.per_object_families, RABBITMQ_PREFIX)

    def add_detailed(self, families: Set[str]) -> None:
        """Add the content of ``/metrics/detailed``. As in RabbitMQ, unknown families are ignored.

        Only the identity and build metrics share names with ``/metrics``, so both endpoints can be scraped.
        """
        self._add_nodes("detailed", families - set(OBJECT_FAMILIES), DETAILED_PREFIX)
        self._add_objects(families, DETAILED_PREFIX)

    def _add_nodes(self, endpoint: str, families: Set[str], prefix: str) -> None:
        add = self._exposition.add_sample
        for node, labels in self._nodes():
            # RabbitMQ's Grafana dashboards join on these two metrics.
            name = self._names.public(node.name)
            identity = {**labels, **self._identity, "rabbitmq_node": name, "rabbitmq_endpoint": endpoint}
            build = {**labels, **self._version_labels(node)}
            add(f"{RABBITMQ_PREFIX}identity_info", "Node and cluster identity", 1, identity)
            add(f"{RABBITMQ_PREFIX}build_info", "Product and version of the node", 1, build)
            metrics = _select(NODE_FAMILIES, families)
            for queue_type in node.queue_totals if "global" in families else ():
                metrics += queue_type_metrics(queue_type)
            self._exposition.add(prefix, metrics, [(node, labels)])
            if endpoint != "detailed":
                vhosts = {
                    *node.memory_by_vhost,
                    *node.stored_by_vhost,
                    *(item.vhost for item in node.restrictions),
                }
                pairs = [((node, vhost), {**labels, "vhost": vhost}) for vhost in sorted(vhosts)]
                self._exposition.add(CONSOLE_PREFIX, VHOST_METRICS, pairs)
                self._exposition.add_histograms(CONSOLE_PREFIX, NODE_HISTOGRAMS, [(node, labels)])
                self._exposition.add_histograms(prefix, [RECEIVED_SIZES], [(node, {**labels, **AMQP_LABELS})])

    def _add_objects(self, families: Set[str], prefix: str) -> None:
        """Add the metrics of ``families``. Objects are read only if one of their families is selected."""
        if queue_metrics := _select(QUEUE_FAMILIES, families):
            queues = self._queues()
            for queue, labels in queues:
                info = {**labels, "queue_type": f"rabbit_{queue.type}_queue", "membership": "leader"}
                self._exposition.add_sample(f"{prefix}queue_info", "Queue type", 1, info)
            self._exposition.add(prefix, queue_metrics, queues)
        if PERCENTILE_FAMILY in families:
            self._exposition.add(CONSOLE_PREFIX, QUEUE_PERCENTILES, self._queues())
        if HISTOGRAM_FAMILY in families:
            self._exposition.add_histograms(CONSOLE_PREFIX, QUEUE_HISTOGRAMS, self._queues())
        if connection_metrics := _select(CONNECTION_FAMILIES, families):
            self._exposition.add(prefix, connection_metrics, self._connections())
        if channel_metrics := _select(CHANNEL_FAMILIES, families):
            self._exposition.add(prefix, channel_metrics, self._channels())
        if exchange_metrics := _select(EXCHANGE_FAMILIES, families):
            self._exposition.add(prefix, exchange_metrics, self._exchanges())

    @abstractmethod
    def _add_status(self) -> None:
        """Add the metrics that belong to no family, and are therefore not part of ``/metrics/detailed``."""

    def _version_labels(self, node: Node) -> Labels:
        product = {"product_name": PRODUCT_NAME, "product_version": node.version or ""}
        return {"rabbitmq_version": RABBITMQ_VERSION, **product}

    @abstractmethod
    def _nodes(self) -> Labeled[Node]: ...

    @abstractmethod
    def _queues_by_leader(self) -> Labeled[Collection[Queue]]: ...

    @abstractmethod
    def _queues(self) -> Labeled[Queue]: ...

    @abstractmethod
    def _connections(self) -> Labeled[Connection]: ...

    @abstractmethod
    def _channels(self) -> Labeled[Channel]: ...

    @abstractmethod
    def _exchanges(self) -> Labeled[ExchangeRow]: ...


def _select[T](
    by_family: Mapping[str, tuple[ExportedMetric[T], ...]], families: Set[str]
) -> list[ExportedMetric[T]]:
    """Return the metrics of ``families``. A metric that is in several of them is returned once."""
    return list(
        dict.fromkeys(metric for family in by_family if family in families for metric in by_family[family])
    )
