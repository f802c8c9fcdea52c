"""Endpoints for Celery tasks. The operations ``follow-tasks`` and ``retry-tasks`` make the changes."""

from __future__ import annotations

from dataclasses import asdict
from datetime import datetime
from typing import Final

from ninja import Query, Router
from pydantic import BaseModel, Field

from brokers.features.celery_tasks.records import TaskRecords
from brokers.features.celery_tasks.statistics import EventGap, TaskSummary
from brokers.framework.message_audit import record_message_access
from brokers.framework.permissions.authorization import Access, Resource
from mqconsole.api.base import ApiRequest, ResponseSchema
from mqconsole.api.views import READ_QUEUES

router: Final = Router(tags=["Clusters"])


class FailedTaskDetail(ResponseSchema):
    """The latest failure of a task. Texts are shortened and masked, and empty if they are unknown."""

    id: int = Field(
        description="The position in the failed-task queue, and the `failure` or `group` of `retry-tasks`."
    )
    task_id: str
    name: str
    args: str
    kwargs: str
    retries: int | None
    worker: str
    exception_type: str
    exception: str
    traceback: str
    failed: datetime
    state: str = Field(description="`failed`, `retried` or `succeeded`. RabbitMQ keeps only the first kind.")
    other_queues: list[str] | None = Field(description="Always null, because the queue is known.")


class QueueTasks(ResponseSchema):
    is_followed: bool
    tasks: list[TaskSummary] | None = Field(description="Null while the console receives no events.")
    gaps: list[EventGap] = Field(description="The latest gaps in the events, in Unix times.")
    failures: list[FailedTaskDetail] = Field(description="Newest first.")


class FailureFilter(BaseModel):
    group: int | None = Field(
        None, description="Only failures with the task name and exception type of this ID."
    )
    before: int | None = Field(None, description="Only failures that are older than the one with this ID.")
    limit: int = Field(20, ge=1, le=100)


@router.get(
    "/clusters/{slug:cluster}/queues/{name:vhost}/{name:name}/tasks", auth=READ_QUEUES, response=QueueTasks
)
def get_queue_tasks(
    request: ApiRequest, cluster: str, vhost: str, name: str, filters: Query[FailureFilter]
) -> QueueTasks:
    """Return the statistics and failures of a queue's Celery tasks. Requires the permission to read messages."""
    row = request.auth.cluster
    row.authorize(Access(reads=(Resource((vhost, name)),)))
    record_message_access(row, "viewed", (vhost, name))
    records = TaskRecords.load(row, vhost)
    failures = records.list_failures(name, filters.group, filters.before, filters.limit)
    return QueueTasks(
        is_followed=records.subscription is not None,
        tasks=records.list_tasks(name),
        gaps=records.statistics.gaps,
        failures=[FailedTaskDetail(**asdict(failure), other_queues=None) for failure in failures],
    )
