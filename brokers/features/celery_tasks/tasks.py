"""Derives the state of a task from its messages, their outcomes and the open runs. This module has no I/O."""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass, replace
from typing import Final, Literal, NamedTuple, get_args

from brokers.adapters.interfaces.retained import UNREPORTED_OUTCOME
from brokers.features.celery_tasks.messages import MAX_CLOCK_SKEW_S, Place, TaskMessage, is_native_delay_queue
from brokers.features.celery_tasks.outcomes import Outcome, RunReason
from brokers.features.celery_tasks.runs import Run, Tracker

EVENT_DELAY_S: Final = 3.0
"""The time that a worker may take to report a delivery, plus the difference between the clocks."""

TaskState = Literal[
    "scheduled",
    "waiting",
    "running",
    "retrying",
    "succeeded",
    "failed",
    "expired",
    "revoked",
    "lost",
    "unknown",
]
TASK_STATES: Final[tuple[TaskState, ...]] = get_args(TaskState)
ENDED_STATES: Final[tuple[TaskState, ...]] = ("succeeded", "failed", "expired", "revoked", "lost")
AttemptState = TaskState | Literal["retried", "replaced"]
Reason = (
    RunReason
    | Literal["not_followed", "behind", "no_events", "not_reported", "no_successor"]
    | Literal["may_have_ended", "delay_hidden", "delay_left", "canceled"]
)
"""Explains a state. See also ``RunReason``.

- ``not_followed``: the console does not follow the events of the virtual host.
- ``behind``: the collector has not read the recent events.
- ``no_events``: no worker has reported it. It sends no events, they were lost, or they were not followed then.
- ``not_reported``: like ``no_events``, and RabbitMQ does not report whether the message was delivered.
- ``no_successor``: it was retried, but no readable queue has the next attempt.
- ``may_have_ended``: a task of its worker has ended without an event, and it may be this one.
- ``delay_hidden``: like ``no_successor``, and the next attempt may be in a delay queue that cannot be read.
- ``delay_left``: it has left a delay queue, and no readable queue has it.
- ``canceled``: its queue has revoked it, and no worker has discarded its message yet.
"""
Resolution = Literal["open", "retried", "dismissed"]

_STATES_BY_BROKER: Final[Mapping[str, TaskState]] = {
    "expired": "expired",
    "rejected": "failed",
    "delivery_limit": "failed",
    "dying": "failed",
    "purged": "revoked",
    "discarded": "revoked",
    "maxlen": "lost",
    "repeated": "unknown",
    "redriven": "unknown",
}


class OpenRun(NamedTuple):
    worker: str
    run: Run


@dataclass(frozen=True, slots=True)
class Copy:
    """The copy of an attempt in a failed-task queue."""

    place: Place
    resolution: Resolution
    is_original_gone: bool = False
    """True if the history no longer has the attempt, so that the copy stands in for its message."""


@dataclass(frozen=True, slots=True)
class Observation:
    """The collector's progress through the events. Times are Unix times."""

    now: float
    is_followed: bool = False
    read_until: float | None = None
    """All earlier events have been processed. None if the collector is too far behind."""

    def is_pending(self, at: float | None) -> bool:
        """Return whether the events of something that happened at ``at`` may still be on their way."""
        return self.read_until is not None and at is not None and at > self.read_until - EVENT_DELAY_S

    @property
    def silence_reason(self) -> Reason:
        if not self.is_followed:
            return "not_followed"
        return "behind" if self.read_until is None else "no_events"


@dataclass(frozen=True, slots=True)
class Attempt:
    """One message of a task, and what has become of it."""

    message: TaskMessage
    state: AttemptState
    reason: Reason = ""
    runs: Sequence[Outcome] = ()
    """The ended runs, oldest first. There are several only if the message was delivered again."""
    worker: str = ""
    started_at: float | None = None
    copy: Copy | None = None
    delay_places: Sequence[Place] = ()
    """Earlier places of the message in the delay queues, to which a link or a selection may still refer."""

    @property
    def outcome(self) -> Outcome | None:
        """The run that has decided the state, if any."""
        return self.runs[-1] if self.runs and self.state not in ("scheduled", "waiting", "running") else None

    def includes(self, place: Place) -> bool:
        is_copy = self.copy is not None and place == self.copy.place
        return is_copy or place == self.message.place or place in self.delay_places


