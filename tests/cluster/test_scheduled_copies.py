"""Scheduled and canceled tasks keep their state in backups, in the archive, on a standby and after a recovery."""

from __future__ import annotations

import shutil
import time
from collections.abc import Callable
from contextlib import closing
from typing import Any

import pika
import pytest
from django.core.management import call_command

from brokers.embedded.engine.config import ClusterConfig
from brokers.embedded.engine.control import api
from brokers.embedded.engine.core.queue.following import MAX_FULL_LOG_ENTRIES
from brokers.embedded.supervisor import forced_recovery
from brokers.features.backups.archive.runner import enable
from brokers.features.backups.operations.restore import Restore
from brokers.features.backups.operations.verify import VerifyBackup
from brokers.framework.operations import runner, worker
from brokers.models import Cluster as Row
from tests.archives import open_archiver
from tests.cluster.clients import channel_on
from tests.cluster.harness import Cluster
from tests.cluster.scheduled_tasks import (
    DUE_HEADER,
    POLICY,
    QUEUE,
    assert_is_filled,
    fill,
    publish_tasks,
    receive_states,
    revoke,
    wait_for_counts,
)
from tests.cluster.standby.test_review import follow, start_switchover, status, wait_for_round
from tests.cluster.test_archives import archive_until, get_and_ack, publish, recover
from tests.cluster.test_backups import back_up, restore
from tests.cluster.test_salvage_command import flip_bit
from tests.operations import run_to_success
from tests.plans import refusal_of

MakeCluster = Callable[..., Cluster]


@pytest.fixture
def node(make_cluster: MakeCluster) -> Cluster:
    """A single node with an empty queue, which gets its due header from a policy."""
    cluster = make_cluster(1).start()
    policy = {"name": "scheduled", "pattern": f"^{QUEUE}$", "definition": POLICY}
    cluster.control.call("set_policy", policy)
    cluster.control.send(api.DeclareQueue(vhost="/", name=QUEUE))
    return cluster


@pytest.fixture
def row(node: Cluster, db: None, settings: Any, monkeypatch: pytest.MonkeyPatch) -> Row:
    monkeypatch.setattr(worker, "enqueue", lambda pk: None)
    settings.MQ_HOME = node.config.home
    settings.MQ_BACKUPS = str(node.config.home / "backups")
    return Row.objects.get(slug="local")


def test_a_restore_brings_the_setting_before_the_messages(node: Cluster, row: Row) -> None:
    fill(node)
    backup = back_up(row)
    run_to_success(runner.plan_and_confirm(VerifyBackup(), row, {"backup": backup.name}))
    node.control.send(api.DeleteQueue(vhost="/", name=QUEUE))
    row.adapter().administration().delete_policy("/", "scheduled")
    restore(row, backup, queues=[["/", QUEUE]])
    assert_is_filled(node)


def test_a_restore_under_another_name_needs_the_setting(node: Cluster, row: Row) -> None:
    fill(node)
    backup = back_up(row)
    params = Restore().load({"backup": backup.name, "prefix": "copy-"})
    assert "get such messages early" in refusal_of(Restore().plan(row, row.adapter(), params))
    node.control.call("set_policy", {"name": "copies", "pattern": "^copy-", "definition": POLICY})
    restore(row, backup, prefix="copy-")
    assert_is_filled(node, f"copy-{QUEUE}")


@pytest.mark.parametrize("is_in_base", [False, True], ids=["log", "base snapshot"])
def test_a_point_in_time_restore(node: Cluster, row: Row, is_in_base: bool) -> None:
    if is_in_base:
        lengthen_log(node)
        fill(node)
    archive = enable(row)
    with closing(open_archiver(archive)) as archiver:
        archive_until(archiver, archive)
        if not is_in_base:
            fill(node)
        archive_until(archiver, archive)
        filled_at = time.time()
        archive_until(archiver, archive, filled_at)
        get_and_ack(node, QUEUE, 3)
        archive_until(archiver, archive)
    node.control.send(api.DeleteQueue(vhost="/", name=QUEUE))
    restore(row, recover(archive, filled_at))
    assert_is_filled(node)


def lengthen_log(cluster: Cluster) -> None:
    """Make the queue's log so long that a reader starts with a base snapshot."""
    publish(cluster, QUEUE, [b"purged"] * MAX_FULL_LOG_ENTRIES)
    with channel_on(cluster, "node1") as channel:
        channel.queue_purge(QUEUE)


def assert_remembers_revocation(cluster: Cluster) -> None:
    with channel_on(cluster, "node1") as channel:
        publish_tasks(channel, ["retried"])
    wait_for_counts(cluster, ready=4, scheduled=1)


