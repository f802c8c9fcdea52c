"""Base classes for operations: a plan previews the effects, and a run applies them and returns a result."""

from __future__ import annotations

import logging
from abc import ABC, abstractmethod
from collections.abc import Callable, Generator, Iterable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from contextvars import ContextVar
from dataclasses import dataclass, field, replace
from itertools import chain
from typing import Any, ClassVar, Final, final, get_args

from django.utils.functional import Promise
from pydantic import ValidationError

from brokers import models
from brokers.adapters.control.standby import LOCAL_VHOSTS
from brokers.adapters.interfaces.cluster import Cluster
from brokers.adapters.interfaces.messages import Message
from brokers.adapters.interfaces.statistics import forbid_statistics
from brokers.domain.effects import UNDECLARED, Effect, ReplicatedKind, merge_subjects
from brokers.domain.errors import (
    ClusterUnavailable,
    OutcomeUnknown,
    RequestRejected,
    TemporarilyUnavailable,
)
from brokers.domain.runners import Runner, run_as
from brokers.domain.types import Capability, Queue, QueueKey
from brokers.framework.message_audit import record_message_access
from brokers.framework.operations.filters import Filter
from brokers.framework.operations.parameters import Parameters, QueueParameters
from brokers.framework.operations.readback import METADATA_TIMEOUT_S
from brokers.framework.operations.results import Cursor, Result, StoredModel
from brokers.framework.operations.risks import Risk, risk_id, risk_refusal, risks_of, types_of
from brokers.framework.operations.stored_plan import StoredEffect, StoredPlan, StoredRisk
from brokers.framework.permissions.authorization import (
    CLUSTER,
    SELECTED_QUEUES,
    UNMASK,
    Access,
    Requirement,
    Resource,
)
from brokers.system import trace_context
from brokers.text.naming import queue_name
from brokers.text.translatable import gettext as _

logger = logging.getLogger(__name__)

READS_QUEUES: Final = Access(reads=(SELECTED_QUEUES,))
WRITES_QUEUES: Final = Access(writes=(SELECTED_QUEUES,))
READS_CLUSTER: Final = Access(reads=(CLUSTER,))
WRITES_CLUSTER: Final = Access(writes=(CLUSTER,))
ADMINISTERS_CLUSTER: Final = Access(administers=(CLUSTER,))
MAX_STORED_EFFECTS: Final = 1000
NO_PARAMETERS: Final[Any] = Parameters()
"""The default of ``Plan.params``, for operations that have no parameters."""

Report = Callable[[int, str], None]
"""Progress callback, called with the percentage completed and a description of the current step."""


@dataclass(frozen=True, slots=True)
class Plan[P: Parameters]:
    """The dry run of an operation, described in sentences for the operator.

    A plan with a ``refusal`` must not be run. ``basis`` is the cluster state that the plan depends on. If it
    changes before confirmation, the operator must review a new plan.
    """

    lines: tuple[str, ...] = ()
    warnings: tuple[str, ...] = ()
    basis: Mapping[str, Any] = field(default_factory=dict)
    params: P = NO_PARAMETERS
    """The parameters, with defaults and automatic choices resolved."""
    refusal: str | None = None
    messages: Sequence[Message] = ()
    """A sample of the affected messages for the dialog. It is not stored."""
    effects: Sequence[Effect] = UNDECLARED
    """Everything that the run does, starting with its purpose. Risks and the authority follow from this."""
    filters: tuple[Filter, ...] = ()
    """Every criterion of a selective operation, so that it cannot be mistaken for one that affects everything."""

    @property
    def risks(self) -> tuple[Risk, ...]:
        """The side effects. The framework sets ``refusal`` unless all of them are accepted."""
        return risks_of(self.effects)

    def to_stored(self) -> StoredPlan:
        """Return the plan as it is stored with the operation."""
        effects = self.effects if len(self.effects) <= MAX_STORED_EFFECTS else merge_subjects(self.effects)
        return StoredPlan(
            effects=[StoredEffect.from_effect(effect) for effect in effects],
            filters=list(self.filters),
            lines=list(self.lines),
            warnings=list(self.warnings),
            basis=dict(self.basis),
            params=self.params.as_json(),
            refusal=self.refusal or "",
            risks=[StoredRisk(type=risk.type, text=risk.text) for risk in self.risks],
        )

    def as_json(self) -> dict[str, Any]:
        return self.to_stored().as_json()


class PreconditionFailed(RequestRejected):
    """The operation is not possible now. Becomes the refusal of a plan, or the error of a run."""


