"""Disk corruption on one node is repaired from its peers, and all data stays readable."""

from __future__ import annotations

import asyncio
import os
import shutil
import uuid
from collections.abc import Callable, Iterable
from pathlib import Path
from typing import Any

import pytest

from brokers.embedded.engine.config import ClusterConfig
from brokers.embedded.engine.control.protocol import ControlError
from brokers.embedded.engine.core.metadata.topology import QueueInfo
from brokers.embedded.engine.core.raft.types import Membership
from brokers.embedded.engine.node_process import Node
from tests.bench.rawclient import RawClient
from tests.cluster.clients import channel_on, count, get
from tests.cluster.harness import Cluster, free_base_port
from tests.cluster.traffic import Traffic

QUEUE = "orders"
MESSAGE_COUNT = 4000


def fill_and_stop(cluster: Cluster) -> Traffic:
    """Fill a queue with confirmed messages, then stop all nodes so that their segments are closed."""
    RawClient(cluster.node("node1").amqp).declare(QUEUE)
    traffic = Traffic(QUEUE)
    traffic.publish([cluster.node("node1").amqp])
    cluster.wait_for(lambda: traffic.confirmed() > MESSAGE_COUNT, "messages are confirmed")
    traffic.stop_publishing()
    for name in cluster.names:
        cluster.terminate(name)
    return traffic


def largest_segment(cluster: Cluster, name: str) -> Path:
    """Return the node's largest segment, which holds the messages."""
    folder = cluster.config.data_dir(name) / "log"
    return max(folder.glob("*.log"), key=lambda path: len(path.read_bytes().rstrip(b"\0")))