@dataclass(frozen=True, slots=True)
class Task:
    """One call with its attempts, oldest first. Separate calls can have the same ID."""

    attempts: Sequence[Attempt]
    state: TaskState
    reason: Reason = ""

    @property
    def last(self) -> Attempt:
        return self.attempts[-1]

    @property
    def queue(self) -> str:
        return self.last.message.queue

    @property
    def place(self) -> Place:
        """A stored message by which ``TaskReader.get`` finds this task."""
        copy = self.last.copy
        return copy.place if copy is not None and copy.is_original_gone else self.last.message.place

    @property
    def open_copy(self) -> Place | None:
        """The message that an operator can retry or dismiss."""
        copy = self.last.copy
        return copy.place if copy is not None and copy.resolution == "open" else None

    def includes(self, place: Place) -> bool:
        """Return whether the message at ``place`` is an attempt of this task, or the copy of one."""
        return any(attempt.includes(place) for attempt in self.attempts)


def list_broker_states(state: TaskState) -> tuple[str, ...]:
    """Return the broker's outcomes from which ``state`` follows without any event."""
    return tuple(name for name, derived in _STATES_BY_BROKER.items() if derived == state)


def index_open_runs(tracker: Tracker) -> dict[str, list[OpenRun]]:
    """Return the runs that the workers hold now, by task ID."""
    by_id: dict[str, list[OpenRun]] = {}
    for worker in tracker.workers.values():
        for task_id, run in worker.list_runs():
            if not run.is_closed:
                by_id.setdefault(task_id, []).append(OpenRun(worker.name, run))
    return by_id


def describe_attempt(
    message: TaskMessage,
    runs: Sequence[Outcome],
    open_runs: Iterable[OpenRun],
    copy: Copy | None,
    observation: Observation,
) -> Attempt:
    """Return the state of one message. ``runs`` are its valid runs, and ``open_runs`` those with its ID."""
    attempt = Attempt(message, "unknown", runs=runs, copy=copy)
    if is_native_delay_queue(message.queue):
        return _describe_delayed(attempt)
    last = runs[-1] if runs else None
    is_requeued = message.is_in_queue and last is not None and _is_requeued(message, last)
    holder = _find_holder(message, last, open_runs) if observation.read_until is not None else None
    if holder is not None and holder.run.is_running:
        attempt = replace(attempt, worker=holder.worker, started_at=holder.run.started_at)
        if holder.run.doubt == "no_final_event":
            return replace(attempt, reason="may_have_ended")
        return replace(attempt, state="running")
    if last is not None and not is_requeued and holder is None:
        return replace(
            attempt, state=last.state, reason=last.reason, worker=last.worker, started_at=last.started_at
        )
    broker_state = message.broker_state
    if broker_state in _STATES_BY_BROKER:
        return replace(attempt, state=_STATES_BY_BROKER[broker_state], reason="by_broker")
    if message.is_canceled and holder is None:
        return replace(attempt, state="revoked", reason="canceled")
    attempt = replace(attempt, worker=holder.worker if holder else "")
    is_acked = broker_state in ("acked", "unknown")
    if is_acked and (holder is not None or observation.is_pending(message.row.get("settled_at"))):
        # Celery acknowledges a message when it starts the task, but also when it discards a canceled one.
        return replace(attempt, state="waiting" if message.was_settled_before_eta else "running")
    if not is_acked and message.is_due_after(observation.now):
        return replace(attempt, state="scheduled")
    changed_at = max(message.delivery_times or [message.published_at])
    if broker_state == "ready" or (
        not is_acked and (holder is not None or observation.is_pending(changed_at))
    ):
        return replace(attempt, state="waiting")
    if broker_state == UNREPORTED_OUTCOME and observation.silence_reason == "no_events":
        return replace(attempt, reason="not_reported")
    return replace(attempt, reason=observation.silence_reason)