class UnreadableCursor(RequestRejected):
    """The stored cursor does not match the model. The operation fails, because a restart would repeat its work."""


def refuse_if(reason: str | None) -> None:
    """Raise ``PreconditionFailed`` if there is a ``reason``."""
    if reason:
        raise PreconditionFailed(reason)


def refuse_if_mqtt(queue: Queue | None) -> None:
    """Refuse to add messages to one of MQTT's queues directly, because no client would receive them."""
    if queue is not None and queue.mqtt_role:
        raise PreconditionFailed(
            _("Only MQTT can add messages to %s. Publish to the subscribers' exchange, such as amq.topic.")
            % queue_name(*queue.key)
        )


def refuse_if_unmasking(row: models.Cluster, source: tuple[str, str], destination: tuple[str, str]) -> None:
    """Refuse to copy messages to where fewer masking rules apply to the user. Both are (cluster slug, vhost)."""
    if row.principal is None or source == destination:
        return
    before, after = (
        models.Masking.load(row.principal.scope(UNMASK, slug)).mask_for(vhost)
        for slug, vhost in (source, destination)
    )
    if not before.rules <= after.rules:
        raise PreconditionFailed(
            _(
                "Values that are masked in the virtual host %s would be visible at the destination. This requires "
                "the permission unmask_messages."
            )
            % source[1]
        )


def _refuse_on_standby(cluster: Cluster, effects: Sequence[Effect]) -> None:
    """Refuse a change of replicated data unless the site is the primary. Site-local virtual hosts are exempt."""
    if effects[0].action == "read" or effects[0].kind not in get_args(ReplicatedKind):
        return
    vhosts = {effect.vhost for effect in effects}
    if not vhosts <= LOCAL_VHOSTS and cluster.site_role() != "primary":
        raise PreconditionFailed(
            _(
                "This site is not the primary, so its queues and definitions are read-only. Use the primary site."
            )
        )


def _with_risks[P: Parameters](plan: Plan[P], params: P) -> Plan[P]:
    """Refuse ``plan`` unless ``params`` accept all of its risks, and limit the acceptance to these risks."""
    if accepted := params.accept_risks:  # The run checks them again, because settings can change.
        ids = sorted({risk_id(effect) for effect in plan.effects if effect.cause})
        plan = replace(plan, params=plan.params.replace(accept_risks=accepted, confirmed_risks=ids))
    if not plan.risks:
        return plan
    basis = {**plan.basis, "risks": types_of(plan.risks)}
    if digests := sorted(effect.digest for effect in plan.effects if effect.digest):
        basis["digests"] = digests
    return replace(plan, refusal=risk_refusal(plan.effects, params), basis=basis)


