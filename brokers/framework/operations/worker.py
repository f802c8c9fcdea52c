"""Runs background operations, one process per operation, resuming from the last saved step.

A process takes a lease on the operation and keeps renewing it. If the process dies, another resumes from the
cursor when the lease expires, or immediately if it can detect the exit. Every write is conditional on the lease
token, so a process that was presumed dead cannot write. ``domain.runners`` extends this to the clusters.
"""

from __future__ import annotations

import logging
from collections.abc import Callable, Generator
from typing import Any, Final, NoReturn

from django.db import DatabaseError, transaction
from django.db.models import Q, QuerySet
from django.utils import timezone

from brokers.adapters.installation import is_process_outdated, is_release_replaced
from brokers.adapters.interfaces.cluster import Cluster
from brokers.adapters.interfaces.statistics import forbid_statistics
from brokers.domain.errors import ClusterError
from brokers.domain.runners import Superseded, run_as
from brokers.framework.db import leases
from brokers.framework.operations import OPERATION_TYPES, background_type_names, guard, identity
from brokers.framework.operations.base import RETRYABLE_ERRORS, BackgroundOperation, Job, Step, percent
from brokers.framework.operations.confinement import adapter_for
from brokers.framework.operations.leased_runner import LEASE_DURATION, LeasedRunner
from brokers.framework.operations.results import Result
from brokers.framework.operations.verification import Outcome, verify_outcome, with_duplicates
from brokers.models import Operation
from brokers.system import clock, trace_context
from brokers.system.polling import Poller
from brokers.text.translatable import gettext as _
from brokers.text.translatable import join_texts

logger = logging.getLogger(__name__)

TASK_NAME: Final = "brokers.tasks.run_operation"
TIME_SLICE_S: Final = 20.0
"""Time after which a worker re-enqueues an operation, so that other operations can run."""
RETRY_TIMEOUT_S: Final = 120.0
"""Time without progress, while the cluster is unavailable, after which an operation fails."""
SLEEP_INTERVAL_S: Final = 0.25
"""Interval at which a sleeping run checks for pause and cancel requests."""
AUTHORIZATION_INTERVAL_S: Final = 2.0
"""Interval at which a run checks that its user still has the permissions for it."""
POLL_INTERVAL_S: Final = 0.5
"""Max interval at which ``run_to_completion`` polls an operation that another process runs."""
_HAS_OUTDATED_HOLDER: Final = Q(step__regex=r"^waiting: /.* has format \d+, but this version of mqconsole")
"""After an upgrade, releases up to 1.0.0rc1 keep the lease and retry with this step, until the operation fails."""

State = Operation.State


def start(operation: Operation) -> None:
    """Enqueue ``operation`` for a worker once the current transaction commits.

    If the task cannot be sent, the periodic resume task picks the operation up.
    """
    transaction.on_commit(lambda: enqueue(operation.pk))


def enqueue(pk: int) -> None:
    """Send the task that runs an operation."""
    # Imported here, because a command that runs its operation itself should not wait for Celery to load.
    from celery import current_app
    from kombu.exceptions import OperationalError

    try:
        current_app.send_task(TASK_NAME, [pk], retry=False)
    except (OperationalError, OSError) as error:
        logger.warning(
            "could not send the task for operation %d, which waits for the next periodic check: %s", pk, error
        )


def unclaimed_operations() -> list[int]:
    """Return the primary keys of up to 100 runnable background operations that need a worker."""
    unleased = leases.unleased(_runnable_operations(), LEASE_DURATION)
    unleased |= _runnable_operations().filter(_HAS_OUTDATED_HOLDER)
    return list(unleased.order_by("pk").values_list("pk", flat=True)[:100])


def _runnable_operations() -> QuerySet[Operation]:
    """Exclude the types of a newer release, which its own workers run."""
    return Operation.objects.filter(
        kind__in=background_type_names(), state__in=(State.CONFIRMED, State.RUNNING)
    )


