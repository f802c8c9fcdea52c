"""A queue moves between two embedded clusters. The console manages the second through its management API."""

from __future__ import annotations

from collections.abc import Iterator
from pathlib import Path
from typing import Any, NamedTuple

import pika
import pytest

from brokers import models
from brokers.features.moves import shovels
from brokers.features.moves.operations.move import MoveQueue
from brokers.framework.operations import runner, worker
from brokers.framework.operations.base import PreconditionFailed
from tests.cluster.clients import channel_on
from tests.cluster.harness import Cluster
from tests.cluster.management_api import management_api
from tests.cluster.scheduled_tasks import DUE_HEADER, POLICY, QUEUE, assert_is_filled, fill
from tests.operations import run_to_success, run_until_finished

pytestmark = pytest.mark.slow


class Clusters(NamedTuple):
    east: Cluster
    west: Cluster
    local: models.Cluster
    remote: models.Cluster


@pytest.fixture
def clusters(db: None, tmp_path: Path, settings: Any, monkeypatch: pytest.MonkeyPatch) -> Iterator[Clusters]:
    monkeypatch.setattr(worker, "enqueue", lambda pk: None)
    monkeypatch.setattr(shovels, "IDLE_PERIOD_S", 1.0)
    with (
        Cluster(tmp_path / "east", 1) as east,
        Cluster(tmp_path / "west", 1) as west,
        management_api(west.start()) as api,
    ):
        settings.MQ_HOME = east.start().config.home
        settings.MQ_OUTGOING_ALLOWED = ["127.0.0.0/8"]
        options = {"urls": [f"http://127.0.0.1:{api.base_url.port}"], "user": "guest", "password": "guest"}
        local = models.Cluster.objects.get(slug="local")
        remote = models.Cluster.objects.create(slug="west", name="West", kind="rabbitmq", settings=options)
        yield Clusters(east, west, local, remote)


def test_a_queue_moves_there_and_back(clusters: Clusters) -> None:
    east, _west, local, remote = clusters
    with channel_on(east, "node1") as channel:
        bodies = [b"%d" % number for number in range(20)]
        channel.confirm_delivery()
        channel.queue_declare("orders", durable=True)
        for body in bodies:
            channel.basic_publish("", "orders", body, pika.BasicProperties(user_id="guest"))

        for source, target in ((local, remote), (remote, local)):
            params = {
                "vhost": "/",
                "name": "orders",
                "to_cluster": target.slug,
                "accept_risks": ["alteration"],
            }
            operation = run_until_finished(runner.plan_and_confirm(MoveQueue(), source, params))
            assert operation.state == "done", operation.error
            assert [row.adapter().count_ready(("/", "orders")).value for row in (source, target)] == [
                0,
                len(bodies),
            ]
        received = [channel.basic_get("orders", auto_ack=True) for _body in bodies]
        assert [(properties.user_id, body) for _method, properties, body in received] == [
            ("guest", body) for body in bodies
        ]


def test_scheduled_tasks_move_to_a_queue_with_the_same_due_header(clusters: Clusters) -> None:
    east, west, local, remote = clusters
    local.adapter().topology().declare_queue("/", QUEUE, arguments=DUE_HEADER)
    fill(east)
    params = {"vhost": "/", "name": QUEUE, "to_cluster": "west"}
    with pytest.raises(PreconditionFailed, match="Set the policy key due-header"):
        runner.plan_and_confirm(MoveQueue(), local, params)
    west.control.call("set_policy", {"name": "scheduled", "pattern": QUEUE, "definition": POLICY})
    run_to_success(runner.plan_and_confirm(MoveQueue(), local, params))
    assert_is_filled(west)
    run_to_success(
        runner.plan_and_confirm(
            MoveQueue(), remote, params | {"to_cluster": "local", "accept_risks": ["alteration"]}
        )
    )
    assert_is_filled(east)
