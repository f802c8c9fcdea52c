"""Audit records for access to message contents."""

from __future__ import annotations

from typing import Literal

from brokers.domain.types import QueueKey
from brokers.models import Cluster
from brokers.signals import action_performed
from brokers.text.naming import queue_name

Action = Literal["viewed", "searched", "downloaded", "tailed"]
ALL_QUEUES = "*"


def record_message_access(
    cluster: Cluster, action: Action, queue: QueueKey | None, **details: object
) -> None:
    """Append a ``messages.<action>`` event for the principal of ``cluster`` to the audit log.

    ``queue`` is None for a search in all readable queues. Call this before the contents leave the console, so that
    nothing is disclosed if the record cannot be written. ``details`` must not include contents or search terms:
    the audit log cannot be purged.
    """
    action_performed.send(
        Cluster,
        kind=f"messages.{action}",
        subject=ALL_QUEUES if queue is None else queue_name(*queue),
        cluster=cluster.slug,
        details=details,
        user=cluster.principal and cluster.principal.user,
    )
