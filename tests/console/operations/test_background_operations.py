"""Background operations: saved progress, rate limits, pause, cancel, and resumption by another worker."""

from __future__ import annotations

import os
import subprocess
import sys
import threading
from collections.abc import Callable, Generator
from datetime import timedelta
from importlib import import_module
from io import StringIO
from pathlib import Path
from typing import Any, ClassVar

import pytest
from django.core.management.base import BaseCommand
from django.utils import timezone

from brokers import models
from brokers.adapters.embedded.cluster import EmbeddedCluster
from brokers.adapters.interfaces.cluster import Cluster
from brokers.domain.errors import ClusterUnavailable, OutcomeUnknown, RequestRejected
from brokers.embedded.engine.cluster_format import NEWEST_FORMAT
from brokers.embedded.engine.config import ClusterConfig
from brokers.framework.db import leases
from brokers.framework.operations import OPERATION_TYPES, runner, worker
from brokers.framework.operations.base import WRITES_CLUSTER, BackgroundOperation, Job, Plan, Step
from brokers.framework.operations.leased_runner import LEASE_DURATION
from brokers.framework.operations.parameters import Parameters
from brokers.framework.operations.results import Cursor, Result
from brokers.management.common import run_operation
from brokers.models import Operation
from brokers.text.translatable import gettext
from tests.timeouts import until
from tests.virtual_clock import VirtualClock

pytestmark = pytest.mark.slow


class CountingParameters(Parameters):
    to: int


class CountingResult(Result):
    number: int


class CountingCursor(Cursor):
    number: int = 0


class CountingOperation(BackgroundOperation[CountingParameters, CountingResult, CountingCursor]):
    """Counts to ``params.to`` and calls ``before_step`` before each number."""

    name: ClassVar[str] = "counting"
    access = WRITES_CLUSTER
    title: ClassVar[str] = "Count"
    parameter_model = CountingParameters
    result_model = CountingResult
    cursor_model = CountingCursor
    target_template = "{to}"

    def __init__(self) -> None:
        self.counted: list[int] = []
        self.jobs: list[Job] = []
        self.before_step: Callable[[int], object] = lambda number: None
        self.closed = 0

    def _build_plan(self, row: models.Cluster, cluster: Cluster, params: CountingParameters) -> Plan:
        return Plan(lines=(f"It counts to {params.to}.",), params=params)

    def verify_result(self, cluster: Any, params: Any, result: Any) -> list[str]:
        return []

    def steps(self, cluster: Cluster, job: Job) -> Generator[Step[CountingCursor], None, CountingResult]:
        self.jobs.append(job)
        number = job.cursor.number
        to = job.params.to
        try:
            while number < to:
                self.before_step(number)
                number += 1
                self.counted.append(number)
                yield Step(CountingCursor(number=number), number, to, 1, f"at {number}")
        finally:
            self.closed += 1
        return CountingResult(number=number)

    def summary(self, result: CountingResult) -> str:
        return f"Counted to {result.number}."


@pytest.fixture
def operation_type(monkeypatch: pytest.MonkeyPatch) -> CountingOperation:
    counting = CountingOperation()
    monkeypatch.setitem(OPERATION_TYPES, CountingOperation.name, counting)
    return counting


@pytest.fixture
def operation(row: models.Cluster, operation_type: CountingOperation) -> Operation:
    plan = operation_type.plan(row, row.adapter(), CountingParameters(to=5))
    return runner.confirm(CountingOperation(), row, plan)


def run_at_step(number: int, action: Callable[[], None]) -> Callable[[int], None]:
    """Return a ``before_step`` hook that calls ``action`` when the count reaches ``number``."""

    def before_step(reached: int) -> None:
        if reached == number:
            action()

    return before_step


def refresh(operation: Operation) -> Operation:
    operation.refresh_from_db()
    return operation


@pytest.fixture
def upgraded_home(tmp_path: Path) -> Path:
    ClusterConfig.ensure(tmp_path / "upgraded").record_format(NEWEST_FORMAT + 1)
    return tmp_path / "upgraded"


