"""Creates a ``TaskReader`` for a request. Operations may not use the live state, so this is a module of its own."""

from __future__ import annotations

from brokers.features.celery_tasks.reader import TaskReader
from brokers.framework.live.watcher import get_state
from brokers.models import Cluster


def open_reader(cluster: Cluster, vhost: str) -> TaskReader:
    queues = get_state(cluster).queues.copy().values()
    return TaskReader(cluster, vhost, [queue for queue in queues if queue.vhost == vhost])
