"""A node that is paused but still connected: the other nodes close their links to it and keep delivering."""

from __future__ import annotations

import struct
from functools import partial

from tests.bench.rawclient import RawClient, method, short
from tests.cluster.clients import channel_on, get
from tests.cluster.harness import Cluster
from tests.cluster.traffic import Traffic

QUEUE = "orders"


def test_other_nodes_deliver_while_leader_is_paused(cluster: Cluster) -> None:
    RawClient(cluster.node("node1").amqp).declare(QUEUE)
    traffic = Traffic(QUEUE)
    leader = cluster.leader(QUEUE)
    others = [name for name in cluster.names if name != leader]
    for name in others:
        traffic.consume([cluster.node(name).amqp])
        traffic.publish([cluster.node(name).amqp])
    history = traffic.history
    cluster.wait_for(lambda: len(history.deliveries) > 1000, "traffic flows")
    cluster.pause(leader)
    cluster.wait_for_leader(QUEUE, leader)
    before = len(history.deliveries)
    cluster.wait_for(lambda: len(history.deliveries) > before + 5000, "messages are delivered again")
    _wait_until_links_closed(cluster, leader)
    cluster.resume(leader)
    cluster.wait_until_running(leader)
    traffic.finish().check()


def test_resumed_leader_does_not_deliver_settled_messages(cluster: Cluster) -> None:
    client = RawClient(cluster.node("node1").amqp)
    client.declare(QUEUE)
    client.confirm()
    client.socket.sendall(b"".join(client.publish_frames(QUEUE, b"%d" % number) for number in range(100)))
    cluster.wait_for(lambda: cluster.queue(QUEUE)["messages"] == 100, "all messages are enqueued")
    leader = cluster.leader(QUEUE)
    holder = RawClient(cluster.node(leader).amqp)
    holder.consume(QUEUE, 1)
    assert _next_body(holder) == b"0"
    counter = RawClient(cluster.node(leader).amqp)
    cluster.pause(leader)
    # Both requests wait in the paused node's socket buffers.
    holder.socket.sendall(method(60, 80, struct.pack(">QB", 1, 0)))
    counter.socket.sendall(method(50, 10, b"\0\0" + short(QUEUE) + b"\1" + bytes(4)))
    successor = cluster.wait_for_leader(QUEUE, leader)
    with channel_on(cluster, successor) as channel:
        # The oldest messages stay with the paused node, which may have delivered them.
        withheld_count = int(get(channel, QUEUE)[2])
        for _ in range(withheld_count + 1, 100):
            get(channel, QUEUE)
    # Otherwise it would learn of its successor before it reads the clients' requests.
    _wait_until_links_closed(cluster, leader)
    cluster.resume(leader)
    (ready,) = struct.unpack(">I", counter.expect(50, 11)[-8:-4])
    assert ready <= withheld_count
    for number in range(1, withheld_count):
        assert _next_body(holder) == b"%d" % number
        holder.socket.sendall(method(60, 80, struct.pack(">QB", number + 1, 0)))
    with channel_on(cluster, successor) as channel:
        channel.basic_publish("", QUEUE, b"new")
    assert _next_body(holder) == b"new"


def _wait_until_links_closed(cluster: Cluster, name: str) -> None:
    """Wait until all other nodes have closed their links to the paused node."""
    for observer in cluster.names:
        if observer != name:
            down = partial(_is_down, cluster, observer, name)
            cluster.wait_for(down, f"{observer} has closed its link to {name}")


def _is_down(cluster: Cluster, observer: str, name: str) -> bool:
    return any(row["name"] == name and row["state"] == "down" for row in cluster.snapshot(observer)["nodes"])


def _next_body(client: RawClient) -> bytes:
    """Return the body of the only message in flight."""
    while True:
        for kind, payload in client.frames():
            if kind == 3:
                return payload
