"""Operations that follow Celery's task events, and retry failed tasks from the message history."""

from __future__ import annotations

import secrets
import time
from collections import Counter
from collections.abc import Generator, Iterable, Iterator, Mapping, Sequence
from typing import Any, ClassVar, Final, Literal

from django.db.models import QuerySet
from pydantic import Field, field_serializer, field_validator

from brokers import models
from brokers.adapters.interfaces.cluster import Cluster
from brokers.adapters.republishing import MessageSummary
from brokers.domain.counts import UNKNOWN, Count
from brokers.domain.effects import Effect
from brokers.domain.types import QueueKey
from brokers.features.celery_tasks.lookup import TaskMessage, find_message
from brokers.features.celery_tasks.records import FAILURE_CRITERIA, TaskRecords, in_group, in_selection
from brokers.features.messages.operations.replay import ReplayCursor, ReplayMonitor, ReplayParameters
from brokers.framework.operations.base import (
    WRITES_CLUSTER,
    WRITES_QUEUES,
    Job,
    OperationType,
    Plan,
    PreconditionFailed,
    Report,
    Step,
)
from brokers.framework.operations.conservation import CountComparison, Transfer
from brokers.framework.operations.destinations import (
    DestinationCursor,
    DestinationParameters,
    DestinationResult,
    Destinations,
    Sample,
    destination_params,
)
from brokers.framework.operations.filters import Filter, message_filters
from brokers.framework.operations.parameters import (
    MAX_LIST_LENGTH,
    ClusterParameters,
    Internal,
    NonNegativeInt,
    VHostParameters,
)
from brokers.framework.operations.readback import differences, verify_deleted
from brokers.framework.operations.results import Result
from brokers.framework.operations.selection import (
    MessageOperation,
    MessageParameters,
)
from brokers.framework.operations.transfers import MessageTransfer
from brokers.system import clock
from brokers.text.translatable import gettext as _
from brokers.text.translatable import gettext_lazy, gettext_noop, join_texts

PLAN_TIMEOUT_S: Final = 4.0
SEARCH_TIMEOUT_S: Final = 30.0
POLL_INTERVAL_S: Final = 0.02

SkipReason = Literal["missing", "expired", "timeout"]
Outcome = Literal["published", SkipReason]
_SKIP_REASONS: Final[Mapping[Outcome, str]] = {
    "missing": gettext_noop(
        "Tasks that cannot be retried, because the history does not have their messages: %s."
    ),
    "expired": gettext_noop(
        "Tasks that cannot be retried, because they have expired and workers would discard them: %s."
    ),
    "timeout": gettext_noop(
        "Tasks that were not retried, because the search of the history took too long: %s."
    ),
}


class FollowTasksParameters(VHostParameters, ClusterParameters):
    follow: bool = Field(
        default=True, description="Follow the events. False also deletes the stored failures."
    )


class FollowTasksResult(Result):
    follow: bool


class FollowTasks(OperationType[FollowTasksParameters, FollowTasksResult]):
    """Starts or stops following the task events of the Celery workers in a virtual host."""

    name: ClassVar[str] = "follow-tasks"
    title = gettext_lazy("Follow task events")
    access = WRITES_CLUSTER
    parameter_model = FollowTasksParameters
    result_model = FollowTasksResult
    target_template = "{vhost}"

    def _build_plan(
        self, row: models.Cluster, cluster: Cluster, params: FollowTasksParameters
    ) -> Plan[FollowTasksParameters]:
        params = params.replace(cluster=row.slug)
        if not params.follow:
            line = _(
                "The stored failed tasks of this virtual host will be deleted, and can no longer be retried."
            )
            return Plan(
                (line,), params=params, effects=[Effect("delete", "history", params.vhost, count=UNKNOWN)]
            )
        if all(vhost.name != params.vhost for vhost in cluster.administration().vhosts()):
            raise PreconditionFailed(_("The virtual host %s does not exist.") % params.vhost)
        lines = (
            _("The console will read the exchange celeryev through a temporary queue of limited size."),
            _("It stores statistics by task name, and the arguments and traceback of each failed task."),
            _("Workers send events if you start them with the option -E."),
        )
        return Plan(
            lines, _history_notes(cluster), params=params, effects=[Effect("create", "queue", params.vhost)]
        )

    def run(self, cluster: Cluster, params: FollowTasksParameters, report: Report) -> FollowTasksResult:
        subscriptions = models.Cluster.objects.get(slug=params.cluster).task_subscriptions
        if params.follow:
            subscriptions.get_or_create(vhost=params.vhost)
        else:
            subscriptions.filter(vhost=params.vhost).delete()
        return FollowTasksResult(follow=params.follow)

    def verify_result(
        self, cluster: Cluster, params: FollowTasksParameters, result: FollowTasksResult
    ) -> Iterable[str]:
        stored = models.TaskSubscription.objects.filter(
            cluster__slug=params.cluster, vhost=params.vhost
        ).first()
        return (
            differences(params.vhost, stored, {}) if params.follow else verify_deleted(params.vhost, stored)
        )

    def summary(self, result: FollowTasksResult) -> str:
        return _("Started following task events.") if result.follow else _("Stopped following task events.")