@pytest.mark.parametrize("is_in_base", [False, True], ids=["log", "base snapshot"])
def test_a_switchover(node: Cluster, make_cluster: MakeCluster, is_in_base: bool) -> None:
    standby = make_cluster(1).start()
    if is_in_base:
        lengthen_log(node)
    fill(node)
    revoke(node, "retried")
    follow(node, standby)
    wait_for_round(standby)
    wait_for_counts(standby, ready=0, scheduled=4)
    start_switchover(node)
    standby.wait_for(lambda: status(standby).is_active, "the standby is the primary")
    wait_for_counts(standby, ready=3, scheduled=1)
    assert_is_filled(standby)
    assert_remembers_revocation(standby)


@pytest.mark.slow
def test_a_rehearsal_a_forced_promotion_and_the_failback(
    node: Cluster, row: Row, make_cluster: MakeCluster, settings: Any
) -> None:
    standby = make_cluster(1).start()
    follow(node, standby)
    fill(node)
    revoke(node, "retried")
    wait_for_round(standby)
    settings.MQ_HOME = standby.config.home
    call_command("standby", "rehearse")

    standby.kill("node1")
    node.control.send(api.ChangeScheduled(vhost="/", name=QUEUE, action="run"))  # This change is lost.
    node.kill("node1")
    standby.restart("node1")
    standby.control.send(api.StandbyPromote(status(standby).epoch, force=True, skip_wait=True))
    standby.wait_for(lambda: status(standby).is_active, "the standby is the primary")
    wait_for_counts(standby, ready=3, scheduled=1)

    node.restart("node1")
    node.wait_for(lambda: status(node).role == "fenced", "the former primary is fenced")
    node.wait_for(lambda: node.control.send(api.StandbyRejoin(0)) is None, "it rejoins")
    wait_for_round(node)
    start_switchover(standby)
    node.wait_for(lambda: status(node).is_active, "the first site is the primary again")
    assert_is_filled(node)
    assert_remembers_revocation(node)


def test_a_salvage(node: Cluster) -> None:
    publish(node, QUEUE, [b"a bit flips here"])
    with channel_on(node, "node1") as channel:
        channel.basic_get(QUEUE)  # The other tasks are then the only ready ones.
        fill(node)
    node.terminate("node1")
    flip_bit(node.config.home, b"a bit flips here")
    node.restart("node1")
    node.wait_for(lambda: node.queue(QUEUE)["state"] == "fenced", "the queue is fenced")
    assert node.control.send(api.SalvageQueue(vhost="/", name=QUEUE, dry_run=False)).lost_messages == 1
    assert_is_filled(node)


@pytest.mark.slow
def test_a_forced_recovery(make_cluster: MakeCluster) -> None:
    cluster = make_cluster(3).start()
    cluster.control.send(api.DeclareQueue(vhost="/", name=QUEUE, arguments=DUE_HEADER))
    fill(cluster)
    cluster.wait_until_caught_up(QUEUE)
    cluster.terminate("node1")
    cluster.close()
    lost = ["node2", "node3"]
    for name in lost:
        shutil.rmtree(cluster.config.data_dir(name))
    forced_recovery.recover(cluster.config.home, lost, True, print)
    cluster.config = ClusterConfig.load(cluster.config.home)
    cluster.start()
    wait_for_counts(cluster, ready=3, scheduled=1)
    assert_is_filled(cluster)


@pytest.mark.parametrize(
    "arguments",
    [{}, {"x-queue-type": "quorum", "x-delivery-limit": 20}, {"x-max-priority": 3}, {"x-delivery-rate": 500}],
    ids=["classic", "quorum", "priorities", "rate limit"],
)
def test_messages_that_a_shovel_returns_are_withheld_again(
    cluster: Cluster, arguments: dict[str, Any]
) -> None:
    task_ids = [str(number) for number in range(100)]
    with channel_on(cluster, "node1") as application:
        application.queue_declare(QUEUE, durable=True, arguments=DUE_HEADER | arguments)
        received: list[bytes] = []
        application.basic_consume(QUEUE, lambda *delivery: received.append(delivery[-1]), auto_ack=True)
        publish_tasks(application, task_ids)
        for next_leader in cluster.followers(QUEUE):
            with channel_on(cluster, "node2") as shovel:
                assert receive_states(shovel, len(task_ids)) == dict.fromkeys(task_ids, "scheduled")
                cluster.control.send(api.TransferLeadership(next_leader, vhost="/", name=QUEUE))
                wait_for_counts(cluster, ready=0, scheduled=0)
            wait_for_counts(cluster, ready=0, scheduled=len(task_ids))
        application.basic_publish("", QUEUE, b"immediate", pika.BasicProperties())
        cluster.wait_for(lambda: application.connection.process_data_events() or received, "a delivery")
    assert received == [b"immediate"]
