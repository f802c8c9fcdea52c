"""The metrics of a cluster's standby site, which are read from the cluster."""

from __future__ import annotations

import logging

from brokers.domain.errors import ClusterError
from brokers.embedded.http_api.prometheus.site import SITE_METRICS
from brokers.models import Cluster

logger = logging.getLogger(__name__)


def site_metrics(cluster: Cluster) -> dict[str, float]:
    """Return the known metrics. ``site_epoch`` is present exactly if the status could be read."""
    adapter = cluster.adapter()
    if "standby" in adapter.unsupported_capabilities:
        return {}
    try:
        status = adapter.standby().status()
    except ClusterError as error:  # Another alert reports a cluster that is unreachable.
        logger.debug("Cannot read the site status of cluster %s: %s", cluster, error)
        return {}
    values = {metric.name.removesuffix("_seconds"): metric.value(status) for metric in SITE_METRICS}
    return {name: float(value) for name, value in values.items() if value is not None}
