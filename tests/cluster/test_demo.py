"""The demo operations never touch data that the demo did not create, and clean up after a failed start."""

from __future__ import annotations

import sys
import time
from collections.abc import Iterator
from functools import partial
from pathlib import Path
from typing import Any

import pytest
from django.core.management import CommandError, call_command

from brokers.adapters.interfaces.cluster import Cluster as Adapter
from brokers.domain.errors import NotFound
from brokers.features.access.operations import find_vhost
from brokers.features.demo import operations as demo_operations
from brokers.features.demo import shop, traffic
from brokers.framework.operations import worker
from brokers.models import Backup, Demo, Operation
from brokers.models import Cluster as ClusterRow
from monitoring.timeseries import backups
from tests.cluster.harness import Cluster
from tests.timeouts import until

pytestmark = pytest.mark.slow


@pytest.fixture
def adapter(db: None, cluster: Cluster, settings: Any, tmp_path: Path) -> Adapter:
    settings.MQ_HOME = cluster.config.home
    settings.MQ_BACKUPS = str(tmp_path / "backups")
    return ClusterRow.objects.get(slug="local").adapter()


@pytest.fixture
def started(adapter: Adapter) -> Iterator[None]:
    with shop.running(partial(traffic.connect, adapter)):
        call_command("demo", "start")
        yield


def test_start_refuses_an_existing_virtual_host(adapter: Adapter) -> None:
    adapter.administration().set_vhost(shop.VHOST)
    with pytest.raises(CommandError, match="already exists"):
        call_command("demo", "start")
    assert not Demo.objects.exists()
    assert find_vhost(adapter, shop.VHOST) is not None


def test_start_fails_and_cleans_up_without_a_collector(
    adapter: Adapter, monkeypatch: pytest.MonkeyPatch, tmp_path: Path
) -> None:
    monkeypatch.setattr(demo_operations, "TRAFFIC_TIMEOUT_S", 0.0)
    with pytest.raises(CommandError, match="collector"):
        call_command("demo", "start")
    assert find_vhost(adapter, shop.VHOST) is None
    assert not Demo.objects.exists()
    assert not Backup.objects.exists()
    assert not list((tmp_path / "backups").iterdir())


@pytest.mark.usefixtures("started")
def test_a_recreated_virtual_host_is_neither_used_nor_deleted(adapter: Adapter) -> None:
    adapter.administration().delete_vhost(shop.VHOST)
    adapter.administration().set_vhost(shop.VHOST)
    with pytest.raises(CommandError, match="was deleted"):
        call_command("demo", "start")
    with pytest.raises(NotFound):
        traffic.connect(adapter, "test")
    call_command("demo", "stop")
    assert find_vhost(adapter, shop.VHOST) is not None
    assert not Demo.objects.exists()


@pytest.mark.usefixtures("started")
def test_stop_needs_force_to_delete_a_users_queue(adapter: Adapter) -> None:
    adapter.topology().declare_queue(shop.VHOST, "mine")
    until(lambda: any(queue.name == "mine" for queue in adapter.snapshot().queues), "the queue is listed")
    with pytest.raises(CommandError, match="did not create: mine"):
        call_command("demo", "stop")
    assert Demo.objects.exists()
    call_command("demo", "stop", "--force")
    assert find_vhost(adapter, shop.VHOST) is None


@pytest.mark.usefixtures("started")
def test_consumers_survive_malformed_messages(adapter: Adapter) -> None:
    bodies = (b"\xff", b"[]", b"{}", b'{"order": "%s"}', b"[" * 100_000)
    client = traffic.connect(adapter, "test")
    client.enable_confirms()
    for body in bodies:
        assert client.send(shop.EMAILS, body, 60.0) == "confirmed"
    client.close()

    def count_rejected() -> int:
        messages = traffic.connect(adapter, "test")
        messages.consume(shop.DEAD_EMAILS, 1000)
        dead_bodies = set()
        while (message := messages.next(0.2)) is not None:
            dead_bodies.add(message.body)
        messages.close()
        return len(dead_bodies.intersection(bodies))

    until(lambda: count_rejected() == len(bodies), "every malformed message is dead-lettered")


def test_stop_cleans_up_after_a_killed_start(adapter: Adapter) -> None:
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(worker, "run_to_completion", sys.exit)
        with pytest.raises(SystemExit):
            call_command("demo", "start")
    # SIGKILL would not have let the runner record the failure.
    Operation.objects.filter(kind="start-demo").update(state=Operation.State.RUNNING)
    call_command("demo", "stop")
    assert not Operation.objects.filter(state__in=Operation.OPEN_STATES).exists()
    assert not Backup.objects.exists()
    assert find_vhost(adapter, shop.VHOST) is None


@pytest.mark.usefixtures("started")
def test_the_shop_continues_on_a_promoted_standby_and_the_cluster_stays_active(
    adapter: Adapter, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(demo_operations, "STANDBY_DURATION_S", 1)
    call_command("operate", "demo-standby")
    assert Operation.objects.get(kind="demo-standby").result["promotion_s"] > 0
    status = adapter.standby().status()
    assert status.is_active is True
    assert status.other_site is None
    assert adapter.queue(shop.VHOST, shop.PAYMENTS).consumers


@pytest.mark.usefixtures("started")
def test_the_demos_backup_does_not_count_as_a_backup_of_the_cluster() -> None:
    assert Backup.objects.get().completed is not None
    metrics = backups.backup_metrics(ClusterRow.objects.get(slug="local"), time.time())
    assert metrics == {"backups_damaged": 0.0, "backups_failed": 0.0}
