"""A site with its own database file, which threads can share and a test can restore."""

from __future__ import annotations

import shutil
from collections.abc import Iterator
from pathlib import Path
from typing import Any, Final

import pytest
from django.db import connection
from pytest_django import DjangoDbBlocker

from brokers import models
from brokers.embedded.engine.control.client import Endpoints
from brokers.embedded.supervisor.home import HomeLock
from brokers.framework.operations import bulk, worker
from tests.cluster.harness import Cluster, free_base_port
from tests.cluster.management_api import management_api
from tests.cluster.mqtt import MqttCluster
from tests.cluster.operation_safety import stale_node
from tests.cluster.operation_safety.site import Site

SHORTER_DELAYS_S: Final = {
    "moves.shovels.IDLE_PERIOD_S": 1.0,
    "drills.stages.BASELINE_DURATION_S": 0.2,
    "drills.stages.COOLDOWN_DURATION_S": 0.2,
    "demo.operations.STANDBY_DURATION_S": 0,
}


@pytest.fixture
def _database(migrated: Path, tmp_path: Path, django_db_blocker: DjangoDbBlocker) -> Iterator[None]:
    if connection.vendor != "sqlite":
        pytest.skip("backups contain only SQLite databases")
    with django_db_blocker.unblock(), pytest.MonkeyPatch.context() as patch:
        connection.close()
        patch.setitem(connection.settings_dict, "NAME", str(shutil.copy(migrated, tmp_path)))
        yield
        connection.close()


@pytest.fixture
def site(_database: None, tmp_path: Path, settings: Any, monkeypatch: pytest.MonkeyPatch) -> Iterator[Site]:
    settings.MQ_HOME = tmp_path / "home"
    settings.MQ_BACKUPS = str(tmp_path / "backups")
    settings.MQ_OUTGOING_ALLOWED = ["127.0.0.0/8"]
    settings.MQ_API_RATE = settings.MQ_PROOF_SECONDS = 100_000
    monkeypatch.setenv("MQ_BACKUP_KEY", "a backup key for tests alone")
    monkeypatch.setattr(worker, "enqueue", lambda pk: None)
    monkeypatch.setattr(bulk, "MAX_INLINE_QUEUES", 1)
    # Otherwise only the first request would go to the stale node.
    monkeypatch.setattr(Endpoints, "prefer", lambda self, endpoint: None)
    for name, seconds in SHORTER_DELAYS_S.items():
        monkeypatch.setattr(f"brokers.features.{name}", seconds)
    with (
        MqttCluster(settings.MQ_HOME, base=free_base_port(4)) as cluster,
        Cluster(tmp_path / "remote", 1) as remote,
        management_api(remote.start()) as api,
    ):
        cluster.first_mqtt_port = free_base_port(4)
        cluster.program = stale_node.PROGRAM
        login = {"urls": [f"http://127.0.0.1:{api.base_url.port}"], "user": "guest", "password": "guest"}
        models.Cluster.objects.create(slug="remote", name="Remote", kind="rabbitmq", settings=login)
        lock = HomeLock.acquire(settings.MQ_HOME, "run")
        site = Site(cluster.start(), remote)
        yield site
        for vhost in site.vhosts.values():
            vhost.disconnect()
        lock.release()
