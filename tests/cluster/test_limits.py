"""The connection limit applies to each node separately."""

from __future__ import annotations

import time
from collections.abc import Callable

import pika
import pytest

from tests.cluster.clients import channel_on, connect
from tests.cluster.harness import Cluster


def test_node_enforces_max_connections(make_cluster: Callable[..., Cluster]) -> None:
    cluster = make_cluster(nodes=2, env={"MQ_MAX_CONNECTIONS": "3"}).start()
    connections = [connect(cluster, "node1") for _ in range(3)]
    with pytest.raises(pika.exceptions.AMQPConnectionError):
        connect(cluster, "node1")
    with channel_on(cluster, "node2") as channel:
        assert channel.is_open
    connections.pop().close()
    deadline = time.monotonic() + 30
    while True:
        try:
            connections.append(connect(cluster, "node1"))
            break
        except pika.exceptions.AMQPConnectionError:
            assert time.monotonic() < deadline
    for connection in connections:
        connection.close()
