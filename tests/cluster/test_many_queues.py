"""Many queues at once. Their elections must not starve each other, even on a slow machine."""

from __future__ import annotations

import struct
from collections.abc import Iterator

import pytest

from tests.bench.console_load import declare, queue_names
from tests.bench.rawclient import RawClient
from tests.cluster.harness import Cluster
from tests.timeouts import WAIT_TIMEOUT_S

pytestmark = pytest.mark.slow

QUEUE_COUNT = 150


@pytest.fixture(scope="module")
def cluster(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Cluster]:
    with Cluster(tmp_path_factory.mktemp("many")) as cluster:
        cluster.start()
        declare([cluster.node(name).amqp for name in cluster.names], QUEUE_COUNT)
        yield cluster


def all_have_leaders(cluster: Cluster) -> bool:
    rows = cluster.snapshot()["queues"]
    return len(rows) == QUEUE_COUNT and all(row["leader"] in cluster.running() for row in rows)


def publish_to_all(port: int) -> None:
    """Publish one message to every queue at once and wait for all confirms."""
    client = RawClient(port)
    client.socket.settimeout(WAIT_TIMEOUT_S)
    client.confirm()
    client.socket.sendall(b"".join(client.publish_frames(name, b"x") for name in queue_names(QUEUE_COUNT)))
    unconfirmed = set(range(1, QUEUE_COUNT + 1))
    while unconfirmed:
        for kind, payload in client.frames():
            if kind == 1 and payload[:4] == b"\x00\x3c\x00\x50":
                tag = struct.unpack_from(">Q", payload, 4)[0]
                unconfirmed -= set(range(1, tag + 1)) if payload[12] else {tag}
    client.socket.close()


def test_all_queues_have_leaders_spread_across_nodes(cluster: Cluster) -> None:
    cluster.wait_for(lambda: all_have_leaders(cluster), "every queue has a leader", WAIT_TIMEOUT_S)
    leaders = [row["leader"] for row in cluster.snapshot()["queues"]]
    assert all(leaders.count(name) > QUEUE_COUNT // 5 for name in cluster.names)


def test_all_queues_fail_over(cluster: Cluster) -> None:
    cluster.kill("node3")
    publish_to_all(cluster.node("node1").amqp)
    cluster.wait_for(lambda: all_have_leaders(cluster), "every queue has a running leader", WAIT_TIMEOUT_S)
    cluster.restart("node3")


def test_all_queues_recover_after_restart_of_all_nodes(cluster: Cluster) -> None:
    for name in cluster.names:
        cluster.kill(name)
    cluster.start()
    publish_to_all(cluster.node("node2").amqp)
    cluster.wait_for(lambda: all_have_leaders(cluster), "every queue has a leader again", WAIT_TIMEOUT_S)
    rows = cluster.wait_for(
        lambda: [row for row in cluster.snapshot()["queues"] if row["ready"] == 2],
        "the message counts are reported",
    )
    assert rows
