"""Rare situations in which a standby could stall, lose messages or disclose data."""

from __future__ import annotations

import asyncio
import shutil
import time
from collections.abc import Callable
from contextlib import closing
from pathlib import Path
from typing import Any

import pytest

from brokers.embedded.engine.control import api
from brokers.embedded.engine.control.protocol import CONFLICT, SITE_INVITATION, SITE_REHEARSAL, ControlError
from brokers.embedded.engine.control.site_rows import ReplicationProgress, SiteStatus
from brokers.embedded.engine.core.queue.following import MAX_FULL_LOG_ENTRIES
from brokers.embedded.engine.standby.client import SiteClient
from tests.cluster.clients import channel_on
from tests.cluster.harness import Cluster

MakeCluster = Callable[..., Cluster]
ONE_REPLICA = {"x-quorum-initial-group-size": 1}


def status(site: Cluster) -> SiteStatus:
    return site.control.send(api.StandbyStatus())


def follow(primary: Cluster, standby: Cluster, max_lag_s: float | None = None) -> None:
    standby.control.send(api.StandbyFollow(primary.control.send(api.StandbyInvite(max_lag_s)).invitation))


def wait_for_round(standby: Cluster) -> None:
    """Wait until the standby has everything that the primary has confirmed so far."""
    started_at = time.monotonic()

    def is_synced() -> bool:
        elapsed_s = time.monotonic() - started_at
        age_s = status(standby).full_recovery_point_s
        return age_s is not None and age_s < elapsed_s

    standby.wait_for(is_synced, "a complete round")


def wait_until_promotable(primary: Cluster) -> None:
    primary.wait_for(lambda: status(primary).promotable, "the standby is in sync")


def start_switchover(primary: Cluster) -> None:
    """Start a switchover once the primary, which decides on it, has learned that the standby is ready."""
    wait_until_promotable(primary)
    primary.control.send(api.StandbySwitchover(status(primary).epoch))


def publish(site: Cluster, queue: str, count: int = 1) -> None:
    with channel_on(site, "node1") as channel:
        channel.confirm_delivery()
        for _ in range(count):
            channel.basic_publish("", queue, b"message")


@pytest.mark.parametrize("credential", [SITE_INVITATION, SITE_REHEARSAL])
def test_invitation_of_a_primary_reads_nothing(make_cluster: MakeCluster, credential: str) -> None:
    primary = make_cluster(1).start()
    primary.control.send(api.DeclareQueue(vhost="/", name="orders"))
    address, _, key = primary.control.send(api.StandbyInvite()).invitation.rpartition("/")
    read = api.BackupRead("uid 1 0", [])

    async def send(command: api.Command[Any]) -> None:
        with closing(SiteClient([address], credential, key, has_tls=False)) as link:
            await link.send(command)

    for command in (api.SiteDefinitions(), api.SiteOpen(vhost="/", name="orders"), api.SiteRead(1, read)):
        with pytest.raises(ControlError, match=r"closed the connection|only a standby"):
            asyncio.run(send(command))


def test_node_serves_only_after_a_poll_that_the_standby_has_received(make_cluster: MakeCluster) -> None:
    primary = make_cluster(1).start()
    standby = make_cluster(1).start()
    follow(primary, standby, max_lag_s=6)  # The last polls and their check must fit into this time.
    primary.wait_for(lambda: status(primary).is_lag_enforced, "the lag limit")
    standby.close()
    primary.wait_for(lambda: not status(primary).is_active, "the end of the lease")

    def poll(number: int, acknowledged_nodes: list[int]) -> bool:
        request = api.PollRequest(
            number, number - 1, number - 1, 0, acknowledged_nodes, True, [], 0, ReplicationProgress()
        )
        primary.control.send(api.SitePollHere(request))
        return status(primary).is_active

    assert not poll(1, [])
    assert not poll(2, [2, 3])  # The round was completed without this node, which has handled its poll late.
    assert poll(3, [1])


@pytest.mark.slow
def test_full_standby_does_not_make_the_primary_retain_messages(make_cluster: MakeCluster) -> None:
    primary = make_cluster(1).start()
    standby = make_cluster(1, {"MQ_DISK_FREE_LIMIT": str(1 << 60)}).start()
    primary.control.send(api.DeclareQueue(vhost="/", name="long"))
    publish(primary, "long", MAX_FULL_LOG_ENTRIES + 1)
    follow(primary, standby)
    standby.wait_for(lambda: "cannot store" in status(standby).progress.problem, "the alarm")
    for _ in range(20):
        assert "copying" not in [queue.reason for queue in status(standby).progress.behind]
        time.sleep(0.05)
    standby.kill("node1")
    standby.start_node("node1", {"MQ_DISK_FREE_LIMIT": "0"})
    wait_for_round(standby)


@pytest.mark.slow
def test_standby_reports_an_idle_queue_that_it_has_lost(make_cluster: MakeCluster) -> None:
    primary = make_cluster(1).start()
    standby = make_cluster(3).start()
    follow(primary, standby)
    for name in "abc":
        primary.control.send(api.DeclareQueue(vhost="/", name=name, arguments=ONE_REPLICA))
        publish(primary, name)
    wait_for_round(standby)
    standby.kill(next(node for node in map(standby.leader, "abc") if node != coordinator(standby)))
    standby.wait_for(lambda: status(standby).progress.behind, "a queue without a leader", timeout=15)


