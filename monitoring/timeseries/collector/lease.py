"""A lease that allows only one active collector per cluster, across all machines."""

from __future__ import annotations

from datetime import timedelta
from typing import Final

from brokers.domain.errors import ClusterError
from brokers.framework.db import leases
from brokers.framework.live.watcher import statistics_of
from brokers.models import Cluster
from monitoring.models.series import Collection
from monitoring.timeseries import store
from monitoring.timeseries.live import node_summary_values

LEASE_DURATION: Final = timedelta(seconds=15)


class LeaseLost(Exception):
    """Another collector holds the lease for the cluster."""


def acquire(cluster: Cluster, lease_token: str) -> bool:
    """Try to acquire the lease for ``cluster``. Return True on success."""
    row, _ = Collection.objects.get_or_create(cluster=cluster)
    queryset = Collection.objects.filter(pk=row.pk)
    if leases.acquire(queryset, LEASE_DURATION, lease_token):
        return True
    return (
        _is_holder_partitioned(cluster)
        and leases.release(queryset, row.lease)
        and bool(leases.acquire(queryset, LEASE_DURATION, lease_token))
    )


def _is_holder_partitioned(cluster: Cluster) -> bool:
    """Return True if the lease holder sees no quorum, but this process does.

    The holder's metrics would then cause alerts about the wrong nodes.
    """
    collected = store.latest(cluster.pk, "cluster").values.get("")
    if not collected or collected.get("quorum"):
        return False
    try:
        return bool(node_summary_values(statistics_of(cluster).latest_snapshot().nodes)["quorum"])
    except ClusterError:
        return False  # This process has no better view of the cluster.


def renew(cluster_id: int, lease_token: str) -> None:
    """Renew the lease in the transaction that writes the metrics. Raises ``LeaseLost``."""
    if not leases.renew(Collection.objects.filter(cluster_id=cluster_id), LEASE_DURATION, lease_token):
        raise LeaseLost(f"Another process now collects the metrics of cluster {cluster_id}")


def release(cluster_id: int, lease_token: str) -> None:
    """Release the lease, so that another collector can take over immediately."""
    leases.release(Collection.objects.filter(cluster_id=cluster_id), lease_token)
