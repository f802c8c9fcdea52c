"""Supplies the objects of whole clusters to the exporter, and adds the console's own metrics."""

from __future__ import annotations

import logging
from collections import defaultdict
from collections.abc import Callable, Collection, Set
from dataclasses import dataclass
from functools import cached_property
from typing import Final

from django.db import Error

from brokers.adapters.interfaces.clients import Channel, Connection
from brokers.adapters.interfaces.topology import ExchangeRow
from brokers.adapters.listing import Listing, Query
from brokers.domain.errors import ClusterError
from brokers.domain.types import Node, Queue, Replica
from brokers.embedded.http_api.prometheus.exporter import OBJECT_FAMILIES, Exporter
from brokers.embedded.http_api.prometheus.exposition import CONSOLE_PREFIX, Exposition, Labeled, Labels
from brokers.embedded.http_api.prometheus.histograms import PERCENTILE_FAMILY
from brokers.embedded.http_api.prometheus.nodes import EXTRA_METRICS, NODE_FAMILIES
from brokers.embedded.http_api.prometheus.queues import QUEUE_FAMILIES
from brokers.embedded.http_api.prometheus.site import ROLE_METRICS
from brokers.framework.live.state import State
from brokers.framework.live.watcher import get_state, restart_if_reconfigured
from brokers.models import Cluster
from brokers.text.patterns.wildcards import matcher
from monitoring.diagnosis.sources import list_dead_letter_queues
from monitoring.prometheus import console
from monitoring.prometheus.clusters import AVAILABILITY_METRICS, CLUSTER_METRICS
from monitoring.prometheus.queues import (
    EXTRA_QUEUE_FAMILY,
    NODE_LAG_METRICS,
    REPLICA_FAMILY,
    REPLICA_LAG_METRICS,
    extra_queue_metrics,
)

logger = logging.getLogger(__name__)


FAMILIES: Final = tuple(dict.fromkeys((*OBJECT_FAMILIES, EXTRA_QUEUE_FAMILY, REPLICA_FAMILY, *NODE_FAMILIES)))
"""The families that ``/metrics/detailed`` accepts."""
NO_NODE: Final = ""
"""The node label of queues without a leader."""


@dataclass(frozen=True, slots=True)
class Selection:
    """Selects the queues and other objects that get their own Prometheus series."""

    max_count: int = 0
    """The max number of objects of each kind."""
    vhosts: frozenset[str] = frozenset()
    """Empty means all virtual hosts."""
    queue_pattern: str = "*"