def coordinator(site: Cluster) -> str:
    """Return the node that replicates. Only it has counted the queues."""
    return next(
        node
        for node in site.running()
        if site.control.call("site_status_here", node=node)["progress"]["queues"]
    )


@pytest.mark.slow
def test_switchover_waits_for_an_idle_queue_that_the_standby_has_lost(make_cluster: MakeCluster) -> None:
    primary = make_cluster(1).start()
    standby = make_cluster(3).start()
    follow(primary, standby)
    for name in "abc":
        primary.control.send(api.DeclareQueue(vhost="/", name=name, arguments=ONE_REPLICA))
        publish(primary, name)
    wait_for_round(standby)
    standby.kill(next(node for node in map(standby.leader, "abc") if node != coordinator(standby)))

    def is_started_or_refused() -> bool:
        try:
            primary.control.send(api.StandbySwitchover(1))
        except ControlError as error:
            return error.code == CONFLICT  # The first call may use a connection to the lost node.
        return True

    primary.wait_for(is_started_or_refused, "an answer to the switchover")
    primary.wait_for(lambda: status(primary).role in ("primary", "standby"), "the end of the switchover")
    assert status(primary).role == "primary"
    assert status(standby).role == "standby"


@pytest.mark.slow
def test_rolled_back_queue_without_a_leader_is_not_deleted(make_cluster: MakeCluster) -> None:
    primary = make_cluster(1).start()
    standby = make_cluster(3).start()
    follow(primary, standby)
    wait_for_round(standby)
    home = primary.config.home
    primary.close()
    image = shutil.copytree(home, home.with_name("image"))
    primary.start()
    for name in "abc":
        primary.control.send(api.DeclareQueue(vhost="/", name=name, arguments=ONE_REPLICA))
        publish(primary, name)
    wait_for_round(standby)
    primary.close()
    standby.kill(node := next(node for node in map(standby.leader, "abc") if node != coordinator(standby)))
    shutil.rmtree(home)
    image.rename(home)
    primary.start()
    standby.wait_for(lambda: status(standby).rolled_back_queues, "the queues with a leader are retained")
    standby.start_node(node)
    standby.wait_for(lambda: status(standby).rolled_back_queues == 3, "all queues are retained")


@pytest.mark.slow
def test_largest_messages_on_two_nodes_do_not_stop_the_replication(make_cluster: MakeCluster) -> None:
    memory = {"MQ_MEMORY_LIMIT": str(4 << 30)}
    primary = make_cluster(2, memory).start()
    standby = make_cluster(1, memory).start()
    follow(primary, standby)
    for node in primary.names:
        with channel_on(primary, node) as channel:
            channel.queue_declare(node, durable=True, arguments=ONE_REPLICA)
    assert sorted(map(primary.leader, primary.names)) == primary.names
    wait_for_round(standby)
    standby.close()
    for node in primary.names:
        with channel_on(primary, node) as channel:
            channel.confirm_delivery()
            channel.basic_publish("", node, bytes(128 << 20))
    wait_for_round(standby.start())
    assert (
        "the limit is" not in standby.log_path("node1").read_text()
    )  # A poll also fits if one node times out.


def test_standby_in_a_disk_alarm_still_reads_settlements(make_cluster: MakeCluster, tmp_path: Path) -> None:
    primary = make_cluster(1).start()
    standby = make_cluster(1).start()
    follow(primary, standby)
    primary.control.send(api.DeclareQueue(vhost="/", name="orders"))
    publish(primary, "orders")
    wait_for_round(standby)
    standby.kill("node1")
    publish(primary, "orders")
    primary.control.send(api.PurgeQueue(vhost="/", name="orders"))
    standby.start_node("node1", {"MQ_DISK_FREE_LIMIT": str(2 * shutil.disk_usage(tmp_path).free)})
    standby.wait_for(lambda: "disk" in status(standby).progress.promotion_blocker, "the alarm")
    publish(primary, "orders", 2)
    wait_for_round(standby)
    standby.wait_for(lambda: standby.queue("orders")["messages"] == 2, "the purge")


def test_forced_promotion_of_a_fenced_site_marks_its_messages_as_redelivered(
    make_cluster: MakeCluster,
) -> None:
    first = make_cluster(1).start()
    second = make_cluster(1).start()
    follow(first, second)
    first.control.send(api.DeclareQueue(vhost="/", name="orders"))
    publish(first, "orders")
    wait_for_round(second)
    second.control.send(api.StandbyPromote(status(second).epoch))
    first.wait_for(lambda: status(first).role == "fenced", "the fence")
    second.close()
    first.control.send(api.StandbyPromote(status(first).epoch, force=True))
    first.wait_for(lambda: status(first).is_active, "the promotion")
    with channel_on(first, "node1") as channel:
        method, _, _ = channel.basic_get("orders")
    assert method.redelivered
