"""The queue metrics that come from Celery's task events."""

from __future__ import annotations

from typing import Final, NamedTuple

from brokers.features.celery_tasks.records import summarize_tasks
from brokers.features.celery_tasks.statistics import load_statistics
from brokers.models import Cluster, Masking
from monitoring.timeseries.subject import subject_of_queue

MAX_NAMED_TASKS: Final = 5


class TaskMetrics(NamedTuple):
    values: dict[str, float]
    failing: dict[str, str]
    """The latest exception type of the tasks that fail most, by task name."""


def read_task_metrics(cluster: Cluster, now: float) -> dict[str, TaskMetrics]:
    """Return the metrics by the queue's subject name. A queue without current events has none."""
    metrics = {}
    for subscription in cluster.task_subscriptions.filter(error=""):
        statistics = load_statistics(subscription)
        # Notifications leave the console, so all masking rules apply to them.
        mask = Masking.load().mask_for(subscription.vhost)
        for queue in statistics.buckets if statistics.is_current(now) else ():
            tasks = summarize_tasks(statistics, queue, mask)
            share = max(task.failure_share for task in tasks)
            failing = [task for task in tasks if task.failure_share > share / 2][:MAX_NAMED_TASKS]
            metrics[subject_of_queue(subscription.vhost, queue)] = TaskMetrics(
                {"task_failure_rate": sum(task.failure_rate for task in tasks), "task_failure_share": share},
                {task.name or "?": task.exception_type for task in failing},
            )
    return metrics
