"""The live list of the Celery workers of a virtual host."""

from __future__ import annotations

from functools import cached_property
from typing import Any, Final

from django.http import QueryDict

from brokers.domain.types import QueueKey
from brokers.features.celery_tasks.live_reader import open_reader
from brokers.features.celery_tasks.overview import Coverage, WorkerStatus, describe_coverage, list_workers
from brokers.features.celery_tasks.views.labels import WORKER_STYLES
from brokers.features.celery_tasks.views.sections import choose_vhost, list_task_vhosts
from brokers.framework.live.page import PollingPage
from brokers.framework.live.state import State
from brokers.framework.message_audit import ALL_QUEUES
from brokers.framework.permissions.authorization import VIEW

MAX_SHOWN_TASKS: Final = 5
"""The running tasks that a worker's row names."""


class WorkersPage(PollingPage):
    permission = VIEW
    template = "celery_tasks/workers/page.html"
    supports_queue_scope = True
    section = "task-workers"
    partials = ("celery_tasks/_coverage.html", "celery_tasks/workers/_rows.html")
    poll_interval_s = 3.0

    def clean(self, query: QueryDict) -> dict[str, str]:
        requested = query.get("vhost", "")
        return {"vhost": choose_vhost(self.cluster, requested)} if requested else {}

    @cached_property
    def vhost(self) -> str:
        return self.params.get("vhost") or choose_vhost(self.cluster, "")

    def disclosed_queue(self) -> QueueKey | None:
        return (self.vhost, ALL_QUEUES) if self.cluster.read_scope.overlaps_vhost(self.vhost) else None

    def _read(self) -> tuple[Coverage, list[WorkerStatus], list[str]]:
        reader = open_reader(self.cluster, self.vhost)
        return (
            describe_coverage(reader),
            list_workers(reader),
            sorted({self.vhost, *list_task_vhosts(self.cluster)}),
        )

    def context(self, state: State) -> dict[str, Any]:
        result = self.query_cluster(
            ("workers", self.vhost, self.cluster.scope, self.cluster.read_scope), self._read
        )
        coverage, workers, vhosts = result.value or (None, [], [])
        rows = [
            {
                "worker": worker,
                "style": WORKER_STYLES[worker.state],
                "tasks": worker.running[:MAX_SHOWN_TASKS],
                "more_count": (worker.running_count or 0) - len(worker.running[:MAX_SHOWN_TASKS]),
            }
            for worker in workers
        ]
        return {
            **result.as_context(),
            "vhost": self.vhost,
            "vhosts": vhosts,
            "coverage": coverage,
            "rows": rows,
        }