def _history_notes(cluster: Cluster) -> tuple[str, ...]:
    note = _(
        "On RabbitMQ, a task can be retried only if the queue's history was enabled before it was sent, and if "
        "task_routes gives it an exchange and a routing key. The history omits the default exchange."
    )
    return () if cluster.histories() is None else (note,)


class RetryTasksParameters(MessageParameters, DestinationParameters, ClusterParameters):
    """The positions are IDs of failures."""

    criteria = FAILURE_CRITERIA
    released_criteria = frozenset({"end"})  # as ``last_id``

    failure: NonNegativeInt | None = Field(default=None, description="Retry only the failure with this ID.")
    group: NonNegativeInt | None = Field(
        default=None,
        description="Retry only the failure with this ID, and earlier ones with its task name and exception type.",
    )
    last_id: Internal[int] = Field(default=0, description="ID of the newest selected failure.")
    replay: Internal[str] = Field(
        default="", description="Prefix of the replay IDs in the headers of the messages."
    )

    def select_failures(self) -> QuerySet[models.FailedTask]:
        """Return the selected failures that have not been retried, oldest first."""
        failures = models.FailedTask.objects.filter(
            subscription__cluster__slug=self.cluster, subscription__vhost=self.vhost, queue=self.name
        )
        failures = in_selection(in_group(failures, self.group), self.selection).filter(
            state=models.FailedTask.State.FAILED
        )
        if self.failure is not None:
            failures = failures.filter(pk=self.failure)
        if last_id := self.last_id or self.group:
            failures = failures.filter(pk__lte=last_id)
        return failures.only("task_id", "name", "queue", "other_queues", "failed").order_by("pk")


def _resolve_search(row: models.Cluster, params: RetryTasksParameters) -> RetryTasksParameters:
    """Replace a search with the IDs that the user's list shows, so that scopes and masking apply to it."""
    if not params.search:
        return params
    records = TaskRecords.load(row, params.vhost)
    failures = records.list_failures(params.name, params.group, None, MAX_LIST_LENGTH + 1, params.selection)
    if len(failures) > MAX_LIST_LENGTH:
        raise PreconditionFailed(
            _("A search can select at most %s tasks. Select a cause or a shorter time range.")
            % f"{MAX_LIST_LENGTH:,}"
        )
    rules = sorted(row.masking.mask_for(params.vhost).rules)
    return params.replace(search="", positions=[failure.id for failure in failures], masking_rules=rules)


class TaskReplay(ReplayCursor):
    """The replay of one task's message."""

    failure: int
    queue: str
    first: int
    """The position of the message in the history of ``queue``."""


class RetryTasksCursor(DestinationCursor):
    done_id: int = 0
    """The ID of the last failure that was handled."""
    counts: dict[Outcome, int] = Field(default_factory=dict)
    replay: TaskReplay | None = None
    """The replay in progress. None is stored as an empty object."""

    @field_validator("replay", mode="before")
    @classmethod
    def _load_replay(cls, stored: object) -> object:
        return stored or None

    @field_serializer("replay")
    def _store_replay(self, replay: TaskReplay | None) -> dict[str, Any]:
        return {} if replay is None else replay.as_json()