def pause(operation: Operation) -> None:
    """Pause an operation before its next step, until ``resume`` is called. A cancellation prevails."""
    queryset = Operation.objects.filter(pk=operation.pk).exclude(
        control_request=Operation.ControlRequest.CANCEL
    )
    _request_action(queryset, Operation.ControlRequest.PAUSE)
    identity.check_database()
    # No process would see the request for an unleased operation, so pause it directly.
    leases.unleased(queryset, LEASE_DURATION).filter(state=State.RUNNING, attempts=0).update(
        state=State.PAUSED, control_request="", lease="", changed=timezone.now()
    )


def cancel(operation: Operation) -> None:
    """Cancel an operation before its next step. Completed work is not undone.

    If its process died during a step, a worker must roll that step back first.
    """
    queryset = Operation.objects.filter(pk=operation.pk)
    _request_action(queryset, Operation.ControlRequest.CANCEL)
    identity.check_database()
    unleased = leases.unleased(queryset, LEASE_DURATION).filter(
        state__in=(State.CONFIRMED, State.RUNNING, State.PAUSED)
    )
    # A paused operation was already rolled back when it was paused.
    if unleased.filter(Q(attempts=0) | Q(state=State.PAUSED)).update(
        state=State.CANCELLED, control_request="", lease="", finished=timezone.now(), changed=timezone.now()
    ):
        operation.refresh_from_db()
        # An earlier release may have stored a type that was removed since.
        kind = OPERATION_TYPES.get(operation.kind)
        if isinstance(kind, BackgroundOperation):  # store the partial result
            result = kind.stored_partial_result(operation)
            note = (
                kind.describe_stop(kind.load_cursor(operation.cursor)) if result and operation.cursor else ""
            )
            partial = Outcome(State.CANCELLED, result, note or operation.step)
            outcome = with_duplicates(partial, operation)
            operation.result = outcome.result
            queryset.update(result=outcome.result, step=outcome.step)
    elif unleased.exists():
        start(operation)


def resume(operation: Operation, *, dispatch: bool = True) -> None:
    """Resume a paused operation, or withdraw a pending pause request. Without ``dispatch``, the caller runs it.

    Raises ``ClusterError``, and changes nothing, if the operation cannot continue with this process's settings.
    """
    guard.authorize_continuation(operation.cluster.principal, operation)
    kind = OPERATION_TYPES.get(operation.kind)
    if isinstance(kind, BackgroundOperation):
        kind.check_resume(kind.load(operation.params))
    identity.check_database()
    queryset = Operation.objects.filter(pk=operation.pk)
    if not queryset.filter(state=State.PAUSED).update(
        state=State.RUNNING, control_request="", lease="", leased_until=None, changed=timezone.now()
    ):
        queryset.filter(control_request=Operation.ControlRequest.PAUSE).update(
            control_request="", changed=timezone.now()
        )
    if dispatch:
        start(operation)


def set_rate(operation: Operation, rate: int | None) -> None:
    """Limit the operation to ``rate`` units per second from its next step. None removes the limit."""
    guard.authorize_continuation(operation.cluster.principal, operation)
    Operation.objects.filter(pk=operation.pk).update(rate=rate, changed=timezone.now())


def run_slice(
    pk: int, seconds: float = TIME_SLICE_S, on_step: Callable[[Operation], None] | None = None
) -> bool:
    """Run an operation for about ``seconds``, and return whether the caller must run or enqueue it again.

    ``on_step`` is called with the ``Operation`` after every checkpoint and before every retry. Returns False if the
    operation is paused, has ended, or is leased by another process.
    """
    operation = _claim(pk)
    if operation is None:
        return False
    with trace_context.operation_span(pk, operation.kind, operation.cluster.slug) as span:
        runner = LeasedRunner(operation)
        try:
            run = _Attempt(operation, runner, on_step, span)
            with (
                leases.keep_alive(Operation.objects.filter(pk=pk), LEASE_DURATION, operation.lease),
                run_as(runner),
            ):
                has_work = run.execute(clock.monotonic() + seconds)
        except Superseded:
            logger.info("this process no longer runs operation %d", pk)
            has_work = False
        finally:
            identity.check_database()
        if not has_work:
            _undo_late_requests(operation)
        return has_work


