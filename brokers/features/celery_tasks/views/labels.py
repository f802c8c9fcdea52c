"""The styles and texts of task states, and of the reasons for them."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass
from typing import Final

from django.utils.translation import gettext_lazy, pgettext_lazy

from brokers.features.celery_tasks.overview import WorkerState
from brokers.features.celery_tasks.tasks import Attempt, AttemptState, Reason, Resolution, Task
from brokers.features.messages.views.traces import Label, TraceStyle

STATE_STYLES: Final[Mapping[AttemptState, TraceStyle]] = {
    "scheduled": TraceStyle("plain", "◷", pgettext_lazy("task", "scheduled")),
    "waiting": TraceStyle("plain", "○", pgettext_lazy("task", "waiting")),
    "running": TraceStyle("accent", "▶", pgettext_lazy("task", "running")),
    "retrying": TraceStyle("warn", "◐", pgettext_lazy("task", "retrying")),
    "succeeded": TraceStyle("good", "●", pgettext_lazy("task", "succeeded")),
    "failed": TraceStyle("bad", "■", pgettext_lazy("task", "failed")),
    "expired": TraceStyle("warn", "▲", pgettext_lazy("task", "expired")),
    "revoked": TraceStyle("plain", "⊘", pgettext_lazy("task", "revoked")),
    "lost": TraceStyle("bad", "◆", pgettext_lazy("task", "lost")),
    "unknown": TraceStyle("plain", "?", pgettext_lazy("task", "unknown")),
    "retried": TraceStyle("warn", "←", pgettext_lazy("task", "retried")),
    "replaced": TraceStyle("plain", "→", pgettext_lazy("task", "replaced")),
}

REASON_TEXTS: Final[Mapping[Reason, Label]] = {
    "": "",
    "gap": gettext_lazy("Its worker has gone, and events may have been lost."),
    "no_final_event": gettext_lazy(
        "It ended without a final event, as after Ignore, or after a reconnect before Celery 5.7."
    ),
    "shutdown": gettext_lazy("Its worker was stopped, and sent no more events."),
    "killed_while_stopping": gettext_lazy(
        "Its worker was killed while it was stopping. The task may have finished, because a stopping worker "
        "reports that only as it exits."
    ),
    "may_have_ended": gettext_lazy(
        "A task of its worker has ended without an event, and it may be this one."
    ),
    "shared_id": gettext_lazy("Its worker ran another task with the same ID at the same time."),
    "too_many": gettext_lazy("Too many tasks were open for the collector to track this one."),
    "not_followed": gettext_lazy("The console does not follow the task events of this virtual host."),
    "behind": gettext_lazy("The collector has not read the recent events."),
    "no_events": gettext_lazy(
        "No worker has reported this task. It may have run before the console followed the task events."
    ),
    "not_reported": gettext_lazy(
        "No worker has reported this task, and RabbitMQ does not report deliveries."
    ),
    "no_successor": gettext_lazy("It was retried, but the next attempt is in no queue that you may read."),
    "delay_hidden": gettext_lazy(
        "It was retried. The next attempt may wait in a delay queue that cannot be shown."
    ),
    "delay_left": gettext_lazy(
        "It has left its delay queue, and was not found in a queue that you may read."
    ),
    "canceled": gettext_lazy("Its queue has canceled it. The next worker will discard it."),
    "by_broker": gettext_lazy("This follows from the reason why the message left its queue."),
}

WORKER_STYLES: Final[Mapping[WorkerState, TraceStyle]] = {
    "online": TraceStyle("good", "●", pgettext_lazy("worker", "online")),
    "silent": TraceStyle("warn", "▲", pgettext_lazy("worker", "silent")),
    "stopping": TraceStyle("warn", "◐", pgettext_lazy("worker", "stopping")),
    "gone": TraceStyle("plain", "○", pgettext_lazy("worker", "gone")),
    "unknown": STATE_STYLES["unknown"],
}

RESOLUTION_LABELS: Final[Mapping[Resolution, Label]] = {
    "open": pgettext_lazy("task", "unresolved"),
    "retried": pgettext_lazy("task", "retried by an operator"),
    "dismissed": pgettext_lazy("task", "dismissed"),
}


@dataclass(frozen=True, slots=True)
class StateLabel:
    """The argument ``label`` of ``celery_tasks/_state.html``."""

    style: TraceStyle
    reason: Label = ""
    resolution: Label = ""
    """Set if an operator has retried or dismissed the failure."""


UNREAD_LABEL: Final = StateLabel(
    STATE_STYLES["unknown"], gettext_lazy("The state could not be read in time.")
)


def label_state(item: Task | Attempt) -> StateLabel:
    """Return the label for the state of a task or of one attempt."""
    copy = item.last.copy if isinstance(item, Task) else item.copy
    resolution = "" if copy is None or copy.resolution == "open" else RESOLUTION_LABELS[copy.resolution]
    return StateLabel(STATE_STYLES[item.state], REASON_TEXTS[item.reason], resolution)