class ClusterExporter(Exporter):
    """Exports one reachable cluster from the console's live state."""

    # Clients and exchanges require a request to each node, so only /metrics/detailed has them.
    per_object_families = frozenset({*QUEUE_FAMILIES, PERCENTILE_FAMILY, EXTRA_QUEUE_FAMILY, REPLICA_FAMILY})

    def __init__(self, exposition: Exposition, cluster: Cluster, state: State, selection: Selection) -> None:
        super().__init__(exposition, state.cluster_name or cluster.slug, cluster.slug)
        self._cluster = cluster
        self._state = state
        self._selection = selection
        # The watcher thread changes the state's dictionaries.
        self._all_nodes = state.nodes.copy()
        self._all_queues = state.queues.copy().values()

    def _labels(self, **labels: str) -> Labels:
        return {"cluster": self._cluster.slug, **labels}

    def _add_status(self) -> None:
        replicas: defaultdict[str, list[Replica]] = defaultdict(list)
        for queue in self._all_queues:
            for replica in queue.replicas:
                replicas[replica.node].append(replica)
        for name, node in self._all_nodes.items():
            self._exposition.add(CONSOLE_PREFIX, EXTRA_METRICS, [(node, self._labels(node=name))])
            self._exposition.add(
                CONSOLE_PREFIX, NODE_LAG_METRICS, [(replicas[name], self._labels(node=name))]
            )
        self._exposition.add(CONSOLE_PREFIX, CLUSTER_METRICS, [(self._state, self._labels())])
        self._exposition.add(CONSOLE_PREFIX, ROLE_METRICS, [(self._state.site_role, self._labels())])

    def _add_objects(self, families: Set[str], prefix: str) -> None:
        super()._add_objects(families, prefix)
        if EXTRA_QUEUE_FAMILY in families:
            metrics = extra_queue_metrics(
                len(self._all_nodes), lambda queue: queue.key in self._dead_letter_keys
            )
            self._exposition.add(CONSOLE_PREFIX, metrics, self._queues())
        if REPLICA_FAMILY in families:
            followers = [
                (replica, {**labels, "node": replica.node})
                for queue, labels in self._queues()
                for replica in queue.replicas
                if replica.role != "leader"
            ]
            self._exposition.add(CONSOLE_PREFIX, REPLICA_LAG_METRICS, followers)

    def _version_labels(self, node: Node) -> Labels:
        if self._cluster.kind == Cluster.Kind.EMBEDDED:
            return super()._version_labels(node)
        version = node.version or ""
        return {"rabbitmq_version": version, "product_name": "RabbitMQ", "product_version": version}

    def _nodes(self) -> Labeled[Node]:
        return [(node, self._labels(node=name)) for name, node in self._all_nodes.items() if node.running]

    def _queues_by_leader(self) -> Labeled[Collection[Queue]]:
        by_leader: dict[str, list[Queue]] = {node: [] for node in (*self._all_nodes, NO_NODE)}
        for queue in self._all_queues:
            by_leader.setdefault(queue.leader or NO_NODE, []).append(queue)
        return [(queues, self._labels(node=node)) for node, queues in by_leader.items()]

    def _queues(self) -> Labeled[Queue]:
        return self._selected_queues

    @cached_property
    def _selected_queues(self) -> Labeled[Queue]:
        """The queues to export individually, with their labels. Cached, so omitted queues are reported once."""
        vhosts = self._selection.vhosts
        matches = matcher(self._selection.queue_pattern)
        matching = [
            queue
            for queue in self._all_queues
            if (not vhosts or queue.vhost in vhosts) and matches(queue.name)
        ]
        selected = sorted(matching, key=lambda queue: queue.key)[: self._selection.max_count]
        self._add_omitted("queue", len(matching) - len(selected))
        return [
            (queue, self._labels(node=queue.leader or NO_NODE, vhost=queue.vhost, queue=queue.name))
            for queue in selected
        ]

    @cached_property
    def _dead_letter_keys(self) -> set[tuple[str, str]]:
        return {row.key for row in list_dead_letter_queues(self._cluster)}

    def _connections(self) -> Labeled[Connection]:
        rows = self._read(
            "connection", lambda: [self._cluster.adapter().clients().connections(self._query())]
        )
        return [(row, self._client_labels(row, connection=row.id)) for row in rows]

    def _channels(self) -> Labeled[Channel]:
        rows = self._read("channel", lambda: [self._cluster.adapter().clients().channels(self._query())])
        return [
            (row, self._client_labels(row, connection=row.connection, channel=str(row.number)))
            for row in rows
        ]

    def _query(self) -> Query:
        vhosts = self._selection.vhosts
        return Query(count=self._selection.max_count, vhost=min(vhosts) if len(vhosts) == 1 else "")

    def _client_labels(self, client: Connection | Channel, **labels: str) -> Labels:
        return self._labels(node=client.node, vhost=client.vhost, user=client.user, **labels)

    def _exchanges(self) -> Labeled[ExchangeRow]:
        rows = self._read("exchange", self._list_busiest_exchanges)
        return [(row, self._labels(vhost=row.vhost, exchange=row.name)) for row in rows]

    def _list_busiest_exchanges(self) -> list[Listing[ExchangeRow]]:
        topology = self._cluster.adapter().topology()
        listings = [
            topology.exchanges_with_statistics(
                Query(vhost=vhost, sort="published", descending=True, count=self._selection.max_count)
            )
            for vhost in self._selection.vhosts or ("",)
        ]
        # Without the counts of one node, Prometheus would take the lower sums for a counter reset.
        return [] if any(listing.silent for listing in listings) else listings

    def _read[T](self, kind: str, list_objects: Callable[[], list[Listing[T]]]) -> list[T]:
        """Fetch the objects to export. A cluster error gives an empty list, so that the scrape still succeeds."""
        try:
            listings = list_objects()
        except ClusterError as error:
            logger.warning("Cannot export the %s metrics of cluster %s: %s", kind, self._cluster.slug, error)
            return []
        if listings:
            self._add_omitted(kind, sum(listing.total - len(listing.rows) for listing in listings))
        return [row for listing in listings for row in listing.rows]

    def _add_omitted(self, kind: str, count: int) -> None:
        help = "Objects omitted from this scrape because of the export limit"
        self._exposition.add_sample(
            f"{CONSOLE_PREFIX}metrics_truncated", help, count, self._labels(kind=kind)
        )


def export_all(clusters: Collection[Cluster], selection: Selection | None = None) -> Exposition:
    """Export console, cluster and node metrics. Queues are aggregated unless ``selection`` is given."""
    exposition = Exposition()
    console.add_process_metrics(exposition)
    try:
        console.add_stored_metrics(exposition, clusters)
    except Error:
        logger.exception("The database is unavailable; exporting metrics without stored data")
        console.add_database_up(exposition, False)
    else:
        console.add_database_up(exposition, True)
    for cluster, state in _load_states(clusters):
        exposition.add(CONSOLE_PREFIX, AVAILABILITY_METRICS, [(state, {"cluster": cluster.slug})])
        if state.connection_error is not None:
            continue
        if selection is None:
            ClusterExporter(exposition, cluster, state, Selection()).add_aggregated()
        else:
            ClusterExporter(exposition, cluster, state, selection).add_per_object()
    return exposition


def export_detailed(clusters: Collection[Cluster], selection: Selection, families: Set[str]) -> Exposition:
    """Export the requested ``families``, which are from ``FAMILIES``."""
    exposition = Exposition()
    for cluster, state in _load_states(clusters):
        if state.connection_error is None:
            ClusterExporter(exposition, cluster, state, selection).add_detailed(families)
    return exposition


def export_without_database() -> Exposition:
    """Export the metrics that are available when the list of clusters cannot be read."""
    exposition = Exposition()
    console.add_process_metrics(exposition)
    console.add_database_up(exposition, False)
    return exposition


def _load_states(clusters: Collection[Cluster]) -> list[tuple[Cluster, State]]:
    for cluster in clusters:
        restart_if_reconfigured(cluster)
    return [(cluster, get_state(cluster)) for cluster in clusters]
