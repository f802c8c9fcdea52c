"""Finds the connections and queues of Celery workers among the broker's consumers."""

from __future__ import annotations

from collections import defaultdict
from dataclasses import dataclass, replace

from brokers.adapters.interfaces.cluster import Cluster
from brokers.adapters.listing import all_rows
from brokers.domain.types import CELERY_CONSUMER_TAG, is_helper_name, name_worker


@dataclass(frozen=True, slots=True)
class WorkerConnection:
    """A connection on which a Celery worker consumes."""

    id: str
    worker: str
    """The name of the worker. Empty if its remote control is disabled."""
    queues: frozenset[str]
    node: str
    peer: str


def list_worker_connections(cluster: Cluster, vhost: str) -> list[WorkerConnection]:
    """Return the workers that consume in ``vhost``, without sending them anything. Raises ``ClusterError``."""
    clients = cluster.clients()
    by_connection = defaultdict(list)
    for consumer in all_rows(lambda query: clients.consumers(replace(query, vhost=vhost))):
        if consumer.connection and CELERY_CONSUMER_TAG.fullmatch(consumer.tag):
            by_connection[consumer.connection].append(consumer)
    connections = []
    for connection_id, consumers in by_connection.items():
        # A worker consumes its control queue, which has its name, on the same connection as its tasks.
        worker = max(name_worker(consumer.queue) for consumer in consumers)
        queues = frozenset(consumer.queue for consumer in consumers if not is_helper_name(consumer.queue))
        if worker or queues:
            connections.append(
                WorkerConnection(connection_id, worker, queues, consumers[0].node, consumers[0].peer)
            )
    return connections


def list_connection_ids(cluster: Cluster, vhost: str) -> set[str]:
    """Return the IDs of all open connections to ``vhost``. Raises ``ClusterError``."""
    clients = cluster.clients()
    return {row.id for row in all_rows(lambda query: clients.connections(replace(query, vhost=vhost)))}
