"""The queue metrics that come from Celery's task events."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from typing import Final, NamedTuple

from brokers.domain.console_queues import TASK_OUTCOME_STREAM
from brokers.features.celery_tasks.checkpoint import MAX_LAG_S, Checkpoint
from brokers.features.celery_tasks.reader import mask_text
from brokers.features.celery_tasks.statistics import TaskStatistics, TaskSummary, load_statistics
from brokers.models import Cluster, Masking
from brokers.text.bodies.masking import Mask
from monitoring.timeseries.subject import subject_of_queue

MAX_NAMED_TASKS: Final = 5
_HIGHEST_METRICS: Final[Mapping[str, Callable[[TaskSummary], float]]] = {
    "task_failure_share": lambda task: task.failure_share,
    "task_expiry_share": lambda task: task.expiry_share,
    "task_retries": lambda task: task.max_retries,
}
"""The metrics that are the highest value of any task name, so that healthy tasks cannot hide a broken one."""


class TaskMetrics(NamedTuple):
    values: dict[str, float]
    affected: dict[str, dict[str, str]]
    """By metric, the names of the tasks that it is about, each with its latest exception type or ""."""


def read_task_metrics(cluster: Cluster, now: float) -> dict[str, TaskMetrics]:
    """Return the metrics by the queue's subject name. A queue without recent runs has none.

    Runs without a message count for the outcome stream, which only users of the whole virtual host may see.
    """
    metrics = {}
    for subscription in cluster.task_subscriptions.defer("checkpoint"):
        statistics = load_statistics(subscription)
        # Notifications leave the console, so all masking rules apply to them.
        mask = Masking.load().mask_for(subscription.vhost)
        queues = {*statistics.buckets, *statistics.unkept_at}
        is_behind = not statistics.is_current(now)
        if is_behind:
            queues |= {"", *Checkpoint.load(subscription).positions}
        is_stale = abs(now - statistics.updated_at) > MAX_LAG_S
        for queue in queues:
            result = TaskMetrics({}, {}) if is_stale else _measure(statistics, queue, mask)
            if is_behind:
                # The runs that were read can show a fault, but not its absence.
                values = {name: value for name, value in result.values.items() if value}
                values.pop("task_failure_rate", None)
                result = result._replace(values={**values, "task_events_behind": 1.0})
            metrics[subject_of_queue(subscription.vhost, queue or TASK_OUTCOME_STREAM)] = result
    return metrics


def _measure(statistics: TaskStatistics, queue: str, mask: Mask) -> TaskMetrics:
    tasks = list(statistics.summarize(queue))
    values = {name: float(max(map(read, tasks), default=0)) for name, read in _HIGHEST_METRICS.items()}
    values["tasks_lost"] = float(sum(task.lost for task in tasks))
    values["tasks_unkept"] = float(queue in statistics.unkept_at)
    if statistics.is_complete:
        values["task_failure_rate"] = sum(task.failure_rate for task in tasks)
    worst = {
        name: sorted((task for task in tasks if read(task) > values[name] / 2), key=read, reverse=True)
        for name, read in _HIGHEST_METRICS.items()
    }
    worst["tasks_lost"] = [task for task in tasks if task.lost]
    worst["task_failure_rate"] = worst["task_failure_share"]
    affected = {
        name: {
            mask_text(mask, "name", task.name) or "?": (
                mask_text(mask, "exception", task.exception_type) if name.startswith("task_failure") else ""
            )
            for task in named[:MAX_NAMED_TASKS]
        }
        for name, named in worst.items()
        if named
    }
    return TaskMetrics(values, affected)
