"""A worker that freezes before a request can still start a shovel, after another worker has taken over."""

from __future__ import annotations

from collections.abc import Generator

import pytest

from brokers.adapters.interfaces.shovels import ShovelRoute
from brokers.domain.errors import RequestRejected
from brokers.features.moves.operations.to_quorum import ConvertToQuorum, temporary_queue_name
from brokers.framework.operations import worker
from brokers.framework.operations.base import Job, Step
from brokers.models import Cluster, Operation
from tests.console.fakes.cluster import FakeCluster

SHOVEL = temporary_queue_name("orders")


def create_conversion(row: Cluster, state: str) -> Operation:
    params = {"queues": [["/", "orders"]]}
    return Operation.objects.create(cluster=row, kind=ConvertToQuorum.name, state=state, params=params)


@pytest.fixture
def conversion(row: Cluster, monkeypatch: pytest.MonkeyPatch) -> Operation:
    monkeypatch.setattr(ConvertToQuorum, "remaining_effects", lambda *args: ())
    return create_conversion(row, Operation.State.CONFIRMED)


@pytest.mark.parametrize("has_successor", [False, True])
def test_the_frozen_worker_deletes_a_shovel_that_starts_after_the_end(
    row: Cluster,
    fake: FakeCluster,
    conversion: Operation,
    monkeypatch: pytest.MonkeyPatch,
    has_successor: bool,
) -> None:
    def start_late(self: ConvertToQuorum, cluster: FakeCluster, job: Job) -> Generator[Step]:
        Operation.objects.update(state=Operation.State.DONE, lease="")
        if has_successor:
            create_conversion(row, Operation.State.RUNNING)
        fake.shovels().start("/", SHOVEL, ShovelRoute("orders", SHOVEL))
        yield Step(job.cursor)

    monkeypatch.setattr(ConvertToQuorum, "steps", start_late)
    assert not worker.run_slice(conversion.pk)
    assert fake.shovels().started("/") == ({SHOVEL} if has_successor else set())


def test_the_last_worker_deletes_a_shovel_that_starts_between_its_cleanup_and_the_end(
    fake: FakeCluster, conversion: Operation, monkeypatch: pytest.MonkeyPatch
) -> None:
    def fail(*args: object) -> None:
        raise RequestRejected("The conversion has failed.")

    monkeypatch.setattr(ConvertToQuorum, "steps", fail)
    monkeypatch.setattr(
        ConvertToQuorum,
        "halt",
        lambda *args: fake.shovels().start("/", SHOVEL, ShovelRoute("orders", SHOVEL)),
    )
    assert not worker.run_slice(conversion.pk)
    assert Operation.objects.get().error == "The conversion has failed."
    assert not fake.shovels().started("/")
