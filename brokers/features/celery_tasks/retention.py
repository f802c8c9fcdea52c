"""Applies the retention period of failed tasks to the failed-task queues."""

from __future__ import annotations

import logging
import secrets
from itertools import islice
from typing import Final

from brokers import models
from brokers.adapters.interfaces.browser import MessageSelection
from brokers.adapters.interfaces.cluster import Cluster
from brokers.domain.console_queues import find_failed_task_source
from brokers.domain.errors import ClusterError
from brokers.domain.types import QueueKey
from brokers.features.celery_tasks.failures import discard_copies
from brokers.features.celery_tasks.records import scan_failures
from brokers.text.naming import queue_name

logger = logging.getLogger(__name__)

MAX_DISCARDED_TASKS: Final = 100_000
"""The limit for one pass over a queue of RabbitMQ, whose positions are held in memory."""


def discard_old_failures(before: float) -> int:
    """Discard the copies from before the Unix time ``before`` in all clusters, and return their number.

    An unavailable cluster or queue is logged, and left for the next call.
    """
    count = 0
    for row in models.Cluster.objects.all():
        try:
            cluster = row.adapter().unmasked()
            queues = cluster.status().queues if cluster.site_role() == "primary" else ()
        except ClusterError as error:
            logger.warning("Cannot discard the old failed tasks of %s: %s", row, error)
            continue
        for queue in queues:
            if find_failed_task_source(queue.name) and queue.message_count.may_be_positive:
                try:
                    count += _discard(cluster, queue.key, before)
                except ClusterError as error:
                    logger.warning("Cannot discard the old tasks in %s: %s", queue_name(*queue.key), error)
    return count


def _discard(cluster: Cluster, source: QueueKey, before: float) -> int:
    selection = MessageSelection(until=before)
    if "until" not in cluster.browser().criteria(False):  # RabbitMQ does not record when a message arrived.
        old = (copy for copy in scan_failures(cluster, source) if 0 < copy.failed_at < before)
        positions = [copy.message.place.position for copy in islice(old, MAX_DISCARDED_TASKS)]
        selection = MessageSelection(positions=tuple(positions))
    return discard_copies(cluster, source, selection, secrets.token_hex(8))