class OperationType[P: Parameters, R: Result](ABC):
    """Base class of operation types, which the UI, the API, commands and the audit log all use."""

    name: ClassVar[str]
    title: ClassVar[str | Promise]
    """The display name."""
    parameter_model: type[P]
    """The model from which validation, dialog inputs, command-line options and the API schema are derived."""
    result_model: type[R]
    """The model of the result, which is stored with the operation and returned by the API."""
    public: ClassVar[bool] = True
    """False if the API and the generic command do not offer the operation."""
    access: ClassVar[Access] = Access()
    """The resources that the user needs permission for. If this is empty, all users are denied."""
    required_capability: ClassVar[Capability | None] = None
    """The capability that the cluster must have. Without it, the plan is refused with the cluster's reason."""
    target_template: ClassVar[str] = "the cluster"
    """Format string for the target, with parameter names in braces."""
    success_message: ClassVar[str] = ""
    """Message shown on success, formatted with the result's fields. Override ``summary`` for other messages."""
    secret_result: ClassVar[str] = ""
    """The field of the result that only the requester receives, once. It is never stored."""
    confinement_note: ClassVar[str] = ""
    """A sentence for the plan of a user whose role is limited to some queues. See ``confinement``."""
    can_be_partial: ClassVar[bool] = False
    """True if discrepancies from ``verify_result`` mean "partially completed" instead of "failed"."""
    verify_timeout_s: ClassVar[float] = 0.0
    """Time for which ``verify_result`` is retried, because a change can take a while to become visible."""

    @final
    def load(self, values: Mapping[str, Any] | Parameters) -> P:
        """Return trusted or stored ``values`` as the parameter model. Use ``parse_parameters`` for requests."""
        return self.parameter_model.load(values)

    @final
    def result_of(self, operation: models.Operation) -> R | None:
        """Return the stored result, or None if there is none or it does not match the model.

        That can be the partial result of a canceled or failed operation, or a result from another release.
        """
        return self.result_model.load_or_none(operation.result)

    def target(self, params: P) -> str:
        """Return the name of the affected queue, node or other object.

        Only one operation of each type can be in progress on the same target.
        """
        return self.target_template.format_map(dict(params))

    def queues(self, params: P) -> Sequence[QueueKey]:
        """Return the queues that the operation acts on. Permission checks use them for ``SELECTED_QUEUES``."""
        return ()

    def extra_access(self, row: models.Cluster, params: P) -> Iterator[Access]:
        """Yield the permissions that ``params`` require beyond ``access``, such as for destination queues."""
        return iter(())

    @final
    def requirements(self, row: models.Cluster, params: P) -> list[Requirement]:
        """Return the permissions needed to plan, run or control this operation on the cluster ``row``."""
        if not any(self.access):
            return []
        declared = [self.access, *self.extra_access(row, params)]
        if params.is_search:
            declared.append(READS_QUEUES)
        queues = self.queues(params)
        return [resolved for required in chain(*declared) for resolved in required.resolve(queues)]

    def with_requester(self, params: P, username: str, reason: str) -> P:
        """Return the parameters to store on confirmation. Override this to pass the user or reason to the broker.

        ``username`` is empty for a command.
        """
        return params

    def executor_for(self, params: P) -> OperationType[P, R]:
        """Return the operation type that executes ``params``: this one, or a background type for large jobs."""
        return self

    @final
    def plan(self, row: models.Cluster, cluster: Cluster, params: P) -> Plan[P]:
        """Authorize the request, build its plan and assess the plan's risks. Nothing is changed.

        The request is authorized before the cluster is queried, and again with the parameters that the plan
        resolved. Raises ``AccessDenied`` and ``ClusterError``. ``PreconditionFailed`` becomes the plan's refusal.
        """
        params = self.load(params)
        with (
            forbid_statistics(),
            trace_context.span(
                f"plan {self.name}", operation__kind=self.name, mqconsole__cluster=row.slug
            ) as span,
        ):
            row.authorize(self.requirements(row, params))
            if params.is_search:
                record_message_access(row, "searched", self.queues(params)[0], preview=self.name)
            try:
                if self.required_capability is not None:
                    refuse_if(cluster.unsupported_capabilities.get(self.required_capability))
                plan = self._build_plan(row, cluster, params)
                if plan.refusal:
                    return replace(plan, effects=())
                row.authorize(self.requirements(row, plan.params))
                declared = plan.effects or UNDECLARED
                _refuse_on_standby(cluster, declared)
                effects = (*declared, *self.side_effects(row, cluster, plan.params))
            except PreconditionFailed as error:
                span.set_attributes(refusal=str(error))
                return Plan(refusal=str(error), params=params, effects=())
            # A search has been authorized and audited above.
            if not params.is_search and any(item.content for item in plan.filters):
                queue = self.queues(params)[0]
                if row.allows(Access(reads=(Resource(queue),))):
                    record_message_access(row, "viewed", queue, preview=self.name)
                else:
                    plan = replace(plan, filters=tuple(Filter(text=item.text) for item in plan.filters))
            if self.confinement_note and not row.allows(WRITES_CLUSTER):
                plan = replace(plan, lines=(*plan.lines, _(self.confinement_note)))
            warnings = tuple(dict.fromkeys((*plan.warnings, *cluster.release_warnings())))
            return _with_risks(replace(plan, warnings=warnings, effects=effects), params)

    @abstractmethod
    def _build_plan(self, row: models.Cluster, cluster: Cluster, params: P) -> Plan[P]:
        """Describe the effects of a run without changing anything. Only ``plan`` may call this.

        Raises ``PreconditionFailed`` to refuse the operation, and ``ClusterError``.
        """

    @abstractmethod
    def run(self, cluster: Cluster, params: P, report: Report) -> R:
        """Run the operation and return its result. Raises ``ClusterError``."""

    def side_effects(self, row: models.Cluster, cluster: Cluster, params: P) -> Iterable[Effect]:
        """Return further effects that depend on the cluster's current state. Raises ``ClusterError``."""
        return ()

    @abstractmethod
    def verify_result(self, cluster: Cluster, params: P, result: R) -> Iterable[str]:
        """Read the outcome of a run back from the authoritative source, and return a sentence per discrepancy.

        The framework calls this after every run, possibly several times, so it must not change anything. Cached
        statistics are not authoritative. Raises ``ClusterError``.
        """

    def has_partial_success(self, params: P, result: R, problems: Sequence[str]) -> bool:
        """Return whether a run with these ``problems`` achieved a part of its goal, and did not simply fail."""
        return self.can_be_partial

    def summary(self, result: R) -> str:
        """Summarize a result in one sentence."""
        return _(self.success_message) % dict(result)


