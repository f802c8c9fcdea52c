"""Builds the aggregated, per-object and detailed responses, as RabbitMQ's exporter does."""

from __future__ import annotations

import logging
from collections.abc import Collection, Set
from typing import Final

from django.db import Error

from brokers.adapters.errors import ClusterError
from brokers.adapters.listing import Query
from brokers.http_api.prometheus import nodes
from brokers.http_api.prometheus.clients import CHANNEL_FAMILIES, CONNECTION_FAMILIES
from brokers.http_api.prometheus.exchanges import EXCHANGE_FAMILY, EXCHANGE_METRICS
from brokers.http_api.prometheus.exposition import (
    CONSOLE_PREFIX,
    DETAILED_PREFIX,
    RABBITMQ_PREFIX,
    Exposition,
)
from brokers.http_api.prometheus.queues import QUEUE_FAMILIES
from brokers.live.state import State
from brokers.live.watcher import get_state, restart_if_reconfigured
from brokers.models import Cluster
from monitoring.prometheus import broker, clients, console, queues

logger = logging.getLogger(__name__)

REPLICA_FAMILY: Final = "replica_metrics"
"""A family that RabbitMQ does not have, with one sample per replica."""
EXTRA_QUEUE_FAMILY: Final = "mqconsole_queue_metrics"
"""The family of queue metrics that RabbitMQ does not have."""

FAMILIES: Final = tuple(
    dict.fromkeys(
        (
            *QUEUE_FAMILIES,
            EXTRA_QUEUE_FAMILY,
            REPLICA_FAMILY,
            *CONNECTION_FAMILIES,
            *CHANNEL_FAMILIES,
            EXCHANGE_FAMILY,
            *nodes.NODE_FAMILIES,
        ),
    )
)
"""The families that ``/metrics/detailed`` accepts."""
_DETAILED_NODE_FAMILIES: Final = tuple(
    family for family in nodes.NODE_FAMILIES if family not in CONNECTION_FAMILIES
)


def export_all(clusters: Collection[Cluster], selection: broker.ExportedQueues | None = None) -> Exposition:
    """Export console, cluster and node metrics. Queues are aggregated unless ``selection`` is given."""
    exposition = Exposition()
    _add_console(exposition, clusters)
    for cluster, state in _reachable_states(exposition, clusters):
        broker.add_identity(exposition, cluster.slug, state, "per-object" if selection else "aggregated")
        broker.add_node_metrics(exposition, cluster.slug, state, nodes.NODE_FAMILIES, RABBITMQ_PREFIX)
        broker.add_extra_node_metrics(exposition, cluster.slug, state)
        broker.add_cluster_metrics(exposition, cluster.slug, state)
        if selection:
            _add_queues(exposition, cluster.slug, state, selection, FAMILIES, RABBITMQ_PREFIX)
        else:
            broker.add_aggregated_queue_metrics(exposition, cluster.slug, state)
    return exposition


def export_detailed(
    clusters: Collection[Cluster], selection: broker.ExportedQueues, families: Set[str]
) -> Exposition:
    """Export the requested ``families`` (from ``FAMILIES``) per queue, connection and channel.

    Only the identity and build metrics share names with the aggregated endpoint, so both can be scraped.
    """
    exposition = Exposition()
    for cluster, state in _load_states(clusters):
        if state.connection_error is not None:
            continue
        broker.add_identity(exposition, cluster.slug, state, "detailed")
        node_families = [family for family in _DETAILED_NODE_FAMILIES if family in families]
        broker.add_node_metrics(exposition, cluster.slug, state, node_families, DETAILED_PREFIX)
        if not families.isdisjoint({*QUEUE_FAMILIES, EXTRA_QUEUE_FAMILY, REPLICA_FAMILY}):
            _add_queues(exposition, cluster.slug, state, selection, families, DETAILED_PREFIX)
        _add_clients(exposition, cluster, selection, families)
        if EXCHANGE_FAMILY in families:
            _add_exchanges(exposition, cluster, selection)
    return exposition