def _undo_late_requests(operation: Operation) -> None:
    """Clean up after an operation that has stopped, because a frozen process can still send one request.

    The process that stops the operation undoes a request that came earlier, and the frozen one a later request.
    """
    kind = OPERATION_TYPES[operation.kind]
    if not (isinstance(kind, BackgroundOperation) and kind.runs_on_cluster):
        return
    if _runnable_operations().filter(pk=operation.pk).exists():
        return
    try:
        kind.undo_late_requests(
            operation.cluster.adapter(), kind.new_job(kind.load(operation.params), operation.pk)
        )
    except ClusterError as error:
        logger.warning("operation %d may have left temporary resources: %s", operation.pk, error)


def run_to_completion(operation: Operation, on_step: Callable[[Operation], None] | None = None) -> None:
    """Run a background operation in this thread until it ends, and refresh ``operation``.

    If a worker holds the operation's lease, wait for the worker instead, and call ``on_step`` at every poll.
    """
    poller = Poller(POLL_INTERVAL_S)
    while operation.state in Operation.OPEN_STATES:
        if not run_slice(operation.pk, on_step=on_step):
            operation.refresh_from_db()
            if operation.state in Operation.OPEN_STATES:
                if on_step is not None:
                    on_step(operation)
                poller.sleep()


def _request_action(queryset: Any, control_request: str) -> None:
    queryset.filter(state__in=(State.CONFIRMED, State.RUNNING)).update(
        control_request=control_request, changed=timezone.now()
    )


def _claim(pk: int) -> Operation | None:
    if is_process_outdated():
        return None
    identity.check_database()
    now = timezone.now()
    queryset = _runnable_operations().filter(pk=pk)
    queryset.filter(_HAS_OUTDATED_HOLDER).update(lease="", leased_until=None, step="")
    token = leases.acquire(queryset, LEASE_DURATION, state=State.RUNNING, changed=now)
    if not token:
        return None
    operation = Operation.objects.select_related("cluster", "created_by").get(pk=pk)
    if operation.lease != token:
        return None
    if operation.started is None:
        operation.started = now
        Operation.objects.filter(pk=pk).update(started=now)
    return operation