class AccessOperation[P: Parameters, R: Result](OperationType[P, R]):
    """An operation on a broker's virtual hosts, users or permissions."""

    access = ADMINISTERS_CLUSTER
    required_capability: ClassVar[Capability | None] = "administer"
    verify_timeout_s = METADATA_TIMEOUT_S


class QueueOperation[AnyQueue: QueueParameters, R: Result](OperationType[AnyQueue, R]):
    def target(self, params: AnyQueue) -> str:
        return queue_name(params.vhost, params.name)

    def queues(self, params: AnyQueue) -> Sequence[QueueKey]:
        return [(params.vhost, params.name)]


RETRYABLE_ERRORS: Final = (ClusterUnavailable, OutcomeUnknown, TemporarilyUnavailable)
"""Transient errors, after which a step is retried."""


@dataclass(frozen=True, slots=True)
class Step[C: Cursor]:
    """A checkpoint of a background operation.

    ``cursor`` is the state from which another process can resume, so it must describe only completed work.
    ``cost`` is the number of units in this step, for rate limiting. ``done`` and ``total`` (None if unknown)
    count the whole run.

    While steps are marked ``is_uninterruptible``, no other process could take over, so the run is not
    throttled, paused or moved. It can still be canceled: closing the generator undoes the work in progress.
    The cursor of such a step describes the work to roll back if this process dies.
    """

    cursor: C
    done: int = 0
    total: int | None = None
    cost: int = 0
    note: str = ""
    is_uninterruptible: bool = False

    def with_cursor[OuterCursor: Cursor](self, cursor: OuterCursor) -> Step[OuterCursor]:
        """Return this step with the cursor of an operation that runs another one as a part of its work."""
        return Step(cursor, self.done, self.total, self.cost, self.note, self.is_uninterruptible)


