"""Celery tasks for background operations and periodic cluster maintenance."""

from __future__ import annotations

import logging

from celery import shared_task

from brokers.domain.errors import ClusterError
from brokers.features.backups import schedule
from brokers.framework.operations import runner, worker
from brokers.models import Cluster

logger = logging.getLogger(__name__)


@shared_task
def fail_abandoned_operations() -> None:
    """Mark running operations as failed if their process has died."""
    if count := runner.fail_abandoned():
        logger.warning("marked %d running operations as failed because their process died", count)


@shared_task(name=worker.TASK_NAME, time_limit=24 * 3600, acks_late=True)
def run_operation(pk: int) -> None:
    """Run a background operation for one time slice, or until it can be safely interrupted."""
    if worker.run_slice(pk):
        worker.enqueue(pk)


@shared_task
def resume_operations() -> None:
    """Enqueue background operations whose process died or whose task was never sent."""
    for pk in worker.unclaimed_operations():
        worker.enqueue(pk)


@shared_task
def sync_history_bindings() -> None:
    """Copy each queue's bindings to its message history stream. Only RabbitMQ clusters need this."""
    for cluster in Cluster.objects.exclude(kind=Cluster.Kind.EMBEDDED):
        try:
            if (histories := cluster.adapter().histories()) is not None:
                histories.sync_bindings()
        except ClusterError as error:
            logger.info("cannot synchronize the history bindings of %s: %s", cluster, error)


@shared_task
def run_scheduled_backups() -> None:
    """Start due backups and prune expired ones."""
    schedule.tick()