class RetryTasksResult(DestinationResult):
    """The number of tasks with each ``Outcome``."""

    published: int = 0
    missing: int = 0
    expired: int = 0
    timeout: int = 0


class RetryTasks(
    MessageOperation[RetryTasksParameters, RetryTasksResult],
    MessageTransfer[RetryTasksParameters, RetryTasksResult, RetryTasksCursor],
):
    """Retries failed Celery tasks of a queue, by replaying the last attempt of each from the message history."""

    name: ClassVar[str] = "retry-tasks"
    title = gettext_lazy("Retry tasks")
    access = WRITES_QUEUES
    parameter_model = RetryTasksParameters
    result_model = RetryTasksResult
    cursor_model = RetryTasksCursor
    confinement_note = ""

    def queues(self, params: RetryTasksParameters) -> Sequence[QueueKey]:
        return [(params.vhost, name) for name in dict.fromkeys((params.name, *params.destinations))]

    def _build_plan(
        self, row: models.Cluster, cluster: Cluster, params: RetryTasksParameters
    ) -> Plan[RetryTasksParameters]:
        requested = params.selection
        params = _resolve_search(row, params.replace(cluster=row.slug))
        if not (failures := list(params.select_failures())):
            raise PreconditionFailed(_("No failed tasks match. They may have been retried already."))
        summary = MessageSummary()
        skipped = Counter[Outcome]()
        deadline = clock.monotonic() + PLAN_TIMEOUT_S
        for failure in failures:
            original = _find_original(cluster, params.vhost, failure, deadline)
            if isinstance(original, TaskMessage):
                message = original.message
                properties = {**message["properties"], "headers": message["headers"]}
                summary.add(original.queue, message["payload_bytes"], properties, cluster.client_publisher())
            elif original == "timeout":
                break
            else:
                skipped[original] += 1
        warnings = (*_describe_skipped(skipped), *(_history_notes(cluster) if skipped["missing"] else ()))
        if skipped.total() == len(failures):
            raise PreconditionFailed(join_texts(" ", warnings))
        sample = Sample(len(failures) - skipped.total(), summary)
        volumes = sample.volumes_by_key(name for failure in failures for name in failure.queues)
        resolved = params.replace(
            count=len(failures),
            end=failures[-1].pk + 1,
            last_id=failures[-1].pk,
            replay=secrets.token_hex(6),
            **destination_params(volumes, sample, volumes),
        )
        lines = (
            _("Failed tasks to retry: %s.") % f"{sample.total:,}",
            _("The last attempt of each task is replayed from the history, with its ID and exact arguments."),
            _("The retry count is not reset. A task that has used up max_retries runs once more."),
        )
        if cluster.histories() is not None:
            warnings += (
                _("Table and array headers are missing, because RabbitMQ streams do not store them."),
            )
        criteria = (
            (params.failure, _("Only the failure %s")),
            (params.group, _("Only the selected task name and exception type, up to failure %s")),
        )
        effect = Effect("republish", "message", params.vhost, params.name, Count.exact(len(failures)))
        return Plan(
            lines,
            (*warnings, *sample.warnings(cluster)),
            params=resolved,
            effects=[effect, *sample.alteration_risks(cluster, params)],
            filters=(
                *(Filter(text=text % value) for value, text in criteria if value is not None),
                *message_filters(requested),
            ),
        )

    def transfers(
        self, row: models.Cluster, cluster: Cluster, params: RetryTasksParameters
    ) -> Iterable[Transfer]:
        return Destinations(cluster, params.vhost, params).transfers()

    def steps(
        self, cluster: Cluster, job: Job[RetryTasksParameters, RetryTasksCursor]
    ) -> Generator[Step[RetryTasksCursor], None, RetryTasksResult]:
        params = job.params
        counts = Counter(job.cursor.counts)
        done_id = job.cursor.done_id
        failures = params.select_failures()
        destinations = Destinations(cluster, params.vhost, params)
        destinations.start(job.cursor, was_interrupted=job.was_interrupted)

        def checkpoint(replay: TaskReplay | None = None, cost: int = 0) -> Step[RetryTasksCursor]:
            cursor = RetryTasksCursor(
                done_id=done_id, counts=counts, replay=replay, baselines=destinations.baselines
            )
            return Step(cursor, counts.total(), params.count, cost)

        while failure := failures.filter(pk__gt=done_id).first():
            destinations.recheck(counts.total)
            outcome: Outcome = "missing"
            # An interrupted replay continues with its own position, because a search would find its copy.
            replay = job.cursor.replay
            if replay is None or replay.failure != failure.pk:
                original = _find_original(
                    cluster, params.vhost, failure, clock.monotonic() + SEARCH_TIMEOUT_S
                )
                if isinstance(original, TaskMessage):
                    replay = TaskReplay(
                        failure=failure.pk, queue=original.queue, first=original.message["position"]
                    )
                    yield checkpoint(replay)
                else:
                    replay = None
                    outcome = original
            if replay is not None:
                monitor = _monitor_replay(cluster, job, replay)
                try:
                    monitor.poll()
                    while not monitor.is_finished:
                        yield checkpoint(replay.model_copy(update=dict(monitor.step().cursor)))
                        clock.sleep(POLL_INTERVAL_S)
                        monitor.poll()
                finally:
                    if monitor.result().published:
                        outcome = "published"
                        failures.filter(pk=failure.pk).update(state=models.FailedTask.State.RETRIED)
                    monitor.stop()
            counts[outcome] += 1
            done_id = failure.pk
            yield checkpoint(cost=1)
        result = self.partial_result(checkpoint().cursor)
        result.baselines = destinations.baselines
        return result

    def partial_result(self, cursor: RetryTasksCursor) -> RetryTasksResult:
        return RetryTasksResult.model_validate(cursor.counts)

    def compare_counts(
        self, cluster: Cluster, params: RetryTasksParameters, result: RetryTasksResult
    ) -> Iterable[CountComparison]:
        return Destinations(cluster, params.vhost, params).compare_counts(
            result, params.count - result.published
        )

    def other_problems(
        self, cluster: Cluster, params: RetryTasksParameters, result: RetryTasksResult
    ) -> Iterable[str]:
        return _describe_skipped(
            {"missing": result.missing, "expired": result.expired, "timeout": result.timeout}
        )

    def summary(self, result: RetryTasksResult) -> str:
        return _("Retried tasks: %s.") % f"{result.published:,}"


