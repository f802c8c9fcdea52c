"""A five-node cluster loses two nodes: queue availability and backup contents."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import pytest
from django.core.management import call_command

from brokers.features.backups import schedule
from brokers.features.backups.operations.verify import VerifyBackup
from brokers.framework.operations import runner
from brokers.models import Cluster as Row
from brokers.models import Operation
from tests.cluster.clients import channel_on
from tests.cluster.harness import Cluster
from tests.operations import run_until_finished

pytestmark = [pytest.mark.slow, pytest.mark.django_db]


def test_only_queues_with_five_replicas_survive_the_loss_of_any_two_nodes(
    settings: Any, tmp_path: Path
) -> None:
    with Cluster(tmp_path / "cluster", nodes=5) as cluster:
        cluster.start()
        settings.MQ_HOME = cluster.config.home
        settings.MQ_BACKUPS = str(tmp_path / "backups")

        def replicas(queue: str) -> set[str]:
            return {replica["node"] for replica in cluster.queue(queue)["replicas"]}

        with channel_on(cluster, "node1") as channel:
            channel.confirm_delivery()
            channel.queue_declare("default", durable=True)
            channel.queue_declare("grown", durable=True)
            channel.queue_declare("declared", durable=True, arguments={"x-quorum-initial-group-size": 5})
            for queue in ("default", "grown", "declared"):
                channel.basic_publish("", queue, b"before")
                cluster.wait_until_caught_up(queue)
        for node in sorted(set(cluster.names) - replicas("grown")):
            call_command("operate", "change-replicas", "--vhost=/", "--name=grown", f"--add={node}")
        assert [len(replicas(queue)) for queue in ("default", "grown", "declared")] == [3, 5, 5]

        for node in sorted(replicas("default"))[:2]:
            cluster.kill(node)
        with channel_on(cluster, cluster.running()[0]) as channel:
            channel.confirm_delivery()
            for queue in ("grown", "declared"):
                channel.basic_publish("", queue, b"after")
        cluster.wait_for(lambda: cluster.queue("default")["leader"] is None, "the queue has no leader")

        row = Row.objects.get(slug="local")
        backup = run_until_finished(schedule.start(row, dispatch=False))
        assert backup.outcome == Operation.State.PARTIAL
        assert backup.result["unavailable"] == [["/", "default"]]
        verification = run_until_finished(
            runner.plan_and_confirm(VerifyBackup(), row, {"backup": backup.result["name"]})
        )
        assert verification.outcome == Operation.State.PARTIAL
        assert verification.result["messages"] == 4