@dataclass(frozen=True, slots=True)
class Job[P: Parameters, C: Cursor]:
    """One attempt at running a background operation."""

    pk: int
    """The operation's primary key, which is the same in every attempt."""
    params: P
    cursor: C
    """The saved state to resume from (see ``Step.cursor``). The first attempt has the model's defaults."""
    rate: int | None = None
    """Max units of work (such as messages) per second. A step should cover about ``batch_size`` units."""
    was_interrupted: bool = False
    """True if an earlier attempt may have done more work than its last checkpoint records."""

    def batch_size(self, max_size: int) -> int:
        """Return the number of items per step: a quarter second of work at the rate limit, up to ``max_size``."""
        return max_size if not self.rate else max(1, min(max_size, self.rate // 4))


@dataclass(frozen=True, slots=True)
class ShovelTarget:
    """The queues of one virtual host into which an operation shovels messages."""

    cluster_slug: str
    vhost: str
    names: Sequence[str] | None = None
    """None stands for all queues."""


class BackgroundOperation[P: Parameters, R: Result, C: Cursor](OperationType[P, R]):
    """An operation whose ``steps`` run in a worker and can be rate limited, paused, canceled and resumed."""

    cursor_model: type[C]
    """The model of the state that each step saves."""
    unit: ClassVar[str] = "messages"
    """The items that progress and the rate limit count; empty if the operation cannot be rate limited."""
    runs_on_cluster: ClassVar[bool] = False
    """True if the cluster does the work and continues without a worker, until ``halt`` is called."""
    runs_ahead: ClassVar[bool] = False
    """True if the cluster works ahead of the last checkpoint, so that every stop needs ``halt``."""
    must_halt: ClassVar[bool] = False
    """True if the operation stays open, instead of failing, while the cluster is unavailable for ``halt``."""
    has_instructions: ClassVar[bool] = False
    """True if the step notes are instructions for the user, so commands print all of them."""
    cancels_on_interrupt: ClassVar[bool] = False
    """True if Ctrl-C in a command cancels the operation instead of pausing it, because a new run can replace it."""

    @final
    def load_cursor(self, stored: Mapping[str, Any]) -> C:
        """Return a value of ``Operation.cursor`` as the cursor model. Raises ``UnreadableCursor``."""
        try:
            cursor = self.cursor_model.load(stored)
        except ValidationError as error:
            keys = [str(problem["loc"][0]) for problem in error.errors() if problem["loc"]]
        else:
            # With unknown keys only, the defaults would restart the operation.
            if cursor.model_fields_set or not stored:
                return cursor
            keys = list(stored)
        raise UnreadableCursor(
            _(
                "The saved progress of this operation cannot be read (%s), so it cannot continue. Check what it "
                "has changed before you start it again."
            )
            % ", ".join(dict.fromkeys(keys))
        )

    @final
    def new_job(self, params: P, pk: int = 0) -> Job[P, C]:
        """Return the first attempt of a run."""
        return Job(pk, params, self.cursor_model())

    @abstractmethod
    def steps(self, cluster: Cluster, job: Job[P, C]) -> Generator[Step[C], None, R]:
        """Run from ``job.cursor``, yielding at least every few seconds, and return the result.

        Each step is saved before the next one starts. The generator is closed (``GeneratorExit``) when the
        operation is paused, canceled or moved to another process, so release resources in ``with`` or
        ``finally``. After one of ``RETRYABLE_ERRORS``, the worker waits and
        resumes from the last step. Any other ``ClusterError`` fails the operation.
        """

    def remaining_effects(self, row: models.Cluster, cluster: Cluster, job: Job[P, C]) -> Iterable[Effect]:
        """Return the ``side_effects`` of the remaining work. The guard checks them before each attempt."""
        return self.side_effects(row, cluster, job.params)

    def shovel_targets(self, row: models.Cluster, params: P) -> Iterable[ShovelTarget]:
        """Return the queues that the operation's shovels can fill. Does not contact any cluster."""
        return ()

    def check_resume(self, params: P) -> None:
        """Raise ``ClusterError`` if this process's settings would fail the operation, so that it stays paused."""

    def rollback(self, cluster: Cluster, cursor: C) -> None:
        """Undo the uninterruptible steps, described by ``cursor``, of a process that died.

        Called before the operation is resumed or canceled. Raises ``ClusterError`` if it cannot continue.
        """

    def halt(self, cluster: Cluster, job: Job[P, C]) -> None:
        """Stop work that continues on the cluster without the worker.

        Such work remains after a crash or a timeout, or if ``runs_on_cluster`` is set. Called before such an
        operation is paused, canceled or failed. Raises ``ClusterError`` if the work is unreachable and will not
        stop on its own. The call is then retried for a while, and the error is reported with the failure.

        Changes to ``job.cursor`` are saved, so that the partial result includes the work that was stopped.
        """

    def undo_late_requests(self, cluster: Cluster, job: Job[P, C]) -> None:
        """Delete the shovels that a frozen process may have started after ``halt``. Raises ``ClusterError``.

        Called without a lease once an operation with ``runs_on_cluster`` has paused or ended, so it must leave the
        resources of other operations alone.
        """

    def describe_stop(self, cursor: C) -> str:
        """Return the note of an operation after ``halt``, or an empty string to keep that of its last step."""
        return ""

    def partial_result(self, cursor: C) -> StoredModel:
        """Return the result of a canceled or failed operation, from the state saved at its last checkpoint."""
        return cursor

    @final
    def stored_partial_result(self, operation: models.Operation) -> dict[str, Any]:
        """Return the value of ``Operation.result`` for an operation that ends before its last step."""
        try:
            return self.partial_result(self.load_cursor(operation.cursor)).as_json()
        except UnreadableCursor as error:
            logger.warning("operation %s ends without a result: %s", operation.pk, error)
            return {}

    def run(self, cluster: Cluster, params: P, report: Report) -> R:
        """Run all steps inline, without rate limiting or checkpoints."""
        steps = self.steps(cluster, self.new_job(params))
        runner = Runner.create_unstored()
        with run_as(runner):
            while True:
                try:
                    step = next(steps)
                except StopIteration as end:
                    result: R = end.value
                    return result
                runner.record_checkpoint()
                report(percent(step.done, step.total), step.note)


def percent(done: int, total: int | None) -> int:
    """Return the progress of an unfinished run, from 0 to 99."""
    return min(99, 100 * done // total) if total else 0


_secret: ContextVar[str] = ContextVar("operation_secret", default="")


@contextmanager
def with_secret(secret: str) -> Iterator[None]:
    """Make ``secret`` available to operations that run in this context, in the same thread.

    Secrets are passed this way because they must not be stored with the parameters.
    """
    token = _secret.set(secret)
    try:
        yield
    finally:
        _secret.reset(token)


def current_secret() -> str:
    """Return the secret set by ``with_secret``. Raises ``RequestRejected`` if there is none."""
    secret = _secret.get()
    if not secret:
        raise RequestRejected(
            _("The request contains no password, and passwords are never stored. Nothing was changed.")
        )
    return secret
