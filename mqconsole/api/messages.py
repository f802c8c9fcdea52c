"""The endpoint that lists and searches messages."""

from __future__ import annotations

import time
from collections.abc import Mapping, Sequence
from typing import Any, Final
from urllib.parse import urlencode

from ninja import Query, Router
from pydantic import BaseModel, Field

from brokers.adapters.interfaces.browser import ID_FIELDS
from brokers.adapters.interfaces.messages import DEFAULT_PREVIEW_BYTES, Message
from brokers.features.celery_tasks.message_states import MessageStates
from brokers.features.celery_tasks.tasks import Attempt, Task
from brokers.framework.message_audit import record_message_access
from brokers.framework.operations.selection import MessageParameters, describe_omissions
from brokers.framework.permissions.authorization import Access, Resource
from brokers.framework.ui.selection_query import queues_from_query, selection_from_query, selection_to_query
from mqconsole.api.base import DEFAULT_PAGE_SIZE, MAX_ID, MAX_PAGE_SIZE, ApiError, ApiRequest, ResponseSchema
from mqconsole.api.views import READ_QUEUES

SEARCH_TIMEOUT_S: Final = 5.0

router: Final = Router(tags=["Clusters"])


class QueuedMessageFilter(BaseModel):
    outcome: list[str] = Field(
        [], description="A state, or why the message left the queue, such as `rejected`."
    )
    consumer: str = ""
    group: list[str] = []
    since: str = Field("", description="ISO 8601.")
    until: str = Field("", description="ISO 8601.")
    due_since: str = Field(
        "", description="Only scheduled messages that are due from this time on (ISO 8601)."
    )
    due_before: str = Field(
        "", description="Only scheduled messages that are due before this time (ISO 8601)."
    )
    first: int = 0
    end: int | None = None
    position: list[str] = []
    search: str = ""
    key: str = ""
    header: list[str] = Field([], description="`NAME=VALUE`.")
    id: list[str] = Field([], description="Exact IDs, of which a message must have one.")
    id_field: str = Field("", description=f"One of {', '.join(ID_FIELDS)}. By default, any of them.")
    cursor: str = ""
    snapshot: str = ""


class MessageFilter(QueuedMessageFilter):
    queue: list[str] = Field(description="`VHOST/NAME`, with a percent-encoded virtual host.")
    history: int = Field(0, description="1 includes the messages that have left the queue.")
    disposition: list[str] = Field([], description="Where the message went: `dead_lettered` or `dropped`.")
    settled_since: str = Field("", description="ISO 8601.")
    settled_before: str = Field("", description="ISO 8601.")
    limit: int = Field(DEFAULT_PAGE_SIZE, ge=1, le=MAX_PAGE_SIZE)
    resume_at: int | None = Field(None, ge=0, le=MAX_ID, description="Set by `next`.")


class QueueMessages(ResponseSchema):
    params: dict[str, Any] = Field(
        description="The parameters of an operation on all of this queue's matches."
    )
    messages: list[dict[str, Any]] = Field(
        description="Newest first, except in a RabbitMQ queue. The message of a Celery task has `task_state`."
    )
    warnings: list[str] = Field(description="Describes the messages that could not be searched.")


class MessageList(ResponseSchema):
    queues: list[QueueMessages]
    next: list[str] = Field(
        description="The query strings that continue the search. Empty if it is complete."
    )


@router.get("/clusters/{slug:cluster}/messages", auth=READ_QUEUES, response=MessageList)
def list_messages(request: ApiRequest, cluster: str, filters: Query[MessageFilter]) -> MessageList:
    """List the selected messages of one or more queues. Requires the permission to read messages."""
    row = request.auth.cluster
    queues = queues_from_query(request.GET)
    try:
        selection = selection_from_query(request.GET)
    except ValueError as error:
        raise ApiError(422, "validation-error", str(error)) from None
    reject_unknown_parameters(request, MessageFilter)
    resources = tuple(map(Resource, queues))
    browser = row.adapter().browser()
    is_requeuing = not selection.history and row.adapter().messages().peek_requeues
    row.authorize(Access(reads=resources, writes=resources if is_requeuing else ()))
    task_states = MessageStates(row, is_history=selection.history)
    results = []
    queries = []
    limit = filters.limit
    deadline = time.monotonic() + SEARCH_TIMEOUT_S
    while queues and limit > 0 and time.monotonic() < deadline:
        queue = queues.pop(0)
        is_search = selection.search or selection.headers or selection.ids
        record_message_access(row, "searched" if is_search else "viewed", queue)
        # Bounding a continued search again would hide the messages that retention has removed since its start.
        is_continued = filters.resume_at is not None and selection.end is not None
        bound = selection if is_continued else browser.bound(queue, selection)
        page = browser.scan(
            queue,
            bound,
            count=limit,
            max_bytes=DEFAULT_PREVIEW_BYTES,
            newest_first=True,
            resume_at=filters.resume_at,
        )
        limit -= len(page.messages)
        params = {"vhost": queue[0], "name": queue[1], **MessageParameters.values_of(bound)}
        results.append(
            QueueMessages(
                params=params,
                messages=_add_task_states(page.messages, task_states.find(queue, page.messages)),
                warnings=list(describe_omissions(page)),
            )
        )
        if page.resume_at is not None:
            queries.append([*selection_to_query(bound, [queue]), ("resume_at", str(page.resume_at))])
    if queues:
        queries.append(selection_to_query(selection, queues))
    return MessageList(
        queues=results, next=[f"{urlencode(query)}&limit={filters.limit}" for query in queries]
    )


def reject_unknown_parameters(request: ApiRequest, model: type[BaseModel]) -> None:
    """Raise ``ApiError`` for a query parameter that is not in ``model``, because ignoring it would select more."""
    if unknown := request.GET.keys() - model.model_fields.keys():
        raise ApiError(422, "validation-error", f"Unknown parameter {min(unknown)!a:.60}")


def _add_task_states(
    rows: Sequence[Message], tasks: Mapping[int, Task | Attempt | None]
) -> list[dict[str, Any]]:
    added = {
        position: {"task_state": "unknown" if item is None else item.state}
        for position, item in tasks.items()
    }
    return [dict(row) | added.get(row["position"], {}) for row in rows]