@pytest.mark.parametrize("phase", ["before_step", "verify_result"])
@pytest.mark.parametrize("error", [ClusterUnavailable, RequestRejected])
def test_outdated_process_leaves_its_operation_to_the_new_release(
    operation: Operation,
    operation_type: CountingOperation,
    upgraded_home: Path,
    phase: str,
    error: type[Exception],
) -> None:
    with pytest.MonkeyPatch.context() as old_process:

        def upgrade(*_: object) -> None:
            old_process.setattr("django.conf.settings.MQ_HOME", upgraded_home)
            raise error("unsupported format")

        old_process.setattr(operation_type, phase, upgrade)
        worker.run_slice(operation.pk)
        worker.run_slice(operation.pk)
        assert len(operation_type.jobs) == 1
        assert "mqconsole was upgraded" in refresh(operation).step
    worker.run_slice(operation.pk)
    assert refresh(operation).state == "done"
    assert operation_type.counted == [1, 2, 3, 4, 5]


def test_lease_is_taken_from_an_earlier_release_that_refuses_the_format(
    operation: Operation, upgraded_home: Path
) -> None:
    token = leases.acquire(Operation.objects.all(), LEASE_DURATION, step="waiting: no node responds")
    assert worker.unclaimed_operations() == []
    with pytest.raises(ClusterUnavailable) as refusal:
        EmbeddedCluster(upgraded_home).snapshot()
    Operation.objects.update(step=gettext("waiting: %s") % refusal.value)
    assert worker.unclaimed_operations() == [operation.pk]
    worker.run_slice(operation.pk)
    assert refresh(operation).state == "done"
    assert not leases.renew(Operation.objects.all(), LEASE_DURATION, token)


