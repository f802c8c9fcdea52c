"""Different policies may apply to a queue after it is converted to a quorum queue."""

from __future__ import annotations

import pytest

from brokers.adapters.interfaces.topology import PolicyRow
from brokers.adapters.rabbitmq.management import Management
from brokers.adapters.rabbitmq.topology import RabbitMQTopology
from brokers.features.moves.operations.to_quorum import ConvertToQuorum
from brokers.models import Cluster
from tests.console.fakes.cluster import FakeCluster, queue
from tests.plans import refusal_of

POLICIES = [
    PolicyRow(
        "mirrors", ".*", "classic_queues", 9, {"ha-mode": "all", "dead-letter-exchange": "dead"}, vhost="/"
    ),
    PolicyRow("short", ".*", "quorum_queues", 1, {"max-length": 2}, vhost="/"),
]


@pytest.fixture
def fake(fake: FakeCluster, monkeypatch: pytest.MonkeyPatch) -> FakeCluster:
    monkeypatch.setattr(
        fake.topology(), "adapt_arguments", RabbitMQTopology(Management((), "", "")).adapt_arguments
    )
    fake.put(queue("orders", type="classic", messages=3))
    fake.topology().all_policies += POLICIES
    return fake


def test_plan_names_policy_keys_that_are_lost_or_gained(row: Cluster, fake: FakeCluster) -> None:
    warnings = "\n".join(
        ConvertToQuorum().plan(row, fake, ConvertToQuorum().load({"queues": [["/", "orders"]]})).warnings
    )
    assert "No policy will set dead-letter-exchange for these queues anymore: orders." in warnings
    assert "No policy will set ha-mode" not in warnings
    assert "A policy will set max-length=2 for these queues: orders." in warnings


def test_conversion_is_rejected_if_the_new_queue_would_drop_messages(row: Cluster, fake: FakeCluster) -> None:
    assert "max-length: 2" in refusal_of(
        ConvertToQuorum().plan(row, fake, ConvertToQuorum().load({"queues": [["/", "orders"]]}))
    )


def test_accepting_a_loss_does_not_start_a_conversion_that_cannot_finish(
    row: Cluster, fake: FakeCluster
) -> None:
    fake.put(queue("orders", type="classic", messages=3, arguments={"x-overflow": "reject-publish"}))
    plan = ConvertToQuorum().plan(
        row, fake, ConvertToQuorum().load({"queues": [["/", "orders"]], "accept_risks": ["loss"]})
    )
    assert "holds more than its limit" in refusal_of(plan)
