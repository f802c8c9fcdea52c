"""The page of one task."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from typing import Any, Final

from django.http import HttpRequest, HttpResponse
from django.utils.crypto import salted_hmac
from django.utils.translation import gettext as _
from django.utils.translation import gettext_lazy, pgettext_lazy

from brokers.features.celery_tasks.arguments import Arguments, read_arguments
from brokers.features.celery_tasks.live_reader import open_reader
from brokers.features.celery_tasks.messages import Place
from brokers.features.celery_tasks.operations.revoke import find_revocations
from brokers.features.celery_tasks.outcomes import Outcome
from brokers.features.celery_tasks.reader import TaskReader
from brokers.features.celery_tasks.statistics import EventGap, load_statistics
from brokers.features.celery_tasks.tasks import Task, TaskState
from brokers.features.celery_tasks.views.labels import REASON_TEXTS, STATE_STYLES, StateLabel, label_state
from brokers.features.celery_tasks.views.timeline import list_attempt_rows
from brokers.features.celery_tasks.workflow_search import (
    GROUP_WINDOW_S,
    MAX_BODY_BYTES,
    MAX_MESSAGES,
    find_workflow,
)
from brokers.features.celery_tasks.workflows import OPEN_STATES, Workflow
from brokers.features.messages.views.traces import Label, TraceStyle
from brokers.framework.ui.base import QueueView
from brokers.models import Operation

MAX_OTHER_CALLS: Final = 20
MAX_FIRST_MESSAGES = 100
_STEP_LABELS: Final[Mapping[str, StateLabel]] = {
    **{state: StateLabel(style) for state, style in STATE_STYLES.items()},
    "not_sent": StateLabel(TraceStyle("plain", "×", pgettext_lazy("task", "not sent"))),  # noqa: RUF001
    "pending": StateLabel(TraceStyle("plain", "…", pgettext_lazy("task", "not sent yet"))),
    "not_found": StateLabel(TraceStyle("plain", "?", pgettext_lazy("task", "no message found"))),
}
_STATE_TEXTS: Final[Mapping[TaskState, Label]] = {
    "scheduled": gettext_lazy("It will run at its ETA."),
    "waiting": gettext_lazy("No worker has started it yet."),
    "running": gettext_lazy("A worker is running it."),
    "retrying": gettext_lazy("It is waiting for its next attempt."),
    "succeeded": gettext_lazy("Its worker has reported success."),
    "failed": gettext_lazy("Its worker has reported a failure. Celery will not retry it."),
    "expired": gettext_lazy("It expired before a worker started it."),
    "revoked": gettext_lazy("It was revoked, so its worker discarded or stopped it."),
    "lost": gettext_lazy(
        "Its worker has gone without reporting a result. It may have done part of its work."
    ),
    "unknown": "",
}


@dataclass(frozen=True, slots=True)
class OtherCall:
    task: Task
    label: StateLabel


class TaskView(QueueView):
    """The task whose attempt or copy is at the position in the URL."""

    template = "celery_tasks/task.html"
    section = "tasks"

    def get(self, request: HttpRequest, **kwargs: str) -> HttpResponse:
        vhost, queue = self.key
        place = Place(queue, int(self.names["position"]))
        reader = open_reader(self.cluster, vhost)
        task, *others = reader.list_calls(place)
        is_complete = reader.is_complete
        # A large workflow takes seconds, so the first response has only a part of it.
        is_poll = "shown" in request.GET
        workflow = find_workflow(reader, place, MAX_MESSAGES if is_poll else MAX_FIRST_MESSAGES)
        is_partial = not is_poll and workflow is not None and workflow.is_truncated
        revocation = find_revocations(self.cluster, vhost, [task]).get(task.place)
        version = _hash_states([task, *others], workflow, revocation)
        if request.GET.get("shown") == version:
            return HttpResponse(
                status=204
            )  # Polling discloses nothing new, so it does not fill the audit log.
        return self.show(
            version="partial" if is_partial else version,
            poll_trigger="load" if is_partial else _choose_poll_trigger(task, workflow),
            task=task,
            label=label_state(task),
            explanation=REASON_TEXTS[task.reason] or _STATE_TEXTS[task.state],
            gaps=_list_gaps(reader, task),
            is_complete=is_complete,
            arguments=_load_arguments(reader, task),
            rows=list_attempt_rows(task, reader.observation.now),
            failure=_find_failure(task),
            other_calls=[OtherCall(other, label_state(other)) for other in others[-MAX_OTHER_CALLS:]],
            other_count=len(others),
            workflow=workflow,
            group_window_s=GROUP_WINDOW_S,
            step_labels=_STEP_LABELS,
            revocation=revocation,
            can_revoke=_can_revoke(task, revocation),
            can_replay=_can_replay(task),
            title=task.last.message.task.name,
        )

    @property
    def base_context(self) -> dict[str, Any]:
        return super().base_context | {"title": _("Task")}


def _can_revoke(task: Task, revocation: Operation | None) -> bool:
    if task.state == "running":  # An earlier revocation may not have terminated it.
        return True
    is_confirmed = revocation is not None and revocation.state == Operation.State.DONE
    return task.state in OPEN_STATES and not is_confirmed


def _can_replay(task: Task) -> bool:
    """Return whether a replay is the way to run an unknown task, because no queue is known to hold it."""
    if task.state != "unknown" or task.reason in ("behind", "may_have_ended", "no_successor", "by_broker"):
        return False
    return task.last.copy is None and not task.last.message.is_in_queue


def _choose_poll_trigger(task: Task, workflow: Workflow | None) -> str:
    """Return when htmx refreshes the page, or "" if nothing is expected to change."""
    if not (
        task.state in OPEN_STATES
        or task.reason in ("behind", "may_have_ended", "canceled")
        or (workflow and workflow.is_open)
    ):
        return ""
    step_count = len(list(workflow.roots.list_steps())) if workflow else 0
    return "every 15s" if step_count > MAX_FIRST_MESSAGES else "every 3s"


def _hash_states(calls: Sequence[Task], workflow: Workflow | None, revocation: Operation | None) -> str:
    attempts = [
        (attempt.state, attempt.reason, attempt.started_at, attempt.copy)
        for task in calls
        for attempt in task.attempts
    ]
    steps = [(step.state, step.place) for step in workflow.roots.list_steps()] if workflow else []
    return salted_hmac(
        "task-page", repr((attempts, steps, revocation and revocation.pk)), algorithm="sha256"
    ).hexdigest()[:16]


def _load_arguments(reader: TaskReader, task: Task) -> Arguments:
    for message in reader.read_messages([task.place], MAX_BODY_BYTES):
        return read_arguments(message, reader.mask_message(message))
    return Arguments(task.last.message.task.args, task.last.message.task.kwargs)


def _find_failure(task: Task) -> Outcome | None:
    """Return the newest run with an exception."""
    runs = [run for attempt in task.attempts for run in attempt.runs if run.exception or run.traceback]
    return runs[-1] if runs else None


def _list_gaps(reader: TaskReader, task: Task) -> list[EventGap]:
    """Return the gaps in the events that can explain why the state is unknown."""
    if task.state != "unknown" or reader.subscription is None:
        return []
    since = task.last.message.published_at
    gaps = [gap for gap in load_statistics(reader.subscription).gaps if gap.end >= since]
    return gaps[:1] if task.reason in ("gap", "no_events", "not_reported") else []