def test_import_of_replaced_code_does_not_fail_the_operation(
    operation: Operation, operation_type: CountingOperation, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("brokers.embedded.engine.RELEASE", "0.1.0")
    operation_type.before_step = lambda number: import_module("brokers.moved_module")
    with pytest.raises(ImportError):
        worker.run_slice(operation.pk)
    assert refresh(operation).state == "running"


def test_lease_of_a_dead_process_is_taken_over_immediately(
    operation: Operation, operation_type: CountingOperation
) -> None:
    code = "import django; django.setup(); from brokers.framework.db import leases; print(leases.new_token())"
    process = subprocess.run(
        [sys.executable, "-c", code],
        env={**os.environ, "DJANGO_SETTINGS_MODULE": "mqconsole.settings"},
        capture_output=True,
        text=True,
        check=True,
    )
    for lease_token, is_held in (
        (leases.new_token(), True),
        ("f" * 32, True),
        (process.stdout.strip(), False),
    ):
        assert len(lease_token) <= 32
        Operation.objects.update(
            state="running", lease=lease_token, leased_until=timezone.now() + timedelta(seconds=20)
        )
        assert worker.unclaimed_operations() == ([] if is_held else [operation.pk])
        worker.run_slice(operation.pk)
        assert operation_type.counted == ([] if is_held else [1, 2, 3, 4, 5])


def test_all_steps_run_and_are_saved(operation: Operation, operation_type: CountingOperation) -> None:
    progress = []
    assert not worker.run_slice(operation.pk, on_step=lambda row: progress.append((row.progress, row.step)))
    assert operation_type.counted == [1, 2, 3, 4, 5]
    assert progress[0] == (20, "at 1")
    assert progress[-1] == (100, "Counted to 5.")
    refresh(operation)
    assert operation.state == "done"
    assert operation.result == {"number": 5}
    assert operation.progress == 100
    assert operation.finished_units == 5
    assert operation.total_units == 5
    assert operation.started is not None
    assert operation.finished is not None
    assert not worker.run_slice(operation.pk)
    assert operation_type.counted == [1, 2, 3, 4, 5]


def test_worker_yields_after_its_time_slice(operation: Operation, operation_type: CountingOperation) -> None:
    assert worker.run_slice(operation.pk, seconds=0)
    assert refresh(operation).state == "running"
    assert operation_type.closed == 1
    assert worker.unclaimed_operations() == [operation.pk]
    assert not worker.run_slice(operation.pk)
    assert operation_type.counted == [1, 2, 3, 4, 5]
    assert [job.was_interrupted for job in operation_type.jobs] == [False, False]


def test_another_worker_resumes_after_a_crash(
    operation: Operation, operation_type: CountingOperation
) -> None:
    def crash(number: int) -> None:
        if number == 3:
            raise KeyboardInterrupt

    operation_type.before_step = crash
    with pytest.raises(KeyboardInterrupt):
        worker.run_slice(operation.pk)
    operation_type.before_step = lambda number: None
    assert refresh(operation).state == "running"
    # No other worker takes the operation while the lease is valid.
    assert worker.unclaimed_operations() == []
    assert not worker.run_slice(operation.pk)
    assert operation_type.counted == [1, 2, 3]
    Operation.objects.update(leased_until=timezone.now() - timedelta(seconds=1))
    assert worker.unclaimed_operations() == [operation.pk]
    assert not worker.run_slice(operation.pk)
    assert operation_type.counted == [1, 2, 3, 4, 5]
    assert operation_type.jobs[-1].was_interrupted
    assert refresh(operation).state == "done"


def test_lease_is_renewed_during_a_long_step(
    operation: Operation, operation_type: CountingOperation, monkeypatch: pytest.MonkeyPatch
) -> None:
    renewed = list[str]()
    renew = leases.renew

    def record_renewal(queryset: Any, duration: timedelta, lease_token: str, **changes: Any) -> bool:
        if threading.current_thread() is threading.main_thread():
            return renew(queryset, duration, lease_token, **changes)
        renewed.append(lease_token)  # only the main thread can use this test's database
        return True

    monkeypatch.setattr(leases, "renew", record_renewal)
    monkeypatch.setattr(worker, "LEASE_DURATION", timedelta(seconds=0.03))
    operation_type.before_step = lambda number: until(
        lambda: len(renewed) > number, "the lease is renewed during the step"
    )
    worker.run_slice(operation.pk)
    assert operation_type.counted == [1, 2, 3, 4, 5]


def test_worker_that_lost_its_lease_stops_writing(
    operation: Operation, operation_type: CountingOperation
) -> None:
    def taken_over(number: int) -> None:
        if number == 2:
            Operation.objects.update(lease="another", step="the other's")

    operation_type.before_step = taken_over
    assert not worker.run_slice(operation.pk)
    refresh(operation)
    assert operation.cursor == {"number": 2}
    assert operation.step == "the other's"
    assert operation.state == "running"


def test_command_prints_the_steps_that_another_process_runs(
    operation: Operation, operation_type: CountingOperation, monkeypatch: pytest.MonkeyPatch
) -> None:
    updates = iter([{"step": "at 1"}, {"step": "at 1"}, {"state": "paused", "step": ""}, {"state": "done"}])
    monkeypatch.setattr(
        worker, "run_slice", lambda pk, on_step: not Operation.objects.update(**next(updates))
    )
    monkeypatch.setattr(CountingOperation, "has_instructions", True)
    output = StringIO()
    run_operation(operation, BaseCommand(stderr=output))
    assert output.getvalue().splitlines() == ["at 1", "The operation is paused."]


def test_pause_and_resume(
    operation: Operation, operation_type: CountingOperation, monkeypatch: pytest.MonkeyPatch
) -> None:
    enqueued: list[int] = []
    monkeypatch.setattr(worker, "enqueue", enqueued.append)
    operation_type.before_step = run_at_step(2, lambda: worker.pause(operation))
    assert not worker.run_slice(operation.pk)
    assert refresh(operation).state == "paused"
    assert operation_type.counted == [1, 2, 3]
    assert worker.unclaimed_operations() == []
    assert not worker.run_slice(operation.pk)
    operation_type.before_step = lambda number: None
    worker.resume(operation)
    assert not worker.run_slice(operation.pk)
    assert refresh(operation).state == "done"
    assert not operation_type.jobs[-1].was_interrupted


def test_idle_operation_can_be_paused_and_canceled(
    operation: Operation, operation_type: CountingOperation
) -> None:
    worker.run_slice(operation.pk, seconds=0)
    worker.pause(operation)
    assert refresh(operation).state == "paused"
    worker.cancel(operation)
    refresh(operation)
    assert operation.state == "cancelled"
    assert operation.result == {"number": 1}
    assert operation.finished is not None
    assert not worker.run_slice(operation.pk)


def test_cancel(operation: Operation, operation_type: CountingOperation) -> None:
    operation_type.before_step = run_at_step(2, lambda: worker.cancel(operation))
    assert not worker.run_slice(operation.pk)
    refresh(operation)
    assert operation.state == "cancelled"
    assert operation.result == {"number": 3}
    assert operation_type.closed == 1


def test_operation_canceled_before_start_never_runs(
    operation: Operation, operation_type: CountingOperation
) -> None:
    worker.cancel(operation)
    assert not worker.run_slice(operation.pk)
    assert refresh(operation).state == "cancelled"
    assert operation_type.counted == []


def test_rate_limit_is_enforced_and_can_be_changed(
    operation: Operation, operation_type: CountingOperation, virtual_clock: VirtualClock
) -> None:
    virtual_clock.freeze()
    worker.set_rate(operation, 2)
    operation_type.before_step = run_at_step(3, lambda: worker.set_rate(operation, None))
    while worker.run_slice(operation.pk):
        pass
    assert operation_type.jobs[0].rate == 2
    assert operation_type.jobs[0].batch_size(500) == 1
    assert virtual_clock.skipped_s == pytest.approx(1.5)  # three steps at two per second, then no limit
    assert refresh(operation).state == "done"


def test_operation_retries_while_the_cluster_is_unavailable(
    operation: Operation, operation_type: CountingOperation
) -> None:
    tries: list[int] = []

    def flaky(number: int) -> None:
        if number == 3 and len(tries) < 3:
            tries.append(number)
            raise ClusterUnavailable("no node answered")

    operation_type.before_step = flaky
    reported: list[str] = []
    assert not worker.run_slice(operation.pk, on_step=lambda row: reported.append(row.step))
    assert reported[2:7] == ["at 3", *["waiting: no node answered"] * 3, "at 4"]
    assert operation_type.counted == [1, 2, 3, 4, 5]
    assert [job.was_interrupted for job in operation_type.jobs] == [False, True, True, True]
    assert refresh(operation).state == "done"


@pytest.mark.parametrize("resumed", [True, False])
def test_pause_during_retry_remembers_the_unknown_outcome(
    operation: Operation, operation_type: CountingOperation, monkeypatch: pytest.MonkeyPatch, resumed: bool
) -> None:
    monkeypatch.setattr(worker, "enqueue", lambda pk: None)

    def lose_leader(number: int) -> None:
        if number == 3 and len(operation_type.jobs) == 1:
            worker.pause(operation)
            raise OutcomeUnknown("its leader was lost")

    operation_type.before_step = lose_leader
    assert not worker.run_slice(operation.pk)
    assert refresh(operation).state == "paused"
    if resumed:
        worker.resume(operation)
        assert not worker.run_slice(operation.pk)
        assert [job.was_interrupted for job in operation_type.jobs] == [False, True]
        assert refresh(operation).state == "done"
    else:
        worker.cancel(operation)
        assert refresh(operation).state == "cancelled"


def test_operation_fails_when_the_cluster_stays_unavailable(
    operation: Operation, operation_type: CountingOperation
) -> None:

    def raise_unavailable(number: int) -> None:
        if number == 2:
            raise ClusterUnavailable("no node answered")

    operation_type.before_step = raise_unavailable
    assert not worker.run_slice(operation.pk)
    refresh(operation)
    assert operation.state == "failed"
    assert "no node answered" in operation.error
    assert operation.result == {"number": 2}


def test_rejection_fails_the_operation(operation: Operation, operation_type: CountingOperation) -> None:
    def reject(number: int) -> None:
        raise RequestRejected("it is not allowed")

    operation_type.before_step = reject
    assert not worker.run_slice(operation.pk)
    assert refresh(operation).state == "failed"
    assert operation.error == "it is not allowed"


def test_unexpected_exception_fails_the_operation_and_propagates(
    operation: Operation, operation_type: CountingOperation
) -> None:
    def broken(number: int) -> None:
        raise ZeroDivisionError

    operation_type.before_step = broken
    with pytest.raises(ZeroDivisionError):
        worker.run_slice(operation.pk)
    assert "see the console log" in refresh(operation).error


def test_duplicate_operation_is_rejected(
    row: models.Cluster, operation: Operation, operation_type: CountingOperation
) -> None:
    worker.run_slice(operation.pk, seconds=0)
    worker.pause(operation)
    with pytest.raises(runner.AlreadyInProgress, match="already in progress"):
        runner.plan_and_confirm(operation_type, row, {"to": 5})
    assert runner.plan_and_confirm(operation_type, row, {"to": 6}).state == "confirmed"


def test_retry_continues_a_crashed_operation(
    row: models.Cluster, operation: Operation, operation_type: CountingOperation
) -> None:
    Operation.objects.update(
        state="running", lease="other", leased_until=timezone.now() + timedelta(minutes=1)
    )
    with pytest.raises(runner.AlreadyInProgress):
        runner.plan_and_confirm(operation_type, row, {"to": 5})
    Operation.objects.update(leased_until=timezone.now())
    assert runner.plan_and_confirm(operation_type, row, {"to": 5}) == operation


def test_background_operations_are_not_failed_as_abandoned(
    operation: Operation, operation_type: CountingOperation
) -> None:
    worker.run_slice(operation.pk, seconds=0)
    Operation.objects.update(changed=timezone.now() - timedelta(hours=1))
    assert runner.fail_abandoned() == 0
    assert refresh(operation).state == "running"


def test_operation_of_a_newer_release_is_neither_claimed_nor_failed(operation: Operation) -> None:
    Operation.objects.update(kind="newer", changed=timezone.now() - timedelta(days=1))
    assert not worker.run_slice(operation.pk)
    assert runner.fail_abandoned() == 0
    assert refresh(operation).state == "confirmed"


def test_operation_of_a_type_that_no_process_knows_fails_eventually(operation: Operation) -> None:
    Operation.objects.update(kind="removed", changed=timezone.now() - 2 * runner.UNKNOWN_TYPE_TIMEOUT)
    assert runner.fail_abandoned() == 1
    assert refresh(operation).state == "failed"


def test_operation_stays_waiting_when_its_task_cannot_be_sent(
    operation: Operation, monkeypatch: pytest.MonkeyPatch
) -> None:
    def refused(*args: Any, **options: Any) -> None:
        raise ConnectionRefusedError

    monkeypatch.setattr("celery.current_app.send_task", refused)
    worker.enqueue(operation.pk)
    assert worker.unclaimed_operations() == [operation.pk]


def test_celery_tasks_resume_and_run_operations(
    operation: Operation, operation_type: CountingOperation, monkeypatch: pytest.MonkeyPatch
) -> None:
    from brokers import tasks

    enqueued: list[int] = []
    monkeypatch.setattr(worker, "enqueue", enqueued.append)
    tasks.resume_operations()
    assert enqueued == [operation.pk]
    tasks.run_operation(operation.pk)
    assert enqueued == [operation.pk]
    assert refresh(operation).state == "done"


def test_cancel_stops_work_that_the_cluster_runs_on_its_own(
    operation: Operation, operation_type: CountingOperation, monkeypatch: pytest.MonkeyPatch
) -> None:
    errors = [ClusterUnavailable("no node responded")]
    stopped = []

    def halt(cluster: Cluster, job: Job) -> None:
        if errors:
            raise errors.pop()
        stopped.append(job.cursor.as_json())

    monkeypatch.setattr(CountingOperation, "runs_on_cluster", True)
    monkeypatch.setattr(operation_type, "halt", halt)
    monkeypatch.setattr(worker, "enqueue", lambda pk: None)
    assert worker.run_slice(operation.pk, 0)
    assert not stopped
    worker.cancel(operation)
    assert refresh(operation).state == "running"  # until the work is stopped on the cluster
    worker.run_slice(operation.pk)
    assert refresh(operation).state == "cancelled"
    assert stopped == [{"number": 1}]


def test_failure_reports_work_that_could_not_be_stopped(
    operation: Operation, operation_type: CountingOperation, monkeypatch: pytest.MonkeyPatch
) -> None:
    def reject(*_: object) -> None:
        raise RequestRejected("The shovel is left.")

    operation_type.before_step = run_at_step(2, lambda: reject())
    monkeypatch.setattr(CountingOperation, "runs_on_cluster", True)
    monkeypatch.setattr(operation_type, "halt", reject)
    worker.run_slice(operation.pk)
    refresh(operation)
    assert operation.state == "failed"
    assert operation.error == "The shovel is left."


@pytest.mark.parametrize("cursor", [{"number": "three"}, {"renamed": 3}])
def test_unreadable_cursor_fails_the_operation_instead_of_restarting_it(
    operation: Operation, operation_type: CountingOperation, cursor: dict[str, Any]
) -> None:
    Operation.objects.update(state="running", cursor=cursor, attempts=1)
    assert not worker.run_slice(operation.pk)
    assert refresh(operation).state == "failed"
    assert operation.error.count(f"progress of this operation cannot be read ({next(iter(cursor))})") == 1
    assert operation.cursor == cursor
    assert operation_type.counted == []


def test_paused_operation_with_an_unreadable_cursor_can_be_canceled(operation: Operation) -> None:
    Operation.objects.update(state="paused", cursor={"number": "three"})
    worker.cancel(operation)
    assert refresh(operation).state == "cancelled"
    assert operation.result == {}


def test_cursor_with_an_additional_key_is_resumed(
    operation: Operation, operation_type: CountingOperation
) -> None:
    Operation.objects.update(state="running", cursor={"number": 3, "newer": True})
    worker.run_slice(operation.pk)
    assert operation_type.counted == [4, 5]