class _Attempt:
    """One process's attempt at running an operation."""

    def __init__(
        self,
        operation: Operation,
        runner: LeasedRunner,
        on_step: Callable[[Operation], None] | None,
        span: trace_context.Span,
    ) -> None:
        kind = OPERATION_TYPES[operation.kind]
        if not isinstance(kind, BackgroundOperation):
            raise TypeError(f"operation type {operation.kind!r} is not a background operation")
        self._kind = kind
        self._operation = operation
        self._runner = runner
        self._write = runner.write
        self._on_step = on_step
        self._span = span
        self._authorized_until = 0.0
        # The previous lease may have expired in the middle of a step.
        self._was_interrupted = kind.runs_on_cluster or operation.attempts > 0
        self._is_takeover = operation.attempts > 0 and not kind.runs_on_cluster
        self._generator: Generator[Step, None, Result] | None = None
        self._write(attempts=operation.attempts + 1, **runner.progress)

    def execute(self, deadline: float) -> bool:
        """Run steps until ``deadline``, retrying transient errors. Return whether work remains."""
        operation = self._operation
        stuck_since: float | None = None
        backoff = 0.0
        while True:
            previous_cursor = operation.cursor
            try:
                return self._sleep(backoff) and self._run_steps(deadline)
            except RETRYABLE_ERRORS as error:
                self._leave_if_outdated()
                self._was_interrupted = True
                now = clock.monotonic()
                if stuck_since is None or operation.cursor != previous_cursor:
                    stuck_since = now
                    backoff = 0.0
                if now - stuck_since > RETRY_TIMEOUT_S:
                    self._fail(
                        _("%(error)s (for more than %(time)s s)")
                        % {"error": error, "time": f"{RETRY_TIMEOUT_S:.0f}"}
                    )
                    return False
                self._write(step=_("waiting: %s") % error)
                self._report_step()
                backoff = min(max(SLEEP_INTERVAL_S, 2 * backoff), 5.0)
            except ClusterError as error:
                self._fail(str(error))
                return False
            except Superseded, DatabaseError:
                raise
            except Exception:
                if not is_release_replaced():  # A late import would mix two releases. Let the lease expire.
                    self._fail(_("internal error; see the console log"))
                raise

    @forbid_statistics()
    def _run_steps(self, deadline: float) -> bool:
        operation = self._operation
        cluster = adapter_for(operation)
        identity.check_cluster(operation)
        self._start_term(cluster)
        if self._was_interrupted:
            self._kind.rollback(cluster, self._job.cursor)
        if self._handle_stop_request():
            return False
        effects = self._kind.remaining_effects(operation.cluster, cluster, self._job)
        guard.refuse_new_effects(operation, self._job.params, list(effects))
        is_deletion = guard.is_deletion(operation)
        steps = self._generator = self._kind.steps(cluster, self._job)
        try:
            while True:
                if is_deletion:
                    identity.check_database()
                    self._write()  # A restore has ended the lease.
                    identity.check_cluster(operation)
                started_at = clock.monotonic()
                rate = operation.rate
                with trace_context.span("step") as span:
                    try:
                        step = next(steps)
                    except StopIteration as end:
                        self._finish(end.value)
                        return False
                    span.set_attributes(note=step.note, done=step.done, units=step.cost)
                    self._checkpoint(step)
                if self._handle_stop_request(step.is_uninterruptible):
                    return False
                if step.is_uninterruptible:
                    continue
                if operation.rate and not self._sleep(
                    step.cost / operation.rate - (clock.monotonic() - started_at)
                ):
                    return False
                if operation.rate != rate:
                    return self._release()
                if clock.monotonic() >= deadline:
                    return self._release()
        finally:
            steps.close()

    def _start_term(self, cluster: Cluster) -> None:
        self._runner.renew_term()
        # In each retry, because RabbitMQ lists a new connection only after some seconds.
        if self._is_takeover:
            try:
                cluster.close_superseded_connections()
            except ClusterError as error:  # The operation may be what repairs the cluster.
                logger.warning(
                    "operation %d could not close its former connections: %s", self._operation.pk, error
                )

    @property
    def _job(self) -> Job:
        operation = self._operation
        return Job(
            operation.pk,
            self._kind.load(guard.confirmed_params(operation)),
            self._kind.load_cursor(operation.cursor),
            operation.rate,
            self._was_interrupted,
        )

    def _checkpoint(self, step: Step) -> None:
        self._was_interrupted = self._kind.runs_on_cluster
        self._runner.record_checkpoint()
        self._write(
            cursor=step.cursor.as_json(),
            finished_units=step.done,
            total_units=step.total,
            progress=percent(step.done, step.total),
            step=step.note,
            **self._runner.progress,
        )
        self._report_step()

    def _report_step(self) -> None:
        if self._on_step is not None:
            self._on_step(self._operation)

    def _handle_stop_request(self, is_uninterruptible: bool = False) -> bool:
        """Apply a pending pause or cancel request. Return whether it ends this attempt."""
        operation = self._operation
        if clock.monotonic() >= self._authorized_until:
            self._authorized_until = clock.monotonic() + AUTHORIZATION_INTERVAL_S
            operation.refresh_from_db(fields=["plan"])
            if not guard.is_still_authorized(operation):
                self._write(
                    step=_("Its user or API token has lost the permission. Another user can resume it.")
                )
                pause(operation)
        operation.refresh_from_db(fields=["control_request", "rate"])
        if operation.control_request == Operation.ControlRequest.CANCEL:
            self._halt()
            self._end(State.CANCELLED)
            return True
        if operation.control_request == Operation.ControlRequest.PAUSE and not is_uninterruptible:
            self._halt()
            # The next attempt must know if work may have been done past the saved cursor.
            attempts = int(self._was_interrupted)
            self._write(
                state=State.PAUSED,
                control_request="",
                attempts=attempts,
                release=True,
                **self._cleared_instructions,
            )
            return True
        return False

    def _halt(self) -> None:
        """Stop all local and remote work, which must happen before the operation is paused or ended."""
        self._close_steps()
        if self._was_interrupted or self._kind.runs_ahead:
            self._halt_cluster(is_stop=True)

    def _halt_cluster(self, *, is_stop: bool) -> None:
        operation = self._operation
        cluster = operation.cluster.adapter()
        self._start_term(cluster)
        job = self._job
        before = job.cursor.as_json()
        self._kind.halt(cluster, job)
        after = job.cursor.as_json()
        note = self._kind.describe_stop(job.cursor) if is_stop else ""
        cursor = operation.cursor if after == before else after
        self._write(cursor=cursor, step=note or operation.step, **self._runner.progress)

    def _close_steps(self) -> None:
        """Run the cleanup of the steps, which needs the lease."""
        if self._generator is not None:
            self._generator.close()

    def _sleep(self, seconds: float) -> bool:
        """Sleep while renewing the lease. Return False if the operation was paused or canceled."""
        deadline = clock.monotonic() + seconds
        while (remaining := deadline - clock.monotonic()) > 0:
            clock.sleep(min(remaining, SLEEP_INTERVAL_S))
            self._write()
            if self._handle_stop_request():
                return False
        return True

    def _release(self) -> bool:
        """Release the lease cleanly, so that the next attempt can resume without a rollback."""
        self._close_steps()
        # A cancellation between two attempts needs no worker, and reports this state.
        if self._kind.runs_ahead:
            self._halt_cluster(is_stop=False)
        self._write(attempts=int(self._was_interrupted), release=True)
        return True

    def _leave(self, reason: str) -> NoReturn:
        """End this attempt but not the operation, which the next attempt resumes as after a crash."""
        logger.warning("operation %d is waiting: %s", self._operation.pk, reason)
        self._write(step=_("waiting: %s") % reason, release=True)
        raise Superseded

    def _leave_if_outdated(self) -> None:
        if is_process_outdated():
            self._leave(_("mqconsole was upgraded. Start the new version's console to continue."))

    def _finish(self, result: Result) -> None:
        operation = self._operation
        outcome = verify_outcome(
            self._kind, operation.cluster.adapter(), self._kind.load(operation.params), result
        )
        if outcome.state != State.DONE:
            self._leave_if_outdated()
        # The messages that were in doubt have been repeated, or have left their source.
        operation.in_flight = {}
        operation.possible_duplicates = self._runner.possible_duplicates
        self._save_outcome(outcome, progress=100)

    def _fail(self, reason: str) -> None:
        self._leave_if_outdated()
        try:
            self._halt()
        except ClusterError as error:
            if self._kind.must_halt and isinstance(error, RETRYABLE_ERRORS):
                self._leave(str(error))  # Without the lease, ``_end`` writes nothing.
            reason = join_texts("; ", dict.fromkeys((reason, str(error))))
        finally:
            self._end(State.FAILED, error=reason)

    def _end(self, state: Operation.State, error: str = "") -> None:
        result = self._kind.stored_partial_result(self._operation)
        step = "" if self._kind.has_instructions else self._operation.step
        self._save_outcome(Outcome(state, result, step, error), control_request="")

    def _save_outcome(self, outcome: Outcome, **changes: Any) -> None:
        operation = self._operation
        outcome = with_duplicates(outcome, operation)
        self._write(
            state=outcome.state,
            result=outcome.result,
            step=outcome.step,
            error=outcome.error,
            in_flight=operation.in_flight,
            possible_duplicates=operation.possible_duplicates,
            finished=timezone.now(),
            release=True,
            **changes,
        )
        self._report_end(outcome.state)

    @property
    def _cleared_instructions(self) -> dict[str, str]:
        """Return the field update that clears any instructions shown to the user when the run pauses."""
        return {"step": ""} if self._kind.has_instructions else {}

    def _report_end(self, state: Operation.State) -> None:
        operation = self._operation
        self._span.set_attributes(operation__state=str(state))
        if state == State.FAILED:
            self._span.set_error(operation.error)
        requester = operation.created_by or "the console"
        logger.info("operation %s (%s) by %s: %s", operation.pk, operation, requester, state)
        self._report_step()