def flip_bit(path: Path) -> None:
    """Flip one bit in the middle of the written data."""
    data = bytearray(path.read_bytes())
    data[len(bytes(data).rstrip(b"\0")) // 2] ^= 1
    path.write_bytes(data)


def replicas_match(cluster: Cluster) -> bool:
    digests = [
        cluster.control.call("digest", {"vhost": "/", "name": QUEUE}, node=name) for name in cluster.names
    ]
    return len({(digest["applied"], digest["hash"]) for digest in digests}) == 1


def scan_disk(cluster: Cluster, name: str) -> dict[str, Any]:
    """Run a disk scan on a node, wait until its findings are repaired, and return the node's row."""
    before = node_row(cluster, name)["scan_finished_at"]
    cluster.control.call("start_disk_scan", node=name)
    cluster.wait_for(lambda: node_row(cluster, name)["scan_finished_at"] != before, "the scan has finished")
    cluster.wait_for(lambda: not node_row(cluster, name)["damaged_records"], "all records are repaired")
    return node_row(cluster, name)


def node_row(cluster: Cluster, name: str) -> dict[str, Any]:
    return next(row for row in cluster.snapshot(name)["nodes"] if row["name"] == name)


def drain(cluster: Cluster, traffic: Traffic) -> None:
    traffic.consume([cluster.node("node1").amqp, cluster.node("node2").amqp, cluster.node("node3").amqp])
    counts = traffic.finish().check()
    assert counts["confirmed"] > MESSAGE_COUNT


def test_a_bit_that_flips_on_a_running_leader_is_repaired(make_cluster: Callable[..., Cluster]) -> None:
    cluster = make_cluster().start()
    traffic = fill_and_stop(cluster)
    victim = cluster.start().leader(QUEUE)
    flip_bit(largest_segment(cluster, victim))
    traffic.consume([cluster.node(name).amqp for name in cluster.names if name != victim])
    counts = traffic.finish().check()
    assert counts["confirmed"] > MESSAGE_COUNT
    scan_disk(cluster, victim)
    cluster.wait_for(lambda: replicas_match(cluster), "all replicas have the same state")
    assert cluster.running() == cluster.names
    assert "check the disk" in cluster.log_path(victim).read_text()


def body(number: int) -> bytes:
    return f"<message {number}>".encode().ljust(3_000_000 if number == 13 else 500)


def publish(cluster: Cluster, numbers: Iterable[int], queue: str = QUEUE) -> None:
    with channel_on(cluster, "node1") as channel:
        channel.queue_declare(queue, durable=True)
        channel.confirm_delivery()
        for number in numbers:
            channel.basic_publish("", queue, body(number))


def consume(cluster: Cluster, numbers: Iterable[int], queue: str = QUEUE) -> None:
    """Remove the next messages, which must be ``numbers``, and wait until that is committed."""
    with channel_on(cluster, "node1") as channel:
        for number in numbers:
            assert get(channel, queue)[2] == body(number)
        remaining = count(channel, queue)
    cluster.wait_for(
        lambda: cluster.control.call("digest", {"name": queue})["messages"] == remaining,
        "the acks are committed",
    )


def write_later_batch(cluster: Cluster) -> None:
    """Wait until every log has a new batch. Damage to the last one counts as an interrupted write."""
    marker = f"marker-{uuid.uuid4().hex}"
    with channel_on(cluster, "node1") as channel:
        channel.exchange_declare(marker, durable=True)

    def has_marker(name: str) -> bool:
        segments = (cluster.config.data_dir(name) / "log").glob("*.log")
        return any(marker.encode() in path.read_bytes() for path in segments)

    cluster.wait_for(lambda: all(map(has_marker, cluster.names)), "every node has written a later batch")


def restart_with_damage(cluster: Cluster, damage: dict[str, list[int]]) -> None:
    """Stop all nodes, overwrite a byte of the given messages on each node, and start the nodes again."""
    cluster.wait_until_caught_up(QUEUE)
    if damage:
        write_later_batch(cluster)
    for name in cluster.names:
        cluster.kill(name)
    for name, numbers in damage.items():
        for path in (cluster.config.data_dir(name) / "log").glob("*.log"):
            data = path.read_bytes()
            with path.open("r+b") as file:
                for offset in (data.find(body(number)[:20]) for number in numbers):
                    if offset >= 0:
                        os.pwrite(file.fileno(), b"?", offset)
    cluster.start()


def test_every_replica_is_damaged_in_other_messages(make_cluster: Callable[..., Cluster]) -> None:
    cluster = make_cluster().start()
    publish(cluster, range(20))
    restart_with_damage(cluster, {"node1": [3, 7, 13], "node2": [3, 13, 15], "node3": [7, 15, 19]})
    consume(cluster, range(20))
    for name in cluster.names:
        totals = scan_disk(cluster, name)["damage_totals"]
        assert totals["found"] == 3
        assert totals["repaired"] == 3


@pytest.mark.slow
def test_queue_without_an_intact_copy_is_fenced_until_it_is_salvaged(
    make_cluster: Callable[..., Cluster],
) -> None:
    cluster = make_cluster().start()
    publish(cluster, range(20))
    publish(cluster, [100], "other")
    consume(cluster, range(5))
    restart_with_damage(cluster, {name: [2, 9] for name in cluster.names})
    cluster.wait_for(lambda: cluster.queue(QUEUE)["state"] == "fenced", "the queue is fenced")
    consume(cluster, [100], "other")
    (report,) = cluster.control.call("damage_report", node="node1")["queues"]
    assert report["name"] == QUEUE
    assert report["lost_messages"] == 1
    assert report["records"][0]["first"] == 9
    assert "disk damage has destroyed" in cluster.log_path("node1").read_text()
    with pytest.raises(ControlError, match="needs no salvage"):
        cluster.control.call("salvage_queue", {"name": "other"})

    result = cluster.control.call("salvage_queue", {"name": QUEUE}, node="node1")
    assert result["salvaged_messages"] == 14
    assert result["lost_messages"] == 1
    assert result["is_exact"] is True
    cluster.wait_for(lambda: replicas_match(cluster), "all replicas have the same state")
    cluster.wait_for(
        lambda: not any(row["data_loss"] for row in cluster.snapshot()["nodes"]), "no loss is reported"
    )
    publish(cluster, [20])
    restart_with_damage(cluster, {})
    consume(cluster, [*range(5, 9), *range(10, 21)])


@pytest.mark.slow
def test_completely_destroyed_segment_is_repaired(make_cluster: Callable[..., Cluster]) -> None:
    cluster = make_cluster().start()
    traffic = fill_and_stop(cluster)
    path = largest_segment(cluster, "node3")
    path.write_bytes(b"\xa5" * path.stat().st_size)
    for other in path.parent.glob(f"{path.stem}.*"):
        if other != path:
            other.unlink()
    for name in cluster.names:
        cluster.start_node(name)
    cluster.wait_until_complete()
    cluster.wait_until_caught_up(QUEUE)
    cluster.wait_for(lambda: replicas_match(cluster), "all replicas have the same state")
    drain(cluster, traffic)


def test_node_with_lost_disk_does_not_vote(make_cluster: Callable[..., Cluster]) -> None:
    """node2 confirmed messages that node3 lacks. Then node2's disk is replaced, and node1 starts late."""
    cluster = make_cluster().start()
    RawClient(cluster.node("node1").amqp).declare(QUEUE)
    cluster.wait_until_caught_up(QUEUE)
    cluster.terminate("node3")
    traffic = Traffic(QUEUE)
    traffic.publish([cluster.node("node1").amqp])
    cluster.wait_for(lambda: traffic.confirmed() > MESSAGE_COUNT, "messages are confirmed")
    traffic.stop_publishing()
    for name in ("node1", "node2"):
        cluster.kill(name)
    data = cluster.config.data_dir("node2")
    shutil.rmtree(data)
    data.with_name("node2.synced").unlink()
    for name in ("node2", "node3"):
        cluster.start_node(name)
    cluster.wait_for(
        lambda: "not the newest" in cluster.log_path("node2").read_text(),
        "node2 detects that its data is stale",
    )
    cluster.start_node("node1")
    cluster.wait_until_complete()
    drain(cluster, traffic)
    cluster.wait_for(lambda: replicas_match(cluster), "all replicas have the same state")
    cluster.wait_for(
        lambda: not any(row["repairing"] for row in cluster.snapshot()["nodes"]), "all replicas vote again"
    )


@pytest.mark.parametrize("lost", [True, False])
def test_lost_data_of_unknown_group_blocks_voting_in_all_groups(tmp_path: Path, lost: bool) -> None:
    config = ClusterConfig.ensure(tmp_path, 3, free_base_port(3))
    folder = config.data_dir("node1") / "log"
    folder.mkdir(parents=True)
    if lost:
        (folder / "00000001.log").write_bytes(b"\xa5" * 10_000)
    loop = asyncio.new_event_loop()
    node = Node(config, config.nodes[0], loop)
    node.maintenance.replica_store.create_replica(
        QueueInfo("/", "q", True, False, None, {}, 1, (1, 2, 3)), Membership.of([1, 2, 3])
    )
    multi = node.replication.multi
    assert [multi.status(group).damaged for group in (0, 1)] == [lost, lost]
    node.replication.log.close()
    loop.close()
