"""A queue moves between two embedded clusters. The console manages the second through its management API."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import pika
import pytest

from brokers import models
from brokers.features.moves import shovels
from brokers.features.moves.operations.move import MoveQueue
from brokers.framework.operations import runner, worker
from tests.cluster.harness import Cluster
from tests.cluster.management_api import management_api
from tests.operations import run_until_finished

pytestmark = pytest.mark.slow


def test_a_queue_moves_there_and_back(
    db: None, tmp_path: Path, settings: Any, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(worker, "enqueue", lambda pk: None)
    monkeypatch.setattr(shovels, "IDLE_PERIOD_S", 1.0)
    with (
        Cluster(tmp_path / "east", 1) as east,
        Cluster(tmp_path / "west", 1) as west,
        management_api(west.start()) as api,
        pika.BlockingConnection(
            pika.ConnectionParameters("127.0.0.1", east.start().node("node1").amqp, heartbeat=0)
        ) as client,
    ):
        settings.MQ_HOME = east.config.home
        settings.MQ_OUTGOING_ALLOWED = ["127.0.0.0/8"]
        options = {"urls": [f"http://127.0.0.1:{api.base_url.port}"], "user": "guest", "password": "guest"}
        local = models.Cluster.objects.get(slug="local")
        remote = models.Cluster.objects.create(slug="west", name="West", kind="rabbitmq", settings=options)
        channel = client.channel()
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
