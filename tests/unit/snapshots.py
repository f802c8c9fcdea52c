"""Builds the status of a cluster, as a node reports it."""

from __future__ import annotations

from collections.abc import Sequence

from brokers.embedded.engine.control import api
from brokers.embedded.engine.control.rows import Node, Queue, QueueState
from brokers.embedded.engine.control.site_rows import SiteRole


def build_snapshot(
    nodes: Sequence[Node] = (),
    queues: Sequence[Queue] = (),
    metadata_state: QueueState = "running",
    site_role: SiteRole = "primary",
) -> api.Snapshot:
    """Return a snapshot from the first node, which also leads the metadata if that is running."""
    first = nodes[0].name if nodes else "node1"
    return api.Snapshot(
        version=api.STATUS_VERSION,
        cluster=api.ClusterName(id="test", name="test"),
        answered_by=first,
        metadata=api.MetadataStatus(
            leader=first if metadata_state == "running" else None,
            voters=tuple(node.name for node in nodes),
            state=metadata_state,
        ),
        site_role=site_role,
        nodes=nodes,
        queues=queues,
    )
