"""The small parts that the task pages share with each other and with the page of a queue."""

from __future__ import annotations

from dataclasses import dataclass
from typing import Final
from urllib.parse import urlencode

from django.http import Http404
from django.urls import reverse
from django.utils.translation import gettext as _

from brokers.domain.console_queues import FAILED_TASK_QUEUE_PREFIX
from brokers.domain.types import QueueKey
from brokers.features.celery_tasks.messages import reveals_tasks
from brokers.framework.live.page import Part
from brokers.framework.live.state import State
from brokers.framework.live.watcher import get_state
from brokers.models import Cluster
from brokers.system import clock

TASK_PART: Final = "celery_tasks/_queue_summary.html"
RUNS_INTERVAL_S: Final = 5


@dataclass(frozen=True, slots=True)
class QueueTasks:
    queue: str
    failed_task_queue: str = ""
    """Empty if no failure has been kept."""
    failed_count: int | None = 0
    """The failed and lost tasks that wait for an operator, or None if that is unknown."""


def summarize_queue_tasks(state: State, key: QueueKey) -> QueueTasks | None:
    """Return the summary of a task queue, or None for any other queue."""
    vhost, name = key
    if (failed := state.queues.get((vhost, FAILED_TASK_QUEUE_PREFIX + name))) is not None:
        return QueueTasks(name, failed.name, failed.messages)
    queue = state.queues.get(key)
    return QueueTasks(name) if queue is not None and reveals_tasks(queue) else None


def build_runs_part(state: State, vhost: str) -> Part:
    """Return the part with a queue's runs by name. It reads the database, so it is updated less often."""
    version = vhost in state.celery_vhosts and clock.monotonic() // RUNS_INTERVAL_S
    return Part("celery_tasks/_queue_runs.html", depends_on=(version,))


def build_list_url(cluster: Cluster, vhost: str, queue: str = "") -> str:
    """Return the URL of the tasks of ``queue``, or of all queues if it is empty."""
    query = {"vhost": vhost, "queue": queue} if queue else {"vhost": vhost}
    return f"{reverse('tasks', args=(cluster.slug,))}?{urlencode(query)}"


def list_task_vhosts(cluster: Cluster) -> list[str]:
    """Return the visible virtual hosts that use Celery, the followed ones first."""
    followed = cluster.task_subscriptions.order_by("vhost").values_list("vhost", flat=True)
    return list(
        dict.fromkeys([*filter(cluster.scope.overlaps_vhost, followed), *get_state(cluster).celery_vhosts])
    )


def choose_vhost(cluster: Cluster, requested: str) -> str:
    """Return the virtual host of a task page. Raises ``Http404`` if ``requested`` is outside the user's scope."""
    if not requested:
        return next(iter([*list_task_vhosts(cluster), *sorted(get_state(cluster).vhosts)]), "/")
    if "\0" in requested or not cluster.scope.overlaps_vhost(requested):
        raise Http404(_("There is no such virtual host."))
    return requested
