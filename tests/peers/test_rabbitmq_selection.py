"""The property of ``tests.cluster.test_message_selection`` on RabbitMQ's queues and history streams."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import pytest

from brokers.framework.operations import OPERATION_TYPES
from brokers.models import Cluster
from tests.bench.rabbitmq import RabbitCluster
from tests.cluster.test_message_selection import ACTIONS, check_action
from tests.peers.operation_runner import Trial
from tests.plans import refusal_of

pytestmark = pytest.mark.slow


@pytest.mark.django_db
@pytest.mark.parametrize("seed", range(3))
@pytest.mark.parametrize(("action", "history"), ACTIONS)
def test_an_action_affects_the_listed_messages(
    rabbit: RabbitCluster, settings: Any, tmp_path: Path, action: str, history: bool, seed: int
) -> None:
    settings.MQ_OUTGOING_ALLOWED = ["127.0.0.0/8"]
    settings.MQ_HOME = tmp_path
    port = rabbit.ports[0]
    options = rabbit.options
    row = Cluster.objects.create(slug="c", name="C", kind=Cluster.Kind.RABBITMQ, settings=options)
    trial = Trial(f"selection-{action}-{history}-{seed}", row, row, port, vhost="/")
    # A stream's times are whole seconds, and the end of a queue is not a position.
    criteria = trial.adapter.browser().criteria(history) - ({"since", "until"} if history else {"end"})
    check_action(trial, action, history, criteria, **{"x-queue-type": "classic"})
    params = {"vhost": "/", "name": trial.kind, "history": history, "outcomes": ["rejected"]}
    assert "filters: outcomes" in refusal_of(OPERATION_TYPES[action].plan(row, trial.adapter, params))
