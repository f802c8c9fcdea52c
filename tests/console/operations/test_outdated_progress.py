"""Operations that delete messages do not continue from progress that a restored database has recorded."""

from __future__ import annotations

from collections.abc import Callable
from datetime import timedelta

import pytest
from django.utils import timezone

from brokers.framework.operations import worker
from brokers.models import Cluster, Operation
from tests.console.fakes.cluster import FakeCluster, queue
from tests.operations import run_until_finished

pytestmark = pytest.mark.integration

State = Operation.State
TOO_LONG = worker.MAX_DELETION_IDLE_TIME + timedelta(seconds=1)


@pytest.fixture
def purge(row: Cluster, fake: FakeCluster) -> Operation:
    fake.put(queue("orders", ready=2, messages=2))
    return Operation.objects.create(
        kind="purge-many", cluster=row, params={"queues": [["/", "orders"]]}, state=State.RUNNING
    )


def resume(operation: Operation) -> None:
    worker.resume(operation, dispatch=False)


@pytest.mark.parametrize("state", [State.CONFIRMED, State.RUNNING, State.PAUSED])
@pytest.mark.parametrize(
    "first_action",
    [resume, worker.pause, lambda operation: worker.set_rate(operation, 5), run_until_finished],
    ids=["resume", "pause", "rate", "worker"],
)
def test_an_idle_deletion_does_not_continue(
    purge: Operation, fake: FakeCluster, state: str, first_action: Callable[[Operation], object]
) -> None:
    Operation.objects.update(state=state, changed=timezone.now() - TOO_LONG)
    first_action(purge)
    resume(purge)
    assert run_until_finished(purge).state == State.FAILED
    assert "start it again" in purge.error
    assert not fake.topology().purged


def test_a_deletion_continues_after_a_short_pause(purge: Operation) -> None:
    Operation.objects.update(state=State.PAUSED, changed=timezone.now() - TOO_LONG / 2)
    resume(purge)
    assert run_until_finished(purge).state == State.DONE


def test_a_long_step_of_a_live_worker_is_not_idle(purge: Operation) -> None:
    now = timezone.now()
    Operation.objects.update(changed=now - TOO_LONG, lease="live", leased_until=now + worker.LEASE_DURATION)
    assert run_until_finished(purge).state == State.RUNNING


def test_a_restore_fails_deletions_and_interrupts_other_operations(row: Cluster, purge: Operation) -> None:
    for target, state, request in (
        ("a", State.RUNNING, ""),
        ("b", State.RUNNING, "cancel"),
        ("c", State.PAUSED, ""),
    ):
        Operation.objects.create(
            kind="backup", cluster=row, target=target, state=state, control_request=request
        )
    worker.pause_all("moved")
    assert list(Operation.objects.order_by("pk").values_list("state", "control_request", "attempts")) == [
        (State.FAILED, "", 0),
        (State.RUNNING, "pause", 1),
        (State.RUNNING, "cancel", 1),
        (State.PAUSED, "", 1),
    ]