def _monitor_replay(
    cluster: Cluster, job: Job[RetryTasksParameters, RetryTasksCursor], cursor: TaskReplay
) -> ReplayMonitor:
    """Return the monitor that replays the single message in ``cursor`` to its own queue."""
    params = ReplayParameters(vhost=job.params.vhost, name=cursor.queue).replace(
        first=cursor.first,
        end=cursor.first + 1,
        replay=f"{job.params.replay}-{cursor.failure}",
        accept_risks=job.params.accept_risks,
        confirmed_risks=job.params.confirmed_risks,
    )
    return ReplayMonitor(cluster, Job(job.pk, params, cursor, was_interrupted=job.was_interrupted))


def _find_original(
    cluster: Cluster, vhost: str, failure: models.FailedTask, deadline: float
) -> TaskMessage | SkipReason:
    """Return the message with which ``failure`` can be retried, or the reason why there is none."""
    try:
        original = find_message(
            cluster, vhost, failure.queues, failure.task_id, failure.failed.timestamp(), deadline
        )
    except TimeoutError:
        return "timeout"
    # A forged event must not make an operator run another task than the one that is shown.
    if original is None or failure.name not in (
        "",
        original.task.name,
        original.message["headers"].get("shadow"),
    ):
        return "missing"
    expires = original.task.expires
    return "expired" if expires and expires.timestamp() <= time.time() else original


def _describe_skipped(counts: Mapping[Outcome, int]) -> Iterator[str]:
    return (_(text) % f"{counts[reason]:,}" for reason, text in _SKIP_REASONS.items() if counts[reason])
