"""Operations cannot read statistics, and do not take an unknown count as zero."""

from __future__ import annotations

import re
from dataclasses import replace

import pytest

from brokers.domain.counts import UNKNOWN
from brokers.domain.types import Queue
from brokers.embedded.supervisor.child import PROJECT_ROOT
from brokers.framework.operations import OPERATION_TYPES, runner
from brokers.framework.operations.conservation import Transfer, baseline_of, compare_destination_depth
from brokers.management.common import run_operation
from brokers.models import Cluster
from tests.console.fakes.cluster import FakeCluster, queue
from tests.console.operations.test_conservation import behavior


@pytest.mark.parametrize("method", ["release_warnings", "transfer_leadership"], ids=["plan", "run"])
def test_an_operation_cannot_read_statistics(
    db: None, fake: FakeCluster, monkeypatch: pytest.MonkeyPatch, method: str
) -> None:
    fake.put(queue("orders"))
    monkeypatch.setattr(fake, method, lambda *_args: fake.latest_snapshot())
    kind = OPERATION_TYPES["failover"]
    params = {"vhost": "/", "name": "orders"}
    with pytest.raises(RuntimeError, match="read statistics"):
        run_operation(runner.plan_and_confirm(kind, Cluster.objects.get(), params))
    assert fake.latest_snapshot().queues


def test_the_status_has_no_counts() -> None:
    assert FakeCluster(queue("orders")).status().queues[0].message_count == UNKNOWN


def test_a_destination_without_a_leader_does_not_verify_a_transfer() -> None:
    before = Queue("/", "orders")
    transfer = Transfer(replace(before, state="electing"), behavior(before), 5)
    assert compare_destination_depth(transfer, baseline_of(before)).arrived is None


def test_no_raw_count_of_a_queue_defaults_to_zero() -> None:
    """mypy rejects ``or 0`` for a ``Count``, but not for the reported numbers behind it."""
    pattern = re.compile(r"(?<!record)(\.(messages|ready|unacked|bytes|consumers)|count\.value) or 0\b")
    packages = ("brokers/features", "brokers/framework", "brokers/management", "monitoring", "mqconsole")
    paths = [path for package in packages for path in (PROJECT_ROOT / package).rglob("*.py")]
    assert not [path for path in paths if pattern.search(path.read_text(encoding="utf-8"))]
