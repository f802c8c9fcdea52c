"""The endpoints that list and count messages by due time."""

from __future__ import annotations

import time
from typing import Any, Final
from urllib.parse import urlencode

from ninja import Query, Router
from pydantic import BaseModel, Field

from brokers.adapters.interfaces.messages import DEFAULT_PREVIEW_BYTES, MAX_DUE_BOUNDS
from brokers.domain.content import DELAYED, SourceKey
from brokers.features.messages.schedule import (
    INCOMPLETE_SCHEDULE,
    Bookmark,
    ScheduleReader,
    list_default_bounds,
    list_intervals,
    select_scheduled,
)
from brokers.framework.message_audit import record_message_access
from brokers.framework.operations.base import READS_CLUSTER, refuse_if
from brokers.framework.operations.selection import MessageParameters, describe_omissions
from brokers.framework.permissions.authorization import Access, Resource
from brokers.framework.ui.form_values import parse_timestamp
from brokers.framework.ui.selection_query import parse_queue, selection_from_query, selection_to_query
from mqconsole.api.base import DEFAULT_PAGE_SIZE, MAX_PAGE_SIZE, ApiError, ApiRequest, ResponseSchema
from mqconsole.api.messages import QueuedMessageFilter, reject_unknown_parameters
from mqconsole.api.views import READ_QUEUES

router: Final = Router(tags=["Clusters"])


class ScheduleSource(BaseModel):
    queue: str = Field("", description="`VHOST/NAME`, with a percent-encoded virtual host.")
    exchange: str = Field("", description="A delayed exchange instead of a queue, in the same form.")


class ScheduleFilter(ScheduleSource):
    bound: list[str] = Field(
        [],
        max_length=MAX_DUE_BOUNDS,
        description="The times that separate the intervals (ISO 8601). By default, in an hour, a day and 30 days.",
    )


class ScheduledMessageFilter(QueuedMessageFilter, ScheduleSource):
    limit: int = Field(DEFAULT_PAGE_SIZE, ge=1, le=MAX_PAGE_SIZE)
    resume_at: str = Field("", pattern=r"^([0-9]{1,18}-[0-9]{1,18}-[01])?$", description="Set by `next`.")


class DueInterval(ResponseSchema):
    since: float | None = Field(description="Unix time, or null for no limit.")
    before: float | None = Field(description="Unix time, or null for no limit.")
    messages: int


class Schedule(ResponseSchema):
    messages: int
    first_due: float | None = Field(description="Unix time.")
    last_due: float | None = Field(description="Unix time.")
    intervals: list[DueInterval]
    is_complete: bool = Field(description="False while the broker has not read all due times.")


class ScheduledMessageList(ResponseSchema):
    params: dict[str, Any] = Field(description="The parameters of an operation on all matches.")
    messages: list[dict[str, Any]] = Field(description="Ordered by `due`, which is a Unix time.")
    warnings: list[str] = Field(description="Describes the messages that could not be searched.")
    next: str | None = Field(
        description="The query string that continues the list, also after an empty page."
    )


@router.get("/clusters/{slug:cluster}/schedule", auth=READ_QUEUES, response=Schedule)
def count_scheduled_messages(request: ApiRequest, cluster: str, filters: Query[ScheduleFilter]) -> Schedule:
    """Count the messages of a queue or a delayed exchange by due time. Requires the permission to read messages."""
    reject_unknown_parameters(request, ScheduleFilter)
    source = _authorize_source(request, filters)
    try:
        times = {at for text in filters.bound if (at := parse_timestamp(text)) is not None}
    except ValueError as error:
        raise ApiError(422, "validation-error", str(error)) from None
    bounds = sorted(times) or list_default_bounds(time.time())
    summary = request.auth.cluster.adapter().messages().count_scheduled(source, bounds)
    return Schedule(
        messages=summary.messages,
        first_due=summary.first_due,
        last_due=summary.last_due,
        intervals=[DueInterval(**item._asdict()) for item in list_intervals(bounds, summary.counts)],
        is_complete=summary.is_complete,
    )


@router.get("/clusters/{slug:cluster}/schedule/messages", auth=READ_QUEUES, response=ScheduledMessageList)
def list_scheduled_messages(
    request: ApiRequest, cluster: str, filters: Query[ScheduledMessageFilter]
) -> ScheduledMessageList:
    """List the messages of a queue or a delayed exchange by due time. Requires the permission to read messages."""
    reject_unknown_parameters(request, ScheduledMessageFilter)
    row = request.auth.cluster
    source = _authorize_source(request, filters)
    try:
        selection = select_scheduled(source, selection_from_query(request.GET))
    except ValueError as error:
        raise ApiError(422, "validation-error", str(error)) from None
    is_search = selection.search or selection.headers or selection.ids
    record_message_access(row, "searched" if is_search else "viewed", (source[0], source[1]))
    adapter = row.adapter()
    selection = adapter.browser().bound(source, selection)
    bookmark = _parse_bookmark(filters.resume_at) if filters.resume_at else None
    page = ScheduleReader(adapter, source, selection).read_page(
        filters.limit, DEFAULT_PREVIEW_BYTES, bookmark
    )
    warnings = list(describe_omissions(page.scan))
    if not page.is_complete:
        warnings.append(INCOMPLETE_SCHEDULE)
    next_query = None
    if page.resume_at is not None:
        next_query = urlencode(
            [
                ("queue", filters.queue) if filters.queue else ("exchange", filters.exchange),
                *selection_to_query(selection),
                ("resume_at", _format_bookmark(page.resume_at)),
                ("limit", filters.limit),
            ]
        )
    return ScheduledMessageList(
        params={"vhost": source[0], "name": source[1], **MessageParameters.values_of(selection)},
        messages=list(map(dict, page.scan.messages)),
        warnings=warnings,
        next=next_query,
    )


def _format_bookmark(bookmark: Bookmark) -> str:
    return f"{bookmark.due_ms}-{bookmark.position}-{int(bookmark.can_sort)}"


def _parse_bookmark(text: str) -> Bookmark:
    due_ms, position, can_sort = map(int, text.split("-"))
    return Bookmark(due_ms, position, bool(can_sort))


def _authorize_source(request: ApiRequest, filters: ScheduleSource) -> SourceKey:
    """Return the requested queue or exchange. Raises unless the user may read it and the broker has schedules."""
    names = [*request.GET.getlist("queue"), *request.GET.getlist("exchange")]
    if len(names) != 1 or not names[0]:
        raise ApiError(422, "validation-error", "Specify either one queue or one exchange")
    row = request.auth.cluster
    key = parse_queue(names[0])
    # A role's pattern for queues does not apply to an exchange.
    row.authorize(Access(reads=(Resource(key),)) if filters.queue else READS_CLUSTER)
    refuse_if(row.adapter().unsupported_capabilities.get("schedule_messages"))
    return key if filters.queue else (*key, DELAYED)
