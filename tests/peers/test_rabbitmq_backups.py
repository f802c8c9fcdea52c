"""Definitions in the backups of a RabbitMQ cluster."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import pytest

from brokers.adapters.interfaces.cluster import Cluster as Adapter
from brokers.domain.errors import NotFound
from brokers.features.backups import schedule
from brokers.features.backups.operations.restore import Restore
from brokers.framework.operations import runner, worker
from brokers.models import Cluster
from tests.operations import run_to_success


@pytest.fixture
def row(
    db: None, options: dict[str, Any], settings: Any, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> Cluster:
    monkeypatch.setattr(worker, "enqueue", lambda pk: None)
    settings.MQ_BACKUPS = str(tmp_path / "backups")
    return Cluster.objects.create(slug="rabbit", name="Rabbit", kind=Cluster.Kind.RABBITMQ, settings=options)


def test_restore_lists_and_recreates_deleted_definitions(row: Cluster, cluster: Adapter) -> None:
    topology = cluster.topology()
    topology.declare_queue("/", "lost", arguments={"x-max-length": 5})
    topology.declare_queue("/", "stays")
    backup = run_to_success(schedule.start(row, dispatch=False)).backup
    assert schedule.recovery_point(row) == backup.cut
    topology.delete_queue(("/", "lost"))
    topology.declare_queue("/", "since")
    restoring = runner.plan_and_confirm(
        Restore(), row, {"backup": backup.name, "definitions": True, "queues": []}
    )
    missing, new, *_ = restoring.plan["lines"]
    assert missing == "These missing definitions will be created: queues: lost."
    assert "since" in new
    with pytest.raises(NotFound):
        cluster.queue("/", "lost")
    assert run_to_success(restoring).result["created"] == 1
    assert cluster.queue("/", "lost").arguments == {"x-max-length": 5, "x-queue-type": "quorum"}
    for name in ("lost", "stays", "since"):
        topology.delete_queue(("/", name))