def _add_console(exposition: Exposition, clusters: Collection[Cluster]) -> None:
    console.add_process_metrics(exposition)
    try:
        console.add_stored_metrics(exposition, clusters)
    except Error:
        logger.exception("The database is unavailable; exporting metrics without stored data")
        console.add_database_up(exposition, False)
    else:
        console.add_database_up(exposition, True)


def export_without_database() -> Exposition:
    """Export the metrics that are available when the list of clusters cannot be read."""
    exposition = Exposition()
    console.add_process_metrics(exposition)
    console.add_database_up(exposition, False)
    return exposition


def _reachable_states(exposition: Exposition, clusters: Collection[Cluster]) -> list[tuple[Cluster, State]]:
    """Add the availability of all clusters, and return the reachable ones with their states."""
    states = _load_states(clusters)
    for cluster, state in states:
        broker.add_availability(exposition, cluster.slug, state)
    return [(cluster, state) for cluster, state in states if state.connection_error is None]


def _load_states(clusters: Collection[Cluster]) -> list[tuple[Cluster, State]]:
    for cluster in clusters:
        restart_if_reconfigured(cluster)
    return [(cluster, get_state(cluster)) for cluster in clusters]


def _add_queues(
    exposition: Exposition,
    cluster: str,
    state: State,
    selection: broker.ExportedQueues,
    families: Collection[str],
    prefix: str,
) -> None:
    selected, omitted = selection.select(state)
    selected_metrics = [
        metric for family, metrics in QUEUE_FAMILIES.items() if family in families for metric in metrics
    ]
    if selected_metrics:
        broker.add_queue_types(exposition, cluster, selected, prefix)
        broker.add_per_queue_metrics(exposition, cluster, selected, dict.fromkeys(selected_metrics), prefix)
    if EXTRA_QUEUE_FAMILY in families:
        extra_metrics = (*queues.EXTRA_METRICS, queues.missing_replicas_metric(len(state.nodes)))
        broker.add_per_queue_metrics(exposition, cluster, selected, extra_metrics, CONSOLE_PREFIX)
    if REPLICA_FAMILY in families:
        broker.add_per_replica_metrics(exposition, cluster, selected)
    broker.add_truncated_count(exposition, cluster, "queue", omitted)


def _add_clients(
    exposition: Exposition, cluster: Cluster, selection: broker.ExportedQueues, families: Set[str]
) -> None:
    if families.isdisjoint({*CONNECTION_FAMILIES, *CHANNEL_FAMILIES}):
        return
    try:
        omitted = clients.add_client_metrics(
            exposition, cluster.slug, cluster.adapter().clients(), selection, families
        )
    except ClusterError as error:
        logger.warning("Cannot export the client metrics of cluster %s: %s", cluster.slug, error)
        return
    for kind, count in omitted.items():
        broker.add_truncated_count(exposition, cluster.slug, kind, count)


def _add_exchanges(exposition: Exposition, cluster: Cluster, selection: broker.ExportedQueues) -> None:
    """Add the counters of the exchanges that have received the most messages."""
    topology = cluster.adapter().topology()
    try:
        listings = [
            topology.exchanges_with_statistics(
                Query(vhost=vhost, sort="published", descending=True, count=selection.max_count)
            )
            for vhost in selection.vhosts or ("",)
        ]
    except ClusterError as error:
        logger.warning("Cannot export the exchange metrics of cluster %s: %s", cluster.slug, error)
        return
    if any(listing.silent for listing in listings):
        return  # Prometheus would take the lower sums for a counter reset.
    for exchange in (row for listing in listings for row in listing.rows):
        labels = {"cluster": cluster.slug, "vhost": exchange.vhost, "exchange": exchange.name}
        for metric in EXCHANGE_METRICS:
            exposition.add_metric(metric, exchange, labels, DETAILED_PREFIX)
    omitted = sum(listing.total - len(listing.rows) for listing in listings)
    broker.add_truncated_count(exposition, cluster.slug, "exchange", omitted)
