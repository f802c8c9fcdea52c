"""The message browser of the fake cluster."""

from __future__ import annotations

from contextlib import suppress
from dataclasses import replace
from math import inf
from typing import TYPE_CHECKING

from brokers.adapters.interfaces.browser import (
    ALL_CRITERIA,
    ID_FIELDS,
    MessageBrowser,
    MessageSelection,
    ScanPage,
    check_selection,
    remainder,
)
from brokers.adapters.interfaces.messages import Message, MessageSearch, body_of
from brokers.adapters.interfaces.retained import outcome_of
from brokers.domain.content import SourceKey
from brokers.domain.errors import RequestRejected
from brokers.embedded.engine.control.celery_tasks import read_task_ids
from brokers.embedded.engine.control.history_filter import HistoryFilter
from brokers.embedded.engine.core.amqp.routes import join_route

if TYPE_CHECKING:
    from tests.console.fakes.cluster import FakeCluster


def is_selected(selection: MessageSelection, row: Message) -> bool:
    position = row["position"]
    at = row.get("at") or 0
    outcome, disposition = outcome_of(row)
    fields = {"exchange": row["exchange"], "routing_key": row["routing_key"], **row["properties"]}
    return (
        (selection.history or row["state"] != "settled")
        and (not selection.outcomes or not {outcome, row.get("outcome")}.isdisjoint(selection.outcomes))
        and (not selection.dispositions or disposition in selection.dispositions)
        and selection.consumer in str([step["by"] for step in row.get("steps", ())])
        and (not selection.causes or row.get("group") in selection.causes)
        and (selection.since is None or at >= selection.since)
        and (selection.until is None or at < selection.until)
        and (selection.settled_since is None or (row.get("settled_at") or 0) >= selection.settled_since)
        and (selection.due_since is None or row.get("due", -inf) >= selection.due_since)
        and (selection.due_before is None or row.get("due", inf) < selection.due_before)
        and position >= selection.first
        and (selection.end is None or position < selection.end)
        and (selection.positions is None or position in selection.positions)
        and (
            not selection.search
            or MessageSearch.parse(selection.search)
            .examine_values(fields, dict(row["headers"]), body_of(row))
            .is_match
        )
        and (
            not selection.routing_key
            or HistoryFilter(selection.routing_key).matches(join_route("", row["routing_key"]), b"", b"")
        )
        and all(str(row["headers"].get(name)) == value for name, value in selection.headers.items())
        and (not selection.ids or _has_id(row, selection))
    )


def _has_id(row: Message, selection: MessageSelection) -> bool:
    ids = {**row["properties"], **read_task_ids(row["headers"], body_of(row))}
    names = [selection.id_field] if selection.id_field else ID_FIELDS
    return any(ids.get(name) in selection.ids for name in names)


def truncate(row: Message, max_bytes: int) -> Message:
    payload = row["payload"]
    return {**row, "payload": payload[:max_bytes], "truncated": row["truncated"] or len(payload) > max_bytes}


class FakeBrowser(MessageBrowser):
    """Serves the stored messages of the fake cluster, or else those of its ``FakeDeadLetters``."""

    def __init__(self, cluster: FakeCluster) -> None:
        self._cluster = cluster

    def _rows(self, queue: SourceKey) -> list[Message]:
        if queue in (stored := self._cluster.messages().stored) or len(queue) > 2:
            return stored.get(queue, [])
        with suppress(RequestRejected):
            if rows := getattr(self._cluster.dead_letters(), "messages", None):
                return list(rows.values())
        self._cluster.queue(queue[0], queue[1])
        return []

    def criteria(self, history: bool) -> frozenset[str]:
        return ALL_CRITERIA

    def bound(self, queue: SourceKey, selection: MessageSelection) -> MessageSelection:
        check_selection(selection, self.criteria(selection.history))
        end = 1 + max((row["position"] for row in self._rows(queue)), default=-1)
        if selection.history:
            oldest = min((row["position"] for row in self._rows(queue)), default=0)
            selection = replace(selection, first=max(selection.first, oldest))
        return replace(selection, end=end if selection.end is None else min(end, selection.end))

    def scan(
        self,
        queue: SourceKey,
        selection: MessageSelection,
        *,
        count: int,
        max_bytes: int,
        newest_first: bool = False,
        resume_at: int | None = None,
    ) -> ScanPage:
        check_selection(selection, self.criteria(selection.history))
        selection = remainder(selection, resume_at, newest_first)
        rows = [row for row in self._rows(queue) if is_selected(selection, row)]
        rows.sort(key=lambda row: row["position"], reverse=newest_first)
        page = [truncate(row, max_bytes) for row in rows[:count]]
        rest = rows[count:]
        return ScanPage(
            page,
            (rest[0]["position"] + 1 if newest_first else rest[0]["position"]) if rest else None,
            len(page),
            len(rest),
        )