def _describe_delayed(attempt: Attempt) -> Attempt:
    """Return the state of a message in a delay queue, which no worker consumes, and where expiry is no failure."""
    broker_state = attempt.message.broker_state
    if attempt.message.is_in_queue or broker_state == "dying":
        return replace(attempt, state="scheduled")
    if broker_state != "expired" and broker_state in _STATES_BY_BROKER:
        return replace(attempt, state=_STATES_BY_BROKER[broker_state], reason="by_broker")
    return replace(attempt, reason="delay_left")


def trace_delays(messages: Iterable[TaskMessage]) -> dict[Place, list[Place]]:
    """Return the place of each attempt, with the places of the same message in earlier delay queues."""
    places: dict[Place, list[Place]] = {}
    latest: dict[object, TaskMessage] = {}
    # A message only moves on from a delay queue, so its last place comes first.
    for message in sorted(messages, key=lambda item: (is_native_delay_queue(item.queue), -item.published_at)):
        identity = message.task_id, message.retries, message.digest, message.task.eta
        later = latest.setdefault(identity, message)
        has_moved = later.queue != message.queue and is_native_delay_queue(message.queue)
        if has_moved and later.published_at >= message.published_at - MAX_CLOCK_SKEW_S:
            places[later.place].append(message.place)
        else:
            places[message.place] = []
    return places


def _is_requeued(message: TaskMessage, last: Outcome) -> bool:
    """Return whether a message that is still in its queue will run again, instead of awaiting a late ack."""
    return message.awaits_delivery or message.was_redelivered_after(last.started_at)


def _find_holder(message: TaskMessage, last: Outcome | None, open_runs: Iterable[OpenRun]) -> OpenRun | None:
    """Return the open run that has the message now."""
    if message.broker_state not in ("unacked", "acked", "unknown", UNREPORTED_OUTCOME):
        return None
    has_trace = message.delivery_times is not None
    if last is not None and has_trace and not message.was_redelivered_after(last.started_at):
        return None
    matches = [
        holder
        for holder in open_runs
        if message.matches(holder.run.name, holder.run.retries, holder.run.digest)
        and (last is None or holder.run.key > last.run)
    ]
    return max(matches, key=lambda holder: holder.run.is_running, default=None)


def group_attempts(attempts: Iterable[Attempt]) -> list[Task]:
    """Return the calls among the ``attempts`` with one task ID, oldest first."""
    calls: list[list[Attempt]] = []
    for attempt in sorted(attempts, key=lambda item: (item.message.published_at, item.message.place)):
        if (call := _find_continued_call(calls, attempt.message)) is None:
            calls.append([attempt])
            continue
        previous = call[-1]
        if attempt.message.replacement_depth > previous.message.replacement_depth:
            call[-1] = replace(previous, state="replaced", reason="")
        elif attempt.message.retries > previous.message.retries:
            call[-1] = replace(previous, state="retried", reason="")
        call.append(attempt)
    return [_summarize(call) for call in calls]


def _find_continued_call(calls: Sequence[list[Attempt]], message: TaskMessage) -> list[Attempt] | None:
    """Return the call whose last attempt has led to ``message``, preferring one with the same arguments."""
    candidates = [call for call in calls if _leads_to(call[-1], message)]
    same = [call for call in candidates if call[-1].message.digest == message.digest]
    return (same or candidates)[-1] if candidates else None


def _leads_to(previous: Attempt, message: TaskMessage) -> bool:
    if previous.copy is not None and previous.copy.resolution != "retried":
        return (
            False  # Only an operator's retry resolves a failure. Any client can send a message with this ID.
        )
    if message.can_continue(previous.message):
        return previous.state in ("retried", "running", "waiting", "unknown")
    has_ended_badly = previous.state in ("failed", "lost", "expired", "revoked", "unknown")
    return message.is_republished and has_ended_badly


def _summarize(attempts: Sequence[Attempt]) -> Task:
    last = attempts[-1]
    if last.state == "retried" or last.state == "replaced":
        return Task(attempts, "unknown", "no_successor")
    is_retrying = last.state in ("scheduled", "waiting") and last.message.retries > 0
    return Task(attempts, "retrying" if is_retrying else last.state, last.reason)
